//! The addresses of the nodes, from every source that this node has.
//!
//! A node may move to another address. It reports its address to every node that it reaches, and these forward it.
//! Other sources are the configuration and the membership in the log. An address may be outdated. Nodes try it, and the
//! hello of the connection shows which node answers there. The leader writes reported addresses into the log.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tallykeep_peer::{Addresses, check_address};

use crate::bounds::NODES_MAX;
use crate::types::NodeAddress;

/// The known addresses. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressBook(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// What each node reports of itself.
    reported: BTreeMap<u64, NodeAddress>,
    configured: BTreeMap<u64, NodeAddress>,
    /// What nodes have reported to other nodes, which forward it.
    forwarded: BTreeMap<u64, NodeAddress>,
    /// The newest membership in the log.
    logged: BTreeMap<u64, NodeAddress>,
    /// What callers report of themselves that are neither in the log nor in the configuration.
    strangers: BTreeMap<u64, NodeAddress>,
}

impl AddressBook {
    /// Begins with the addresses in this node's configuration.
    pub(crate) fn new(configured: BTreeMap<u64, NodeAddress>) -> Self {
        Self(Arc::new(Mutex::new(Known { configured, ..Known::default() })))
    }

    /// Sets the addresses of the log. Forgets the reports of nodes that are neither there nor in the configuration.
    pub(crate) fn set_logged(&self, logged: &BTreeMap<u64, NodeAddress>) {
        let mut known = self.known();
        let Known { reported, configured, forwarded, logged: before, .. } = &mut *known;
        if before != logged {
            before.clone_from(logged);
            for heard in [reported, forwarded] {
                heard.retain(|id, _| logged.contains_key(id) || configured.contains_key(id));
            }
        }
    }

    /// Sets what node `id` reports of itself, if the addresses are valid.
    pub(crate) fn set_reported(&self, id: u64, reported: NodeAddress) {
        if check_address(&reported.http).and(check_address(&reported.peer)).is_err() {
            return;
        }
        let mut known = self.known();
        if known.logged.contains_key(&id) || known.configured.contains_key(&id) {
            known.reported.insert(id, reported);
        } else if known.strangers.len() < NODES_MAX {
            known.strangers.insert(id, reported);
        }
    }

    /// The unknown nodes that have called since this was last asked.
    pub(crate) fn take_unknown_callers(&self) -> BTreeMap<u64, NodeAddress> {
        std::mem::take(&mut self.known().strangers)
    }

    /// What the nodes have reported to this one, to be forwarded to others.
    pub(crate) fn reported(&self) -> BTreeMap<u64, NodeAddress> {
        self.known().reported.clone()
    }

    /// Adds what was reported to another node.
    pub(crate) fn add_forwarded(&self, reported: &BTreeMap<u64, NodeAddress>) {
        let mut known = self.known();
        let Known { configured, forwarded, logged, .. } = &mut *known;
        let members = |id: &u64| logged.contains_key(id) || configured.contains_key(id);
        forwarded.extend(reported.clone().into_iter().filter(|(id, _)| members(id)));
    }

    /// What node `id` has reported of itself.
    pub(crate) fn reported_by(&self, id: u64) -> Option<NodeAddress> {
        self.known().reported.get(&id).cloned()
    }

    /// Where peers may reach node `id`, the likeliest address first. The last resort is `otherwise`.
    pub(crate) fn of(&self, id: u64, otherwise: &NodeAddress) -> Addresses {
        let (book, otherwise) = (self.clone(), otherwise.peer.clone());
        Arc::new(move || {
            let known = book.known();
            let nodes = [&known.reported, &known.configured, &known.forwarded, &known.logged];
            let mut addresses: Vec<String> = Vec::new();
            let all = nodes.into_iter().filter_map(|nodes| Some(&nodes.get(&id)?.peer));
            for address in all.chain([&otherwise]) {
                if !addresses.contains(address) {
                    addresses.push(address.clone());
                }
            }
            addresses
        })
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_addresses_come_first_then_configured_then_logged_ones() {
        let at = |name: &str| NodeAddress { http: format!("{name}:2"), peer: format!("{name}:1") };
        let book = AddressBook::new(BTreeMap::from([(1, at("configured"))]));
        let addresses = book.of(1, &at("old"));
        assert_eq!(addresses(), ["configured:1", "old:1"]);
        book.set_logged(&BTreeMap::from([(1, at("logged"))]));
        book.set_reported(1, at("said"));
        book.set_reported(9, at("a stranger"));
        book.add_forwarded(&BTreeMap::from([(1, at("heard by others"))]));
        let all = ["said:1", "configured:1", "heard by others:1", "logged:1", "old:1"];
        assert_eq!(addresses(), all);
        assert_eq!(book.reported_by(9), None);
        book.set_reported(1, at("logged"));
        assert_eq!(addresses(), ["logged:1", "configured:1", "heard by others:1", "old:1"]);
    }
}
