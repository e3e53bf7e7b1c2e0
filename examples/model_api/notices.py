"""Low-balance notices. The table `notices` stands in for the outbox of a mail service."""

import asyncio
import logging
from typing import Any

from fastapi import APIRouter

from tallykeep import RequestError

from .customers import Customer
from .services import TYPE, cluster, database

WAIT_MS = 20_000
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
    """Waits for `low_balance` entries, and queues one notice for each, even across restarts."""
    (cursor,) = database.execute("SELECT cursor FROM feed").fetchone()
    try:
        page = await cluster.read_feed(
            type=TYPE, action="low_balance", cursor=cursor, wait_ms=WAIT_MS
        )
    except RequestError as error:
        # The cursor has expired, or the cluster was restored. Start again at the oldest entry.
        if error.status == 410:
            database.execute("UPDATE feed SET cursor = NULL")
        raise
    for entry in (item.entry for item in page.entries):
        # An entry that is read again, for example after a crash, is recognized by its id.
        database.execute(
            "INSERT OR IGNORE INTO notices VALUES (?, ?, ?, ?)",
            [entry.id, entry.user_id, entry.timestamp_ms, entry.details["remaining"]],
        )
    database.execute("UPDATE feed SET cursor = ?", [page.cursor])


@router.get("/notices")
async def list_notices(customer: Customer) -> list[dict[str, Any]]:
    """Returns the customer's notices, oldest first."""
    query = "SELECT time_ms, remaining FROM notices WHERE customer = ? ORDER BY id"
    return [dict(row) for row in database.execute(query, [customer])]
