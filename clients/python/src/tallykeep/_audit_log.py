"""Logs audit entries in the background. No entry is lost silently."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, islice
from typing import Any

from . import _api, _clock, _loop, _reports
from ._batches import BYTES_MAX, ITEMS_MAX
from ._checks import validate_int
from ._client import Client
from ._entry import serialize_entry
from ._options import check_all_options
from ._pending import PendingLog, is_writing, write_line
from ._reports import resend
from ._throttled_log import ThrottledLog
from .errors import OutageError, TallykeepError

logger = logging.getLogger("tallykeep.audit")
_pending_entries = PendingLog(logger, "entry", "entries")
# True on the threads that send entries, which also run log handlers and the futures' callbacks.
_is_sender = ContextVar("is_sender", default=False)


@dataclass(eq=False)
class _PendingEntry:
    """A queued entry, and the future that receives its id."""

    json: bytes
    logged: Future[str | None] = field(default_factory=Future)
    added_s: float = field(default_factory=_clock.monotonic)
    is_echo: bool = field(default_factory=is_writing.get)
    """Whether a log handler made it from a line about undelivered work. Writing it to the logger
    again would never end.
    """
    is_marked: bool = False


@check_all_options
class AuditLog:
    """Logs audit entries in order, from a background thread. During an outage, it resends them for
    up to five minutes, and also writes them to the logger ``tallykeep.audit``, marked as pending.

    Threads and tasks may share an instance. The thread runs while entries are queued, and a program
    that exits normally waits for it. After a fork, the parent sends the queued entries, and the
    child starts with an empty queue.
    """

    def __init__(self, client: Client, *, queue_max_bytes: int = 16_000_000) -> None:
        """Creates an empty queue for up to ``queue_max_bytes`` of JSON: 1 to 2^40. Does no I/O, and
        starts no thread. Flush this log before you close ``client``, which sends the entries.
        """
        self._execute = client._session.execute
        self._timeout_s = client._session.timeout_s
        self._queue_max_bytes = validate_int("queue_max_bytes", queue_max_bytes, 1, 2**40)
        self._reset_state()
        _loop.reset_after_fork(self)

    def _reset_state(self) -> None:
        """Resets to an empty queue, no thread, and an unlocked lock."""
        # Notified when entries leave the queue, or an outage begins. It is reentrant, and a wait
        # releases it fully, so a signal handler may log or flush while its thread holds it.
        self._lock = threading.Condition()
        # An entry stays in the queue until its result is known.
        self._queue: deque[_PendingEntry] = deque()
        # The total size of the entries that have ever entered the queue, and that have left it.
        self._added_bytes = self._removed_bytes = 0
        # Whether a call has failed, and no batch was acknowledged since.
        self._is_in_outage = False
        # Whether a wait has ended without room, and the queue has exceeded its size ever since.
        self._is_lagging = False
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
        """Enqueues an entry. Arguments as for :meth:`AsyncClient.log`.

        If the queue is full, the call waits for room, at most for the client's timeout. During an
        outage, on an event loop and on the client's own threads, it gives up the entry instead.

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
            end_bytes = self._added_bytes + len(pending.json)
            has_room = self._has_room(end_bytes)
            # A call waits with its entry in the queue. That keeps the order, and the entry is not
            # lost if a signal interrupts the wait.
            is_queued, was_idle = has_room or self._can_wait(), not self._is_working
            if is_queued:
                self._queue.append(pending)
                self._added_bytes += len(pending.json)
                self._is_working = True
                if self._is_in_outage:
                    _mark(pending)
        if not is_queued:
            self._log.add("too many audit entries are queued")
            _resolve(pending, None)
            return pending.logged
        if was_idle:
            # The lock must be free, because gevent switches greenlets when a thread starts.
            self._start_thread()
        _pending_entries.write()
        if not has_room:
            self._wait_for_room(end_bytes)
        return pending.logged

    def flush(self) -> None:
        """Waits until all queued entries have a result. During an outage, they are all written to
        the logger as soon as one batch has failed.
        """
        with self._lock:
            last = self._queue[-1] if self._queue else None
            self._flushes += 1
            try:
                self._lock.wait_for(lambda: last is None or last.logged.done())
            finally:
                self._flushes -= 1

    def __enter__(self) -> AuditLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.flush()

    def _has_room(self, end_bytes: int) -> bool:
        """Returns true if the entry that takes ``_added_bytes`` to ``end_bytes`` fits."""
        return end_bytes - self._removed_bytes <= self._queue_max_bytes

    def _can_wait(self) -> bool:
        is_healthy = not self._is_in_outage and not self._is_lagging
        return is_healthy and not _is_sender.get() and _loop.can_block()

    def _wait_for_room(self, end_bytes: int) -> None:
        with self._lock:
            try:
                self._lock.wait_for(
                    lambda: self._has_room(end_bytes) or self._is_in_outage, self._timeout_s
                )
            finally:
                self._is_lagging |= not self._has_room(end_bytes)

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
        _is_sender.set(True)
        # Send one batch at a time, to preserve the order.
        while batch := self._next_batch():
            try:
                results = self._send(batch, pid)
                _block_if_forked(pid)
                self._is_in_outage = False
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

    def _send(self, batch: list[_PendingEntry], pid: int) -> list[str | Exception]:
        """Sends a batch. If its first call fails, marks the queue as pending, and resends it."""
        request = _api.log_batch([one.json for one in batch], None)
        send = partial(resend, self._execute, request, batch[0].added_s)
        results: list[str | Exception]
        try:
            results = _loop.run(send(lambda _: False))
        except OutageError as error:
            _block_if_forked(pid)
            if not error.retryable:
                raise
            # This thread writes the pending lines. On the event loop, they would delay checks.
            if not self._begin_outage() or not self._retry(error):
                raise
            time.sleep(_reports.RESEND_PAUSE_S)
            _block_if_forked(pid)
            results = _loop.run(send(self._retry))
        return results

    def _begin_outage(self) -> bool:
        """Marks the queue as pending. Returns false if it must be given up at once instead."""
        with self._lock:
            self._is_in_outage = True
            self._lock.notify_all()
            if self._is_urgent():
                return False
            for pending in list(self._queue):
                _mark(pending)
        _pending_entries.write()
        return True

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
                self._removed_bytes += len(self._queue.popleft().json)
            if pending.is_marked:
                _pending_entries.unmark(pending)
        with self._lock:
            self._is_lagging &= not self._has_room(self._added_bytes)
            self._lock.notify_all()
        _pending_entries.write()

    def _retry(self, error: Exception) -> bool:
        if self._is_urgent():
            return False
        self._delays.add(str(error))
        return True

    def _is_urgent(self) -> bool:
        """Returns true if a flush, or the exit of the program, is waiting for the queue."""
        # From Python 3.13 on, gevent reports the main thread as alive during the exit. An `atexit`
        # hook would come too late, because the interpreter first waits for the sending thread.
        is_exiting = getattr(threading, "_SHUTTING_DOWN", False)
        return self._flushes > 0 or is_exiting or not threading.main_thread().is_alive()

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


def _mark(pending: _PendingEntry) -> None:
    if not pending.is_echo and not pending.is_marked:
        pending.is_marked = True
        _pending_entries.mark(pending, pending.json)


def _resolve(pending: _PendingEntry, id: str | None) -> None:
    if id is None and not pending.is_echo:
        write_line(logger, pending.json.decode())
    pending.logged.set_result(id)
