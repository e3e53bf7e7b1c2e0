"""One customer's usage by day and by model.

    $ tallykeep policy put all-models tokens=10000/month,metered
    $ tallykeep policy put by-model tokens=0/month,metered,soft
    $ python examples/recipes/usage_by_model.py
    … large 800
    … small 20
    $ tallykeep usage --type by-model --identifier-prefix acme/ --by-day
    type      identifier  limit   date        total
    by-model  acme/large  tokens  …  800
    by-model  acme/small  tokens  …  20

API token: --scope check --scope billing
"""

import time

from tallykeep import Check, Client, Decision, Reservation

client = Client()


def reserve(
    customer: str, model: str, tokens_max: int
) -> tuple[Decision, Reservation | None]:
    """Reserves model tokens for both the bill and the model's subtotal."""
    cost = {"tokens": tokens_max}
    bill = Check(customer, "all-models", cost=cost)
    subtotal = Check(f"{customer}/{model}", "by-model", cost=cost)
    return client.reserve_all([bill, subtotal])


def read_usage(customer: str, start_date: str) -> dict[tuple[str, str], int]:
    """Returns the model tokens by date (in UTC) and model, from a date on."""
    # Without the slash, "acme" would also select the customer "acme-rival".
    prefix = f"{customer}/"
    tokens: dict[tuple[str, str], int] = {}
    cursor = None
    while True:
        page = client.query_usage(
            type="by-model",
            identifier_prefix=prefix,
            start_date=start_date,
            cursor=cursor,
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


if __name__ == "__main__":
    for model, used in [("large", 700), ("small", 20), ("large", 100)]:
        _, reservation = reserve("acme", model, 1000)
        if reservation is not None:
            with reservation:
                # Call the model here, and record what it has used so far.
                reservation.record({"tokens": used})
    week_ago = time.strftime("%Y-%m-%d", time.gmtime(time.time() - 7 * 86_400))
    for (date, model), total in read_usage("acme", week_ago).items():
        print(date, model, total)
