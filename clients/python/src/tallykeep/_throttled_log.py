"""A few lines about an outage, however many calls it affects."""

from __future__ import annotations

import logging
import time

# Between two lines.
QUIET_S = 10.0


class QuietLog:
    """Logs the first failure at once, and then every ten seconds how many there were."""

    def __init__(self, logger: logging.Logger, what: str) -> None:
        """``what`` is counted, such as "entries that were not sent"."""
        self._logger = logger
        self._what = what
        self._next_s = 0.0
        self._count = 0

    def add(self, reason: str, count: int = 1) -> None:
        """There were ``count`` more."""
        self._count += count
        if (now_s := time.monotonic()) >= self._next_s:
            count, self._count, self._next_s = self._count, 0, now_s + QUIET_S
            self._logger.error("%s: %d: %s", self._what, count, reason)
