"""Both clients against servers that fail in chosen ways."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from conftest import Connect, Nodes
from support.fake import ALLOWED, Asked, Reply, allow, announcing, checks, fake_nodes, grant
from support.ports import dead_endpoint
from support.wait import wait_for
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

LIMIT = {"requests": 100, "window_ms": 60_000}
ANSWER = Decision(True, 95, 1634567890000)


def drop(reply: Reply, _: Asked) -> None:
    """Breaks off instead of answering."""
    reply.drop()


def hang(reply: Reply, _: Asked) -> None:
    """Never answers."""
    reply.hang()


def half(reply: Reply, _: Asked) -> None:
    """Breaks off in the midst of the answer."""
    reply.head(200, {"Content-Length": "100"})
    reply.wfile.write(b'{"allowed":')
    reply.drop()


def garbage(reply: Reply, _: Asked) -> None:
    """Is no HTTP server."""
    reply.wfile.write(b"SSH-2.0-OpenSSH\r\n")
    reply.drop()


def unusual_5xx(reply: Reply, _: Asked) -> None:
    """Fails with a status that only proxies use."""
    reply.whole(521, b"")


@pytest.mark.parametrize("fault", [drop, half, garbage, unusual_5xx])
def test_what_breaks_off_is_asked_of_the_next_node_with_the_same_bytes_and_key(
    connect: Connect, nodes: Nodes, fault: object
) -> None:
    broken, good = nodes(fault, allow)
    client = connect([broken.endpoint, good.endpoint], token="secret")
    assert client.check("user-123", "login", **LIMIT) == ANSWER
    (first,), (second,) = broken.requests, good.requests
    assert (first.method, first.path, first.body) == ("POST", "/check/batch", second.body)
    assert re.fullmatch('"[0-9a-f]{32}";ttl=65', first.key or "")
    assert first.key == second.key
    assert first.headers["authorization"] == second.headers["authorization"] == "Bearer secret"
    assert first.headers["content-type"] == "application/json"


def test_a_dead_node_is_passed_over(connect: Connect, nodes: Nodes) -> None:
    (good,) = nodes(allow)
    client = connect([dead_endpoint(), good.endpoint], timeout_s=30)
    for _ in range(10):
        assert client.check("a", **LIMIT).allowed
    assert len({asked.key for asked in good.requests}) == 10


def leader(reply: Reply, asked: Asked) -> None:
    """Allows checks, and says that it leads."""
    results = [{"status": 200, **ALLOWED} for _ in checks(asked)]
    reply.json(200, {"results": results}, {"Tallykeep-Leader": "true"})


def test_the_leader_is_asked_first_once_it_is_found(connect: Connect, nodes: Nodes) -> None:
    three = nodes(allow, leader, allow)
    client = connect([node.endpoint for node in three])
    assert [client.check("a", **LIMIT) for _ in range(10)] == [ANSWER] * 10
    assert [len(node.requests) for node in three] == [1, 9, 0]
    three[1].answer, three[2].answer = allow, leader
    assert [client.check("a", **LIMIT) for _ in range(10)] == [ANSWER] * 10
    assert [len(node.requests) for node in three] == [1, 10, 9]


def test_a_member_is_tried_after_an_endpoint_has_failed_and_until_it_leaves(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_nodes, "AVOID_S", 600)
    old, new = nodes(allow, allow)
    (configured,) = nodes(announcing(old))
    client = connect([configured.endpoint], timeout_s=60)
    assert [client.check("a", **LIMIT) for _ in range(4)] == [ANSWER] * 4
    assert old.connection_count == 0
    configured.close()
    assert client.check("a", **LIMIT) == ANSWER
    old.answer = announcing(new)
    assert [client.check("a", **LIMIT) for _ in range(4)] == [ANSWER] * 4
    assert (len(old.requests), len(new.requests)) == (2, 3)
    wait_for("the connections to the old member are closed", lambda: not old.is_connected)


def trickle(reply: Reply, _: Asked) -> None:
    """Sends a part of its answer now and then, and has no end."""
    reply.head(200, {"Content-Length": "100000"})
    while not reply.server.ended.wait(0.05):
        reply.wfile.write(b" ")


@pytest.mark.parametrize("fault", [hang, trickle])
def test_while_a_node_is_slow_another_is_asked_and_then_first(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, fault: object
) -> None:
    slow, good = nodes(fault, allow)
    monkeypatch.setattr(_nodes, "HEDGE_S", 0.2)
    monkeypatch.setattr(_nodes, "AVOID_S", 600)
    client = connect([slow.endpoint, good.endpoint], timeout_s=60)
    began_s = time.monotonic()
    assert client.check("a", **LIMIT) == ANSWER
    assert time.monotonic() - began_s >= 0.19
    assert wait_for("the request is read", lambda: slow.requests)[0].key == good.requests[0].key
    monkeypatch.setattr(_nodes, "HEDGE_S", 30)
    assert [client.check("a", **LIMIT) for _ in range(4)] == [ANSWER] * 4
    assert {asked.key for asked in slow.requests} == {good.requests[0].key}


def test_the_response_of_a_slow_node_counts_after_others_were_asked(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def late(reply: Reply, _: Asked) -> None:
        wait_for("the third node is asked", lambda: third.requests)
        reply.json(200, {"success": True})

    first, second, third = nodes(late, hang, hang)
    monkeypatch.setattr(_nodes, "HEDGE_S", 0.05)
    connect([first.endpoint, second.endpoint, third.endpoint], timeout_s=60).reset("a")
    assert len(first.requests) == 1


def test_a_dead_cluster_is_reported_at_once(connect: Connect) -> None:
    client = connect([dead_endpoint(), dead_endpoint()], timeout_s=60)
    began_s = time.monotonic()
    with pytest.raises(NoResponseError, match="cannot be reached") as caught:
        client.reset("a")
    assert time.monotonic() - began_s < 30
    assert isinstance(caught.value.__cause__, ConnectionRefusedError)


def test_a_silent_node_has_the_whole_deadline(connect: Connect, nodes: Nodes) -> None:
    (hanging,) = nodes(hang)
    client = connect([hanging.endpoint], timeout_s=1)
    began_s = time.monotonic()
    with pytest.raises(NoResponseError, match="within 1 s") as caught:
        client.log("t", "a")
    assert time.monotonic() - began_s >= 0.99
    assert (caught.value.status, caught.value.code, caught.value.retryable) == (None, None, True)


def test_a_node_that_fails_is_asked_again_after_a_pause_that_doubles(
    connect: Connect, nodes: Nodes
) -> None:
    times: list[float] = []

    def failing(reply: Reply, asked: Asked) -> None:
        times.append(time.monotonic())
        if len(times) > 4:
            allow(reply, asked)
        else:
            reply.problem(500, "internal", {"Retry-After": "0"})

    (node,) = nodes(failing)
    assert connect([node.endpoint], timeout_s=60).check("a", **LIMIT) == ANSWER
    for index, least_s in enumerate((0.025, 0.05, 0.1, 0.2)):
        assert times[index + 1] - times[index] >= least_s


def test_connections_are_kept(connect: Connect, nodes: Nodes) -> None:
    (node,) = nodes(allow)
    client = connect([node.endpoint])
    for _ in range(20):
        client.check("a", **LIMIT)
    assert (len(node.requests), node.connection_count) == (20, 1)


def test_a_kept_connection_that_the_node_has_closed_fails_no_call(
    connect: Connect, nodes: Nodes
) -> None:
    def close(reply: Reply, asked: Asked) -> None:
        # Without a word of it: the client finds out at the next call.
        allow(reply, asked)
        reply.close_connection = True

    (node,) = nodes(close)
    client = connect([node.endpoint])
    for _ in range(20):
        assert client.check("a", **LIMIT) == ANSWER


def test_a_503_is_asked_again_after_its_retry_after(connect: Connect, nodes: Nodes) -> None:
    times: list[float] = []

    def busy(reply: Reply, asked: Asked) -> None:
        times.append(time.monotonic())
        if len(times) > 1:
            allow(reply, asked)
        else:
            reply.problem(503, "no_leader", {"Retry-After": "1"})

    (node,) = nodes(busy)
    client = connect([node.endpoint], timeout_s=60)
    assert client.check("a", **LIMIT) == ANSWER
    assert times[1] - times[0] >= 0.99
    assert len({asked.key for asked in node.requests}) == 1


def test_a_token_that_asks_a_node_too_often_asks_another(connect: Connect, nodes: Nodes) -> None:
    headers = {"Retry-After": "600"}
    often, good = nodes(
        lambda reply, _: reply.problem(429, "token_rate_limited", headers),
        lambda reply, asked: (
            reply.whole(200, b"a\n") if asked.method == "GET" else allow(reply, asked)
        ),
    )
    client = connect([often.endpoint, good.endpoint], timeout_s=60)
    assert client.check("a", **LIMIT) == ANSWER
    assert often.requests[0].key == good.requests[0].key is not None
    with connect([often.endpoint, good.endpoint]).export("ndjson") as stream:
        assert b"".join(stream) == b"a\n"
    with pytest.raises(ServerError, match="detail of token_rate_limited") as caught:
        connect([often.endpoint], timeout_s=60).reset("a")
    assert (caught.value.status, caught.value.retryable) == (429, True)
    assert len(often.requests) == 3


def test_a_retry_after_beyond_the_deadline_is_not_waited_for(
    connect: Connect, nodes: Nodes
) -> None:
    headers = {"Retry-After": "3600", "X-Request-Id": "r-1"}
    (node,) = nodes(lambda reply, _: reply.problem(503, "overloaded", headers))
    client = connect([node.endpoint], timeout_s=60)
    began_s = time.monotonic()
    with pytest.raises(ServerError) as caught:
        client.log("t", "a")
    assert time.monotonic() - began_s < 30
    error = caught.value
    said = f"tallykeep at {node.endpoint} returned 503: detail of overloaded (request r-1)"
    assert str(error) == said
    assert (error.status, error.code, error.retryable) == (503, "overloaded", True)
    assert len(node.requests) == 1


def test_of_a_5xx_only_so_much_is_read(connect: Connect, nodes: Nodes) -> None:
    def endless(reply: Reply, _: Asked) -> None:
        reply.head(507, {"Transfer-Encoding": "chunked"})
        try:
            while True:
                reply.chunk(b"x" * 65_536)
        except OSError:
            reply.close_connection = True

    (node,) = nodes(endless)
    with pytest.raises(ServerError, match="returned 507: Insufficient Storage"):
        connect([node.endpoint], timeout_s=30).reset("a")


def test_a_redirect_is_not_followed_and_the_token_stays_here(
    connect: Connect, nodes: Nodes
) -> None:
    (other,) = nodes(allow)
    where = {"Location": f"{other.endpoint}/check"}
    (node,) = nodes(lambda reply, _: reply.whole(307, b"", where))
    with pytest.raises(ProtocolError) as caught:
        connect([node.endpoint], token="secret").check("a", **LIMIT)
    assert caught.value.status == 307
    assert other.requests == []


def test_a_proxy_of_the_environment_is_not_used(
    nodes: Nodes, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy, node = nodes(hang, allow)
    monkeypatch.setenv("HTTP_PROXY", proxy.endpoint)
    monkeypatch.setenv("ALL_PROXY", proxy.endpoint)
    assert connect([node.endpoint]).check("a", **LIMIT) == ANSWER
    assert proxy.requests == []


def test_an_endpoint_may_have_a_path(connect: Connect, nodes: Nodes) -> None:
    (node,) = nodes(allow)
    connect([f"{node.endpoint}/base/"]).check("a", **LIMIT)
    assert node.requests[0].path == "/base/check/batch"


def test_an_export_is_streamed_beyond_the_deadline_of_its_beginning(
    connect: Connect, nodes: Nodes
) -> None:
    more = threading.Event()
    slow = threading.Event()

    def parts(reply: Reply, _: Asked) -> None:
        reply.head(200, {"Transfer-Encoding": "chunked"})
        reply.chunk(b"first\n")
        more.wait(60)
        for _index in range(4):
            slow.wait(0.3)
            reply.chunk(b"later\n")
        reply.chunk(b"")

    one, other = nodes(parts, parts)
    client = connect([one.endpoint, other.endpoint], timeout_s=1.0)
    with client.export("ndjson", order="asc") as stream:
        assert next(stream) == b"first\n"
        more.set()
        assert b"".join(stream) == b"later\n" * 4
    assert one.requests[0].path == "/export?format=ndjson&order=asc"
    assert one.requests[0].key is None


@pytest.mark.parametrize("is_cut", [True, False])
def test_an_export_that_breaks_off_or_stalls_is_an_error_of_its_reader(
    connect: Connect, nodes: Nodes, is_cut: bool
) -> None:
    def cut(reply: Reply, _: Asked) -> None:
        reply.head(200, {"Transfer-Encoding": "chunked"})
        reply.chunk(b"first\n")
        if is_cut:
            reply.drop()
        else:
            reply.hang()

    node, other = nodes(cut, allow)
    client = connect([node.endpoint, other.endpoint], timeout_s=0.5)
    with pytest.raises(NoResponseError, match="the export was interrupted") as caught:  # noqa: PT012, SIM117
        with client.export() as stream:
            assert next(stream) == b"first\n"
            next(stream)
    assert caught.value.retryable
    assert other.requests == []


def test_an_export_that_does_not_begin_is_asked_of_the_next_node(
    connect: Connect, nodes: Nodes
) -> None:
    def busy(reply: Reply, _: Asked) -> None:
        reply.problem(503, "overloaded", {"Retry-After": "1"})

    broken, full, good = nodes(drop, busy, lambda reply, _: reply.whole(200, b"whole"))
    with connect([broken.endpoint, full.endpoint, good.endpoint]).export() as stream:
        assert b"".join(stream) == b"whole"
    assert len(broken.requests) == len(full.requests) == 1


def test_an_export_can_be_left_unread(connect: Connect, nodes: Nodes) -> None:
    ended = threading.Event()

    def endless(reply: Reply, _: Asked) -> None:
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


def test_a_long_page_comes_whole(connect: Connect, nodes: Nodes) -> None:
    entry = {"id": "i", "timestamp": 1, "type": "t", "action": "a", "details": {"x": "x" * 10**6}}
    (node,) = nodes(lambda reply, _: reply.json(200, {"entries": [entry] * 5, "count": 5}))
    page = connect([node.endpoint], timeout_s=30).query()
    assert [len(entry.details["x"]) for entry in page.entries] == [10**6] * 5


def test_a_commit_is_repeated_on_every_node_until_it_gets_a_response(
    connect: Connect, nodes: Nodes
) -> None:
    def internal(reply: Reply, _: Asked) -> None:
        reply.problem(500, "internal")

    def busy(reply: Reply, _: Asked) -> None:
        reply.problem(503, "no_leader", {"Retry-After": "1"})

    def unknown(reply: Reply, _: Asked) -> None:
        reply.problem(503, "unknown_outcome")

    faults = iter([drop, internal, half, busy, unknown, internal])

    def fail(reply: Reply, asked: Asked) -> None:
        next(faults, grant)(reply, asked)

    one, other = nodes(fail, fail)
    client = connect([one.endpoint, other.endpoint], timeout_s=60)
    client.reservation("r-1").commit({"tokens": 1800})
    assert next(faults, None) is None
    asked = one.requests + other.requests
    assert min(len(one.requests), len(other.requests)) >= 2
    body = b'{"settlements":[{"reservation":"r-1","action":"commit","cost":{"tokens":1800}}]}'
    assert {(each.path, each.body) for each in asked} == {("/settle/batch", body)}


def test_what_a_block_raises_is_not_hidden_by_an_outage(connect: Connect) -> None:
    reservation = connect([dead_endpoint()], timeout_s=0.1).reservation("r-1")
    with pytest.raises(ZeroDivisionError), reservation:
        _ = 1 / 0


def test_commits_that_wait_for_a_dead_cluster_hold_no_other_call_up(nodes: Nodes) -> None:
    def fail(reply: Reply, asked: Asked) -> None:
        retry_after = "0" if asked.path == "/settle/batch" else "600"
        reply.problem(503, "no_leader", {"Retry-After": retry_after})

    (node,) = nodes(fail)
    with Client([node.endpoint], timeout_s=60) as client, ThreadPoolExecutor(40) as threads:
        commits = [threads.submit(client.reservation("r-1").commit) for _ in range(40)]
        wait_for("commits are retried", lambda: len(node.requests) > 4)
        assert not client.reserve("a", requests=1, window_ms=1)[0].counted
        assert not any(commit.done() for commit in commits)
        node.answer = grant
        for commit in commits:
            commit.result(60)


def test_a_task_that_is_cancelled_ends_at_once(nodes: Nodes) -> None:
    hanging, good = nodes(hang, allow)

    async def run() -> None:
        async with AsyncClient([hanging.endpoint], timeout_s=60) as client:
            task = asyncio.ensure_future(client.check("a", requests=1, window_ms=1))
            while not hanging.requests:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        async with AsyncClient([good.endpoint]) as client:
            assert (await client.check("a", requests=1, window_ms=1)).allowed

    began_s = time.monotonic()
    asyncio.run(run())
    assert time.monotonic() - began_s < 30
    assert len(hanging.requests) == 1


def test_a_client_that_is_closed_ends_its_calls(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = nodes(hang)
    monkeypatch.setattr(_nodes, "HEDGE_S", 0.2)
    client = Client([node.endpoint], timeout_s=60)
    with ThreadPoolExecutor(20) as threads:
        calls: list[Future[object]] = [
            threads.submit(client.check, "a", requests=1, window_ms=1) for _ in range(19)
        ]
        calls += [threads.submit(client.reset, "a")]
        wait_for("calls are under way", lambda: len({one.path for one in node.requests}) > 1)
        client.close()
        for call in calls:
            with pytest.raises(RuntimeError, match="the client was closed"):
                call.result(30)


@pytest.mark.parametrize("steps", range(8))
def test_a_client_that_is_closed_at_any_step_of_a_call_ends_it(nodes: Nodes, steps: int) -> None:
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


def test_a_client_that_is_closed_while_it_connects_ends_its_calls() -> None:
    # It is silent where a handshake is expected.
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor(1) as thread:
        client = Client([f"https://127.0.0.1:{silent.getsockname()[1]}"], timeout_s=60)
        call = thread.submit(client.reset, "a")
        connection, _ = silent.accept()
        client.close()
        with connection, pytest.raises(RuntimeError, match="the client was closed"):
            call.result(30)


def test_a_client_that_was_closed_keeps_no_connection() -> None:
    with fake_nodes(allow) as (node,):
        with Client([node.endpoint]) as client:
            client.check("a", requests=1, window_ms=1)
        with pytest.raises(RuntimeError):
            client.check("a", requests=1, window_ms=1)


def test_requests_in_flight_are_few(nodes: Nodes) -> None:
    free = threading.Event()

    def slow(reply: Reply, asked: Asked) -> None:
        free.wait(60)
        reply.json(200, {"success": True}) if asked.path == "/reset" else allow(reply, asked)

    (node,) = nodes(slow)

    async def run() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            calls: list[asyncio.Task[Any]] = []
            for _ in range(50):
                calls.append(asyncio.create_task(client.reset("a")))
                calls.append(asyncio.create_task(client.check("a", requests=1, window_ms=1)))
                await asyncio.sleep(0.001)
            most = _session.IN_FLIGHT_MAX + _batches.IN_FLIGHT_MAX
            await asyncio.to_thread(wait_for, "all are sent", lambda: len(node.requests) >= most)
            assert len(node.requests) == most
            free.set()
            await asyncio.gather(*calls)

    asyncio.run(run())
    # What had to wait went together.
    batches = [len(checks(asked)) for asked in node.requests if asked.path != "/reset"]
    assert (len(batches), sum(batches)) == (5, 50)


def test_checks_of_threads_that_wait_go_together(nodes: Nodes) -> None:
    free = threading.Event()

    def slow(reply: Reply, asked: Asked) -> None:
        free.wait(60)
        allow(reply, asked)

    (node,) = nodes(slow)
    with Client([node.endpoint], timeout_s=60) as client, ThreadPoolExecutor(100) as threads:
        calls = [threads.submit(client.check, "a", requests=1, window_ms=1) for _ in range(100)]
        wait_for("requests are in flight", lambda: node.requests)
        free.set()
        assert [call.result() for call in calls] == [ANSWER] * 100
    assert len(node.requests) < 100


def test_another_server_at_the_endpoint_is_no_outage(connect: Connect, nodes: Nodes) -> None:
    pages = [(200, b"<h1>hello</h1>"), (404, b"<h1>no</h1>")]
    servers = nodes(*[lambda reply, _, page=page: reply.whole(*page) for page in pages], garbage)
    endpoints = [server.endpoint for server in servers]
    # One that does not speak TLS.
    endpoints.append(servers[0].endpoint.replace("http", "https"))
    for endpoint in endpoints:
        with pytest.raises(ProtocolError, match=endpoint):
            connect([endpoint], fallback="allow").check("a", **LIMIT)


def test_a_response_may_be_chunked_or_end_with_its_connection(
    connect: Connect, nodes: Nodes
) -> None:
    def chunked(reply: Reply, _: Asked) -> None:
        reply.wfile.write(b"HTTP/1.1 103 Early Hints\r\n\r\n")
        reply.head(200, {"Transfer-Encoding": "chunked"})
        for part in (b'{"refunded"', b":2}", b""):
            reply.chunk(part)

    def closing(reply: Reply, _: Asked) -> None:
        reply.head(200, {"Connection": "close"})
        reply.wfile.write(b'{"refunded":2}')

    for node in nodes(chunked, closing):
        client = connect([node.endpoint])
        assert [client.refund("a", amount=2)["refunded"] for _ in range(2)] == [2, 2]


def test_a_host_name_is_resolved(connect: Connect, nodes: Nodes) -> None:
    (node,) = nodes(allow)
    client = connect([node.endpoint.replace("127.0.0.1", "localhost")])
    assert [client.check("a", **LIMIT) for _ in range(3)] == [ANSWER] * 3
    assert {asked.headers["host"].split(":")[0] for asked in node.requests} == {"localhost"}


def test_a_handler_of_the_clients_own_logs_cannot_block_it(nodes: Nodes) -> None:
    (good,) = nodes(allow)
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
        with Client([good.endpoint]) as client, Client([dead_endpoint()]) as dead:
            assert not dead.check("a", requests=1, window_ms=1).counted
            assert client.check("a", requests=1, window_ms=1).allowed
    finally:
        logging.getLogger("tallykeep").removeHandler(handler)
    assert [type(error) for error in raised] == [RuntimeError]


def test_a_request_or_response_that_was_cut_is_sent_again(connect: Connect, nodes: Nodes) -> None:
    def answer(reply: Reply, _: Asked) -> None:
        if (body := bodies.pop(0)) is None:
            reply.problem(400, "broken_body")
        else:
            reply.head(200, {"Connection": "close", "Content-Type": "application/json"})
            reply.wfile.write(body)

    bodies = [None, b'{"refun', b"", b'{"refunded":2}']
    (node,) = nodes(answer)
    assert connect([node.endpoint], timeout_s=60).refund("a", amount=2) == {"refunded": 2}
