"""Tests that a flood from one address hurts only its sender, with each proxy."""

from __future__ import annotations

import json
import resource
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from http.client import HTTPResponse

import pytest
from h2.connection import H2Connection
from h2.events import ResponseReceived

from examples import (
    BEHIND_OUTER,
    CONNECTION_LIMIT,
    EXAMPLES,
    OUTER,
    SOURCES,
    Proxy,
    Setup,
    list_hosts,
    running,
    send_request,
)
from tallykeep_testing.installed import InstalledCluster, installed_cluster

BURST = 3000
LIMIT = 5
# A browser sends this many requests at once on an HTTP/2 connection.
STREAMS = 100
# The manual's change for using a policy.
USE_POLICY = (r',"config":\\?\{.*?\}', "")

Flood = Callable[[Proxy, str, str], Counter[int]]


@pytest.fixture(scope="module", autouse=True)
def raise_file_limit() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


@pytest.fixture(scope="module")
def billing() -> Iterator[InstalledCluster]:
    """Yields a cluster that bills the checks of each proxy."""
    # An election on a busy machine would be a real outage.
    with installed_cluster(
        3, TALLYKEEP__RAFT__ELECTION_MIN_MS="2000", TALLYKEEP__RAFT__ELECTION_MAX_MS="4000"
    ) as cluster:
        for example in EXAMPLES.values():
            cluster.run("policy", "put", example.type, f"calls={LIMIT}/year,metered")
            cluster.run("plans", "put", example.type, "paid", "calls=1000000")
        yield cluster


@pytest.fixture(scope="module")
def setup(billing: InstalledCluster, application: str) -> Setup:
    return Setup(billing.ca, billing.create_token("check"), list_hosts(billing), application)


def connect(proxy: Proxy, source: str) -> socket.socket:
    host, port = proxy.address.split(":")
    return socket.create_connection((host, int(port)), timeout=60, source_address=(source, 0))


def flood_http1(proxy: Proxy, source: str, client: str, count: int = BURST) -> Counter[int]:
    """Sends one request on each of `count` connections at once, and counts the statuses."""
    request = f"GET / HTTP/1.1\r\nHost: shop\r\nX-Forwarded-For: {client}\r\n\r\n".encode()
    statuses: Counter[int] = Counter()
    with ExitStack() as stack:
        connections = [stack.enter_context(connect(proxy, source)) for _ in range(count)]
        # nginx closes its oldest idle connections when it needs room.
        for connection in connections:
            with suppress(ConnectionError):
                connection.sendall(request)
        for connection in connections:
            with suppress(ConnectionError), connection, HTTPResponse(connection) as response:
                response.begin()
                statuses[response.status] += 1
    return statuses


def flood_http2(proxy: Proxy, source: str, client: str) -> Counter[int]:
    """Opens `BURST` streams at once, and counts the statuses."""
    headers = {":method": "GET", ":scheme": "http", ":authority": "shop", ":path": "/"}
    headers["x-forwarded-for"] = client
    sessions = [H2Connection() for _ in range(BURST // STREAMS)]
    for session in sessions:
        session.initiate_connection()
        for _ in range(STREAMS):
            stream = session.get_next_available_stream_id()
            session.send_headers(stream, headers.items(), end_stream=True)
    statuses: Counter[int] = Counter()
    with ExitStack() as stack:
        connections = {one: stack.enter_context(connect(proxy, source)) for one in sessions}
        for session, connection in connections.items():
            connection.sendall(session.data_to_send())
        for session, connection in connections.items():
            while session.open_outbound_streams and (data := connection.recv(65536)):
                for event in session.receive_data(data):
                    if isinstance(event, ResponseReceived):
                        statuses[int(dict(event.headers)[b":status"])] += 1
    return statuses


def start_request(proxy: Proxy, source: str) -> socket.socket:
    """Opens a connection, and leaves its request headers unfinished."""
    connection = connect(proxy, source)
    connection.sendall(b"GET / HTTP/1.1\r\n")
    return connection


@pytest.mark.parametrize("balancer", [None, OUTER], ids=["direct", "balanced"])
@pytest.mark.parametrize(
    ("name", "flood"),
    # The examples for nginx and Caddy do not accept HTTP/2.
    [*((name, flood_http1) for name in EXAMPLES), ("traefik", flood_http2), ("envoy", flood_http2)],
)
def test_attacker_gets_only_its_limit_while_others_are_served_and_billed_exactly(
    name: str, flood: Flood, balancer: str | None, billing: InstalledCluster, setup: Setup
) -> None:
    example, attacker, customer = EXAMPLES[name], next(SOURCES), next(SOURCES)
    mask = "/32" if name == "envoy" else ""
    billing.run("terms", "plan", example.type, customer + mask, "paid")
    changes = BEHIND_OUTER[name] if balancer else []

    with running(example, setup, USE_POLICY, *changes) as proxy, ThreadPoolExecutor() as pool:
        attack = pool.submit(
            lambda: [flood(proxy, balancer or attacker, attacker) for _ in range(2)]
        )

        def visit(choose_client: Callable[[], str]) -> Counter[int]:
            statuses: Counter[int] = Counter()
            while not wait([attack], timeout=0.02).done:
                client = choose_client()
                headers = {"X-Forwarded-For": client}
                response = send_request(proxy.address, headers=headers, source=balancer or client)
                statuses[response.status] += 1
            return statuses

        visits, purchases = pool.map(visit, [lambda: next(SOURCES), lambda: customer])
        first, second = attack.result()
        assert (first[200], second[200]) == (LIMIT, 0)
        assert set(second) == {429}
        assert set(visits) == set(purchases) == {200}
        # The bound on one address leaves room for a page with many images.
        assert flood_http1(proxy, balancer or customer, customer, STREAMS) == {200: STREAMS}

    usage = billing.run("usage", "--type", example.type, "--format", "ndjson")
    billed = {row["identifier"]: row["total"] for row in map(json.loads, usage.splitlines())}
    assert billed[customer + mask] == purchases[200] + STREAMS
    assert billed[attacker + mask] == LIMIT


def test_nginx_serves_visitors_beside_unfinished_requests_and_soon_closes_those(
    setup: Setup,
) -> None:
    attacker = next(SOURCES)
    with running(EXAMPLES["nginx"], setup, USE_POLICY) as proxy, ExitStack() as stack:
        held = [stack.enter_context(start_request(proxy, attacker)) for _ in range(1000)]
        assert send_request(proxy.address, source=next(SOURCES)).status == 200
        held[-1].settimeout(20)
        assert held[-1].recv(1) == b""


def test_nginx_does_not_fail_open_when_its_default_connections_run_out(setup: Setup) -> None:
    attacker = next(SOURCES)
    # Without `keepalive`, each check needs a new connection to a node, as it does in a burst.
    removal = (f"{CONNECTION_LIMIT}|client_header_timeout .*|keepalive .*", "")
    nginx = EXAMPLES["nginx"]
    with running(nginx, setup, USE_POLICY, removal, nginx.fail_open) as proxy, ExitStack() as stack:
        assert flood_http1(proxy, attacker, attacker, LIMIT) == {200: LIMIT}
        statuses: Counter[int] = Counter()
        # Depending on how many connections are left, a different step of a check finds none.
        while responses := flood_http1(proxy, attacker, attacker, 1):
            statuses += responses
            stack.enter_context(start_request(proxy, attacker))
        assert set(statuses) == {429, 500}


def test_envoy_adds_cors_headers_when_it_rejects_a_flood(setup: Setup) -> None:
    source, page = next(SOURCES), {"Origin": "https://shop.example"}
    one_request = ("max_tokens: .* 1s", "max_tokens: 1, fill_interval: 60s")
    with running(EXAMPLES["envoy"], setup, one_request) as proxy:
        allowed, denied = (
            send_request(proxy.address, headers=page, source=source) for _ in range(2)
        )
    assert (allowed.status, denied.status) == (200, 429)
    assert "Access-Control-Allow-Origin" not in allowed.headers
    assert denied.headers["Access-Control-Allow-Origin"] == page["Origin"]
    assert denied.headers["Access-Control-Allow-Credentials"] == "true"
    assert denied.headers["Access-Control-Expose-Headers"] == "retry-after"
