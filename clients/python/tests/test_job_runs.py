"""Tests the runs of a queued job with fake nodes. The scenarios test them with a cluster."""

import asyncio
import pickle
from contextlib import suppress
from typing import Any

import pytest

from conftest import Connect
from tallykeep import AsyncClient, Client, RequestError, ReservationError
from tallykeep_testing.fake import ReceivedRequest, Reply, grant
from tallykeep_testing.fixtures import Nodes
from tallykeep_testing.wait import wait_for
from test_reservations import cancel_until_done, list_reports, list_settled

EXPIRED, SETTLED = (409, "reservation_expired"), (409, "reservation_settled")
OUTAGE, FULL = (503, "no_leader"), (507, "reservations_full")


def route(**responses: Any) -> Any:
    """Returns a handler that selects an error or a body by the last segment of the path."""

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        match responses.get(request.path.rsplit("/", 1)[1]):
            case None:
                grant(reply, request)
            case (status, code):
                reply.problem(status, code, {"Retry-After": "600"})
            case body:
                reply.json(200, body)

    return respond


@pytest.mark.parametrize(
    ("fallback", "responses"),
    [
        ("deny", {"extend": OUTAGE}),
        ("deny", {"extend": EXPIRED, "confirm": OUTAGE}),
        ("local", {"extend": EXPIRED, "confirm": OUTAGE}),
        ("allow", {"extend": EXPIRED, "confirm": FULL}),
        ("allow", {"extend": SETTLED, "job": OUTAGE}),
    ],
)
def test_job_run_raises_a_retryable_denial_if_the_cluster_cannot_confirm_it_now(
    connect: Connect, nodes: Nodes, fallback: str, responses: Any
) -> None:
    (node,) = nodes(route(**responses))
    client = connect([node.endpoint], timeout_s=60, fallback=fallback, renew_reservations=False)
    with pytest.raises(ReservationError) as raised, client.reservation("job"):
        pytest.fail("the work ran")
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.reason, error.result.reason, error.retryable) == ("denied", "outage", True)


def test_job_that_starts_during_an_outage_confirms_its_expired_reservation_afterwards(
    connect: Connect, nodes: Nodes
) -> None:
    (node,) = nodes(route(extend=OUTAGE))
    with connect([node.endpoint], timeout_s=60, fallback="allow").reservation("job"):
        node.handler = route(extend=EXPIRED, confirm={"expiresInMs": 600_000})
        wait_for(
            "the reservation is confirmed", lambda: node.requests[-1].path.endswith("/confirm")
        )
    assert list_settled(node) == [("job", "commit", None)]


def test_wrong_token_is_not_hidden_by_the_fallback(connect: Connect, nodes: Nodes) -> None:
    (node,) = nodes(route(extend=(401, "unauthorized")))
    with pytest.raises(RequestError), connect([node.endpoint], timeout_s=60).reservation("job"):
        pytest.fail("the work ran")


@pytest.mark.parametrize("succeeds", [True, False])
def test_job_that_is_still_running_at_close_commits_only_if_it_succeeds(
    nodes: Nodes, succeeds: bool
) -> None:
    (node,) = nodes(grant)
    client = Client([node.endpoint], timeout_s=60)
    with suppress(SystemExit), client.reservation("job") as reservation:
        reservation.record({"tokens": 2})
        client.close()
        reservation.record({"images": 1})
        if not succeeds:
            raise SystemExit
    assert list_settled(node) == (
        [("job", "commit", {"tokens": 2, "images": 1})] if succeeds else []
    )


def test_cancelled_job_run_leaves_its_reservation_open(nodes: Nodes) -> None:
    (node,), has_begun = nodes(grant), asyncio.Event()

    async def work(client: AsyncClient) -> None:
        async with client.reservation("job"):
            has_begun.set()
            await asyncio.Future()

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            task = asyncio.create_task(work(client))
            await has_begun.wait()
            await cancel_until_done(task)

    asyncio.run(main())
    assert list_settled(node) == []


@pytest.mark.parametrize("is_resent", [True, False])
@pytest.mark.parametrize(("state", "reports"), [("committed", 0), ("released", 1)])
def test_late_commit_is_logged_unless_another_run_has_billed_the_job(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, state: str, reports: int, is_resent: bool
) -> None:
    handlers = iter([grant, route(batch=OUTAGE)] if is_resent else [])
    settled = route(batch=SETTLED, job={"state": state})
    (node,) = nodes(lambda reply, request: next(handlers, settled)(reply, request))
    client = Client([node.endpoint], timeout_s=60, renew_reservations=False)
    with client, client.reservation("job"):
        pass
    assert len(list_reports(caplog)) == reports


def test_reservation_that_was_committed_as_failed_is_reported_as_released(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(grant)
    client = connect([node.endpoint], timeout_s=60, renew_reservations=False)
    with client.reservation("job"):
        failed = {"state": "committed", "failed": True}
        node.handler = route(extend=SETTLED, batch=SETTLED, job=failed)
    with pytest.raises(ReservationError) as raised, client.reservation("job"):
        pytest.fail("the work ran")
    assert (raised.value.reason, len(list_reports(caplog))) == ("released", 1)


def test_running_job_keeps_confirming_its_reservation_after_a_denial(
    connect: Connect, nodes: Nodes
) -> None:
    (node,) = nodes(route(extend={"expiresInMs": 1}))
    with connect([node.endpoint], timeout_s=60).reservation("job"):
        node.handler = route(extend=EXPIRED, confirm=FULL)
        wait_for(
            "the confirmation is repeated",
            lambda: sum(one.path.endswith("/confirm") for one in node.requests) > 1,
        )
