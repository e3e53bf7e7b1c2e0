"""The connections to the cluster and to the database.

The cluster stores plans, usage and credits, so the database contains no balance.
"""

import os
import sqlite3
import time

from tallykeep import AsyncClient

# The type of the policy that setup.sh stores.
TYPE = "models"
# Nothing renews a hold in the queue. A job that waits longer is decided again when it starts.
JOB_TTL_MS = 60 * 60_000

# The client connects to TALLYKEEP_URL. Only `query` and `read_feed` use the binding.
cluster = AsyncClient(log_binding="tallykeep.usage")

database = sqlite3.connect(os.environ["DATABASE"], isolation_level=None)
database.row_factory = sqlite3.Row
database.executescript("""
    CREATE TABLE IF NOT EXISTS customers (
        id TEXT PRIMARY KEY,
        email TEXT NOT NULL,
        key_hash BLOB NOT NULL UNIQUE,
        subscription_version INTEGER NOT NULL DEFAULT 0
    );
    CREATE TABLE IF NOT EXISTS jobs (
        id TEXT PRIMARY KEY,
        customer TEXT NOT NULL,
        time_ms INTEGER NOT NULL,
        tokens INTEGER NOT NULL DEFAULT 0,
        is_refunded INTEGER NOT NULL DEFAULT FALSE,
        -- The other columns are for queued jobs, which have a reservation until they are settled.
        reservation TEXT,
        prompt TEXT,
        max_tokens INTEGER,
        attempts INTEGER NOT NULL DEFAULT 0,
        retry_time_ms INTEGER NOT NULL DEFAULT 0,
        answer TEXT
    );
    CREATE INDEX IF NOT EXISTS queue ON jobs (max(time_ms, retry_time_ms))
        WHERE reservation IS NOT NULL;
    CREATE TABLE IF NOT EXISTS notices (
        id TEXT PRIMARY KEY,
        customer TEXT NOT NULL,
        time_ms INTEGER NOT NULL,
        remaining INTEGER NOT NULL
    );
    CREATE TABLE IF NOT EXISTS feed (id INTEGER PRIMARY KEY, cursor TEXT);
    INSERT OR IGNORE INTO feed VALUES (1, NULL);
""")


def read_clock_ms() -> int:
    """Returns the milliseconds since the Unix epoch."""
    return int(time.time() * 1000)
