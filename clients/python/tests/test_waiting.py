"""Tests the ``wait_s`` option, which retries a denied call until the limit has capacity again.

Set ``LONG_TESTS`` to run the token bucket fairness test for 30 s instead of 4 s.
"""

from __future__ import annotations

import asyncio
import math
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest

from conftest import Connect
from tallykeep import AsyncClient, Check, Client, Limit, _nodes
from tallykeep_testing.fake import ALLOWED, ReceivedRequest, Reply, checks
from tallykeep_testing.fixtures import Nodes, unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import dead_endpoint
from tallykeep_testing.wait import wait_for

CALLS: dict[str, Callable[..., Any]] = {
    "check": lambda client, **options: client.check("a", "t", **options),
    "check_all": lambda client, **options: client.check_all([Check("a", "t")], **options),
    "reserve": lambda client, **options: client.reserve("a", "t", **options)[0],
    "reserve_all": lambda client, **options: client.reserve_all([Check("a", "t")], **options)[0],
}


def deny(*waits_ms: int | None) -> Callable[[Reply, ReceivedRequest], None]:
    """Returns a handler that denies the first requests, and allows all later ones.

    ``waits_ms`` holds the retry delay for each denial.
    """
    pending_waits_ms = list(waits_ms)

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        result: dict[str, Any] = {"status": 200, **ALLOWED, "reservation": "r-1"}
        if pending_waits_ms:
            result = {
                "status": 429,
                **ALLOWED,
                "allowed": False,
                "retryAfterMs": pending_waits_ms.pop(0),
            }
        reply.json(200, {"results": [result]})

    return respond


@pytest.mark.parametrize("call", CALLS)
def test_waiting_check_retries_a_denial_with_a_new_idempotency_key(
    connect: Connect, nodes: Nodes, call: str
) -> None:
    (node,) = nodes(deny(30, 20))
    client, start_s = connect([node.endpoint], timeout_s=60), time.monotonic()
    assert CALLS[call](client, wait_s=60).allowed
    assert time.monotonic() - start_s >= 0.05
    assert len({request.key for request in node.requests}) == 3


@pytest.mark.parametrize("wait_ms", [None, 60_001])
def test_denial_is_returned_immediately_if_waiting_cannot_succeed_in_time(
    connect: Connect, nodes: Nodes, wait_ms: int | None
) -> None:
    (node,) = nodes(deny(1, wait_ms))
    client, start_s = connect([node.endpoint], timeout_s=60), time.monotonic()
    decision = client.check("a", "t", wait_s=60)
    assert (decision.allowed, decision.retry_after_ms, len(node.requests)) == (False, wait_ms, 2)
    assert time.monotonic() - start_s < 30


def test_cancellation_stops_a_reserve_call_that_waits_for_capacity(nodes: Nodes) -> None:
    (node,) = nodes(deny(600_000))

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            task = asyncio.create_task(client.reserve("a", "t", wait_s=math.inf))
            batches = client._session._loop_state().reservations[0]
            await asyncio.to_thread(
                wait_for, "a denial", lambda: node.requests and batches.is_idle()
            )
            assert task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.wait_for(task, 30)

    asyncio.run(main())
    assert len(node.requests) == 1


@pytest.mark.parametrize("call", CALLS)
def test_invalid_wait_duration_is_rejected(connect: Connect, call: str) -> None:
    client = connect([dead_endpoint()])
    with pytest.raises(ValueError, match="wait_s cannot be combined with idempotency_key"):
        CALLS[call](client, wait_s=1, idempotency_key="k")
    for wait_s, error in ((-1, ValueError), (math.nan, ValueError), ("1", TypeError)):
        with pytest.raises(error, match="wait_s must be"):
            CALLS[call](client, wait_s=wait_s)


@pytest.mark.parametrize("call", ["check", "reserve"])
@pytest.mark.parametrize(
    ("limits", "cost", "requests_max"),
    [
        ([Limit(200, 1_000, "token-bucket", burst=1)], 1, 900),
        ([Limit(1_000, 500, name="tokens"), Limit(400, 60_000)], {"tokens": 10}, 150),
    ],
)
def test_300_waiting_callers_send_at_most_3_checks_each_and_proceed_together_if_there_is_room(
    cluster: InstalledCluster,
    monkeypatch: pytest.MonkeyPatch,
    call: str,
    limits: list[Limit],
    cost: Any,
    requests_max: int,
) -> None:
    name, bodies, send = unique_name(), [], _nodes.Nodes.send

    def record(self: Any, request: Any, deadline_s: float) -> Any:
        bodies.append(request.body)
        return send(self, request, deadline_s)

    monkeypatch.setattr(_nodes.Nodes, "send", record)

    async def main() -> None:
        async with AsyncClient(cluster.url, timeout_s=60) as client:
            ask = getattr(client, call)
            calls = [ask(name, limits=limits, cost=cost, wait_s=120) for _ in range(300)]
            assert all(await asyncio.gather(*calls))
            assert b"".join(bodies).count(name.encode()) <= 900
            assert len(bodies) <= requests_max
            assert not client._session._loop_state().wait_queues

    asyncio.run(main())


def test_queued_caller_keeps_its_own_deadline_and_cancellation(nodes: Nodes) -> None:
    received: list[object] = []
    is_open = threading.Event()

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        results = []
        for check in checks(request):
            received.append(check)
            denial = {"status": 429, "allowed": False, "retryAfterMs": 1}
            result = {"status": 200, **ALLOWED, "resetTime": len(received)}
            results.append(result if is_open.is_set() else result | denial)
        # Hold the first caller's retry, so that it stays at the front.
        if len(received) == 2:
            is_open.wait(60)
        reply.json(200, {"results": results})

    def has_received(count: int) -> bool:
        return len(received) == count

    (node,) = nodes(respond)

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            front = asyncio.create_task(client.check("a", "t", wait_s=60))
            await asyncio.to_thread(wait_for, "a retry", partial(has_received, 2))
            tasks = []
            for count, wait_s in enumerate((3, 60, 60), 3):
                tasks.append(asyncio.create_task(client.check("a", "t", wait_s=wait_s)))
                await asyncio.to_thread(wait_for, "a check", partial(has_received, count))
            hurried, cancelled, patient = tasks
            denial = await hurried
            assert (denial.allowed, denial.reset_time_ms, len(received)) == (False, 5, 5)
            assert (await client.check("a", "t")).reset_time_ms == 6
            cancelled.cancel()
            front.cancel()
            is_open.set()
            assert (await patient).allowed
            assert (front.cancelled(), cancelled.cancelled(), len(received)) == (True, True, 7)

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["threads", "asyncio"])
@pytest.mark.parametrize("action", ["commit", "release"])
def test_settlement_ends_the_sleep_of_the_first_caller(
    nodes: Nodes, kind: str, action: str
) -> None:
    # The second denial goes to a caller that is certain to be in the queue.
    handlers = [deny(), deny(1), deny(500_000)]

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        if b'"action"' in request.body:
            reply.json(200, {"results": [{"status": 200, "state": "committed"}]})
        else:
            (handlers.pop(0) if handlers else deny())(reply, request)

    (node,) = nodes(respond)

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            _, held = await client.reserve("a", "t")
            waiting = asyncio.create_task(client.reserve("a", "t", wait_s=600))
            await asyncio.to_thread(wait_for, "a retry", lambda: not handlers)
            await getattr(held, action)()
            assert (await asyncio.wait_for(waiting, 60))[0].allowed

    if kind == "asyncio":
        asyncio.run(main())
        return
    with ThreadPoolExecutor() as pool, Client([node.endpoint], timeout_s=60) as client:
        _, held = client.reserve_all([Check("a", "t")])
        waiting = pool.submit(client.reserve_all, [Check("a", "t")], wait_s=600)
        wait_for("a retry", lambda: not handlers)
        getattr(held, action)()
        assert waiting.result(60)[0].allowed


def test_reserve_all_does_not_queue_behind_reserve(nodes: Nodes) -> None:
    (node,) = nodes(deny(1, 500_000, 1))

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            single = asyncio.create_task(client.reserve("a", "t", wait_s=600))
            await asyncio.to_thread(wait_for, "a retry", lambda: len(node.requests) == 2)
            assert (await client.reserve_all([Check("a", "t")], wait_s=30))[0].allowed
            single.cancel()

    asyncio.run(main())


WORKER = """
import sys, time
from tallykeep import Client, Limit

limits, turns = [Limit(10, 1_000, "token-bucket")], 0
with Client(timeout_s=60) as client:
    client.check(sys.argv[1], limits=limits, cost=0)
    print(flush=True)
    end_s = float(input())
    while (left_s := end_s - time.time()) > 0:
        decision = client.check(sys.argv[1], limits=limits, wait_s=left_s)
        assert decision.counted
        if not decision.allowed:
            break
        turns += 1
print(turns)
"""


def test_every_process_waiting_on_a_shared_token_bucket_gets_some_of_its_tokens(
    cluster: InstalledCluster,
) -> None:
    is_long = bool(os.environ.get("LONG_TESTS"))
    duration_s, name = 30 if is_long else 4, unique_name()
    with ExitStack() as stack:
        workers: list[Any] = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", WORKER, name],
                    env=os.environ | {"TALLYKEEP_URL": cluster.url},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            for _ in range(3)
        ]
        for worker in workers:
            worker.stdout.readline()
        # Empty the bucket, or the first process to start would get the whole burst.
        with Client(cluster.url, timeout_s=60) as client:
            client.check(name, limits=[Limit(10, 1_000, "token-bucket")], cost=10)
            end_s = time.time() + duration_s
        for worker in workers:
            print(end_s, file=worker.stdin, flush=True)
        turns = [int(worker.communicate(timeout=120)[0]) for worker in workers]
    print("turns:", turns)
    assert sum(turns) >= (9 if is_long else 6) * duration_s
    assert min(turns) >= (sum(turns) / 6 if is_long else 1)
