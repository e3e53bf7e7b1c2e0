"""Fake nodes: small HTTP servers whose responses and failures are chosen by the test."""

from __future__ import annotations

import json
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

# The response body of an allowed check.
ALLOWED = {"allowed": True, "remaining": 95, "resetTime": 1634567890000}


@dataclass(frozen=True)
class ReceivedRequest:
    """A request that a fake node received. Header names are in lower case."""

    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def key(self) -> str | None:
        """The value of the ``Idempotency-Key`` header."""
        return self.headers.get("idempotency-key")


class Reply(BaseHTTPRequestHandler):
    """Writes the response to one request."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FakeServer

    def json(self, status: int, value: object, headers: Mapping[str, str] | None = None) -> None:
        """Responds with JSON."""
        self.send(status, json.dumps(value).encode(), headers)

    def problem(self, status: int, code: str, headers: Mapping[str, str] | None = None) -> None:
        """Responds with an error in tallykeep's format (RFC 9457)."""
        title = HTTPStatus(status).phrase
        members = {"title": title, "status": status, "detail": f"detail of {code}", "code": code}
        self.json(status, {"type": "about:blank", **members, "error": title}, headers)

    def send(self, status: int, body: bytes, headers: Mapping[str, str] | None = None) -> None:
        """Responds with a complete raw body."""
        self.head(status, {"Content-Length": str(len(body)), **(headers or {})})
        self.wfile.write(body)

    def head(self, status: int, headers: Mapping[str, str]) -> None:
        """Sends the status line and the headers."""
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def chunk(self, data: bytes) -> None:
        """Sends one chunk of a chunked body. An empty chunk ends the body."""
        self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))

    def drop(self) -> None:
        """Closes the connection without completing the response."""
        self.close_connection = True
        self.connection.shutdown(socket.SHUT_RDWR)

    def hang(self) -> None:
        """Sends nothing until the server is closed."""
        self.close_connection = True
        self.server.ended.wait(60)

    def log_message(self, format: str, *args: Any) -> None:
        """Suppresses the access log."""

    def do_POST(self) -> None:
        """Records the request, and passes it to the node's handler."""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        request = ReceivedRequest(self.command, self.path, headers, body)
        self.server.node.requests.append(request)
        self.server.node.handler(self, request)

    do_GET = do_POST  # noqa: N815


class FakeServer(ThreadingHTTPServer):
    """An HTTP server that tracks its connections, and ignores connection errors."""

    daemon_threads = True
    request_queue_size = 128
    node: FakeNode

    def __init__(self, node: FakeNode, tls: ssl.SSLContext | None) -> None:
        self.ended = threading.Event()
        self.connections: list[socket.socket] = []
        self.node = node
        super().__init__(("127.0.0.1", 0), Reply)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)

    def process_request(self, request: Any, client_address: Any) -> None:
        """Records a new connection, and serves it."""
        self.connections.append(request)
        super().process_request(request, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignores errors, because clients may disconnect at any time."""


class FakeNode:
    """A node that records each request, and responds by calling ``handler``."""

    def __init__(
        self, handler: Callable[[Reply, ReceivedRequest], None], tls: ssl.SSLContext | None = None
    ) -> None:
        self.handler = handler
        self.requests: list[ReceivedRequest] = []
        self._server = FakeServer(self, tls)
        scheme = "http" if tls is None else "https"
        self.endpoint = f"{scheme}://127.0.0.1:{self._server.server_address[1]}"
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.01}
        )
        self._thread.start()

    @property
    def connection_count(self) -> int:
        """The number of connections accepted so far."""
        return len(self._server.connections)

    @property
    def is_connected(self) -> bool:
        """Whether a connection is still open."""
        return any(one.fileno() >= 0 for one in self._server.connections)

    def close(self) -> None:
        """Stops the server, and closes its connections."""
        self._server.ended.set()
        self._server.shutdown()
        self._thread.join()
        for connection in self._server.connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self._server.server_close()


def allow(reply: Reply, request: ReceivedRequest) -> None:
    """Allows a single check, or every check of a batch."""
    if "/check/batch" in request.path:
        reply.json(200, {"results": [{"status": 200, **ALLOWED} for _ in checks(request)]})
    else:
        reply.json(200, ALLOWED)


def grant(reply: Reply, request: ReceivedRequest) -> None:
    """Responds to an extension, or to every item of a batch request, with a successful result.

    A reservation gets the item's identifier as its id, or "r-1" if the item has no identifier.
    """
    if request.path.endswith("/extend"):
        return reply.json(200, {"expiresInMs": json.loads(request.body).get("ttlMs", 200)})
    (kind, items), *_ = json.loads(request.body).items()
    results = [{"status": 200, **ALLOWED, "state": "open"} for _ in items]
    if kind == "reservations":
        for item, result in zip(items, results, strict=True):
            result["reservation"] = item.get("identifier", "r-1")
    reply.json(200, {"results": results})


def list_items(node: FakeNode, kind: str) -> list[Any]:
    """Returns the items of every received batch of the given kind, e.g. "settlements"."""
    return [one for request in node.requests for one in json.loads(request.body).get(kind, ())]


def announcing(*members: FakeNode) -> Callable[[Reply, ReceivedRequest], None]:
    """Returns a handler that allows a check, and advertises ``members`` as the cluster's nodes."""
    headers = {"Tallykeep-Members": ",".join(one.endpoint for one in members)}
    return lambda reply, _: reply.json(200, {"results": [{"status": 200, **ALLOWED}]}, headers)


def checks(request: ReceivedRequest) -> list[Any]:
    """Returns the checks in a single or batch request."""
    body = json.loads(request.body)
    return list(body["checks"]) if "/check/batch" in request.path else [body]


@contextmanager
def fake_nodes(
    *handlers: Callable[[Reply, ReceivedRequest], None], tls: ssl.SSLContext | None = None
) -> Iterator[list[FakeNode]]:
    """Yields one fake node for each handler, and closes them on exit."""
    nodes = [FakeNode(handler, tls) for handler in handlers]
    try:
        yield nodes
    finally:
        for node in nodes:
            node.close()
