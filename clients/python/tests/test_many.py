"""Ten thousand calls at once in one process, on three real nodes: each gets its own answer."""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from support.installed import InstalledCluster
from tallykeep import AsyncClient, Client, Decision

COUNT = 10_000
LIMIT = 100
HOUR_MS = 3_600_000
ROUNDS = 2


def assert_exact(decisions: list[Decision]) -> None:
    """All were answered, and each that was admitted has a place of its own."""
    assert len(decisions) == COUNT
    assert Counter(one.allowed for one in decisions) == {True: LIMIT, False: COUNT - LIMIT}
    assert sorted(one.remaining for one in decisions if one.allowed) == list(range(LIMIT))


def test_checks_of_tasks(cluster: InstalledCluster) -> None:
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


def test_checks_of_threads(cluster: InstalledCluster) -> None:
    with Client(cluster.url, timeout_s=60) as client, ThreadPoolExecutor(1_000) as threads:
        for _ in range(ROUNDS):
            name = uuid.uuid4().hex

            def check(_: int, name: str = name) -> Decision:
                return client.check(name, "many", requests=LIMIT, window_ms=HOUR_MS)

            assert_exact(list(threads.map(check, range(COUNT))))


def test_entries_of_tasks(cluster: InstalledCluster) -> None:
    async def run() -> None:
        async with AsyncClient(cluster.url, timeout_s=60) as client:
            type = uuid.uuid4().hex
            ids = await asyncio.gather(*[client.log(type, str(n)) for n in range(COUNT)])
            page = await client.query(type=type, limit=COUNT)
            assert {entry.id: entry.action for entry in page.entries} == {
                id: str(n) for n, id in enumerate(ids)
            }

    asyncio.run(run())
