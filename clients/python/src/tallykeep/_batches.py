"""Collects concurrent calls of the same kind into batch requests."""

from __future__ import annotations

import asyncio
import copy
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from . import _clock
from ._api import BatchRequest, Result, encode_key
from ._loop import SteadyTask
from .errors import NoResponseError

IN_FLIGHT_MAX = 4
WAITING_MAX = 100
# The server's limits for one request, minus the JSON that surrounds the items.
ITEMS_MAX = 1_000
BYTES_MAX = 1024 * 1024 - 2 * ITEMS_MAX

Item = TypeVar("Item")
Error = TypeVar("Error", bound=Exception)


@dataclass(slots=True)
class _Batch(Generic[Item, Result]):
    deadline_s: float
    keys: list[bytes] | None
    """The caller's key for each item, as JSON. All items of a batch have one, or none."""
    size_bytes: int = 0
    items: list[Item] = field(default_factory=list)
    results: list[asyncio.Future[Result | Exception]] = field(default_factory=list)


class Batches(Generic[Item, Result]):
    """Batches one kind of call of one client on one event loop."""

    def __init__(
        self,
        build: Callable[[list[Item], list[bytes] | None], BatchRequest[Result] | list[Item]],
        send: Callable[[Any, float], Awaitable[Sequence[Result | Exception]]],
        timeout_s: float,
        loop: asyncio.AbstractEventLoop,
        abandon: Callable[[Item, Result | Exception], None] | None = None,
    ) -> None:
        """``send`` executes what ``build`` returns, by a deadline on the monotonic clock.
        ``abandon`` receives the results of cancelled calls, except those with a key, which their
        callers may repeat. With it, no batch can be cancelled.
        """
        self._build = build
        self._send = send
        self._abandon = abandon
        self._timeout_s = timeout_s
        self._loop = loop
        self._waiting: deque[_Batch[Item, Result]] = deque()
        self.senders: list[asyncio.Task[None]] = []

    def add(
        self, item: Item, size_bytes: int, key: str | None = None
    ) -> asyncio.Future[Result | Exception]:
        """Enqueues an item. The future resolves to its result, or to a possibly shared error."""
        encoded_key = b"" if key is None else encode_key(key).encode()
        size_bytes += len(encoded_key)
        result = self._loop.create_future()
        batch = None
        for waiting in reversed(self._waiting):
            if (waiting.keys is None) is (key is None):
                batch = waiting
                break
        if not batch or len(batch.items) == ITEMS_MAX or batch.size_bytes + size_bytes > BYTES_MAX:
            if len(self._waiting) == WAITING_MAX:
                message = "not sent: too many calls are queued in this process"
                result.set_result(NoResponseError(message, code="too_many_calls", retryable=True))
                return result
            batch = self._start_batch(None if key is None else [])
        if batch.keys is not None:
            batch.keys.append(encoded_key)
        batch.size_bytes += size_bytes
        batch.items.append(item)
        batch.results.append(result)
        return result

    async def call(self, item: Item, size_bytes: int, key: str | None = None) -> Result:
        """Like :meth:`add`, but either the caller or ``abandon`` is sure to get the result."""
        result = self.add(item, size_bytes, key)
        try:
            return _unwrap(await result)
        except asyncio.CancelledError:
            # The task was cancelled after its result had arrived, but before it ran again.
            if self._abandon is not None and key is None and not result.cancelled():
                self._abandon(item, result.result())
            raise

    def is_idle(self) -> bool:
        """Returns true if no batch is queued or in flight."""
        return all(sender.done() for sender in self.senders)

    def _start_batch(self, keys: list[bytes] | None) -> _Batch[Item, Result]:
        batch: _Batch[Item, Result] = _Batch(_clock.monotonic() + self._timeout_s, keys)
        self._waiting.append(batch)
        self.senders = [sender for sender in self.senders if not sender.done()]
        if len(self.senders) < IN_FLIGHT_MAX:
            # The task starts after the tasks that are ready now, so their items join the batch.
            # With `create_task`, an eager task factory would start it immediately.
            kind = asyncio.Task if self._abandon is None else SteadyTask
            self.senders.append(kind(self._send_waiting(), loop=self._loop))
        return batch

    async def _send_waiting(self) -> None:
        # A queued batch needs no timer, because the batches in flight have earlier deadlines.
        while self._waiting:
            batch = self._waiting.popleft()
            try:
                outcomes = await self._send(self._build(batch.items, batch.keys), batch.deadline_s)
            except Exception as error:
                outcomes = [error] * len(batch.items)
            for item, result, outcome in zip(batch.items, batch.results, outcomes, strict=True):
                # The future is already done if the caller has cancelled it.
                if not result.done():
                    result.set_result(outcome)
                elif self._abandon is not None and batch.keys is None:
                    self._abandon(item, outcome)


def _unwrap(outcome: Result | Exception) -> Result:
    if isinstance(outcome, Exception):
        raise copy_error(outcome)
    return outcome


def copy_error(error: Error) -> Error:
    """Copies an error that several callers share, because raising it modifies its traceback."""
    own = copy.copy(error)
    own.__cause__ = error.__cause__
    return own
