"""Checks that each reservation was settled exactly once.

A client reserves requests, and retries the commit until a node confirms it. Some commits arrive
after the expiry, and some responses are lost. In the end, exactly the committed cost must be
counted, and nothing may remain reserved."""

from checkers.history import Limiter, Outcome

HOUR_MS = 3_600_000
LIMITER = Limiter(1_000_000, HOUR_MS)
# The amount that each client reserves, and the amount that it commits.
RESERVED, COST = 3, 1
TTL_MS = 1_000
# The time after the last call by which the cluster must have expired all open reservations.
EXPIRY_TIMEOUT_S = 8.0


def body(identifier):
    return LIMITER.check_body(identifier) | {"cost": RESERVED, "ttlMs": TTL_MS}


def expected(calls):
    """Returns the minimum and maximum valid final count of each identifier.

    The minimum includes only acknowledged commits. The maximum adds those with unknown outcomes."""
    outcomes = {}
    for call in calls:
        if call.kind == "reserve":
            outcomes.setdefault(call.key, {})
        elif call.kind == "commit":
            by_reservation = outcomes.setdefault(call.key, {})
            # One acknowledged attempt proves the commit, whatever the other attempts returned.
            if (
                by_reservation.get(call.client_id) is not Outcome.DONE
                and call.outcome is not Outcome.FAILED
            ):
                by_reservation[call.client_id] = call.outcome
    return {
        key: (
            sum(COST for outcome in commits.values() if outcome is Outcome.DONE),
            COST * len(commits),
        )
        for key, commits in outcomes.items()
    }


def violation(minimum, maximum, counted):
    """Describes the violation if the final count is out of bounds, or returns None."""
    if minimum <= counted <= maximum:
        return None
    return f"{counted} counted, but commits of {minimum} to {maximum} were applied"
