//! The identifier under which the clients' middleware counts an IP address. Logs show the address itself, so that is what
//! support blocks or resets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tallykeep_primitives::bounded::Name;

/// The length of the network that an IPv6 client owns, in bits.
const PREFIX_BITS: u32 = 64;

/// Returns what the clients' `networkOf` returns for an address, or how it spells a network. Returns `None` if that is
/// `identifier` itself, or if `identifier` is neither.
pub(super) fn find_network(identifier: &str) -> Option<Name> {
    let network = match identifier.split_once('/') {
        Some((address, bits)) => {
            let bits = bits.parse().ok().filter(|bits| (1..=PREFIX_BITS).contains(bits))?;
            format_network(address.parse().ok()?, bits)
        }
        None => match parse_address(identifier)?.to_canonical() {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format_network(address, PREFIX_BITS),
        },
    };
    network.parse().ok().filter(|_| network != identifier)
}

/// Like [`find_network`], but also accepts Envoy's `masked_remote_address` of an IPv4 address, such as `192.0.2.1/32`.
pub(super) fn find_network_from_envoy(identifier: &str) -> Option<Name> {
    match identifier.strip_suffix("/32") {
        Some(address) if address.parse::<Ipv4Addr>().is_ok() => address.parse().ok(),
        _ => find_network(identifier),
    }
}

/// Parses an address that may have a port, brackets or a zone.
fn parse_address(text: &str) -> Option<IpAddr> {
    if let Ok(socket) = text.parse::<SocketAddr>() {
        return Some(socket.ip());
    }
    let bare = match text.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']')?.0,
        None => text,
    };
    bare.split('%').next()?.parse().ok()
}

fn format_network(address: Ipv6Addr, bits: u32) -> String {
    let prefix = Ipv6Addr::from_bits(address.to_bits() & !(u128::MAX >> bits));
    let [first, second, third, fourth, ..] = prefix.segments();
    format!("{first:x}:{second:x}:{third:x}:{fourth:x}::/{bits}")
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn find(identifier: &str) -> Option<String> {
        find_network(identifier).map(String::from)
    }

    #[test]
    fn an_address_has_the_network_that_the_clients_compute_for_it() {
        let vectors = include_str!("../../../../tests/data/vectors.json");
        let vectors: Value = serde_json::from_str(vectors).unwrap();
        for case in vectors["networks"]["cases"].as_array().unwrap() {
            let network = case["network"].as_str().unwrap();
            for address in case["addresses"].as_array().unwrap().iter().filter_map(Value::as_str) {
                let differs = network != address && network != "unknown";
                assert_eq!(find(address).as_deref(), differs.then_some(network), "{address}");
            }
        }
    }

    #[test]
    fn a_network_is_spelt_as_the_clients_spell_it() {
        assert_eq!(find("2001:DB8::/64").unwrap(), "2001:db8:0:0::/64");
        assert_eq!(find("2001:db8:1:2ff::7/56").unwrap(), "2001:db8:1:200::/56");
        for other in ["2001:db8:0:0::/64", "2001:db8::/96", "::/0", "10.0.0.0/8", "a/b"] {
            assert_eq!(find(other), None, "{other}");
        }
    }
}
