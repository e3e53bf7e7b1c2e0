"""A team's prepaid wallet, of which each member may spend only a part per month.

Store the policies, and set TALLYKEEP_URL to the output of the last command. The cap is not metered,
or every token would appear in two statements.

    tallykeep policy put team tokens=0/month,metered
    tallykeep policy put member tokens=1000/month
    tallykeep tokens create team-wallet --scope check --scope billing --connection-string
"""

from tallykeep import Check, Client, Decision, Reservation

# The client renews a running job's hold. If this process dies, the job costs its maximum.
TTL_MS = 10 * 60_000

# The default fallback knows neither the wallet's balance nor what a member has spent.
client = Client(fallback="deny")


def top_up(team: str, payment: str, tokens: int) -> None:
    """Adds tokens to the wallet, once for each payment's id."""
    client.grant(team, "team", limit="tokens", id=payment, amount=tokens)


def reserve(team: str, member: str, tokens_max: int) -> tuple[Decision, Reservation | None]:
    """Reserves tokens in both the wallet and the member's cap, or in neither.

    Take both ids from the authenticated session. A team's id must not contain a slash. Run the job
    in `with reservation:`, and call `reservation.record({"tokens": used})` as it proceeds. After a
    denial, `decision.results` contains the wallet's decision, and then the cap's.
    """
    cost = {"tokens": tokens_max}
    # A person who belongs to two teams has a cap in each.
    checks = [Check(team, "team", cost=cost), Check(f"{team}/{member}", "member", cost=cost)]
    return client.reserve_all(checks, ttl_ms=TTL_MS, on_expiry="charge")
