"""Limits an IPv6 user who owns more than one /64 network.

    $ python examples/recipes/networks.py
    2001:db8:0:1::/64: 10 of 15 allowed
    2001:db8:0:2::/64: 10 of 15 allowed
    2001:db8:0:3::/64: 10 of 15 allowed
    2001:db8:0:4::/64: 0 of 15 allowed
    2001:db8:0:100::/64: 10 of 15 allowed

API token: --scope check
"""

from tallykeep import Check, Client, Decision, network_of

# Requests per window, by prefix length. A wider network gets more, because it
# may be shared.
REQUESTS = {64: 10, 56: 30, 48: 100}
WINDOW_MS = 10 * 60_000

client = Client()


def check_address(address: str | None) -> Decision:
    """Counts a request in all networks that contain the address, or in none."""
    checks = []
    for length, requests in REQUESTS.items():
        network = network_of(address, prefix_length=length)
        # An IPv4 address is the same identifier for all lengths, so each
        # length needs its own type.
        checks.append(Check(network, f"network-{length}", requests, WINDOW_MS))
    return client.check_all(checks)


if __name__ == "__main__":
    for subnet in ["1", "2", "3", "4", "100"]:
        prefix = f"2001:db8:0:{subnet}::"
        decisions = [check_address(f"{prefix}{host}") for host in range(15)]
        allowed = sum(decision.allowed for decision in decisions)
        print(f"{prefix}/64: {allowed} of 15 allowed")
