"""Delivers what a bill would lack after an outage, as specified in docs/guide/clients.md."""

import asyncio
import atexit
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from itertools import islice
from typing import Any
from weakref import WeakSet

from . import _api, _loop
from ._api import Request, Settlement
from ._checks import Cost
from ._entry import to_json
from ._throttled_log import ThrottledLog
from .errors import OutageError, TallykeepError

logger = logging.getLogger("tallykeep.usage")

# How long an unacknowledged request is resent.
RESEND_S = 300.0
RESEND_PAUSE_S = 1.0
SUMS_MAX = 100_000
# This many charges fit into a request, even with the longest names.
BATCH_MAX = 250

Execute = Callable[[Request[Any]], Awaitable[Any]]


async def resend(
    execute: Execute, request: Request[Any], since_s: float, retry: Callable[[Exception], bool]
) -> Any:
    """Sends a request with one idempotency key, until it gets a response or ``retry`` is false."""
    request.resend_s = RESEND_S
    return await _repeat(partial(execute, request), since_s, retry)


async def _repeat(
    send: Callable[[], Awaitable[Any]], since_s: float, retry: Callable[[Exception], bool]
) -> Any:
    while time.monotonic() < since_s + RESEND_S:
        try:
            return await send()
        except OutageError as error:
            if not error.retryable or not retry(error):
                raise
        await asyncio.sleep(RESEND_PAUSE_S)
    raise OutageError(f"no acknowledgement within {RESEND_S:g} s")


# All work is done on the background loop. So it needs no lock, outlives the application's event
# loops, and does not keep the process alive.
class Reports:
    """The charges and settlements that one client has yet to deliver."""

    def __init__(self, execute: Execute, settle: Callable[[Settlement], Awaitable[None]]) -> None:
        self._execute = execute
        self._send_settlement = settle
        self._reset_state()
        _loop.reset_after_fork(self)
        _instances.add(self)

    def _reset_state(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self._sums: dict[object, dict[str, Any]] = {}
        self._settling: dict[str, Settlement] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_draining = self._is_closing = False
        self._log = ThrottledLog(logger, "charges that were not reported")

    def charge(self, type: str | None, identifier: str, cost: Cost, time_ms: int) -> None:
        """Enqueues a cost that the fallback has allowed."""
        if any(cost.values()) if isinstance(cost, dict) else cost:
            second_ms = time_ms - time_ms % 1000
            charge = {"type": type, "identifier": identifier, "cost": cost, "time": second_ms}
            self.loop = _loop.start()
            self.loop.call_soon_threadsafe(self._add, charge)

    def settle(self, settlement: Settlement) -> None:
        """Sends a commit or release in the background, and logs it if that fails."""
        # The first settlement of a reservation wins, and a caller's own retries add no tasks.
        if settlement.id not in self._settling:
            self._settling[settlement.id] = settlement
            self.loop = _loop.start()
            self.loop.call_soon_threadsafe(self._spawn, self._settle(settlement))

    def log_undelivered(self) -> None:
        """Logs the charges and settlements that are still queued when the program exits."""
        charges = [to_json(charge) for charge in list(self._sums.values())]
        for report in charges + [one.json for one in list(self._settling.values())]:
            self._give_up(report, "the program exited before the cluster responded")

    async def close(self) -> None:
        """Makes a last attempt, and logs what remains. Must run on ``loop`` if that is set."""
        self._is_closing = True
        await asyncio.gather(*self._tasks)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)

    def _add(self, charge: dict[str, Any]) -> None:
        cost = charge["cost"]
        names = frozenset(cost if isinstance(cost, dict) else ())
        key = charge["type"], charge["identifier"], charge["time"], names
        if total := self._sums.get(key):
            old = total["cost"]
            total["cost"] = {one: old[one] + cost[one] for one in cost} if names else old + cost
        elif len(self._sums) < SUMS_MAX:
            self._sums[key] = charge
        else:
            self._give_up(to_json(charge), "too many charges are queued")
        if not self._is_draining:
            self._is_draining = True
            self._spawn(self._drain())

    async def _drain(self) -> None:
        while self._sums:
            # The last attempt must begin after `close`, because the outage may have ended by then.
            is_last = self._is_closing
            try:
                # A batch that is sent into the outage may get no response, and would then have only
                # five minutes left. So a probe goes first.
                first = next(iter(self._sums.values()))
                await self._execute(_api.probe(first["identifier"], first["type"]))
                await self._send([self._sums.pop(key) for key in [*islice(self._sums, BATCH_MAX)]])
            except (RuntimeError, TallykeepError) as error:
                if isinstance(error, OutageError) and not is_last:
                    await asyncio.sleep(RESEND_PAUSE_S)
                    continue
                while self._sums:
                    self._give_up(to_json(self._sums.popitem()[1]), error)
        self._is_draining = False

    async def _send(self, batch: list[dict[str, Any]]) -> None:
        request = _api.charge_batch([to_json(charge) for charge in batch], None)

        def retry(_: Exception) -> bool:
            return request.in_doubt and not self._is_closing

        try:
            results = await resend(self._execute, request, time.monotonic(), retry)
        except (RuntimeError, TallykeepError) as error:
            if isinstance(error, OutageError) and not request.in_doubt:
                for charge in batch:
                    self._add(charge)
                raise
            results = [error] * len(batch)
        for charge, result in zip(batch, results, strict=True):
            if isinstance(result, Exception):
                self._give_up(to_json(charge), result)

    async def _settle(self, settlement: Settlement) -> None:
        send = partial(self._send_settlement, settlement)
        try:
            await _repeat(send, time.monotonic(), lambda _: not self._is_closing)
        except (RuntimeError, TallykeepError) as error:
            self._give_up(settlement.json, error)
        self._settling.pop(settlement.id, None)

    def _give_up(self, report: bytes, reason: object) -> None:
        self._log.add(str(reason))
        logger.error("%s", report.decode())


_instances: WeakSet[Reports] = WeakSet()


@atexit.register
def _log_at_exit() -> None:
    for reports in list(_instances):
        reports.log_undelivered()
