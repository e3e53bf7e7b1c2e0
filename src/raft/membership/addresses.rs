//! The addresses of the nodes, collected from all available sources.
//!
//! A node may move to another address. It reports its address to every node that it reaches, and those nodes forward
//! it. The other sources are the configuration and the membership in the log. An outdated address is safe to try,
//! because the handshake identifies the node that listens there. The leader writes reported addresses to the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use tallykeep_peer::{Addresses, check_address};

use crate::bounds::NODES_MAX;
use crate::types::NodeAddress;

/// The known addresses of all nodes. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressBook(Arc<Mutex<AddressSources>>);

#[derive(Debug, Default)]
struct AddressSources {
    /// The address that each node has reported for itself.
    reported: BTreeMap<u64, NodeAddress>,
    configured: BTreeMap<u64, NodeAddress>,
    /// Addresses that were reported to other nodes, and forwarded by them.
    forwarded: BTreeMap<u64, NodeAddress>,
    /// The addresses in the newest membership in the log.
    logged: BTreeMap<u64, NodeAddress>,
    /// The addresses reported by callers that are neither in the log nor in the configuration.
    strangers: BTreeMap<u64, NodeAddress>,
}

impl AddressBook {
    /// Creates an address book from the addresses in this node's configuration.
    pub(crate) fn new(configured: BTreeMap<u64, NodeAddress>) -> Self {
        Self(Arc::new(Mutex::new(AddressSources { configured, ..AddressSources::default() })))
    }

    /// Sets the addresses of the members according to the Raft log. Removes the self-reported addresses of nodes that
    /// are neither in the log nor in the configuration.
    pub(crate) fn set_from_raft_log(&self, logged: &BTreeMap<u64, NodeAddress>) {
        let mut known = self.0.lock();
        let AddressSources { reported, configured, forwarded, logged: before, .. } = &mut *known;
        if before != logged {
            before.clone_from(logged);
            for heard in [reported, forwarded] {
                heard.retain(|id, _| logged.contains_key(id) || configured.contains_key(id));
            }
        }
    }

    /// Records the addresses that node `id` has reported for itself, if they are valid.
    pub(crate) fn set_self_reported(&self, id: u64, reported: NodeAddress) {
        if check_address(&reported.http).and(check_address(&reported.peer)).is_err() {
            return;
        }
        let mut known = self.0.lock();
        if known.logged.contains_key(&id) || known.configured.contains_key(&id) {
            known.reported.insert(id, reported);
        } else if known.strangers.len() < NODES_MAX {
            known.strangers.insert(id, reported);
        }
    }

    /// Removes and returns the unknown nodes that have called this node.
    pub(crate) fn take_unknown_callers(&self) -> BTreeMap<u64, NodeAddress> {
        std::mem::take(&mut self.0.lock().strangers)
    }

    /// Returns the addresses that nodes have reported directly to this node, for forwarding to other nodes.
    pub(crate) fn all_self_reported(&self) -> BTreeMap<u64, NodeAddress> {
        self.0.lock().reported.clone()
    }

    /// Adds addresses that another node has forwarded.
    pub(crate) fn add_forwarded(&self, reported: &BTreeMap<u64, NodeAddress>) {
        let mut known = self.0.lock();
        let AddressSources { configured, forwarded, logged, .. } = &mut *known;
        let members = |id: &u64| logged.contains_key(id) || configured.contains_key(id);
        forwarded.extend(reported.clone().into_iter().filter(|(id, _)| members(id)));
    }

    /// Returns the addresses that node `id` has reported for itself.
    pub(crate) fn self_reported(&self, id: u64) -> Option<NodeAddress> {
        self.0.lock().reported.get(&id).cloned()
    }

    /// Returns a function that lists the peer addresses of node `id`, most likely first. `fallback` comes last.
    pub(crate) fn dial_addresses(&self, id: u64, fallback: &NodeAddress) -> Addresses {
        let book = self.clone();
        let fallback = fallback.peer.clone();
        Arc::new(move || {
            let known = book.0.lock();
            let nodes = [&known.reported, &known.configured, &known.forwarded, &known.logged];
            let mut addresses: Vec<String> = Vec::new();
            let all = nodes.into_iter().filter_map(|nodes| Some(&nodes.get(&id)?.peer));
            for address in all.chain([&fallback]) {
                if !addresses.contains(address) {
                    addresses.push(address.clone());
                }
            }
            addresses
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_dialed_at_its_self_reported_address_before_configured_or_stored_addresses() {
        let address =
            |name: &str| NodeAddress { http: format!("{name}:2"), peer: format!("{name}:1") };
        let address_book = AddressBook::new(BTreeMap::from([(1, address("configured"))]));
        let addresses = address_book.dial_addresses(1, &address("old"));
        assert_eq!(addresses(), ["configured:1", "old:1"]);
        address_book.set_from_raft_log(&BTreeMap::from([(1, address("logged"))]));
        address_book.set_self_reported(1, address("reported"));
        address_book.set_self_reported(9, address("non-member"));
        address_book.add_forwarded(&BTreeMap::from([(1, address("forwarded"))]));
        let all = ["reported:1", "configured:1", "forwarded:1", "logged:1", "old:1"];
        assert_eq!(addresses(), all);
        assert_eq!(address_book.self_reported(9), None);
        address_book.set_self_reported(1, address("logged"));
        assert_eq!(addresses(), ["logged:1", "configured:1", "forwarded:1", "old:1"]);
    }
}
