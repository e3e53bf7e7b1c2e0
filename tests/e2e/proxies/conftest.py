"""What all proxies stand in front of, and who asks them."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from examples import (
    CLUSTER,
    EXAMPLES,
    GUIDE,
    SOURCES,
    Answer,
    Proxy,
    Setup,
    ask,
    list_hosts,
    running,
)
from support.cluster import Cluster, running_cluster
from support.installed import InstalledCluster, installed_cluster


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
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def client() -> Callable[..., Answer]:
    """Asks from an address that no other test has, and so has a limit of its own."""
    return partial(ask, source=next(SOURCES))


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """Three nodes without TLS and tokens, which no proxy asks for decisions."""
    with running_cluster(3) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def installed() -> Iterator[InstalledCluster]:
    """Three nodes with Envoy's limits. A test that stops a node starts it again."""
    with installed_cluster(3) as cluster:
        imported = cluster.run("policy", "import", CLUSTER / "envoy/limits.yaml")
        assert f"```text\n{imported}\n```" in (GUIDE / "envoy.md").read_text()
        yield cluster


@pytest.fixture(scope="session")
def setup(installed: InstalledCluster, application: str) -> Setup:
    """The result of the steps in the manual."""
    pages = "".join((GUIDE / example.page).read_text() for example in EXAMPLES.values())
    (command,) = set(re.findall(r"`tallykeep (tokens create .*?)`", pages))
    return Setup(installed.ca, installed.run(*command.split()), list_hosts(installed), application)


@pytest.fixture(scope="session")
def proxies(setup: Setup) -> Iterator[dict[str, Proxy]]:
    """All proxies that are installed, with their files as shipped."""
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(running(one, setup))
            for name, one in EXAMPLES.items()
            if one.commands[0][0]
        }


@pytest.fixture(params=EXAMPLES)
def proxy(request: pytest.FixtureRequest, proxies: dict[str, Proxy]) -> Proxy:
    """Each proxy in turn."""
    return proxies.get(request.param) or pytest.skip("nginx is not installed (Debian: nginx)")


@pytest.fixture
def unused_login(installed: InstalledCluster) -> None:
    """Resets Envoy's limit for /login, which all clients share."""
    # A reset fails if there is no count.
    for command in ("charge --cost=1", "reset"):
        installed.run(*command.split(), "all", "--type", "web/path=%2Flogin")
