"""Times the reads that billing needs, on one node, because a read uses only the node that it reaches."""

import json
import random
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing

import fill
from load import BENCH_PREFIX, Load
from nodes import Nodes
from reading import Connection, follow_clocks, percentile
from tallykeep_testing import Failure
from tallykeep_testing.fakeclock import FakeClock

DAYS, MONTH_DAYS, DAY_S = 300, 30, 86_400
# About 25,000 customers with their own renewal dates get this many statements a day.
STATEMENTS_PER_DAY = (700, 1000)
RECEIPTS = 10_000
CUSTOMERS = 100_000

Run = Callable[[float, bool, int], dict[str, float]]


def list_loads(nodes: Nodes) -> Iterator[Load]:
    """Stores statements and open periods, and yields a load for each kind of report."""
    nodes.command("policy", "put", "history", "tokens=50/day,metered,soft")
    nodes.command("policy", "put", "invoice", "tokens=50/day,metered,soft")
    nodes.command("policy", "put", "open", "tokens=50/month,metered")
    nodes.command("plans", "put", "open", "pro", "tokens=500")
    now_s = _write_history(nodes)
    fill.statements(nodes, "invoice", now_s - DAY_S, range(RECEIPTS))
    fill.post_each(nodes, "/terms", {"type": "open", "plan": "pro"}, range(CUSTOMERS))
    fill.accounts(nodes, "open", range(CUSTOMERS))
    nodes.wait_until_quiet()

    def read_customer() -> None:
        identifier = f"{BENCH_PREFIX}{random.randrange(STATEMENTS_PER_DAY[0])}"
        with closing(Connection(nodes.http[1])) as connection:
            _, page = connection.get(f"/usage?type=history&identifier={identifier}")
        _expect(len(json.loads(page)["periods"]), DAYS // MONTH_DAYS)

    def save_receipts() -> None:
        with tempfile.TemporaryDirectory(dir=nodes.directory) as directory:
            table = nodes.command(
                "usage", "--type=invoice", "--format=csv", "--receipts", directory
            )
        _expect(table.count("\n") - 1, RECEIPTS)

    def list_open_periods() -> None:
        table = nodes.command("usage", "--type=open", "--period-status=open", "--format=csv")
        _expect(table.count("\n") - 1, CUSTOMERS)

    for name, read in (
        (f"one customer's usage after {DAYS} days", read_customer),
        (f"`usage --receipts` for {RECEIPTS:,} statements", save_receipts),
        (f"open usage of {CUSTOMERS:,} customers", list_open_periods),
    ):
        yield Load(name, nodes, 1, _repeat(read), has_jit=False)


def _write_history(nodes: Nodes) -> float:
    """Lets `DAYS` days pass, in which each customer gets a statement a month. Returns the node's time."""
    clock, now_s = FakeClock(nodes.directory), time.time()
    clock.set(now_s)
    nodes.terminate()
    nodes.start(clock.environment())
    sizes = random.Random(1)
    for _ in range(DAYS // MONTH_DAYS):
        clock.set(now_s := now_s + MONTH_DAYS * DAY_S)
        with closing(Connection(nodes.http[1])) as connection:
            follow_clocks(connection)
        for day in range(MONTH_DAYS):
            first = day * STATEMENTS_PER_DAY[1]
            numbers = range(first, first + sizes.randint(*STATEMENTS_PER_DAY))
            fill.statements(nodes, "history", now_s - (MONTH_DAYS + 1 - day) * DAY_S, numbers)
    return now_s


def _expect(periods: int, expected: int) -> None:
    if periods != expected:
        raise Failure(f"{periods} periods instead of {expected}")


def _repeat(read: Callable[[], None]) -> Run:
    """Returns a `Load.run` function that calls `read` until the round's time has passed."""

    def run(seconds: float, _verify: bool, _callers: int) -> dict[str, float]:
        latencies_ms: list[float] = []
        while sum(latencies_ms) < seconds * 1000:
            began = time.perf_counter()
            read()
            latencies_ms.append((time.perf_counter() - began) * 1000)
        report = {f"p{rank}_ms": percentile(latencies_ms, rank / 100) for rank in (50, 99)}
        return report | {"requests": len(latencies_ms), "seconds": sum(latencies_ms) / 1000}

    return run
