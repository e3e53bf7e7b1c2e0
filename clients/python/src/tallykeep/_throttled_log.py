"""Rate-limited logging, which summarizes an outage in a few lines."""

import logging

from . import _clock

# Minimum interval between two log lines.
QUIET_S = 10.0


class ThrottledLog:
    """Logs the first failure immediately, and then the number of failures every ten seconds."""

    def __init__(self, logger: logging.Logger, label: str) -> None:
        """``label`` describes what is counted, such as "entries that were not sent"."""
        self._logger = logger
        self._label = label
        self._next_s = 0.0
        self._count = 0

    def add(self, reason: str, count: int = 1) -> None:
        """Records ``count`` failures, and logs a line if one is due."""
        self._count += count
        if (now_s := _clock.monotonic()) >= self._next_s:
            count, self._count, self._next_s = self._count, 0, now_s + QUIET_S
            self._logger.error("%s: %d: %s", self._label, count, reason)
