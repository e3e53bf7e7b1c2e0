"""Tests retries, failover and connection handling against fake nodes that inject failures."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from conftest import Connect
from tallykeep import (
    AsyncClient,
    Client,
    Decision,
    NoResponseError,
    ProtocolError,
    ServerError,
    _batches,
    _nodes,
    _session,
)
from tallykeep_testing.fake import (
    ALLOWED,
    FakeNode,
    ReceivedRequest,
    Reply,
    allow,
    announcing,
    checks,
    fake_nodes,
    grant,
)
from tallykeep_testing.fixtures import Nodes
from tallykeep_testing.ports import dead_endpoint
from tallykeep_testing.wait import wait_for

LIMIT = {"requests": 100, "window_ms": 60_000}
ALLOWED_DECISION = Decision(True, 95, 1634567890000)


def drop(reply: Reply, _: ReceivedRequest) -> None:
    """Closes the connection without responding."""
    reply.drop()


def hang(reply: Reply, _: ReceivedRequest) -> None:
    """Keeps the connection open without responding."""
    reply.hang()


def truncate_response(reply: Reply, _: ReceivedRequest) -> None:
    """Closes the connection in the middle of the response body."""
    reply.head(200, {"Content-Length": "100"})
    reply.wfile.write(b'{"allowed":')
    reply.drop()


def send_garbage(reply: Reply, _: ReceivedRequest) -> None:
    """Responds with bytes that are not HTTP."""
    reply.wfile.write(b"SSH-2.0-OpenSSH\r\n")
    reply.drop()


def unusual_5xx(reply: Reply, _: ReceivedRequest) -> None:
    """Fails with a status that only proxies use."""
    reply.send(521, b"")


@pytest.mark.parametrize("fault", [drop, truncate_response, send_garbage, unusual_5xx])
def test_failed_request_is_retried_on_the_next_node_with_the_same_body_and_key(
    connect: Connect, nodes: Nodes, fault: object
) -> None:
    broken, healthy = nodes(fault, allow)
    client = connect([broken.endpoint, healthy.endpoint], token="secret")
    assert client.check("user-123", "login", **LIMIT) == ALLOWED_DECISION
    (first,), (second,) = broken.requests, healthy.requests
    assert (first.method, first.path, first.body) == ("POST", "/check/batch", second.body)
    assert re.fullmatch('"[0-9a-f]{32}";ttl=65', first.key or "")
    assert first.key == second.key
    assert first.headers["authorization"] == second.headers["authorization"] == "Bearer secret"
    assert first.headers["content-type"] == "application/json"


def test_unreachable_node_is_skipped(connect: Connect, nodes: Nodes) -> None:
    (healthy,) = nodes(allow)
    client = connect([dead_endpoint(), healthy.endpoint], timeout_s=30)
    for _ in range(10):
        assert client.check("a", **LIMIT).allowed
    assert len({request.key for request in healthy.requests}) == 10


def allow_as_leader(reply: Reply, request: ReceivedRequest) -> None:
    """Allows all checks, and sets the header that identifies the leader."""
    results = [{"status": 200, **ALLOWED} for _ in checks(request)]
    reply.json(200, {"results": results}, {"Tallykeep-Leader": "true"})


def test_client_sends_checks_to_the_leader_once_a_response_identifies_it(
    connect: Connect, nodes: Nodes
) -> None:
    members = nodes(allow, allow_as_leader, allow)
    client = connect([node.endpoint for node in members])
    assert [client.check("a", **LIMIT) for _ in range(10)] == [ALLOWED_DECISION] * 10
    assert [len(node.requests) for node in members] == [1, 9, 0]
    members[1].handler, members[2].handler = allow, allow_as_leader
    assert [client.check("a", **LIMIT) for _ in range(10)] == [ALLOWED_DECISION] * 10
    assert [len(node.requests) for node in members] == [1, 10, 9]


def test_client_fails_over_to_a_discovered_node_only_while_it_is_a_cluster_member(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_nodes, "AVOID_S", 600)
    old, new = nodes(allow, allow)
    (configured,) = nodes(announcing(old))
    client = connect([configured.endpoint], timeout_s=60)
    assert [client.check("a", **LIMIT) for _ in range(4)] == [ALLOWED_DECISION] * 4
    assert old.connection_count == 0
    configured.close()
    assert client.check("a", **LIMIT) == ALLOWED_DECISION
    old.handler = announcing(new)
    assert [client.check("a", **LIMIT) for _ in range(4)] == [ALLOWED_DECISION] * 4
    assert (len(old.requests), len(new.requests)) == (2, 3)
    wait_for("the connections to the old member are closed", lambda: not old.is_connected)


def trickle(reply: Reply, _: ReceivedRequest) -> None:
    """Sends the response body one byte at a time, too slowly to finish."""
    reply.head(200, {"Content-Length": "100000"})
    while not reply.server.ended.wait(0.05):
        reply.wfile.write(b" ")


@pytest.mark.parametrize("fault", [hang, trickle])
def test_slow_node_triggers_a_hedged_request_and_is_then_avoided(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, fault: object
) -> None:
    slow, healthy = nodes(fault, allow)
    monkeypatch.setattr(_nodes, "HEDGE_S", 0.2)
    monkeypatch.setattr(_nodes, "AVOID_S", 600)
    client = connect([slow.endpoint, healthy.endpoint], timeout_s=60)
    start_s = time.monotonic()
    assert client.check("a", **LIMIT) == ALLOWED_DECISION
    assert time.monotonic() - start_s >= 0.19
    assert wait_for("the request is read", lambda: slow.requests)[0].key == healthy.requests[0].key
    monkeypatch.setattr(_nodes, "HEDGE_S", 30)
    assert [client.check("a", **LIMIT) for _ in range(4)] == [ALLOWED_DECISION] * 4
    assert {request.key for request in slow.requests} == {healthy.requests[0].key}


def test_slow_response_is_accepted_after_hedged_requests_were_sent(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def late(reply: Reply, _: ReceivedRequest) -> None:
        wait_for("the third node receives the request", lambda: third.requests)
        reply.json(200, {"success": True})

    first, second, third = nodes(late, hang, hang)
    monkeypatch.setattr(_nodes, "HEDGE_S", 0.05)
    connect([first.endpoint, second.endpoint, third.endpoint], timeout_s=60).reset("a")
    assert len(first.requests) == 1


def test_call_fails_immediately_if_all_nodes_refuse_connections(connect: Connect) -> None:
    client = connect([dead_endpoint(), dead_endpoint()], timeout_s=60)
    start_s = time.monotonic()
    with pytest.raises(NoResponseError, match="cannot be reached") as caught:
        client.reset("a")
    assert time.monotonic() - start_s < 30
    assert isinstance(caught.value.__cause__, ConnectionRefusedError)


def test_client_waits_the_full_timeout_for_an_unresponsive_node(
    connect: Connect, nodes: Nodes
) -> None:
    (hanging,) = nodes(hang)
    client = connect([hanging.endpoint], timeout_s=1)
    start_s = time.monotonic()
    with pytest.raises(NoResponseError, match="within 1 s") as caught:
        client.log("t", "a")
    assert time.monotonic() - start_s >= 0.99
    assert (caught.value.status, caught.value.code, caught.value.retryable) == (None, None, True)


def test_failing_node_is_retried_with_exponential_backoff(connect: Connect, nodes: Nodes) -> None:
    times: list[float] = []

    def failing(reply: Reply, request: ReceivedRequest) -> None:
        times.append(time.monotonic())
        if len(times) > 4:
            allow(reply, request)
        else:
            reply.problem(500, "internal", {"Retry-After": "0"})

    (node,) = nodes(failing)
    assert connect([node.endpoint], timeout_s=60).check("a", **LIMIT) == ALLOWED_DECISION
    for index, minimum_s in enumerate((0.025, 0.05, 0.1, 0.2)):
        assert times[index + 1] - times[index] >= minimum_s


def test_connection_is_reused_across_calls(connect: Connect, nodes: Nodes) -> None:
    (node,) = nodes(allow)
    client = connect([node.endpoint])
    for _ in range(20):
        client.check("a", **LIMIT)
    assert (len(node.requests), node.connection_count) == (20, 1)


def test_client_reconnects_after_the_node_closes_an_idle_connection(
    connect: Connect, nodes: Nodes
) -> None:
    def close(reply: Reply, request: ReceivedRequest) -> None:
        # Close the connection without sending "Connection: close". The client then finds out only
        # when it tries to reuse the connection for its next call.
        allow(reply, request)
        reply.close_connection = True

    (node,) = nodes(close)
    client = connect([node.endpoint])
    for _ in range(20):
        assert client.check("a", **LIMIT) == ALLOWED_DECISION


def test_503_is_retried_after_the_retry_after_delay(connect: Connect, nodes: Nodes) -> None:
    times: list[float] = []

    def busy(reply: Reply, request: ReceivedRequest) -> None:
        times.append(time.monotonic())
        if len(times) > 1:
            allow(reply, request)
        else:
            reply.problem(503, "no_leader", {"Retry-After": "1"})

    (node,) = nodes(busy)
    client = connect([node.endpoint], timeout_s=60)
    assert client.check("a", **LIMIT) == ALLOWED_DECISION
    assert times[1] - times[0] >= 0.99
    assert len({request.key for request in node.requests}) == 1


def test_client_tries_another_node_when_its_api_token_is_rate_limited(
    connect: Connect, nodes: Nodes
) -> None:
    headers = {"Retry-After": "600"}
    rate_limited, healthy = nodes(
        lambda reply, _: reply.problem(429, "token_rate_limited", headers),
        lambda reply, request: (
            reply.send(200, b"a\n") if request.method == "GET" else allow(reply, request)
        ),
    )
    client = connect([rate_limited.endpoint, healthy.endpoint], timeout_s=60)
    assert client.check("a", **LIMIT) == ALLOWED_DECISION
    assert rate_limited.requests[0].key == healthy.requests[0].key is not None
    with connect([rate_limited.endpoint, healthy.endpoint]).export("ndjson") as stream:
        assert b"".join(stream) == b"a\n"
    with pytest.raises(ServerError, match="detail of token_rate_limited") as caught:
        connect([rate_limited.endpoint], timeout_s=60).reset("a")
    assert (caught.value.status, caught.value.retryable) == (429, True)
    assert len(rate_limited.requests) == 3


def test_call_fails_immediately_if_retry_after_exceeds_the_deadline(
    connect: Connect, nodes: Nodes
) -> None:
    headers = {"Retry-After": "3600", "X-Request-Id": "r-1"}
    (node,) = nodes(lambda reply, _: reply.problem(503, "overloaded", headers))
    client = connect([node.endpoint], timeout_s=60)
    start_s = time.monotonic()
    with pytest.raises(ServerError) as caught:
        client.log("t", "a")
    assert time.monotonic() - start_s < 30
    error = caught.value
    expected = f"tallykeep at {node.endpoint} returned 503: detail of overloaded (request r-1)"
    assert str(error) == expected
    assert (error.status, error.code, error.retryable) == (503, "overloaded", True)
    assert len(node.requests) == 1


def test_client_stops_reading_an_endless_5xx_body(connect: Connect, nodes: Nodes) -> None:
    def endless(reply: Reply, _: ReceivedRequest) -> None:
        reply.head(507, {"Transfer-Encoding": "chunked"})
        try:
            while True:
                reply.chunk(b"x" * 65_536)
        except OSError:
            reply.close_connection = True

    (node,) = nodes(endless)
    with pytest.raises(ServerError, match="returned 507: Insufficient Storage"):
        connect([node.endpoint], timeout_s=30).reset("a")


def test_redirect_is_not_followed(connect: Connect, nodes: Nodes) -> None:
    (other,) = nodes(allow)
    headers = {"Location": f"{other.endpoint}/check"}
    (node,) = nodes(lambda reply, _: reply.send(307, b"", headers))
    with pytest.raises(ProtocolError) as caught:
        connect([node.endpoint], token="secret").check("a", **LIMIT)
    assert caught.value.status == 307
    assert other.requests == []


def test_proxy_environment_variables_are_ignored(
    nodes: Nodes, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy, node = nodes(hang, allow)
    monkeypatch.setenv("HTTP_PROXY", proxy.endpoint)
    monkeypatch.setenv("ALL_PROXY", proxy.endpoint)
    assert connect([node.endpoint]).check("a", **LIMIT) == ALLOWED_DECISION
    assert proxy.requests == []


def test_endpoint_url_may_include_a_path_prefix(connect: Connect, nodes: Nodes) -> None:
    (node,) = nodes(allow)
    connect([f"{node.endpoint}/base/"]).check("a", **LIMIT)
    assert node.requests[0].path == "/base/check/batch"


def test_export_keeps_streaming_beyond_the_request_timeout(connect: Connect, nodes: Nodes) -> None:
    resume = threading.Event()
    slow = threading.Event()

    def send_chunks(reply: Reply, _: ReceivedRequest) -> None:
        reply.head(200, {"Transfer-Encoding": "chunked", "X-Expired-Until": "17"})
        reply.chunk(b"first\n")
        resume.wait(60)
        for _index in range(4):
            slow.wait(0.3)
            reply.chunk(b"later\n")
        reply.chunk(b"")

    first, second = nodes(send_chunks, send_chunks)
    client = connect([first.endpoint, second.endpoint], timeout_s=1.0)
    with client.export("ndjson", order="asc") as stream:
        assert (stream.expired_until_ms, stream.archived_until_ms) == (17, None)
        assert next(stream) == b"first\n"
        resume.set()
        assert b"".join(stream) == b"later\n" * 4
    assert first.requests[0].path == "/export?format=ndjson&order=asc"
    assert first.requests[0].key is None


@pytest.mark.parametrize("is_truncated", [True, False])
def test_truncated_or_stalled_export_raises_while_reading(
    connect: Connect, nodes: Nodes, is_truncated: bool
) -> None:
    def interrupt(reply: Reply, _: ReceivedRequest) -> None:
        reply.head(200, {"Transfer-Encoding": "chunked"})
        reply.chunk(b"first\n")
        if is_truncated:
            reply.drop()
        else:
            reply.hang()

    node, other = nodes(interrupt, allow)
    client = connect([node.endpoint, other.endpoint], timeout_s=0.5)
    with pytest.raises(NoResponseError, match="the export was interrupted") as caught:  # noqa: PT012, SIM117
        with client.export() as stream:
            assert next(stream) == b"first\n"
            next(stream)
    assert caught.value.retryable
    assert other.requests == []


def test_export_that_fails_to_start_is_retried_on_the_next_node(
    connect: Connect, nodes: Nodes
) -> None:
    def busy(reply: Reply, _: ReceivedRequest) -> None:
        reply.problem(503, "overloaded", {"Retry-After": "1"})

    broken, full, healthy = nodes(drop, busy, lambda reply, _: reply.send(200, b"whole"))
    with connect([broken.endpoint, full.endpoint, healthy.endpoint]).export() as stream:
        assert b"".join(stream) == b"whole"
    assert len(broken.requests) == len(full.requests) == 1


def test_abandoning_an_export_closes_its_connection(connect: Connect, nodes: Nodes) -> None:
    ended = threading.Event()

    def endless(reply: Reply, _: ReceivedRequest) -> None:
        reply.head(200, {"Transfer-Encoding": "chunked"})
        try:
            while True:
                reply.chunk(b"x" * 65_536)
        except OSError:
            reply.close_connection = True
            ended.set()

    (node,) = nodes(endless)
    with connect([node.endpoint]).export() as stream:
        assert next(stream)
    wait_for("the node's connection is closed", ended.is_set)


def test_large_query_page_is_read_completely(connect: Connect, nodes: Nodes) -> None:
    entry = {"id": "i", "timestamp": 1, "type": "t", "action": "a", "details": {"x": "x" * 10**6}}
    (node,) = nodes(lambda reply, _: reply.json(200, {"entries": [entry] * 5, "count": 5}))
    page = connect([node.endpoint], timeout_s=30).query()
    assert [len(entry.details["x"]) for entry in page.entries] == [10**6] * 5


def test_reservation_commit_is_retried_across_nodes_until_one_responds(
    connect: Connect, nodes: Nodes
) -> None:
    def internal(reply: Reply, _: ReceivedRequest) -> None:
        reply.problem(500, "internal")

    def busy(reply: Reply, _: ReceivedRequest) -> None:
        reply.problem(503, "no_leader", {"Retry-After": "1"})

    def unknown(reply: Reply, _: ReceivedRequest) -> None:
        reply.problem(503, "unknown_outcome")

    faults = iter([drop, internal, truncate_response, busy, unknown, internal])

    def fail(reply: Reply, requests: ReceivedRequest) -> None:
        next(faults, grant)(reply, requests)

    first, second = nodes(fail, fail)
    client = connect([first.endpoint, second.endpoint], timeout_s=60)
    client.reservation("r-1").commit({"tokens": 1800})
    assert next(faults, None) is None
    requests = first.requests + second.requests
    assert min(len(first.requests), len(second.requests)) >= 2
    body = b'{"settlements":[{"reservation":"r-1","action":"commit","cost":{"tokens":1800}}]}'
    assert {(received.path, received.body) for received in requests} == {("/settle/batch", body)}


def test_exception_in_the_with_block_of_a_reservation_propagates_even_if_the_commit_fails(
    connect: Connect,
) -> None:
    reservation = connect([dead_endpoint()], timeout_s=0.1, fallback="allow").reservation("r-1")
    with pytest.raises(ZeroDivisionError), reservation:
        _ = 1 / 0


def test_commits_retrying_during_an_outage_do_not_block_other_calls(nodes: Nodes) -> None:
    def fail(reply: Reply, request: ReceivedRequest) -> None:
        retry_after = "0" if request.path == "/settle/batch" else "600"
        reply.problem(503, "no_leader", {"Retry-After": retry_after})

    (node,) = nodes(fail)
    with Client([node.endpoint], timeout_s=60) as client, ThreadPoolExecutor(40) as threads:
        commits = [threads.submit(client.reservation("r-1").commit) for _ in range(40)]
        wait_for("commits are retried", lambda: len(node.requests) > 4)
        assert not client.reserve("a", requests=1, window_ms=1)[0].counted
        assert not any(commit.done() for commit in commits)
        node.handler = grant
        for commit in commits:
            commit.result(60)


def test_cancelled_check_returns_immediately(nodes: Nodes) -> None:
    hanging, healthy = nodes(hang, allow)

    async def run() -> None:
        async with AsyncClient([hanging.endpoint], timeout_s=60) as client:
            task = asyncio.ensure_future(client.check("a", requests=1, window_ms=1))
            while not hanging.requests:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        async with AsyncClient([healthy.endpoint]) as client:
            assert (await client.check("a", requests=1, window_ms=1)).allowed

    start_s = time.monotonic()
    asyncio.run(run())
    assert time.monotonic() - start_s < 30
    assert len(hanging.requests) == 1


def test_close_aborts_calls_in_flight(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    (node,) = nodes(hang)
    monkeypatch.setattr(_nodes, "HEDGE_S", 0.2)
    client = Client([node.endpoint], timeout_s=60)
    with ThreadPoolExecutor(20) as threads:
        calls: list[Future[object]] = [
            threads.submit(client.check, "a", requests=1, window_ms=1) for _ in range(19)
        ]
        calls += [threads.submit(client.reset, "a")]
        wait_for(
            "calls are in flight", lambda: len({request.path for request in node.requests}) > 1
        )
        client.close()
        for call in calls:
            with pytest.raises(RuntimeError, match="the client was closed"):
                call.result(30)


@pytest.mark.parametrize("steps", range(8))
def test_close_aborts_an_async_call_however_far_the_call_has_progressed(
    nodes: Nodes, steps: int
) -> None:
    (node,) = nodes(hang)

    async def run() -> None:
        client = AsyncClient([node.endpoint], timeout_s=60)
        call = asyncio.create_task(client.check("a", requests=1, window_ms=1))
        for _ in range(steps):
            await asyncio.sleep(0)
        await client.close()
        with pytest.raises(RuntimeError, match="the client was closed"):
            await asyncio.wait_for(call, 30)

    asyncio.run(run())


def test_close_aborts_a_call_during_the_tls_handshake() -> None:
    # The server accepts the connection, but never responds to the TLS handshake.
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor(1) as thread:
        client = Client([f"https://127.0.0.1:{silent.getsockname()[1]}"], timeout_s=60)
        call = thread.submit(client.reset, "a")
        connection, _ = silent.accept()
        client.close()
        with connection, pytest.raises(RuntimeError, match="the client was closed"):
            call.result(30)


def test_closed_client_rejects_further_calls() -> None:
    with fake_nodes(allow) as (node,):
        with Client([node.endpoint]) as client:
            client.check("a", requests=1, window_ms=1)
        with pytest.raises(RuntimeError):
            client.check("a", requests=1, window_ms=1)


def test_client_queues_calls_once_the_maximum_number_of_requests_is_in_flight(nodes: Nodes) -> None:
    unblock = threading.Event()

    def slow(reply: Reply, request: ReceivedRequest) -> None:
        unblock.wait(60)
        reply.json(200, {"success": True}) if request.path == "/reset" else allow(reply, request)

    (node,) = nodes(slow)

    async def run() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            calls: list[asyncio.Task[Any]] = []
            for _ in range(50):
                calls.append(asyncio.create_task(client.reset("a")))
                calls.append(asyncio.create_task(client.check("a", requests=1, window_ms=1)))
                await asyncio.sleep(0.001)
            in_flight_max = _session.IN_FLIGHT_MAX + _batches.IN_FLIGHT_MAX
            await asyncio.to_thread(
                wait_for, "all are sent", lambda: len(node.requests) >= in_flight_max
            )
            assert len(node.requests) == in_flight_max
            unblock.set()
            await asyncio.gather(*calls)

    asyncio.run(run())
    # At most four batches may be in flight. The first four checks were each sent as a batch of one.
    # The other 46 had to wait, and were then sent together as a fifth batch.
    batches = [len(checks(request)) for request in node.requests if request.path != "/reset"]
    assert (len(batches), sum(batches)) == (5, 50)


def test_concurrent_checks_from_many_threads_are_batched(nodes: Nodes) -> None:
    unblock = threading.Event()

    def slow(reply: Reply, request: ReceivedRequest) -> None:
        unblock.wait(60)
        allow(reply, request)

    (node,) = nodes(slow)
    with Client([node.endpoint], timeout_s=60) as client, ThreadPoolExecutor(100) as threads:
        calls = [threads.submit(client.check, "a", requests=1, window_ms=1) for _ in range(100)]
        wait_for("requests are in flight", lambda: node.requests)
        unblock.set()
        assert [call.result() for call in calls] == [ALLOWED_DECISION] * 100
    assert len(node.requests) < 100


def test_check_raises_protocol_error_if_the_endpoint_is_not_a_tallykeep_server(
    connect: Connect, nodes: Nodes
) -> None:
    pages = [(200, b"<h1>hello</h1>"), (404, b"<h1>no</h1>")]
    servers = nodes(
        *[lambda reply, _, page=page: reply.send(*page) for page in pages], send_garbage
    )
    endpoints = [server.endpoint for server in servers]
    # Add an https endpoint whose server does not support TLS.
    endpoints.append(servers[0].endpoint.replace("http", "https"))
    for endpoint in endpoints:
        with pytest.raises(ProtocolError, match=endpoint):
            connect([endpoint], fallback="allow").check("a", **LIMIT)


def test_client_reads_chunked_responses_and_responses_delimited_by_connection_close(
    connect: Connect, nodes: Nodes
) -> None:
    def chunked(reply: Reply, _: ReceivedRequest) -> None:
        reply.wfile.write(b"HTTP/1.1 103 Early Hints\r\n\r\n")
        reply.head(200, {"Transfer-Encoding": "chunked"})
        for part in (b'{"refunded"', b":2}", b""):
            reply.chunk(part)

    def closing(reply: Reply, _: ReceivedRequest) -> None:
        reply.head(200, {"Connection": "close"})
        reply.wfile.write(b'{"refunded":2}')

    for node in nodes(chunked, closing):
        client = connect([node.endpoint])
        assert [client.refund("a", amount=2)["refunded"] for _ in range(2)] == [2, 2]


def test_client_connects_to_an_endpoint_given_by_host_name(connect: Connect, nodes: Nodes) -> None:
    (node,) = nodes(allow)
    client = connect([node.endpoint.replace("127.0.0.1", "localhost")])
    assert [client.check("a", **LIMIT) for _ in range(3)] == [ALLOWED_DECISION] * 3
    assert {request.headers["host"].split(":")[0] for request in node.requests} == {"localhost"}


def test_calling_the_client_from_its_own_log_handler_raises_instead_of_deadlocking(
    nodes: Nodes,
) -> None:
    (healthy,) = nodes(allow)
    raised: list[Exception] = []

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            try:
                client.log("log", record.getMessage())
            except Exception as error:
                raised.append(error)

    handler = Handler()
    logging.getLogger("tallykeep").addHandler(handler)
    try:
        with Client([healthy.endpoint]) as client, Client([dead_endpoint()]) as dead:
            assert not dead.check("a", requests=1, window_ms=1).counted
            assert client.check("a", requests=1, window_ms=1).allowed
    finally:
        logging.getLogger("tallykeep").removeHandler(handler)
    assert [isinstance(error, RuntimeError) for error in raised] == [True]


def test_truncated_request_or_response_is_retried(connect: Connect, nodes: Nodes) -> None:
    def respond(reply: Reply, _: ReceivedRequest) -> None:
        if (body := bodies.pop(0)) is None:
            reply.problem(400, "broken_body")
        else:
            reply.head(200, {"Connection": "close", "Content-Type": "application/json"})
            reply.wfile.write(body)

    bodies = [None, b'{"refun', b"", b'{"refunded":2}']
    (node,) = nodes(respond)
    assert connect([node.endpoint], timeout_s=60).refund("a", amount=2) == {"refunded": 2}


class Sites:
    """Fake nodes, of which the last is a standby and the three before it are the voters.

    Each node's role is "follower", "leader", "no_leader" or "silent".
    """

    def __init__(self, nodes: Nodes, count: int = 4) -> None:
        self.roles = ["follower"] * count
        self.contacted: list[int] = []
        self.nodes: list[FakeNode] = nodes(*[self._respond] * count)
        self.endpoints = [node.endpoint for node in self.nodes]

    def assign(self, voters: str, standby: str) -> None:
        """Changes the roles, and forgets the earlier requests."""
        self.roles = [voters] * (len(self.nodes) - 1) + [standby]
        self.contacted.clear()

    def _respond(self, reply: Reply, _: ReceivedRequest) -> None:
        index = self.nodes.index(reply.server.node)
        role = self.roles[index]
        self.contacted.append(index)
        if role == "silent":
            return reply.hang()
        if role == "no_leader":
            return reply.problem(503, role)
        headers = {
            "Tallykeep-Members": ",".join(self.endpoints[-4:]),
            "Tallykeep-Standbys": self.endpoints[-1],
        }
        if role == "leader":
            headers["Tallykeep-Leader"] = "true"
        page = {"entries": [], "count": 0, "cursor": "c", "more": False}
        reply.json(200, {"results": [{"status": 200, **ALLOWED}], **page}, headers)


def test_search_for_the_leader_starts_at_the_first_endpoint_and_skips_a_standby(
    connect: Connect, nodes: Nodes
) -> None:
    sites = Sites(nodes)
    client = connect(sites.endpoints, timeout_s=60)
    assert [client.check("a", **LIMIT) for _ in range(6)] == [ALLOWED_DECISION] * 6
    assert sites.contacted == [0, 1, 2, 0, 1, 2]


@pytest.mark.parametrize("configured", [3, 4])
def test_standby_is_tried_after_all_voters_until_it_responds_as_the_leader(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, configured: int
) -> None:
    # The long backoff keeps the client from retrying a voter while the standby responds.
    monkeypatch.setattr(_nodes, "_Target", partial(_nodes._Target, backoff_s=30))
    sites = Sites(nodes)
    client = connect(sites.endpoints[:configured], timeout_s=60)
    client.check("a", **LIMIT)
    for role in ["follower", "follower", "leader"]:
        sites.assign("no_leader", role)
        assert client.check("a", **LIMIT) == ALLOWED_DECISION
        assert (sorted(sites.contacted[:3]), sites.contacted[3:]) == ([0, 1, 2], [3])
    sites.assign("follower", "leader")
    assert [client.check("a", **LIMIT) for _ in range(2)] == [ALLOWED_DECISION] * 2
    assert sites.contacted == [3, 3]


def test_silent_standby_does_not_delay_the_retries_at_the_voters(nodes: Nodes) -> None:
    sites = Sites(nodes)
    # The timeout is shorter than the fixture's delay before a hedged attempt.
    with Client(sites.endpoints, timeout_s=10) as client, ThreadPoolExecutor(1) as threads:
        client.check("a", requests=1, window_ms=1)
        sites.assign("no_leader", "silent")
        call = threads.submit(client.check, "a", requests=1, window_ms=1)
        wait_for("the standby is tried", lambda: 3 in sites.contacted)
        sites.assign("follower", "silent")
        assert call.result() == ALLOWED_DECISION


@pytest.mark.parametrize("is_query", [False, True])
def test_call_reaches_the_standby_within_the_default_timeout_if_six_other_endpoints_are_silent(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, is_query: bool
) -> None:
    sites = Sites(nodes, 7)
    client = connect(sites.endpoints)
    client.check("a", **LIMIT)
    monkeypatch.setattr(_nodes, "HEDGE_S", 0.2)
    sites.assign("silent", "leader")
    if is_query:
        client.query()
    else:
        assert client.check("a", **LIMIT) == ALLOWED_DECISION
    assert set(sites.contacted) == set(range(7))


def test_reader_of_the_feed_reaches_the_standby_after_one_timeout_for_each_silent_voter(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A real long poll also outlasts the time for which the previous node is avoided.
    monkeypatch.setattr(_nodes, "AVOID_S", 0.5)
    monkeypatch.setattr(_nodes, "HEDGE_S", 0.05)
    sites = Sites(nodes)
    client = connect(sites.endpoints, timeout_s=1)
    client.query()
    sites.assign("silent", "leader")
    for _ in range(3):
        with pytest.raises(NoResponseError):
            client.read_feed(wait_ms=1)
    assert client.read_feed(wait_ms=1).cursor == "c"
