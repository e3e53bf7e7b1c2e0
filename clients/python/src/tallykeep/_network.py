"""Identifiers for limits by IP address. An IPv6 client owns a whole network, and can use a new
address for each request.
"""

import re
from ipaddress import IPv4Address, ip_address

from ._checks import validate_int
from ._options import check_options

_WITH_PORT = re.compile(r"\[(.*)\](?::\d+)?|([\d.]+):\d+")


@check_options
def network_of(address: str | None, prefix_length: int = 64) -> str:
    """Returns the identifier by which to limit a user's IP address. For IPv4, including mapped
    addresses such as ``::ffff:1.2.3.4``, this is the address itself. For IPv6, it is the network
    with a prefix of ``prefix_length`` bits (1 to 64), such as ``2001:db8:0:0::/64``. A port is
    ignored. Text that is not an address maps to ``unknown``, and shares one counter.

    Raises:
        ValueError: the address is empty or None. Requests on a Unix socket have no address.
    """
    if not address:
        raise ValueError(
            "the request has no IP address, as on a Unix socket, so all visitors would share one "
            "count: take it from your proxy's X-Forwarded-For header, as 'Behind nginx' in "
            "docs/clients/python-frameworks.md shows"
        )
    host_bits = 128 - validate_int("prefix_length", prefix_length, 1, 64)
    with_port = _WITH_PORT.fullmatch(address)
    try:
        parsed = ip_address((with_port[1] or with_port[2]) if with_port else address)
    except ValueError:
        return "unknown"
    if isinstance(parsed, IPv4Address):
        return str(parsed)
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    network = int(parsed) >> host_bits << host_bits
    groups = [f"{network >> shift & 0xFFFF:x}" for shift in (112, 96, 80, 64)]
    return f"{':'.join(groups)}::/{prefix_length}"


def list_spellings(identifier: str) -> set[str]:
    """Returns an identifier and, for an address or a network, its :func:`network_of`."""
    network = re.fullmatch("(.*:.*)/([1-9]|[1-5][0-9]|6[0-4])", identifier)
    counted = network_of(network[1], int(network[2])) if network else network_of(identifier)
    return {identifier} if counted == "unknown" else {identifier, counted}
