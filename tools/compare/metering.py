"""Measures what metering costs, and the end of a month. tools/compare.sh --metering runs it."""

import argparse
import concurrent.futures
import contextlib
import datetime
import json
import random
import signal
import sys
import tempfile
import threading
import time
from pathlib import Path

import fill
import run
from fakeclock import FakeClock
from nodes import NODES, Nodes
from processes import Failure, wait_until
from reading import Connection, follow_clocks, percentile
from run import say

LIMIT = "calls=1000000000/month"
POLICIES = {"plain": LIMIT, "metered": f"{LIMIT},metered,alert=80%"}
# Many short rounds, because the speed of a shared machine changes within seconds.
ROUNDS, CHECKS, CONNECTIONS, IDENTIFIERS = 40, 3_200, 64, 10_000
BATCHED_CHECKS = 20_000
RATIO_MAX, MEMORY_BYTES_MAX, CLOSING_S_MAX = 1.15, 1 << 30, 600
MONTH_END_S = datetime.datetime(2031, 2, 1, tzinfo=datetime.UTC).timestamp()


def arguments():
    parser = argparse.ArgumentParser(prog="tools/compare.sh", description=__doc__)
    parser.add_argument("--metering", action="store_true", help="run this measurement")
    parser.add_argument("--identifiers", type=run.positive, default=10**6)
    run.add_path(parser, "--binary")
    run.add_path(parser, "--output")
    return parser.parse_args()


def check(type_, number):
    return f'{{"type":"{type_}","identifier":"c{number}"}}'


def single(type_):
    """Sends checks by a policy, each in a request of its own. Returns how many."""

    def work(place):
        with contextlib.closing(Connection(NODES[1 + place % len(NODES)])) as connection:
            for _ in range(CHECKS // CONNECTIONS):
                connection.post("/check", check(type_, random.randrange(IDENTIFIERS)).encode())

    with concurrent.futures.ThreadPoolExecutor(CONNECTIONS) as threads:
        list(threads.map(work, range(CONNECTIONS)))
    return CHECKS


def batched(type_):
    """The same with many checks in a request, so that HTTP and Raft cost little."""
    fill.checks(BATCHED_CHECKS, lambda number: check(type_, number % IDENTIFIERS))
    return BATCHED_CHECKS


def cost(nodes, send):
    """Prints the CPU time of all nodes for a check, in alternating rounds. Returns metered ÷ plain."""
    cpu_us = dict.fromkeys(POLICIES, 0.0)
    for type_ in POLICIES:
        batched(type_)
    for number in range(ROUNDS):
        for type_ in sorted(POLICIES, reverse=number % 2):
            before_s = nodes.cpu_seconds()
            checks = send(type_)
            cpu_us[type_] += (nodes.cpu_seconds() - before_s) * 1e6 / checks / ROUNDS
    plain, metered = cpu_us.values()
    kind, ratio = send.__name__, metered / plain
    print(f"CPU of a {kind} check: {plain:.1f} µs, metered {metered:.1f} µs, ratio {ratio:.2f}.")
    return ratio


def month_end(nodes, clock, identifiers):
    """Ends the month while checks go on; one that fails is a `Failure`. Returns whether all went well."""
    say(f"Checking {identifiers:,} identifiers.")
    fill.checks(identifiers, lambda number: check("metered", number))
    is_over, latencies_ms = threading.Event(), []

    def keep_checking(node):
        with contextlib.closing(Connection(NODES[node])) as connection:
            while not is_over.wait(0.005):
                number = len(latencies_ms) * 7919 % identifiers
                seconds, _ = connection.post("/check", check("metered", number).encode())
                latencies_ms.append(seconds * 1000)

    january = f"type=metered&endTime={round(MONTH_END_S * 1000) - 1}"
    with contextlib.closing(Connection(NODES[1])) as connection:
        clock.set(MONTH_END_S - 10)
        ends_s = time.monotonic() + 10
        follow_clocks(connection)
        with concurrent.futures.ThreadPoolExecutor(len(NODES)) as threads:
            checking = [threads.submit(keep_checking, node) for node in NODES]
            try:
                wait_until(lambda: statements(nodes) >= identifiers, CLOSING_S_MAX, "statements")
            finally:
                is_over.set()
            closing_s = time.monotonic() - ends_s
            for one in checking:
                one.result()
    memory_bytes = nodes.memory_most_bytes("VmHWM")
    rows = nodes.get(1, f"/usage?{january}&format=csv").splitlines()[1:]
    closed = {row.split(",")[1] for row in rows if ",closed," in row}
    print(
        f"{len(rows):,} statements in {closing_s:.0f} s, at most {memory_bytes >> 20} MiB a node."
        f" None of {len(latencies_ms):,} checks failed: p99 {percentile(latencies_ms, 0.99):.0f} ms,"
        f" at most {max(latencies_ms):.0f} ms."
    )
    return len(rows) == len(closed) == identifiers and memory_bytes < MEMORY_BYTES_MAX


def statements(nodes):
    time.sleep(0.5)
    logs = json.loads(nodes.get(1, "/admin/objects?binding=tallykeep.usage"))["objects"]
    return sum(log["keys"] for log in logs)


def main():
    options = arguments()
    # The with statement ends what was started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options.output.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as stack:
        data = stack.enter_context(tempfile.TemporaryDirectory(prefix="data-", dir=options.output))
        nodes, clock = Nodes(options.binary, Path(data, "nodes")), FakeClock(Path(data))
        stack.callback(nodes.kill)
        clock.set(MONTH_END_S - 86_400)
        nodes.configure()
        nodes.start(environment=clock.environment())
        for type_, limit in POLICIES.items():
            nodes.command("policy", "put", type_, limit)
        ratio = cost(nodes, single)
        cost(nodes, batched)
        has_ended_well = month_end(nodes, clock, max(options.identifiers, IDENTIFIERS))
    return 0 if ratio <= RATIO_MAX and has_ended_well else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"error: {failure}")
