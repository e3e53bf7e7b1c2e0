"""Measures how long three nodes take to write a month's statements, and verifies each of them.

The data is stored in TMPDIR, which should be on a disk. Nothing else should run meanwhile.
"""

import argparse
import json
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlencode

from load import bench, median
from nodes import Nodes
from reading import Connection, follow_clocks
from scale import CONNECTIONS, DAY_S, HOT_KEYS, MIB, MODERATE_RATE, SAMPLE_S
from tallykeep_testing import Failure
from tallykeep_testing.fakeclock import FakeClock
from tallykeep_testing.nodes import free_addresses
from tallykeep_testing.run import execute, say

MONTH_END_S = datetime(2027, 2, 1, tzinfo=UTC).timestamp()
GRANT, COST = 1_000, 7
WRITERS = 64
CLOSE_TIMEOUT_S = 1_800


def create_customers(address, numbers):
    """Grants credits to each customer, and spends some of them."""
    grant = {"id": "purchase", "limit": "tokens", "amount": GRANT}
    with closing(Connection(address)) as connection:
        for number in numbers:
            customer = {"type": "plan", "identifier": f"customer-{number}"}
            connection.post("/grants", json.dumps(customer | grant).encode())
            connection.post("/check", json.dumps(customer | {"cost": COST}).encode())


def list_periods(connection, **parameters):
    """Yields the billing periods of the month that has just ended."""
    parameters["endTime"] = int(MONTH_END_S * 1000) - 1
    while True:
        page = json.loads(connection.get(f"/usage?{urlencode(parameters)}")[1])
        yield from page["periods"]
        if "cursor" not in page:
            return
        parameters["cursor"] = page["cursor"]


def measure(nodes, customers):
    clock = FakeClock(nodes.directory)
    clock.set(MONTH_END_S - DAY_S)
    nodes.configure()
    nodes.start(clock.environment())
    nodes.command("policy", "put", "plan", "tokens=0/month,metered")
    address = nodes.http[nodes.leader()]
    with ThreadPoolExecutor(WRITERS) as threads:
        shares = [range(first, customers, WRITERS) for first in range(WRITERS)]
        list(threads.map(create_customers, [address] * WRITERS, shares))
    nodes.wait_until_quiet()
    say(f"created {customers:,} customers")

    send_checks, samples = bench(nodes, HOT_KEYS, "--warm-up", "0s", "--rate", MODERATE_RATE), []
    with closing(Connection(address)) as connection:
        clock.set(MONTH_END_S)
        follow_clocks(connection)
        began = time.monotonic()
        while not samples or any(list_periods(connection, status="open", limit=1)):
            if time.monotonic() - began > CLOSE_TIMEOUT_S:
                raise Failure(f"periods are still open after {CLOSE_TIMEOUT_S} s")
            samples.append(send_checks(SAMPLE_S, False, CONNECTIONS))
        say(f"writing the statements, s: {time.monotonic() - began:.0f}")
        say(f"check meanwhile, p99 ms: {median(samples, 'p99_ms'):.0f}")
        say(
            f"check in its worst two seconds, p99 ms: {max(sample['p99_ms'] for sample in samples):.0f}"
        )
        say(f"failed checks: {sum(sample['errors'] for sample in samples)}")
        say(f"peak memory, MiB: {nodes.max_memory_bytes('VmHWM') / MIB:.0f}")

        billed = []
        for period in list_periods(connection, status="closed", limit=1_000):
            if (period["total"], period["credits"]["closing"]) != (COST, GRANT - COST):
                raise Failure(f"wrong statement: {period}")
            billed.append(period["identifier"])
        if not len(billed) == len(set(billed)) == customers:
            raise Failure(f"{len(billed):,} statements name {len(set(billed)):,} customers")
        say("each customer has one correct statement")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="an optimised build of tallykeep")
    parser.add_argument("--customers", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        nodes = Nodes(options.binary.resolve(), Path(directory) / "nodes", free_addresses())
        try:
            measure(nodes, options.customers)
        finally:
            nodes.kill()


if __name__ == "__main__":
    execute(main)
