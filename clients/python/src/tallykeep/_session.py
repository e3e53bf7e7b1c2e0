"""The way of a call, for both clients: to a batch, to the nodes, or to the fallback."""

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
from ._checks import Valid, valid
from ._counts import Held
from ._fallback import Fallback, hopeless
from ._http import Answer
from ._nodes import Nodes
from ._settings import Settings
from .errors import OutageError, ProtocolError, RequestError, TallykeepError
from .results import Decision

# Requests in flight, beside the batches. Further ones wait.
IN_FLIGHT_MAX = 32
# For how long an outage is known after a request got no decision.
OUTAGE_S = 5.0
PROBE_PAUSE_S = 0.1
_ODD_COST_CODES = ("cost_exceeds_limit", "unknown_limit")

Error = TypeVar("Error", bound=Exception)


@dataclass
class _Link:
    """What a session has on one event loop."""

    nodes: Nodes
    checks: Batches[Valid, Decision]
    entries: Batches[bytes, str]
    places: dict[bool, asyncio.Semaphore]
    """By whether a request is patient. While all nodes are dead, patient ones keep their place
    until their deadline, and the others are to fail at once.
    """
    probe: asyncio.Task[None] | None = None
    pid: int = field(default_factory=os.getpid)

    def is_probing(self) -> bool:
        return self.probe is not None and not self.probe.done()


class Session:
    """The state of one client. Each event loop has its own connections and batches."""

    def __init__(self, settings: Settings) -> None:
        self.timeout_s = settings.timeout_s
        self._settings = settings
        self.fallback = Fallback(settings)
        self._links: dict[asyncio.AbstractEventLoop, _Link] = {}
        self._is_closed = False
        # Why the last request got no decision, if none has come since.
        self._outage: OutageError | None = None
        self._outage_until_s = 0.0
        self._probe_after_s = 0.0

    async def close(self) -> None:
        """Closes the connections, and ends the calls. Nothing can be sent after it."""
        self._is_closed = True
        link = self._links.get(loop := asyncio.get_running_loop())
        if link is not None and link.pid == os.getpid():
            del self._links[loop]
            link.nodes.close()
            tasks = [*link.checks.senders, *link.entries.senders, *filter(None, [link.probe])]
            # The loop closes the sockets in its next turn.
            await asyncio.gather(*tasks, asyncio.sleep(0), return_exceptions=True)

    async def perform(self, operation: Operation[Result]) -> Result:
        """Sends a single request, which has no fallback."""
        return operation.read(await self._ask(operation.request))

    async def check(self, check: Valid, key: str | None) -> Decision:
        """Decides a check, in a batch unless it has its own key."""
        link = self._link()
        if check.cost is None:
            return hopeless()
        if self._outage is not None and (outage := await self._known_outage(link, check)):
            return self._decision(check, outage)
        if key is None:
            return self._decision(check, await link.checks.add(check, len(check.json)))
        return await self._check_alone(check, _api.checks([check], key), None)

    def check_blocking(self, check: Valid, key: str | None) -> Decision:
        """Like :meth:`check`. A lone check is sent by its own thread, because to wake the loop's
        thread and to be woken by it would double its processor time.
        """
        link, own_io = self._link(_loop.start()), _loop.own_io
        request, deadline_s = _api.checks([check], key), time.monotonic() + self.timeout_s
        is_plain = check.cost is not None and self._outage is None and link.checks.is_idle()
        answer = None
        if is_plain and own_io.acquire(blocking=False):
            try:
                answer = link.nodes.ask_once(request, deadline_s)
            finally:
                own_io.release()
        if answer is not None:
            return self._decision(check, self._read([check], answer)[0])
        if request.failed is not None:
            return _loop.run(self._check_alone(check, request, deadline_s))
        return _loop.run(self.check(check, key))

    async def together(
        self, request: Request, checks: Sequence[Valid], ttl_ms: int | None
    ) -> tuple[Decision, str | list[Held] | None]:
        """Decides the checks of one request. With ``ttl_ms``, they may get a reservation: its id,
        or what the fallback holds.
        """
        link = self._link()
        if any(check.cost is None for check in checks):
            return hopeless(len(checks)), None
        if outage := await self._known_outage(link, checks[0]):
            return self.fallback.decide(checks, ttl_ms, outage)
        try:
            answer = await self._ask_for_decision(request)
            decision, id, policies = _api.joint_decision(answer, is_reserved=ttl_ms is not None)
        except TallykeepError as error:
            return self._undecided(error, checks, ttl_ms)
        if policies is not None:
            self.fallback.learn(checks, policies)
        return decision, id

    async def log(self, entry: bytes, key: str | None) -> str:
        """Logs an entry, in a batch unless it has its own key. Gives its id."""
        if key is None:
            outcome = await self._link().entries.add(entry, len(entry))
        else:
            (outcome,) = await self.perform(_api.entries([entry], key))
        if isinstance(outcome, Exception):
            raise _own(outcome)
        return outcome

    async def log_each(self, entries: Sequence[bytes]) -> list[str | Exception]:
        """Logs entries. Gives the id or the error of each."""
        batches = self._link().entries
        return [await one for one in [batches.add(entry, len(entry)) for entry in entries]]

    def _link(self, loop: asyncio.AbstractEventLoop | None = None) -> _Link:
        if self._is_closed:
            raise RuntimeError("the client was closed")
        loop = loop or asyncio.get_running_loop()
        if loop not in self._links:
            for closed in [one for one in list(self._links) if one.is_closed()]:
                self._links.pop(closed, None)
            link = _Link(
                Nodes(self._settings),
                Batches(self._send_checks, self.timeout_s, loop),
                Batches(self._send_entries, self.timeout_s, loop),
                {is_patient: asyncio.Semaphore(IN_FLIGHT_MAX) for is_patient in (False, True)},
            )
            self._links.setdefault(loop, link)
        link = self._links[loop]
        if link.pid != os.getpid():
            # Own connections would not do: the loop would still read the parent's answers.
            raise RuntimeError("after a fork, the child needs a new event loop")
        return link

    async def _ask(self, request: Request, deadline_s: float | None = None) -> Answer:
        """A batch has its deadline and its place already."""
        link = self._link()
        if deadline_s is not None:
            return await link.nodes.ask(request, deadline_s)
        deadline_s = time.monotonic() + self.timeout_s
        # The wait needs no timer: those in flight have earlier deadlines.
        async with link.places[request.is_patient]:
            return await link.nodes.ask(request, deadline_s)

    async def _ask_for_decision(self, request: Request, deadline_s: float | None = None) -> Answer:
        try:
            answer = await self._ask(request, deadline_s)
        except OutageError as error:
            # What was never sent says nothing about the cluster.
            if error.code != "too_many_calls":
                self._outage, self._outage_until_s = _own(error), time.monotonic() + OUTAGE_S
            raise
        self._outage = None
        return answer

    async def _check_alone(
        self, check: Valid, request: Request, deadline_s: float | None
    ) -> Decision:
        try:
            answer = await self._ask_for_decision(request, deadline_s)
        except OutageError as error:
            return self._decision(check, error)
        return self._decision(check, self._read([check], answer)[0])

    async def _send_checks(
        self, checks: list[Valid], deadline_s: float
    ) -> list[Decision | TallykeepError]:
        answer = await self._ask_for_decision(_api.checks(checks, None), deadline_s)
        return self._read(checks, answer)

    def _read(self, checks: list[Valid], answer: Answer) -> list[Decision | TallykeepError]:
        results, policies = _api.decisions(answer, len(checks))
        if policies is not None:
            pairs = zip(checks, results, strict=True)
            self.fallback.learn([one for one, its in pairs if type(its) is Decision], policies)
        return results

    def _decision(self, check: Valid, outcome: Decision | Exception) -> Decision:
        if isinstance(outcome, Decision):
            return outcome
        return self._undecided(outcome, [check], None)[0].results[0]

    async def _send_entries(
        self, entries: list[bytes], deadline_s: float
    ) -> list[str | TallykeepError]:
        operation = _api.entries(entries, None)
        return operation.read(await self._ask(operation.request, deadline_s))

    def _undecided(
        self, error: Exception, checks: Sequence[Valid], ttl_ms: int | None
    ) -> tuple[Decision, list[Held] | None]:
        """Decides checks that got an error, or raises it if it is a mistake."""
        # The first answer was lost, and its reservation has ended before the retry.
        is_lost = isinstance(error, RequestError) and error.code == "reservation_expired"
        if is_lost or isinstance(error, OutageError):
            return self.fallback.decide(checks, ttl_ms, error)
        if isinstance(error, RequestError) and error.code in _ODD_COST_CODES:
            return hopeless(len(checks)), None
        raise _own(error)

    async def _known_outage(self, link: _Link, check: Valid) -> OutageError | None:
        """The reason of the outage, if one is known. Starts a probe if it is time for one."""
        outage, now_s = self._outage, time.monotonic()
        if outage is None or (now_s >= self._outage_until_s and not link.is_probing()):
            return None
        if now_s >= self._probe_after_s and not link.is_probing():
            self._probe_after_s = now_s + PROBE_PAUSE_S
            link.probe = asyncio.create_task(self._probe(check))
        # Or a caller that checks in a loop would never let the probe run.
        await asyncio.sleep(0)
        return outage

    async def _probe(self, check: Valid) -> None:
        # The token allows the check's name. Its limit might need a reservation, or be missing.
        probe = valid(check.identifier, check.type, 1, 1, None, 0)
        try:
            await self._send_checks([probe], time.monotonic() + self.timeout_s)
        except (ProtocolError, RuntimeError):
            # The next check is to find the mistake too, and to raise it.
            self._outage = None
        except OutageError:
            pass


def _own(error: Error) -> Error:
    """A copy of an error that several callers have, because a traceback is written into it."""
    own = copy.copy(error)
    own.__cause__ = error.__cause__
    return own
