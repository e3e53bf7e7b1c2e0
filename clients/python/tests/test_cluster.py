"""Tests the sync and async clients against an installed cluster."""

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
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

import pytest

from conftest import Connect
from support.either import open_client
from tallykeep import (
    AsyncClient,
    AuditLog,
    Check,
    Client,
    Limit,
    OutageError,
    ProtocolError,
    RequestError,
    ReservationError,
)
from tallykeep_testing.fixtures import Stop, unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.wait import wait_for

HOUR_MS = 3_600_000


def test_rejected_check_all_names_the_invalid_check_and_counts_nothing(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, name = connect(cluster.url), unique_name()
    invalid = Check(name, "user", limits=[Limit(1, period="day", time_zone="Mars")])
    with pytest.raises(RequestError, match=r"checks\[1\]: ") as caught:
        client.check_all([Check(name, "organisation", 9, HOUR_MS), invalid])
    assert caught.value.status == 400
    assert client.check(name, "organisation", requests=9, window_ms=HOUR_MS).remaining == 8


def test_extended_reservation_can_be_committed_after_it_expires_but_an_unknown_one_cannot(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, name = connect(cluster.url), unique_name()
    check = partial(client.check, name, requests=10, window_ms=HOUR_MS, cost=0)
    _, reservation = client.reserve(name, requests=10, window_ms=HOUR_MS, cost=6, ttl_ms=HOUR_MS)
    assert check().remaining == 4
    reservation.extend(1)
    wait_for("the reservation expires", lambda: check().remaining == 10)
    with reservation:
        pass
    assert check().remaining == 4
    with pytest.raises(RequestError) as caught:
        client.reservation("r-1").commit()
    assert (caught.value.status, caught.value.code) == (404, "unknown_reservation")
    with pytest.raises(ReservationError, match="r-1 is unknown"), client.reservation("r-1"):
        pytest.fail("the work ran")


def test_empty_oversized_and_non_string_identifiers_are_rate_limited(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, type = connect(cluster.url), unique_name()
    for identifier in ("", "x" * 600, "a\nb", "\x85", "a\ud800", 7, {"a": 1}, b"\xff"):
        decisions = [client.check(identifier, type, requests=1, window_ms=HOUR_MS) for _ in "12"]
        assert [decision.allowed for decision in decisions] == [True, False]
        client.reset(identifier, type)
        assert client.check(identifier, type, requests=1, window_ms=HOUR_MS).allowed


def test_query_returns_all_fields_of_a_logged_entry(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, type = connect(cluster.url), unique_name()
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
def test_audit_entry_with_an_empty_long_or_malformed_user_id_is_found_by_that_id(
    connect: Connect, cluster: InstalledCluster, user_id: str
) -> None:
    client, type = connect(cluster.url), unique_name()
    id = client.log(type, "a", user_id=user_id, details={user_id: math.nan, "other": user_id})
    (entry,) = client.query(type=type, user_id=user_id).entries
    assert entry.id == id
    assert "NaN" in entry.details.values()
    with client.export("ndjson", type=type, user_id=user_id) as parts:
        assert json.loads(b"".join(parts))["id"] == id


def test_paginated_query_returns_each_matching_entry_once_in_the_requested_order(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, type = connect(cluster.url), unique_name()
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


def test_json_ndjson_and_csv_exports_contain_every_matching_audit_entry(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, type = connect(cluster.url), unique_name()
    ids = [client.log(type, "=a", details={"n": index, "s": 'a,"b'}) for index in range(5)]

    def read_export(format: str, **filters: Any) -> str:
        with client.export(format, type=type, **filters) as parts:
            return b"".join(parts).decode()

    as_json = json.loads(read_export("json"))
    assert [entry["id"] for entry in as_json["entries"]] == ids[::-1]
    assert as_json["count"] == 5
    lines = read_export("ndjson", order="asc").splitlines()
    assert [json.loads(line)["id"] for line in lines] == ids
    rows = list(csv.DictReader(io.StringIO(read_export("csv", order="asc"))))
    assert [row["id"] for row in rows] == ids
    assert [row["action"] for row in rows] == ["'=a"] * 5
    assert json.loads(rows[3]["details"]) == {"n": 3, "s": 'a,"b'}
    assert ",=a," in read_export("csv", csv_escape=False)
    assert read_export("ndjson", action="none") == ""


def test_rejected_query_or_export_raises_request_error(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client = connect(cluster.url)

    def expect_rejection(call: Callable[[], object]) -> tuple[int | None, str | None]:
        with pytest.raises(RequestError) as caught:
            call()
        assert not caught.value.retryable
        return caught.value.status, caught.value.code

    def export(**filters: Any) -> None:
        with client.export(**filters):
            pytest.fail("the export was accepted")

    assert expect_rejection(lambda: client.query(limit=10_001)) == (400, "invalid_field")
    assert expect_rejection(lambda: client.query(start_time_ms=2, end_time_ms=1)) == (
        400,
        "invalid_field",
    )
    assert expect_rejection(lambda: client.query(cursor="none"))[0] == 400
    assert expect_rejection(lambda: export(format="xml")) == (400, "invalid_parameter")
    assert expect_rejection(lambda: export(start_time_ms=2, end_time_ms=1))[0] == 400


class Load:
    """The results of a background workload. Several threads append to the lists."""

    def __init__(self) -> None:
        self.name = unique_name()
        self.remaining: list[int] = []
        self.ids: list[str] = []
        self.failures: list[Exception] = []
        self.should_stop = False


@contextmanager
def blocking_load(url: str) -> Iterator[Load]:
    """Runs six threads that check and two that log, all sharing one :class:`Client`."""
    load = Load()

    def run(call: Callable[[], None]) -> None:
        while not load.should_stop:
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
            load.should_stop = True
            for thread in threads:
                thread.join()


@contextmanager
def async_load(url: str) -> Iterator[Load]:
    """Runs six tasks that check and two that log, all sharing one :class:`AsyncClient`."""
    load = Load()

    async def check(client: AsyncClient) -> None:
        decision = await client.check(load.name, "login", requests=10**6, window_ms=HOUR_MS)
        assert (decision.allowed, decision.counted) == (True, True)
        load.remaining.append(decision.remaining)

    async def log(client: AsyncClient) -> None:
        load.ids.append(await client.log("load", "a"))

    async def run(call: Any, client: AsyncClient) -> None:
        while not load.should_stop:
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
        load.should_stop = True
        thread.join()


@pytest.mark.parametrize("start_load", [blocking_load, async_load])
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "hung"])
def test_no_call_fails_while_the_leader_is_killed_or_paused(
    cluster: InstalledCluster, stop: Stop, fault: signal.Signals, start_load: Callable[[str], Any]
) -> None:
    with start_load(cluster.url) as load:

        def has_reached(checks: int, entries: int) -> bool:
            assert load.failures == []
            return len(load.remaining) >= checks and len(load.ids) >= entries

        wait_for("the load runs", lambda: has_reached(200, 20))
        stop(cluster.leader(), fault)
        checks, entries = len(load.remaining) + 500, len(load.ids) + 50
        wait_for("the load continues", lambda: has_reached(checks, entries))
    assert load.failures == []
    # If two checks returned the same `remaining`, one of them was not counted. Audit entry ids must
    # be unique too.
    assert len(set(load.remaining)) == len(load.remaining)
    assert len(set(load.ids)) == len(load.ids)
    # The count equals the number of responses, so no retry was counted twice.
    assert min(load.remaining) == 10**6 - len(load.remaining)


def test_client_keeps_rate_limiting_and_buffering_entries_during_quorum_loss(
    cluster: InstalledCluster, stop: Stop, caplog: pytest.LogCaptureFixture
) -> None:
    type = unique_name()
    cluster.run("policy", "put", type, "3/1h")
    with Client(cluster.url, timeout_s=1.5) as client, AuditLog(client) as audit:
        wait_for("a check is decided", lambda: client.check("a", type, cost=0).counted)
        for id in cluster.ids[:2]:
            stop(id, signal.SIGKILL)
        logged = [audit.log(type, str(index)) for index in range(20)]
        decisions = [client.check("a", type) for _ in range(5)]
        assert [decision.allowed for decision in decisions] == [True] * 3 + [False] * 2
        assert not any(decision.counted for decision in decisions)
        with pytest.raises(OutageError) as caught:
            client.charge("a", type)
        assert caught.value.retryable
        wait_for("the batch has failed", lambda: "must be resent" in caplog.text)
        cluster.start(cluster.ids[0])
        wait_for("checks are decided again", lambda: client.check("b", type).counted)
        ids = [future.result(60) for future in logged]
        page = wait_for("the entries are read", lambda: client.query(type=type, order="asc"))
        assert [entry.id for entry in page.entries] == ids


def test_checks_from_existing_clients_are_still_counted_after_every_node_is_replaced(
    cluster: InstalledCluster,
) -> None:
    name, url = unique_name(), cluster.url
    del cluster.url  # Clear the cached URL, so that later tests get the new nodes' addresses.
    with ExitStack() as stack:
        clients = [
            stack.enter_context(closing(open_client(kind, url, timeout_s=60)))
            for kind in ("sync", "async")
        ]
        decisions = []
        for id in list(cluster.ids):
            cluster.replace(id)
            decisions += [client.check(name, requests=6, window_ms=HOUR_MS) for client in clients]
    assert all(decision.counted for decision in decisions)
    assert [decision.remaining for decision in decisions] == [5, 4, 3, 2, 1, 0]


def test_wrong_tls_or_token_configuration_raises_an_error(
    connect: Connect, cluster: InstalledCluster
) -> None:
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
    assert client.log(unique_name(), "a")


def test_a_truncated_connection_string_is_rejected(cluster: InstalledCluster) -> None:
    url = cluster.url
    for end in (0, url.index("@"), url.index("@") + 1, url.index("?") + 4, -4, -3, -2, -1):
        with pytest.raises(ValueError, match="connection string") as caught:
            Client(url[:end])
        assert url.partition("@")[0][-20:] not in str(caught.value)


def test_cluster_certificates_pass_strict_x509_verification(cluster: InstalledCluster) -> None:
    strict = ssl.create_default_context(cafile=cluster.ca)
    strict.verify_flags |= ssl.VERIFY_X509_STRICT
    with Client(cluster.url, ssl_context=strict, timeout_s=30) as client:
        assert client.check(unique_name(), requests=1, window_ms=1).counted


def test_durable_object_bindings_do_not_share_rate_limit_counts_or_audit_entries(
    connect: Connect, cluster: InstalledCluster
) -> None:
    name, limit = unique_name(), {"requests": 1, "window_ms": HOUR_MS}
    default = connect(cluster.url, timeout_s=30)
    bindings = {"limiter_binding": "OTHER_LIMITER", "log_binding": "OTHER_LOG"}
    other = connect(cluster.url, timeout_s=30, **bindings)
    assert [client.check(name, **limit).allowed for client in (default, other, other)] == [
        True,
        True,
        False,
    ]
    other.reset(name)
    _, reservation = other.reserve(name, **limit)
    reservation.release()
    assert [client.check(name, **limit).allowed for client in (default, other)] == [False, True]
    id = other.log(name, "a")
    assert [len(client.query(type=name).entries) for client in (default, other)] == [0, 1]
    with other.export("ndjson", type=name) as parts:
        assert json.loads(b"".join(parts))["id"] == id


def test_token_restricted_to_a_name_prefix_can_use_only_limiters_with_that_prefix(
    connect: Connect, cluster: InstalledCluster
) -> None:
    name, limit = unique_name(), {"requests": 1, "window_ms": HOUR_MS}
    url = cluster.create_token("check", options=["--name-prefix=a:", "--connection-string"])
    restricted = connect(url, timeout_s=30)
    with restricted.reserve(unique_name(), "a", **limit)[1]:
        pass
    for identifier in (name, name + "\ufffd"):
        decisions = [restricted.check(identifier, "a", **limit) for _ in range(2)]
        assert [(decision.allowed, decision.counted) for decision in decisions] == [
            (True, True),
            (False, True),
        ]
    with pytest.raises(RequestError) as caught:
        restricted.check(name, "b", **limit)
    assert caught.value.code == "name_not_allowed"


def test_feed_takes_a_page_size_and_can_start_now(
    connect: Connect, cluster: InstalledCluster
) -> None:
    client, type = connect(cluster.url, timeout_s=60), unique_name()
    ids = [client.log(type, "early") for _ in range(3)]
    page = client.read_feed(type=type, limit=2)
    assert ([one.entry.id for one in page.entries], page.more) == (ids[:2], True)
    now = client.read_feed(type=type, start="now")
    assert not now.entries
    late = client.log(type, "late")
    page = client.read_feed(type=type, cursor=now.cursor, wait_ms=30_000)
    assert [one.entry.id for one in page.entries] == [late]
