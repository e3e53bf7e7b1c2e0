"""A team's prepaid wallet, with a monthly limit for each member.

    $ tallykeep policy put team credits=0/month,metered
    $ tallykeep policy put member credits=1000/month
    $ python examples/recipes/team_wallet.py
    alice spent 600, and the wallet has 900
    alice is denied: rate_limited
    bob spent 600, and the wallet has 300
    carol is denied: insufficient_credits
    $ tallykeep terms override member acme/alice credits=5000
    override  credits=5000 until removed
    limits    credits=5000/month

API token: --scope check --scope billing
"""

from tallykeep import Check, Client, Decision, Reservation

# The client renews a running job's reservation. If this process dies, the job
# costs its maximum.
TTL_MS = 10 * 60_000

client = Client()


def top_up(team: str, payment: str, credits: int) -> None:
    """Adds credits to the wallet, once for each payment's id."""
    client.grant(team, "team", limit="credits", id=payment, amount=credits)


def reserve(
    team: str, member: str, credits_max: int
) -> tuple[Decision, Reservation | None]:
    """Reserves credits in both the wallet and the member's limit, or neither.

    `decision.results` contains the wallet's decision, and then the member's.
    """
    cost = {"credits": credits_max}
    wallet = Check(team, "team", cost=cost)
    # A person who belongs to two teams has a monthly limit in each.
    limit = Check(f"{team}/{member}", "member", cost=cost)
    return client.reserve_all(
        [wallet, limit], ttl_ms=TTL_MS, on_expiry="charge"
    )


if __name__ == "__main__":
    top_up("acme", "payment-1", 1500)
    for member in ["alice", "alice", "bob", "carol"]:
        decision, reservation = reserve("acme", member, 800)
        if reservation is None:
            print(member, "is denied:", decision.reason)
            continue
        with reservation:
            # Run the job here, and record what it has used so far.
            reservation.record({"credits": 600})
        balance = client.check("acme", "team", cost=0).balance
        print(member, "spent 600, and the wallet has", balance)
