"""Brings in a customer from another billing system, in mid-month.

    $ tallykeep policy put service tokens=0/month,metered,alert-remaining=200
    $ tallykeep plans put service pro tokens=10000
    $ python examples/recipes/import_customer.py
    acme has 8000 left, 2000 prepaid
    globex has 2000 left, 2000 prepaid

API token: --scope check --scope billing
"""

import time

from tallykeep import Client

client = Client()


def import_customer(
    customer: str,
    plan: str,
    *,
    start_time_s: int,
    used: int,
    credits: int,
    export_time_s: int,
) -> None:
    """Copies an account. It is safe to repeat for a day.

    The subscription began at `start_time_s`. At `export_time_s`, the customer
    had `used` model tokens in that month, and had prepaid `credits` left.
    """
    period = {"anchorTime": start_time_s * 1000}
    terms = client.change_terms(
        customer, "service", plan=plan, billing_period=period
    )
    (limit,) = (one for one in terms["limits"] if one.get("name") == "tokens")
    # Without the credits, the charge could log a warning of a low balance.
    if credits > 0:
        client.grant(
            customer, "service", limit="tokens", id="import", amount=credits
        )
    client.charge(
        customer,
        "service",
        # The old system has billed the usage beyond the allowance.
        cost={"tokens": min(used, limit["requests"])},
        # If the month has ended since the export, its usage must not count in
        # the next one.
        time_ms=export_time_s * 1000,
        idempotency_key=f"import-{customer}",
    )


if __name__ == "__main__":
    now_s = int(time.time())
    for customer, used in [("acme", 4000), ("globex", 12_000)]:
        import_customer(
            customer,
            "pro",
            start_time_s=now_s - 10 * 86_400,
            used=used,
            credits=2000,
            export_time_s=now_s - 60,
        )
        left = client.check(customer, "service", cost=0)
        print(f"{customer} has {left.remaining} left, {left.balance} prepaid")
