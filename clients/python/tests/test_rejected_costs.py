"""Tests that a mistake in a recorded cost does not make the work free."""

from __future__ import annotations

import asyncio
import json
import threading
from contextlib import suppress
from typing import Any

import pytest

from conftest import Connect
from tallykeep import AsyncClient, _reports
from tallykeep_testing.fake import ReceivedRequest, Reply, grant, list_items
from tallykeep_testing.fixtures import Nodes, unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.wait import wait_for
from test_billing import metered_limit, put_policy, serve
from test_fallback import FAULTS
from test_reservations import list_settled

REJECTION = {"status": 400, "code": "unknown_limit", "detail": "not reserved"}


@pytest.fixture(autouse=True)
def fast_resend(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_reports, "RESEND_PAUSE_S", 0.01)


def list_bills(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [line for line in caplog.messages if "did not bill" in line]


def reject_typo(reply: Reply, request: ReceivedRequest) -> None:
    """Rejects a request whose only item names the limit `typo`, and accepts all others."""
    if b"typo" in request.body:
        return reply.json(200, {"results": [{**REJECTION, "unknownLimits": ["typo"]}]})
    return grant(reply, request)


def test_with_block_bills_the_valid_part_of_a_rejected_cost_or_else_the_reserved_cost(
    connect: Connect, cluster: InstalledCluster, caplog: pytest.LogCaptureFixture
) -> None:
    limits = [metered_limit("input", 9000), metered_limit("output", 9000)]
    put_policy(cluster, type := unique_name(), {"limits": limits})
    url = cluster.create_token("check", "billing", options=["--connection-string"])
    client = connect(url, timeout_s=60)
    output, both = {"output": 1000}, {"input": 200, "output": 300}
    misspelt = {"inptu": 200, "output": 300}
    # The reserved and the recorded cost, how the block runs, the bill, and a part of the log.
    cases: list[tuple[Any, Any, str, Any, str]] = [
        (output, misspelt, "succeeds", {"output": 300}, 'billed {"output":300}, and'),
        (output, misspelt, "fails", {"output": 300}, 'billed {"output":300}; did not bill the re'),
        (output, misspelt, "is queued", {"output": 300}, 'recorded cost {"inptu":200}: tallykeep'),
        (output, {"typo": 5}, "succeeds", output, "billed the reserved cost;"),
        (output, {"typo": 5}, "fails", {}, "billed nothing, because the work failed;"),
        (both, 7, "succeeds", both, "billed the reserved cost; did not bill the recorded cost 7"),
    ]
    for reserved, recorded, how, bill, text in cases:
        caplog.clear()
        _, reservation = client.reserve(name := unique_name(), type, cost=reserved)
        if how == "is queued":
            reservation = client.reservation(reservation.id)
        with suppress(ZeroDivisionError), reservation:
            reservation.record(recorded)
            if how == "fails":
                raise ZeroDivisionError
        periods = client.query_usage(name, type)["periods"]
        assert {one["limit"]: one["total"] for one in periods if one["total"]} == bill
        (line,) = caplog.messages
        assert text in line
        assert (name in line and type in line) or how == "is queued"


def test_cost_that_is_recorded_after_its_block_has_ended_is_logged_once_as_not_billed(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(grant)
    _, reservation = connect([node.endpoint], timeout_s=60).reserve("a", "llm")
    with reservation:
        reservation.record(0)
    assert list_bills(caplog) == []
    reservation.record(20)
    reservation.record(50)
    assert list_settled(node) == [("a", "commit", 0)]
    (line,) = list_bills(caplog)
    assert line.startswith("did not bill the cost 20,")


def test_with_block_commits_without_a_cost_if_the_node_does_not_name_the_unknown_limits(
    connect: Connect, nodes: Nodes
) -> None:
    def respond(reply: Reply, request: ReceivedRequest) -> None:
        is_wrong = b"typo" in request.body
        reply.json(200, {"results": [REJECTION]}) if is_wrong else grant(reply, request)

    (node,) = nodes(respond)
    _, reservation = connect([node.endpoint], timeout_s=60).reserve("a", "llm")
    with pytest.raises(ZeroDivisionError), reservation:  # noqa: PT012
        reservation.record({"tokens": 1, "typo": 1})
        raise ZeroDivisionError
    second = {"reservation": "a", "action": "commit", "failed": True}
    assert list_items(node, "settlements")[1:] == [second]


@pytest.mark.parametrize("failing", ["first", "second"])
def test_commit_without_the_rejected_part_survives_an_outage(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture, failing: str
) -> None:
    def respond(reply: Reply, request: ReceivedRequest) -> None:
        is_rejected = failing == "second" and b"typo" in request.body
        (reject_typo if is_rejected else FAULTS["disk"])(reply, request)

    (node,) = nodes(grant)
    _, reservation = connect([node.endpoint], timeout_s=60).reserve("a", "llm")
    node.handler = respond
    with reservation:
        reservation.record({"tokens": 3, "typo": 1})
    assert list_bills(caplog) == []
    node.handler = reject_typo
    (line,) = wait_for("the bill is logged", lambda: list_bills(caplog))
    assert 'billed {"tokens":3}' in line
    assert list_settled(node)[-1] == ("a", "commit", {"tokens": 3})


def test_failure_of_the_second_commit_is_logged_with_the_rejected_part(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(grant)
    _, reservation = connect([node.endpoint], timeout_s=60).reserve("a", "llm")
    node.handler = lambda reply, _: reply.json(
        200, {"results": [{**REJECTION, "unknownLimits": ["typo"]}]}
    )
    with reservation:
        reservation.record({"tokens": 3, "typo": 1})
    line, item = caplog.messages
    assert line.startswith("could not settle")
    assert '{"typo":1}' in line
    assert (json.loads(item)["cost"], len(list_settled(node))) == ({"tokens": 3}, 2)


@pytest.mark.parametrize("end", ["close", "cancel"])
def test_with_block_that_is_closed_or_cancelled_commits_without_the_rejected_part(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, end: str
) -> None:
    cancelled = threading.Event()

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        if end == "cancel" and b"typo" in request.body:
            cancelled.wait(60)
        reject_typo(reply, request)

    (node,) = nodes(respond)

    async def run() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            _, reservation = await client.reserve("a", "llm")
            assert reservation is not None
            await reservation.__aenter__()
            reservation.record({"tokens": 3, "typo": 1})
            if end == "cancel":
                leaving = asyncio.create_task(reservation.__aexit__(asyncio.CancelledError))
                await asyncio.sleep(0)
                leaving.cancel()
                cancelled.set()

    asyncio.run(run())
    second = {"reservation": "a", "action": "commit", "cost": {"tokens": 3}, "failed": True}
    assert list_items(node, "settlements")[1:] == [second]
    assert len(list_bills(caplog)) == 1


def test_with_block_that_the_fallback_allowed_logs_the_rejected_part_of_its_cost(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(serve)
    client = connect([node.endpoint], timeout_s=60)
    client.check("x", "pro")
    node.handler = FAULTS["disk"]
    _, reservation = client.reserve("x", "pro", cost={"a": 9})
    node.handler = serve
    with reservation:
        reservation.record({"a": 3, "typo": 1})
    (line,) = list_bills(caplog)
    assert 'billed {"a":3}' in line
    assert 'did not bill the recorded cost {"typo":1}' in line
