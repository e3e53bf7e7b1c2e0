"""A caller waits for its turn. With ``LONG_TESTS``, processes share a bucket for 30 s."""

from __future__ import annotations

import asyncio
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from conftest import Connect, Nodes
from support.fake import ALLOWED, Asked, Reply
from support.installed import InstalledCluster
from support.ports import dead_endpoint
from support.wait import wait_for
from tallykeep import AsyncClient, Check, Client, Limit
from test_cluster import some

CALLS: dict[str, Callable[..., Any]] = {
    "check": lambda client, **options: client.check("a", "t", **options),
    "check_all": lambda client, **options: client.check_all([Check("a", "t")], **options),
    "reserve": lambda client, **options: client.reserve("a", "t", **options)[0],
    "reserve_all": lambda client, **options: client.reserve_all([Check("a", "t")], **options)[0],
}


def deny(*waits_ms: int | None) -> Callable[[Reply, Asked], None]:
    """Denies one request with each retry time, and then allows."""
    left = list(waits_ms)

    def answer(reply: Reply, asked: Asked) -> None:
        result: dict[str, Any] = {"status": 200, **ALLOWED, "reservation": "r-1"}
        if left:
            result = {"status": 429, **ALLOWED, "allowed": False, "retryAfterMs": left.pop(0)}
        if b'"atomic"' in asked.body:
            reply.json(result["status"], result)
        else:
            reply.json(200, {"results": [result]})

    return answer


@pytest.mark.parametrize("call", CALLS)
def test_a_denial_is_retried_with_a_new_key(connect: Connect, nodes: Nodes, call: str) -> None:
    (node,) = nodes(deny(30, 20))
    client, start_s = connect([node.endpoint], timeout_s=60), time.monotonic()
    assert CALLS[call](client, wait_s=60).allowed
    assert time.monotonic() - start_s >= 0.05
    assert len({asked.key for asked in node.requests}) == 3


@pytest.mark.parametrize("wait_ms", [None, 60_001])
def test_a_denial_without_hope_is_returned_at_once(
    connect: Connect, nodes: Nodes, wait_ms: int | None
) -> None:
    (node,) = nodes(deny(1, wait_ms))
    client, start_s = connect([node.endpoint], timeout_s=60), time.monotonic()
    decision = client.check("a", "t", wait_s=60)
    assert (decision.allowed, decision.retry_after_ms, len(node.requests)) == (False, wait_ms, 2)
    assert time.monotonic() - start_s < 30


def test_a_caller_waits_for_the_fallback_too(connect: Connect) -> None:
    client = connect([dead_endpoint()])
    assert all(client.check("a", requests=1, window_ms=50, wait_s=60).allowed for _ in range(3))


def test_cancellation_ends_the_wait(nodes: Nodes) -> None:
    (node,) = nodes(deny(600_000))

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            task = asyncio.create_task(client.reserve("a", "t", wait_s=math.inf))
            batches = client._session._loop_state().reservations
            await asyncio.to_thread(
                wait_for, "a denial", lambda: node.requests and batches.is_idle()
            )
            assert task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.wait_for(task, 30)

    asyncio.run(main())
    assert len(node.requests) == 1


@pytest.mark.parametrize("call", CALLS)
def test_an_invalid_wait_is_rejected(connect: Connect, call: str) -> None:
    client = connect([dead_endpoint()])
    with pytest.raises(ValueError, match="wait_s cannot be combined with idempotency_key"):
        CALLS[call](client, wait_s=1, idempotency_key="k")
    for wait_s, error in ((-1, ValueError), (math.nan, ValueError), ("1", TypeError)):
        with pytest.raises(error, match="wait_s must be"):
            CALLS[call](client, wait_s=wait_s)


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


def test_processes_share_a_token_bucket_evenly(cluster: InstalledCluster) -> None:
    is_long = bool(os.environ.get("LONG_TESTS"))
    duration_s, name = 30 if is_long else 4, some()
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
        # The first process to start would get the whole burst.
        with Client(cluster.url, timeout_s=60) as client:
            client.check(name, limits=[Limit(10, 1_000, "token-bucket")], cost=10)
            end_s = time.time() + duration_s
        for worker in workers:
            print(end_s, file=worker.stdin, flush=True)
        turns = [int(worker.communicate(timeout=120)[0]) for worker in workers]
    print("turns:", turns)
    assert sum(turns) >= (9 if is_long else 6) * duration_s
    assert min(turns) >= (sum(turns) / 6 if is_long else 1)
