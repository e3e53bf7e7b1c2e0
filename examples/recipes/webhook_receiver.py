"""Receives the events of webhook.py, and processes each one once.

Call `receive` from your web framework's handler, and respond with a 2xx if it returns.

An event is repeated with the same `id` after a crash of the forwarder. After a restore or a
takeover, the cluster may also issue a statement a second time, with a new `id` but the same `key`.
"""

import hmac
import json
import logging
import sqlite3
from collections.abc import Callable
from typing import Any

SCHEMA = "CREATE TABLE IF NOT EXISTS received (key TEXT PRIMARY KEY, amounts TEXT NOT NULL)"
AMOUNTS = ("total", "paidByAllowance", "paidByCredits", "overage")


def receive(
    database: sqlite3.Connection,
    secret: bytes,
    body: bytes,
    signature: str,
    process: Callable[[dict[str, Any]], None],
) -> None:
    """Calls `process` with the event in `body`, unless it is a repeat.

    `process` runs in the transaction that records the event, so its writes to `database` are made
    exactly once. Raises `PermissionError` if `signature`, the header `Signature`, is wrong.
    """
    if not hmac.compare_digest(
        signature.encode(), hmac.digest(secret, body, "sha256").hex().encode()
    ):
        raise PermissionError("the signature is wrong")
    event = json.loads(body)
    key, amounts = event["id"], {}
    if event["action"] == "statement":
        key = event["details"]["key"]
        amounts = {name: event["details"][name] for name in AMOUNTS}

    database.execute(SCHEMA)
    with database:
        insert = "INSERT OR IGNORE INTO received VALUES (?, ?)"
        if database.execute(insert, (key, json.dumps(amounts))).rowcount == 1:
            process(event)
            return
        (first,) = database.execute("SELECT amounts FROM received WHERE key = ?", (key,)).fetchone()
    if json.loads(first) != amounts:
        # Only a person knows which amounts are right: see docs/operations/disasters.md.
        logging.error(
            "statement %s of %s was issued again with other amounts: first %s, now %s",
            key,
            event["identifier"],
            first,
            json.dumps(amounts),
        )
