"""Brings in a customer from another billing system, in the middle of a month.

Store the policy and its plans, and set TALLYKEEP_URL to the output of the last command.

    tallykeep policy put service tokens=0/month,metered,alert-remaining=200
    tallykeep plans put service pro tokens=10000
    tallykeep tokens create import-customer --scope check --scope billing --connection-string
"""

from tallykeep import Client

client = Client()


def import_customer(
    customer: str, plan: str, *, start_time_s: int, used: int, credits: int, export_time_s: int
) -> None:
    """Copies an account, before the customer's first request. It is safe to repeat for a day.

    The subscription began at `start_time_s`. At `export_time_s`, the customer had `used` tokens in
    that month, and had `credits` left.
    """
    period = {"anchorTime": start_time_s * 1000}
    terms = client.change_terms(customer, "service", plan=plan, billing_period=period)
    (allowance,) = (limit["requests"] for limit in terms["limits"] if limit.get("name") == "tokens")
    # Without the credits, the charge could log a warning of a low balance.
    if credits > 0:
        client.grant(customer, "service", limit="tokens", id="import", amount=credits)
    client.charge(
        customer,
        "service",
        # The old system has billed the usage beyond the allowance.
        cost={"tokens": min(used, allowance)},
        # If the month has ended since the export, its usage must not count in the next one.
        time_ms=export_time_s * 1000,
        idempotency_key=f"import-{customer}",
    )
