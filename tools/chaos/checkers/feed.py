"""Follows the audit log's feed, and checks that each entry arrives once, in order."""

import asyncio
import itertools
import json
import time

from harness import wire
from net.topology import NODES

WAIT_MS = 200
RETRY_S = 0.05
# How long the reader may take to drain the feed after the round.
FINISH_S = 30.0


async def follow(network, type_, is_over):
    """Reads the audit entries of type `type_` from the change feed, and returns their ids.

    The reader requests pages from the nodes in turn, until `is_over` is set and no entries remain."""
    ids, cursor, deadline = [], None, None
    with wire.Client(network) as client:
        for node in itertools.cycle(NODES):
            if is_over.is_set():
                deadline = deadline or time.monotonic() + FINISH_S
                if time.monotonic() > deadline:
                    return ids
            body = {"type": type_, "cursor": cursor, "waitMs": WAIT_MS, "limit": 1000}
            status, text = await client.request("POST", node, "/feed", body)
            if status == 200:
                page = json.loads(text)
                ids += [item["entry"]["id"] for item in page["entries"]]
                cursor = page["cursor"]
                if deadline and not page["more"]:
                    return ids
            await asyncio.sleep(RETRY_S)


def violations(ids, entries):
    """Returns the first difference between the ids from the feed and the log's entries."""
    for position, (read, logged) in enumerate(
        itertools.zip_longest(ids, (entry.id for entry in entries))
    ):
        if read != logged:
            return [f"entry {position} of the feed is {read}, but that of the log is {logged}"]
    return []
