"""One request to one node, over HTTP/1.1 connections that are kept.

httptools parses the answers. General HTTP clients cost several times the processor time.
Redirects are not followed, and no proxy of the environment is used: the token is for the endpoints
alone.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from ipaddress import ip_address
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import httptools

from .errors import NoAnswerError, ProtocolError, TallykeepError

# What the first call would import. If a thread forks while another one does that, the child waits
# for ever for the import to end.
for _module in ("concurrent.futures.thread", "encodings.idna"):
    import_module(_module)

# Below the 75 s after which a node closes a connection that nobody uses.
IDLE_S_MAX = 60.0
# How much is read of an answer that is no 200, and of a stream before its reader takes it.
BUFFER_BYTES_MAX = 1024 * 1024
# A node that dies during the handshake causes these. Other errors of TLS are mistakes.
_TLS_BREAKS = (ssl.SSLEOFError, ssl.SSLSyscallError, ssl.SSLZeroReturnError)


@dataclass(slots=True)
class Answer:
    """What a node answered."""

    endpoint: str
    status: int
    headers: dict[bytes, bytes]
    """With names in lower case."""
    body: bytes
    stream: Connection | None = None
    """In the place of the body, if that is the caller's to read."""


class UnreachableError(NoAnswerError):
    """No connection could be made."""


Report = Callable[["Connection", Answer | TallykeepError], None]


class Pool:
    """The connections to one node, on one event loop."""

    def __init__(self, endpoint: str, ssl_context: ssl.SSLContext | None) -> None:
        self.endpoint = endpoint
        self.url = urlsplit(endpoint)
        self.tls = ssl_context if self.url.scheme == "https" else None
        self.port = self.url.port or (443 if self.tls else 80)
        self.all: set[Connection] = set()
        self.idle: dict[Connection, float] = {}
        """Since when, in that order."""
        self.address: str | None = None
        """The node's IP address, once it is known."""
        with suppress(ValueError):
            self.address = str(ip_address(self.url.hostname or ""))

    def send(self, method: str, path: str, rest: bytes, report: Report) -> Connection:
        """Sends a request. ``rest`` is what follows its header ``Host``. ``report`` gets the answer
        or the error, unless the connection is aborted before. The 200 of a GET is streamed.
        """
        connection = self._kept() or Connection(self)
        connection.send(self._head(method, path) + rest, report, is_streamed=method == "GET")
        return connection

    def post(self, address: str, path: str, rest: bytes, end_s: float) -> Answer | TallykeepError:
        """Like :meth:`send`, but blocks, until ``end_s`` on the monotonic clock. A pool is for one
        of the two.
        """
        outcomes: list[Answer | TallykeepError] = []
        connection = self._kept() or Connection(self)
        try:
            if connection.transport is None:
                plain = socket.create_connection((address, self.port), end_s - time.monotonic())
                plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                host = self.url.hostname
                own = self.tls.wrap_socket(plain, server_hostname=host) if self.tls else plain
                connection.transport = SimpleNamespace(write=own.sendall, abort=own.close, own=own)
            own, data = connection.transport.own, self._head("POST", path) + rest
            connection.send(data, lambda _, outcome: outcomes.append(outcome), is_streamed=False)
            while not outcomes:
                own.settimeout(end_s - time.monotonic())  # A ValueError if that is past.
                if not (data := own.recv(65_536)):
                    raise ConnectionError("it closed the connection")
                connection.data_received(data)
        except (OSError, ValueError) as error:
            return NoAnswerError(f"no answer from {self.endpoint}: {error}", retryable=True)
        finally:
            if not outcomes:
                connection.abort()
        return outcomes[0]

    def _head(self, method: str, path: str) -> bytes:
        return f"{method} {self.url.path}{path} HTTP/1.1\r\nHost: {self.url.netloc}\r\n".encode()

    def _kept(self) -> Connection | None:
        while self.idle:
            connection, since_s = self.idle.popitem()
            if time.monotonic() - since_s < IDLE_S_MAX:
                return connection
            connection.abort()
        return None


class Connection(asyncio.Protocol):
    """Has one request at a time. Methods that begin with ``on_`` are called by the parser."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._parser = httptools.HttpResponseParser(self)
        self.transport: Any = None
        self._connecting: asyncio.Task[None] | None = None
        self._report: Report | None = None
        self._has_news = asyncio.Event()
        pool.all.add(self)

    def send(self, data: bytes, report: Report, *, is_streamed: bool) -> None:
        """See :meth:`Pool.send`."""
        self._report = report
        self._is_streamed = is_streamed
        self._status = 0
        self._headers: dict[bytes, bytes] = {}
        self._body = bytearray()
        self._is_whole = False
        if self.transport is None:
            # Not `create_task`, with which a program's eager tasks could report before this ends.
            self._connecting = asyncio.Task(self._connect(data))
        else:
            self.transport.write(data)

    def abort(self) -> None:
        """Closes the connection, and reports nothing more."""
        self._report = None
        self._pool.all.discard(self)
        self._pool.idle.pop(self, None)
        self._has_news.set()
        if self._connecting is not None:
            self._connecting.cancel()
        if self.transport is not None:
            self.transport.abort()
            self.transport = None

    async def read(self, timeout_s: float) -> bytes:
        """The next part of a streamed body; an empty one at its end.

        Raises:
            NoAnswerError: it was cut off, or no part came within ``timeout_s``.
        """
        if not self._body and self.transport is not None:
            self.transport.resume_reading()
            self._has_news.clear()
            timer = asyncio.get_running_loop().call_later(timeout_s, self._has_news.set)
            await self._has_news.wait()
            timer.cancel()
        if not self._body and not self._is_whole:
            raise NoAnswerError("the export was cut off", retryable=True)
        part, self._body = bytes(self._body), bytearray()
        return part

    async def _connect(self, data: bytes) -> None:
        pool, loop = self._pool, asyncio.get_running_loop()
        try:
            host = pool.url.hostname or ""
            transport, _ = await loop.create_connection(lambda: self, host, pool.port, ssl=pool.tls)
        except (OSError, UnicodeError) as error:
            is_foreign = isinstance(error, ssl.SSLError) and not isinstance(error, _TLS_BREAKS)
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
        # Without a transport, this side has aborted it, or `_connect` gets the error.
        if self.transport is None:
            return
        has_length = b"content-length" in self._headers or b"transfer-encoding" in self._headers
        if self._status and not has_length and error is None:
            self._complete(is_kept=False)
        self._fail(NoAnswerError, error or ConnectionError("it closed the connection"))

    def on_message_begin(self) -> None:
        if self._report is None:
            raise ValueError("an answer without a request")

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.lower()] = value

    def on_headers_complete(self) -> None:
        self._status = self._parser.get_status_code()
        self._is_streamed &= self._status == 200
        if self._is_streamed:
            self._end(Answer(self._pool.endpoint, self._status, self._headers, b"", self))

    def on_body(self, part: bytes) -> None:
        self._body += part
        self._has_news.set()
        if len(self._body) > BUFFER_BYTES_MAX and self.transport is not None:
            if self._is_streamed:
                self.transport.pause_reading()
            elif self._status != 200:
                self._complete(is_kept=False)

    def on_message_complete(self) -> None:
        if self._status >= 200:
            self._complete(is_kept=self._parser.should_keep_alive() and not self._is_streamed)

    def _complete(self, *, is_kept: bool) -> None:
        self._is_whole = True
        if not self._is_streamed:
            body, self._body = bytes(self._body), bytearray()
            self._end(Answer(self._pool.endpoint, self._status, self._headers, body))
        if is_kept and self.transport is not None:
            self._pool.idle[self] = time.monotonic()
        else:
            self.abort()

    def _fail(self, sort: type[TallykeepError], cause: Exception) -> None:
        endpoint, reason = self._pool.endpoint, str(cause) or type(cause).__name__
        error: TallykeepError
        if sort is ProtocolError:
            error = sort(f"what answers at {endpoint} is not tallykeep: {reason}")
        else:
            error = sort(f"tallykeep at {endpoint} cannot be reached: {reason}", retryable=True)
        error.__cause__ = cause
        self._end(error)
        self.abort()

    def _end(self, outcome: Answer | TallykeepError) -> None:
        report, self._report = self._report, None
        if report is not None:
            report(self, outcome)
