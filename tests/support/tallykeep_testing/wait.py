"""Polls for a condition, so that tests do not depend on the speed of the machine."""

import time
from collections.abc import Callable
from typing import TypeVar

from . import Failure

POLL_S = 0.02

T = TypeVar("T")


def wait_for(
    description: str,
    condition: Callable[[], T | None],
    timeout_s: float = 60.0,
    *,
    interval_s: float = POLL_S,
    retry_on: tuple[type[Exception], ...] = (Exception,),
) -> T:
    """Returns the first truthy result of `condition`, or raises `Failure` after the timeout.

    An exception whose type is in `retry_on` counts as a false result.
    """
    deadline_s = time.monotonic() + timeout_s
    while True:
        cause = None
        try:
            if result := condition():
                return result
        except retry_on as error:
            cause = error
        if time.monotonic() > deadline_s:
            raise Failure(f"timed out after {timeout_s:g} s waiting for: {description}") from cause
        time.sleep(interval_s)
