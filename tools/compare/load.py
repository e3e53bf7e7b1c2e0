"""Runs a load generator (an application, wrk, valkey-benchmark or ours), and measures it."""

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

from processes import CpuMeter, Failure, Servers, run_program
from run import ROOT, say

IDENTIFIERS = 10_000
# The guide's window.
WINDOW_MS = 60_000
BATCH_CHECKS = 100
# What a generator may take beyond its time: connecting, late responses, reporting.
GRACE_S = 50
# wrk drops latencies beyond its timeout. Longer than a node takes to give up on a request.
WRK_TIMEOUT_S = 20
WRK_SCRIPT = Path(__file__).with_name("wrk.lua")
# Of the refused load, this part is over its limit; see wrk.lua.
REFUSED_SHARE = 0.95
WARM_UPS_MAX = 20
# Begins the identifiers of `tallykeep bench`, so that each run meets those that were filled.
BENCH_PREFIX = "user-"
# Longer than any run: what is filled stays.
BENCH_WINDOW_MS = 60 * 24 * 60 * 60 * 1000


@dataclasses.dataclass(frozen=True)
class Load:
    """A workload, with the generator that sends it."""

    # The row's label in the report.
    name: str
    servers: Servers
    callers: int
    # Takes a duration in seconds, whether to verify each response even if that is expensive, and the
    # callers. Gives `requests`, `seconds`, `p50_ms` and `p99_ms`; perhaps how many were `refused`, or
    # `late` (answered after `seconds`); and `cpu_s` if a process that goes on makes the load. Each
    # check of a batch counts as a request. Fails if a response is wrong.
    run: Callable
    # Whether nearly all requests are to be refused.
    refused: bool = False

    def __str__(self):
        return f"{self.name}, {self.callers} at a time"


class Application:
    """A process of tools/compare/applications/application.*, which verifies each response."""

    def __init__(self, command, environment):
        self.process = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
        # Of all runs, including the warm-ups.
        self.requests = 0

    def run(self, seconds, _verify, callers, identifiers=IDENTIFIERS):
        """A run of `Load`."""
        turn = json.dumps({"callers": callers, "seconds": seconds, "identifiers": identifiers})
        self.process.stdin.write(f"{turn}\n".encode())
        if not select.select([self.process.stdout], [], [], seconds + GRACE_S)[0]:
            raise Failure("the application did not answer in time")
        if not (line := self.process.stdout.readline()):
            raise Failure("the application has ended; its error is above")
        report = json.loads(line)
        self.requests += report["requests"]
        return report

    def kill(self):
        self.process.kill()
        self.process.wait()


def wrk(nodes, load, identifiers=IDENTIFIERS, window_ms=WINDOW_MS):
    """A run of `Load` by wrk, which loads each of `nodes` ("host:port") with a thread of its own.
    One node is loaded by three threads too, so that all systems meet the same generator."""

    def run(seconds, verify, callers):
        # A thread has a third of the connections, rounded down.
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
            raise Failure(f"{report['wrong']} wrong answers, for instance: {report['example']}")
        if report["broken"] > 0:
            raise Failure(f"{report['broken']} requests broke off or timed out")
        return report

    return run


def pipelines(valkey, waitaof):
    """A run of `Load` by valkey-benchmark, which ends at the first error: pipelines of as many
    checks as a batch has, perhaps with one WAITAOF at the end of each."""
    script = valkey.send(
        "SCRIPT", "LOAD", (ROOT / "tools/compare/applications/fixed_window.lua").read_text()
    )

    def checks():
        found = re.search(r"evalsha:calls=(\d+)", valkey.send("INFO", "commandstats"))
        return int(found[1]) if found else 0

    def run(seconds, _verify, callers):
        command = ["valkey-benchmark", "-p", valkey.port, "-c", callers, "-r", IDENTIFIERS]
        command += ["--duration", seconds, "--csv", "--", BATCH_CHECKS]
        command += ["EVALSHA", script, 1, "user-__rand_int__", 1_000_000_000, WINDOW_MS]
        command += [";", "WAITAOF", 1, 1, 0] if waitaof else []
        before = checks()
        (report,) = csv.DictReader(
            run_program(command, seconds + GRACE_S).strip().splitlines()[-2:]
        )
        return {
            "requests": checks() - before,
            "seconds": seconds,
            "p50_ms": float(report["p50_latency_ms"]),
            "p99_ms": float(report["p99_latency_ms"]),
        }

    return run


def bench(nodes, identifiers, *arguments, without=None):
    """A run of `Load` by `tallykeep bench` with further `arguments`, on all nodes but `without`."""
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


def compare(loads, options):
    """Warms the loads up, and measures them in turns. Returns a row for each load, with its `name`,
    its `callers`, and the result of `_measure` for each of the `rounds`."""
    for load in loads:
        _warm_up(load, options.warm_up)
    rounds = {load: [] for load in loads}
    for number in range(options.rounds):
        # Back and forth, so that no load always meets what the same other one has left behind.
        for load in reversed(loads) if number % 2 else loads:
            rounds[load].append(found := _measure(load, options.seconds))
            say(f"round {number + 1}: {load}: {found['rate']:,.0f}/s, p50 {found['p50_ms']:.2f} ms")
    return [{"name": it.name, "callers": it.callers, "rounds": rounds[it]} for it in loads]


def median(reports, name):
    return statistics.median(report[name] for report in reports)


def _warm_up(load, seconds):
    """Runs a load briefly, and verifies each response. Raises `Failure` if one is wrong.

    It may take several runs, until a slow system responds and the limits of denied checks are
    reached."""
    for _ in range(WARM_UPS_MAX):
        if _is_as_intended(load, report := _run(load, seconds, verify=True), 0.005):
            return
    raise Failure(f"{load}: {report}")


def _measure(load, seconds):
    """Runs a load, and adds the rate and the CPU time per request to the generator's report.

    Fails if requests failed, or if more or fewer were refused than should be."""
    meter, began = CpuMeter(load.servers.pids()), time.monotonic()
    report = _run(load, seconds, verify=False)
    servers_s, own_s, machine_s = meter.elapsed_s()
    own_s = report.get("cpu_s", own_s)
    available_s = os.cpu_count() * (time.monotonic() - began)
    if not _is_as_intended(load, report, 0.01):
        raise Failure(f"{load}: {report}")
    return report | {
        "rate": (report["requests"] - report.get("late", 0)) / report["seconds"],
        "servers_cpu_us": servers_s * 1e6 / report["requests"],
        "load_cpu_us": own_s * 1e6 / report["requests"],
        # The share of all cores' time that other processes used or the host stole.
        "others_share": max(0, machine_s - servers_s - own_s) / available_s,
    }


def _is_as_intended(load, report, tolerance):
    if report["requests"] == 0 or report.get("errors"):
        return False
    share = report.get("refused", 0) / report["requests"]
    return abs(share - REFUSED_SHARE) < tolerance if load.refused else share == 0


def _run(load, seconds, verify):
    try:
        return load.run(seconds, verify, load.callers)
    except (Failure, OSError) as error:
        raise Failure(f"{load}: {error}") from error
