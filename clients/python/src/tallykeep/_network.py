"""Limits by address. A client with IPv6 has a whole network, and can use a new address for each
request.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, ip_address

_WITH_PORT = re.compile(r"\[(.*)\](?::\d+)?|([\d.]+):\d+")


def network_of(address: str | None) -> str:
    """The identifier by which to limit a client's address: an IPv4 address itself, also if it is
    written as IPv6 (``::ffff:1.2.3.4``), and the /64 network of an IPv6 address, such as
    ``2001:db8:0:0::/64``. A port is left out. Everything that is no address is ``unknown``, and
    shares one count.
    """
    with_port = _WITH_PORT.fullmatch(address or "")
    try:
        parsed = ip_address((with_port[1] or with_port[2]) if with_port else address or "")
    except ValueError:
        return "unknown"
    if isinstance(parsed, IPv4Address):
        return str(parsed)
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    groups = [f"{int(parsed) >> shift & 0xFFFF:x}" for shift in (112, 96, 80, 64)]
    return f"{':'.join(groups)}::/64"
