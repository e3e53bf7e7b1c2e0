"""Fixtures: the upstream application, the clusters, the proxies and their clients."""

from __future__ import annotations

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
    Proxy,
    Response,
    Setup,
    list_hosts,
    running,
    send_request,
)
from tallykeep_testing.cluster import Cluster, running_cluster
from tallykeep_testing.installed import InstalledCluster, installed_cluster
from tallykeep_testing.markdown import code_blocks, code_spans


class Application(BaseHTTPRequestHandler):
    """An upstream application that echoes each request's body and X-Forwarded-For.

    A request for /tokens/N reports the cost N in the header X-Tokens."""

    def do_GET(self) -> None:
        """Responds with 403 for /forbidden, and with 200 otherwise."""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(403 if self.path == "/forbidden" else 200)
        self.send_header("X-Visitor", self.headers.get("X-Forwarded-For", ""))
        if self.path.startswith("/tokens/"):
            self.send_header("X-Tokens", self.path.removeprefix("/tokens/"))
        self.end_headers()
        self.wfile.write(b"application:" + body)

    do_POST = do_OPTIONS = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None:
        """Suppresses the access log."""


@pytest.fixture(scope="session")
def application() -> Iterator[str]:
    """Starts the upstream application, and yields its address."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Application) as server:
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def client() -> Callable[..., Response]:
    """Returns `send_request` with a unique source IP, so each test has its own rate limit."""
    return partial(send_request, source=next(SOURCES))


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """Yields a three-node cluster without TLS or API tokens."""
    with running_cluster(3) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def installed() -> Iterator[InstalledCluster]:
    """Yields three nodes with the rate limits from cluster/envoy/limits.yaml.

    All tests share this cluster, so a test that stops a node must restart it."""
    with installed_cluster(3) as cluster:
        imported = cluster.run("policy", "import", CLUSTER / "envoy/limits.yaml")
        assert f"{imported}\n" in code_blocks((GUIDE / "proxies.md").read_text(), "text")
        yield cluster


@pytest.fixture(scope="session")
def setup(installed: InstalledCluster, application: str) -> Setup:
    """Creates an API token as the manual describes, and returns the proxies' settings."""
    pages = (GUIDE / "proxies.md").read_text()
    (command,) = set(code_spans(pages, "tallykeep tokens create "))
    return Setup(
        installed.ca, installed.run(*command.split()[1:]), list_hosts(installed), application
    )


@pytest.fixture(scope="session")
def proxies(setup: Setup) -> Iterator[dict[str, Proxy]]:
    """Starts every installed proxy with its example configuration from cluster/."""
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(running(one, setup))
            for name, one in EXAMPLES.items()
            if one.commands[0][0]
        }


@pytest.fixture(params=EXAMPLES)
def proxy(request: pytest.FixtureRequest, proxies: dict[str, Proxy]) -> Proxy:
    """Runs the test once with each proxy."""
    return proxies.get(request.param) or pytest.skip("nginx is not installed (Debian: nginx)")
