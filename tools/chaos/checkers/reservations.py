"""Checks that each reservation was settled exactly once.

A client reserves requests, and retries the commit until a node confirms it. Some commits arrive
after the expiry, and some responses are lost. In the end, exactly the committed cost must be
counted, and nothing may remain reserved."""

from checkers.history import Limiter, Outcome

HOUR_MS = 3_600_000
LIMITER = Limiter(1_000_000, HOUR_MS)
# What is reserved, and what it really costs.
RESERVED, COST = 3, 1
TTL_MS = 1_000
# Within this time after the last call, every reservation has expired, and a tick has found it.
ENDED_S = 8.0


def body(identifier):
    return LIMITER.check_body(identifier) | {"cost": RESERVED, "ttlMs": TTL_MS}


def expected(calls):
    """Returns the minimum and maximum count that the commits allow, by identifier."""
    outcomes = {}
    for call in calls:
        if call.kind == "reserve":
            outcomes.setdefault(call.key, {})
        elif call.kind == "commit":
            of_key = outcomes.setdefault(call.key, {})
            # Of several attempts, one that is known to have worked counts.
            if of_key.get(call.own_id) is not Outcome.DONE and call.outcome is not Outcome.FAILED:
                of_key[call.own_id] = call.outcome
    return {
        key: (sum(COST for outcome in found.values() if outcome is Outcome.DONE), COST * len(found))
        for key, found in outcomes.items()
    }


def violation(least, most, counted):
    """Describes the violation if the final count is out of bounds, or returns None."""
    if least <= counted <= most:
        return None
    return f"{counted} counted, but commits of {least} to {most} were carried out"
