"""Each proxy, with its files as they stand. Of the three nodes in them, one runs."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator
from http.client import HTTPConnection

import pytest

from examples import CLUSTER, EXAMPLES, Answer, Example, ask, running
from support.cluster import BINARY, Cluster, running_cluster
from support.ports import free_ports
from support.wait import wait_for

Client = Callable[..., Answer]


@pytest.fixture(scope="module")
def node() -> Iterator[Cluster]:
    """A node, with Envoy's limits."""
    with running_cluster(1) as cluster:
        limits = str(CLUSTER / "envoy/limits.yaml")
        subprocess.run(
            [BINARY, "policy", "import", limits, "--endpoint", cluster.endpoints[0]], check=True
        )
        yield cluster


@pytest.fixture(scope="module", params=EXAMPLES)
def example(request: pytest.FixtureRequest) -> Example:
    """Each proxy in turn."""
    return EXAMPLES[request.param]


@pytest.fixture(scope="module")
def nodes(node: Cluster) -> list[str]:
    """The addresses of three nodes, of which the second runs."""
    first, third = free_ports(2)
    return [f"127.0.0.1:{first}", node.hosts[0], f"127.0.0.1:{third}"]


@pytest.fixture(scope="module")
def ports(example: Example, nodes: list[str], application: str) -> Iterator[dict[int, str]]:
    with running(example, nodes, application) as ports:
        yield ports


def test_each_address_has_its_limit(
    example: Example, ports: dict[int, str], client: Client
) -> None:
    address = ports[example.port]
    # The application's own refusal is passed on.
    answer = client(address, "/forbidden")
    assert (answer.status, answer.body) == (403, b"application:")
    for left in reversed(range(example.limit - 1)):
        # A node would repeat its answer to an Idempotency-Key, and anybody can forge an address.
        headers = {"Idempotency-Key": '"again"', "X-Forwarded-For": f"10.0.0.{left}"}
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


def test_pages_of_other_sites_can_read_a_refusal(
    example: Example, ports: dict[int, str], client: Client
) -> None:
    address = ports[example.port]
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


def test_live_requests_arrive_at_once(example: Example, nodes: list[str], node: Cluster) -> None:
    with running(example, nodes, node.hosts[0]) as ports:
        connection = HTTPConnection(ports[example.port], timeout=3)
        connection.request("GET", "/admin/tail")
        assert connection.getresponse().read(3) == b":\n\n"
        connection.close()


def test_it_goes_on_without_nodes_and_with_them_again(
    example: Example,
    node: Cluster,
    nodes: list[str],
    application: str,
    ports: dict[int, str],
    client: Client,
) -> None:
    def lets_through(address: str) -> bool:
        answer = client(address)
        if answer.status == 200:
            assert answer.body == b"application:"
            assert "X-RateLimit-Limit" not in answer.headers
            return True
        assert answer.status >= 500
        assert b"application:" not in answer.body
        if example is EXAMPLES["nginx"]:
            assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
        return False

    address = ports[example.port]
    with running(example, nodes, application, example.change) as changed:
        assert {client(address).status for _ in range(example.limit)} == {200}
        node.end()
        assert lets_through(address) is example.is_open
        assert lets_through(changed[example.port]) is not example.is_open
        node.start(1)
        node.wait_ready(1)
        wait_for("the limit is in force again", lambda: client(address).status == 429)


def test_the_adapter_counts_the_last_address(
    nodes: list[str], node: Cluster, application: str
) -> None:
    with running(EXAMPLES["nginx"], nodes, application) as ports:
        forwarded = {"X-Forwarded-For": '"},{, 10.9.8.7'}
        for left in "43210":
            answer = ask(ports[8079], "/any/path?query", headers=forwarded)
            assert (answer.status, answer.headers["X-RateLimit-Remaining"]) == (200, left)
        assert ask(ports[8079], headers={"X-Forwarded-For": "10.9.8.7"}).status == 429
        assert ask(ports[8079], headers={"X-Forwarded-For": "10.9.8.6"}).status == 200


def test_a_query_string_does_not_evade_envoys_limit(
    nodes: list[str], application: str, client: Client
) -> None:
    with running(EXAMPLES["envoy"], nodes, application) as ports:
        asked = [client(ports[8088], f"/login?{number}").status for number in range(21)]
    assert asked == [200] * 20 + [429]
