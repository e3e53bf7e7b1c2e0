"""Tests that customers are billed for what they used, even if nodes fail."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import ssl
import subprocess
import sys
import time
import urllib.request
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from signal import SIGCONT, SIGKILL, SIGSTOP
from typing import Any

import pytest

from conftest import Connect
from tallykeep import (
    AsyncClient,
    Client,
    Limit,
    OutageError,
    RequestError,
    _fallback,
    _nodes,
    _reports,
)
from tallykeep_testing.fake import ALLOWED, ReceivedRequest, Reply, allow, grant, list_items
from tallykeep_testing.fixtures import Nodes, unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import dead_endpoint
from tallykeep_testing.wait import wait_for
from test_cluster import HOUR_MS
from test_fallback import FAULTS

DAY_MS = 24 * HOUR_MS
ALLOWANCE = 30_000
RATE = {"name": "rate", "requests": 40, "windowMs": HOUR_MS}


def now_ms() -> int:
    return time.time_ns() // 10**6


def metered_limit(name: str, requests: int) -> dict[str, Any]:
    return {"name": name, "requests": requests, "period": "month", "metered": True}


def put_policy(cluster: InstalledCluster, path: str, body: object) -> None:
    token = (cluster.folder / "operator.token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=cluster.ca))
    opener = urllib.request.build_opener(https, urllib.request.ProxyHandler({}))

    def put() -> bool:
        query = "" if "/plans/" in path else "?confirm=true"
        url = f"{random.choice(cluster.endpoints)}/admin/policies/{path}{query}"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers, method="PUT")
        with opener.open(request, timeout=30):
            return True

    wait_for("the policy is stored", put)


@pytest.fixture(scope="module")
def url(cluster: InstalledCluster) -> str:
    return cluster.create_token("check", "billing", options=["--connection-string"])


def test_credit_balance_rises_with_a_grant_and_falls_with_usage_above_the_allowance(
    connect: Connect, cluster: InstalledCluster, url: str
) -> None:
    client, plan, name = connect(url, timeout_s=30), unique_name(), "a b+&\n"
    start_ms = now_ms() // 1000 * 1000 - 3 * DAY_MS
    tokens = metered_limit("tokens", 10) | {"period": "year", "anchorTime": start_ms}
    put_policy(cluster, plan, {"limits": [tokens, RATE]})
    paid = {"limit": "tokens", "id": "paid", "amount": 100, "expires_time_ms": now_ms() + DAY_MS}
    for _ in range(2):
        assert client.grant(name, plan, **paid)["expiresTime"] == paid["expires_time_ms"]
    decision = client.check(name, plan, cost={"tokens": 30})
    assert [part.balance for part in (decision, *decision.limits)] == [80, 80, None]
    client.reset(name, plan, limit="rate")
    assert [limit.remaining for limit in client.check(name, plan, cost=0).limits] == [80, 40]
    assert [grant["balance"] for grant in client.list_grants(name, plan)["grants"]] == [80]
    lowered = client.revoke_grant(name, plan, id="paid", amount=70)
    assert (lowered["amount"], lowered["removed"], lowered["balance"]) == (70, 30, 50)
    assert client.revoke_grant(name, plan, id="paid")["state"] == "revoked"
    client.charge(name, plan, cost=5, time_ms=start_ms)
    (period,) = client.query_usage(name, plan, start_date="2020-01-01", min_percent=50)["periods"]
    assert (period["total"], period["overage"], [*period["days"].values()]) == (35, 5, [5, 30])
    client.check("other", plan)
    first = client.query_usage(type=plan, limit=1)
    rest = client.query_usage(type=plan, cursor=first["cursor"])
    assert sorted(period["total"] for period in first["periods"] + rest["periods"]) == [1, 35]
    inline_decision = client.check(name, limits=[Limit(1, period="year", anchor_time_ms=start_ms)])
    assert inline_decision.reset_time_ms == period["endTime"]
    refund = client.refund(name, plan, amount={"tokens": 27}, time_ms=start_ms)
    returned = {"overage": 5, "credits": 20, "allowance": 2}
    assert refund["metered"]["tokens"] == returned | {"expired": 0, "revoked": 20, "unrefunded": 0}
    assert client.list_grants(name, plan) == {"grants": []}
    assert [*client.query_usage(name, plan)["periods"][0]["days"].values()] == [-22, 30]


def test_grants_of_all_customers_are_listed_in_pages(cluster: InstalledCluster, url: str) -> None:
    put_policy(cluster, type := unique_name(), {"limits": [metered_limit("tokens", 10)]})
    with Client(url, timeout_s=30) as client:
        for name in "ab":
            client.grant(name, type, limit="tokens", id="paid", amount=1)
        first = client.list_grants(type=type, limit=1)
        rest = client.list_grants(type=type, cursor=first["cursor"])
    assert sorted(grant["identifier"] for grant in first["grants"] + rest["grants"]) == ["a", "b"]


def test_token_with_billing_scope_can_set_and_remove_overrides_and_blocks(
    cluster: InstalledCluster, url: str
) -> None:
    put_policy(cluster, type := unique_name(), {"limits": [metered_limit("tokens", 10)]})
    with Client(url, timeout_s=30) as client:
        client.change_terms("a", type, overrides={"tokens": {"requests": 50}}, block={})
        assert client.check("a", type).reason == "blocked"
        client.change_terms("a", type, remove=["block"])
        assert client.check("a", type).remaining == 49
        client.change_terms("a", type, remove_overrides=["tokens"])
        assert client.check("a", type).remaining == 8


def test_token_with_billing_scope_can_read_the_usage_log_feed(
    connect: Connect, cluster: InstalledCluster, url: str
) -> None:
    client, type = connect(url, timeout_s=30, log_binding="tallykeep.usage"), unique_name()
    put_policy(cluster, type, {"limits": [metered_limit("tokens", 10)]})
    cursor = None
    for name in ("first", "second"):
        client.grant(name, type, limit="tokens", id="paid", amount=1)
        page = client.read_feed(type=type, action="grant", cursor=cursor, wait_ms=30_000)
        assert [(entry.entry.action, entry.entry.user_id) for entry in page.entries] == [
            ("grant", name)
        ]
        cursor = page.cursor


def test_long_poll_may_exceed_the_request_timeout_without_a_duplicate_request(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_nodes, "HEDGE_READ_S", 0.01)
    silent, other = nodes(lambda reply, _: reply.hang(), lambda reply, _: reply.hang())
    client, start_s = connect([silent.endpoint, other.endpoint], timeout_s=0.1), time.monotonic()
    with pytest.raises(OutageError):
        client.read_feed(wait_ms=400)
    assert time.monotonic() - start_s >= 0.4
    assert other.requests == []
    # The next call avoids the node that did not respond.
    other.handler = lambda reply, _: reply.json(200, {"entries": [], "cursor": "c", "more": False})
    assert client.read_feed(wait_ms=30_000).cursor == "c"


def test_token_with_billing_scope_can_change_the_plan_and_billing_period_of_a_customer(
    connect: Connect, cluster: InstalledCluster, url: str
) -> None:
    client, type, name = (
        connect(url, timeout_s=30, log_binding="tallykeep.usage"),
        unique_name(),
        "a b+&",
    )
    put_policy(cluster, type, {"limits": [metered_limit("tokens", 10) | {"alertRemaining": [0]}]})
    put_policy(cluster, f"{type}/plans/pro", {"limits": {"tokens": {"requests": 50}}})
    terms = client.change_terms(name, type, plan="pro", pending_plan={})
    assert (terms["plan"], terms["limits"][0]["requests"]) == ("pro", 50)
    assert terms == client.get_terms(name, type)
    assert client.check(name, type, cost=50).reset_time_ms == terms["pendingPlan"]["time"]
    page = client.query(type=type, user_id=name, order="asc")
    assert [entry.action for entry in page.entries] == ["terms", "low_balance"]

    period = {"anchorTime": now_ms() // 1000 * 1000 - DAY_MS, "timeZone": "Asia/Tokyo"}
    change = {"billing_period": period, "remove": ["pendingPlan"]}
    with pytest.raises(RequestError) as raised:
        client.change_terms(name, type, **change)
    assert raised.value.code == "confirmation_required"
    terms = client.change_terms(name, type, **change, confirm=True)
    assert (terms["plan"], terms["pendingPlan"], terms["billingPeriod"]) == ("pro", None, period)
    since_ms = page.entries[-1].timestamp_ms
    newest = client.query(type=type, action="terms", start_time_ms=since_ms).entries[0]
    assert newest.details["after"]["billingPeriod"] == period


def test_late_duplicate_of_a_plan_change_does_not_undo_a_newer_plan_change(
    cluster: InstalledCluster, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_policy(cluster, type := unique_name(), {"limits": [RATE]})
    put_policy(cluster, f"{type}/plans/pro", {"limits": {"rate": {"requests": 50}}})
    sent, send = [], _nodes.Nodes.send

    async def record(nodes: Any, request: Any, deadline_s: float) -> Any:
        sent.append(partial(send, nodes, request, deadline_s))
        return await send(nodes, request, deadline_s)

    async def run() -> None:
        async with AsyncClient(url, timeout_s=30) as client:
            await client.change_terms("a", type, plan="pro")
            await client.change_terms("a", type, remove=["plan"])
            assert (await sent[0]()).status == 200
            assert (await client.get_terms("a", type))["plan"] is None

    monkeypatch.setattr(_nodes.Nodes, "send", record)
    asyncio.run(run())


def serve(reply: Reply, request: ReceivedRequest) -> None:
    """Allows every request, and returns two policies. Only `pro` has billed (metered) limits."""
    soft = [metered_limit(name, 10) | {"soft": True} for name in "ab"]
    policies = [
        {"type": "pro", "limits": [*soft, RATE]},
        {"type": "free", "limits": [RATE]},
    ]
    items, *_ = json.loads(request.body).values()
    reply.json(200, {"results": [{"status": 200, **ALLOWED} for _ in items], "policies": policies})


list_charges = partial(list_items, kind="charges")


@pytest.fixture
def fast_resend(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the client resend usage quickly, and freezes the clock that timestamps that usage."""
    monkeypatch.setattr(_reports, "RESEND_PAUSE_S", 0.01)
    monkeypatch.setattr(_fallback, "read_clock", lambda: (7_500, 0))


@pytest.mark.usefixtures("fast_resend")
def test_metered_usage_during_an_outage_is_summed_and_charged_after_recovery(
    connect: Connect, nodes: Nodes
) -> None:
    (node,) = nodes(serve)
    client = connect([node.endpoint])
    client.check("x", "pro")
    node.handler = FAULTS["overloaded"]
    for cost in ({"b": 11}, {"b": 0}, {"a": 1}, {"a": 2}, {"a": 4, "b": 0}):
        assert client.check("x", "pro", cost=cost)
    client.check("x", "free")
    client.check("x", "pro", requests=1, window_ms=1)
    client.reserve("released", "pro")[1].release()
    client.reserve("y", "pro", cost=3)[1].commit({"a": 5})
    _, reservation = client.reserve("z", "pro", cost={"a": 3, "b": 3})
    for _ in range(2):
        reservation.commit(6)
    node.handler = serve
    wait_for("the last charge", lambda: list_charges(node)[-1]["identifier"] == "z")
    sums = [{"b": 11}, {"a": 3}, {"a": 4, "b": 0}, {"a": 5, "b": 3}, {"a": 6, "b": 6}]
    assert list_charges(node) == [
        {"type": "pro", "identifier": name, "cost": cost, "time": 7_000}
        for name, cost in zip("xxxyz", sums, strict=True)
    ]


def test_local_reservation_can_be_committed_after_its_cost_was_rejected(nodes: Nodes) -> None:
    (node,) = nodes(serve)
    with Client([node.endpoint], timeout_s=60) as client:
        client.check("x", "pro")
        node.handler = FAULTS["disk"]
        _, reservation = client.reserve("x", "pro", cost={"a": 0, "b": 1})
        assert reservation is not None
        rejected: list[Any] = [({"a": 1, "typo": 1}, "unknown_limit"), (7, "invalid_field")]
        for cost, code in rejected:
            with pytest.raises(RequestError) as raised:
                reservation.commit(cost)
            assert (raised.value.status, raised.value.code) == (400, code)
        node.handler = serve
        reservation.commit({"a": 7, "rate": 1})
    assert [charge["cost"] for charge in list_charges(node)] == [{"a": 7, "b": 1}]


@pytest.mark.usefixtures("fast_resend")
@pytest.mark.parametrize("fault", ["broken", "proxy", "unknown_outcome", "no_leader"])
@pytest.mark.parametrize("next_fault", ["overloaded", "disk"])
def test_client_does_not_charge_outage_usage_that_the_cluster_may_already_have_billed(
    nodes: Nodes, fault: str, next_fault: str
) -> None:
    (node,) = nodes(serve)
    # Without the caller's key, the reservation would be released: see test_unacknowledged.py.
    reserve = partial(Client.reserve, idempotency_key="own")
    calls = [Client.check, partial(reserve, on_expiry="charge"), reserve]

    def fail(reply: Reply, request: ReceivedRequest) -> None:
        node.handler = FAULTS[next_fault]
        handler: Any = FAULTS.get(fault, lambda reply, _: reply.problem(503, fault))
        handler(reply, request)

    call: Any
    for cost, call in enumerate(calls, 1):
        with Client([node.endpoint], fallback="allow") as client:
            node.handler = fail
            result = call(client, "x", "pro", cost=cost)
            node.handler = serve
            if isinstance(result, tuple):
                result[1].commit()
    assert [charge["cost"] for charge in list_charges(node)] == (
        [1, 2, 3] if fault == "no_leader" else [3]
    )


@pytest.mark.usefixtures("fast_resend")
def test_resent_charges_keep_their_idempotency_key_if_they_may_have_been_applied(
    nodes: Nodes,
) -> None:
    handlers = [FAULTS[fault] for fault in ("disk", "broken", "overloaded", "overloaded")] + [serve]
    (node,) = nodes(FAULTS["disk"])
    with Client([node.endpoint], fallback="allow") as client:
        client.check("x", "pro")
        node.handler = lambda reply, request: (
            handlers.pop(0) if "charge" in request.path else allow
        )(reply, request)
        wait_for("the batch is accepted", lambda: not handlers)
    assert [
        *Counter(request.key for request in node.requests if "charge" in request.path).values()
    ] == [1, 4]


@pytest.mark.usefixtures("fast_resend")
def test_usage_not_sent_to_the_cluster_is_logged_on_buffer_overflow_or_close(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def list_logged() -> list[tuple[str, int]]:
        charges = [json.loads(line) for line in caplog.messages if line.startswith("{")]
        return [(charge["identifier"], charge["cost"]) for charge in charges]

    monkeypatch.setattr(_reports, "SUMS_MAX", 1)
    monkeypatch.setattr(_reports, "RESEND_S", 0)
    (node,) = nodes(FAULTS["disk"])
    with Client([node.endpoint], fallback="allow") as client:
        for name in "xyx":
            client.check(name, "pro")
        wait_for("several probes", lambda: len(node.requests) > 10 and list_logged())
        assert list_logged() == [("y", 1)]
    assert list_logged() == [("y", 1), ("x", 2)]


def test_usage_waiting_to_be_sent_to_the_cluster_does_not_block_process_exit() -> None:
    code = (
        f"import tallykeep; tallykeep.Client([{dead_endpoint()!r}], fallback='allow').check(1, 't')"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


@pytest.mark.usefixtures("fast_resend")
def test_only_the_first_commit_or_release_of_a_reservation_is_resent_after_an_outage(
    connect: Connect, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(FAULTS["overloaded"])
    client = connect([node.endpoint])
    settled: set[tuple[str, str]] = set()
    for call in (client.reservation("b").release, client.reservation("b").commit):
        with pytest.raises(OutageError):
            call()
    for _ in range(2):
        with pytest.raises(OutageError):
            client.reservation("c").commit()
    assert caplog.text.count("pending commit") == 1

    def settle(reply: Reply, request: ReceivedRequest) -> None:
        items = json.loads(request.body).get("settlements", ())
        settled.update((item["reservation"], item["action"]) for item in items)
        grant(reply, request)

    node.handler = settle
    wait_for("all are resent", lambda: len(settled) >= 2)
    assert settled == {("b", "release"), ("c", "commit")}


# A pair of a cost and the months in which it may be billed. Months are numbered 0 and 1. If the set
# contains None, the cost may also go unbilled.
ExpectedCharge = tuple[int, set[int | None]]


def list_totals(charges: list[ExpectedCharge]) -> set[tuple[int, int]]:
    """Returns every possible bill for the charges, as (total of month 0, total of month 1)."""
    totals = {(0, 0)}
    for cost, months in sorted(charges, key=lambda charge: len(charge[1])):
        totals = {(a + cost * (m == 0), b + cost * (m == 1)) for a, b in totals for m in months}
    return totals


async def retry_during_outage(call: Callable[[], Awaitable[Any]]) -> Any:
    while True:
        try:
            return await call()
        except OutageError:
            await asyncio.sleep(0.1)


@dataclass
class Customer:
    """Sends requests for one customer, and records what the customer should be billed for them."""

    client: AsyncClient
    name: str
    plan: str
    end_ms: int
    is_strict: bool
    """If true, the customer must never use more than its allowance plus its credits.

    Such a customer is denied during outages, never commits more than it reserved, and never has
    credits revoked.
    """
    is_running: bool = True
    admitted: list[ExpectedCharge] = field(default_factory=list)
    refunded: list[ExpectedCharge] = field(default_factory=list)
    cancelled: list[ExpectedCharge] = field(default_factory=list)
    """Denied checks that the cluster may have admitted. Their cancellations are refunds."""
    granted: int = 0
    event_counts: Counter[object] = field(default_factory=Counter)

    def find_months(self, since_ms: int, skew_ms: int) -> set[int | None]:
        return {int(time_ms >= self.end_ms) for time_ms in (since_ms - skew_ms, now_ms() + skew_ms)}

    async def send_requests(self, reserves: bool, unanswered: set[object]) -> None:
        async with asyncio.TaskGroup() as settlements:
            while self.is_running:
                await asyncio.sleep(0.15)
                # Use large random costs, so that a wrong bill is unlikely to match an expected
                # total by chance.
                cost, since_ms, held = random.randint(1_000, 9_999), now_ms(), None
                arguments: Any = {
                    "identifier": self.name,
                    "type": self.plan,
                    "cost": {"tokens": cost},
                }
                if reserves:
                    decision, held = await self.client.reserve(**arguments, ttl_ms=HOUR_MS)
                else:
                    decision = await self.client.check(**arguments)
                months = self.find_months(since_ms, 2)
                if decision.counted:
                    months = {int(decision.limits[0].reset_time_ms > self.end_ms)}
                    self.event_counts["decided"] += 1
                    self.event_counts["exhausted"] += not decision.limits[0].allowed
                if held is not None:
                    cost = random.choice([0, cost // 2, cost if self.is_strict else 2 * cost])
                    settle = partial(held.commit, {"tokens": cost}) if cost else held.release
                    settlements.create_task(retry_during_outage(settle))
                is_unanswered = not reserves and (self.name, cost) in unanswered
                if is_unanswered:
                    unanswered.remove((self.name, cost))
                if is_unanswered and not decision.counted:
                    charges = self.admitted if decision.allowed else self.cancelled
                    charges.append((cost, {None, 1, *self.find_months(since_ms, 2_000)}))
                    self.event_counts["unanswered"] += 1
                elif decision.allowed and cost:
                    self.admitted.append((cost, months))
                    self.event_counts["local"] += not decision.counted
                    self.event_counts["next month"] += months == {1}

    async def administer_account(self) -> None:
        """Grants credits, revokes them, resets limits and refunds usage during the workload."""

        async def call(method: Any, **arguments: object) -> Any:
            return await retry_during_outage(partial(method, self.name, self.plan, **arguments))

        client, steps = self.client, itertools.count()
        while self.is_running:
            step = next(steps)
            for id in (step, random.randint(0, step)):
                await call(client.grant, limit="tokens", id=str(id), amount=15_000)
            self.granted += 15_000
            # A strict customer must never overspend. Revoking credits that are already reserved
            # would break that rule.
            if step % 4 == 3 and not self.is_strict:
                await call(client.revoke_grant, id=str(step))
            await call(client.reset, **({"limit": "rate"} if self.is_strict or step % 4 else {}))
            since_ms = now_ms()
            refund = await call(
                client.refund, amount={"tokens": 700}, idempotency_key=unique_name()
            )
            self.refunded.append((refund["refunded"], self.find_months(since_ms, 2_000)))
            if not self.is_strict:
                time_ms = self.end_ms - (1 + step % 3) * DAY_MS
                await call(client.charge, cost=11, time_ms=time_ms, idempotency_key=unique_name())
                self.admitted.append((11, {0}))
            await asyncio.sleep(1)

    def verify(self, client: Client) -> bool:
        periods = client.query_usage(self.name, self.plan)["periods"]
        first, second = periods = sorted(periods, key=lambda period: period["startTime"])
        assert first["status"] == "closed"
        assert first["endTime"] == self.end_ms == second["startTime"]
        assert any(
            (first["admitted"] - a, second["admitted"] - b) in list_totals(self.admitted)
            and (first["refunded"] - a, second["refunded"] - b) in list_totals(self.refunded)
            for a, b in list_totals(self.cancelled)
        ), periods
        balance, credits = 0, Counter[str]()
        for period in periods:
            total, period_credits = period["total"], Counter(period.get("credits"))
            assert total == period["admitted"] - period["refunded"] == sum(period["days"].values())
            assert period_credits["opening"] == balance, periods
            balance += period_credits["granted"] + period_credits["returned"]
            balance -= (
                period_credits["used"] + period_credits["expired"] + period_credits["revoked"]
            )
            assert period_credits["closing"] == balance >= 0, periods
            assert not period["incomplete"]
            credits.update(period_credits)
        grants = client.list_grants(self.name, self.plan)
        assert balance == sum(grant["balance"] for grant in grants["grants"]), periods
        assert credits["granted"] == self.granted, periods
        if self.is_strict:
            assert first["overage"] == second["overage"] == 0, periods
            above_allowance = sum(
                max(0, period["total"] - period["allowance"]) for period in periods
            )
            assert above_allowance <= credits["used"] - credits["returned"] <= self.granted, periods
        return True


def inject_faults(cluster: InstalledCluster, customers: list[Customer]) -> None:
    lenient = [customer for customer in customers if not customer.is_strict]
    allowances = itertools.count(ALLOWANCE + 1_000, 1_000)

    def wait_for_more(event: str, count: int, among: list[Customer] = customers) -> None:
        goals = [(customer, customer.event_counts[event] + count) for customer in among]
        wait_for(
            event, lambda: all(customer.event_counts[event] >= goal for customer, goal in goals)
        )

    def change_plan() -> None:
        limits = [metered_limit("tokens", next(allowances)), RATE]
        put_policy(cluster, customers[0].plan, {"limits": limits})
        wait_for_more("decided", 6)

    def pause_leader() -> None:
        change_plan()
        cluster.signal(leader := cluster.leader(), SIGSTOP)
        try:
            wait_for_more("decided", 4)
        finally:
            cluster.signal(leader, SIGCONT)

    pause_leader()
    change_plan()
    cluster.signal(cluster.leader(), SIGKILL)
    try:
        try:
            wait_for_more("decided", 10)
        finally:
            for id in cluster.ids:
                cluster.signal(id, SIGKILL)
        before = [customer.event_counts["unanswered"] for customer in customers]
        wait_for_more("local", 20, lenient)
        # For each customer, at most one more check may go unanswered: the check that was in flight
        # when the nodes were killed.
        assert all(
            customer.event_counts["unanswered"] <= n + 1
            for customer, n in zip(customers, before, strict=True)
        )
    finally:
        cluster.start(*cluster.ids)
    pause_leader()
    wait_for_more("next month", 5)
    wait_for_more("exhausted", 1, [customer for customer in customers if customer.is_strict])


def test_billing_statements_match_the_usage_served_to_customers_despite_node_failures(
    cluster: InstalledCluster, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Contains the identifier and cost of each check that was sent but received no response.
    unanswered: set[object] = set()
    send = _nodes.Nodes.send

    async def observe(nodes: Any, request: Any, deadline_s: float) -> Any:
        try:
            return await send(nodes, request, deadline_s)
        finally:
            if request.in_doubt and request.path == "/check/batch":
                checks = [check for check in json.loads(request.body)["checks"] if check["cost"]]
                unanswered.update(
                    (check["identifier"], check["cost"]["tokens"]) for check in checks
                )

    monkeypatch.setattr(_nodes.Nodes, "send", observe)
    plan, customers = unique_name(), []
    put_policy(cluster, plan, {"limits": [metered_limit("tokens", ALLOWANCE), RATE]})
    fallbacks: list[Any] = ["deny", "local", "allow"]
    clients = {fallback: AsyncClient(url, fallback=fallback) for fallback in fallbacks}
    for index, fallback in enumerate(fallbacks * 2):
        # Stagger the ends of the customers' billing months by three seconds, so that the months end
        # during different faults.
        end_ms = (now_ms() // 1000 + 3 + 3 * index) * 1000
        customer = Customer(
            clients[fallback], f"{fallback}-{index}", plan, end_ms, fallback != "allow"
        )
        with Client(url, timeout_s=30) as billing:
            billing.change_terms(customer.name, plan, billing_period={"anchorTime": end_ms})
        customers.append(customer)

    async def run() -> None:
        async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
            for customer in customers:
                tasks.create_task(customer.administer_account())
                for reserves in (False, True):
                    tasks.create_task(customer.send_requests(reserves, unanswered))
            await asyncio.to_thread(inject_faults, cluster, customers)
            for customer in customers:
                customer.is_running = False

    with asyncio.Runner() as runner, Client(url, timeout_s=30) as reader:
        try:
            for customer in customers:
                # On a slow machine, the first billing month may end before any request is sent.
                # Backdate a charge into that month, so that it always gets a statement.
                reader.charge(customer.name, plan, time_ms=customer.end_ms - DAY_MS)
                customer.admitted.append((1, {0}))
            runner.run(run())
            for customer in customers:
                print(customer.name, len(customer.admitted), dict(customer.event_counts))
                wait_for(f"the statements of {customer.name}", partial(customer.verify, reader), 30)
            wait_for(
                "no log is reported as altered", lambda: "altered" not in cluster.run("status")
            )
        finally:
            for client in clients.values():
                runner.run(client.close())
