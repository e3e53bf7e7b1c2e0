"""Checks that a healthy, connected majority keeps accepting writes without repeated elections.

The thresholds below are generous, so that a busy test machine does not exceed them. They catch a
cluster that stalls until the fault ends, or that holds one election after another."""

from itertools import pairwise

from checkers.history import Outcome

WRITE_PAUSE_S_MAX = 15.0
TERMS_MAX = 12
# A fault of the standby must not delay the voters at all. This only allows for a busy machine.
UNDISTURBED_PAUSE_S_MAX = 2.0


def is_write(call):
    """Returns true if the call goes through the Raft log."""
    return call.kind != "query"


def longest_pause(calls, began, ended):
    """Returns the longest gap between successful responses in an interval, in seconds."""
    response_times = sorted(
        call.ended
        for call in calls
        if call.outcome is Outcome.DONE and began <= call.ended <= ended
    )
    moments = [began, *response_times, ended]
    return max(after - before for before, after in pairwise(moments))


def violations(calls, healthy, began, ended, terms):
    """Returns the liveness violations during one fault, which lasted from `began` to `ended`.

    `healthy` lists the nodes that had to keep accepting writes. `terms` is the number of Raft terms
    that began meanwhile."""
    problems = []
    for node in healthy:
        writes = [call for call in calls if call.node == node and is_write(call)]
        pause_s = longest_pause(writes, began, ended)
        if pause_s > WRITE_PAUSE_S_MAX:
            problems.append(
                f"node {node}, of a healthy majority, accepted no write for {pause_s:.1f} s"
            )
    if healthy and terms > TERMS_MAX:
        problems.append(f"{terms} terms, although a majority was healthy")
    return problems


def interruptions(calls, began, ended, terms):
    """Returns the violations during a fault of the standby. `calls` are those to the voters."""
    problems = []
    if reasons := {call.reason for call in calls if call.outcome is not Outcome.DONE}:
        problems.append(f"calls to the voters failed with {sorted(reasons)}")
    pause_s = longest_pause(filter(is_write, calls), began, ended)
    if pause_s > UNDISTURBED_PAUSE_S_MAX:
        problems.append(f"the voters accepted no write for {pause_s:.1f} s")
    if terms:
        problems.append(f"{terms} terms, although all voters were healthy")
    return problems
