"""Tests the release of reservations that the cluster may have made without a response."""

import asyncio
from typing import Any

import pytest

from tallykeep import AsyncClient, Check, Client, RequestError, _reports
from tallykeep_testing.fake import FakeNode, ReceivedRequest, Reply, grant, list_items
from tallykeep_testing.fixtures import Nodes
from tallykeep_testing.wait import wait_for
from test_reservations import list_settled

EXPIRED = {"status": 409, "code": "reservation_expired"}


@pytest.fixture(autouse=True)
def fast_resend(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_reports, "RESEND_PAUSE_S", 0.01)


def start_node(nodes: Nodes, *outcomes: Any) -> FakeNode:
    """Starts a node whose first reservations get a 503 with these codes, or these results."""
    remaining = iter(outcomes)

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        match next(remaining, None) if request.path == "/reserve/batch" else None:
            case None:
                grant(reply, request)
            case str(code):
                reply.problem(503, code, {"Retry-After": "600"})
            case result:
                reply.json(200, {"results": [result]})

    return nodes(respond)[0]


def count_logged(caplog: pytest.LogCaptureFixture) -> int:
    return sum(line.startswith("could not release") for line in caplog.messages)


def test_unacknowledged_reservations_are_resent_with_their_key_and_released(
    nodes: Nodes,
) -> None:
    node = start_node(nodes, "unknown_outcome", "no_leader")

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60, fallback="deny") as client:
            cancelled = asyncio.create_task(client.reserve("a", "llm"))
            denied = asyncio.gather(
                client.reserve("b", "llm", wait_s=0.1), client.reserve_all([Check("c", "llm")])
            )
            await asyncio.sleep(0)
            cancelled.cancel()
            assert [decision.reason for decision, _ in await denied] == ["outage"] * 2
            await asyncio.to_thread(wait_for, "the releases are sent", lambda: list_settled(node))

    asyncio.run(main())
    assert len({(request.key, request.body) for request in node.requests[:3]}) == 1
    assert list_settled(node) == [(id, "release", None) for id in ("a", "b", "r-1")]


@pytest.mark.parametrize(("code", "key"), [("no_leader", None), ("unknown_outcome", "own")])
def test_reservation_is_not_resent_if_it_was_not_applied_or_the_caller_chose_its_key(
    nodes: Nodes, code: str, key: str | None
) -> None:
    node = start_node(nodes, code)
    with Client([node.endpoint], timeout_s=60, fallback="deny") as client:
        client.reserve("a", "llm", idempotency_key=key)
    assert len(node.requests) == 1


@pytest.mark.parametrize("on_expiry", ["release", "charge"])
@pytest.mark.parametrize("result", [None, EXPIRED])
def test_usage_allowed_by_the_fallback_is_billed_unless_its_reservation_was_charged_on_expiry(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, on_expiry: Any, result: Any
) -> None:
    node = start_node(nodes, "unknown_outcome", result)
    with Client([node.endpoint], timeout_s=60, fallback="allow") as client:
        _, reservation = client.reserve("a", "llm", cost=800, on_expiry=on_expiry)
        assert reservation is not None
        reservation.commit(700)
    is_charged = on_expiry == "charge" and result is not None
    assert [one["cost"] for one in list_items(node, "charges")] == ([] if is_charged else [700])
    assert list_settled(node) == ([] if result else [("a", "release", None)])
    assert count_logged(caplog) == is_charged


@pytest.mark.parametrize(
    ("bound", "value"), [("UNACKNOWLEDGED_RESEND_S", -60), ("UNACKNOWLEDGED_BATCHES_MAX", 0)]
)
def test_unreleased_reservation_is_logged_if_its_key_has_expired_or_the_queue_is_full(
    nodes: Nodes,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    bound: str,
    value: int,
) -> None:
    monkeypatch.setattr(_reports, bound, value)
    node = start_node(nodes, "unknown_outcome")
    with Client([node.endpoint], timeout_s=60, fallback="deny") as client:
        client.reserve("a", "llm")
    assert (len(node.requests), count_logged(caplog)) == (1, 1)


def test_close_during_an_outage_logs_an_unreleased_reservation_and_its_cost(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(lambda reply, _: reply.problem(503, "unknown_outcome", {"Retry-After": "600"}))
    with Client([node.endpoint], timeout_s=60, fallback="allow") as client:
        _, reservation = client.reserve("a", "llm", cost=800, on_expiry="charge")
        assert reservation is not None
        reservation.commit(700)
    assert count_logged(caplog) == 1
    (given_up,) = (line for line in caplog.messages if "may be billed already" in line)
    assert '"cost":700' in given_up


@pytest.mark.parametrize("failures", [[], ["unknown_outcome"]], ids=["foreground", "background"])
@pytest.mark.parametrize(("fallback", "billed"), [("allow", [700]), ("deny", [])])
def test_retry_releases_an_expired_reservation(
    nodes: Nodes, failures: list[str], fallback: Any, billed: list[int]
) -> None:
    node = start_node(nodes, *failures, EXPIRED | {"expiredReservation": "old"})
    with Client([node.endpoint], timeout_s=60, fallback=fallback) as client:
        _, reservation = client.reserve("a", "llm", cost=800, on_expiry="charge")
        if reservation is not None:
            reservation.commit(700)
    assert list_settled(node) == [("old", "release", None)]
    assert [one["cost"] for one in list_items(node, "charges")] == billed


def test_expired_reservation_is_not_released_if_the_caller_chose_its_key(nodes: Nodes) -> None:
    node = start_node(nodes, EXPIRED | {"expiredReservation": "old"})
    with Client([node.endpoint], timeout_s=60) as client, pytest.raises(RequestError):
        client.reserve("a", "llm", idempotency_key="own")
    assert list_settled(node) == []
