"""Tests that the default fallback gives away nothing that is billed or blocked."""

from __future__ import annotations

import json
from typing import Any

import pytest

from conftest import Connect
from tallykeep import Check, Limit, OutageError, RequestError, _fallback, _policies, network_of
from tallykeep_testing.fake import ALLOWED, ReceivedRequest, Reply, grant, list_items
from tallykeep_testing.fixtures import Nodes, unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import dead_endpoint
from test_billing import RATE, metered_limit, put_policy
from test_fallback import FAULTS, HOUR_MS, LIMIT

# The client must not rely on the cluster listing 0 requests.
HARD = metered_limit("hard", 1_000)
SOFT = metered_limit("soft", 0) | {"soft": True}
POLICIES = [{"type": "paid", "limits": [RATE, HARD, SOFT]}, {"type": "free", "limits": [RATE]}]
BLOCKED = {**ALLOWED, "status": 429, "allowed": False, "reason": "blocked"}
# Unlike an outage, a full quota does not make later checks bypass the node.
FULL = FAULTS["quota"]


def respond(*, policies: Any = None, **fields: Any) -> Any:
    """Returns a handler that gives each item of a batch a result with these fields."""

    def handle(reply: Reply, request: ReceivedRequest) -> None:
        items, *_ = json.loads(request.body).values()
        results = [{"status": 200, **ALLOWED, **fields} for _ in items]
        reply.json(200, {"results": results} | ({"policies": policies} if policies else {}))

    return handle


def test_only_a_plain_check_with_its_own_limits_is_strict(connect: Connect, nodes: Nodes) -> None:
    (node,) = nodes(grant)
    client = connect([node.endpoint], timeout_s=60)
    client.check("a", "t", **LIMIT)
    client.check("a", "t", **LIMIT, idempotency_key="k")
    client.check("a", **LIMIT, cost=0)
    assert [check.get("strict") for check in list_items(node, "checks")] == [True] * 3
    node.requests.clear()
    client.check("a", "t")
    client.charge("a", "t", **LIMIT)
    client.reserve("a", "t", **LIMIT)
    node.handler = FAULTS["disk"]
    client.check_all([Check("a", "t", **LIMIT)])
    assert len(node.requests) == 4
    assert not any(b"strict" in request.body for request in node.requests)


def test_refund_that_would_lower_a_bill_needs_the_scope_billing(
    connect: Connect, cluster: InstalledCluster
) -> None:
    type = unique_name()
    put_policy(cluster, type, {"limits": [RATE, HARD]})
    client = connect(cluster.url, timeout_s=30)
    client.check("a", type, cost=8)
    for amount in (5, {"hard": 5}):
        with pytest.raises(RequestError) as raised:
            client.refund("a", type, amount=amount)
        assert (raised.value.status, raised.value.code) == (403, "scope_missing")
    assert client.refund("a", type, amount={"rate": 3})["refunded"] == 3
    assert [one.remaining for one in client.check("a", type, cost=0).limits] == [35, 992]


def test_options_in_a_positional_dictionary_are_rejected(connect: Connect) -> None:
    client, options = connect([dead_endpoint()]), {"idempotency_key": "k"}
    for name in ("check", "charge", "refund", "reserve", "reset", "log", "query_usage"):
        for arguments in (("a", options), ("a", "t", options)):
            with pytest.raises((TypeError, ValueError)):
                getattr(client, name)(*arguments)
    for name in ("check_all", "reserve_all"):
        with pytest.raises(TypeError):
            getattr(client, name)([Check("a", "t")], options)


@pytest.mark.parametrize("source", ["denial", "stage"])
def test_block_that_the_client_has_seen_denies_own_limits_until_it_expires(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    monkeypatch.setattr(_fallback, "read_clock", lambda: (0, 0))
    stage = {"type": "t", "identifier": "a", "limits": [{"requests": 0, "windowMs": 1_000}]}
    (node,) = nodes(respond(**BLOCKED, retryAfterMs=5_000))
    if source == "stage":
        node.handler = respond(policies=[stage | {"expiresTime": 5_000}])
    client = connect([node.endpoint], timeout_s=60)
    client.check("a", "t")
    node.handler = FAULTS["disk"]
    denial = client.check("a", "t", **LIMIT)
    assert (denial.allowed, denial.reason, denial.retry_after_ms) == (False, "outage", 1_000)
    monkeypatch.setattr(_fallback, "read_clock", lambda: (5_000, 0))
    assert client.check("a", "t", **LIMIT).remaining == 2


def test_client_caches_a_bounded_number_of_blocks(
    connect: Connect, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_policies, "CACHED_MAX", 2)
    (node,) = nodes(respond(**BLOCKED))
    client = connect([node.endpoint], timeout_s=60)
    assert not any(client.check(name, "t", **LIMIT) for name in "abc")
    node.handler = FULL
    assert [client.check(name, "t", **LIMIT).allowed for name in "abc"] == [True, False, False]


@pytest.mark.parametrize("address", ["::ffff:192.0.2.4", "2001:db8::7", "2001:db8::/64"])
def test_reset_of_an_address_clears_its_network_and_returns_whether_there_was_a_count(
    connect: Connect, cluster: InstalledCluster, address: str
) -> None:
    names, type = [address, network_of(address.partition("/")[0])], unique_name()
    offline = connect([dead_endpoint()])
    assert all(offline.check(name, type, **LIMIT, cost=3) for name in [*names, "unknown"])
    for name in (address, "not an address"):
        with pytest.raises(OutageError):
            offline.reset(name, type)
    assert [offline.check(name, type, **LIMIT).allowed for name in [*names, "unknown"]] == [1, 1, 0]

    client = connect(cluster.url, timeout_s=60)
    assert client.check(names[1], type, **LIMIT, cost=3)
    assert [client.reset(address, type) for _ in range(2)] == [True, False]
    assert client.check(names[1], type, **LIMIT)


def test_outage_warning_says_what_happened_to_the_check_and_is_throttled_for_each_outcome(
    connect: Connect,
    nodes: Nodes,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tallykeep._throttled_log.QUIET_S", 3_600)
    (node,) = nodes(respond(**BLOCKED, policies=POLICIES))
    client = connect([node.endpoint], timeout_s=60)
    client.check("banned", "free")
    node.handler = FULL
    once = Limit(1, HOUR_MS)
    cases: list[tuple[Any, str, str, Any, str]] = [
        (client, "a", "t", [once], "(allowed, and counted in this process)"),
        (client, "a", "t", [once], "(denied by the count in this process)"),
        (client, "a", "paid", None, "(denied because its limit is metered)"),
        (client, "a", "paid", [once], "its own limits under a metered policy)"),
        (client, "banned", "free", None, "(denied because the identifier is blocked)"),
        (client, "a", "t", None, "policy yet: set fallback_limit"),
        (connect([node.endpoint], fallback="allow"), "a", "t", [once], "(allowed without a count)"),
        (connect([node.endpoint], fallback="deny"), "a", "t", None, "the fallback is 'deny')"),
    ]
    for caller, name, type, limits, text in cases:
        caplog.clear()
        assert caller.check(name, type, limits=limits).allowed == text.startswith("(allowed")
        (line,) = caplog.messages
        assert text in line
        assert ("fallback_limit" in line) == ("fallback_limit" in text)
    caplog.clear()
    assert [client.check("b", "t", limits=[once]).allowed for _ in range(2)] == [True, False]
    assert caplog.messages == []
