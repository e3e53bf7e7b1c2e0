"""Routes each call of both clients to a batch, directly to the nodes, or to the fallback."""

from __future__ import annotations

import asyncio
import copy
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from . import _api, _loop
from ._api import Operation, Request, Result
from ._batches import Batches
from ._checks import ValidCheck
from ._fallback import Fallback, Held, permanent_denial
from ._http import Response
from ._nodes import Nodes
from ._reports import Reports
from ._settings import Settings
from .errors import OutageError, ProtocolError, RequestError, TallykeepError
from .results import Decision

# Maximum number of unbatched requests in flight. Further requests wait.
IN_FLIGHT_MAX = 32
# How long checks bypass the cluster after a request got no decision.
OUTAGE_S = 5.0
PROBE_PAUSE_S = 0.1
_INVALID_COST_CODES = ("cost_exceeds_limit", "unknown_limit")

Error = TypeVar("Error", bound=Exception)


@dataclass
class _LoopState:
    """A session's connections and batches on one event loop."""

    nodes: Nodes
    checks: Batches[ValidCheck, Decision]
    entries: Batches[bytes, str]
    slots: dict[bool, asyncio.Semaphore]
    """Concurrency limits, keyed by ``Request.settles``. While all nodes are down, settlements
    keep their slot until their deadline, and other requests must still fail immediately.
    """
    probe: asyncio.Task[None] | None = None
    pid: int = field(default_factory=os.getpid)

    def is_probing(self) -> bool:
        return self.probe is not None and not self.probe.done()


class Session:
    """The state of one client. Each event loop has its own connections and batches."""

    def __init__(self, settings: Settings) -> None:
        self.timeout_s = settings.timeout_s
        self.settings = settings
        self.reports = Reports(self.execute)
        self.fallback = Fallback(settings, self.reports)
        self._states: dict[asyncio.AbstractEventLoop, _LoopState] = {}
        self._is_closed = False
        # The error of the last request that got no decision, unless a decision has arrived since.
        self._outage: OutageError | None = None
        self._outage_until_s = 0.0
        self._probe_after_s = 0.0

    async def close(self) -> None:
        """Closes the connections, and fails the calls in progress and all later calls."""
        loop, background = asyncio.get_running_loop(), self.reports.loop
        if background is None or background is loop:
            await self.reports.close()
        else:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.close(), background))
        self._is_closed = True
        state = self._states.get(loop)
        if state is not None and state.pid == os.getpid():
            del self._states[loop]
            state.nodes.close()
            tasks = [*state.checks.senders, *state.entries.senders, *filter(None, [state.probe])]
            # The loop closes the sockets in its next iteration.
            await asyncio.gather(*tasks, asyncio.sleep(0), return_exceptions=True)

    async def execute(self, operation: Operation[Result]) -> Result:
        """Sends a single request without a fallback, and parses its response."""
        return operation.read(await self._send(operation.request))

    async def check(self, check: ValidCheck, key: str | None) -> Decision:
        """Decides a check. It is sent in a batch, unless the caller passed an idempotency key."""
        state = self._loop_state()
        if check.cost is None:
            return permanent_denial()
        if self._outage is not None and (outage := await self._current_outage(state, check)):
            return self._to_decision(check, outage)
        if key is None:
            return self._to_decision(check, await state.checks.add(check, len(check.json)))
        return await self._check_unbatched(check, _api.check_batch([check], key), None)

    def check_blocking(self, check: ValidCheck, key: str | None) -> Decision:
        """The blocking version of :meth:`check`. If no other check is pending, the calling thread
        sends it directly, because a round trip to the loop's thread would double its CPU time.
        """
        state = self._loop_state(loop := _loop.start())
        request, deadline_s = _api.check_batch([check], key), time.monotonic() + self.timeout_s
        is_plain = check.cost is not None and self._outage is None and state.checks.is_idle()
        response = None
        if is_plain and loop.direct_io.acquire(blocking=False):
            try:
                response = state.nodes.try_send_blocking(request, deadline_s)
            finally:
                loop.direct_io.release()
        if response is not None:
            return self._to_decision(check, self._read_batch([check], response)[0])
        if request.failed is not None:
            return _loop.run(self._check_unbatched(check, request, deadline_s))
        return _loop.run(self.check(check, key))

    async def check_atomically(
        self, request: Request, checks: Sequence[ValidCheck], ttl_ms: int | None, on_expiry: str
    ) -> tuple[Decision, str | Held | None]:
        """Decides several checks atomically. If ``ttl_ms`` is set and they are allowed, also
        returns their reservation: its id, or the claims that the fallback counted.
        """
        state = self._loop_state()
        if any(check.cost is None for check in checks):
            return permanent_denial(len(checks)), None
        if outage := await self._current_outage(state, checks[0]):
            return self.fallback.decide(checks, ttl_ms, outage, report=True)
        try:
            response = await self._try_cluster(request)
            decision, id, policies = _api.parse_single(response, is_reserved=ttl_ms is not None)
        except TallykeepError as error:
            # If the cluster has made a reservation that expires unbilled, only the report counts.
            error._in_doubt = request.in_doubt and on_expiry != "release"
            return self._decide_after_error(error, checks, ttl_ms)
        if policies is not None:
            self.fallback.cache_policies(checks, policies)
        return decision, id

    async def log(self, entry: bytes, key: str | None) -> str:
        """Logs an entry, in a batch unless it has an idempotency key, and returns its id."""
        if key is None:
            outcome = await self._loop_state().entries.add(entry, len(entry))
        else:
            (outcome,) = await self.execute(_api.log_batch([entry], key))
        if isinstance(outcome, Exception):
            raise _copy_error(outcome)
        return outcome

    def _loop_state(self, loop: asyncio.AbstractEventLoop | None = None) -> _LoopState:
        if self._is_closed:
            raise RuntimeError("the client was closed")
        loop = loop or asyncio.get_running_loop()
        if loop not in self._states:
            for closed in [one for one in list(self._states) if one.is_closed()]:
                self._states.pop(closed, None)
            state = _LoopState(
                Nodes(self.settings, loop),
                Batches(self._send_checks, self.timeout_s, loop),
                Batches(self._send_entries, self.timeout_s, loop),
                {settles: asyncio.Semaphore(IN_FLIGHT_MAX) for settles in (False, True)},
            )
            self._states.setdefault(loop, state)
        state = self._states[loop]
        if state.pid != os.getpid():
            # New connections would not suffice: the loop would still read the parent's responses.
            raise RuntimeError("after a fork, the child needs a new event loop")
        return state

    async def _send(self, request: Request, deadline_s: float | None = None) -> Response:
        """Sends a request. Without a deadline it is unbatched, and first waits for a slot."""
        state = self._loop_state()
        if deadline_s is not None:
            return await state.nodes.send(request, deadline_s)
        deadline_s = time.monotonic() + self.timeout_s
        if request.wait_s > 0:
            # A long poll takes no slot, because it would delay other requests past their deadlines.
            return await state.nodes.send(request, deadline_s + request.wait_s)
        # The wait needs no timer, because the requests in flight have earlier deadlines.
        async with state.slots[request.settles]:
            return await state.nodes.send(request, deadline_s)

    async def _try_cluster(self, request: Request, deadline_s: float | None = None) -> Response:
        try:
            response = await self._send(request, deadline_s)
        except OutageError as error:
            # A request that was never sent does not indicate an outage.
            if error.code != "too_many_calls":
                self._outage, self._outage_until_s = _copy_error(error), time.monotonic() + OUTAGE_S
                # The checks that bypass the cluster are never sent.
                self._outage._in_doubt = False
            error._in_doubt = request.in_doubt
            raise
        self._outage = None
        return response

    async def _check_unbatched(
        self, check: ValidCheck, request: Request, deadline_s: float | None
    ) -> Decision:
        try:
            response = await self._try_cluster(request, deadline_s)
        except OutageError as error:
            return self._to_decision(check, error)
        return self._to_decision(check, self._read_batch([check], response)[0])

    async def _send_checks(
        self, checks: list[ValidCheck], deadline_s: float
    ) -> list[Decision | TallykeepError]:
        response = await self._try_cluster(_api.check_batch(checks, None), deadline_s)
        return self._read_batch(checks, response)

    def _read_batch(
        self, checks: list[ValidCheck], response: Response
    ) -> list[Decision | TallykeepError]:
        results, policies = _api.parse_decisions(response, len(checks))
        if policies is not None:
            pairs = zip(checks, results, strict=True)
            decided = [check for check, result in pairs if type(result) is Decision]
            self.fallback.cache_policies(decided, policies)
        return results

    def _to_decision(self, check: ValidCheck, outcome: Decision | Exception) -> Decision:
        if isinstance(outcome, Decision):
            return outcome
        return self._decide_after_error(outcome, [check], None)[0].results[0]

    async def _send_entries(
        self, entries: list[bytes], deadline_s: float
    ) -> list[str | TallykeepError]:
        operation = _api.log_batch(entries, None)
        return operation.read(await self._send(operation.request, deadline_s))

    def _decide_after_error(
        self, error: Exception, checks: Sequence[ValidCheck], ttl_ms: int | None
    ) -> tuple[Decision, Held | None]:
        """Decides checks whose request failed. Raises programming and configuration errors."""
        # The first response was lost, and its reservation ended before the retry.
        is_lost = isinstance(error, RequestError) and error.code == "reservation_expired"
        if isinstance(error, TallykeepError) and (is_lost or isinstance(error, OutageError)):
            return self.fallback.decide(checks, ttl_ms, error, report=not error._in_doubt)
        if isinstance(error, RequestError) and error.code in _INVALID_COST_CODES:
            return permanent_denial(len(checks)), None
        raise _copy_error(error)

    async def _current_outage(self, state: _LoopState, check: ValidCheck) -> OutageError | None:
        """Returns the cause of the current outage, if any. Starts a probe if one is due."""
        outage, now_s = self._outage, time.monotonic()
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
            await self._try_cluster(probe.request, time.monotonic() + self.timeout_s)
        except (ProtocolError, RuntimeError):
            # End the outage, so that the next check encounters the error and raises it.
            self._outage = None
        except OutageError:
            pass


def _copy_error(error: Error) -> Error:
    """Copies an error that several callers share, because raising it modifies its traceback."""
    own = copy.copy(error)
    own.__cause__ = error.__cause__
    return own
