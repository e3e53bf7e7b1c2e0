"""Small HTTP servers that fail in chosen ways."""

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

# An answer of POST /check.
ALLOWED = {"allowed": True, "remaining": 95, "resetTime": 1634567890000}


@dataclass(frozen=True)
class Asked:
    """What a node was asked. Headers have names in lower case."""

    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def key(self) -> str | None:
        """Its ``Idempotency-Key``."""
        return self.headers.get("idempotency-key")


class Reply(BaseHTTPRequestHandler):
    """How a node answers."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FakeServer

    def json(self, status: int, value: object, headers: Mapping[str, str] | None = None) -> None:
        """Answers with JSON."""
        self.whole(status, json.dumps(value).encode(), headers)

    def problem(self, status: int, code: str, headers: Mapping[str, str] | None = None) -> None:
        """Answers with tallykeep's form of an error (RFC 9457)."""
        title = HTTPStatus(status).phrase
        members = {"title": title, "status": status, "detail": f"detail of {code}", "code": code}
        self.json(status, {"type": "about:blank", **members, "error": title}, headers)

    def whole(self, status: int, body: bytes, headers: Mapping[str, str] | None = None) -> None:
        """Answers with these bytes."""
        self.head(status, {"Content-Length": str(len(body)), **(headers or {})})
        self.wfile.write(body)

    def head(self, status: int, headers: Mapping[str, str]) -> None:
        """Sends the beginning of an answer."""
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def chunk(self, data: bytes) -> None:
        """Sends a part of a body of ``Transfer-Encoding: chunked``; the empty one is the end."""
        self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))

    def drop(self) -> None:
        """Breaks the connection off."""
        self.close_connection = True
        self.connection.shutdown(socket.SHUT_RDWR)

    def hang(self) -> None:
        """Gives no answer for as long as the server runs."""
        self.close_connection = True
        self.server.ended.wait(60)

    def log_message(self, format: str, *args: Any) -> None:
        """Is silent."""

    def do_POST(self) -> None:
        """Remembers what was asked, and answers."""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        asked = Asked(self.command, self.path, headers, body)
        self.server.node.requests.append(asked)
        self.server.node.answer(self, asked)

    do_GET = do_POST  # noqa: N815


class FakeServer(ThreadingHTTPServer):
    """Counts connections, and has no complaint about those that break off."""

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
        """Begins a connection."""
        self.connections.append(request)
        super().process_request(request, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A client that went away is none."""


class FakeNode:
    """A node that answers as ``answer`` says, and remembers what it was asked."""

    def __init__(
        self, answer: Callable[[Reply, Asked], None], tls: ssl.SSLContext | None = None
    ) -> None:
        self.answer = answer
        self.requests: list[Asked] = []
        self._server = FakeServer(self, tls)
        scheme = "http" if tls is None else "https"
        self.endpoint = f"{scheme}://127.0.0.1:{self._server.server_address[1]}"
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.01}
        )
        self._thread.start()

    @property
    def connection_count(self) -> int:
        """How many connections there were."""
        return len(self._server.connections)

    @property
    def is_connected(self) -> bool:
        """Whether a connection is still open."""
        return any(one.fileno() >= 0 for one in self._server.connections)

    def close(self) -> None:
        """Ends the server and its connections."""
        self._server.ended.set()
        self._server.shutdown()
        self._thread.join()
        for connection in self._server.connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self._server.server_close()


def allow(reply: Reply, asked: Asked) -> None:
    """Allows a check, or each of a batch."""
    if "/check/batch" in asked.path:
        reply.json(200, {"results": [{"status": 200, **ALLOWED} for _ in checks(asked)]})
    else:
        reply.json(200, ALLOWED)


def grant(reply: Reply, asked: Asked) -> None:
    """Accepts each item of any batch. A reservation's id is its identifier, or else "r-1"."""
    ((kind, items),) = json.loads(asked.body).items()
    results = [{"status": 200, **ALLOWED, "state": "open"} for _ in items]
    if kind == "reservations":
        for item, result in zip(items, results, strict=True):
            result["reservation"] = item.get("identifier", "r-1")
    reply.json(200, {"results": results})


def list_items(node: FakeNode, kind: str) -> list[Any]:
    """The items of all batches of a kind, such as "settlements", that a node has received."""
    return [one for asked in node.requests for one in json.loads(asked.body).get(kind, ())]


def announcing(*members: FakeNode) -> Callable[[Reply, Asked], None]:
    """Allows a batch of one check, and lists the cluster's members."""
    headers = {"Tallykeep-Members": ",".join(one.endpoint for one in members)}
    return lambda reply, _: reply.json(200, {"results": [{"status": 200, **ALLOWED}]}, headers)


def checks(asked: Asked) -> list[Any]:
    """The checks that a request has."""
    body = json.loads(asked.body)
    return list(body["checks"]) if "/check/batch" in asked.path else [body]


@contextmanager
def fake_nodes(
    *answers: Callable[[Reply, Asked], None], tls: ssl.SSLContext | None = None
) -> Iterator[list[FakeNode]]:
    """Nodes that are closed at the end."""
    nodes = [FakeNode(answer, tls) for answer in answers]
    try:
        yield nodes
    finally:
        for node in nodes:
            node.close()
