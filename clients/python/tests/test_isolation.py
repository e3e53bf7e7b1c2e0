"""Tests that neither a flood nor a distant cluster is mistaken for a failure."""

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from conftest import Connect
from tallykeep import AsyncClient, Check, Limit, _batches, _clock, _session
from tallykeep_testing.fake import ALLOWED, ReceivedRequest, Reply, fake_nodes
from tallykeep_testing.fixtures import Nodes

RESPONSE = {**ALLOWED, "results": [{"status": 200, **ALLOWED}], "expiresInMs": 1}
LIMITS = [Limit(100, 600_000)]
FLOODS: dict[str, Callable[[AsyncClient, str], Any]] = {
    "plain": lambda client, _: client.check("attacker", limits=LIMITS),
    "keyed": lambda client, id: client.check("attacker", limits=LIMITS, idempotency_key=id),
    "atomic": lambda client, _: client.check_all([Check("attacker", limits=LIMITS)]),
    "reservations": lambda client, _: client.reserve("attacker", limits=LIMITS),
    "entries": lambda client, id: client.log("attacker", "login", idempotency_key=id),
    "queries": lambda client, _: client.query(user_id="attacker"),
}


@pytest.fixture(autouse=True)
def small_queues(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets each queue have four calls in flight."""
    monkeypatch.setattr(_batches, "ITEMS_MAX", 1)
    monkeypatch.setattr(_session, "IN_FLIGHT_MAX", 4)


def advance_clock(monkeypatch: pytest.MonkeyPatch, time_s: float) -> None:
    read = _clock.monotonic
    monkeypatch.setattr(_clock, "monotonic", lambda: read() + time_s)


@pytest.mark.parametrize("kind", FLOODS)
def test_flood_delays_no_other_call(nodes: Nodes, kind: str) -> None:
    has_ended = threading.Event()

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        if b"attacker" in request.body:
            has_ended.wait(60)
        reply.json(200, RESPONSE)

    async def run() -> None:
        async with AsyncClient([nodes(respond)[0].endpoint], timeout_s=20) as client:
            flood = [asyncio.create_task(FLOODS[kind](client, str(id))) for id in range(20)]
            await asyncio.sleep(0)
            await client.grant("customer", "api", limit="calls", id="payment", amount=1)
            await client.change_terms("customer", "api", plan="pro")
            await client.reservation("job").extend(1_000)
            assert (await client.check("visitor", limits=LIMITS)).counted
            assert (await client.check_all([Check("visitor", limits=LIMITS)])).counted
            assert not any(call.done() for call in flood)
            has_ended.set()
            await asyncio.gather(*flood, return_exceptions=True)

    asyncio.run(run())


def test_calls_that_expire_in_the_queue_of_a_flood_use_the_fallback_and_start_no_outage(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = nodes(lambda reply, _: reply.json(200, RESPONSE))

    async def run() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            limits = [Limit(15, 600_000)]
            flood = asyncio.gather(*[client.check("attacker", limits=limits) for _ in range(20)])
            await asyncio.sleep(0)
            advance_clock(monkeypatch, 59.5)
            assert [one.allowed for one in await flood] == [True] * 15 + [False] * 5
            assert not node.requests
            assert (await client.check("visitor", limits=LIMITS)).counted

    asyncio.run(run())


def test_failure_starts_no_outage_if_the_cluster_has_decided_something_since_the_call(
    nodes: Nodes,
) -> None:
    has_decided = threading.Event()

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        if b"attacker" not in request.body:
            return reply.json(200, RESPONSE)
        has_decided.wait(60)
        return reply.problem(503, "overloaded", {"Retry-After": "600"})

    async def run() -> None:
        async with AsyncClient([nodes(respond)[0].endpoint], timeout_s=60) as client:
            failing = asyncio.create_task(FLOODS["atomic"](client, ""))
            await client.check("visitor", limits=LIMITS)
            has_decided.set()
            assert not (await failing).counted
            assert (await client.check("visitor", limits=LIMITS)).counted

    asyncio.run(run())


def test_flood_starts_an_outage_once_the_cluster_has_decided_nothing_since_the_call(
    nodes: Nodes,
) -> None:
    (node,) = nodes(lambda reply, _: reply.hang())

    async def run() -> None:
        async with AsyncClient([node.endpoint], timeout_s=0.5) as client:
            calls = [asyncio.create_task(FLOODS["atomic"](client, "")) for _ in range(5)]
            await asyncio.sleep(0)
            # The calls of the ordinary lane would start the outage themselves.
            for call in calls[:4]:
                call.cancel()
            assert (await calls[4]).allowed

    asyncio.run(run())


def test_flood_of_one_type_does_not_delay_another_type_for_the_same_identifier(
    nodes: Nodes,
) -> None:
    has_ended = threading.Event()

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        if b'"cost":2' in request.body:
            has_ended.wait(60)
        reply.json(200, RESPONSE)

    async def run() -> None:
        async with AsyncClient([nodes(respond)[0].endpoint], timeout_s=60) as client:
            # The first four calls of the flood are in the ordinary lane, and do not hang.
            checks = [
                Check("alice", "login", limits=LIMITS, cost=cost) for cost in [1] * 4 + [2] * 16
            ]
            flood = [asyncio.create_task(client.check_all([check])) for check in checks]
            await asyncio.sleep(0)
            assert (await client.check_all([Check("alice", "api", limits=LIMITS)])).counted
            assert not any(call.done() for call in flood[4:])
            has_ended.set()
            await asyncio.gather(*flood)

    asyncio.run(run())


def test_client_keeps_its_connection_to_a_distant_leader(connect: Connect) -> None:
    def respond_late(reply: Reply, _: ReceivedRequest) -> None:
        time.sleep(0.3)
        reply.json(200, RESPONSE, {"Tallykeep-Leader": "true"})

    with fake_nodes(respond_late, lambda reply, _: reply.hang()) as (leader, other):
        client = connect([leader.endpoint, other.endpoint], timeout_s=60)
        for _ in range(3):
            assert client.check("a", limits=LIMITS).counted
        assert leader.connection_count == 1
        assert other.connection_count <= 1, "only the first check may be hedged"
