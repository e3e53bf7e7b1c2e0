"""Limits an IPv6 client that owns more than one /64 network.

Set TALLYKEEP_URL to the output of this command:

    tallykeep tokens create networks --scope check --connection-string
"""

from tallykeep import Check, Client, Decision, network_of

# Requests per window, by prefix length. A wider network gets more, because it may be shared.
REQUESTS = {64: 10, 56: 30, 48: 100}
WINDOW_MS = 10 * 60_000

client = Client()


def check_address(address: str | None) -> Decision:
    """Counts a request in all networks that contain the address, or in none.

    Take the address from the connection, or from a header that your own proxy overwrites.
    """
    # An IPv4 address is the same identifier for all lengths, so each length needs its own type.
    checks = [
        Check(network_of(address, prefix_length=length), f"network-{length}", requests, WINDOW_MS)
        for length, requests in REQUESTS.items()
    ]
    return client.check_all(checks)
