"""Checks that every node stores each acknowledged audit entry once, in the same order.

If entry A was acknowledged before entry B was sent, A must precede B. A query must return the
matching entries that were in the log at some moment between its request and its response."""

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
    client_id: str
    # The entry's `userId`, which queries filter on.
    user: str


def violations(calls, exports, closed_is_unchanged=False):
    """Checks the audit log against the clients' calls, and returns the violations.

    `exports` contains each node's entries, oldest first. If `closed_is_unchanged` is set, a request
    must have had no effect if its connection was closed without a response. Nodes guarantee this
    during a graceful shutdown."""
    logs = [call for call in calls if call.kind == "log"]
    queries = [call for call in calls if call.kind == "query" and call.outcome is Outcome.DONE]
    problems = _compare_nodes(exports)
    entries = next(iter(exports.values()))
    problems += _check_order(entries)
    problems += _check_presence(logs, entries, closed_is_unchanged)
    problems += _check_real_time_order(logs, entries)
    problems += _check_clock(logs, entries)
    problems += _check_queries(logs, queries, entries)
    return problems


def _truncate(problems):
    """Returns the first violations, and a line that counts the rest."""
    more = len(problems) - REPORTED_MAX
    return problems[:REPORTED_MAX] + ([f"… and {more} more of this kind"] if more > 0 else [])


def _compare_nodes(exports):
    (first, entries), *others = exports.items()
    problems = []
    for node, other in others:
        if other != entries:
            pairs = enumerate(zip(entries, other, strict=False))
            position = next((i for i, (a, b) in pairs if a != b), min(len(entries), len(other)))
            problems.append(
                f"the logs of nodes {first} and {node} differ from entry {position} on:"
                f" {entries[position : position + 1]} and {other[position : position + 1]}"
                f" ({len(entries)} and {len(other)} entries)"
            )
    return problems


def _check_order(entries):
    problems = []
    for before, after in pairwise(entries):
        if before.id >= after.id:
            problems.append(f"entry {after.id} is ordered after {before.id}")
        if before.timestamp_ms > after.timestamp_ms:
            problems.append(
                f"entry {after.id} has an earlier timestamp than its predecessor {before.id}"
            )
    return _truncate(problems)


def _check_presence(logs, entries, closed_is_unchanged):
    """Checks how often each entry is stored.

    An acknowledged entry must be stored exactly once, and a rejected entry must not be stored. An
    entry whose outcome is unknown may be stored at most once."""
    ids = {}
    for entry in entries:
        ids.setdefault(entry.client_id, []).append(entry.id)
    lost, duplicated, unexpected = [], [], []
    for call in logs:
        stored_ids = ids.pop(call.client_id, [])
        description = f"entry {call.client_id}, sent to node {call.node} at {call.began:.4f},"
        if len(stored_ids) > 1:
            duplicated.append(
                f"{description} {call.outcome.value}, is stored {len(stored_ids)} times: {stored_ids}"
            )
        elif call.outcome is Outcome.DONE and stored_ids != [call.response]:
            acknowledgement = f"acknowledged at {call.ended:.4f} as {call.response}"
            lost.append(
                f"{description} {acknowledgement}, is {stored_ids[0] if stored_ids else 'missing'}"
            )
        elif call.outcome is Outcome.FAILED and stored_ids:
            unexpected.append(f"{description} reported as rejected ({call.reason}), is stored")
        elif closed_is_unchanged and call.reason == CLOSED and stored_ids:
            unexpected.append(
                f"{description} on a connection that was closed gracefully, is stored"
            )
    foreign = [f"entry {ids} was never sent" for ids in ids.values()]
    return _truncate(lost) + _truncate(duplicated) + _truncate(unexpected) + _truncate(foreign)


def _check_real_time_order(logs, entries):
    """Checks that if entry A was acknowledged before entry B was sent, A precedes B in the log."""
    sent = {call.client_id: call for call in logs}
    # `latest` is the most recently sent call among the entries visited so far.
    problems, latest = [], None
    for call in (sent[entry.client_id] for entry in entries if entry.client_id in sent):
        if latest is None or call.began > latest.began:
            latest = call
        elif call.outcome is Outcome.DONE and call.ended < latest.began:
            problems.append(
                f"entry {latest.client_id}, sent at {latest.began:.4f}, is ordered before {call.client_id},"
                f" acknowledged at {call.ended:.4f}"
            )
    return _truncate(problems)


def _check_clock(logs, entries):
    """Detects a frozen or jumping cluster clock, by comparing timestamps with local time."""
    times = {entry.client_id: entry.timestamp_ms / 1000 for entry in entries}
    done = [call for call in logs if call.outcome is Outcome.DONE and call.client_id in times]
    if not done:
        return []
    # Each entry was timestamped between `call.began` and `call.ended`. So each call gives a range
    # for the offset between the cluster's clock and the local clock. If two ranges do not overlap,
    # the offset has changed.
    lower_bound = max((times[call.client_id] - call.ended, call.client_id) for call in done)
    upper_bound = min((times[call.client_id] - call.began, call.client_id) for call in done)
    drift_s = lower_bound[0] - upper_bound[0]
    if drift_s <= CLOCK_TOLERANCE_S:
        return []
    return [
        f"the cluster's clock moved by {drift_s:.1f} s relative to local time: {upper_bound[1]}, {lower_bound[1]}"
    ]


def _check_queries(logs, queries, entries):
    order = {}
    for entry in entries:
        order.setdefault(entry.user, []).append(entry.client_id)
    by_user = {}
    for call in logs:
        by_user.setdefault(call.key, []).append(call)
    problems = []
    for query in queries:
        description = (
            f"query of {query.key} at node {query.node}, {query.began:.4f} to {query.ended:.4f},"
        )
        logged, returned = order.get(query.key, []), list(query.response)
        if logged[: len(returned)] != returned:
            problems.append(
                f"{description} is not a prefix of the log: {returned[-3:]} of {len(returned)}"
            )
            continue
        seen = set(returned)
        for call in by_user.get(query.key, []):
            if (
                call.outcome is Outcome.DONE
                and call.ended < query.began
                and call.client_id not in seen
            ):
                problems.append(
                    f"{description} lacks {call.client_id}, acknowledged at {call.ended:.4f}"
                )
            elif call.began > query.ended and call.client_id in seen:
                problems.append(f"{description} has {call.client_id}, sent at {call.began:.4f}")
        earlier = (
            other_query
            for other_query in queries
            if other_query.key == query.key and other_query.ended < query.began
        )
        longest = max((len(other_query.response) for other_query in earlier), default=0)
        if len(returned) < longest:
            problems.append(
                f"{description} has {len(returned)} entries, but an earlier query had {longest}"
            )
    return _truncate(problems)
