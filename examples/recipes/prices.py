r"""Several products with different prices, paid from one prepaid wallet.

    $ tallykeep policy put shop credits=0/month,metered \
        tokens=0/month,metered,soft images=0/month,metered,soft
    $ python examples/recipes/prices.py
    after 2 images: 920000
    after 1,000 model tokens: 917000
    23 more images: insufficient_credits
    billed credits 83000
    billed images 2
    billed tokens 1000

API token: --scope check --scope billing
"""

from tallykeep import Client, Decision, Reservation

# A credit is a millionth of a dollar, so that every price is an integer.
CREDITS_PER_CENT = 10_000
PRICES = {"tokens": 3, "images": 40_000}
# The client renews a running job's reservation. If this process dies, the job
# costs its maximum.
TTL_MS = 10 * 60_000

client = Client()


def top_up(customer: str, payment: str, cents: int) -> None:
    """Adds money to the wallet, once for each payment's id."""
    credits = cents * CREDITS_PER_CENT
    client.grant(customer, "shop", limit="credits", id=payment, amount=credits)


def compute_cost(**quantities: int) -> dict[str, int]:
    """Returns the cost by limit. Raises a KeyError for an unknown product."""
    total = sum(PRICES[name] * count for name, count in quantities.items())
    # Every product is named, because a commit keeps the reserved cost of the
    # limits that it omits.
    return dict.fromkeys(PRICES, 0) | quantities | {"credits": total}


def buy(customer: str, **quantities: int) -> Decision:
    """Pays for known quantities, if the wallet covers all of them."""
    return client.check(customer, "shop", cost=compute_cost(**quantities))


def reserve(
    customer: str, **quantities_max: int
) -> tuple[Decision, Reservation | None]:
    """Reserves the price of a job's maximum quantities."""
    cost = compute_cost(**quantities_max)
    return client.reserve(
        customer, "shop", cost=cost, ttl_ms=TTL_MS, on_expiry="charge"
    )


if __name__ == "__main__":
    top_up("acme", "payment-1", cents=100)
    print("after 2 images:", buy("acme", images=2).balance)

    _, reservation = reserve("acme", tokens=100_000)
    if reservation is not None:
        with reservation:
            # Run the job here, and record what it has used so far.
            reservation.record(compute_cost(tokens=1000))
    print("after 1,000 model tokens:", buy("acme").balance)

    print("23 more images:", buy("acme", images=23).reason)
    for period in client.query_usage("acme", "shop")["periods"]:
        print("billed", period["limit"], period["total"])
