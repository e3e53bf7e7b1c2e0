"""Locks an account for 30 minutes after five failed logins in 15 minutes.

    $ python examples/recipes/login.py
    a is wrong
    b is wrong
    secret is correct
    c is wrong
    d is wrong
    e is wrong
    secret was not verified: try again in 30 minutes
    $ tallykeep reset alice --type password

API token: --scope check
"""

from collections.abc import Callable

from tallykeep import Client, Limit

LIMITS = [
    Limit(5, 15 * 60_000, name="failures"),
    # The lockout. It must be at least as long as the window of the failures.
    Limit(1, 30 * 60_000, name="lock"),
    # With one login attempt at a time, each knows whether it is the last.
    Limit(1, algorithm="concurrency", name="turn"),
]
# This is longer than it takes to verify a password. If the process dies, its
# turn ends after this time.
TTL_MS = 10_000
WAIT_S = 3

# With the default fallback, an outage would give an attacker new guesses in
# every process.
client = Client(fallback="deny")


class TooManyAttemptsError(Exception):
    """The password was not verified. The user can try again later."""

    def __init__(self, retry_after_s: int | None) -> None:
        super().__init__(f"try again in {retry_after_s} s")
        self.retry_after_s = retry_after_s


def log_in(
    name: str, password: str, verify: Callable[[str, str], bool]
) -> bool:
    """Returns `verify(account, password)`, unless the account is locked.

    `verify` must look up exactly the account that it is given.
    """
    # Otherwise every spelling of a name would get its own guesses.
    account = name.strip().casefold()
    # A cost of 0 takes nothing from the lock, but is denied while it is taken.
    decision, reservation = client.reserve(
        account,
        "password",
        limits=LIMITS,
        cost={"lock": 0},
        ttl_ms=TTL_MS,
        on_expiry="charge",
        wait_s=WAIT_S,
    )
    if reservation is None:
        raise TooManyAttemptsError(decision.retry_after_s)
    failures = next(one for one in decision.limits if one.name == "failures")
    # The login attempt is a failure unless it is released, so provoking an
    # exception gains nothing.
    with reservation:
        if failures.remaining == 0:
            reservation.record({"lock": 1})
        is_correct = verify(account, password)
        if is_correct:
            # A reset would instead give an attacker new guesses whenever the
            # owner logs in.
            reservation.release()
        return is_correct


if __name__ == "__main__":
    for guess in ["a", "b", "secret", "c", "d", "e", "secret"]:
        try:
            is_correct = log_in("alice", guess, lambda _, p: p == "secret")
            print(guess, "is correct" if is_correct else "is wrong")
        except TooManyAttemptsError as error:
            minutes = round((error.retry_after_s or 0) / 60)
            print(guess, f"was not verified: try again in {minutes} minutes")
