//! Invariant: no two nodes lead in the same Raft term, and a standby leads only after a takeover.

use std::collections::BTreeMap;
use std::sync::Arc;

use tallykeep_raft::{Leadership, Node};

use crate::environment::host::STANDBY;
use crate::environment::world::{World, lock};

/// The leader of each Raft term.
#[derive(Default)]
pub struct Leaders {
    terms: BTreeMap<u64, u64>,
}

impl Leaders {
    fn record(&mut self, node: u64, term: u64) -> Result<(), String> {
        let leader = *self.terms.entry(term).or_insert(node);
        if leader == node {
            return Ok(());
        }
        Err(format!("nodes {leader} and {node} both lead in term {term}"))
    }

    /// Returns the number of Raft terms that had a leader.
    pub fn terms(&self) -> usize {
        self.terms.len()
    }
}

/// Records each Raft term in which `node` is the leader, until the node stops.
pub async fn watch(world: Arc<World>, node: Node) {
    loop {
        let leadership = node.leadership();
        if let Leadership::Local { term } = leadership {
            world.record_event(format_args!("node {} leads in term {term}", node.id()));
            if node.id() == STANDBY && !world.faults().contains_key("recovery") {
                world.violate("a standby never leads", format!("in term {term}"));
            }
            let recorded = lock(&world.leaders).record(node.id(), term);
            if let Err(details) = recorded {
                world.violate("no two leaders in a term", details);
            }
        }
        node.wait_for_leader_change(leadership).await;
    }
}
