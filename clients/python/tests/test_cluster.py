"""Both clients against an installed cluster."""

from __future__ import annotations

import asyncio
import csv
import io
import json
import math
import signal
import ssl
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest

from conftest import Connect, Stop
from support.either import open_client
from support.installed import InstalledCluster
from support.wait import wait_for
from tallykeep import (
    AsyncClient,
    AuditLog,
    Check,
    Client,
    Limit,
    OutageError,
    ProtocolError,
    RequestError,
)

HOUR_MS = 3_600_000


def some() -> str:
    """A name that no other test has."""
    return uuid.uuid4().hex


def test_a_limit_is_exact_over_all_nodes(connect: Connect, cluster: InstalledCluster) -> None:
    client, name = connect(cluster.url), some()
    before_ms = time.time_ns() // 10**6
    decisions = [client.check(name, "login", requests=5, window_ms=HOUR_MS) for _ in range(7)]
    assert [one.allowed for one in decisions] == [True] * 5 + [False] * 2
    assert [one.remaining for one in decisions] == [4, 3, 2, 1, 0, 0, 0]
    assert {one.limit for one in decisions} == {5}
    assert len({one.reset_time_ms for one in decisions}) == 1
    assert abs(decisions[0].reset_time_ms - before_ms - HOUR_MS) < 60_000
    assert [one.retry_after_s for one in decisions[:5]] == [None] * 5
    assert all(3_500 < (one.retry_after_s or 0) <= 3_600 for one in decisions[5:])
    # Another type is another limiter, and so is no type.
    assert client.check(name, "api", requests=5, window_ms=HOUR_MS).remaining == 4
    assert client.check(name, requests=5, window_ms=HOUR_MS).remaining == 4
    client.reset(name, "login")
    assert client.check(name, "login", requests=5, window_ms=HOUR_MS).remaining == 4
    assert client.check(name, "api", requests=5, window_ms=HOUR_MS).remaining == 3
    # A check that one of its limits refuses is counted in none.
    limits = [Limit(5, HOUR_MS), Limit(5, HOUR_MS, name="tokens")]
    for allowed in (True, False):
        decision = client.check(name, "several", limits=limits, cost={"tokens": 3})
        assert (decision.allowed, decision.remaining) == (allowed, 2)
        assert [(one.name, one.remaining) for one in decision.limits] == [(None, 4), ("tokens", 2)]
    # A charge is counted beyond the limit, and a refund gives back what was counted.
    charged = client.charge(name, "several", limits=limits[1:], cost=4)
    assert (charged.allowed, charged.remaining) == (True, 0)
    assert not client.check(name, "several", limits=limits).allowed
    assert client.refund(name, "several", amount={"tokens": 3}) == {"refunded": 3}
    decision = client.check(name, "several", limits=limits, cost=0)
    assert [one.remaining for one in decision.limits] == [4, 1]
    assert client.refund(name, "several", amount=100) == {"refunded": 4}


def test_checks_together_are_all_counted_or_none(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, name = connect(cluster.url), some()
    checks = [Check(name, "user", 1, HOUR_MS), Check(name, "organisation", 9, HOUR_MS, cost=4)]
    decisions = [client.check_all(checks) for _ in range(2)]
    assert [one.allowed for one in decisions] == [True, False]
    assert [[each.allowed for each in one.results] for one in decisions] == [
        [True, True],
        [False, True],
    ]
    assert [[each.remaining for each in one.results] for one in decisions] == [[0, 5], [0, 5]]
    assert decisions[1].retry_after_s is not None
    assert [one.limit for one in (decisions[1], *decisions[1].results)] == [1, 1, 9]
    with pytest.raises(RequestError, match=r"checks\[1\]: ") as caught:
        client.check_all(
            [checks[1], Check(name, "user", limits=[Limit(1, period="day", time_zone="Mars")])]
        )
    assert caught.value.status == 400
    assert client.check(name, "organisation", requests=9, window_ms=HOUR_MS).remaining == 4


def test_a_reservation_counts_at_once_and_is_settled_once(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, name = connect(cluster.url), some()
    tokens = Limit(10, HOUR_MS, name="tokens")
    limits = [tokens, Limit(1, algorithm="concurrency")]

    def remaining() -> int:
        left: int = client.check(name, "llm", limits=[tokens], cost=0).remaining
        return left

    def refused(call: Callable[[], object]) -> tuple[int | None, str | None]:
        with pytest.raises(RequestError) as caught:
            call()
        return caught.value.status, caught.value.code

    assert refused(lambda: client.check(name, "llm", limits=limits)) == (
        400,
        "reservation_required",
    )
    decision, reservation = client.reserve(name, "llm", limits=limits, cost={"tokens": 6})
    assert (decision.allowed, remaining()) == (True, 4)
    # One at a time.
    decision, none = client.reserve(name, "llm", limits=limits)
    assert (decision.allowed, none) == (False, None)
    reservation.extend(30_000)
    # From another process, and again.
    for settled in (connect(cluster.url).reservation(reservation.id), reservation):
        settled.commit({"tokens": 2})
        assert remaining() == 8
    assert refused(reservation.release) == (409, "reservation_settled")
    assert refused(client.reservation("r-1").commit) == (404, "unknown_reservation")

    checks = [Check(name, "llm", limits=limits, cost={"tokens": 5}), Check(name, "o", 5, HOUR_MS)]
    decision, reservation = client.reserve_all(checks, on_expiry="charge")
    assert [one.remaining for one in decision.results] == [0, 4]
    with pytest.raises(ZeroDivisionError), reservation:
        _ = 1 / 0
    assert remaining() == 8
    # What has expired can still be committed.
    _, reservation = client.reserve(name, "llm", limits=limits, cost={"tokens": 5}, ttl_ms=1)
    wait_for("the reservation expires", lambda: remaining() == 8)
    with reservation:
        pass
    assert remaining() == 3


def test_what_the_cluster_would_not_take_is_limited_all_the_same(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, type = connect(cluster.url), some()
    for identifier in ("", "x" * 600, "a\nb", "\x85", "a\ud800", 7, {"a": 1}, b"\xff"):
        decisions = [client.check(identifier, type, requests=1, window_ms=HOUR_MS) for _ in "12"]
        assert [one.allowed for one in decisions] == [True, False]
        client.reset(identifier, type)
        assert client.check(identifier, type, requests=1, window_ms=HOUR_MS).allowed


def test_an_entry_comes_back_as_it_was_logged(connect: Connect, cluster: InstalledCluster) -> None:
    client, type = connect(cluster.url), some()
    details = {"big": 2**70, "ключ": ["a,b", '"', None, 0.5], "nested": {"a": {}}}
    fields = {"timestamp": 7, "id": "mine", "requestId": "r-1"}
    id = client.log(type, "a", user_id="u", ip="1.2.3.4", details=details, extra_fields=fields)
    (entry,) = client.query(type=type).entries
    assert (entry.id, entry.type, entry.action) == (id, type, "a")
    assert (entry.user_id, entry.ip, entry.details) == ("u", "1.2.3.4", details)
    assert (entry.client_time, entry.client_id) == (7, "mine")
    assert entry.extra_fields == {"requestId": "r-1"}
    assert abs(entry.timestamp_ms - time.time_ns() // 10**6) < 60_000
    bare = client.log(type, "b")
    entry = client.query(type=type, action="b").entries[0]
    assert (entry.id, entry.user_id, entry.ip, entry.details) == (bare, None, None, {})


@pytest.mark.parametrize("user_id", ["mallory\n", "a\ud83d", "m" * 600, "", "\x00\\"])
def test_no_text_keeps_an_entry_out_of_the_log(
    connect: Connect, cluster: InstalledCluster, user_id: str
) -> None:
    client, type = connect(cluster.url), some()
    id = client.log(type, "a", user_id=user_id, details={user_id: math.nan, "other": user_id})
    (entry,) = client.query(type=type, user_id=user_id).entries
    assert entry.id == id
    assert "NaN" in entry.details.values()
    with client.export("ndjson", type=type, user_id=user_id) as parts:
        assert json.loads(b"".join(parts))["id"] == id


def test_pages_follow_each_other_and_filters_filter(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, type = connect(cluster.url), some()
    ids = [client.log(type, f"a{index % 2}", user_id=f"u{index}") for index in range(7)]
    for order, expected in (("asc", ids), ("desc", ids[::-1])):
        found, cursor, pages = [], None, 0
        while True:
            page = client.query(type=type, order=order, limit=3, cursor=cursor)
            found += [entry.id for entry in page.entries]
            pages += 1
            cursor = page.cursor
            if cursor is None:
                break
        assert found == expected
        assert pages == 3
    assert len(client.query(type=type, action="a0").entries) == 4


def test_exports_are_whole_in_every_format(connect: Connect, cluster: InstalledCluster) -> None:
    client, type = connect(cluster.url), some()
    ids = [client.log(type, "=a", details={"n": index, "s": 'a,"b'}) for index in range(5)]

    def whole(format: str, **filters: Any) -> str:
        with client.export(format, type=type, **filters) as parts:
            return b"".join(parts).decode()

    as_json = json.loads(whole("json"))
    assert [entry["id"] for entry in as_json["entries"]] == ids[::-1]
    assert as_json["count"] == 5
    lines = whole("ndjson", order="asc").splitlines()
    assert [json.loads(line)["id"] for line in lines] == ids
    rows = list(csv.DictReader(io.StringIO(whole("csv", order="asc"))))
    assert [row["id"] for row in rows] == ids
    assert [row["action"] for row in rows] == ["'=a"] * 5
    assert json.loads(rows[3]["details"]) == {"n": 3, "s": 'a,"b'}
    assert ",=a," in whole("csv", csv_escape=False)
    assert whole("ndjson", action="none") == ""


def test_what_the_cluster_rejects_is_a_request_error(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client = connect(cluster.url)

    def refused(call: Callable[[], object]) -> tuple[int | None, str | None]:
        with pytest.raises(RequestError) as caught:
            call()
        assert not caught.value.retryable
        return caught.value.status, caught.value.code

    def export(**filters: Any) -> None:
        with client.export(**filters):
            pytest.fail("the export was taken")

    assert refused(lambda: client.query(limit=10_001)) == (400, "invalid_field")
    assert refused(lambda: client.query(start_time_ms=2, end_time_ms=1)) == (400, "invalid_field")
    assert refused(lambda: client.query(cursor="none"))[0] == 400
    assert refused(lambda: export(format="xml")) == (400, "invalid_parameter")
    assert refused(lambda: export(start_time_ms=2, end_time_ms=1))[0] == 400


def test_a_callers_key_holds_across_calls(connect: Connect, cluster: InstalledCluster) -> None:
    client, name = connect(cluster.url), some()
    first, again = (
        client.check(name, requests=10, window_ms=HOUR_MS, idempotency_key=name) for _ in "12"
    )
    assert first == again
    assert client.check(name, requests=10, window_ms=HOUR_MS).remaining == 8
    with pytest.raises(RequestError) as caught:
        client.check(name, requests=11, window_ms=HOUR_MS, idempotency_key=name)
    assert caught.value.status == 422
    keyed = {"requests": 10, "window_ms": HOUR_MS, "idempotency_key": some()}
    assert client.reserve(name, **keyed)[1].id == client.reserve(name, **keyed)[1].id
    assert client.check(name, requests=10, window_ms=HOUR_MS).remaining == 6


class Load:
    """What was answered. Lists grow from many threads."""

    def __init__(self) -> None:
        self.name = some()
        self.remaining: list[int] = []
        self.ids: list[str] = []
        self.failures: list[Exception] = []
        self.is_over = False


@contextmanager
def blocking_load(url: str) -> Iterator[Load]:
    """Six threads of checks and two of entries, through one :class:`Client`."""
    load = Load()

    def run(call: Callable[[], None]) -> None:
        while not load.is_over:
            try:
                call()
            except Exception as error:
                load.failures.append(error)

    with Client(url, timeout_s=30) as client:

        def check() -> None:
            decision = client.check(load.name, "login", requests=10**6, window_ms=HOUR_MS)
            assert (decision.allowed, decision.counted) == (True, True)
            load.remaining.append(decision.remaining)

        def log() -> None:
            load.ids.append(client.log("load", "a"))

        threads = [threading.Thread(target=run, args=[call]) for call in [check] * 6 + [log] * 2]
        for thread in threads:
            thread.start()
        try:
            yield load
        finally:
            load.is_over = True
            for thread in threads:
                thread.join()


@contextmanager
def async_load(url: str) -> Iterator[Load]:
    """The same in tasks, through one :class:`AsyncClient`."""
    load = Load()

    async def check(client: AsyncClient) -> None:
        decision = await client.check(load.name, "login", requests=10**6, window_ms=HOUR_MS)
        assert (decision.allowed, decision.counted) == (True, True)
        load.remaining.append(decision.remaining)

    async def log(client: AsyncClient) -> None:
        load.ids.append(await client.log("load", "a"))

    async def run(call: Any, client: AsyncClient) -> None:
        while not load.is_over:
            try:
                await call(client)
            except Exception as error:
                load.failures.append(error)

    async def main() -> None:
        async with AsyncClient(url, timeout_s=30) as client:
            await asyncio.gather(*[run(call, client) for call in [check] * 6 + [log] * 2])

    thread = threading.Thread(target=lambda: asyncio.run(main()))
    thread.start()
    try:
        yield load
    finally:
        load.is_over = True
        thread.join()


@pytest.mark.parametrize("loaded", [blocking_load, async_load])
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "hung"])
def test_no_call_fails_while_the_leader_is(
    cluster: InstalledCluster, stop: Stop, fault: signal.Signals, loaded: Callable[[str], Any]
) -> None:
    with loaded(cluster.url) as load:

        def reaches(checks: int, entries: int) -> bool:
            assert load.failures == []
            return len(load.remaining) >= checks and len(load.ids) >= entries

        wait_for("the load runs", lambda: reaches(200, 20))
        stop(cluster.leader(), fault)
        checks, entries = len(load.remaining) + 500, len(load.ids) + 50
        wait_for("the load goes on", lambda: reaches(checks, entries))
    assert load.failures == []
    # Every answer is a grant of its own, and every entry is an entry of its own.
    assert len(set(load.remaining)) == len(load.remaining)
    assert len(set(load.ids)) == len(load.ids)
    # And nothing was counted that has no answer, however often it was sent.
    assert min(load.remaining) == 10**6 - len(load.remaining)


def test_without_a_majority_the_process_counts_by_the_policy_and_keeps_its_entries(
    cluster: InstalledCluster, stop: Stop, caplog: pytest.LogCaptureFixture
) -> None:
    type = some()
    cluster.run("policy", "put", type, "3/1h")
    with Client(cluster.url, timeout_s=1.5) as client, AuditLog(client) as audit:
        wait_for("a check is decided", lambda: client.check("a", type, cost=0).counted)
        for id in cluster.ids[:2]:
            stop(id, signal.SIGKILL)
        logged = [audit.log(type, str(index)) for index in range(20)]
        decisions = [client.check("a", type) for _ in range(5)]
        assert [one.allowed for one in decisions] == [True] * 3 + [False] * 2
        assert not any(one.counted for one in decisions)
        with pytest.raises(OutageError) as caught:
            client.charge("a", type)
        assert caught.value.retryable
        wait_for("the batch has failed", lambda: "must be resent" in caplog.text)
        cluster.start(cluster.ids[0])
        wait_for("checks are decided again", lambda: client.check("b", type).counted)
        ids = [one.result(60) for one in logged]
        page = wait_for("the entries are read", lambda: client.query(type=type, order="asc"))
        assert [entry.id for entry in page.entries] == ids


def test_clients_outlive_all_machines(cluster: InstalledCluster) -> None:
    name, url = some(), cluster.url
    del cluster.url  # Later tests need a connection string with the new machines.
    with ExitStack() as stack:
        clients = [
            stack.enter_context(closing(open_client(kind, url, timeout_s=60)))
            for kind in ("sync", "async")
        ]
        decisions = []
        for id in list(cluster.ids):
            cluster.replace(id)
            decisions += [one.check(name, requests=6, window_ms=HOUR_MS) for one in clients]
    assert all(one.counted for one in decisions)
    assert [one.remaining for one in decisions] == [5, 4, 3, 2, 1, 0]


def test_a_misconfiguration_is_an_error(connect: Connect, cluster: InstalledCluster) -> None:
    limit = {"requests": 1, "window_ms": HOUR_MS}
    without_ca = cluster.url.partition("?")[0]
    with pytest.raises(ProtocolError, match=r"the certificate of https://\S+ is not trusted"):
        connect(without_ca, timeout_s=30).check("a", **limit)
    with pytest.raises(RequestError, match="this port uses TLS"):
        connect(without_ca.replace("+https", ""), timeout_s=30).check("a", **limit)
    client = connect(cluster.url, token="wrong", timeout_s=30)
    with pytest.raises(RequestError, match=r"401: .*token"):
        client.check("a", **limit)
    client.set_token(cluster.create_token("log"))
    with pytest.raises(RequestError, match=r"403: .*scope"):
        client.check("a", **limit)
    assert client.log(some(), "a")


def test_a_truncated_connection_string_is_rejected(cluster: InstalledCluster) -> None:
    url = cluster.url
    for end in (0, url.index("@"), url.index("@") + 1, url.index("?") + 4, -4, -3, -2, -1):
        with pytest.raises(ValueError, match="connection string") as caught:
            Client(url[:end])
        assert url.partition("@")[0][-20:] not in str(caught.value)


def test_certificates_pass_the_strict_checks_of_python_3_13(cluster: InstalledCluster) -> None:
    strict = ssl.create_default_context(cafile=cluster.ca)
    strict.verify_flags |= ssl.VERIFY_X509_STRICT
    with Client(cluster.url, ssl_context=strict, timeout_s=30) as client:
        assert client.check(some(), requests=1, window_ms=1).counted


def test_other_bindings(connect: Connect, cluster: InstalledCluster) -> None:
    name, limit = some(), {"requests": 1, "window_ms": HOUR_MS}
    usual = connect(cluster.url, timeout_s=30)
    bindings = {"limiter_binding": "OTHER_LIMITER", "log_binding": "OTHER_LOG"}
    other = connect(cluster.url, timeout_s=30, **bindings)
    assert [one.check(name, **limit).allowed for one in (usual, other, other)] == [
        True,
        True,
        False,
    ]
    other.reset(name)
    _, reservation = other.reserve(name, **limit)
    reservation.release()
    assert [one.check(name, **limit).allowed for one in (usual, other)] == [False, True]
    id = other.log(name, "a")
    assert [len(one.query(type=name).entries) for one in (usual, other)] == [0, 1]
    with other.export("ndjson", type=name) as parts:
        assert json.loads(b"".join(parts))["id"] == id


def test_a_token_that_is_restricted_to_names(connect: Connect, cluster: InstalledCluster) -> None:
    name, limit = some(), {"requests": 1, "window_ms": HOUR_MS}
    url = cluster.create_token("check", options=["--name-prefix=a:", "--connection-string"])
    restricted = connect(url, timeout_s=30)
    with restricted.reserve(some(), "a", **limit)[1]:
        pass
    for identifier in (name, name + "\ufffd"):
        decisions = [restricted.check(identifier, "a", **limit) for _ in range(2)]
        assert [(one.allowed, one.counted) for one in decisions] == [(True, True), (False, True)]
    with pytest.raises(RequestError) as caught:
        restricted.check(name, "b", **limit)
    assert caught.value.code == "name_not_allowed"
