"""Several products with different prices, paid from one prepaid wallet.

Store the policy, and set TALLYKEEP_URL to the output of the last command. Only `credits` can deny a
request. The soft limits itemize the statement, so do not invoice their overage.

    tallykeep policy put shop credits=0/month,metered \
        tokens=0/month,metered,soft images=0/month,metered,soft
    tallykeep tokens create prices --scope check --scope billing --connection-string
"""

from tallykeep import Client, Decision, Reservation

# A credit is a millionth of a dollar, so that every price is an integer.
CREDITS_PER_CENT = 10_000
PRICES = {"tokens": 3, "images": 40_000}
# The client renews a running job's hold. If this process dies, the job costs its maximum.
TTL_MS = 10 * 60_000

# The default fallback does not know the wallet's balance.
client = Client(fallback="deny")


def top_up(customer: str, payment: str, cents: int) -> None:
    """Adds money to the wallet, once for each payment's id."""
    client.grant(customer, "shop", limit="credits", id=payment, amount=cents * CREDITS_PER_CENT)


def compute_cost(**quantities: int) -> dict[str, int]:
    """Returns the cost of some products, by limit. Raises a KeyError for an unknown product."""
    total = sum(PRICES[product] * quantity for product, quantity in quantities.items())
    # Every product is named, because a commit can name only limits that were reserved, and keeps
    # the reserved cost of those that it omits. The client denies a negative quantity.
    return dict.fromkeys(PRICES, 0) | quantities | {"credits": total}


def buy(customer: str, **quantities: int) -> Decision:
    """Pays for known quantities, if the wallet covers all of them."""
    return client.check(customer, "shop", cost=compute_cost(**quantities))


def reserve(customer: str, **quantities_max: int) -> tuple[Decision, Reservation | None]:
    """Reserves the price of a job's maximum quantities.

    Run the job in `with reservation:`, and call `reservation.record(compute_cost(…))` with the
    quantities so far.
    """
    cost = compute_cost(**quantities_max)
    return client.reserve(customer, "shop", cost=cost, ttl_ms=TTL_MS, on_expiry="charge")
