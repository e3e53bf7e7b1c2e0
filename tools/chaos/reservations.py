"""Whether each reservation was settled exactly once.

A client reserves requests, and repeats the commit until a node confirms it. Some commits come after the
reservation has expired, and some reservations are lost with their answer. In the end, exactly what was
committed is counted, and nothing is held any more."""

from history import Fate, Limiter

HOUR_MS = 3_600_000
LIMITER = Limiter(1_000_000, HOUR_MS)
# What is reserved, and what it really costs.
RESERVED, COST = 3, 1
TTL_MS = 1_000
# Within this time after the last call, every reservation has expired, and a tick has found it.
ENDED_S = 8.0


def body(identifier):
    config = {"requests": LIMITER.requests, "windowMs": LIMITER.window_ms}
    return {
        "identifier": identifier,
        "type": "chaos",
        "config": config,
        "cost": RESERVED,
        "ttlMs": TTL_MS,
    }


def expected(calls):
    """By identifier: the least and the most that may be counted, after the commits among these calls."""
    fates = {}
    for call in calls:
        if call.kind == "reserve":
            fates.setdefault(call.key, {})
        elif call.kind == "commit":
            of_key = fates.setdefault(call.key, {})
            # Of several attempts, one that is known to have worked counts.
            if of_key.get(call.own_id) is not Fate.DONE and call.fate is not Fate.FAILED:
                of_key[call.own_id] = call.fate
    return {
        key: (sum(COST for fate in found.values() if fate is Fate.DONE), COST * len(found))
        for key, found in fates.items()
    }


def violation(least, most, counted):
    """What is wrong if so much is counted in the end; None if nothing is."""
    if least <= counted <= most:
        return None
    return f"{counted} counted, but commits of {least} to {most} were carried out"
