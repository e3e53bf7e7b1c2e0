//! Invariant: all replicas make the same writes for the same Raft log index. The first commit seen at an index is the
//! reference. Every later commit at that index must match, even when a node replays its log after a crash.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use tallykeep_machine::Write;

use crate::environment::disk::Commit;

/// Maps each Raft log index to the first commit seen there, as (commit hash, node id).
#[derive(Default)]
pub struct Replicas {
    commits: BTreeMap<u64, (u64, u64)>,
}

impl Replicas {
    /// Records a commit of `node`.
    ///
    /// # Errors
    /// If the commit differs from the first commit at this index.
    pub(crate) fn record(&mut self, node: u64, commit: &Commit) -> Result<(), String> {
        let hash = digest(commit);
        let (first, by) = *self.commits.entry(commit.index).or_insert((hash, node));
        if first == hash {
            return Ok(());
        }
        let (index, writes) = (commit.index, commit.effects.writes.len());
        Err(format!("node {node} commits {writes} writes at {index} that differ from node {by}'s"))
    }

    /// Returns the number of Raft log entries that at least one node has committed.
    pub fn entries(&self) -> usize {
        self.commits.len()
    }
}

fn digest(commit: &Commit) -> u64 {
    let mut hash = DefaultHasher::new();
    (commit.index, &commit.applied, &commit.membership).hash(&mut hash);
    for write in &commit.effects.writes {
        match write {
            Write::Put { table, key, value } | Write::Insert { table, key, value } => {
                (0, *table as u8, key, value).hash(&mut hash)
            }
            Write::Delete { table, key } => (1, *table as u8, key).hash(&mut hash),
            Write::DeleteRange { table, from, to } => (2, *table as u8, from, to).hash(&mut hash),
        }
    }
    hash.finish()
}
