"""One customer's usage by day and by model.

Store the policies, and set TALLYKEEP_URL to the output of the last command. Invoice only `chat`,
because `by-model` counts the same tokens again. Its limit is soft, so it never denies a request.

    tallykeep policy put chat tokens=10000/month,metered
    tallykeep policy put by-model tokens=0/month,metered,soft
    tallykeep tokens create usage-by-model --scope check --scope billing --connection-string
"""

from tallykeep import Check, Client, Decision, Reservation

# The default fallback does not know what a customer has spent.
client = Client(fallback="deny")


def reserve(customer: str, model: str, tokens_max: int) -> tuple[Decision, Reservation | None]:
    """Reserves tokens for both the bill and the model's subtotal. A refund must go to both too.

    A customer's id must not contain a slash. Run the call in `with reservation:`, and call
    `reservation.record({"tokens": used})` as it proceeds.
    """
    cost = {"tokens": tokens_max}
    bill = Check(customer, "chat", cost=cost)
    subtotal = Check(f"{customer}/{model}", "by-model", cost=cost)
    return client.reserve_all([bill, subtotal])


def read_usage(customer: str, start_date: str) -> dict[tuple[str, str], int]:
    """Returns the tokens by date (in UTC) and model, from a date such as 2027-01-15 on."""
    # Without the slash, the prefix "acme" would also select the customer "acme-rival".
    prefix = f"{customer}/"
    tokens: dict[tuple[str, str], int] = {}
    cursor = None
    while True:
        page = client.query_usage(
            type="by-model", identifier_prefix=prefix, start_date=start_date, cursor=cursor
        )
        for period in page["periods"]:
            model = period["identifier"].removeprefix(prefix)
            for date, total in period["days"].items():
                if date >= start_date:
                    tokens[date, model] = total
        # Even an empty page can have a cursor.
        cursor = page.get("cursor")
        if cursor is None:
            return tokens
