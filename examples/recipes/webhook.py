"""Forwards the usage log to a webhook, in order and at least once.

Usage: WEBHOOK_SECRET=SECRET python webhook.py URL CURSOR_FILE

    $ tallykeep policy put hooks credits=0/month,metered,alert-remaining=100
    $ tallykeep grants create hooks acme credits 500 --grant-id payment-1
    $ tallykeep check acme --type hooks --cost credits=450
    $ export WEBHOOK_SECRET=change-me
    $ python examples/recipes/webhook_receiver.py 8000 &
    $ python examples/recipes/webhook.py http://127.0.0.1:8000/ cursor.txt &
    …hooks None policy
    hooks acme grant
    hooks acme low_balance

API token: --scope read --binding tallykeep.usage
"""

import hmac
import json
import logging
import os
import sys
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

from tallykeep import Client, Entry, OutageError, RequestError

WAIT_MS = 20_000
TIMEOUT_S = 30
FIRST_PAUSE_S = 0.1
PAUSE_S_MAX = 60
LOOPBACK = ("localhost", "127.0.0.1", "::1")


def post(url: str, body: bytes, secret: bytes) -> int:
    """Returns the status. Unlike urllib, this never follows a redirect."""
    parts = urlsplit(url)
    if parts.scheme != "https" and parts.hostname not in LOOPBACK:
        raise ValueError("a receiver on another machine needs an https URL")
    path = parts._replace(scheme="", netloc="").geturl()
    signature = hmac.digest(secret, body, "sha256").hex()
    headers = {"Content-Type": "application/json", "Signature": signature}
    connect = HTTPConnection if parts.scheme == "http" else HTTPSConnection
    with closing(connect(parts.netloc, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", path, body, headers)
        return connection.getresponse().status


def deliver(url: str, entry: Entry, secret: bytes) -> None:
    """Sends an entry until the receiver accepts it."""
    event = {
        "id": entry.id,
        "timestamp": entry.timestamp_ms,
        "type": entry.type,
        "identifier": entry.user_id,
        "action": entry.action,
        "details": entry.details,
    }
    pause_s = FIRST_PAUSE_S
    while True:
        try:
            status = post(url, json.dumps(event).encode(), secret)
            if 200 <= status < 300:
                return
            logging.warning("the receiver rejected %s: %d", entry.id, status)
        except (OSError, HTTPException) as error:
            logging.warning("no response to %s: %r", entry.id, error)
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_S_MAX)


def forward(url: str, cursor_file: Path, secret: bytes) -> None:
    """Forwards entries for ever. The first run starts at the oldest entry."""
    client = Client(log_binding="tallykeep.usage")
    cursor = cursor_file.read_text() if cursor_file.exists() else None
    while True:
        try:
            # After a power failure, the file may be empty.
            page = client.read_feed(cursor=cursor or None, wait_ms=WAIT_MS)
        except OutageError as error:
            logging.warning("the usage log is unavailable: %s", error)
            time.sleep(1)
            continue
        except RequestError as error:
            if error.status != 410:
                raise
            # The cursor has expired, or the cluster was restored.
            logging.error("starting again at the oldest entry: %s", error)
            cursor = None
            continue
        for item in page.entries:
            deliver(url, item.entry, secret)
        # The cursor is stored after the delivery, so a crash repeats entries
        # and never skips any.
        cursor = page.cursor
        draft = cursor_file.with_name(f"{cursor_file.name}.new")
        draft.write_text(cursor)
        draft.replace(cursor_file)


if __name__ == "__main__":
    secret = os.environ["WEBHOOK_SECRET"].encode()
    forward(sys.argv[1], Path(sys.argv[2]), secret)
