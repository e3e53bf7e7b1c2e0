"""Logs audit entries in the background. No entry is lost silently."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import accumulate, islice
from typing import Any

from . import _api, _loop
from ._batches import BYTES_MAX, ITEMS_MAX
from ._checks import validate_int
from ._client import Client
from ._entry import serialize_entry
from ._options import check_all_options
from ._reports import resend
from ._throttled_log import ThrottledLog
from .errors import OutageError, TallykeepError

logger = logging.getLogger("tallykeep.audit")


@dataclass(frozen=True)
class _PendingEntry:
    """A queued entry, and the future that receives its id."""

    json: bytes
    logged: Future[str | None] = field(default_factory=Future)
    added_s: float = field(default_factory=time.monotonic)


@check_all_options
class AuditLog:
    """Logs audit entries in order, from a background thread. During an outage, it resends them for
    up to five minutes.

    Threads and tasks may share an instance. The thread runs while entries are queued, and a program
    that exits normally waits for it. After a fork, the parent sends the queued entries, and the
    child starts with an empty queue.
    """

    def __init__(self, client: Client, *, queue_max_bytes: int = 16_000_000) -> None:
        """Creates an empty queue for up to ``queue_max_bytes`` of JSON: 1 to 2^40. Does no I/O, and
        starts no thread. Flush this log before you close ``client``, which sends the entries.
        """
        self._execute = client._session.execute
        self._queue_max_bytes = validate_int("queue_max_bytes", queue_max_bytes, 1, 2**40)
        self._reset_state()
        _loop.reset_after_fork(self)

    def _reset_state(self) -> None:
        """Resets to an empty queue, no thread, and an unlocked lock."""
        self._lock = threading.Lock()
        # An entry stays in the queue until its result is known.
        self._queue: deque[_PendingEntry] = deque()
        self._queue_bytes = 0
        self._flushes = 0
        self._is_working = False
        self._log = ThrottledLog(logger, "entries that were not sent")
        self._delays = ThrottledLog(logger, "batches that must be resent")

    def log(
        self,
        type: object,
        action: object,
        *,
        user_id: object = None,
        ip: object = None,
        tenant: object = None,
        details: Mapping[Any, Any] | None = None,
        extra_fields: Mapping[Any, Any] | None = None,
    ) -> Future[str | None]:
        """Enqueues an entry, and returns immediately. Arguments as for :meth:`AsyncClient.log`.

        The future resolves to the entry's id once it is durable on a majority of the nodes, or to
        None if the entry was written to the logger ``tallykeep.audit`` instead, as one line of JSON
        that ``POST /log`` accepts. To await the future, use ``asyncio.wrap_future``.

        Invalid arguments raise a TypeError or ValueError. Cluster failures never raise.
        """
        pending = _PendingEntry(
            serialize_entry(type, action, user_id, ip, details, extra_fields, tenant)
        )
        # The future must not be cancellable, because the entry may already be in flight.
        pending.logged.set_running_or_notify_cancel()
        with self._lock:
            has_room = self._queue_bytes + len(pending.json) <= self._queue_max_bytes
            was_idle = not self._is_working
            if has_room:
                self._queue.append(pending)
                self._queue_bytes += len(pending.json)
                self._is_working = True
        if not has_room:
            self._log.add("too many audit entries are queued")
            _resolve(pending, None)
        elif was_idle:
            # The lock must be free, because gevent switches greenlets when a thread starts.
            self._start_thread()
        return pending.logged

    def flush(self) -> None:
        """Waits until all queued entries have a result. During an outage, they are all written to
        the logger as soon as one batch has failed.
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

    def _start_thread(self) -> None:
        pid = os.getpid()
        try:
            # Start the loop here, because the thread could not during interpreter shutdown.
            _loop.start()
            # Not a daemon thread, so that the interpreter waits for the entries before it exits.
            threading.Thread(None, self._drain, "tallykeep-audit", [pid], daemon=False).start()
        except RuntimeError as error:
            while batch := self._next_batch():
                self._finish(batch, [error] * len(batch), pid)

    def _drain(self, pid: int) -> None:
        # Send one batch at a time, to preserve the order.
        while batch := self._next_batch():
            request = _api.log_batch([one.json for one in batch], None)
            try:
                results = _loop.run(resend(self._execute, request, batch[0].added_s, self._retry))
            except (RuntimeError, TallykeepError) as error:
                results = [error] * len(batch)
            _block_if_forked(pid)
            if self._is_urgent() and isinstance(results[-1], OutageError):
                # Each further batch would also wait for its full timeout, and an exiting program
                # may be killed before then.
                with self._lock:
                    batch = list(self._queue)
                results += [results[-1]] * (len(batch) - len(results))
            self._finish(batch, results, pid)

    def _finish(
        self, batch: list[_PendingEntry], results: Sequence[str | Exception], pid: int
    ) -> None:
        """Reports the result of each entry, and removes it from the queue."""
        if errors := [one for one in results if not isinstance(one, str)]:
            self._log.add(str(errors[0]), len(errors))
        for pending, result in zip(batch, results, strict=True):
            _resolve(pending, result if isinstance(result, str) else None)
            _block_if_forked(pid)
            with self._lock:
                self._queue_bytes -= len(self._queue.popleft().json)

    def _retry(self, error: Exception) -> bool:
        if self._is_urgent():
            return False
        self._delays.add(str(error))
        return True

    def _is_urgent(self) -> bool:
        """Returns true if a flush, or the exit of the program, is waiting for the queue."""
        return self._flushes > 0 or not threading.main_thread().is_alive()

    def _next_batch(self) -> list[_PendingEntry]:
        """Returns the next batch, which is empty if no entry is queued."""
        with self._lock:
            first = list(islice(self._queue, ITEMS_MAX))
            self._is_working = bool(first)
        sizes_bytes = accumulate(len(one.json) for one in first)
        return first[: max(1, sum(size_bytes <= BYTES_MAX for size_bytes in sizes_bytes))]


def _block_if_forked(pid: int) -> None:
    """Blocks forever, unless this is still the process ``pid``.

    Under gevent, a thread is a greenlet, which survives a fork wherever it was waiting. In the
    child it must not touch the new queue, and ``threading`` raises an error if it ends.
    """
    if os.getpid() != pid:
        threading.Event().wait()


def _resolve(pending: _PendingEntry, id: str | None) -> None:
    if id is None:
        logger.error("%s", pending.json.decode())
    pending.logged.set_result(id)
