"""A team's monthly allowance, which grows with its seats.

    $ tallykeep policy put workspace credits=1000/month,metered
    $ python examples/recipes/seats.py
    with 3 seats: 30000
    after spending 400: 29600
    with 5 seats: 49600
    after the subscription: 600

API token: --scope check --scope billing
"""

import time

from tallykeep import Client

CREDITS_PER_SEAT = 10_000

client = Client()


def set_seats(
    team: str, seats: int, start_time_s: int, end_time_s: int
) -> None:
    """Applies a subscription that is paid until `end_time_s`.

    Call it for every renewal and change of seats, with the same start.
    """
    now_s = time.time()
    if start_time_s > now_s:
        raise ValueError("the subscription has not begun")
    if end_time_s <= now_s:
        client.change_terms(team, "workspace", remove_overrides=["credits"])
        return
    allowance = {
        "requests": seats * CREDITS_PER_SEAT,
        "expiresTime": end_time_s * 1000,
    }
    client.change_terms(
        team,
        "workspace",
        overrides={"credits": allowance},
        billing_period={"anchorTime": start_time_s * 1000},
        confirm=True,
    )


if __name__ == "__main__":

    def spend(credits: int) -> int:
        cost = {"credits": credits}
        return client.check("acme", "workspace", cost=cost).remaining

    start_s = int(time.time()) - 3600
    end_s = start_s + 31 * 86_400
    set_seats("acme", 3, start_s, end_s)
    print("with 3 seats:", spend(0))
    print("after spending 400:", spend(400))
    set_seats("acme", 5, start_s, end_s)
    print("with 5 seats:", spend(0))
    set_seats("acme", 5, start_s, end_time_s=start_s)
    print("after the subscription:", spend(0))
