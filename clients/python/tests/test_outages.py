"""Tests that an outage loses no usage, and that dead connections do not prolong it."""

import asyncio
import json
import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from conftest import Connect
from tallykeep import AsyncClient, Check, Client, Limit
from tallykeep_testing.fake import ALLOWED, ReceivedRequest, Reply, fake_nodes, grant, list_items
from tallykeep_testing.fixtures import Nodes
from tallykeep_testing.wait import wait_for

RESPONSE = {**ALLOWED, "results": [{"status": 200, **ALLOWED}], "refunded": 1}


def fail(reply: Reply, code: str) -> None:
    reply.problem(503, code, {"Retry-After": "600"})


def list_doubtful_costs(caplog: pytest.LogCaptureFixture) -> list[int]:
    charges = re.findall("may be billed already: (.*)", caplog.text)
    return sorted(json.loads(charge)["cost"] for charge in charges)


@pytest.mark.parametrize(
    ("code", "logged", "charged"),
    [("unknown_outcome", [1, 2, 4, 8, 16], 32), ("no_leader", [], 63)],
)
def test_usage_in_an_outage_is_charged_later_or_only_logged_if_it_may_have_been_counted(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, code: str, logged: list[int], charged: int
) -> None:
    """The node has no route for cancellations, like one of the previous release."""

    def recover(reply: Reply, request: ReceivedRequest) -> None:
        if "/cancel" in request.path:
            reply.problem(404, "not_found")
        else:
            grant(reply, request)

    (node,) = nodes(lambda reply, _: fail(reply, code))

    async def run() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60, fallback="allow") as client:
            (_, reservation), *_ = await asyncio.gather(
                client.reserve("a", "api", cost=100, on_expiry="charge", idempotency_key="2"),
                client.check("a", "api", cost=1),
                client.check("a", "api", cost=2),
                client.check("a", "api", cost=4, idempotency_key="1"),
                client.check_all([Check("a", "api", cost=8)]),
            )
            assert reservation is not None
            await reservation.commit(16)
            # The outage is known by now, so this call is never sent.
            await client.check("a", "api", cost=32)
            node.handler = recover

    asyncio.run(run())
    assert list_doubtful_costs(caplog) == logged
    assert sum(one["cost"] for one in list_items(node, "charges")) == charged


@pytest.mark.parametrize("end", ["close", "exit"])
def test_charge_in_flight_is_logged_as_possibly_billed(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, end: str
) -> None:
    has_ended = threading.Event()

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        if len(node.requests) == 1:
            fail(reply, "no_leader")
        elif request.path == "/charge/batch":
            has_ended.wait(60)
            fail(reply, "unknown_outcome")
        else:
            reply.json(200, RESPONSE)

    (node,) = nodes(respond)
    with Client([node.endpoint], timeout_s=60, fallback="allow") as client:
        client.check("a", "api", cost=7)
        wait_for("the charge is sent", lambda: list_items(node, "charges"))
        if end == "exit":
            client._session.reports.log_undelivered()
        else:
            has_ended.set()
            client.close()
        costs = list_doubtful_costs(caplog)
        has_ended.set()
    assert costs == [7]


@pytest.mark.parametrize("count", [1, 3])
def test_only_one_call_times_out_after_idle_connections_are_silently_dropped(
    connect: Connect, count: int
) -> None:
    used: set[socket.socket] = set()
    dropped: set[socket.socket] = set()

    def respond(reply: Reply, _: ReceivedRequest) -> None:
        if reply.connection in dropped:
            return reply.hang()
        used.add(reply.connection)
        time.sleep(0.05)
        return reply.json(200, RESPONSE)

    with fake_nodes(*[respond] * count) as nodes, ThreadPoolExecutor(8) as threads:
        client = connect([node.endpoint for node in nodes], timeout_s=2)

        def refund(_: int) -> object:
            return client.refund("a", "api", amount=1)

        # No node claims to be the leader, so each burst goes to the next one.
        for _ in nodes:
            list(threads.map(refund, range(8)))
        dropped |= used
        assert not client.check("a", limits=[Limit(1, 1)]).counted
        # A refund has no fallback, so it fails if it uses another dead connection.
        list(threads.map(refund, range(8)))
