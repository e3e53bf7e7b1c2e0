"""Checks that each reservation was settled exactly once.

A client reserves part of a rate limit, and then retries the commit until a node acknowledges it.
Some commits arrive after the reservation has expired, and some responses are lost. In the end, the
limiter's count must equal the total committed cost, and nothing may remain reserved."""

from checkers.history import Limiter, Outcome

HOUR_MS = 3_600_000
LIMITER = Limiter(1_000_000, HOUR_MS)
# The amount that each client reserves, and the amount that it commits.
RESERVED, COST = 3, 1
TTL_MS = 1_000
# How long to wait, after the clients stop, for the remaining reservations to expire.
EXPIRY_TIMEOUT_S = 8.0


def body(identifier):
    return LIMITER.check_body(identifier) | {"cost": RESERVED, "ttlMs": TTL_MS}


def expected(calls):
    """Returns the (minimum, maximum) bounds on each identifier's final count.

    The minimum is the total cost of the acknowledged commits. The maximum also includes the commits
    whose outcome is unknown."""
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
