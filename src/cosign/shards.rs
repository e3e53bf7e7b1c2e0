//! Reads shards, and keeps something for each of them.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use tallykeep_machine::{ObjectRecord, ObjectRef, ObjectState, Shard, Table, keys};
use tallykeep_query::{Snapshot, tree};
use tallykeep_raft::Node;
use tallykeep_types::codec;

use crate::bounds::SIGNED_SHARDS_CACHED_MAX;

/// Objects that are read at once.
const PAGE_OBJECTS: usize = 1024;
/// Greater than the key of any object.
const AFTER_OBJECTS: [u8; 32] = [0xff; 32];

/// The current state of this node, and a shard in it.
pub(super) fn read(
    node: &Node,
    object: &ObjectRef,
    number: u64,
) -> io::Result<(Box<dyn Snapshot>, Shard)> {
    let snapshot = node.state().without_cells();
    // A shard that was removed may exist again, with another number.
    let shard = tree::shard(&*snapshot, object)?.filter(|shard| shard.number == number);
    let shard =
        shard.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the shard has expired"))?;
    Ok((snapshot, shard))
}

/// The same, once this node has at least `size` entries of the shard. Every node has them that has applied entry `since` of
/// Raft's log, if it is given.
///
/// # Errors
/// `UnexpectedEof` if this node should have these entries, and does not.
pub(super) async fn read_with(
    node: &Node,
    object: &ObjectRef,
    number: u64,
    size: u64,
    since: Option<u64>,
) -> io::Result<(Box<dyn Snapshot>, Shard)> {
    let mut progress = node.progress();
    loop {
        progress.borrow_and_update();
        let is_complete = since.is_some_and(|since| node.state().marks().index >= Some(since));
        match read(node, object, number) {
            Ok((snapshot, shard)) if shard.next_sequence >= size => return Ok((snapshot, shard)),
            Ok(_) if is_complete => {
                let message = "the last entries of the audit log are missing";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => progress.changed().await.map_err(io::Error::other)?,
        }
    }
}

/// The audit logs among the next objects from the key `from` on, and the key at which the next page begins.
pub(super) fn page(
    snapshot: &dyn Snapshot,
    from: &[u8],
) -> io::Result<(Vec<ObjectRef>, Option<Vec<u8>>)> {
    let rows = snapshot.scan(Table::Object, from, &AFTER_OBJECTS, PAGE_OBJECTS)?;
    let mut logs = Vec::new();
    for (key, value) in &rows {
        if let ObjectState::Shard(_) = codec::decode::<ObjectRecord>(value)?.state {
            logs.extend(keys::split_object(key));
        }
    }
    Ok((logs, rows.last().map(|(key, _)| [&key[..], &[0]].concat())))
}

/// A value for each shard, with a lock of its own.
pub(super) struct PerShard<T>(Mutex<BTreeMap<u64, Arc<tokio::sync::Mutex<T>>>>);

impl<T> Default for PerShard<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Default> PerShard<T> {
    /// The value of a shard. Values that nobody uses are forgotten when there are too many.
    pub(super) fn of(&self, shard: u64) -> Arc<tokio::sync::Mutex<T>> {
        let mut shards = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if shards.len() >= SIGNED_SHARDS_CACHED_MAX && !shards.contains_key(&shard) {
            shards.retain(|_, value| Arc::strong_count(value) > 1);
        }
        shards.entry(shard).or_default().clone()
    }
}
