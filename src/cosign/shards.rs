//! Reads shards, and keeps something for each of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::{io, iter};

use tallykeep_machine::keys::{self, Alarm};
use tallykeep_machine::{ObjectRef, Shard, Table, ledger};
use tallykeep_query::{Snapshot, tree};
use tallykeep_raft::Node;

use crate::bounds::SIGNED_SHARDS_CACHED_MAX;

/// Shards that are listed at once.
const PAGE: usize = 256;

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

/// Lists the objects of all audit logs on this node, the ledger first, a page at a time.
pub(super) fn all(node: &Node) -> impl Iterator<Item = io::Result<Vec<ObjectRef>>> {
    // Each shard but the ledger has an alarm.
    let (from, to) = keys::alarms_between(Alarm::Shard, 0, u64::MAX - 1);
    let mut next = Some(from);
    let pages = iter::from_fn(move || {
        let alarms = match node.state().scan(Table::Alarm, &next.take()?, &to, PAGE) {
            Ok(alarms) => alarms,
            Err(error) => return Some(Err(error)),
        };
        next = Some([&alarms.last()?.0[..], &[0]].concat());
        let object = |alarm: &[u8]| keys::split_object(keys::split_alarm(alarm)?.1);
        Some(Ok(alarms.iter().filter_map(|(alarm, _)| object(alarm)).collect()))
    });
    iter::once(Ok(vec![ledger::object()])).chain(pages)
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
