"""What all proxies stand in front of, and who asks them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count

import pytest

from examples import Answer, ask

sources = (f"127.0.1.{last}" for last in count(1))


class Application(BaseHTTPRequestHandler):
    """Answers every request with its body."""

    def do_GET(self) -> None:
        """Refuses one path by itself."""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(403 if self.path == "/forbidden" else 200)
        self.end_headers()
        self.wfile.write(b"application:" + body)

    do_POST = do_OPTIONS = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None:
        """Is quiet."""


@pytest.fixture(scope="session")
def application() -> Iterator[str]:
    """The address of an application."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Application) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def client() -> Callable[..., Answer]:
    """Asks from an address that no other test has, and so has a limit of its own."""
    return partial(ask, source=next(sources))
