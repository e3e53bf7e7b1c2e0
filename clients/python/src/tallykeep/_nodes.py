"""Node selection, retries and hedging, as specified in docs/reference/client-behaviour.md."""

from __future__ import annotations

import asyncio
import json
import math
import random
import secrets
import ssl
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from . import _clock
from ._api import Request, parse_error
from ._http import Connection, Pool, Response, UnreachableError
from ._retry_after import retry_after_s
from ._settings import Settings, parse_endpoints
from .errors import NoResponseError, OutageError, ProtocolError, TallykeepError

# How long an attempt may take before the next node is tried too. Queries and exports get longer.
HEDGE_S = 0.2
HEDGE_READ_S = 2.0
# The most that a distant cluster adds to HEDGE_S. A hedged attempt that loses also loses its
# connection.
DISTANCE_S_MAX = 0.8
# Up to this latency, a blocking attempt has ample time to connect and finish within HEDGE_S.
NEAR_S = 0.025
# A queued request is not sent in its last second, or in the last fifth of a shorter timeout.
# Otherwise, all requests of a long queue would time out in flight, and lose their connections.
LEFT_S_MIN = 1.0
# Backoff before a call retries a node. It doubles after each failure.
BACKOFF_S_MIN = 0.05
BACKOFF_S_MAX = 1.0
# How long a node is tried last after it failed, or after a hedged attempt finished before its own.
AVOID_S = 5.0
# How long the cluster keeps an idempotency key beyond the call's timeout. This covers the 5 s in
# which a node executes a request or gives up, and clock skew.
KEY_TTL_MARGIN_S = 60
# Maximum number of members that are read from a response.
MEMBERS_MAX = 16


@dataclass(slots=True, eq=False)
class _Node:
    pool: Pool
    blocking_pool: Pool
    avoided_until_s: float = 0.0
    """0 unless the node has failed since its last response."""


@dataclass(slots=True)
class _Target:
    """The state of one node within one call."""

    node: _Node
    is_standby: bool
    """False for a standby that has become the first node by responding as the leader."""
    not_before_s: float = 0.0
    """The earliest time for the next attempt. Infinite during an attempt, or if there is none."""
    sent_s: float = 0.0
    backoff_s: float = BACKOFF_S_MIN
    error: TallykeepError | None = None


class Nodes:
    """Sends the requests of one client to its nodes with failover, on one event loop."""

    def __init__(self, settings: Settings, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._settings = settings
        self._configured = [self._create_node(endpoint) for endpoint in settings.endpoints]
        # The configured nodes, followed by the other members. It is replaced rather than modified,
        # because two threads may use it.
        self._nodes = self._configured + [self._create_node(url) for url in settings.members]
        # The most recent values of the headers `Tallykeep-Members` and `Tallykeep-Standbys`.
        self._members = b"", b""
        self._first = 0
        # How long the last successful attempt of a write took, or 0 before the first.
        self._latency_s = 0.0
        self._waits: set[asyncio.Future[None]] = set()
        self._is_closed = False

    def close(self) -> None:
        """Closes the connections, and fails the calls in progress."""
        self._is_closed = True
        for wait in self._waits:
            _wake(wait)
        for node in self._nodes:
            for connection in [*node.pool.all, *node.blocking_pool.idle]:
                connection.abort()

    def try_send_blocking(self, request: Request[Any], deadline_s: float) -> Response | None:
        """Makes the first attempt in this thread, if the node is likely to respond immediately.
        Returns a 200, or else None: then pass the same request to :meth:`send`. Not thread-safe.
        """
        if (self._latency_s or math.inf) > NEAR_S:
            return None
        node, now_s = self._order_nodes()[0].node, _clock.monotonic()
        # A context that is older than gevent's patch cannot wrap gevent's sockets.
        can_wrap = node.pool.tls is None or isinstance(node.pool.tls, ssl.SSLContext)
        if node.pool.address is None or node.avoided_until_s > now_s or not can_wrap:
            return None
        path, end_s = self._build_path(request), min(now_s + HEDGE_S, deadline_s)
        outcome = node.blocking_pool.post(node.pool.address, path, self._build_tail(request), end_s)
        if isinstance(outcome, Response) and outcome.status == 200 and not _is_truncated(outcome):
            self._latency_s = _clock.monotonic() - now_s
            self._record_success(node, outcome, [])
            return outcome
        request.failed = node.pool.endpoint, outcome
        return None

    async def send(self, request: Request[Any], deadline_s: float) -> Response:
        """Sends a request with failover, until a deadline on the monotonic clock.

        Raises:
            OutageError: no node responded in time, or only with a 5xx.
            ProtocolError: the server at the endpoint is not tallykeep.
            RuntimeError: the client was closed.
        """
        if request.failed is None:
            left_s, timeout_s = deadline_s - _clock.monotonic(), self._settings.timeout_s
            if left_s < min(LEFT_S_MIN, timeout_s / 5):
                message = "not sent: the call was queued in this process for too long"
                raise NoResponseError(message, code="too_many_calls", retryable=True)
        path, tail = self._build_path(request), self._build_tail(request)
        targets = self._order_nodes()
        in_flight: dict[Connection, _Target] = {}
        ended: list[tuple[_Target, Response | TallykeepError, list[_Target]]] = []
        if request.failed is not None:
            endpoint, outcome = request.failed
            ended += [(one, outcome, []) for one in targets if one.node.pool.endpoint == endpoint]
        wait = self._loop.create_future()
        next_s = 0.0
        last: TallykeepError | None = None

        def report(connection: Connection, outcome: Response | TallykeepError) -> None:
            overtaken = list(in_flight.values())[: list(in_flight).index(connection)]
            ended.append((in_flight.pop(connection), outcome, overtaken))
            _wake(wait)

        try:
            while not self._is_closed:
                # Handle responses first: they count even if the program stalled past the deadline.
                while ended:
                    target, outcome, overtaken = ended.pop(0)
                    error = _retryable_error(outcome) if isinstance(outcome, Response) else outcome
                    if error is None:
                        assert isinstance(outcome, Response)
                        self._record_success(target.node, outcome, overtaken)
                        if target.sent_s and not request.is_read:
                            self._latency_s = _clock.monotonic() - target.sent_s
                        if outcome.status == 507:
                            error = parse_error(outcome)
                            request.in_doubt |= error._in_doubt
                            if request.in_doubt:
                                raise error
                        return outcome
                    request.in_doubt |= error._in_doubt
                    _record_failure(target, outcome, error)
                    last = error if isinstance(error, OutageError) else last
                    next_s = 0.0
                now_s = _clock.monotonic()
                target = min(targets, key=lambda one: one.not_before_s)
                start_s = max(target.not_before_s, next_s, now_s)
                is_over = start_s >= deadline_s or (not request.settles and _all_absent(targets))
                if now_s >= deadline_s or (is_over and not in_flight):
                    if in_flight:
                        self._settings.timed_out_s = now_s
                    if request.wait_s:
                        # Nothing overtakes a long poll, so the next one would go to the same node.
                        for silent in in_flight.values():
                            silent.node.avoided_until_s = now_s + AVOID_S
                    late = f"no tallykeep node responded within {self._settings.timeout_s:g} s"
                    error = _config_error(targets, self._configured) or last
                    raise error or NoResponseError(late, retryable=True)
                if start_s <= now_s:
                    sent = target.node.pool.send(request.method, path, tail, report, request.stream)
                    in_flight[sent] = target
                    target.not_before_s, target.error = math.inf, None
                    target.sent_s = now_s
                    hedge_s = _hedge_s(
                        request,
                        target,
                        targets,
                        len(in_flight),
                        deadline_s - now_s,
                        self._latency_s,
                    )
                    start_s = next_s = now_s + hedge_s
                wait = self._loop.create_future()
                timer = self._loop.call_later(min(start_s, deadline_s) - now_s, _wake, wait)
                self._waits.add(wait)
                try:
                    await wait
                finally:
                    self._waits.remove(wait)
                    timer.cancel()
            raise RuntimeError("the client was closed")
        finally:
            for connection in in_flight:
                request.in_doubt |= connection.is_sent()
                connection.abort()
            for _, outcome, _ in ended:
                request.in_doubt = True
                if isinstance(outcome, Response) and outcome.stream is not None:
                    outcome.stream.abort()

    def _order_nodes(self) -> list[_Target]:
        """Returns all nodes, in the order in which a new call tries them."""
        now_s, nodes, first = _clock.monotonic(), self._nodes, self._first
        targets = [
            _Target(node, index != first and node.pool.endpoint in self._settings.standbys)
            for index, node in enumerate(nodes)
        ]
        targets = targets[first:] + targets[:first]
        targets.sort(key=lambda one: (one.is_standby, one.node.avoided_until_s > now_s))
        return targets

    def _record_success(self, node: _Node, response: Response, overtaken: list[_Target]) -> None:
        node.avoided_until_s = 0.0
        for target in overtaken:
            target.node.avoided_until_s = _clock.monotonic() + AVOID_S
        members = response.headers.get(b"tallykeep-members")
        standbys = response.headers.get(b"tallykeep-standbys", b"")
        if members is not None and (members, standbys) != self._members:
            with suppress(ValueError):
                self._learn_members(node, members, standbys)
        nodes = self._nodes
        first = nodes.index(node) if node in nodes else 0
        if b"tallykeep-leader" not in response.headers:
            # The other members may be unreachable from here, so they are searched only if an
            # endpoint has failed.
            has_failed = any(one.avoided_until_s for one in self._configured)
            first = self._find_voter(nodes if has_failed else self._configured, first + 1)
        self._first = first

    def _find_voter(self, nodes: list[_Node], start: int) -> int:
        """Returns the index of the first voter from ``start`` on, wrapping around, or else 0."""
        for offset in range(len(nodes)):
            index = (start + offset) % len(nodes)
            if nodes[index].pool.endpoint not in self._settings.standbys:
                return index
        return 0

    def _create_node(self, endpoint: str) -> _Node:
        return _Node(Pool(endpoint, self._settings), Pool(endpoint, self._settings))

    def _learn_members(self, source: _Node, members: bytes, standbys: bytes) -> None:
        """Replaces the nodes that are not configured with the members that ``source`` lists."""
        self._members = members, standbys
        self._settings.standbys = _parse_urls(standbys) if standbys else ()
        urls = self._settings.members = [
            url
            for url in _parse_urls(members)
            # A client never leaves TLS, even if a proxy terminates it.
            if url.startswith(f"{source.pool.url.scheme}:") and url not in self._settings.endpoints
        ]
        old = {node.pool.endpoint: node for node in self._nodes if node not in self._configured}
        learned = [old.pop(url) if url in old else self._create_node(url) for url in urls]
        self._nodes = self._configured + learned
        for node in old.values():
            self._loop.call_soon_threadsafe(node.pool.retire)
            node.blocking_pool.retire()

    def _build_path(self, request: Request[Any]) -> str:
        binding = self._settings.log_binding if request.is_audit else self._settings.limiter_binding
        if binding is None:
            return request.path
        return f"{request.path}{'&' if '?' in request.path else '?'}binding={binding}"

    def _build_tail(self, request: Request[Any]) -> bytes:
        """Serializes the headers and the body once, so that all attempts have the same idempotency
        key and the same token, to which the key belongs.
        """
        if request.tail:
            return request.tail
        headers = "User-Agent: tallykeep-python\r\nTallykeep-Discover: true\r\n"
        if token := self._settings.token:
            headers += f"Authorization: Bearer {token}\r\n"
        if not request.is_read:
            ttl_s = math.ceil(self._settings.timeout_s + request.resend_s) + KEY_TTL_MARGIN_S
            # A seeded generator would repeat after a fork, and tests patch `os.urandom`.
            key = request.key or f'"{secrets.token_hex(16)}";ttl={ttl_s}'
            headers += f"Idempotency-Key: {key}\r\n"
        if request.body:
            headers += f"Content-Type: application/json\r\nContent-Length: {len(request.body)}\r\n"
        request.tail = f"{headers}\r\n".encode() + request.body
        return request.tail


def _parse_urls(header: bytes) -> tuple[str, ...]:
    return parse_endpoints(header.decode().split(",")[:MEMBERS_MAX])


def _hedge_s(
    request: Request[Any],
    target: _Target,
    targets: list[_Target],
    in_flight: int,
    left_s: float,
    latency_s: float,
) -> float:
    """Returns how long the attempt that has just started at ``target`` delays the next one."""
    # A slow or frozen standby must not delay the retries at the voters.
    if target.is_standby:
        return 0.0
    untried = sum(one.not_before_s == 0 for one in targets)
    if request.wait_s:
        # A long poll does not rely on a node that has failed. Otherwise, polls would alternate
        # between two silent nodes.
        return HEDGE_S if target.node.avoided_until_s and untried else math.inf
    distance_s = min(2 * latency_s, DISTANCE_S_MAX, left_s / 4)
    hedge_s = HEDGE_READ_S if request.is_read else HEDGE_S + distance_s
    # A whole site may be silent, so after the first hedged attempt, the remaining nodes share the
    # remaining time, and the last one is still reached.
    return min(hedge_s, left_s / (untried + 1)) if in_flight > 1 else hedge_s


def _wake(wait: asyncio.Future[None]) -> None:
    if not wait.done():
        wait.set_result(None)


def _retryable_error(response: Response) -> OutageError | None:
    """Returns the error for a response if a retry may succeed, and otherwise None."""
    if response.status != 200:
        error = parse_error(response)
        return error if isinstance(error, OutageError) and error.retryable else None
    if _is_truncated(response):
        lost = NoResponseError(f"the response of {response.endpoint} was truncated", retryable=True)
        lost._in_doubt = True
        return lost
    return None


def _is_truncated(response: Response) -> bool:
    if b"content-length" in response.headers or response.stream is not None:
        return False
    # Without `Content-Length`, only incomplete JSON shows that a response was truncated.
    try:
        json.loads(response.body, parse_int=str)
    except ValueError:
        return response.headers.get(b"content-type", b"").lower().startswith(b"application/json")
    return False


def _record_failure(
    target: _Target, outcome: Response | TallykeepError, error: TallykeepError
) -> None:
    now_s = _clock.monotonic()
    target.error = error
    target.node.avoided_until_s = now_s + AVOID_S
    # Half of the backoff is random, so that many clients do not retry at once.
    backoff_s = target.backoff_s * random.uniform(0.5, 1)
    if isinstance(outcome, Response):
        header = outcome.headers.get(b"retry-after", b"").decode("latin-1")
        backoff_s = max(backoff_s, retry_after_s(header, time.time()) or 0)
    target.not_before_s = math.inf if isinstance(error, ProtocolError) else now_s + backoff_s
    target.backoff_s = min(target.backoff_s * 2, BACKOFF_S_MAX)


def _all_absent(targets: list[_Target]) -> bool:
    return all(isinstance(target.error, UnreachableError | ProtocolError) for target in targets)


def _config_error(targets: list[_Target], configured: list[_Node]) -> TallykeepError | None:
    """Returns the ProtocolError of a configured endpoint, but only if no target can be a live node,
    so that overload never raises.
    """
    errors = [target.error for target in targets if target.node in configured]
    errors = [error for error in errors if isinstance(error, ProtocolError)]
    return errors[0] if errors and _all_absent(targets) else None
