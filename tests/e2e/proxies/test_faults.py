"""Tests each proxy when it is misconfigured, when one node fails, and when all nodes are down."""

from __future__ import annotations

import json
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP, Signals

import pytest

from examples import EXAMPLES, GUIDE, NGINX, SOURCES, Proxy, Response, Setup, running, send_request
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import free_ports
from tallykeep_testing.wait import wait_for

Client = Callable[..., Response]

WITHOUT_TLS = [
    ("https://tallykeep", "http://tallykeep"),
    (r"\ttls_.*", ""),
    (r" {6}transport_socket:\n( {8}.*\n)+", ""),
]
# Maps each configuration mistake to the errors that nginx, Caddy and Envoy log, in that order.
CAUSES = {
    "plain": ("status 400", "status 400", "protocol_error"),
    "token": ("status 401", "status 401", "Unauthenticated"),
    "scope": ("status 403", "status 403", "PermissionDenied"),
    "ca": ("upstream SSL certificate verify error", "status 495", "CERTIFICATE_VERIFY_FAILED"),
}
# A Caddyfile for two relays that forward requests to a node. The `good` relay returns the node's
# response. The `bad` relay returns a 500, even though the node has counted the request.
RELAYS = """
{
    auto_https off
}
(relay) {
    log
    tls %(folder)s/node.crt %(folder)s/node.key
    respond /readyz 200
    reverse_proxy 10.0.0.1:7001 {
        transport http {
            tls_trust_pool file /etc/ssl/tallykeep-ca.crt
        }
        {block}
    }
}
:%(good)d {
    import relay {
        flush_interval -1
    }
}
:%(bad)d {
    import relay {
        handle_response {
            respond 500
        }
    }
}
:8080, :8079 {
}
"""


def create_certificate(folder: Path, *options: object) -> Path:
    """Writes node.crt and node.key. Without options, the certificate is self-signed."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test"
    command += " -addext subjectAltName=DNS:tallykeep.internal -keyout node.key -out node.crt"
    subprocess.run([*command.split(), *map(str, options)], cwd=folder, check=True)
    return folder / "node.crt"


def assert_exact(proxy: Proxy) -> None:
    """Sends more requests than the limit allows, and asserts that exactly `limit` succeed."""
    source, limit = next(SOURCES), proxy.example.limit
    with ThreadPoolExecutor(16) as pool:
        responses = pool.map(
            lambda _: send_request(proxy.address, source=source), range(limit + 11)
        )
        statuses = Counter(response.status for response in responses)
    assert statuses == {200: limit, 429: 11}, proxy.log.read_text()[-1000:]


@pytest.mark.parametrize("mistake", CAUSES)
def test_proxy_logs_the_cause_of_a_configuration_error(
    proxy: Proxy, mistake: str, setup: Setup, installed: InstalledCluster, tmp_path: Path
) -> None:
    example = proxy.example
    if mistake == "token":
        setup = replace(setup, token="YOUR_TOKEN")
    elif mistake == "scope":
        setup = replace(setup, token=installed.create_token("log"))
    elif mistake == "ca":
        setup = replace(setup, ca=create_certificate(tmp_path))
    nginx, caddy, envoy = CAUSES[mistake]
    uses_nginx = NGINX in example.commands
    cause = nginx if uses_nginx else caddy if example is EXAMPLES["caddy"] else envoy
    assert f"`{cause}`" in (GUIDE / "proxies.md").read_text()
    with running(example, setup, *(WITHOUT_TLS if mistake == "plain" else [])) as wrong:
        # nginx treats an untrusted certificate as an outage.
        expected = [503 if uses_nginx and mistake == "ca" else 500] * 6
        source = next(SOURCES)
        assert [send_request(wrong.address, source=source).status for _ in range(6)] == expected
        wait_for(f"the log contains {cause}", lambda: cause in wrong.log.read_text())


@pytest.fixture(scope="module")
def relays(
    installed: InstalledCluster, setup: Setup, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[str, str, Path]]:
    """Runs Caddy with `RELAYS`. Yields (good relay's address, bad relay's address, log path)."""
    folder = tmp_path_factory.mktemp("relays")
    create_certificate(folder, "-CA", installed.ca, "-CAkey", installed.folder / "1/etc/ca.key")
    good, bad = free_ports(2)
    config = RELAYS % {"folder": folder, "good": good, "bad": bad}
    with running(EXAMPLES["caddy"], setup, (r"(?s).+", config)) as caddy:
        yield f"localhost:{good}", f"localhost:{bad}", caddy.log


def test_a_check_that_is_resent_after_a_5xx_counts_once(
    proxy: Proxy, setup: Setup, relays: tuple[str, str, Path]
) -> None:
    _, bad, log = relays
    start = len(log.read_text())
    with running(proxy.example, replace(setup, nodes=[bad, *setup.nodes[1:]])) as front:
        assert_exact(front)
        assert_exact(front)
    assert '"status":500' in log.read_text()[start:]


def test_proxy_reuses_connections_to_nodes(
    proxy: Proxy, setup: Setup, relays: tuple[str, str, Path], client: Client
) -> None:
    good, _, log = relays
    start = len(log.read_text())
    with running(proxy.example, replace(setup, nodes=[good] * 3)) as front:
        assert {client(front.address).status for _ in range(20)} <= {200, 429}
    lines = [line for line in log.read_text()[start:].split("\n")[:-1] if '"POST"' in line]
    assert 0 < len({json.loads(line)["request"]["remote_port"] for line in lines}) <= 4


@pytest.mark.parametrize(
    ("role", "signal"), [("follower", SIGSTOP), ("leader", SIGSTOP), ("leader", SIGKILL)]
)
def test_proxies_allow_exactly_the_limit_while_one_node_is_paused_or_killed(
    proxies: dict[str, Proxy], installed: InstalledCluster, role: str, signal: Signals
) -> None:
    leader = installed.leader()
    node = leader if role == "leader" else leader % 3 + 1
    try:
        with ThreadPoolExecutor(2 * len(proxies)) as pool:
            in_flight = pool.map(assert_exact, proxies.values())
            installed.signal(node, signal)
            list(pool.map(assert_exact, proxies.values()))
            list(in_flight)
    finally:
        if signal == SIGKILL:
            installed.start(node)
        else:
            installed.signal(node, SIGCONT)
            installed.run("status", "--wait-ready", "60s")


@pytest.mark.parametrize("proxy", ["nginx", "caddy", "traefik"], indirect=True)
def test_proxy_with_its_own_limit_does_not_bypass_a_metered_policy(
    proxy: Proxy, setup: Setup, installed: InstalledCluster, client: Client
) -> None:
    installed.run("policy", "put", "sold", "calls=3/month,metered")
    with running(proxy.example, setup, (r'"type":"\w+"', '"type":"sold"')) as front:
        assert client(front.address).status == 500
        wait_for("the cause is logged", lambda: "status 400" in front.log.read_text())


def test_proxy_forwards_requests_during_a_cluster_outage_only_if_set_to_fail_open(
    proxies: dict[str, Proxy], installed: InstalledCluster, setup: Setup, client: Client
) -> None:
    def is_forwarded(proxy: Proxy) -> bool:
        response = client(proxy.address)
        if response.status == 200:
            assert response.body == b"application:"
            assert "X-RateLimit-Limit" not in response.headers
            return True
        assert response.status >= 500
        assert b"application:" not in response.body
        if proxy.example is not EXAMPLES["envoy"]:
            assert (response.status, response.headers["Retry-After"]) == (503, "1")
        return False

    for node in installed.ids:
        installed.signal(node, SIGKILL)
    try:
        for proxy in proxies.values():
            assert not is_forwarded(proxy), proxy.example.type
            assert f"`{proxy.example.fail_open[1]}`" in (GUIDE / "proxies.md").read_text()
            with running(proxy.example, setup, proxy.example.fail_open) as changed:
                assert is_forwarded(changed)
    finally:
        installed.start(*installed.ids)
    for proxy in proxies.values():
        wait_for(
            "the cluster's limit applies again",
            lambda p=proxy: client(p.address).headers["X-RateLimit-Remaining"] == "0",
        )
