"""A login that counts only failures, and locks the account after five of them in 15 minutes.

Set TALLYKEEP_URL to the output of this command:

    tallykeep tokens create login --scope check --connection-string
"""

from collections.abc import Callable

from tallykeep import Client, Limit

LIMITS = [
    Limit(5, 15 * 60_000, name="failures"),
    # The lockout. It must be at least as long as the window of the failures.
    Limit(1, 30 * 60_000, name="lock"),
    # With one attempt at a time, each attempt knows whether it is the last.
    Limit(1, algorithm="concurrency", name="turn"),
]
# Longer than it takes to verify a password. If this process dies, its turn ends then.
TTL_MS = 10_000
WAIT_S = 3

# With the default fallback, an outage would give an attacker new guesses in every process.
client = Client(fallback="deny")


class TooManyAttemptsError(Exception):
    """The password was not verified. The user can try again after `retry_after_s` seconds."""

    def __init__(self, retry_after_s: int | None) -> None:
        super().__init__(f"try again in {retry_after_s} s")
        self.retry_after_s = retry_after_s


def log_in(name: str, password: str, verify: Callable[[str, str], bool]) -> bool:
    """Returns `verify(account, password)`, which must look up exactly that account.

    Call this for unknown accounts too, or the lockout reveals which accounts exist.
    """
    # Otherwise every spelling of a name would get its own guesses.
    account = name.strip().casefold()
    # A cost of 0 takes nothing from the lock, but is denied while the lock is taken.
    decision, attempt = client.reserve(
        account,
        "login",
        limits=LIMITS,
        cost={"lock": 0},
        ttl_ms=TTL_MS,
        on_expiry="charge",
        wait_s=WAIT_S,
    )
    if attempt is None:
        raise TooManyAttemptsError(decision.retry_after_s)
    failures = next(limit for limit in decision.limits if limit.name == "failures")
    # The attempt is a failure unless it is released, so provoking an exception gains nothing.
    with attempt:
        if failures.remaining == 0:
            attempt.record({"lock": 1})
        is_correct = verify(account, password)
        if is_correct:
            # A reset would instead give an attacker new guesses whenever the owner logs in.
            attempt.release()
        return is_correct
