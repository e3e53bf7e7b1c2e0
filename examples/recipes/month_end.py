"""Functions for your own tests, which reach the end of a billing month in seconds.

Store the policy in a test cluster, and set TALLYKEEP_URL to the output of the last command.

    tallykeep policy put staging tokens=1000/month,metered
    tallykeep tokens create month-end --scope check --scope billing --connection-string
"""

import math
import time
from typing import Any

from tallykeep import Client

client = Client(fallback="deny")


def schedule_month_end(customer: str, delay_s: float) -> int:
    """Makes a new customer's month end after `delay_s`. Returns the end, in ms since the epoch."""
    end_time_ms = math.ceil(time.time() + delay_s) * 1000
    client.change_terms(customer, "staging", billing_period={"anchorTime": end_time_ms})
    return end_time_ms


def wait_for_statement(customer: str, timeout_s: float = 60) -> dict[str, Any]:
    """Returns the month's statement. Raises a TimeoutError if the month had no usage."""
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        if periods := client.query_usage(customer, "staging", status="closed")["periods"]:
            return dict(periods[0])
        time.sleep(0.1)
    raise TimeoutError(f"{customer} has no statement")
