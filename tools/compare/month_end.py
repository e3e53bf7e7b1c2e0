"""Measures how long three nodes take to write a month's statements, and verifies each of them."""

import json
import statistics
import time
from contextlib import closing
from datetime import UTC, datetime
from urllib.parse import urlencode

import fill
from load import IDENTIFIERS, MODERATE_RATE, bench, sample_checks
from reading import Connection, follow_clocks
from scale import DAY_S, MIB
from scenarios import GRANT, grant_credits
from tallykeep_testing import Failure
from tallykeep_testing.fakeclock import FakeClock

MONTH_END_S = datetime(2027, 2, 1, tzinfo=UTC).timestamp()
CLOSE_TIMEOUT_S = 1_800


def list_periods(connection, **parameters):
    """Yields the billing periods of the month that has just ended."""
    parameters["endTime"] = int(MONTH_END_S * 1000) - 1
    while True:
        page = json.loads(connection.get(f"/usage?{urlencode(parameters)}")[1])
        yield from page["periods"]
        if "cursor" not in page:
            return
        parameters["cursor"] = page["cursor"]


def measure(testbed):
    customers, clock = testbed.options.size, FakeClock(testbed.directory)
    clock.set(MONTH_END_S - DAY_S)
    nodes = testbed.nodes(environment=clock.environment())
    grant_credits(nodes, customers)
    fill.accounts(nodes, "plan", range(customers))
    nodes.wait_until_quiet()

    send_checks = bench(nodes, IDENTIFIERS, "--warm-up", "0s", "--rate", MODERATE_RATE)
    with closing(Connection(nodes.http[nodes.leader()])) as connection:
        clock.set(MONTH_END_S)
        follow_clocks(connection)
        began = time.monotonic()

        def are_periods_closed():
            if time.monotonic() - began > CLOSE_TIMEOUT_S:
                raise Failure(f"periods are still open after {CLOSE_TIMEOUT_S} s")
            return not any(list_periods(connection, status="open", limit=1))

        latencies_ms = sample_checks(send_checks, are_periods_closed)
        testbed.record("all statements, s", time.monotonic() - began)
        testbed.record("p99 meanwhile, ms", statistics.median(latencies_ms))
        testbed.record("worst p99, ms", max(latencies_ms))
        testbed.record("peak memory, MiB", nodes.max_memory_bytes("VmHWM") / MIB)

        billed = []
        for period in list_periods(connection, status="closed", limit=1_000):
            if (period["total"], period["credits"]["closing"]) != (1, GRANT - 1):
                raise Failure(f"wrong statement: {period}")
            billed.append(period["identifier"])
        if not len(billed) == len(set(billed)) == customers:
            raise Failure(f"{len(billed):,} statements name {len(set(billed)):,} customers")
