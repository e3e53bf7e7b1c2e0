"""Runs and measures load generators: applications, wrk, valkey-benchmark and `tallykeep bench`."""

import csv
import dataclasses
import json
import os
import re
import select
import statistics
import subprocess
import time
import uuid
from collections.abc import Callable
from pathlib import Path

from tallykeep_testing import ROOT, Failure
from tallykeep_testing.fakeclock import build_shim
from tallykeep_testing.processes import CpuMeter, Servers, run_program
from tallykeep_testing.run import say

IDENTIFIERS = 10_000
# The window of the benchmarked limits.
WINDOW_MS = 60_000
BATCH_CHECKS = 100
# The credits that a debit spends.
PRICE = 7
# The time that `Disk.slow_down` adds to each sync. A cloud disk takes about that long.
SYNC_DELAY_MS = 1
# The extra time that a generator may take to connect, await late responses and report.
GRACE_S = 50
# wrk discards latencies above its timeout, so this must exceed a node's request deadline.
WRK_TIMEOUT_S = 20
WRK_SCRIPT = Path(__file__).with_name("wrk.lua")
# Node's compiler optimizes the code for a lone caller only after about 5,000 of its requests, even
# in a process that has served concurrent callers. A very slow caller stops after a few warm-ups.
LONE_WARM_UP_REQUESTS, LONE_WARM_UPS_MAX = 6000, 4
# The identifier prefix for `tallykeep bench`. It is fixed, so that the benchmark hits the rate
# limit counters that fill.py has created.
BENCH_PREFIX = "user-"
# This rate limit window outlasts any run, so that the counters from fill.py do not expire.
BENCH_WINDOW_MS = 60 * 24 * 60 * 60 * 1000
BENCH_CONNECTIONS = 256
# The checks per second that are sent while the nodes do other work, such as a rebuild.
MODERATE_RATE = 2_000
# The duration in seconds of one measurement of constant-rate load.
SAMPLE_S = 2


@dataclasses.dataclass(frozen=True)
class Load:
    """A workload, with the generator that sends it."""

    # The row's label in the report.
    name: str
    servers: Servers
    callers: int
    # `run(seconds, verify, callers)` runs the workload, and fails if a response is wrong. With
    # `verify`, it checks every response even if that is slow. It returns a dictionary:
    # - `requests`, `seconds`, `p50_ms` and `p99_ms`. Each check in a batch counts as a request.
    # - `p90_ms` (optional): present if the rate is fixed, so that only latencies can be compared.
    # - `refused` (optional): the number of denied requests.
    # - `late` (optional): the number of requests that completed after `seconds`.
    # - `cpu_s` (optional): the CPU time of a generator that keeps running between rounds.
    run: Callable

    def __str__(self):
        return f"{self.name}, {self.callers} at a time"


class Disk:
    """Delays the syncs of the servers that were started with `environment`, while a load runs."""

    def __init__(self, directory):
        source = ROOT / "tools/chaos/harness/slowdisk.c"
        library, file, self._delay_ns = build_shim(source, directory)
        self.environment = {"LD_PRELOAD": str(library), "CHAOS_DISK": str(file)}

    def slow_down(self, load, delay_ms=SYNC_DELAY_MS):
        """Returns a copy of `load` that runs with slow syncs."""

        def run(*arguments):
            self._delay_ns[0] = delay_ms * 1_000_000
            report = load.run(*arguments)
            self._delay_ns[0] = 0
            return report

        return dataclasses.replace(load, name=f"{load.name}, syncs +{delay_ms} ms", run=run)


class Application:
    """A running application.mjs or application.py, which sends requests and verifies responses."""

    def __init__(self, command, environment):
        self.process = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
        # The total number of requests in all runs, including warm-ups.
        self.requests = 0

    def run(self, seconds, _verify, callers, identifiers=IDENTIFIERS, **naming):
        """Implements `Load.run` by having the application run one round.

        `naming` can contain the `stride` and the `suffix` that application.mjs describes."""
        parameters = json.dumps(
            {"callers": callers, "seconds": seconds, "identifiers": identifiers} | naming
        )
        self.process.stdin.write(f"{parameters}\n".encode())
        if not select.select([self.process.stdout], [], [], seconds + GRACE_S)[0]:
            raise Failure("the application did not respond in time")
        if not (line := self.process.stdout.readline()):
            raise Failure("the application has exited; its error is above")
        report = json.loads(line)
        self.requests += report["requests"]
        return report

    def kill(self):
        self.process.kill()
        self.process.wait()


def wrk(nodes, load, identifiers=IDENTIFIERS, window_ms=WINDOW_MS):
    """Returns a `Load.run` function that runs wrk against `nodes`, a list of "host:port".

    wrk always uses three threads, even for a single node, so that all systems get the same load."""

    def run(seconds, verify, callers):
        # wrk divides the connections among its three threads, rounding down.
        command = ["wrk", "--threads=3", f"--connections={callers}", f"--duration={seconds}s"]
        command += [f"--timeout={WRK_TIMEOUT_S}s", f"--script={WRK_SCRIPT}", f"http://{nodes[0]}"]
        environment = {
            "BENCH_NODES": ",".join(nodes),
            "BENCH_LOAD": load,
            "BENCH_IDENTIFIERS": str(identifiers),
            "BENCH_WINDOW_MS": str(window_ms),
            "BENCH_BATCH_CHECKS": str(BATCH_CHECKS),
            "BENCH_RUN": uuid.uuid4().hex[:24],
            "BENCH_VERIFY": "1" if verify else "0",
        }
        report = json.loads(
            run_program(command, seconds + GRACE_S, environment).strip().splitlines()[-1]
        )
        if report["wrong"] > 0:
            raise Failure(f"{report['wrong']} wrong responses, for instance: {report['example']}")
        if report["broken"] > 0:
            raise Failure(f"{report['broken']} requests failed or timed out")
        return report

    return run


def pipelines(valkey, waitaof):
    """Returns a `Load.run` function that sends pipelined checks with valkey-benchmark.

    Each pipeline contains `BATCH_CHECKS` checks, followed by a WAITAOF if `waitaof` is set."""
    script = valkey.send(
        "SCRIPT", "LOAD", (ROOT / "tools/compare/applications/fixed_window.lua").read_text()
    )

    def count_checks():
        match = re.search(r"evalsha:calls=(\d+)", valkey.send("INFO", "commandstats"))
        return int(match[1]) if match else 0

    def run(seconds, _verify, callers):
        command = ["valkey-benchmark", "-p", valkey.port, "-c", callers, "-r", IDENTIFIERS]
        command += ["--duration", seconds, "--csv", "--", BATCH_CHECKS]
        command += ["EVALSHA", script, 1, "user-__rand_int__", 1_000_000_000, WINDOW_MS]
        command += [";", "WAITAOF", 1, 1, 0] if waitaof else []
        before = count_checks()
        (report,) = csv.DictReader(
            run_program(command, seconds + GRACE_S).strip().splitlines()[-2:]
        )
        return {
            "requests": count_checks() - before,
            "seconds": seconds,
            "p50_ms": float(report["p50_latency_ms"]),
            "p99_ms": float(report["p99_latency_ms"]),
        }

    return run


def bench(nodes, identifiers, *arguments, without=None):
    """Returns a `Load.run` function that runs `tallykeep bench` on all nodes except `without`."""
    targets = [node for node in nodes.http if node != without]

    def run(seconds, _verify, callers):
        command = [nodes.binary, "bench", "--json", *arguments, "--duration", f"{seconds}s"]
        command += ["--connections", callers, "--identifiers", identifiers]
        command += ["--prefix", BENCH_PREFIX, "--limit", f"1000000/{BENCH_WINDOW_MS}ms"]
        command += [f"--endpoint=http://{nodes.http[node]}" for node in targets]
        try:
            summary = json.loads(run_program(command, seconds + GRACE_S))
        finally:
            nodes.check_alive(*targets)
        checks = summary["operations"]["check"]
        checks |= {"requests": checks["responses"], "refused": checks["denied"]}
        return checks | {"seconds": summary["elapsed_ms"] / 1000}

    return run


def sample_checks(run: Callable, is_done: Callable[[], bool]) -> list[float]:
    """Repeats a load of `bench` until `is_done()`, and returns each sample's p99 latency in ms."""
    latencies_ms: list[float] = []
    while not (latencies_ms and is_done()):
        report = run(SAMPLE_S, False, BENCH_CONNECTIONS)
        if not _is_as_intended(report):
            raise Failure(f"checks have failed: {report}")
        latencies_ms.append(report["p99_ms"])
    return latencies_ms


def compare(loads, options):
    """Warms up the loads, and then measures each load once per round.

    Returns one dictionary per load, with the keys `name`, `servers`, `callers` and `rounds`.
    `rounds` lists the results of `_measure`."""
    for load in loads:
        _warm_up(load, options.warm_up)
    rounds = {load: [] for load in loads}
    for number in range(options.rounds):
        # A load can leave compactions running that slow down the next load. Reverse the order in
        # every other round, so that the same load does not always suffer.
        for load in reversed(loads) if number % 2 else loads:
            rounds[load].append(result := _measure(load, options.seconds))
            say(
                f"round {number + 1}: {load}: {result['rate']:,.0f}/s, p50 {result['p50_ms']:.2f} ms"
            )
    return [
        {
            "name": load.name,
            "servers": load.servers.directory.name,
            "callers": load.callers,
            "rounds": rounds[load],
        }
        for load in loads
    ]


def median(reports, name):
    return statistics.median(report[name] for report in reports)


def list_ratios(first: dict, second: dict, name: str) -> list[float]:
    """Divides two results of `compare` within each round, because the machine's speed drifts."""
    pairs = zip(first["rounds"], second["rounds"], strict=True)
    return [ours[name] / theirs[name] for ours, theirs in pairs]


def _warm_up(load, seconds):
    """Runs a load briefly, and verifies each response. Raises `Failure` if one is wrong.

    A lone caller may need several runs to send `LONE_WARM_UP_REQUESTS`."""
    requests = 0
    for _ in range(LONE_WARM_UPS_MAX):
        requests += _run(load, seconds, verify=True)["requests"]
        if load.callers > 1 or requests >= LONE_WARM_UP_REQUESTS:
            return


def _measure(load, seconds):
    """Runs a load, and adds the rate and the CPU time per request to the generator's report."""
    meter, began = CpuMeter(load.servers.pids()), time.monotonic()
    report = _run(load, seconds, verify=False)
    servers_s, generator_s, machine_s = meter.elapsed_s()
    generator_s = report.get("cpu_s", generator_s)
    available_s = os.cpu_count() * (time.monotonic() - began)
    return report | {
        "rate": (report["requests"] - report.get("late", 0)) / report["seconds"],
        "servers_cpu_us": servers_s * 1e6 / report["requests"],
        "load_cpu_us": generator_s * 1e6 / report["requests"],
        # The share of total CPU time that went to unrelated processes or to the hypervisor.
        "others_share": max(0, machine_s - servers_s - generator_s) / available_s,
    }


def _is_as_intended(report):
    return report["requests"] > 0 and not report.get("errors") and not report.get("refused")


def _run(load, seconds, verify):
    try:
        report = load.run(seconds, verify, load.callers)
    except (Failure, OSError) as error:
        raise Failure(f"{load}: {error}") from error
    if not _is_as_intended(report):
        raise Failure(f"{load}: {report}")
    return report
