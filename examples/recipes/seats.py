"""A team's monthly allowance, which grows with its seats and ends with its subscription.

Store the policy, and set TALLYKEEP_URL to the output of the last command. A team without a
subscription has the policy's allowance.

    tallykeep policy put workspace tokens=1000/month,metered
    tallykeep tokens create seats --scope check --scope billing --connection-string
"""

import time

from tallykeep import Client

TOKENS_PER_SEAT = 10_000

# The default fallback does not know what a team has spent.
client = Client(fallback="deny")


def set_seats(team: str, seats: int, start_time_s: int, end_time_s: int) -> None:
    """Applies a subscription that began at `start_time_s`, and is paid until `end_time_s`.

    Call it for every renewal and change of seats, with the same start. The month's usage is kept.
    The last call wins, so ignore stale events, as examples/model_api/payments.py does.
    """
    now_s = time.time()
    if start_time_s > now_s:
        raise ValueError("the subscription has not begun")
    if end_time_s <= now_s:
        client.change_terms(team, "workspace", remove_overrides=["tokens"])
        return
    allowance = {"requests": seats * TOKENS_PER_SEAT, "expiresTime": end_time_s * 1000}
    period = {"anchorTime": start_time_s * 1000}
    client.change_terms(
        team, "workspace", overrides={"tokens": allowance}, billing_period=period, confirm=True
    )
