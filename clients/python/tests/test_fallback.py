"""Tests the fallback, which decides checks inside the client while the cluster is unavailable.

``test_vectors`` tests the exact counts and reset times that the fallback computes. The section
``outages`` of ``tests/data/scenarios.json`` has the cases that need no fake node or clock.
"""

from __future__ import annotations

import asyncio
import copy
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from conftest import Connect
from tallykeep import (
    AsyncClient,
    Check,
    Limit,
    RequestError,
    _batches,
    _clock,
    _counts,
    _fallback,
    _session,
)
from tallykeep._counts import Claim, Counts, Rule
from tallykeep_testing.fake import ALLOWED, ReceivedRequest, Reply, allow, checks
from tallykeep_testing.fixtures import Nodes
from tallykeep_testing.ports import dead_endpoint
from tallykeep_testing.wait import wait_for

HOUR_MS = 3_600_000
LIMIT: dict[str, Any] = {"requests": 3, "window_ms": HOUR_MS}
Fault = Callable[[Reply, ReceivedRequest], None]


def reject_as_full(reply: Reply, request: ReceivedRequest) -> None:
    """Rejects every check of a batch with ``object_full``."""
    problem = {"status": 507, "code": "object_full", "detail": "full"}
    reply.json(200, {"results": [problem for _ in checks(request)]})


FAULTS: dict[str, Fault] = {
    "silent": lambda reply, _: reply.hang(),
    "broken": lambda reply, _: reply.drop(),
    "overloaded": lambda reply, _: reply.problem(503, "overloaded", {"Retry-After": "9"}),
    "proxy": lambda reply, _: reply.send(500, b"<h1>oh</h1>"),
    "proxy's limit": lambda reply, _: reply.send(429, b"<h1>slow down</h1>"),
    "proxy's timeout": lambda reply, _: reply.send(408, b""),
    "token": lambda reply, _: reply.problem(429, "token_rate_limited", {"Retry-After": "9"}),
    "disk": lambda reply, _: reply.problem(507, "insufficient_storage"),
    "quota": reject_as_full,
}


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Replaces the fallback's clock. A test sets the time by assigning ``clock[0]``, in ms."""
    now_ms = [0]
    monkeypatch.setattr(_fallback, "read_clock", lambda: (now_ms[0], 0))
    return now_ms


@pytest.mark.parametrize("fault", FAULTS)
def test_client_enforces_the_limit_locally_in_every_kind_of_outage(
    connect: Connect, nodes: Nodes, fault: str
) -> None:
    (node,) = nodes(FAULTS[fault])
    client = connect([node.endpoint], timeout_s=0.1)
    decisions = [client.check("a", **LIMIT) for _ in range(5)]
    assert [decision.allowed for decision in decisions] == [True] * 3 + [False] * 2
    assert not any(decision.counted for decision in decisions)


@pytest.mark.parametrize("fallback", ["local", "allow", "deny"])
def test_401_response_raises_request_error_even_during_an_outage(
    connect: Connect, nodes: Nodes, fallback: str
) -> None:
    (node,) = nodes(FAULTS["overloaded"])
    client = connect([node.endpoint], fallback=fallback)
    assert not client.check("a", **LIMIT).counted
    node.handler = lambda reply, _: reply.problem(401, "unauthenticated")

    def get_error_code() -> str | None:
        try:
            client.check("a", **LIMIT)
        except RequestError as error:
            return error.code
        return None

    assert wait_for("the error is raised", get_error_code) == "unauthenticated"


def test_client_detects_the_end_of_an_outage_with_a_single_probe_request(
    connect: Connect,
    nodes: Nodes,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(_session, "OUTAGE_S", 600)
    unblock = threading.Event()

    def slow(reply: Reply, request: ReceivedRequest) -> None:
        unblock.wait(60)
        allow(reply, request)

    (node,) = nodes(lambda reply, _: reply.problem(503, "no_leader", {"Retry-After": "600"}))
    client = connect([node.endpoint], timeout_s=60)
    assert not client.check("a", **LIMIT).counted
    node.handler = slow
    assert not any(client.check("a", **LIMIT).counted for _ in range(50))
    wait_for("the probe arrives", lambda: len(node.requests) > 1)
    assert [[check.get("cost") for check in checks(request)] for request in node.requests] == [
        [None],
        [0],
    ]
    unblock.set()
    wait_for("the outage ends", lambda: client.check("a", **LIMIT).counted)
    line = caplog.records[0].getMessage()
    assert line.startswith("checks without a decision: 1: tallykeep at http")
    assert len(caplog.records) < 10


def test_tight_async_check_loop_does_not_prevent_recovery_from_an_outage(nodes: Nodes) -> None:
    (node,) = nodes(FAULTS["overloaded"])

    async def run() -> None:
        async with AsyncClient([node.endpoint]) as client:
            assert not (await client.check("a", **LIMIT)).counted
            node.handler, end_s = allow, time.monotonic() + 60
            while not (await client.check("a", **LIMIT)).counted:
                assert time.monotonic() < end_s

    asyncio.run(run())


def test_only_new_identifiers_are_limited_locally_when_the_server_quota_is_full(
    connect: Connect, nodes: Nodes
) -> None:
    (node,) = nodes(
        lambda reply, request: (reject_as_full if b"new" in request.body else allow)(reply, request)
    )
    client = connect([node.endpoint])
    assert [client.check(name, **LIMIT).counted for name in ("new", "old")] == [False, True]


def test_local_count_during_an_outage_persists_across_event_loops() -> None:
    client = AsyncClient([dead_endpoint()])
    assert sum(asyncio.run(client.check("a", **LIMIT)).allowed for _ in range(5)) == 3


def test_checks_that_overflow_the_request_queue_or_time_out_are_limited_locally(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_batches, "WAITING_MAX", 2)
    (node,) = nodes(allow)

    async def run(timeout_s: float, stall_s: float) -> Counter[tuple[bool, bool]]:
        async with AsyncClient([node.endpoint], timeout_s=timeout_s) as client:
            calls = [asyncio.create_task(client.check("a", **LIMIT)) for _ in range(2_500)]
            await asyncio.sleep(0)
            time.sleep(stall_s)  # noqa: ASYNC251
            return Counter(
                (decision.counted, decision.allowed) for decision in await asyncio.gather(*calls)
            )

    assert asyncio.run(run(60, 0)) == {(True, True): 2_000, (False, True): 3, (False, False): 497}
    assert asyncio.run(run(0.1, 0.2)) == {(False, True): 3, (False, False): 2_497}


@pytest.mark.parametrize("key", [None, "k"])
def test_timeout_before_sending_is_not_treated_as_an_outage(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, key: str | None
) -> None:
    monkeypatch.setattr(_session, "IN_FLIGHT_MAX", 1)
    monkeypatch.setattr(_session, "OUTAGE_S", 600)
    (node,) = nodes(allow)

    async def run() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            async with client._session._loop_state().slots["POST", "check", False, 0]:
                with monkeypatch.context() as patch:
                    patch.setattr(_clock, "monotonic", lambda: -60.0)
                    late = asyncio.create_task(client.check("a", **LIMIT, idempotency_key=key))
                    await asyncio.sleep(0)
            assert not (await late).counted
            assert (await client.check("a", **LIMIT)).counted

    asyncio.run(run())


def test_check_is_decided_locally_if_one_node_is_overloaded_and_the_other_is_misconfigured(
    connect: Connect, nodes: Nodes
) -> None:
    busy, plain = nodes(FAULTS["overloaded"], allow)
    endpoints = [busy.endpoint, plain.endpoint.replace("http", "https")]
    for order in (endpoints, endpoints[::-1]):
        assert not connect(order).check("a", **LIMIT).counted


def test_check_is_denied_if_its_cost_names_an_unknown_limit(connect: Connect, nodes: Nodes) -> None:
    def decide(reply: Reply, request: ReceivedRequest) -> None:
        unknown = {"status": 400, "code": "unknown_limit"}
        if request.path != "/check/batch":
            return reply.json(400, unknown)
        tokens = {"requests": 9, "windowMs": HOUR_MS, "name": "tokens"}
        policies = [
            {"type": "llm", "limits": [tokens]},
            {"type": "trial", "limits": [{**tokens, "requests": 1, "soft": True}]},
        ]
        return reply.json(200, {"results": [unknown], "policies": policies})

    (node,) = nodes(decide)
    client = connect([node.endpoint], timeout_s=60)
    costs = [{"x": 1}, {}, {"": 1}, {"\n": 1}, {"x" * 65: 1}, dict.fromkeys("abcdefghi", 1)]
    for cost in costs:
        with pytest.raises((ValueError, RequestError)):
            client.charge("a", "llm", cost=cost)
    for handler in (decide, FAULTS["disk"]):
        node.handler = handler
        for cost in costs:
            for limit in ({}, LIMIT):
                checked = client.check("a", "llm", **limit, cost=cost)
                reserved, _ = client.reserve("a", "llm", **limit, cost=cost)
                assert {
                    (decision.allowed, decision.counted) for decision in (checked, reserved)
                } == {(False, False)}
    # Only the first item of `costs` is well-formed. The client must deny the others without sending
    # them to the node.
    assert all(
        b'"cost":{"x":1}' in request.body or b'"cost":0' in request.body
        for request in node.requests
    )
    for type in ("llm", "trial"):
        assert [client.check("a", type, cost={name: 2}).allowed for name in ("tokens", "x")] == [
            1,
            0,
        ]


def test_change_of_a_plan_applies_to_all_of_its_cached_customers(
    connect: Connect, nodes: Nodes
) -> None:
    def policy(requests: int, **more: object) -> dict[str, Any]:
        return {"type": "api", "limits": [{"requests": requests, "windowMs": HOUR_MS}], **more}

    def decide(reply: Reply, request: ReceivedRequest) -> None:
        name = checks(request)[0]["identifier"]
        terms = {"type": "api", "identifier": name} | ({} if name == "free" else {"plan": "pro"})
        policies = [policy(2), policy(3 if name == "early" else 6, plan="pro"), terms]
        reply.json(200, {"results": [{"status": 200, **ALLOWED}], "policies": policies})

    (node,) = nodes(decide)
    client, names = connect([node.endpoint], timeout_s=60), ["early", "late", "free"]
    for name in names:
        client.check(name, "api")
    node.handler = reject_as_full
    assert [client.check(name, "api").limit for name in names] == [6, 6, 2]


def test_local_reservation_keeps_its_slot_while_its_with_block_runs(
    connect: Connect, clock: list[int]
) -> None:
    client = connect([dead_endpoint()])

    def reserve() -> Any:
        return client.reserve("a", limits=[Limit(2, algorithm="concurrency")], ttl_ms=200)

    reserve()
    clock[0] = 150
    with reserve()[1]:
        clock[0] = 300
        assert not reserve()[0].allowed
        wait_for("the slot is renewed", lambda: reserve()[0].reset_time_ms == 500)
        clock[0] = 450
        assert not reserve()[0].allowed
    assert [reserve()[0].allowed for _ in range(2)] == [True, False]
    clock[0] = 650
    assert reserve()[0].remaining == 1


def test_releasing_a_reservation_does_not_credit_a_later_window(
    connect: Connect, clock: list[int]
) -> None:
    client = connect([dead_endpoint()])
    _, reservation = client.reserve("a", **LIMIT, cost=3)
    clock[0] = HOUR_MS
    assert client.check("a", **LIMIT, cost=3).allowed
    reservation.release()
    assert not client.check("a", **LIMIT).allowed


def test_release_does_not_return_tokens_that_the_bucket_has_already_refilled(
    connect: Connect, clock: list[int]
) -> None:
    client, limits = connect([dead_endpoint()]), [Limit(10, 10_000, "token-bucket")]
    reservations = []
    for now_ms in (0, 10_000, 20_000):
        clock[0] = now_ms
        reservations.append(client.reserve("a", limits=limits, cost=10)[1])
    clock[0], allowed_count = 29_000, 0
    for reservation in reservations:
        allowed_count += sum(client.check("a", limits=limits).allowed for _ in range(11))
        reservation.release()
    assert allowed_count + client.check("a", limits=limits, cost=0).remaining == 10


def test_oldest_of_10001_reservations_made_during_an_outage_can_still_be_released(
    clock: list[int],
) -> None:
    async def run() -> None:
        async with AsyncClient([dead_endpoint()]) as client:
            limits = [Limit(10_001, algorithm="concurrency")]
            reservations = [(await client.reserve("a", limits=limits))[1] for _ in range(10_001)]
            assert reservations[0] is not None
            # Release a deep copy first. This must work, because LiteLLM deep-copies the request
            # metadata in which the reservation is stored.
            await copy.deepcopy(reservations[0]).release()
            await reservations[0].release()
            assert [(await client.reserve("a", limits=limits))[0].allowed for _ in "ab"] == [1, 0]

    asyncio.run(run())


def test_local_fallback_bounds_its_memory_without_evicting_active_counters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in (("OWN_MAX", 100), ("SHARED_PER_LIMIT", 16), ("SHARED_MAX", 40)):
        monkeypatch.setattr(_counts, name, value)
    counts = Counts()

    def count_allowed(
        identifier: str, type: str, window_ms: int, now_ms: int, tries: int = 5
    ) -> int:
        claim = Claim(Rule(type, {"requests": 3, "windowMs": window_ms}, 0), identifier, 1)
        return sum(counts.try_count([claim], now_ms, 0)[0][0].allowed for _ in range(tries))

    assert count_allowed("early", "login", HOUR_MS, 0) == 3
    assert (
        sum(count_allowed(str(index), "short", 5_000, 0, 1) for index in range(2_000))
        == 99 + 16 * 3
    )
    assert count_allowed("late", "login", HOUR_MS, 0) == 3
    # The main table is full, so each new type needs a shared overflow counter. There is room for 40
    # of those, and the checks above have created 17.
    assert sum(count_allowed("a", str(index), 5_000, 0, 1) for index in range(100)) == 40 - 17
    assert sum(len(table) for table in counts._tables.values()) == 100 + 40
    # The short windows have expired and freed memory, but the hourly counts are retained.
    assert [count_allowed(name, "login", HOUR_MS, 5_000) for name in ("early", "late")] == [0, 0]
    assert sum(count_allowed(str(index), "short", 5_000, 5_000) for index in range(90)) == 270


def test_client_decides_a_reservation_locally_if_a_retry_finds_that_it_has_expired(
    connect: Connect, nodes: Nodes
) -> None:
    expired = {"results": [{"status": 409, "code": "reservation_expired"}]}
    handlers = [FAULTS["broken"], lambda reply, _: reply.json(200, expired), allow]
    (node,) = nodes(lambda reply, request: handlers.pop(0)(reply, request))
    client = connect([node.endpoint], timeout_s=60)
    decision, _ = client.reserve("a", **LIMIT)
    assert (decision.allowed, decision.counted) == (True, False)
    assert client.check("a", **LIMIT).counted

    # A call with an explicit idempotency key may repeat an earlier call, whose reservation was
    # already used. The client must raise instead of granting a second reservation.
    handlers.append(lambda reply, _: reply.json(200, expired))
    with pytest.raises(RequestError) as raised:
        client.reserve("a", **LIMIT, idempotency_key="k")
    assert raised.value.code == "reservation_expired"


def test_client_stops_applying_a_cached_plan_or_override_that_expires_during_an_outage(
    connect: Connect, nodes: Nodes, clock: list[int]
) -> None:
    def policy(requests: int, **more: object) -> dict[str, Any]:
        return {"type": "api", "limits": [{"requests": requests, "windowMs": 1_000}], **more}

    def decide(reply: Reply, _: ReceivedRequest) -> None:
        policies = [
            policy(2),
            policy(5, plan="pro"),
            *({**terms, "identifier": "a"} for terms in terms_by_response.pop(0)),
        ]
        reply.json(200, {"results": [{"status": 200, **ALLOWED}], "policies": policies})

    pro: dict[str, Any] = {"type": "api", "plan": "pro", "expiresTime": 20_000}
    terms_by_response = [[policy(7)], [policy(0, plan="pro", expiresTime=10_000), pro]]
    (node,) = nodes(decide)
    client = connect([node.endpoint], timeout_s=60)
    for _ in range(2):
        client.check("a", "api")
    node.handler = reject_as_full
    for now_ms, allowed_count in ((0, 0), (10_000, 5), (20_000, 2)):
        clock[0] = now_ms
        assert sum(client.check("a", "api").allowed for _ in range(9)) == allowed_count


def test_denial_during_an_outage_caps_only_the_times_that_exceed_one_second(
    connect: Connect, clock: list[int]
) -> None:
    client = connect([dead_endpoint()])
    client.check("a", requests=1, window_ms=300)
    clock[0] = 50
    denial = client.check("a", requests=1, window_ms=300)
    assert (denial.retry_after_ms, denial.reset_time_ms, denial.limit) == (250, 300, 1)
    check = Check("b", limits=[Limit(1, 300), Limit(1, HOUR_MS)])
    client.check_all([check])
    (result,) = client.check_all([check]).results
    times = [(one.retry_after_ms, one.reset_time_ms) for one in (result, *result.limits)]
    assert times == [(1_000, 1_050), (300, 350), (1_000, 1_050)]


@pytest.mark.parametrize(("limit", "cause"), [({}, "no such name"), (LIMIT, "'old'")])
def test_denial_for_an_unknown_limit_logs_a_throttled_warning(
    connect: Connect,
    nodes: Nodes,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    limit: dict[str, int],
    cause: str,
) -> None:
    monkeypatch.setattr("tallykeep._checks._invalid_costs._next_s", 0)
    monkeypatch.setattr("tallykeep._throttled_log.QUIET_S", 3_600)
    unknown = {"status": 400, "code": "unknown_limit", "detail": "no such name"}
    (node,) = nodes(lambda reply, _: reply.json(200, {"results": [unknown]}))
    client = connect([node.endpoint], timeout_s=60)
    for _ in range(2):
        assert client.check("a", "llm", **limit, cost={"old": 1}).reason == "rate_limited"
    (line,) = [line for line in caplog.messages if "can never be allowed" in line]
    assert cause in line


def test_feature_that_awaits_an_upgrade_fails_without_a_retry_or_an_outage(
    connect: Connect, nodes: Nodes
) -> None:
    (node,) = nodes(lambda reply, _: reply.problem(503, "not_yet_supported"))
    client = connect([node.endpoint], timeout_s=60)
    with pytest.raises(RequestError) as raised:
        client.check("a", "api")
    assert (raised.value.code, len(node.requests)) == ("not_yet_supported", 1)
    node.handler = allow
    assert client.check("a", "api").counted
