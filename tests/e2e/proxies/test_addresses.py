"""Tests how nginx, Caddy and Traefik identify a client, even if it forges headers."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from ipaddress import IPv6Address
from itertools import product

import pytest

from examples import BEHIND_OUTER, EXAMPLES, OUTER, Response, Setup, running, send_request
from tallykeep_testing.installed import InstalledCluster


@pytest.fixture(scope="module", params=["nginx", "caddy", "traefik"])
def name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def address(name: str, setup: Setup) -> Iterator[str]:
    an_hour = ('"windowMs":60000', '"windowMs":3600000')
    with running(EXAMPLES[name], setup, an_hour, *BEHIND_OUTER[name]) as proxy:
        yield proxy.address


def test_proxy_counts_an_ipv6_network_as_one_client(
    name: str, address: str, installed: InstalledCluster
) -> None:
    def counted(identifier: str) -> int:
        limiter = f"{EXAMPLES[name].type}:{identifier}"
        shown = installed.run("objects", "limiter", "--binding=RATE_LIMITER", "--json", limiter)
        return json.loads(shown)["limits"][0]["count"]

    def status(client: str) -> int:
        return send_request(
            address, headers={"X-Forwarded-For": f"9.9.9.9, {client}"}, source=OUTER
        ).status

    # IPv6 notation shortens a run of zeros to `::`. Vary where the zeros are, to test each form.
    for rest in product(["0", "db8"], repeat=3):
        network = ":".join(["2a00", *rest])
        hosts = [":".join(groups) for groups in product(["0", "f"], repeat=4)]
        statuses = [status(str(IPv6Address(f"{network}:{host}"))) for host in hosts]
        assert statuses == [200] * 5 + [429] * 11, network
        assert status(IPv6Address(f"{network}::1").exploded.upper()) == 429
        assert counted(f"{network}::/64") == 5
    for client in ("1.2.3.4", "::ffff:1.2.3.4", "::ffff:102:304", "::ffff:1.2.3.5"):
        assert status(client) == 200
    assert (counted("1.2.3.4"), counted("1.2.3.5")) == (3, 1)


def test_crafted_paths_and_headers_cannot_bypass_the_proxy_limit(
    address: str, client: Callable[..., Response]
) -> None:
    assert [client(address).status for _ in range(6)] == [200] * 5 + [429]
    paths = ["/?a", "/?cost=0", "/?%zz", '/?"{', "//", "/a/../b", "/%2e", "/_tallykeep", "/check"]
    paths += ["/?binding=other"]
    paths += [f"/?{'a' * length}" for length in (7_000, 70_000, 700_000)]
    forged = ("X-Forwarded-For", "X-Real-IP", "Forwarded", "X-Client-Network")
    headers = [{name: value} for name in forged for value in ("8.8.8.8", '"', "")]
    headers += [{"Connection": name} for name in forged]
    headers += [{"Connection": "Upgrade", "Upgrade": "websocket"}, {"Expect": "nothing"}]
    headers += [{"Host": "other"}, {"Origin": "a" * 7_000}, {"Content-Encoding": "gzip"}]
    headers += [{"Access-Control-Request-Method": "GET"}]
    for request in [*({"path": one} for one in paths), *({"headers": one} for one in headers)]:
        try:
            assert b"application:" not in client(address, **request).body, str(request)[:80]
        except ConnectionError:
            pass  # The proxy does not read a request that is too long.
    assert client(address).status == 429
