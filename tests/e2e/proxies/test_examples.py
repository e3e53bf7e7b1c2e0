"""Tests each proxy with its unmodified example configuration."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace
from http.client import HTTPConnection

import pytest

from examples import SOURCES, Proxy, Response, Setup, running, send_request
from tallykeep_testing.cluster import Cluster
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.manual import find_command

Client = Callable[..., Response]


def test_command_in_the_proxy_guide_shows_the_request_count(
    proxy: Proxy, installed: InstalledCluster
) -> None:
    source = next(SOURCES)
    assert send_request(proxy.address, source=source).status == 200
    command = find_command(f"guide/{proxy.example.section}", "objects limiter").replace("\\\n", "")
    command = command.replace("nginx", proxy.example.type).replace("192.0.2.1", source)
    assert re.search(r"/1m +1 ", installed.run(*command.split()[1:]))


def test_proxy_enforces_the_limit_per_client_address(proxy: Proxy, client: Client) -> None:
    example, address = proxy.example, proxy.address
    # The application's own 403 reaches the client.
    response = client(address, "/forbidden")
    assert (response.status, response.body) == (403, b"application:")
    for left in reversed(range(example.limit - 1)):
        # The proxy must ignore these headers. Otherwise a client could evade the limit by reusing
        # an idempotency key or by forging its address.
        headers = {"Idempotency-Key": '"again"', "X-Forwarded-For": f"10.0.0.{left}"}
        headers["X-Request-Id"] = "00000000-0000-4000-8000-000000000000"
        response = client(address, method="POST", headers=headers, body=b"hello")
        assert (response.status, response.body) == (200, b"application:hello")
        remaining = str(left) if example.shows_remaining else None
        assert response.headers["X-RateLimit-Remaining"] == remaining
        assert "Retry-After" not in response.headers
    for _ in "ab":
        response = client(address)
        assert response.status == 429
        assert re.fullmatch(example.denial_body, response.body)
        assert 0 < int(response.headers["Retry-After"]) <= 60
        assert response.headers["X-RateLimit-Limit"].startswith(str(example.limit))
        assert response.headers["X-RateLimit-Remaining"] == "0"
        assert response.headers["X-RateLimit-Reset"]


def test_proxy_tells_the_application_the_real_address_despite_a_forged_header(proxy: Proxy) -> None:
    source = next(SOURCES)
    response = send_request(proxy.address, headers={"X-Forwarded-For": "9.9.9.9"}, source=source)
    assert response.headers["X-Visitor"].split(",")[-1].strip() == source


def test_proxy_adds_cors_headers_to_429_responses_and_does_not_limit_preflight_requests(
    proxy: Proxy, client: Client
) -> None:
    example, address = proxy.example, proxy.address
    page = {"Origin": "https://shop.example"}
    preflight = page | {"Access-Control-Request-Method": "PUT"}
    statuses = [client(address, method="OPTIONS", headers=preflight).status for _ in range(101)]
    assert set(statuses) == {200}
    # An OPTIONS request that is not a preflight counts against the limit.
    statuses = [
        client(address, method="OPTIONS", headers=page).status for _ in range(example.limit)
    ]
    assert set(statuses) == {200}
    denied = client(address, headers=page)
    assert denied.status == 429
    assert denied.headers["Access-Control-Allow-Origin"] == "https://shop.example"
    assert denied.headers["Access-Control-Allow-Credentials"] == "true"
    assert "retry-after" in denied.headers["Access-Control-Expose-Headers"].lower()
    assert "Access-Control-Allow-Origin" not in client(address).headers


def test_proxy_does_not_buffer_event_streams(proxy: Proxy, setup: Setup, cluster: Cluster) -> None:
    with running(proxy.example, replace(setup, application=cluster.hosts[0])) as front:
        connection = HTTPConnection(front.address, timeout=3, source_address=(next(SOURCES), 0))
        connection.request("GET", "/admin/tail")
        assert connection.getresponse().read(3) == b":\n\n"
        connection.close()


@pytest.mark.parametrize("proxy", ["traefik"], indirect=True)
def test_traefik_adapter_identifies_the_client_by_the_last_forwarded_address(proxy: Proxy) -> None:
    forwarded = {"X-Forwarded-For": '"},{, 10.9.8.7'}
    for left in "43210":
        response = send_request(proxy.adapter, "/any/path?query", headers=forwarded)
        assert (response.status, response.headers["X-RateLimit-Remaining"]) == (200, left)
    assert send_request(proxy.adapter, headers={"X-Forwarded-For": "10.9.8.7"}).status == 429
    assert send_request(proxy.adapter, headers={"X-Forwarded-For": "10.9.8.6"}).status == 200


@pytest.mark.parametrize("proxy", ["caddy", "traefik"], indirect=True)
def test_denial_under_a_policy_reveals_neither_its_reason_nor_its_limits(
    proxy: Proxy, setup: Setup, installed: InstalledCluster, client: Client
) -> None:
    installed.run("policy", "put", "prepaid", "calls=0/month,metered")
    use_policy = (r'"type":"\w+","config":\\?\{.*?\}', '"type":"prepaid"')
    with running(proxy.example, setup, use_policy) as front:
        denied = client(front.address)
    assert denied.status == 429
    assert list(json.loads(denied.body)) == ["allowed", "remaining", "resetTime", "balance"]
