"""Checks that every node stores each acknowledged audit entry once, in the same order.

An entry that was acknowledged before another was sent must precede it. A query must return a prefix
of the filtered log, as of some moment between its request and its response."""

import dataclasses
from itertools import pairwise

from checkers.history import CLOSED, Outcome
from checkers.limiter import CLOCK_TOLERANCE_S

# Maximum number of reported violations of one kind. The rest are only counted.
REPORTED_MAX = 5


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """An entry as a node exports it."""

    id: str
    timestamp_ms: int
    own_id: str
    # The `userId`, by which queries ask.
    user: str


def violations(calls, exports, closed_is_unchanged=False):
    """Returns the violations of the log. `exports` contains each node's entries, oldest first.

    With `closed_is_unchanged`, a request whose connection was closed without a response must not
    have been applied, as after a graceful shutdown."""
    logs = [call for call in calls if call.kind == "log"]
    queries = [call for call in calls if call.kind == "query" and call.outcome is Outcome.DONE]
    found = _compare_nodes(exports)
    entries = next(iter(exports.values()))
    found += _check_order(entries)
    found += _check_presence(logs, entries, closed_is_unchanged)
    found += _check_real_time_order(logs, entries)
    found += _clock(logs, entries)
    found += _queries(logs, queries, entries)
    return found


def _truncate(found):
    """Returns the first violations, and a line that counts the rest."""
    more = len(found) - REPORTED_MAX
    return found[:REPORTED_MAX] + ([f"… and {more} more of this sort"] if more > 0 else [])


def _compare_nodes(exports):
    (first, entries), *others = exports.items()
    found = []
    for node, other in others:
        if other != entries:
            pairs = enumerate(zip(entries, other, strict=False))
            position = next((i for i, (a, b) in pairs if a != b), min(len(entries), len(other)))
            found.append(
                f"the logs of nodes {first} and {node} differ from entry {position} on:"
                f" {entries[position : position + 1]} and {other[position : position + 1]}"
                f" ({len(entries)} and {len(other)} entries)"
            )
    return found


def _check_order(entries):
    found = []
    for before, after in pairwise(entries):
        if before.id >= after.id:
            found.append(f"entry {after.id} stands after {before.id}")
        if before.timestamp_ms > after.timestamp_ms:
            found.append(f"entry {after.id} is of an earlier time than {before.id} before it")
    return _truncate(found)


def _check_presence(logs, entries, closed_is_unchanged):
    """Checks that entries exist once if acknowledged, never if rejected, else at most once."""
    ids = {}
    for entry in entries:
        ids.setdefault(entry.own_id, []).append(entry.id)
    lost, doubled, made = [], [], []
    for call in logs:
        here = ids.pop(call.own_id, [])
        description = f"entry {call.own_id}, sent to node {call.node} at {call.began:.4f},"
        if len(here) > 1:
            doubled.append(
                f"{description} {call.outcome.value}, is there {len(here)} times: {here}"
            )
        elif call.outcome is Outcome.DONE and here != [call.response]:
            was = f"acknowledged at {call.ended:.4f} as {call.response}"
            lost.append(f"{description} {was}, is {here[0] if here else 'not there'}")
        elif call.outcome is Outcome.FAILED and here:
            made.append(f"{description} said to be refused ({call.why}), is there")
        elif closed_is_unchanged and call.why == CLOSED and here:
            made.append(f"{description} on a connection that was closed gracefully, is there")
    foreign = [f"entry {ids} that nobody sent" for ids in ids.values()]
    return _truncate(lost) + _truncate(doubled) + _truncate(made) + _truncate(foreign)


def _check_real_time_order(logs, entries):
    """Finds entries that precede one that was acknowledged before they were sent."""
    sent = {call.own_id: call for call in logs}
    # `latest` is the call that was sent last, of those whose entries have been passed.
    found, latest = [], None
    for call in (sent[entry.own_id] for entry in entries if entry.own_id in sent):
        if latest is None or call.began > latest.began:
            latest = call
        elif call.outcome is Outcome.DONE and call.ended < latest.began:
            found.append(
                f"entry {latest.own_id}, sent at {latest.began:.4f}, stands before {call.own_id},"
                f" acknowledged at {call.ended:.4f}"
            )
    return _truncate(found)


def _clock(logs, entries):
    """Detects a frozen or jumping cluster clock, by comparing timestamps with local time."""
    times = {entry.own_id: entry.timestamp_ms / 1000 for entry in entries}
    done = [call for call in logs if call.outcome is Outcome.DONE and call.own_id in times]
    if not done:
        return []
    # Lower and upper bounds on the offset of the cluster's clock from the local one.
    least = max((times[call.own_id] - call.ended, call.own_id) for call in done)
    most = min((times[call.own_id] - call.began, call.own_id) for call in done)
    drift_s = least[0] - most[0]
    if drift_s <= CLOCK_TOLERANCE_S:
        return []
    return [f"the cluster's clock moved by {drift_s:.1f} s against ours: {most[1]}, {least[1]}"]


def _queries(logs, queries, entries):
    order = {}
    for entry in entries:
        order.setdefault(entry.user, []).append(entry.own_id)
    by_user = {}
    for call in logs:
        by_user.setdefault(call.key, []).append(call)
    found = []
    for query in queries:
        description = (
            f"query of {query.key} at node {query.node}, {query.began:.4f} to {query.ended:.4f},"
        )
        whole, part = order.get(query.key, []), list(query.response)
        if whole[: len(part)] != part:
            found.append(f"{description} is not the log's beginning: {part[-3:]} of {len(part)}")
            continue
        seen = set(part)
        for call in by_user.get(query.key, []):
            if (
                call.outcome is Outcome.DONE
                and call.ended < query.began
                and call.own_id not in seen
            ):
                found.append(f"{description} lacks {call.own_id}, acknowledged at {call.ended:.4f}")
            elif call.began > query.ended and call.own_id in seen:
                found.append(f"{description} has {call.own_id}, sent at {call.began:.4f}")
        earlier = (one for one in queries if one.key == query.key and one.ended < query.began)
        longest = max((len(one.response) for one in earlier), default=0)
        if len(part) < longest:
            found.append(f"{description} has {len(part)} entries, one before it had {longest}")
    return _truncate(found)
