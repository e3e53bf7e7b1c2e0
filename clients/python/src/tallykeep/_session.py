"""Routes each call of both clients to a batch, directly to the nodes, or to the fallback."""

from __future__ import annotations

import asyncio
import json
import math
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from . import _api, _batches, _clock, _loop, _reports
from ._api import Atomic, BatchRequest, Request, Reserved, Result, Settlement
from ._backlog import LANES, ORDINARY, Backlog
from ._batches import Batches, copy_error
from ._checks import ValidCheck, log_invalid_cost
from ._fallback import Fallback, Held, deny, read_clock
from ._http import Response
from ._nodes import Nodes
from ._reports import Reports, is_superseded, send_settlements
from ._settings import Settings, validate_wait
from ._unacknowledged import (
    UnacknowledgedCheck,
    UnacknowledgedError,
    UnacknowledgedReservation,
    has_expired,
    is_in_doubt,
)
from ._waiting import Decided, WaitQueue, wait_for_turn, wake
from .errors import OutageError, RequestError, TallykeepError
from .results import Decision

# Maximum number of unbatched requests in flight, for each kind. Further requests wait.
IN_FLIGHT_MAX = 32
# How long checks bypass the cluster after a request got no decision.
OUTAGE_S = 5.0
PROBE_PAUSE_S = 0.1
INVALID_COST_CODES = ("cost_exceeds_limit", "unknown_limit")


class _LoopState:
    """A session's connections and batches on one event loop."""

    def __init__(self, session: Session, loop: asyncio.AbstractEventLoop) -> None:
        cache, timeout_s = session.fallback.cache_policies, session.timeout_s
        decide, execute = session._decide_checks, session.execute
        check, reserve = partial(_api.check_batch, cache), partial(_api.reserve_batch, cache)
        self.nodes = Nodes(session.settings, loop)
        self.checks = [
            Batches[ValidCheck | Atomic, Decision](check, decide, timeout_s, loop) for _ in LANES
        ]
        release = session._release_unclaimed
        self.reservations = [
            Batches(reserve, session._reserve, timeout_s, loop, release) for _ in LANES
        ]
        settle = partial(send_settlements, execute, session._wake_waiting)
        self.settlements = Batches[Settlement, str](
            lambda items, _: items, settle, timeout_s, loop, session._resend_failed
        )
        self.charges = Batches(_api.charge_batch, execute, timeout_s, loop)
        self.entries = Batches(_api.log_batch, execute, timeout_s, loop)
        self.slots = defaultdict[object, asyncio.Semaphore](
            lambda: asyncio.Semaphore(IN_FLIGHT_MAX)
        )
        self.backlog = Backlog(_batches.IN_FLIGHT_MAX * _batches.ITEMS_MAX)
        self.wait_queues = WeakValueDictionary[object, WaitQueue]()
        self.probe: asyncio.Task[None] | None = None
        self.pid = os.getpid()

    def is_probing(self) -> bool:
        return self.probe is not None and not self.probe.done()


class Session:
    """The state of one client. Each event loop has its own connections and batches."""

    def __init__(self, settings: Settings) -> None:
        self.timeout_s = settings.timeout_s
        self.settings = settings
        self.reports = Reports(self.execute, self._wake_waiting, self.timeout_s)
        self.fallback = Fallback(settings, self.reports)
        # The function that interrupts each running `with` block, with the id of its process.
        self.open_blocks: dict[Callable[[], Awaitable[None]], int] = {}
        self._states: dict[asyncio.AbstractEventLoop, _LoopState] = {}
        self._is_closed = False
        # The error of the last request that got no decision, unless a decision has arrived since.
        self._outage: OutageError | None = None
        self._outage_until_s = 0.0
        self._probe_after_s = 0.0
        # When the last decision arrived.
        self._decided_s = -math.inf

    async def close(self) -> None:
        """Ends open blocks, and waits for settlements. Then fails all calls, now and later."""
        blocks = [one for one, pid in list(self.open_blocks.items()) if pid == os.getpid()]
        await asyncio.gather(*[interrupt() for interrupt in blocks])
        loop = asyncio.get_running_loop()
        state = self._states.get(loop)
        if state is not None and state.pid == os.getpid():
            # Each has a deadline, and a cancelled `close` cannot cancel them.
            reserving = [one for queue in state.reservations for one in queue.senders]
            await asyncio.gather(*reserving, *state.settlements.senders)
        background = self.reports.loop
        if background is None or background is loop:
            await self.reports.close()
        else:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.close(), background))
        self._is_closed = True
        state = self._states.get(loop)
        if state is not None and state.pid == os.getpid():
            del self._states[loop]
            state.nodes.close()
            queues: list[Batches[Any, Any]] = [*state.checks, *state.reservations]
            queues += state.settlements, state.charges, state.entries
            tasks = [one for queue in queues for one in queue.senders]
            tasks += filter(None, [state.probe])
            # The loop closes the sockets in its next iteration.
            await asyncio.gather(*tasks, asyncio.sleep(0), return_exceptions=True)

    async def execute(self, request: Request[Result], deadline_s: float | None = None) -> Result:
        """Sends a single request without a fallback, and parses its response."""
        try:
            return request.read(await self._send(request, deadline_s))
        except TallykeepError as error:
            error._in_doubt |= request.in_doubt
            raise

    async def check(self, check: ValidCheck, key: str | None) -> Decision:
        """Decides a check, in a batch."""
        state = self._loop_state()
        if check.cost is None:
            log_invalid_cost([check], check.problem)
            return deny("rate_limited")
        if self._outage is not None and (outage := await self._current_outage(state, check)):
            return self._to_decision(check, outage)
        lane = state.backlog.add([check])
        try:
            outcome = await state.checks[lane].add(check, len(check.json), key)
            return self._to_decision(check, outcome)
        finally:
            state.backlog.remove([check])

    def check_blocking(self, check: ValidCheck, key: str | None) -> Decision:
        """The blocking version of :meth:`check`. If no other check is pending, the calling thread
        sends it directly, because a round trip to the loop's thread would double its CPU time.
        """
        state = self._loop_state(loop := _loop.start())
        keys = None if key is None else [_api.encode_key(key).encode()]
        request = _api.check_batch(self.fallback.cache_policies, [check], keys)
        deadline_s = _clock.monotonic() + self.timeout_s
        is_idle = state.checks[ORDINARY].is_idle()
        is_plain = check.cost is not None and self._outage is None and is_idle
        response = None
        if is_plain and loop.direct_io.acquire(blocking=False):
            try:
                response = state.nodes.try_send_blocking(request, deadline_s)
            finally:
                loop.direct_io.release()
        if response is not None:
            self._decided_s = _clock.monotonic()
            return self._to_decision(check, request.read(response)[0])
        if request.failed is not None:
            return _loop.run(self._check_alone(check, request, deadline_s))
        return _loop.run(self.check(check, key))

    async def _check_alone(
        self, check: ValidCheck, request: BatchRequest[Decision], deadline_s: float
    ) -> Decision:
        try:
            results = await self._decide_checks(request, deadline_s)
        except TallykeepError as error:
            results = [error]
        return self._to_decision(check, results[0])

    async def check_atomically(
        self, atomic: Atomic, key: str | None
    ) -> tuple[Decision, str | Held | None]:
        """Decides several checks atomically. If they are reserved, also returns the reservation:
        its id, or the claims that the fallback counted.
        """
        state, checks = self._loop_state(), atomic.checks
        if invalid := [check for check in checks if check.cost is None]:
            log_invalid_cost(invalid[:1], invalid[0].problem)
            return deny("rate_limited", len(checks)), None
        if self._outage is not None and (outage := await self._current_outage(state, checks[0])):
            return self.fallback.decide(checks, atomic.ttl_ms, outage)
        lane = state.backlog.add(checks)
        try:
            if atomic.ttl_ms is not None:
                return await state.reservations[lane].call(atomic, len(atomic.json), key)
            return await state.checks[lane].call(atomic, len(atomic.json), key), None
        except TallykeepError as error:
            return self._decide_after_error(error, checks, atomic.ttl_ms, atomic.on_expiry)
        finally:
            state.backlog.remove(checks)

    async def wait_for_turn(
        self,
        decide: Callable[[Any, None], Awaitable[Decided]],
        item: ValidCheck | Atomic,
        key: str | None,
        wait: float | timedelta,
    ) -> Decided:
        """Repeats a denied call in its turn, until it is allowed or cannot be within ``wait``."""
        wait_s = validate_wait(wait, key)
        return await wait_for_turn(self._loop_state().wait_queues, decide, item, wait_s)

    async def settle(self, settlement: Settlement) -> None:
        """Enqueues a commit or release before its first ``await``, and waits for the result. After
        an OutageError, it is resent in the background.
        """
        try:
            await self._loop_state().settlements.call(settlement, len(settlement.json))
        except OutageError as error:
            self.reports.settle(settlement, error)
            raise
        except RequestError as error:
            if not await is_superseded(self.execute, settlement, error):
                raise
        except RuntimeError:
            if not (self._is_closed and settlement.ends_job_run):
                raise
            # The job has succeeded after `close`, so no later run will bill it.
            session = Session(self.settings)
            try:
                await session.settle(settlement)
            finally:
                await session.close()

    async def renew(self, reserved: str | Held) -> int:
        """Renews a reservation of the cluster or the fallback. Returns the milliseconds left."""
        if isinstance(reserved, Held):
            return self.fallback.renew(reserved)
        return await self.execute(_api.renew(reserved))

    async def charge(self, charge: bytes, key: str | None) -> Decision:
        """Counts a charge, in a batch."""
        return await self._loop_state().charges.call(charge, len(charge), key)

    async def log(self, entry: bytes, key: str | None) -> str:
        """Logs an entry, in a batch, and returns its id."""
        return await self._loop_state().entries.call(entry, len(entry), key)

    def _loop_state(self, loop: asyncio.AbstractEventLoop | None = None) -> _LoopState:
        if self._is_closed:
            raise RuntimeError("the client was closed")
        loop = loop or asyncio.get_running_loop()
        if loop not in self._states:
            for closed in [one for one in list(self._states) if one.is_closed()]:
                self._states.pop(closed, None)
            self._states.setdefault(loop, _LoopState(self, loop))
        state = self._states[loop]
        if state.pid != os.getpid():
            # New connections would not suffice: the loop would still read the parent's responses.
            raise RuntimeError("after a fork, the child needs a new event loop")
        return state

    async def _send(self, request: Request[Any], deadline_s: float | None) -> Response:
        """Sends a request. Without a deadline it is unbatched, and first waits for a slot."""
        state = self._loop_state()
        if deadline_s is not None:
            return await state.nodes.send(request, deadline_s)
        deadline_s = _clock.monotonic() + self.timeout_s
        if request.wait_s > 0:
            # A long poll takes no slot, because it would delay other requests past their deadlines.
            return await state.nodes.send(request, deadline_s + request.wait_s)
        # Each kind has its own slots, so that a flood delays no other calls. While all nodes are
        # down, only a request that `settles` keeps its slot, and others must still fail at once.
        route = request.path.partition("?")[0].split("/")[1]
        # The wait needs no timer, because the requests in flight have earlier deadlines.
        async with state.slots[request.method, route, request.settles]:
            return await state.nodes.send(request, deadline_s)

    async def _decide(self, request: Request[Result], deadline_s: float) -> Result:
        """Like :meth:`execute`, but a failure starts an outage, unless the cluster has decided
        something since the call was made.
        """
        made_s = deadline_s - self.timeout_s
        try:
            response = await self._send(request, deadline_s)
        except OutageError as error:
            if self._decided_s <= made_s and error.code != "too_many_calls":
                self._outage, self._outage_until_s = (
                    copy_error(error),
                    _clock.monotonic() + OUTAGE_S,
                )
                # The checks that bypass the cluster are never sent.
                self._outage._in_doubt = False
            error._in_doubt |= request.in_doubt
            raise
        self._outage, self._decided_s = None, _clock.monotonic()
        return request.read(response)

    async def _decide_checks(
        self, request: BatchRequest[Decision], deadline_s: float
    ) -> list[Decision | TallykeepError]:
        """Like :meth:`_decide`, but cancels the checks without a decision that may be billed."""
        made_s = deadline_s - self.timeout_s
        try:
            results = await self._decide(request, deadline_s)
        except OutageError as error:
            results = [error] * len(request.calls)
        # A caller who has chosen the key may repeat it to get the decision.
        if not request.has_item_keys and any(map(is_in_doubt, results)):
            self._cancel_checks(request, results, made_s)
        return results

    def _cancel_checks(
        self,
        request: BatchRequest[Decision],
        results: list[Decision | TallykeepError],
        made_s: float,
    ) -> None:
        """Starts to cancel the calls that may be billed, and replaces their results."""
        time_ms = int(made_s * 1000) + read_clock()[1]
        end_s = made_s + self.timeout_s + _reports.UNACKNOWLEDGED_RESEND_S
        cancelled: dict[int, UnacknowledgedCheck] = {}
        for position, (call, result) in enumerate(zip(request.calls, results, strict=True)):
            checks = call.checks if isinstance(call, Atomic) else [call]
            if is_in_doubt(result) and (billable := [*filter(self.fallback.may_bill, checks)]):
                cancelled[position] = UnacknowledgedCheck(billable, time_ms, end_s)
                results[position] = cancelled[position].build_error(result)
        if cancelled:
            self.reports.undo(_api.cancel(request, [*cancelled]), [*cancelled.values()], end_s)

    async def _reserve(
        self, request: BatchRequest[Reserved], deadline_s: float
    ) -> Sequence[Reserved | Exception]:
        """Like :meth:`_decide`, but releases what a batch without a decision may have reserved."""
        # A caller may repeat its own key to get the reservation, and may already have used it.
        if request.has_item_keys:
            return await self._decide(request, deadline_s)
        try:
            results = await self._decide(request, deadline_s)
        except OutageError as error:
            if not request.in_doubt:
                raise
            calls = self._list_unacknowledged(request)
            self.reports.undo(request, calls, deadline_s + _reports.UNACKNOWLEDGED_RESEND_S)
            return [call.build_error(error) for call in calls]
        expired = [index for index, result in enumerate(results) if has_expired(result)]
        calls = self._list_unacknowledged(request) if expired else []
        for index in expired:
            calls[index].resolve(results[index])
            results[index] = calls[index].build_error(results[index])
        return results

    def _list_unacknowledged(
        self, request: BatchRequest[Reserved]
    ) -> list[UnacknowledgedReservation]:
        items = json.loads(request.body)["reservations"]
        return [UnacknowledgedReservation(item, self.reports.settle) for item in items]

    def _to_decision(self, check: ValidCheck, outcome: Decision | Exception) -> Decision:
        if isinstance(outcome, Decision):
            return outcome
        return self._decide_after_error(outcome, [check], None, "charge")[0].results[0]

    def _release_unclaimed(self, atomic: Atomic, outcome: Reserved | Exception) -> None:
        if isinstance(outcome, tuple) and outcome[1] is not None:
            self.reports.settle(Settlement(outcome[1], "release", checks=atomic.checks))

    def _wake_waiting(self, settlement: Settlement) -> None:
        for state in list(self._states.values()):
            wake(state.wait_queues, settlement.checks)

    def _resend_failed(self, settlement: Settlement, outcome: str | Exception) -> None:
        if isinstance(outcome, Exception):
            self.reports.settle(settlement, outcome)

    def _decide_after_error(
        self, error: Exception, checks: Sequence[ValidCheck], ttl_ms: int | None, on_expiry: str
    ) -> tuple[Decision, Held | None]:
        """Decides checks whose request failed. Raises programming and configuration errors."""
        if isinstance(error, OutageError):
            # The cluster may bill a check, or a reservation that is charged on expiry. Its usage is
            # then only logged, unless the client undoes the call.
            call = error.call if isinstance(error, UnacknowledgedError) else None
            undone = None
            if on_expiry == "charge" and call is not None:
                undone = call.undone
            elif on_expiry == "charge" and error._in_doubt:
                undone = Future[None]()
                undone.cancel()
            decision, held = self.fallback.decide(checks, ttl_ms, error, undone)
            if isinstance(call, UnacknowledgedCheck) and not decision.allowed:
                call.record_denial()
            return decision, held
        if isinstance(error, RequestError) and error.code in INVALID_COST_CODES:
            log_invalid_cost(checks, error)
            return deny("rate_limited", len(checks)), None
        raise copy_error(error)

    async def _current_outage(self, state: _LoopState, check: ValidCheck) -> OutageError | None:
        """Returns the cause of the current outage, if any. Starts a probe if one is due."""
        outage, now_s = self._outage, _clock.monotonic()
        if outage is None or (now_s >= self._outage_until_s and not state.is_probing()):
            return None
        if now_s >= self._probe_after_s and not state.is_probing():
            self._probe_after_s = now_s + PROBE_PAUSE_S
            state.probe = asyncio.create_task(self._probe(check))
        # Yield, or a caller that checks in a loop would never let the probe run.
        await asyncio.sleep(0)
        return outage

    async def _probe(self, check: ValidCheck) -> None:
        probe = _api.probe(check.identifier, check.type)
        try:
            await self._decide(probe, _clock.monotonic() + self.timeout_s)
        except OutageError:
            pass
        except (RuntimeError, TallykeepError):
            # End the outage, so that the next check encounters the error and raises it.
            self._outage = None
