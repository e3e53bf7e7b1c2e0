"""Tests the cancellation of checks that the cluster may have billed without a response."""

import asyncio
import json
import subprocess
import sys
import time
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

from conftest import Connect
from tallykeep import AsyncClient, Check, Client, _clock, _reports, _unacknowledged
from tallykeep_testing.fake import ALLOWED, FakeNode, ReceivedRequest, Reply, grant, list_items
from tallykeep_testing.fixtures import Nodes
from tallykeep_testing.wait import wait_for
from test_billing import RATE, metered_limit
from test_fallback import LIMIT

DENIED = "tallykeep: a denied check may be billed: "
GIVEN_UP = "tallykeep: gave up a charge, which may be billed already: "
FOUND = {"status": 200, "found": True}
MISSING = {"status": 200, "found": False}
POLICIES = [
    {"type": "paid", "limits": [RATE, metered_limit("calls", 0)]},
    {"type": "free", "limits": [RATE]},
]


@pytest.fixture(autouse=True)
def fast_resend(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_reports, "RESEND_PAUSE_S", 0.01)


def start_node(nodes: Nodes, *outcomes: Any, code: str = "unknown_outcome") -> FakeNode:
    """Starts a node that fails each check with ``code``, unless its identifier is "first".

    Cancellations get ``outcomes`` in turn, and then the last one again. An outcome is a status and
    a code, the result of each item, or a function that returns that result.
    """
    remaining = iter(outcomes)

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        url = urlsplit(request.path)
        if url.path == "/check/batch/cancel":
            outcome = next(remaining, outcomes[-1])
            if isinstance(outcome, tuple):
                return reply.problem(outcome[0], outcome[1], {"Retry-After": "600"})
            items = parse_qs(url.query).get("items", ["0"])[0].split(",")
            results = [outcome() if callable(outcome) else outcome for _ in items]
            return reply.json(200, {"results": results})
        if url.path != "/check/batch":
            return grant(reply, request)
        if b'"first"' in request.body or b'"windowMs":1}' in request.body:
            return reply.json(200, {"results": [{"status": 200, **ALLOWED}], "policies": POLICIES})
        return reply.problem(503, code, {"Retry-After": "600"})

    return nodes(respond)[0]


def list_cancellations(node: FakeNode) -> list[ReceivedRequest]:
    return [request for request in node.requests if "/cancel" in request.path]


def list_logged(lines: list[str], prefix: str) -> list[Any]:
    return [json.loads(line.removeprefix(prefix)) for line in lines if line.startswith(prefix)]


@pytest.mark.parametrize("result", [FOUND, MISSING])
def test_cancellation_repeats_the_request_and_names_the_checks_that_may_be_metered(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, result: Any
) -> None:
    node = start_node(nodes, (503, "no_leader"), (503, "unknown_outcome"), result)

    async def main() -> None:
        options: Any = {"timeout_s": 60, "token": "old", "limiter_binding": "B"}
        async with AsyncClient([node.endpoint], **options) as client:
            await client.check("first", "paid")
            await asyncio.gather(
                client.check("a", "paid"),
                client.check("a", "free"),
                client.check("a", "paid", cost=0),
                client.check("a", "paid", cost={"rate": 1}),
                client.check("a", "paid", cost={"calls": 2}, wait_s=0.1),
                client.check("a", "uncached", **LIMIT),
                client.check("a", "uncached", cost={"calls": 0}),
                client.check("a", "uncached"),
            )
            client.set_token("new")
            await asyncio.to_thread(wait_for, "it is resent", lambda: list_cancellations(node)[2])

    asyncio.run(main())
    batch, cancellations = node.requests[1], list_cancellations(node)
    assert [one.path for one in cancellations] == ["/check/batch/cancel?items=0,4,7&binding=B"] * 3
    assert all((one.headers, one.body) == (batch.headers, batch.body) for one in cancellations)
    assert "may be billed" not in caplog.text


def test_atomic_check_is_cancelled_whole_and_each_metered_part_is_logged_if_that_fails(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    node = start_node(nodes, (404, "not_found"))
    client = connect([node.endpoint], timeout_s=60)
    client.check("first", "paid")
    start_ms = time.time() * 1000
    checks = [Check("a", "free"), Check("b", "paid"), Check("c", "uncached", cost={"calls": 5})]
    assert not client.check_all(checks)
    logged = wait_for("both are logged", lambda: list_logged(caplog.messages, DENIED)[1:])
    assert [request.path for request in list_cancellations(node)] == ["/check/batch/cancel?items=0"]
    time_ms = logged[0]["time"]
    assert start_ms - 10 <= time_ms <= time.time() * 1000
    assert list_logged(caplog.messages, DENIED) == [
        {"type": "paid", "identifier": "b", "cost": 1, "time": time_ms},
        {"type": "uncached", "identifier": "c", "cost": {"calls": 5}, "time": time_ms},
    ]


@pytest.mark.parametrize(("code", "key"), [("no_leader", None), ("unknown_outcome", "own")])
def test_check_is_left_alone_if_it_was_not_applied_or_the_caller_chose_its_key(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, code: str, key: str | None
) -> None:
    node = start_node(nodes, FOUND, code=code)
    with Client([node.endpoint], timeout_s=60) as client:
        client.check("first", "paid")
        assert not client.check("a", "paid", idempotency_key=key)
    with Client([node.endpoint], timeout_s=60) as client:
        assert not client.check_all([Check("a", "paid")], idempotency_key=key)
    assert list_cancellations(node) == []
    assert "may be billed" not in caplog.text


@pytest.mark.parametrize("fallback", ["allow", "deny"])
@pytest.mark.parametrize(
    "outcome",
    [
        FOUND,
        MISSING,
        FOUND | {"unrefunded": 1},
        {"status": 403, "code": "forbidden"},
        (400, "not_cancellable"),
        (404, "not_found"),
        (503, "not_yet_supported"),
        (503, "no_leader"),
    ],
    ids=str,
)
def test_allowed_check_is_charged_after_its_cancellation_and_any_check_is_logged_without_it(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, fallback: Any, outcome: Any
) -> None:
    node = start_node(nodes, outcome)
    with Client([node.endpoint], timeout_s=60, fallback=fallback) as client:
        client.check("first", "paid")
        client.check("a", "paid", cost=7)
    costs = {
        "charged": [one["cost"] for one in list_items(node, "charges")],
        "given up": [one["cost"] for one in list_logged(caplog.messages, GIVEN_UP)],
        "denied": [one["cost"] for one in list_logged(caplog.messages, DENIED)],
    }
    if outcome in (FOUND, MISSING):
        expected = {"charged": [7]} if fallback == "allow" else {}
    else:
        expected = {"given up" if fallback == "allow" else "denied": [7]}
    assert {name: listed for name, listed in costs.items() if listed} == expected
    assert len(list_cancellations(node)) == 1 or outcome == (503, "no_leader")


@pytest.mark.parametrize(
    ("result", "pause_s", "is_logged"),
    [(MISSING, 100, False), (MISSING, 110, True), (FOUND, 110, False)],
)
def test_missing_decision_proves_nothing_once_the_key_may_have_expired(
    nodes: Nodes,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    result: Any,
    pause_s: int,
    is_logged: bool,
) -> None:
    paused_s = 0

    def pause_client() -> Any:
        nonlocal paused_s
        paused_s = pause_s
        return result

    clock = SimpleNamespace(monotonic=lambda: _clock.monotonic() + paused_s)
    monkeypatch.setattr(_unacknowledged, "_clock", clock)
    node = start_node(nodes, pause_client)
    with Client([node.endpoint], timeout_s=60) as client:
        client.check("a", "paid")
    assert str(node.requests[0].key).endswith(";ttl=120")
    assert len(list_logged(caplog.messages, DENIED)) == is_logged


@pytest.mark.parametrize(
    ("bound", "value"), [("UNACKNOWLEDGED_RESEND_S", -60), ("UNACKNOWLEDGED_BATCHES_MAX", 0)]
)
def test_denied_check_is_logged_if_its_key_has_expired_or_the_queue_is_full(
    nodes: Nodes,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    bound: str,
    value: int,
) -> None:
    monkeypatch.setattr(_reports, bound, value)
    node = start_node(nodes, FOUND)
    with Client([node.endpoint], timeout_s=60) as client:
        client.check("a", "paid")
    assert (len(node.requests), len(list_logged(caplog.messages, DENIED))) == (1, 1)


def test_blocking_check_is_cancelled_if_only_its_first_attempt_may_have_been_applied(
    nodes: Nodes,
) -> None:
    node = start_node(nodes, FOUND, code="no_leader")
    respond = node.handler

    def fail_once(reply: Reply, _: ReceivedRequest) -> None:
        node.handler = respond
        reply.problem(503, "unknown_outcome")

    with Client([node.endpoint], timeout_s=60) as client:
        client.check("first", "paid")
        node.handler = fail_once
        assert not client.check("a", "paid")
    assert [one.key for one in list_cancellations(node)] == [node.requests[1].key]


@pytest.mark.parametrize(("fallback", "kind"), [("local", "cancellation"), ("allow", "charge")])
def test_check_is_pending_until_it_is_cancelled_in_case_the_process_is_killed(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, fallback: Any, kind: str
) -> None:
    node = start_node(nodes, FOUND)
    with Client([node.endpoint], timeout_s=60, fallback=fallback) as client:
        client.check("first", "paid")
        respond = node.handler
        node.handler = lambda reply, _: reply.problem(
            503, "unknown_outcome", {"Retry-After": "600"}
        )
        client.check("a", "paid", cost=5)
        (marked,) = list_logged(caplog.messages, f"tallykeep: pending {kind}: ")
        assert marked["identifier"] == "a"
        node.handler = respond
    assert f"tallykeep: no {kind}s are pending" in caplog.messages


def test_process_that_exits_logs_the_denied_checks_that_it_has_not_cancelled(nodes: Nodes) -> None:
    node = start_node(nodes, (503, "no_leader"))
    program = f"import tallykeep; tallykeep.Client([{node.endpoint!r}]).check('a', 'paid', cost=5)"
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60
    )
    logged = list_logged(ran.stderr.splitlines(), DENIED)
    assert [(one["identifier"], one["cost"]) for one in logged] == [("a", 5)], ran.stderr
