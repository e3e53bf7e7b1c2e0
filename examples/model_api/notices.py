"""Low-balance notices. The table `notices` stands in for the outbox of a mail service."""

import asyncio
import logging
from typing import Any

from fastapi import APIRouter

from .customers import Customer
from .services import TYPE, cluster, database

PAUSE_S = 1

logger = logging.getLogger(__name__)
router = APIRouter()


async def follow_usage_log() -> None:
    """Queues notices until it is cancelled."""
    while True:
        try:
            await queue_new_notices()
        except Exception:
            logger.exception("the notices are delayed")
        await asyncio.sleep(PAUSE_S)


async def queue_new_notices() -> None:
    """Queues one notice for each `low_balance` entry, even across restarts."""
    # Another entry may have the same time as the last one, so that one is read again and ignored.
    (since_ms,) = database.execute("SELECT max(time_ms) FROM notices").fetchone()
    cursor = None
    while True:
        page = await cluster.query(
            type=TYPE, action="low_balance", start_time_ms=since_ms, order="asc", cursor=cursor
        )
        for entry in page.entries:
            database.execute(
                "INSERT OR IGNORE INTO notices VALUES (?, ?, ?, ?)",
                [entry.id, entry.user_id, entry.timestamp_ms, entry.details["remaining"]],
            )
        if (cursor := page.cursor) is None:
            return


@router.get("/notices")
async def list_notices(customer: Customer) -> list[dict[str, Any]]:
    """Returns the customer's notices, oldest first."""
    query = "SELECT time_ms, remaining FROM notices WHERE customer = ? ORDER BY id"
    return [dict(row) for row in database.execute(query, [customer])]
