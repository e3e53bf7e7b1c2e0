"""Checks, or entries, that are made at the same time travel in one request."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from .errors import NoAnswerError

IN_FLIGHT_MAX = 4
WAITING_MAX = 100
# What the server takes in one request, less what stands around the items.
ITEMS_MAX = 1_000
BYTES_MAX = 1024 * 1024 - 2 * ITEMS_MAX

Item = TypeVar("Item")
Result = TypeVar("Result")


@dataclass(slots=True)
class _Batch(Generic[Item, Result]):
    deadline_s: float
    size_bytes: int = 0
    items: list[Item] = field(default_factory=list)
    results: list[asyncio.Future[Result | Exception]] = field(default_factory=list)


class Batches(Generic[Item, Result]):
    """The checks, or the entries, of one client on one event loop."""

    def __init__(
        self,
        send: Callable[[list[Item], float], Awaitable[Sequence[Result | Exception]]],
        timeout_s: float,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """``send`` gets the result of each item, until a deadline on the monotonic clock."""
        self._send = send
        self._timeout_s = timeout_s
        self._loop = loop
        self._waiting: deque[_Batch[Item, Result]] = deque()
        self.senders: list[asyncio.Task[None]] = []

    def add(self, item: Item, size_bytes: int) -> asyncio.Future[Result | Exception]:
        """The item's result, or its error. Items may share one error."""
        result = self._loop.create_future()
        batch = self._waiting[-1] if self._waiting else None
        if not batch or len(batch.items) == ITEMS_MAX or batch.size_bytes + size_bytes > BYTES_MAX:
            if len(self._waiting) == WAITING_MAX:
                message = "not sent: too many calls of this program wait"
                result.set_result(NoAnswerError(message, code="too_many_calls", retryable=True))
                return result
            batch = self._begin()
        batch.size_bytes += size_bytes
        batch.items.append(item)
        batch.results.append(result)
        return result

    def is_idle(self) -> bool:
        """Whether no batch waits or is in flight."""
        return all(sender.done() for sender in self.senders)

    def _begin(self) -> _Batch[Item, Result]:
        batch: _Batch[Item, Result] = _Batch(time.monotonic() + self._timeout_s)
        self._waiting.append(batch)
        self.senders = [sender for sender in self.senders if not sender.done()]
        if len(self.senders) < IN_FLIGHT_MAX:
            # It starts after the tasks that are ready now, so their items go along. With
            # `create_task`, a program's eager tasks would start it at once.
            self.senders.append(asyncio.Task(self._send_waiting(), loop=self._loop))
        return batch

    async def _send_waiting(self) -> None:
        # A waiting batch needs no timer: those in flight have earlier deadlines.
        while self._waiting:
            batch = self._waiting.popleft()
            try:
                outcomes = await self._send(batch.items, batch.deadline_s)
            except Exception as error:
                outcomes = [error] * len(batch.items)
            for result, outcome in zip(batch.results, outcomes, strict=True):
                # Unless its caller has given up.
                if not result.done():
                    result.set_result(outcome)
