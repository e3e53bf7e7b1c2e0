"""Passes every kind of value to every call that takes it, on a real cluster."""

from __future__ import annotations

import inspect
import json
import math
import time
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from functools import partial
from ipaddress import ip_address
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.utils.functional import SimpleLazyObject, lazystr

from conftest import Connect
from tallykeep import (
    AsyncClient,
    AuditLog,
    Check,
    Client,
    Limit,
    RequestError,
    network_of,
)
from tallykeep_testing.fake import fake_nodes
from tallykeep_testing.fixtures import unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import dead_endpoint
from test_billing import metered_limit, put_policy
from test_cluster import HOUR_MS

Status = Enum("Status", {"PAID": "paid"})
Region = Enum("Region", {"EUROPE": "eu"}, type=str)
Level = IntEnum("Level", {"HIGH": 3})
MINUTE = {"name": "minute", "requests": 60, "windowMs": HOUR_MS}
TOKYO = timezone(timedelta(hours=9))
UUID_TEXT = "3ad3c1f0-6f0e-4c55-9d0b-2f1a7c9e8b11"

# A value, its spelling as an identifier, and its form in the details of an entry.
VALUES: list[tuple[Any, str, object]] = [
    (UUID(UUID_TEXT), UUID_TEXT, UUID_TEXT),
    (42, "42", 42),
    (0, "0", 0),
    (7.0, "7", 7.0),
    (True, "true", True),
    (Decimal("10.50"), "10.50", "10.50"),
    (Status.PAID, "Status.PAID", "Status.PAID"),
    (Region.EUROPE, "eu", "eu"),
    (Level.HIGH, "3", 3),
    (b"raw", "raw", "b'raw'"),
    (date(2030, 1, 2), "2030-01-02", "2030-01-02"),
    (datetime(2030, 1, 3, tzinfo=UTC), "2030-01-03 00:00:00+00:00", "2030-01-03T00:00:00+00:00"),
    (timedelta(minutes=90), "1:30:00", "1:30:00"),
    (PurePosixPath("/a/b"), "/a/b", "/a/b"),
    (ip_address("1.2.3.4"), "1.2.3.4", "1.2.3.4"),
    (lazystr("lazy"), "lazy", "lazy"),
    (SimpleLazyObject(lambda: "proxy"), "proxy", "proxy"),
]


@pytest.fixture(scope="module")
def url(cluster: InstalledCluster) -> str:
    return cluster.create_token("check", "billing", "log", "read", options=["--connection-string"])


@pytest.fixture
def client(connect: Connect, url: str) -> Any:
    return connect(url, timeout_s=timedelta(minutes=1))


@pytest.fixture
def type(cluster: InstalledCluster) -> str:
    """Stores a policy with the limits `minute` and `tokens`, and returns its type."""
    put_policy(cluster, name := unique_name(), {"limits": [MINUTE, metered_limit("tokens", 1000)]})
    return name


def export_ids(client: Any, **filters: Any) -> list[str]:
    with client.export("ndjson", **filters) as parts:
        return [json.loads(line)["id"] for line in b"".join(parts).splitlines()]


def test_limits_and_billing_calls_spell_an_id_alike(client: Any, type: str) -> None:
    for value, text, _ in VALUES:
        id = text if isinstance(value, bool) else value
        assert client.grant(value, type, limit="tokens", id=id, amount=Decimal(9))["id"] == text
        assert client.revoke_grant(text, type, id=id, amount=Decimal("5.0"))["balance"] == 5
        assert [one["id"] for one in client.list_grants(value, type)["grants"]] == [text]
        client.change_terms(value, type, overrides={"tokens": {"requests": Decimal(20)}})
        assert client.get_terms(value, type)["overrides"]["tokens"]["requests"] == 20
        client.check(value, type, cost=Decimal("1.5"))
        client.check_all([Check(value, type, cost={"tokens": Decimal(3)})])
        client.reserve(value, type)[1].commit({"tokens": Decimal(4)})
        client.charge(value, type, cost=2.5)
        client.refund(value, type, amount={"tokens": Decimal(1)})
        client.reset(value, type)
        assert [one.remaining for one in client.check(text, type, cost=0).limits] == [60, 14]
        (period,) = client.query_usage(value, type)["periods"]
        assert (period["identifier"], period["total"]) == (text, 11)
        assert period in client.query_usage(type=type, identifier_prefix=value)["periods"]


def test_entry_is_readable_and_found_by_the_values_that_were_logged(client: Any) -> None:
    for value, text, detail in VALUES:
        type, names = unique_name(), dict.fromkeys(("user_id", "tenant", "ip"), value)
        details = {"one": value, "nested": [{value: None}]}
        id = client.log(type, Status.PAID, **names, details=details, extra_fields={"more": value})
        (entry,) = client.query(type=type, action=Status.PAID).entries
        assert (entry.user_id, entry.tenant, entry.ip) == (text, text, text)
        key = detail if isinstance(detail, str) else json.dumps(detail)
        assert entry.details == {"one": detail, "nested": [{key: None}]}
        assert entry.extra_fields == {"tenant": text, "more": detail}
        lists = {"user_id": [value, "other"], "tenant": {value}, "ip": (value,)}
        for filters in (names, lists, {"details": {"one": value}}):
            assert [one.id for one in client.query(type=type, **filters).entries] == [id]
            assert export_ids(client, type=type, **filters) == [id]
            assert not client.query(type=type, exclude=filters).entries
            assert not export_ids(client, type=type, exclude=filters)
        assert export_ids(client, type=type, contains=value) == [id]
        assert [one.entry.id for one in client.read_feed(type=type, **names).entries] == [id]


def test_every_time_accepts_a_datetime_or_fractional_milliseconds_but_not_seconds(
    client: Any, type: str
) -> None:
    past_s = int(time.time()) - 1
    future_s = past_s + 86_400

    def change(**terms: Any) -> Any:
        return client.change_terms(unique_name(), type, **terms)

    def check(time: Any) -> Any:
        limit = Limit(1, period="week", time_zone=ZoneInfo("UTC"), anchor_time_ms=time)
        return client.check(unique_name(), limits=[limit])

    def grant(time: Any) -> Any:
        name = unique_name()
        return client.grant(name, type, limit="tokens", id=1, amount=1, expires_time_ms=time)

    # These calls return the time that the cluster has received.
    echoes: list[Any] = [
        lambda time: check(time).reset_time_ms,
        lambda time: grant(time)["expiresTime"],
        lambda time: change(block={"expiresTime": time})["block"]["expiresTime"],
        lambda time: change(billing_period={"anchorTime": time})["billingPeriod"]["anchorTime"],
        lambda time: change(pending_plan={"time": time})["pendingPlan"]["time"],
        lambda time: change(overrides={"tokens": {"requests": 1, "expiresTime": time}})[
            "overrides"
        ]["tokens"]["expiresTime"],
    ]
    # These calls return something true for a time in the past.
    others: list[Any] = [
        lambda time: client.charge("a", type, time_ms=time),
        lambda time: client.refund("a", type, amount=1, time_ms=time)["refunded"],
        lambda time: client.query_usage("a", type, start_time_ms=time)["periods"],
        lambda time: not client.query_usage("a", type, end_time_ms=time)["periods"],
        lambda time: client.query(type=type, start_time_ms=time).entries,
        lambda time: not client.query(type=type, end_time_ms=time).entries,
        lambda time: client.read_feed(type=type, start_time_ms=time).entries,
        lambda time: export_ids(client, type=type, start_time_ms=time),
    ]
    client.log(type, "a")
    client.charge("a", type)
    kinds: list[Any] = [
        lambda time_s: datetime.fromtimestamp(time_s, TOKYO),
        lambda time_s: time_s * 1000,
        lambda time_s: time_s * 1000 + 0.75,
        lambda time_s: Decimal(time_s * 1000),
    ]
    for kind in kinds:
        assert [echo(kind(future_s)) for echo in echoes] == [future_s * 1000] * len(echoes)
        assert all(call(kind(past_s)) for call in others)
    for call in echoes + others:
        for seconds in (past_s, past_s + 0.5):
            with pytest.raises(RequestError, match="looks like seconds"):
                call(seconds)
        for invalid in (datetime(2030, 1, 2), date(2030, 1, 2), math.nan, -1, True, "today"):
            with pytest.raises((TypeError, ValueError), match="time zone"):
                call(invalid)


def test_anchor_time_is_rounded_down_to_the_second(client: Any, type: str) -> None:
    second_ms = (int(time.time()) - 1) * 1000
    late_ms = second_ms + 999
    moment = datetime.fromtimestamp(late_ms / 1000, UTC)
    anchors: list[Any] = [moment, late_ms + 0.5, Decimal(late_ms), late_ms]
    for anchor in anchors:
        terms = client.change_terms("a", type, billing_period={"anchorTime": anchor})
        assert terms["billingPeriod"]["anchorTime"] == second_ms
        decision = client.check(
            unique_name(), limits=[Limit(9, period="day", anchor_time_ms=anchor)]
        )
        assert decision.reset_time_ms == second_ms + 24 * HOUR_MS
    block = {"expiresTime": late_ms + HOUR_MS}
    assert client.change_terms("a", type, block=block)["block"] == block


def test_boolean_or_non_finite_number_is_rejected_as_a_grant_id(client: Any, type: str) -> None:
    for call in (partial(client.grant, limit="tokens"), client.revoke_grant):
        for id in (False, True, math.nan, math.inf, -math.inf, Decimal("NaN"), Decimal("Infinity")):
            with pytest.raises(ValueError, match="id must not be"):
                call("a", type, id=id, amount=1)


def test_change_terms_sends_remove_caps_and_returns_the_caps_that_remain(connect: Connect) -> None:
    caps = {"output": {"overage": "unlimited", "expiresTime": None}}
    with fake_nodes(lambda reply, _: reply.json(200, {"limits": [], "caps": caps})) as (node,):
        client = connect([node.endpoint], timeout_s=60)
        for names in (["input"], ("input",), {"input"}):
            assert client.change_terms("a", "model", remove_caps=names)["caps"] == caps
            assert json.loads(node.requests[-1].body)["removeCaps"] == ["input"]
        client.change_terms("a", "model", plan="pro")
        assert "removeCaps" not in json.loads(node.requests[-1].body)
        with pytest.raises(ValueError, match="remove_caps must not be None"):
            client.change_terms("a", "model", remove_caps=None)


def test_every_duration_accepts_a_timedelta(client: Any) -> None:
    name, hour, moment = unique_name(), timedelta(hours=1), timedelta(milliseconds=1)
    limit: dict[str, Any] = {"requests": 9, "window_ms": hour}
    client.check(name, requests=9, window_ms=HOUR_MS)
    client.check(name, **limit, wait_s=moment)
    client.check_all([Check(name, **limit)], wait_s=moment)
    client.reserve(name, **limit, ttl_ms=hour, wait_s=moment)[1].extend(hour)
    client.reserve_all([Check(name, **limit)], ttl_ms=hour, wait_s=moment)
    assert client.charge(name, limits=[Limit(Decimal(9), hour)]).remaining == 3
    assert not client.read_feed(type=name, wait_ms=moment).entries
    with pytest.raises(ValueError, match="ttl_ms must be from 1 ms to 1 day"):
        client.reserve(name, **limit, ttl_ms=hour * 25)


def test_amount_is_never_rounded(client: Any, type: str) -> None:
    grant = partial(client.grant, limit="tokens", id=1)
    for call in (grant, partial(client.revoke_grant, id=1), client.refund):
        for amount in (Decimal("1.5"), Decimal("NaN"), 1.5, True, "1"):
            with pytest.raises((TypeError, ValueError), match="amount must be an integer"):
                call("a", type, amount=amount)


def test_unknown_field_in_change_terms_reaches_the_cluster_and_is_rejected(
    client: Any, type: str
) -> None:
    wrong = {"expires": datetime(2030, 1, 2, tzinfo=UTC)}
    terms = {"block": wrong, "pending_plan": wrong, "billing_period": {"timeZone": "UTC", **wrong}}
    for name, term in (terms | {"overrides": {"tokens": {"requests": 1, **wrong}}}).items():
        with pytest.raises(RequestError, match="expires"):
            client.change_terms("a", type, **{name: term})


def test_unknown_option_is_an_error_that_lists_the_known_ones(client: Any) -> None:
    calls: list[tuple[Any, str]] = [
        (Client, "timeout_s"),
        (AsyncClient, "timeout_s"),
        (Limit, "time_zone"),
        (Check, "window_ms"),
        (AuditLog, "queue_max_bytes"),
        (AuditLog(Client([dead_endpoint()])).log, "user_id"),
        (network_of, "prefix_length"),
        (client.reservation("r").record, "cost"),
        (client.query, "start_time_ms"),
        (client.read_feed, "start_time_ms"),
        (client.query_usage, "start_date"),
        (partial(export_ids, client), "start_time_ms"),
        (lambda **names: client.query(exclude=names), "user_id"),
        (client.log, "user_id"),
        (client.check_all, "wait_s"),
        (client.reserve_all, "ttl_ms"),
    ]
    for names in ("check charge refund reserve reset", "grant revoke_grant list_grants"):
        calls += [(getattr(client, name), "identifier, type") for name in names.split()]
    calls += [(client.get_terms, "type"), (client.change_terms, "pending_plan")]
    for call, known in calls:
        with pytest.raises(TypeError, match=rf"unknown \w+ since: use one of .*{known}"):
            call(since=1)
    assert inspect.iscoroutinefunction(AsyncClient.check)


def test_denial_is_false_and_an_allowed_request_is_true(client: Any) -> None:
    limits = [Limit(1, HOUR_MS, name="a"), Limit(9, HOUR_MS, name="b")]
    for call in (client.check, client.reserve):
        name = unique_name()
        assert [bool(call(name, limits=limits)) for _ in range(2)] == [True, False]
    for call in (client.check_all, client.reserve_all):
        name = unique_name()
        assert [bool(call([Check(name, limits=limits)])) for _ in range(2)] == [True, False]
    assert [bool(one) for one in client.check(name, limits=limits).limits] == [False, True]


def test_blocked_identifier_is_denied_without_waiting_even_with_limits_in_the_request(
    client: Any, cluster: InstalledCluster, type: str
) -> None:
    client.change_terms("a", type, block={})
    put_policy(cluster, type, {"limits": [MINUTE]})
    decision = client.check("a", type, requests=1, window_ms=HOUR_MS, wait_s=3600)
    assert (bool(decision), decision.reason, decision.retry_after_s) == (False, "blocked", None)


def test_idempotency_key_may_contain_spaces_quotes_and_backslashes(client: Any, type: str) -> None:
    keys = [f"{type}{end}" for end in (" 17", "17", '"17', "\\17", " 17 ")]
    for _ in range(2):
        remaining = [client.check("a", type, idempotency_key=key).remaining for key in keys]
        assert remaining == [59, 58, 57, 56, 55]


@pytest.mark.parametrize("is_outage", [False, True])
def test_check_that_can_never_be_allowed_is_denied_and_logs_why(
    connect: Connect,
    url: str,
    type: str,
    is_outage: bool,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limits = [Limit(60, HOUR_MS, name="minute"), Limit(1000, HOUR_MS, name="tokens")]
    client = connect([dead_endpoint()] if is_outage else url, fallback_limit=limits, timeout_s=60)
    costs: list[tuple[Any, str]] = [
        (100, "minute"),
        ({"minute": 61}, "minute"),
        ({"tokns": 1}, "tokns"),
        ({"tokens": "5"}, "'tokens' must be a number from 0 to 9007199254740991, not '5'"),
        (-1, "not -1"),
        (math.nan, "not nan"),
        (Decimal("NaN"), "not Decimal('NaN')"),
        (True, "not True"),
        (None, "not None"),
        (10**5000, "must be a number from 0"),
        ({}, "limit names"),
        ({"\n" * 9999: 1}, "limit names"),
    ]
    calls: list[Any] = [
        partial(client.check, "a", type),
        partial(client.check, "a", f"{type}-unmetered", limits=limits),
        partial(client.check, "a", type, wait_s=0.5),
        partial(client.reserve, "a", type),
        lambda cost: client.check_all([Check("b", type), Check("a", type, cost=cost)]),
        lambda cost: client.reserve_all([Check("a", type, cost=cost)]),
    ]
    for cost, expected in costs:
        for call in calls:
            monkeypatch.setattr("tallykeep._checks._invalid_costs._next_s", 0)
            caplog.clear()
            assert not call(cost=cost)
            assert not call(cost=cost)
            (line,) = [line for line in caplog.messages if "can never be allowed" in line]
            assert type in line
            assert expected in line
            assert line.isprintable()
            assert len(line) < 1000
