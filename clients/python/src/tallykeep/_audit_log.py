"""Entries that nobody has to wait for, and that are never lost silently."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import accumulate, islice
from typing import Any

from . import _loop
from ._batches import BYTES_MAX, ITEMS_MAX
from ._checks import integer
from ._client import Client
from ._entry import entry
from ._quiet_log import QuietLog
from .errors import OutageError

logger = logging.getLogger("tallykeep.audit")


@dataclass(frozen=True)
class _Pending:
    """An entry, and who waits for it."""

    json: bytes
    logged: Future[str | None] = field(default_factory=Future)


class AuditLog:
    """Logs entries in their order, from a thread of its own.

    Threads and tasks may share it. The thread lives while entries wait, and a program that ends by
    itself ends after it. After a fork the parent sends what waits, and the child begins with
    nothing.
    """

    def __init__(self, client: Client, *, queue_bytes_max: int = 16_000_000) -> None:
        """Does no I/O, and starts nothing.

        Args:
            client: how the log is reached. Close it after this.
            queue_bytes_max: bytes of JSON that wait for their answer: 1 to 2^40.
        """
        self._client = client
        self._queue_bytes_max = integer("queue_bytes_max", queue_bytes_max, 1, 2**40)
        self._begin_anew()
        _loop.begin_anew_after_fork(self)

    def _begin_anew(self) -> None:
        """Has no entry, no thread, and a lock that nobody holds."""
        self._lock = threading.Lock()
        # An entry stays in it until it has its result.
        self._queue: deque[_Pending] = deque()
        self._queue_bytes = 0
        self._flushes = 0
        self._is_working = False
        self._log = QuietLog(logger, "entries that were not sent")

    def log(
        self,
        type: str,
        action: str,
        *,
        user_id: str | None = None,
        ip: str | None = None,
        details: Mapping[str, Any] | None = None,
        members: Mapping[str, Any] | None = None,
    ) -> Future[str | None]:
        """Takes an entry, and returns at once. Arguments as of :meth:`AsyncClient.log`.

        The result is the entry's id, once it is durable on a majority of the nodes; or None if the
        entry went to the logger ``tallykeep.audit`` instead, as one line of JSON that ``POST /log``
        takes. ``asyncio.wrap_future`` makes it one to await.

        Raises:
            TypeError, ValueError: as of :meth:`AsyncClient.log`. No failure of the cluster raises.
        """
        pending = _Pending(entry(type, action, user_id, ip, details, members))
        # It cannot be cancelled: it may be on its way.
        pending.logged.set_running_or_notify_cancel()
        with self._lock:
            reason = self._add(pending)
        if reason is not None:
            self._log.add(reason)
            _settle(pending, None)
        return pending.logged

    def flush(self) -> None:
        """Returns when all that waits has its result. In an outage, what waits goes to the logger
        as soon as one batch has failed.
        """
        with self._lock:
            waiting = list(self._queue)
            self._flushes += 1
        try:
            for pending in waiting:
                pending.logged.result()
        finally:
            with self._lock:
                self._flushes -= 1

    def __enter__(self) -> AuditLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.flush()

    def _add(self, pending: _Pending) -> str | None:
        """Puts an entry into the queue; says why, if it cannot be."""
        if self._queue_bytes + len(pending.json) > self._queue_bytes_max:
            return "too many audit entries wait for their answer"
        if not self._is_working:
            # No daemon: the interpreter waits for it, and so for the entries.
            thread = threading.Thread(target=self._work, name="tallykeep-audit", daemon=False)
            try:
                # While the interpreter ends, the thread could not start the loop.
                _loop.start()
                thread.start()
            except RuntimeError as error:
                return f"the program ends: {error}"
            self._is_working = True
        self._queue.append(pending)
        self._queue_bytes += len(pending.json)
        return None

    def _work(self) -> None:
        # One batch at a time, which keeps the order.
        while batch := self._next():
            try:
                results = _loop.run(self._client._session.log_each([one.json for one in batch]))
            except RuntimeError as error:
                results = [error] * len(batch)
            is_urgent = self._flushes > 0 or not threading.main_thread().is_alive()
            if is_urgent and isinstance(results[-1], OutageError):
                # Each further batch would take its whole timeout too, and a program that ends may
                # be killed before.
                with self._lock:
                    batch = list(self._queue)
                results += [results[-1]] * (len(batch) - len(results))
            if errors := [one for one in results if not isinstance(one, str)]:
                self._log.add(str(errors[0]), len(errors))
            for pending, result in zip(batch, results, strict=True):
                _settle(pending, result if isinstance(result, str) else None)
                with self._lock:
                    self._queue_bytes -= len(self._queue.popleft().json)

    def _next(self) -> list[_Pending]:
        """The next batch; none if no entry waits."""
        with self._lock:
            first = list(islice(self._queue, ITEMS_MAX))
            self._is_working = bool(first)
        sizes_bytes = accumulate(len(one.json) for one in first)
        return first[: max(1, sum(size_bytes <= BYTES_MAX for size_bytes in sizes_bytes))]


def _settle(pending: _Pending, id: str | None) -> None:
    if id is None:
        logger.error("%s", pending.json.decode())
    pending.logged.set_result(id)
