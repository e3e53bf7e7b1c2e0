//! The ids of the nodes that were removed in this incarnation. They are rejected as peers, and are never added again.
//!
//! The ids are a row of the replicated state, which each node derives from the memberships that it applies. So only a
//! committed removal counts, and a node is not removed while a joint membership still needs its vote.

use std::collections::BTreeSet;
use std::io;

use tallykeep_machine::{Table, View, Write, keys, read_as};

use super::join::JoinState;
use crate::node::{Inner, Node};
use crate::records::REMOVED;

/// Reads the removed ids from `state`.
pub(crate) fn load_removed(state: &dyn View) -> io::Result<BTreeSet<u64>> {
    Ok(read_as(&REMOVED, state, Table::Register, keys::REMOVED_NODES)?.unwrap_or_default())
}

/// Returns the write that replaces the removed ids in the state with `ids`.
pub(crate) fn store_removed(ids: &BTreeSet<u64>) -> Write {
    let key = keys::REMOVED_NODES.to_vec();
    let value = REMOVED.encode(ids);
    Write::Put { table: Table::Register, key, value }
}

impl Node {
    /// Returns the ids of the nodes that were removed, according to the entries that this node has applied.
    pub fn removed_ids(&self) -> BTreeSet<u64> {
        self.inner.removed.borrow().clone()
    }
}

impl Inner {
    /// Closes and rejects the connections of removed nodes.
    ///
    /// A node that replays the log may be passing through an earlier incarnation, which has removed an id that the
    /// current leader has. So a node rejects no member of its newest membership, and no node at all while it catches up
    /// after a loss of data.
    pub(crate) fn reject_removed_nodes(&self) {
        let has_lost_data = self.gate.state().record.state == JoinState::Rejoining;
        let members = self.members_in_log().map(|members| members.nodes).unwrap_or_default();
        let mut removed = self.removed.borrow().clone();
        removed.retain(|id| !has_lost_data && !members.contains_key(id));
        self.identity.set_removed(removed);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use futures_util::stream;
    use openraft::entry::RaftEntry;
    use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};

    use tallykeep_machine::{Effects, Machine, VERSION_MAX};
    use tallykeep_storage::StateStorage;

    use super::*;
    use crate::membership::metadata::tests::open;
    use crate::records::LOG_ID;
    use crate::types::{Entry, LogId, MemberRecord, Membership, NodeAddress};
    use crate::{StateMachine, initialize_restored};

    /// A log entry to apply, and its expected result. The fields are:
    ///
    /// - the entry's Raft term
    /// - the voter sets, which are empty for a blank entry
    /// - the learners
    /// - the node ids that must be recorded as removed afterwards
    type Step = (u64, &'static [&'static [u64]], &'static [u64], &'static [u64]);

    const STEPS: [Step; 11] = [
        (0, &[&[1, 2, 3]], &[], &[]),
        (1, &[], &[], &[]),
        (1, &[&[1, 2, 3]], &[4, 5], &[]),
        (1, &[&[1, 2, 3]], &[4], &[5]),
        // Node 4 replaces node 3, and the next leader finishes the change.
        (1, &[&[1, 2, 3], &[1, 2, 4]], &[], &[5]),
        (2, &[], &[], &[5]),
        (2, &[&[1, 2, 4]], &[], &[3, 5]),
        (2, &[&[1, 2]], &[], &[3, 4, 5]),
        // `recover` forces a single-node cluster, which clears the removed ids.
        (3, &[&[1]], &[], &[]),
        (4, &[], &[], &[]),
        (4, &[&[1]], &[3], &[]),
    ];

    fn open_machine(dir: &std::path::Path) -> StateMachine {
        let (_, state, snapshots) = open(dir);
        StateMachine::open(Arc::new(state), snapshots, VERSION_MAX).unwrap().0
    }

    #[tokio::test]
    async fn removed_node_ids_survive_snapshots_and_are_cleared_by_recovery() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [mut machine, mut follower] = dirs.each_ref().map(|dir| open_machine(dir.path()));
        let removed = |machine: &StateMachine| Vec::from_iter(machine.removed.borrow().clone());
        for (index, (term, voters, learners, expected)) in (0..).zip(STEPS) {
            let id = LogId::new_term_index(term, index);
            let ids = voters.iter().copied().flatten().chain(learners);
            let nodes: BTreeMap<_, _> = ids.map(|id| (*id, MemberRecord::default())).collect();
            let sets = voters.iter().map(|set| set.iter().copied().collect()).collect();
            let entry = match voters {
                [] => Entry::new_blank(id),
                _ => Entry::new_membership(id, Membership::new(sets, nodes).unwrap()),
            };
            machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();
            assert_eq!(removed(&machine), expected, "entry {index}");
            if index == 6 {
                let built = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
                follower.install_snapshot(&built.meta, built.snapshot).await.unwrap();
                assert_eq!(removed(&follower), expected);
            }
        }
    }

    #[tokio::test]
    async fn a_restore_clears_the_removed_node_ids() {
        let dir = tempfile::tempdir().unwrap();
        let stores = open(dir.path());
        let applied = LOG_ID.encode(&LogId::new_term_index(1, 5).into());
        let effects = Effects { writes: vec![store_removed(&[3].into())], ..Effects::default() };
        stores.1.commit(effects, 5, applied, None).unwrap();
        assert_eq!(load_removed(&stores.1).unwrap(), [3].into());
        let hash = hex::encode(Machine::load(&stores.1).unwrap().hash());
        let manifest = serde_json::json!({"format": 0, "tallykeep": "", "cluster": "c", "node": 1, "term": 1,
            "applied": 5, "clockMs": 0, "stateHash": hash, "version": 1, "safeguards": {}, "files": []});
        let manifest = serde_json::from_value(manifest).unwrap();
        let members = BTreeMap::from([(1, NodeAddress::default())]);
        initialize_restored(&stores, "b".into(), &manifest, ("c", 1), members, false)
            .await
            .unwrap();
        assert_eq!(load_removed(&stores.1).unwrap(), [].into());
    }
}
