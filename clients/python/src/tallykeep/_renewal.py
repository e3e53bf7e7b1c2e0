"""Keeps a reservation from expiring while its work runs (docs/reference/client-behaviour.md)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from . import _clock
from .errors import OutageError, ReservationError, TallykeepError

PAUSE_S_MIN = 0.1
BACKOFF_S_MAX = 5.0
# Work that hangs must not hold its reservation forever.
RENEW_S_MAX = 24 * 60 * 60


class Renewal:
    """The renewals of one reservation. Between two requests, it is only a timer on an event loop.
    Any thread may call its methods.
    """

    def __init__(self, send: Callable[[], Awaitable[int]]) -> None:
        """``send`` renews the reservation once, and returns the milliseconds until it expires."""
        self._send = send
        # The loop that sends the renewals, or None while they are stopped.
        self.loop: asyncio.AbstractEventLoop | None = None
        self._pending: asyncio.TimerHandle | asyncio.Task[None] | None = None
        # These times are on the monotonic clock, and 0 until they are known.
        self._due_s = self._end_s = 0.0
        self._backoff_s = PAUSE_S_MIN

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._end_s = self._end_s or _clock.monotonic() + RENEW_S_MAX
        self.loop = loop
        self._schedule(loop)

    def stop(self) -> None:
        loop, self.loop = self.loop, None
        self._schedule(loop)

    def set_expiry(self, sent_s: float, left_ms: int) -> None:
        """Notes that a request sent at ``sent_s`` has left the reservation ``left_ms`` to live."""
        self._due_s = sent_s + max(left_ms / 1000 / 2, PAUSE_S_MIN)
        self._backoff_s = PAUSE_S_MIN
        self._schedule(self.loop)

    def _schedule(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Replaces the timer, or the request in flight, whose response would be out of date."""
        if loop is None:
            return
        if loop is not asyncio._get_running_loop():
            # A loop that is closed has nothing left to cancel.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(self._schedule, loop)
            return
        pending, self._pending = self._pending, None
        if pending is not None and pending is not asyncio.current_task():
            pending.cancel()
        if loop is self.loop and self._due_s < self._end_s:
            self._pending = loop.call_later(self._due_s - _clock.monotonic(), self._spawn)

    def _spawn(self) -> None:
        # With `create_task`, an eager task factory would start the task before it is stored.
        self._pending = asyncio.Task(self._renew())

    async def _renew(self) -> None:
        sent_s = _clock.monotonic()
        try:
            self.set_expiry(sent_s, await self._send())
        except (OutageError, ReservationError):
            # A reservation that is denied now may be confirmed later.
            self._due_s = _clock.monotonic() + self._backoff_s
            self._backoff_s = min(self._backoff_s * 2, BACKOFF_S_MAX)
            self._schedule(self.loop)
        except (RuntimeError, TallykeepError):
            # The reservation has ended, or the client is closed. If that affects the bill, the
            # commit reports it.
            self.stop()
