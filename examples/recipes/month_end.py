"""Functions for your own tests, which reach a month's end in seconds.

    $ tallykeep policy put staging credits=1000/month,metered
    $ python examples/recipes/month_end.py
    the old month billed 700
    the new month has 1000

API token: --scope check --scope billing
"""

import math
import time
from typing import Any

from tallykeep import Client

client = Client()


def schedule_month_end(customer: str, delay_s: float) -> int:
    """Makes a new customer's month end soon. Returns the end, in Unix ms."""
    end_time_ms = math.ceil(time.time() + delay_s) * 1000
    period = {"anchorTime": end_time_ms}
    client.change_terms(customer, "staging", billing_period=period)
    return end_time_ms


def wait_for_statement(customer: str, timeout_s: float = 60) -> dict[str, Any]:
    """Returns the month's statement. A month without usage has none."""
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        usage = client.query_usage(customer, "staging", status="closed")
        if usage["periods"]:
            return dict(usage["periods"][0])
        time.sleep(0.1)
    raise TimeoutError(f"{customer} has no statement")


if __name__ == "__main__":
    end_ms = schedule_month_end("acme", delay_s=1)
    # The time keeps this usage in the old month, even on a slow machine.
    cost = {"credits": 700}
    client.charge("acme", "staging", cost=cost, time_ms=end_ms - 60_000)
    print("the old month billed", wait_for_statement("acme")["total"])
    decision = client.check("acme", "staging", cost=0)
    print("the new month has", decision.remaining)
