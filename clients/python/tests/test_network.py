"""The identifier of an address."""

from __future__ import annotations

import pytest

from tallykeep import network_of

SPELLINGS: dict[str, list[str | None]] = {
    "1.2.3.4": ["1.2.3.4", "1.2.3.4:5678", "::ffff:1.2.3.4", "[::FFFF:102:304]:5678"],
    "2001:db8:0:0::/64": ["2001:db8::1", "2001:0DB8:0:0:a:b:c:d", "2001:db8::ffff:1.2.3.4"],
    "2001:0:0:5::/64": ["2001::5:a:b:c:d", "[2001:0:0:5::]"],
    "fe80:0:0:0::/64": ["fe80::1%eth0"],
    "unknown": [None, "", "[]", "me", "1.2.3", "1.2.3.256", "1::2::3", "1.2.3.4, 5.6.7.8"],
}


@pytest.mark.parametrize("network", SPELLINGS)
def test_all_addresses_of_a_client_have_one_identifier(network: str) -> None:
    assert {network_of(address) for address in SPELLINGS[network]} == {network}
