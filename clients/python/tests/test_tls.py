"""Endpoints with TLS, and certificates of ``tallykeep certs``."""

from __future__ import annotations

import ssl
import subprocess
from pathlib import Path

import pytest

from conftest import Connect, Nodes
from support.cluster import BINARY
from support.fake import allow, announcing
from test_fork import run

LIMIT = {"requests": 1, "window_ms": 1}


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with ``ca.crt``, ``node1.crt`` and ``node1.key``."""
    folder = tmp_path_factory.mktemp("certs")
    options = ["--cluster", "python", "--node", "1=127.0.0.1", str(folder)]
    subprocess.run([BINARY, "certs", "init", *options], check=True, capture_output=True)
    return folder


@pytest.fixture
def server(certificates: Path) -> ssl.SSLContext:
    """What a node speaks TLS with."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "node1.crt", certificates / "node1.key")
    return context


def test_a_node_is_known_by_its_certificate(
    connect: Connect, nodes: Nodes, certificates: Path, server: ssl.SSLContext
) -> None:
    (node,) = nodes(allow, tls=server)
    trusted = ssl.create_default_context(cafile=str(certificates / "ca.crt"))
    client = connect([node.endpoint], ssl_context=trusted)
    assert [client.check("a", **LIMIT).allowed for _ in range(5)] == [True] * 5
    assert node.connection_count == 1


def test_a_client_learns_no_member_without_tls(
    connect: Connect, nodes: Nodes, certificates: Path, server: ssl.SSLContext
) -> None:
    (plain,) = nodes(allow)
    (proxy,) = nodes(announcing(plain), tls=server)
    trusted = ssl.create_default_context(cafile=str(certificates / "ca.crt"))
    client = connect([proxy.endpoint], ssl_context=trusted)
    assert client.check("a", **LIMIT).counted
    proxy.close()
    assert not client.check("a", **LIMIT).counted
    assert plain.connection_count == 0


def test_a_child_leaves_its_parents_tls_connections_alone(
    nodes: Nodes, certificates: Path, server: ssl.SSLContext, tmp_path: Path
) -> None:
    program = """
    import ssl
    client = Client(sys.argv[1:2], ssl_context=ssl.create_default_context(cafile=sys.argv[2]))
    def check():
        assert client.check("a", requests=1, window_ms=1).allowed
    check()
    # Often, for a child may find a lock of OpenSSL locked.
    for _ in range(10):
        ended([forked(lambda: (check(), client.close()) and 0) for _ in range(3)])
    check()
    """
    (node,) = nodes(allow, tls=server)
    run(tmp_path, program, node.endpoint, str(certificates / "ca.crt"))
    assert (len(node.requests), node.connection_count) == (32, 31)
