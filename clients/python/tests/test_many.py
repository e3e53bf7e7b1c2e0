"""Tests that each of 10,000 concurrent calls to three real nodes receives its own response."""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tallykeep import AsyncClient, Client, Decision
from tallykeep_testing.installed import InstalledCluster

COUNT = 10_000
LIMIT = 100
HOUR_MS = 3_600_000
ROUNDS = 2


def assert_exact(decisions: list[Decision]) -> None:
    """Asserts that exactly ``LIMIT`` checks were allowed, each with a distinct remaining count."""
    assert len(decisions) == COUNT
    assert Counter(decision.allowed for decision in decisions) == {
        True: LIMIT,
        False: COUNT - LIMIT,
    }
    assert sorted(decision.remaining for decision in decisions if decision.allowed) == list(
        range(LIMIT)
    )


def test_concurrent_checks_from_async_tasks_are_allowed_exactly_up_to_the_limit(
    cluster: InstalledCluster,
) -> None:
    async def run() -> None:
        async with AsyncClient(cluster.url, timeout_s=60) as client:
            for _ in range(ROUNDS):
                name = uuid.uuid4().hex
                calls = [
                    client.check(name, "many", requests=LIMIT, window_ms=HOUR_MS)
                    for _ in range(COUNT)
                ]
                assert_exact(await asyncio.gather(*calls))

    asyncio.run(run())


def test_concurrent_checks_from_threads_are_allowed_exactly_up_to_the_limit(
    cluster: InstalledCluster,
) -> None:
    with Client(cluster.url, timeout_s=60) as client, ThreadPoolExecutor(1_000) as threads:
        for _ in range(ROUNDS):
            name = uuid.uuid4().hex

            def check(_: int, name: str = name) -> Decision:
                return client.check(name, "many", requests=LIMIT, window_ms=HOUR_MS)

            assert_exact(list(threads.map(check, range(COUNT))))


def test_concurrent_log_calls_each_return_the_id_of_their_entry(cluster: InstalledCluster) -> None:
    async def run() -> None:
        async with AsyncClient(cluster.url, timeout_s=60) as client:
            type = uuid.uuid4().hex
            ids = await asyncio.gather(*[client.log(type, str(n)) for n in range(COUNT)])
            page = await client.query(type=type, limit=COUNT)
            assert {entry.id: entry.action for entry in page.entries} == {
                id: str(n) for n, id in enumerate(ids)
            }

    asyncio.run(run())
