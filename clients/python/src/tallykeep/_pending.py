"""Writes undelivered work to the local log, where it survives if the process is killed."""

import logging
import threading
from collections import deque
from collections.abc import Hashable
from contextvars import ContextVar

from . import _loop

# True while the handlers of such a line run. Unlike a thread's locals, it is also a greenlet's own.
is_writing = ContextVar("is_writing", default=False)


def write_line(logger: logging.Logger, line: str) -> None:
    """Logs a line about undelivered work, with :data:`is_writing` set."""
    token = is_writing.set(True)
    try:
        logger.error("%s", line)
    finally:
        is_writing.reset(token)


class PendingLog:
    """Marks one kind of work as pending, and says when none is left. All clients of a process share
    an instance, because they share the log. Thread-safe.

    Only :meth:`write` runs log handlers, so a caller may hold a lock during the other methods.
    """

    def __init__(self, logger: logging.Logger, singular: str, plural: str) -> None:
        self._logger = logger
        self._prefix = f"tallykeep: pending {singular}: "
        self._last_line = f"tallykeep: no {plural} are pending"
        self._reset_state()
        _loop.reset_after_fork(self)

    def _reset_state(self) -> None:
        # The changes that are not written yet: an owner, and its work or None to unmark it. Adding
        # one takes no lock, because a signal handler may interrupt that, and call the client.
        self._changes: deque[tuple[Hashable, bytes | None]] = deque()
        self._writer = threading.Lock()
        self._owners: set[Hashable] = set()

    def mark(self, owner: Hashable, json: bytes) -> None:
        """Queues a line for work that is pending until ``owner`` is unmarked."""
        self._changes.append((owner, json))

    def unmark(self, owner: Hashable) -> None:
        """Notes that the work of ``owner``, if it was marked, is delivered or given up."""
        self._changes.append((owner, None))

    def write(self) -> None:
        """Writes the queued lines, unless another call is doing so. With two writers, the line that
        says that nothing is pending could follow the line of work that still is.
        """
        changes, writer = self._changes, self._writer
        while changes and writer.acquire(blocking=False):
            try:
                while changes:
                    change = changes.popleft()
                    # Under gevent, a writer survives a fork, but its changes are the parent's.
                    if changes is self._changes:
                        self._apply(*change)
            finally:
                writer.release()

    def _apply(self, owner: Hashable, json: bytes | None) -> None:
        if json is not None:
            self._owners.add(owner)
            write_line(self._logger, self._prefix + json.decode())
        elif owner in self._owners:
            self._owners.remove(owner)
            if not self._owners:
                write_line(self._logger, self._last_line)
