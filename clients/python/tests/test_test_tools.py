"""Tests the clients under the tools of an application's own tests."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import pytest
from fastapi.testclient import TestClient
from freezegun import freeze_time

from conftest import Connect
from tallykeep import AsyncClient, AuditLog, Client
from tallykeep_testing.client_pages import find_block
from tallykeep_testing.fixtures import unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import dead_endpoint

HOURLY: dict[str, Any] = {"requests": 2, "window_ms": 3_600_000}
BRIEF: dict[str, Any] = {"requests": 1, "window_ms": 100, "wait_s": 60}


@pytest.mark.parametrize("date", ["2001-01-01", "2040-01-01"])
def test_audit_log_delivers_its_entries_under_freezegun(
    cluster: InstalledCluster, date: str
) -> None:
    type = unique_name()
    with Client(cluster.url, timeout_s=60) as client:
        audit = AuditLog(client)
        audit.log(type, "before")
        with freeze_time(date) as clock:
            for _ in range(3):
                audit.log(type, "frozen", details={"time": datetime.now(UTC)})
                clock.tick(timedelta(days=1))
            audit.flush()
        audit.log(type, "after")
        audit.flush()
        entries = client.query(type=type, order="asc").entries
    assert [one.action for one in entries] == ["before", *["frozen"] * 3, "after"]
    assert entries[1].details["time"].startswith(date)


def test_client_checks_waits_and_reserves_under_freezegun(cluster: InstalledCluster) -> None:
    name = unique_name()
    with Client(cluster.url, timeout_s=60) as client, freeze_time("2024-01-01") as clock:
        assert all(client.check(name, **BRIEF).allowed for _ in range(3))
        _, reservation = client.reserve(name, **HOURLY)
        assert reservation is not None
        with reservation:
            clock.tick(timedelta(days=1))
        decision = client.check(name, **HOURLY)
        assert (decision.allowed, decision.counted, decision.remaining) == (True, True, 0)


def test_async_client_waits_under_freezegun(cluster: InstalledCluster) -> None:
    async def main(name: str) -> None:
        async with AsyncClient(cluster.url, timeout_s=60) as client:
            assert all(await asyncio.gather(*[client.check(name, **BRIEF) for _ in range(3)]))

    with freeze_time("2024-01-01", real_asyncio=True):
        asyncio.run(main(unique_name()))


def test_window_of_the_fallback_ends_although_it_began_under_freezegun() -> None:
    with Client([dead_endpoint()]) as client:
        with freeze_time("2040-01-01"):
            assert client.check("a", **BRIEF).allowed
        assert client.check("a", **BRIEF).allowed


def test_checks_are_counted_while_urandom_is_patched(
    connect: Connect, cluster: InstalledCluster
) -> None:
    name, other = unique_name(), unique_name()
    with patch("os.urandom", return_value=b"x" * 100):
        for url in (cluster.url, [dead_endpoint()]):
            client = connect(url, timeout_s=60)
            decisions = [client.check(one, **HOURLY) for one in (name, name, name, other)]
            assert [one.allowed for one in decisions] == [True, True, False, True]


def test_fastapi_application_of_the_manual_survives_several_tests(
    cluster: InstalledCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TALLYKEEP_URL", cluster.url)
    module: dict[str, Any] = {}
    exec(find_block("FastAPI(lifespan=lifespan)"), module)
    for host in range(3):
        with TestClient(module["app"], client=(f"192.0.2.{host}", 50000)) as web:
            assert [web.get("/").status_code for _ in range(3)] == [200, 200, 429]
