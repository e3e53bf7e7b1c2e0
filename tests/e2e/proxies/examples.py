"""Starts proxies with the example configurations in cluster/, as the manual describes."""

from __future__ import annotations

import os
import re
import struct
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from email.message import Message
from http.client import HTTPConnection
from ipaddress import IPv4Network
from pathlib import Path
from socket import SO_LINGER, SOL_SOCKET
from tempfile import TemporaryDirectory

import pytest

from tallykeep_testing import ROOT
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.markdown import code_spans
from tallykeep_testing.ports import free_ports
from tallykeep_testing.wait import wait_for

CLUSTER = ROOT / "cluster"
GUIDE = ROOT / "docs/guide"
# Generates unused loopback addresses for clients. The proxies limit requests per client address, so
# each new address starts with a full allowance.
SOURCES = map(str, IPv4Network("127.0.128.0/17").hosts())

ENVOY_OPTIONS = ("--disable-hot-restart", "--concurrency", "1", "--file-flush-interval-msec", "50")
NGINX = (os.environ.get("NGINX", ""), "-p", ".", "-c", "nginx.conf")
FILE_LIMIT, CONNECTION_LIMIT = code_spans((GUIDE / "proxies.md").read_text(), "worker_")
# Stands in for a distribution's nginx.conf, with all paths inside the test's directory.
NGINX_CONF = f"""
daemon off; master_process off; pid nginx.pid; error_log stderr notice;
{FILE_LIMIT}
events {{ {CONNECTION_LIMIT} }}
http {{
    access_log off;
    client_body_temp_path 1; proxy_temp_path 2;
    fastcgi_temp_path 3; uwsgi_temp_path 4; scgi_temp_path 5;
    include cluster/nginx/tallykeep.conf;
}}
"""


@dataclass(frozen=True)
class Example:
    """The commands that start a proxy, and the expected behaviour of its example configuration."""

    commands: Sequence[Sequence[str]]
    port: int
    # The body of the proxy's 429 response.
    denial_body: bytes
    # The manual's replacement in the configuration that allows requests while the cluster is down.
    fail_open: tuple[str, str]
    # The `type` field of the rate limit checks that the proxy sends.
    type: str
    section: str = "proxies.md"
    limit: int = 5
    # Whether the proxy adds X-RateLimit-* headers to allowed responses as well as to denials.
    shows_remaining: bool = True


EXAMPLES = {
    "nginx": Example(
        commands=[NGINX],
        port=8080,
        denial_body=rb'{"error":"Too Many Requests"}',
        fail_open=("return 503;", "return 204;"),
        type="nginx",
    ),
    "caddy": Example(
        commands=[("caddy", "run", "--config", "cluster/caddy/Caddyfile")],
        port=8080,
        denial_body=rb'{"allowed":false,.+}',
        fail_open=("status 2xx", "status 2xx 5xx"),
        type="caddy",
    ),
    "traefik": Example(
        commands=[NGINX, ("traefik", "--configFile=cluster/traefik/traefik.yaml")],
        port=8088,
        denial_body=rb'{"allowed":false,.+}',
        fail_open=("return 503;", "return 204;"),
        type="proxy",
        shows_remaining=False,
    ),
    "envoy": Example(
        commands=[("envoy", "-c", "cluster/envoy/envoy.yaml", *ENVOY_OPTIONS)],
        port=8088,
        denial_body=b"",
        fail_open=("failure_mode_deny: true", "failure_mode_deny: false"),
        type="web/masked_remote_address",
        section="proxies.md#envoy",
        limit=100,
    ),
}

# The address of a simulated load balancer. The proxy trusts X-Forwarded-For in requests from this
# address (docs/guide/proxies.md). The tests use that header to simulate IPv6 clients, because
# loopback has only one IPv6 address.
OUTER = "127.0.2.1"
CADDY_SERVERS = f"servers {{\ntrusted_proxies static {OUTER}\ntrusted_proxies_strict\n}}"
BEHIND_OUTER = {
    "nginx": [
        ("listen 8080;", f"listen 8080; set_real_ip_from {OUTER}; real_ip_header X-Forwarded-For;")
    ],
    "caddy": [(":8080 {", f"{{\n{CADDY_SERVERS}\n}}\n:8080 {{")],
    "traefik": [
        ('":8088"', f'":8088"\n    forwardedHeaders: {{ trustedIPs: [{OUTER}] }}'),
        ("trustForwardHeader: false", "trustForwardHeader: true"),
        ("depth: 0", "depth: 1"),
        ("set_real_ip_from", f"real_ip_recursive on; set_real_ip_from {OUTER}; set_real_ip_from"),
    ],
    "envoy": [("( +)use_remote_address: true", r"\g<0>\n\1xff_num_trusted_hops: 1")],
}


@dataclass(frozen=True)
class Response:
    """An HTTP response from a proxy."""

    status: int
    headers: Message
    body: bytes


def send_request(
    address: str,
    path: str = "/",
    method: str = "GET",
    headers: Mapping[str, str] | None = None,
    body: bytes | None = None,
    source: str = "127.0.0.1",
) -> Response:
    """Sends a request from ``source``, which can be any address of this machine."""
    connection = HTTPConnection(address, timeout=20, source_address=(source, 0))
    connection.connect()
    # Close without TIME_WAIT, so that the source port is released immediately.
    connection.sock.setsockopt(SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0))
    try:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read())
    finally:
        connection.close()


def list_hosts(cluster: InstalledCluster) -> list[str]:
    """Returns the host and port of each node."""
    return [endpoint.removeprefix("https://") for endpoint in cluster.endpoints]


@dataclass(frozen=True)
class Setup:
    """The values that a user must fill into the example configurations."""

    ca: Path
    token: str
    nodes: Sequence[str]
    application: str

    def fill_in(self, text: str) -> str:
        """Replaces the placeholders in `text` with the real CA path, token and node addresses."""
        for id, node in enumerate(self.nodes, 1):
            host, port = node.split(":")
            text = re.sub(rf"10\.0\.0\.{id}(\D+)7001", rf"{host}\g<1>{port}", text)
        text = text.replace("/etc/ssl/tallykeep-ca.crt", str(self.ca))
        return text.replace("YOUR_TOKEN", self.token)


@dataclass(frozen=True)
class Proxy:
    """A running proxy."""

    example: Example
    address: str
    # The address of the proxy's internal endpoint that forwards rate limit checks to tallykeep
    # (port 8079 in the examples).
    adapter: str
    log: Path


@contextmanager
def running(example: Example, setup: Setup, *changes: tuple[str, str]) -> Iterator[Proxy]:
    """Runs a proxy on free ports, after applying `changes` to its example configuration.

    Each change is a regular expression and its replacement."""
    if NGINX in example.commands and not NGINX[0]:
        pytest.skip("nginx is not installed (Debian: nginx)")
    front, other_front, adapter = (f"127.0.0.1:{port}" for port in free_ports(3))
    addresses = {8080: front, 8088: other_front, 8079: adapter, 9000: setup.application}

    def actual(port: re.Match[str]) -> str:
        return addresses.get(int(port[0]), port[0]).rpartition(":")[2]

    def apply_changes(text: str) -> str:
        for change in changes:
            text = re.sub(*change, text)
        return text

    with TemporaryDirectory(prefix="tallykeep-proxy-") as folder:
        log = Path(folder, "log")
        Path(folder, "nginx.conf").write_text(apply_changes(NGINX_CONF))
        for name in EXAMPLES:
            Path(folder, "cluster", name).mkdir(parents=True)
            for file in (CLUSTER / name).iterdir():
                text = apply_changes(file.read_text())
                text = setup.fill_in(re.sub(r"\b\d{4}\b", actual, text))
                text = text.replace("/var/log/nginx/tallykeep.log", str(log))
                Path(folder, "cluster", name, file.name).write_text(text)
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {"PATH": path, "HOME": folder, "CADDY_ADMIN": f"unix/{folder}/admin"}
        processes: list[subprocess.Popen[bytes]] = []

        def is_ready() -> bool:
            if any(process.poll() is not None for process in processes):
                pytest.fail(log.read_text()[-4000:])
            if example is not EXAMPLES["envoy"]:
                send_request(adapter)
            # Traefik responds with a 404 until it has read its routes.
            return send_request(addresses[example.port], "/healthz").status != 404

        try:
            for command in example.commands:
                with log.open("ab") as output:
                    process = subprocess.Popen(
                        command, cwd=folder, env=environment, stdout=output, stderr=output
                    )
                processes.append(process)
            wait_for(f"{command[0]} responds", is_ready)
            yield Proxy(example, addresses[example.port], adapter, log)
        finally:
            for process in processes:
                process.kill()
                process.wait()
