"""Sends one request to one node, over HTTP/1.1 keep-alive connections.

httptools parses the responses, because general HTTP clients use several times more CPU. Redirects
and proxy environment variables are ignored, so that the token goes only to the endpoints.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from ipaddress import ip_address
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import httptools

from . import _clock
from ._loop import SteadyTask
from ._settings import Settings
from .errors import NoResponseError, ProtocolError, TallykeepError

# Import now what the first call would import. If one thread forks while another is importing, the
# child waits forever for that import.
for _module in ("concurrent.futures.thread", "encodings.idna"):
    import_module(_module)

# Less than the 75 s after which a node closes an idle connection.
IDLE_S_MAX = 60.0
# Maximum number of bytes buffered for an error response, or for a stream that is not being read.
BUFFER_BYTES_MAX = 1024 * 1024
# A node that crashes during the handshake causes these. Other TLS errors are configuration errors.
_TLS_DISCONNECTS = (ssl.SSLEOFError, ssl.SSLSyscallError, ssl.SSLZeroReturnError)


@dataclass(slots=True)
class Response:
    """A node's HTTP response."""

    endpoint: str
    status: int
    headers: dict[bytes, bytes]
    """The response headers, keyed by lowercase name."""
    body: bytes
    stream: Connection | None = None
    """The connection from which to read the body, if the body is streamed."""


class UnreachableError(NoResponseError):
    """The client could not connect to the node."""


Report = Callable[["Connection", Response | TallykeepError], None]


class Pool:
    """The connections to one node, on one event loop."""

    def __init__(self, endpoint: str, settings: Settings) -> None:
        self._settings = settings
        self.endpoint = endpoint
        self.url = urlsplit(endpoint)
        self.tls = settings.ssl_context if self.url.scheme == "https" else None
        self.port = self.url.port or (443 if self.tls else 80)
        self.is_retired = False
        self.all: set[Connection] = set()
        self.idle: dict[Connection, float] = {}
        """The idle connections, oldest first, with the monotonic time at which each became idle."""
        self.address: str | None = None
        """The node's IP address, once it is known."""
        with suppress(ValueError):
            self.address = str(ip_address(self.url.hostname or ""))

    def send(self, method: str, path: str, tail: bytes, report: Report, stream: bool) -> Connection:
        """Sends a request. ``tail`` is everything after the ``Host`` header. ``report`` receives
        the response or error, unless the connection is aborted first. ``stream`` applies to a 200.
        """
        connection = self._take_idle() or Connection(self)
        connection.send(self._build_head(method, path) + tail, report, is_streamed=stream)
        return connection

    def post(self, address: str, path: str, tail: bytes, end_s: float) -> Response | TallykeepError:
        """Sends a POST, and blocks until the response or ``end_s`` on the monotonic clock. Use
        either this method or :meth:`send` on a pool, not both.
        """
        outcomes: list[Response | TallykeepError] = []
        while (connection := self._take_idle()) and _is_closed(connection.transport.own):
            connection.abort()
        connection = connection or Connection(self)
        try:
            if connection.transport is None:
                plain = socket.create_connection((address, self.port), end_s - _clock.monotonic())
                plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                host = self.url.hostname
                own = self.tls.wrap_socket(plain, server_hostname=host) if self.tls else plain
                connection.transport = SimpleNamespace(write=own.sendall, abort=own.close, own=own)
            own, data = connection.transport.own, self._build_head("POST", path) + tail
            own.settimeout(end_s - _clock.monotonic())
            connection.send(data, lambda _, outcome: outcomes.append(outcome), is_streamed=False)
            while not outcomes:
                own.settimeout(end_s - _clock.monotonic())  # Raises ValueError after the deadline.
                if not (data := own.recv(65_536)):
                    raise ConnectionError("it closed the connection")
                connection.data_received(data)
        except (OSError, ValueError) as error:
            failure = NoResponseError(f"no response from {self.endpoint}: {error}", retryable=True)
            failure._in_doubt = connection.is_sent()
            return failure
        finally:
            if not outcomes:
                connection.abort()
        return outcomes[0]

    def retire(self) -> None:
        """Closes the idle connections, and each other connection when its request has ended."""
        self.is_retired = True
        while connection := self._take_idle():
            connection.abort()

    def _build_head(self, method: str, path: str) -> bytes:
        return f"{method} {self.url.path}{path} HTTP/1.1\r\nHost: {self.url.netloc}\r\n".encode()

    def _take_idle(self) -> Connection | None:
        # Another thread may retire the pool, so only `popitem` can tell whether it is empty.
        with suppress(KeyError):
            while True:
                connection, since_s = self.idle.popitem()
                # After a timeout, a firewall may have dropped all connections that were idle.
                if since_s > max(_clock.monotonic() - IDLE_S_MAX, self._settings.timed_out_s):
                    return connection
                connection.abort()
        return None


# No event loop watches a blocking socket. A check that is written after the node has closed it
# would appear to have lost its response, and would never be billed.
def _is_closed(idle: socket.socket) -> bool:
    idle.settimeout(0)
    try:
        idle.recv(1)
    except OSError as error:
        return not isinstance(error, BlockingIOError | ssl.SSLWantReadError)
    return True


class Connection(asyncio.Protocol):
    """A connection that carries one request at a time. The parser calls the ``on_`` methods."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._parser = httptools.HttpResponseParser(self)
        self.transport: Any = None
        self._connecting: asyncio.Task[None] | None = None
        self._report: Report | None = None
        self._has_progress = asyncio.Event()
        pool.all.add(self)

    def send(self, data: bytes, report: Report, *, is_streamed: bool) -> None:
        """Sends a serialized request, connecting first if needed. See :meth:`Pool.send`."""
        self._report = report
        self._is_streamed = is_streamed
        self._status = 0
        self._headers: dict[bytes, bytes] = {}
        self._body = bytearray()
        self._is_complete = False
        if self.transport is None:
            # With `create_task`, an eager task factory could call `report` before this returns.
            # Only `abort` cancels the task, because a commit may depend on this connection.
            self._connecting = SteadyTask(self._connect(data))
        else:
            self.transport.write(data)

    def is_sent(self) -> bool:
        return self.transport is not None and self._connecting is None

    def abort(self) -> None:
        """Closes the connection without reporting an outcome."""
        self._report = None
        self._pool.all.discard(self)
        self._pool.idle.pop(self, None)
        self._has_progress.set()
        if self._connecting is not None:
            asyncio.Task.cancel(self._connecting)
        if self.transport is not None:
            self.transport.abort()
            self.transport = None

    async def read(self, timeout_s: float) -> bytes:
        """Returns the next chunk of a streamed body, or empty bytes at its end.

        Raises:
            NoResponseError: the body was truncated, or no chunk arrived within ``timeout_s``.
        """
        if not self._body and self.transport is not None:
            self.transport.resume_reading()
            self._has_progress.clear()
            timer = asyncio.get_running_loop().call_later(timeout_s, self._has_progress.set)
            await self._has_progress.wait()
            timer.cancel()
        if not self._body and not self._is_complete:
            raise NoResponseError("the export was interrupted", retryable=True)
        part, self._body = bytes(self._body), bytearray()
        return part

    async def _connect(self, data: bytes) -> None:
        pool, loop = self._pool, asyncio.get_running_loop()
        try:
            host = pool.url.hostname or ""
            transport, _ = await loop.create_connection(lambda: self, host, pool.port, ssl=pool.tls)
        except (OSError, UnicodeError) as error:
            is_foreign = isinstance(error, ssl.SSLError) and not isinstance(error, _TLS_DISCONNECTS)
            self._fail(ProtocolError if is_foreign else UnreachableError, error)
        else:
            self._connecting = None
            transport.write(data)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self._pool.address = (transport.get_extra_info("peername") or [None])[0]

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self._fail(ProtocolError, error)

    def connection_lost(self, error: Exception | None) -> None:
        # If there is no transport, the client aborted the connection, or `_connect` gets the error.
        if self.transport is None:
            return
        has_length = b"content-length" in self._headers or b"transfer-encoding" in self._headers
        if self._status and not has_length and error is None:
            self._complete(keep_alive=False)
        self._fail(NoResponseError, error or ConnectionError("it closed the connection"))

    def on_message_begin(self) -> None:
        if self._report is None:
            raise ValueError("a response without a request")

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.lower()] = value

    def on_headers_complete(self) -> None:
        self._status = self._parser.get_status_code()
        self._is_streamed &= self._status == 200
        if self._is_streamed:
            self._finish(Response(self._pool.endpoint, self._status, self._headers, b"", self))

    def on_body(self, part: bytes) -> None:
        self._body += part
        self._has_progress.set()
        if len(self._body) > BUFFER_BYTES_MAX and self.transport is not None:
            if self._is_streamed:
                self.transport.pause_reading()
            elif self._status != 200:
                self._complete(keep_alive=False)

    def on_message_complete(self) -> None:
        if self._status >= 200:
            self._complete(keep_alive=self._parser.should_keep_alive() and not self._is_streamed)

    def _complete(self, *, keep_alive: bool) -> None:
        self._is_complete = True
        if not self._is_streamed:
            body, self._body = bytes(self._body), bytearray()
            self._finish(Response(self._pool.endpoint, self._status, self._headers, body))
        if keep_alive and self.transport is not None and not self._pool.is_retired:
            self._pool.idle[self] = _clock.monotonic()
        else:
            self.abort()

    def _fail(self, kind: type[TallykeepError], cause: Exception) -> None:
        endpoint, reason = self._pool.endpoint, str(cause) or type(cause).__name__
        if isinstance(cause, ssl.SSLCertVerificationError):
            error = kind(f"the certificate of {endpoint} is not trusted: {reason}")
        elif kind is ProtocolError:
            error = kind(f"the server at {endpoint} is not tallykeep: {reason}")
        else:
            error = kind(f"tallykeep at {endpoint} cannot be reached: {reason}", retryable=True)
        error.__cause__, error._in_doubt = cause, self.is_sent()
        self._finish(error)
        self.abort()

    def _finish(self, outcome: Response | TallykeepError) -> None:
        report, self._report = self._report, None
        if report is not None:
            report(self, outcome)
