"""Which node is asked when. docs/guide/clients.md has the rules."""

from __future__ import annotations

import asyncio
import json
import math
import os
import random
import time
from dataclasses import dataclass

from ._api import Request, error_of
from ._http import Answer, Connection, Pool, UnreachableError
from ._retry_after import retry_after_s
from ._settings import Settings
from .errors import NoAnswerError, OutageError, ProtocolError, TallykeepError

# How long a node has before the next one is asked too. Queries and exports may take their time.
HEDGE_S = 0.2
HEDGE_READ_S = 2.0
# Before a call asks a node again; doubled each time.
PAUSE_S_MIN = 0.05
PAUSE_S_MAX = 1.0
# For how long a node that has failed or was overtaken is asked last.
AVOID_S = 5.0
# How much longer than its call a key is remembered: more than a node takes to carry a request out,
# or to give up on it (5 s), and than clocks differ by.
KEY_TTL_MARGIN_S = 60


@dataclass(slots=True)
class _Node:
    index: int
    pool: Pool
    blocking_pool: Pool
    avoided_until_s: float = 0.0


@dataclass(slots=True)
class _Turn:
    """A node, as one call sees it."""

    node: _Node
    not_before_s: float = 0.0
    """Infinity while an attempt is in flight, or if it is not to be asked again."""
    pause_s: float = PAUSE_S_MIN
    error: TallykeepError | None = None


class Nodes:
    """The nodes of one client, on one event loop."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._nodes = [
            _Node(index, Pool(endpoint, settings.ssl_context), Pool(endpoint, settings.ssl_context))
            for index, endpoint in enumerate(settings.endpoints)
        ]
        self._first = 0
        self._waits: set[asyncio.Future[None]] = set()
        self._is_closed = False
        token = "" if settings.token is None else f"Authorization: Bearer {settings.token}\r\n"
        self._headers = f"User-Agent: tallykeep-python\r\n{token}"
        self._key_ttl_s = math.ceil(settings.timeout_s) + KEY_TTL_MARGIN_S

    def close(self) -> None:
        """Closes the connections, and ends the calls."""
        self._is_closed = True
        for wait in self._waits:
            _wake(wait)
        for node in self._nodes:
            for connection in [*node.pool.all, *node.blocking_pool.idle]:
                connection.abort()

    def ask_once(self, request: Request, deadline_s: float) -> Answer | None:
        """Makes the first attempt in this thread, if the node is likely to answer at once. Without
        an answer, :meth:`ask` goes on with the same request. For one thread at a time.
        """
        node, now_s = self._turns()[0].node, time.monotonic()
        if node.pool.address is None or node.avoided_until_s > now_s:
            return None
        path, end_s = self._path(request), min(now_s + HEDGE_S, deadline_s)
        outcome = node.blocking_pool.post(node.pool.address, path, self._rest(request), end_s)
        if isinstance(outcome, Answer) and _failure(outcome) is None:
            self._answered(node, outcome, [])
            return outcome
        request.failed = node.index, outcome
        return None

    async def ask(self, request: Request, deadline_s: float) -> Answer:
        """Gets the answer to a request, until a deadline on the monotonic clock.

        Raises:
            OutageError: no node answered in time, or with anything but a 5xx.
            ProtocolError: what answers is not tallykeep.
            RuntimeError: this was closed.
        """
        if request.failed is None and time.monotonic() >= deadline_s:
            message = "not sent: it has waited in this program for the whole timeout"
            raise NoAnswerError(message, code="too_many_calls", retryable=True)
        path, rest = self._path(request), self._rest(request)
        hedge_s = HEDGE_READ_S if request.is_read else HEDGE_S
        turns = self._turns()
        in_flight: dict[Connection, _Turn] = {}
        ended: list[tuple[_Turn, Answer | TallykeepError, list[_Turn]]] = []
        if request.failed is not None:
            index, outcome = request.failed
            ended += [(turn, outcome, []) for turn in turns if turn.node.index == index]
        loop = asyncio.get_running_loop()
        wait = loop.create_future()
        next_s = 0.0
        last: TallykeepError | None = None

        def report(connection: Connection, outcome: Answer | TallykeepError) -> None:
            overtaken = list(in_flight.values())[: list(in_flight).index(connection)]
            ended.append((in_flight.pop(connection), outcome, overtaken))
            _wake(wait)

        try:
            while not self._is_closed:
                # Answers come first: they count even if the program has stalled past the deadline.
                while ended:
                    turn, outcome, overtaken = ended.pop(0)
                    error = _failure(outcome) if isinstance(outcome, Answer) else outcome
                    if error is None:
                        assert isinstance(outcome, Answer)
                        self._answered(turn.node, outcome, overtaken)
                        return outcome
                    _failed(turn, outcome, error)
                    last = error if isinstance(error, OutageError) else last
                    next_s = 0.0
                now_s = time.monotonic()
                turn = min(turns, key=lambda one: one.not_before_s)
                start_s = max(turn.not_before_s, next_s, now_s)
                is_over = start_s >= deadline_s or (not request.is_patient and _are_gone(turns))
                if now_s >= deadline_s or (is_over and not in_flight):
                    late = f"no tallykeep node answered within {self._settings.timeout_s:g} s"
                    raise _mistake(turns) or last or NoAnswerError(late, retryable=True)
                if start_s <= now_s:
                    in_flight[turn.node.pool.send(request.method, path, rest, report)] = turn
                    turn.not_before_s, turn.error = math.inf, None
                    start_s = next_s = now_s + hedge_s
                wait = loop.create_future()
                timer = loop.call_later(min(start_s, deadline_s) - now_s, _wake, wait)
                self._waits.add(wait)
                try:
                    await wait
                finally:
                    self._waits.remove(wait)
                    timer.cancel()
            raise RuntimeError("the client was closed")
        finally:
            for connection in in_flight:
                connection.abort()
            for _, outcome, _ in ended:
                if isinstance(outcome, Answer) and outcome.stream is not None:
                    outcome.stream.abort()

    def _turns(self) -> list[_Turn]:
        """All nodes, in the order in which a call asks them first."""
        now_s = time.monotonic()
        nodes = self._nodes[self._first :] + self._nodes[: self._first]
        nodes.sort(key=lambda node: node.avoided_until_s > now_s)
        return [_Turn(node) for node in nodes]

    def _answered(self, node: _Node, answer: Answer, overtaken: list[_Turn]) -> None:
        is_leader = b"tallykeep-leader" in answer.headers
        self._first = node.index if is_leader else (node.index + 1) % len(self._nodes)
        for turn in overtaken:
            turn.node.avoided_until_s = time.monotonic() + AVOID_S

    def _path(self, request: Request) -> str:
        binding = (
            self._settings.log_binding if request.is_of_log else self._settings.limiter_binding
        )
        if binding is None:
            return request.path
        return f"{request.path}{'&' if '?' in request.path else '?'}binding={binding}"

    def _rest(self, request: Request) -> bytes:
        """The headers and the body, which all attempts share."""
        headers = self._headers
        if not request.is_read:
            # The system's random numbers, because a seeded generator would repeat after a fork.
            request.key = request.key or f'"{os.urandom(16).hex()}";ttl={self._key_ttl_s}'
            headers += f"Idempotency-Key: {request.key}\r\n"
        if request.body:
            headers += f"Content-Type: application/json\r\nContent-Length: {len(request.body)}\r\n"
        return f"{headers}\r\n".encode() + request.body


def _wake(wait: asyncio.Future[None]) -> None:
    if not wait.done():
        wait.set_result(None)


def _failure(answer: Answer) -> OutageError | None:
    """The error of an answer after which another attempt may do better."""
    if answer.status == 200:
        if _is_cut(answer):
            return NoAnswerError(f"the answer of {answer.endpoint} was cut off", retryable=True)
        return None
    error = error_of(answer)
    return error if isinstance(error, OutageError) and error.retryable else None


def _is_cut(answer: Answer) -> bool:
    """Without a ``Content-Length``, only the JSON may show that a body is not whole."""
    if b"content-length" in answer.headers or answer.stream is not None:
        return False
    try:
        json.loads(answer.body, parse_int=str)
    except ValueError:
        return answer.headers.get(b"content-type", b"").lower().startswith(b"application/json")
    return False


def _failed(turn: _Turn, outcome: Answer | TallykeepError, error: TallykeepError) -> None:
    now_s = time.monotonic()
    turn.error = error
    turn.node.avoided_until_s = now_s + AVOID_S
    # Half of it by chance, so that many clients do not come back at once.
    pause_s = turn.pause_s * random.uniform(0.5, 1)
    if isinstance(outcome, Answer):
        header = outcome.headers.get(b"retry-after", b"").decode("latin-1")
        pause_s = max(pause_s, retry_after_s(header, time.time()) or 0)
    turn.not_before_s = math.inf if isinstance(error, ProtocolError) else now_s + pause_s
    turn.pause_s = min(turn.pause_s * 2, PAUSE_S_MAX)


def _are_gone(turns: list[_Turn]) -> bool:
    return all(isinstance(turn.error, UnreachableError | ProtocolError) for turn in turns)


def _mistake(turns: list[_Turn]) -> TallykeepError | None:
    """None while a node may be tallykeep, or load on it would turn checks into errors."""
    mistakes = [turn.error for turn in turns if isinstance(turn.error, ProtocolError)]
    return mistakes[0] if mistakes and _are_gone(turns) else None
