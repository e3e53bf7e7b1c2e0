"""Queues the denied calls that wait for the same limits, so that only the first of them polls."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from . import _clock
from ._api import Atomic
from ._checks import ValidCheck
from .results import Decision

# A waiting call adds a random delay of up to a tenth of its retry time, within these bounds.
JITTER_S_MIN = 0.005
JITTER_S_MAX = 1.0

Decided = TypeVar("Decided", bound=Decision | tuple[Decision, object])


class WaitQueue:
    """The callers on one event loop that wait with the same checks."""

    def __init__(self) -> None:
        # The caller that polls holds this lock, which is fair.
        self.front = asyncio.Lock()
        # The latest denial, as its call returned it.
        self.denial: Any = None
        self.retry_at_s = 0.0
        # How many callers may ask without waiting for each other.
        self.room: float = 0
        # Set if one of the queue's reservations was settled since the last retry was sent.
        self.settled = asyncio.Event()
        self.loop = asyncio.get_running_loop()

    def record_denial(self, result: Decided) -> None:
        self.denial, self.room = result, 0
        self.retry_at_s = _clock.monotonic() + (_get_decision(result).retry_after_ms or 0) / 1000

    async def reach_front(self, deadline_s: float) -> bool:
        """Acquires ``front``, or returns false at the deadline."""
        try:
            async with asyncio.timeout(deadline_s - _clock.monotonic()):
                return await self.front.acquire()
        except TimeoutError:
            return False


def wake(queues: MutableMapping[object, WaitQueue], checks: Sequence[ValidCheck]) -> None:
    """Lets the first callers that wait to reserve ``checks`` ask at once. It is thread-safe."""
    for is_list in (False, True):
        if queue := queues.get(_build_key(checks, is_list=is_list, is_reservation=True)):
            # The loop may have been closed.
            with suppress(RuntimeError):
                queue.loop.call_soon_threadsafe(queue.settled.set)


async def wait_for_turn(
    queues: MutableMapping[object, WaitQueue],
    decide: Callable[[Any, None], Awaitable[Decided]],
    item: ValidCheck | Atomic,
    wait_s: float,
) -> Decided:
    """Calls ``decide`` at once, and after a denial whenever it is this caller's turn."""
    deadline_s = _clock.monotonic() + wait_s
    result = await decide(item, None)
    if not _may_retry(result, deadline_s):
        return result
    checks = item.checks if isinstance(item, Atomic) else [item]
    is_list = isinstance(item, Atomic) and item.is_list
    is_reservation = isinstance(item, Atomic) and item.ttl_ms is not None
    key = _build_key(checks, is_list=is_list, is_reservation=is_reservation)
    queue = queues.setdefault(key, WaitQueue())
    queue.record_denial(result)
    is_first = False
    try:
        while True:
            is_first = is_first or await queue.reach_front(deadline_s)
            if not is_first or queue.retry_at_s > deadline_s:
                result = queue.denial
                return result
            if queue.room > 0:
                queue.room -= 1
                queue.front.release()
                is_first = False
            await _sleep_until(queue.retry_at_s, deadline_s, queue.settled)
            queue.settled.clear()
            result = await decide(item, None)
            if not _get_decision(result).allowed:
                queue.record_denial(result)
            elif is_first:
                queue.room, queue.retry_at_s = _count_room(checks, _get_decision(result)), 0.0
            if not _may_retry(result, deadline_s):
                return result
    finally:
        if is_first:
            queue.front.release()


def _build_key(checks: Sequence[ValidCheck], *, is_list: bool, is_reservation: bool) -> object:
    # Each kind of call has its own form of a denial.
    return is_list, is_reservation, *(one.json.replace(one.entry, b"") for one in checks)


def _get_decision(result: Decision | tuple[Decision, object]) -> Decision:
    return result[0] if isinstance(result, tuple) else result


def _may_retry(result: Decided, deadline_s: float) -> bool:
    wait_ms = _get_decision(result).retry_after_ms
    return wait_ms is not None and wait_ms / 1000 < deadline_s - _clock.monotonic()


async def _sleep_until(retry_at_s: float, deadline_s: float, settled: asyncio.Event) -> None:
    if (pause_s := retry_at_s - _clock.monotonic()) > 0:
        # Without the random delay, the process with the lowest latency would get every turn. Half
        # of the spare time is left for the callers behind this one.
        jitter_s = min(max(JITTER_S_MIN, pause_s / 10), JITTER_S_MAX, (deadline_s - retry_at_s) / 2)
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s + random.uniform(0, jitter_s)):
                await settled.wait()


def _count_room(checks: Sequence[ValidCheck], decision: Decision) -> float:
    """Returns how many more calls with these checks fit into what an allowed one has left."""
    room = math.inf
    for check, result in zip(checks, decision.results or [decision], strict=False):
        costs = check.cost if isinstance(check.cost, dict) else {}
        default = check.cost if isinstance(check.cost, int) else 1
        if not result.limits:
            room = min(room, result.remaining // max(1, default, *costs.values()))
        for limit in result.limits:
            if not limit.soft and not limit.skipped:
                room = min(room, limit.remaining // max(1, costs.get(limit.name or "", default)))
    return room
