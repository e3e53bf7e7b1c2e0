"""Tests how reservations are batched and settled, including after errors and cancellation."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio
import pytest

from conftest import Connect
from tallykeep import (
    AsyncClient,
    AsyncReservation,
    Client,
    OutageError,
    RequestError,
    TallykeepError,
    _batches,
    _reports,
)
from tallykeep_testing.fake import FakeNode, ReceivedRequest, Reply, grant, list_items
from tallykeep_testing.fixtures import Nodes
from tallykeep_testing.wait import wait_for
from test_fallback import FAULTS
from test_fork import run_script


def list_settled(node: FakeNode) -> list[tuple[str, str, object]]:
    """Returns (reservation id, action, cost) for each commit or release that the node received."""
    items = list_items(node, "settlements")
    return [(item["reservation"], item["action"], item.get("cost")) for item in items]


def delay_responses(
    path: str, unblock: threading.Event
) -> Callable[[Reply, ReceivedRequest], None]:
    """Returns a handler that accepts all requests. Requests to ``path`` wait for ``unblock``."""

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        if request.path == path:
            unblock.wait(60)
        grant(reply, request)

    return respond


async def reserve(client: AsyncClient, id: str = "a") -> AsyncReservation:
    _, reservation = await client.reserve(id, "llm", cost={"tokens": 4_000})
    assert reservation is not None
    return reservation


def list_failed(node: FakeNode) -> list[str]:
    return [item["reservation"] for item in list_items(node, "settlements") if item.get("failed")]


def list_reports(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [line for line in caplog.messages if line.startswith("could not settle")]


@pytest.mark.parametrize(
    ("recorded", "committed"),
    [
        ([], None),
        ([1, 2.5], 3),
        ([{"tokens": 1}, {"tokens": 7}], {"tokens": 7}),
        ([{"tokens": 7}, {"images": 1}], {"tokens": 7, "images": 1}),
        ([{"tokens": 7}, 0], 0),
    ],
)
def test_leaving_the_with_block_of_a_reservation_commits_the_recorded_cost(
    connect: Connect, nodes: Nodes, recorded: Any, committed: Any
) -> None:
    (node,) = nodes(grant)
    client = connect([node.endpoint], timeout_s=60)
    reservations = [client.reserve(id, "llm", cost={"tokens": 50, "images": 2})[1] for id in "abc"]
    for reservation in reservations:
        for cost in recorded:
            reservation.record(cost)
    assert list_settled(node) == []
    reservations[0].commit()
    with reservations[1]:
        pass
    with pytest.raises(ZeroDivisionError), reservations[2]:
        _ = 1 / 0
    assert list_settled(node) == [(id, "commit", committed) for id in "abc"]
    assert list_failed(node) == ["c"]


def test_each_rejected_commit_at_the_end_of_a_with_block_is_logged_instead_of_raised(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(grant)
    client = connect([node.endpoint], timeout_s=60)
    reservations = [client.reserve(id, "llm", cost=9)[1] for id in "ab"]
    node.handler = lambda reply, _: reply.problem(403, "forbidden")
    for reservation in reservations:
        with reservation:
            reservation.record(5)
    assert list_reports(caplog) == [
        f'could not settle {{"reservation":"{id}","action":"commit","cost":5}}, which reserved '
        f'[{{"type":"llm","identifier":"{id}","cost":9}}]: tallykeep returned 403: '
        "detail of forbidden"
        for id in "ab"
    ]


def test_reservation_of_the_fallback_has_no_id_to_queue_but_is_billed(nodes: Nodes) -> None:
    (node,) = nodes(lambda reply, _: reply.problem(503, "no_leader", {"Retry-After": "600"}))
    with Client([node.endpoint], timeout_s=60, fallback="allow") as client:
        _, reservation = client.reserve("a", "llm", cost=9)
        assert reservation is not None
        with pytest.raises(OutageError, match="no id") as raised:
            _ = reservation.id
        assert raised.value.retryable
        node.handler = grant
        with reservation:
            reservation.extend(1_000)
            reservation.record(5)
    assert [one["cost"] for one in list_items(node, "charges")] == [5]
    assert list_settled(node) == []


@pytest.mark.parametrize("code", ["no_leader", "unknown_outcome"])
def test_unanswered_commit_is_resent_until_close_unless_the_queue_is_full(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, code: str
) -> None:
    monkeypatch.setattr(_reports, "SETTLEMENTS_MAX", 1)
    monkeypatch.setattr(_reports, "RESEND_S", 0)
    monkeypatch.setattr(_reports, "RESEND_PAUSE_S", 0.01)
    (node,) = nodes(lambda reply, _: reply.problem(503, code, {"Retry-After": "600"}))
    with Client([node.endpoint], timeout_s=60, fallback="allow") as client:
        with client.reservation("dropped"), client.reservation("kept"):
            pass
        node.handler = lambda reply, _: reply.problem(503, "overloaded", {"Retry-After": "600"})
        count = len(node.requests)
        wait_for("the commit is resent", lambda: len(node.requests) > count + 3)
        assert len(list_reports(caplog)) == 1
    for id, report in zip(("dropped", "kept"), list_reports(caplog), strict=True):
        assert id in report
        assert ("may be billed already" in report) == (code == "unknown_outcome")


def test_leaving_the_with_block_sends_nothing_after_an_explicit_commit_or_release(
    connect: Connect, nodes: Nodes
) -> None:
    (node,) = nodes(grant)
    client = connect([node.endpoint], timeout_s=60)
    with suppress(ZeroDivisionError), client.reservation("a") as reservation:
        reservation.record(1)
        reservation.commit(5)
        _ = 1 / 0
    with client.reservation("b") as reservation:
        reservation.release()
    assert list_settled(node) == [("a", "commit", 5), ("b", "release", None)]


def test_leaving_the_with_block_commits_as_failed_after_the_server_rejects_an_explicit_commit(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    def respond(reply: Reply, request: ReceivedRequest) -> None:
        rejected = {"results": [{"status": 400, "code": "unknown_limit"}]}
        reply.json(200, rejected) if b"typo" in request.body else grant(reply, request)

    (node,) = nodes(respond)
    client = connect([node.endpoint], timeout_s=60)
    _, reservation = client.reserve("a", "llm", cost={"tokens": 9})
    with pytest.raises(RequestError), reservation:
        reservation.commit({"typo": 1})
    assert list_settled(node) == [("a", "commit", {"typo": 1}), ("a", "commit", None)]
    assert list_failed(node) == ["a"]


@pytest.mark.parametrize("is_explicit", [True, False])
def test_reservation_is_committed_even_inside_a_cancelled_anyio_scope(
    nodes: Nodes, is_explicit: bool
) -> None:
    (node,) = nodes(grant)

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            reservation = await reserve(client)
            with anyio.CancelScope() as request:
                async with reservation:
                    reservation.record({"tokens": 59})
                    try:
                        request.cancel()
                        await anyio.sleep_forever()
                    finally:
                        if is_explicit:
                            await reservation.commit({"tokens": 60})
            assert request.cancelled_caught

    anyio.run(main)
    assert list_settled(node) == [("a", "commit", {"tokens": 60 if is_explicit else 59})]


@pytest.mark.parametrize("is_closed", [True, False])
def test_reservation_in_an_abandoned_async_generator_commits_its_recorded_cost(
    nodes: Nodes, is_closed: bool
) -> None:
    (node,) = nodes(grant)
    client = AsyncClient([node.endpoint], timeout_s=60)

    async def stream() -> AsyncGenerator[int, None]:
        async with await reserve(client) as reservation:
            for tokens in range(1, 9):
                reservation.record({"tokens": tokens})
                yield tokens

    async def main() -> None:
        tokens = stream()
        assert [await anext(tokens), await anext(tokens)] == [1, 2]
        if is_closed:
            await tokens.aclose()
        else:
            del tokens
            await asyncio.to_thread(wait_for, "the generator ends", lambda: list_settled(node))
        await client.close()

    asyncio.run(main())
    assert list_settled(node) == [("a", "commit", {"tokens": 2})]


async def cancel_until_done(task: asyncio.Task[Any]) -> None:
    while task.cancel():  # noqa: ASYNC110
        await asyncio.sleep(0)


def test_reservation_is_settled_exactly_once_whenever_its_task_is_cancelled(nodes: Nodes) -> None:
    def respond(reply: Reply, request: ReceivedRequest) -> None:
        grant(reply, request)
        responses.release()

    (node,), responses = nodes(respond), threading.Semaphore(0)
    client, entered = AsyncClient([node.endpoint], timeout_s=60), set()

    async def call(id: str) -> None:
        async with await reserve(client, id) as reservation:
            entered.add(id)
            reservation.record({"tokens": 7})
            await asyncio.sleep(0)

    async def main() -> None:
        async with client:
            await client.check("connect", "llm")
            for steps in range(1, 1_000):
                task = asyncio.create_task(call(str(steps)))
                for _ in range(steps):
                    await asyncio.sleep(0)
                    # Give the node time to respond. Without this blocking wait, the call could need
                    # more event loop steps than the test tries.
                    responses.acquire(timeout=0.005)
                if task.done():
                    return task.result()
                await cancel_until_done(task)

    asyncio.run(main())
    reserved = {item["identifier"] for item in list_items(node, "reservations")}
    assert entered < reserved
    expected: list[Any] = [(id, "commit", {"tokens": 7}) for id in entered]
    expected += [(id, "release", None) for id in reserved - entered]
    assert sorted(list_settled(node)) == sorted(expected)


def test_reservation_granted_just_as_its_task_is_cancelled_is_released(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = nodes(grant)

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            batches = client._session._loop_state().reservations[0]
            send = batches._send

            async def send_then_cancel(*arguments: Any) -> Any:
                results = await send(*arguments)
                asyncio.get_running_loop().call_soon(task.cancel)
                return results

            monkeypatch.setattr(batches, "_send", send_then_cancel)
            task = asyncio.create_task(reserve(client))
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(main())
    assert list_settled(node) == [("a", "release", None)]


@pytest.mark.parametrize("key", [None, "k"])
def test_cancelling_reserve_releases_the_reservation_only_without_an_idempotency_key(
    nodes: Nodes, key: str | None
) -> None:
    unblock = threading.Event()
    (node,) = nodes(delay_responses("/reserve/batch", unblock))

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            task = asyncio.create_task(client.reserve("a", "llm", idempotency_key=key))
            await asyncio.to_thread(wait_for, "the request is sent", lambda: node.requests)
            await cancel_until_done(task)
            unblock.set()

    asyncio.run(main())
    assert list_settled(node) == ([] if key else [("a", "release", None)])


def test_a_cancelled_commit_is_resent_after_an_outage(nodes: Nodes) -> None:
    handlers = iter([FAULTS["overloaded"]])
    (node,) = nodes(lambda reply, request: next(handlers, grant)(reply, request))

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=8) as client:
            task = asyncio.create_task(client.reservation("a").commit(5))
            await asyncio.sleep(0)
            await cancel_until_done(task)

    asyncio.run(main())
    assert list_settled(node) == [("a", "commit", 5)] * 2


@pytest.mark.parametrize("steps", range(1, 5))
def test_commit_is_delivered_even_if_its_event_loop_shuts_down_first(
    nodes: Nodes, tmp_path: Path, steps: int
) -> None:
    program = f"""
    import asyncio
    async def main():
        commit = asyncio.create_task(AsyncClient(sys.argv[1:]).reservation("a").commit(5))
        for _ in range({steps} - 1):
            await asyncio.sleep(0)
    asyncio.run(main())
    """
    (node,) = nodes(grant)
    run_script(tmp_path, program, node.endpoint)
    assert list_settled(node) == [("a", "commit", 5)]


def test_a_commit_that_is_undelivered_at_exit_is_logged(nodes: Nodes, tmp_path: Path) -> None:
    log = tmp_path / "usage.log"
    program = f"""
    import logging
    logging.basicConfig(filename={str(log)!r}, format="%(message)s")
    with Client(sys.argv[1:], timeout_s=0.2, fallback="allow").reservation("a") as reservation:
        reservation.record(5)
    """
    (node,) = nodes(FAULTS["overloaded"])
    run_script(tmp_path, program, node.endpoint)
    logged = [json.loads(line) for line in log.read_text().splitlines() if line.startswith("{")]
    assert logged == [{"reservation": "a", "action": "commit", "cost": 5}]


def test_closing_the_client_inside_the_with_block_of_a_reservation_commits_the_recorded_cost(
    nodes: Nodes,
) -> None:
    (node,) = nodes(grant)
    client = Client([node.endpoint], timeout_s=60)
    _, reservation = client.reserve("a", "llm", cost={"tokens": 9, "images": 1})
    assert reservation is not None
    with reservation:
        reservation.record({"tokens": 2})
        client.close()
    assert list_settled(node) == [("a", "commit", {"tokens": 2})]
    assert list_failed(node) == ["a"]


def test_ctrl_c_during_a_client_call_leaves_no_reservation_open(
    nodes: Nodes, tmp_path: Path
) -> None:
    program = """
    import concurrent.futures, contextlib
    from tallykeep import _loop
    wait = concurrent.futures.Future.result

    @contextlib.contextmanager
    def interrupted(is_late):
        def interrupt(future):
            concurrent.futures.Future.result = wait
            if is_late:
                wait(future)
            raise KeyboardInterrupt
        concurrent.futures.Future.result = interrupt
        # Block the event loop, so that the interrupt arrives before the call starts.
        resume = threading.Event()
        if not is_late:
            _loop.start().call_soon_threadsafe(resume.wait)
        with contextlib.suppress(KeyboardInterrupt):
            yield
        resume.set()

    with Client(sys.argv[1:], timeout_s=60) as client:
        with interrupted(is_late=True):
            client.reserve("late", "llm")
        with interrupted(is_late=False):
            client.reservation("commit").commit(5)
        reservation = client.reserve("block", "llm", cost={"tokens": 9})[1]
        with interrupted(is_late=False), reservation:
            reservation.record({"tokens": 2})
            raise KeyboardInterrupt
    """
    (node,) = nodes(grant)
    run_script(tmp_path, program, node.endpoint)
    assert sorted(list_settled(node)) == [
        ("block", "commit", {"tokens": 2}),
        ("commit", "commit", 5),
        ("late", "release", None),
    ]


def test_concurrent_calls_are_batched_apart_from_those_with_idempotency_keys(nodes: Nodes) -> None:
    (node,) = nodes(grant)

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            keys = [None] * 50 + ["k", "l"]
            reservations = await asyncio.gather(
                *[client.reserve(n, "llm", idempotency_key=key) for n, key in enumerate(keys)]
            )
            held = [reservation for _, reservation in reservations if reservation is not None]
            assert [reservation.id for reservation in held] == [str(n) for n in range(52)]
            await asyncio.gather(
                held[0].release(), *[reservation.commit() for reservation in held[1:]]
            )
            await asyncio.gather(*[client.charge("a", "llm", idempotency_key=key) for key in keys])

    asyncio.run(main())
    sent = []
    for request in node.requests:
        items, *keys = json.loads(request.body).values()
        sent.append((request.path, len(items), keys))
    batches: list[tuple[int, Any]] = [(2, [["k", "l"]]), (50, [])]
    expected = [(path, *batch) for path in ("/charge/batch", "/reserve/batch") for batch in batches]
    assert sorted(sent) == [*expected, ("/settle/batch", 52, [])]


@pytest.mark.parametrize(
    ("call", "path"), [("check", "/check/batch"), ("reserve", "/reserve/batch")]
)
def test_full_request_queue_does_not_delay_a_commit(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, call: str, path: str
) -> None:
    monkeypatch.setattr(_batches, "WAITING_MAX", 5)
    monkeypatch.setattr(_batches, "ITEMS_MAX", 2)
    unblock = threading.Event()
    (node,) = nodes(delay_responses(path, unblock))

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            flood = []
            for _ in range(30):
                flood.append(asyncio.create_task(getattr(client, call)("a", "api")))
                await asyncio.sleep(0)
            # The request queue is full, so the client's local fallback answers the last call.
            await flood[-1]
            await client.reservation("a").commit(5)
            assert not flood[0].done()
            unblock.set()
            await asyncio.gather(*flood)

    asyncio.run(main())
    assert list_settled(node) == [("a", "commit", 5)]


def test_close_waits_for_a_pending_commit(nodes: Nodes) -> None:
    unblock = threading.Event()
    (node,) = nodes(delay_responses("/settle/batch", unblock))
    client = Client([node.endpoint], timeout_s=60)

    async def main() -> None:
        commit = asyncio.create_task(asyncio.to_thread(client.reservation("a").commit))
        await asyncio.to_thread(wait_for, "the request is sent", lambda: node.requests)
        close = asyncio.create_task(asyncio.to_thread(client.close))
        assert not (await asyncio.wait([commit, close], timeout=0.1))[0]
        unblock.set()
        await asyncio.gather(commit, close)

    asyncio.run(main())


@pytest.mark.parametrize(("status", "code"), [(401, "unauthorized"), (404, "unknown_reservation")])
def test_rejected_explicit_commit_is_logged_and_the_with_block_sends_no_second_commit(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture, status: int, code: str
) -> None:
    (node,) = nodes(grant)
    _, reservation = connect([node.endpoint], timeout_s=60).reserve("a", "llm", cost={"tokens": 9})
    node.handler = lambda reply, _: reply.problem(status, code)
    with pytest.raises(TallykeepError), reservation:
        reservation.commit({"tokens": 1800})
    assert list_settled(node) == [("a", "commit", {"tokens": 1800})]
    (report,) = list_reports(caplog)
    assert '{"tokens":1800}' in report
    assert '"identifier":"a"' in report
