"""Each proxy, with its files as they stand."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from http.client import HTTPConnection

import pytest

from examples import GUIDE, SOURCES, Answer, Proxy, Setup, ask, running
from support.cluster import Cluster
from support.installed import InstalledCluster

Client = Callable[..., Answer]


def test_the_last_command_of_the_page_shows_the_count(
    proxy: Proxy, installed: InstalledCluster
) -> None:
    source = next(SOURCES)
    assert ask(proxy.address, source=source).status == 200
    command = (GUIDE / proxy.example.page).read_text().splitlines()[-2]
    command = command.replace("nginx", proxy.example.type).replace("192.0.2.1", source)
    assert re.search(r"/1m +1 ", installed.run(*command.split()[1:]))


def test_each_address_has_its_limit(proxy: Proxy, client: Client) -> None:
    example, address = proxy.example, proxy.address
    # The application's own refusal is passed on.
    answer = client(address, "/forbidden")
    assert (answer.status, answer.body) == (403, b"application:")
    for left in reversed(range(example.limit - 1)):
        # A node would repeat its answer to an Idempotency-Key, and anybody can forge an address.
        headers = {"Idempotency-Key": '"again"', "X-Forwarded-For": f"10.0.0.{left}"}
        headers["X-Request-Id"] = "00000000-0000-4000-8000-000000000000"
        answer = client(address, method="POST", headers=headers, body=b"hello")
        assert (answer.status, answer.body) == (200, b"application:hello")
        remaining = str(left) if example.shows_remaining else None
        assert answer.headers["X-RateLimit-Remaining"] == remaining
        assert "Retry-After" not in answer.headers
    for _ in "ab":
        answer = client(address)
        assert answer.status == 429
        assert re.fullmatch(example.refusal, answer.body)
        assert 0 < int(answer.headers["Retry-After"]) <= 60
        assert answer.headers["X-RateLimit-Limit"].startswith(str(example.limit))
        assert answer.headers["X-RateLimit-Remaining"] == "0"
        assert answer.headers["X-RateLimit-Reset"]


def test_pages_of_other_sites_can_read_a_denial(proxy: Proxy, client: Client) -> None:
    example, address = proxy.example, proxy.address
    page = {"Origin": "https://shop.example"}
    preflight = page | {"Access-Control-Request-Method": "PUT"}
    asked = [client(address, method="OPTIONS", headers=preflight).status for _ in range(101)]
    assert set(asked) == {200}
    # Without that header, OPTIONS is a method like others.
    asked = [client(address, method="OPTIONS", headers=page).status for _ in range(example.limit)]
    assert set(asked) == {200}
    refused = client(address, headers=page)
    assert refused.status == 429
    assert refused.headers["Access-Control-Allow-Origin"] == "https://shop.example"
    assert refused.headers["Access-Control-Allow-Credentials"] == "true"
    assert "retry-after" in refused.headers["Access-Control-Expose-Headers"].lower()
    assert "Access-Control-Allow-Origin" not in client(address).headers


def test_live_requests_arrive_at_once(proxy: Proxy, setup: Setup, cluster: Cluster) -> None:
    with running(proxy.example, replace(setup, application=cluster.hosts[0])) as front:
        connection = HTTPConnection(front.address, timeout=3, source_address=(next(SOURCES), 0))
        connection.request("GET", "/admin/tail")
        assert connection.getresponse().read(3) == b":\n\n"
        connection.close()


@pytest.mark.parametrize("proxy", ["traefik"], indirect=True)
def test_the_adapter_counts_the_last_address(proxy: Proxy) -> None:
    forwarded = {"X-Forwarded-For": '"},{, 10.9.8.7'}
    for left in "43210":
        answer = ask(proxy.adapter, "/any/path?query", headers=forwarded)
        assert (answer.status, answer.headers["X-RateLimit-Remaining"]) == (200, left)
    assert ask(proxy.adapter, headers={"X-Forwarded-For": "10.9.8.7"}).status == 429
    assert ask(proxy.adapter, headers={"X-Forwarded-For": "10.9.8.6"}).status == 200
