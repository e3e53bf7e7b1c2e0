"""The judge of liveness: while a majority is healthy and connected, its nodes take writes, and terms stay few.

The bounds are far above what a cluster needs, also on a busy machine. A cluster that waits for the end of the fault, or
holds one election after the other, misses them."""

from itertools import pairwise

from history import Fate

WRITE_PAUSE_S_MAX = 15.0
TERMS_MAX = 12


def is_change(call):
    """Whether an answer took a place in the log."""
    return call.kind != "query"


def longest_pause(calls, began, ended, wanted):
    """The longest time between two good answers to the calls that are wanted."""
    answered = sorted(
        call.ended
        for call in calls
        if call.fate is Fate.DONE and began <= call.ended <= ended and wanted(call)
    )
    moments = [began, *answered, ended]
    return max(after - before for before, after in pairwise(moments))


def violations(calls, healthy, began, ended, terms):
    """The liveness violations of one fault.

    The fault lasted from `began` to `ended`, and did not touch the nodes in `healthy`. `terms` is the number of Raft
    terms that began meanwhile.
    """
    found = []
    for node in healthy:
        pause_s = longest_pause(
            calls, began, ended, lambda call, node=node: call.node == node and is_change(call)
        )
        if pause_s > WRITE_PAUSE_S_MAX:
            found.append(f"node {node}, of a healthy majority, took no write for {pause_s:.1f} s")
    if healthy and terms > TERMS_MAX:
        found.append(f"{terms} terms, although a majority was healthy")
    return found
