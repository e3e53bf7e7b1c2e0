//! Reads the Merkle tree of an audit shard, which proves what the shard contains.

use std::io;

use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::audit::redaction;
use tallykeep_machine::{ObjectRef, Shard, Table, Terms, entry_id, keys};
use tallykeep_tlog::bundle::Line;
use tallykeep_tlog::{
    Hash, HashReader, Proof, ReceiptPayload, Salt, SignedCheckpoint, TILE_HEIGHT, TILE_WIDTH, Tile,
    Tree, leaf_hash,
};

use super::filter::index_terms;
use super::ledger::Redaction;
use super::shards::Shards;
pub use super::shards::load_shard;
use super::span::{SequenceRange, missing_entry_error};
use crate::audit::ledger;
use crate::{Filter, Order, Scope, Snapshot, inconsistent};

/// An entry that [`find`] has located, with its shard.
pub struct LocatedEntry {
    /// The shard's object.
    pub object: ObjectRef,
    /// The shard.
    pub shard: Shard,
    /// The entry's sequence number, which is also its leaf index.
    pub sequence: u64,
    /// The random salt that is hashed with the entry's text.
    pub salt: Salt,
    /// The entry's JSON object.
    pub text: Vec<u8>,
    terms: Terms,
}

impl LocatedEntry {
    /// Returns true if a query with the field values of `filter` would return this entry.
    ///
    /// # Errors
    /// If the entry is corrupt.
    pub fn matches_fields(&self, filter: &Filter) -> io::Result<bool> {
        let is_indexed = filter.texts.keys().all(|field| self.terms[*field as usize].is_some());
        Ok(is_indexed && filter.accepts(&self.text)?)
    }
}

/// Returns the entry with this id and this time, in ms since the Unix epoch, if there is one.
///
/// # Errors
/// If the state cannot be read, or the entry was changed after it was logged.
pub fn find(
    snapshot: &dyn Snapshot,
    scope: &Scope,
    at_ms: u64,
    id: &str,
) -> io::Result<Option<LocatedEntry>> {
    let (start_ms, end_ms) = (Some(at_ms), Some(at_ms));
    let filter = Filter { start_ms, end_ms, order: Order::Asc, ..Filter::default() };
    let mut shards = Shards::new(scope, filter.order, None);
    while let Some((_, object, shard)) = shards.next(snapshot, &filter)? {
        for run in shard.sorted_runs().filter(|run| filter.overlaps(run)) {
            // Entries are sorted by time, and those with the same time by id.
            let (target, of) = ((at_ms, id.as_bytes()), (shard.number, run));
            let sequence =
                SequenceRange::from_run(run).find_first(snapshot, of, at_ms, |entry| {
                    (entry.at_ms, entry_id(entry.body)) >= target
                })?;
            let value = snapshot.get(Table::Entry, &keys::entry(shard.number, sequence))?;
            let Some(value) = value else { continue };
            let entry = EntryRecord::decode(&value)?;
            if (entry.at_ms, entry_id(entry.body)) == target {
                entry.verify_checksum()?;
                let (salt, text, terms) = (entry.salt, entry.body.to_vec(), entry.terms);
                let shard = shard.clone();
                return Ok(Some(LocatedEntry { object, shard, sequence, salt, text, terms }));
            }
        }
    }
    Ok(None)
}

/// Returns the Merkle tree of the first `size` entries of a shard, which must have at least that many.
pub fn open<'a>(
    snapshot: &'a dyn Snapshot,
    shard: &Shard,
    size: u64,
) -> Tree<impl HashReader + use<'a>> {
    let (number, first_sequence) = (shard.number, shard.first_sequence);
    Tree::new(ShardHashes { snapshot, number, first_sequence }, size)
}

struct ShardHashes<'a> {
    snapshot: &'a dyn Snapshot,
    number: u64,
    /// The sequence number of the first unexpired entry. For earlier entries, only the Merkle leaves are stored.
    first_sequence: u64,
}

impl HashReader for ShardHashes<'_> {
    fn read(&self, level: u8, first: u64, count: usize) -> io::Result<Vec<Hash>> {
        let mut hashes = Vec::with_capacity(count);
        if level == 0 {
            self.for_each_leaf(first, count, &mut |leaf| {
                hashes.push(match leaf {
                    Leaf::Expired(leaf) => leaf_hash(leaf),
                    Leaf::Entry(entry) => leaf_hash(&entry.leaf()),
                });
            })?;
        } else {
            let end = first + count as u64;
            let (from, to) =
                [first, end].map(|index| keys::tree_node_key(self.number, level, index)).into();
            for (_, root) in self.snapshot.scan(Table::Tree, &from, &to, count)? {
                let root = root.try_into();
                hashes.push(root.map_err(|_| inconsistent("the root of a subtree is missing"))?);
            }
        }
        if hashes.len() != count {
            return Err(inconsistent(format!("the tree of shard {} is incomplete", self.number)));
        }
        Ok(hashes)
    }
}

/// Reads `count` leaves, starting at index `first`. Verifies each entry's checksum.
///
/// # Errors
/// As [`find`].
pub fn read_leaves(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
) -> io::Result<Vec<Vec<u8>>> {
    map_leaves(snapshot, shard, first, count, |leaf| match leaf {
        Leaf::Expired(leaf) => leaf.to_vec(),
        Leaf::Entry(entry) => entry.leaf(),
    })
}

/// Verifies `count` entries, starting at index `first`, and returns their leaf hashes. Checks each entry's checksum and
/// index rows, and that the ledger records each redaction.
///
/// # Errors
/// As [`find`].
pub fn verify(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
) -> io::Result<Vec<Hash>> {
    let leaves = map_leaves(snapshot, shard, first, count, |leaf| match leaf {
        Leaf::Expired(leaf) => (leaf_hash(leaf), Ok(Terms::default()), Ok(None)),
        Leaf::Entry(entry) => {
            (leaf_hash(&entry.leaf()), index_terms(entry), redaction::find_redaction_event(entry))
        }
    })?;
    let (mut hashes, mut indexed) = (Vec::with_capacity(count), Vec::new());
    for (sequence, (hash, terms, event)) in (first..).zip(leaves) {
        hashes.push(hash);
        let redaction = Redaction { shard: shard.number, index: sequence };
        if let Some(event) = event?
            && !ledger::has_redaction(snapshot, event, redaction)?
        {
            return Err(inconsistent("an entry is redacted, but the ledger has no event for it"));
        }
        indexed.extend(keys::index_keys(shard.number, sequence, terms?));
    }
    indexed.sort_unstable();
    let mut is_complete = true;
    snapshot.visit_keys(Table::Index, &indexed, &mut |row| {
        is_complete = row.is_some();
        is_complete
    })?;
    match is_complete {
        true => Ok(hashes),
        false => Err(inconsistent("entries are missing from the index, so queries miss them")),
    }
}

/// Reads `count` entries as bundle lines, starting at index `first`.
///
/// # Errors
/// As [`find`].
pub fn read_bundle_lines(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
) -> io::Result<Vec<Line>> {
    let lines = map_leaves(snapshot, shard, first, count, |leaf| match leaf {
        Leaf::Expired(leaf) => {
            tallykeep_tlog::Leaf::parse(&String::from_utf8_lossy(leaf)).map(Line::Expired)
        }
        Leaf::Entry(entry) => Some(Line::Entry(entry.to_entry())),
    })?;
    lines.into_iter().collect::<Option<_>>().ok_or_else(|| inconsistent("malformed leaf"))
}

/// Builds the receipt for entry `index` against a signed checkpoint. For a redacted entry, `prove_event` supplies the
/// receipt of the redaction event. Returns `None` if the entry has expired, or if `prove_event` returns `None`.
///
/// # Errors
/// `Corruption` if this node's tree is not the signed one, or as [`find`].
pub fn receipt(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    index: u64,
    signed: SignedCheckpoint,
    prove_event: impl FnOnce(u64) -> io::Result<Option<Proof>>,
) -> io::Result<Option<Proof>> {
    let Some(Line::Entry(entry)) = read_bundle_lines(snapshot, shard, index, 1)?.pop() else {
        return Ok(None);
    };
    let mut tree = open(snapshot, shard, signed.checkpoint.size);
    if tree.root()? != signed.checkpoint.root {
        return Err(inconsistent("this node's audit log differs from that of the other nodes"));
    }
    let redaction = match entry.redaction_event().map(prove_event).transpose()? {
        Some(None) => return Ok(None),
        redaction => redaction.flatten(),
    };
    let extra = ReceiptPayload { entry, redaction }.to_bytes();
    Ok(Some(Proof { extra, index, hashes: tree.inclusion_proof(index)?, signed }))
}

/// Maps `count` leaves through `read`, starting at index `first`. Verifies each entry's checksum.
fn map_leaves<T>(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
    read: impl Fn(&Leaf<'_>) -> T,
) -> io::Result<Vec<T>> {
    let (number, first_sequence) = (shard.number, shard.first_sequence);
    let (mut all, mut changed) = (Vec::with_capacity(count), None);
    ShardHashes { snapshot, number, first_sequence }.for_each_leaf(first, count, &mut |leaf| {
        if let Leaf::Entry(entry) = &leaf {
            changed = changed.take().or(entry.verify_checksum().err());
        }
        all.push(read(&leaf));
    })?;
    changed.map_or(Ok(all), Err)
}

/// Returns true if `root` is the stored hash of the complete subtree at `level` and `index`.
///
/// # Errors
/// If the state cannot be read.
pub fn has_subtree_root(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    (level, index, root): (u8, u64, Hash),
) -> io::Result<bool> {
    let stored = snapshot.get(Table::Tree, &keys::tree_node_key(shard.number, level, index))?;
    Ok(stored.is_some_and(|stored| stored == root))
}

/// Reads a tile, or returns `None` if the shard is too small for it. A hash tile is the concatenation of its hashes. In
/// an entry bundle, each leaf has a 2-byte length prefix.
///
/// # Errors
/// As [`find`].
pub fn tile(snapshot: &dyn Snapshot, shard: &Shard, tile: Tile) -> io::Result<Option<Vec<u8>>> {
    let Tile { level, index, width } = tile;
    let complete = shard.next_sequence.checked_shr(u32::from(level.unwrap_or(0)) * TILE_HEIGHT);
    let first = index.checked_mul(TILE_WIDTH);
    let (Some(complete), Some(first)) = (complete, first) else { return Ok(None) };
    if first.checked_add(width).is_none_or(|end| end > complete) {
        return Ok(None);
    }
    let count = usize::try_from(width).expect("at most 256");
    let Some(level) = level else {
        let leaves = read_leaves(snapshot, shard, first, count)?.into_iter().map(|leaf| {
            let length =
                u16::try_from(leaf.len()).map_err(|_| inconsistent("a leaf is too long"))?;
            Ok([&length.to_be_bytes()[..], &leaf].concat())
        });
        return Ok(Some(leaves.collect::<io::Result<Vec<_>>>()?.concat()));
    };
    let (number, first_sequence) = (shard.number, shard.first_sequence);
    let hashes = ShardHashes { snapshot, number, first_sequence }.read(level, first, count)?;
    Ok(Some(hashes.concat()))
}

/// Reads of more entries than this use read-ahead.
const READ_AHEAD_THRESHOLD: u64 = 16;

enum Leaf<'a> {
    /// The leaf of an entry that has expired.
    Expired(&'a [u8]),
    Entry(EntryRecord<'a>),
}

impl ShardHashes<'_> {
    fn for_each_leaf(
        &self,
        first: u64,
        count: usize,
        visit: &mut dyn FnMut(Leaf<'_>),
    ) -> io::Result<()> {
        let end = first + count as u64;
        let border = self.first_sequence.clamp(first, end);
        let (from, to) =
            [first, border].map(|index| keys::tree_node_key(self.number, 0, index)).into();
        let mut visited = 0;
        self.snapshot.visit_range(Table::Tree, (&from, &to), false, &mut |_, leaf| {
            visit(Leaf::Expired(leaf));
            visited += 1;
            true
        })?;
        let (from, to) = [border, end].map(|index| keys::entry(self.number, index)).into();
        let mut corruption = None;
        let read_ahead = end - border > READ_AHEAD_THRESHOLD;
        self.snapshot.visit_range(Table::Entry, (&from, &to), read_ahead, &mut |_, value| {
            match EntryRecord::decode(value) {
                Ok(entry) => visit(Leaf::Entry(entry)),
                Err(error) => corruption = Some(error),
            }
            visited += 1;
            corruption.is_none()
        })?;
        match corruption {
            Some(error) => Err(error),
            None if visited != count => {
                Err(missing_entry_error(self.number, SequenceRange::single(first)))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_tlog::verify_inclusion;

    use super::super::log::Log;
    use super::*;

    #[test]
    fn an_entry_is_found_and_proved_also_after_others_have_expired() {
        let mut log = Log::default();
        let entries: Vec<_> = (0..700).map(|at| log.append(3, 1000 + at / 3, [None; 4])).collect();
        log.expire(3, 300);
        let scope = Scope::Namespace(super::super::log::NAMESPACE);
        for target in [300usize, 301, 512, 699] {
            let id = String::from_utf8(entry_id(&entries[target]).to_vec()).unwrap();
            let at_ms = 1000 + target as u64 / 3;
            let found = find(&log.rows, &scope, at_ms, &id).unwrap().expect("it is there");
            assert_eq!(found.text, entries[target]);
            let payload = tallykeep_tlog::payload_hash(&found.salt, &found.text);
            let leaf =
                leaf_hash(tallykeep_tlog::format_leaf(&id, at_ms, &payload, None).as_bytes());
            for size in [found.sequence + 1, 700] {
                let mut tree = open(&log.rows, &found.shard, size);
                let (root, proof) =
                    (tree.root().unwrap(), tree.inclusion_proof(found.sequence).unwrap());
                assert!(verify_inclusion((size, &root), found.sequence, &leaf, &proof));
            }
            assert_eq!(open(&log.rows, &found.shard, 700).root().unwrap(), found.shard.tree.root());
            let leaves = read_leaves(&log.rows, &found.shard, 256, 256).unwrap();
            assert_eq!(leaves.len(), 256);
            for (at_ms, id) in [(at_ms + 1, id.as_str()), (at_ms, "no")] {
                assert!(find(&log.rows, &scope, at_ms, id).unwrap().is_none());
            }
        }
    }

    #[test]
    fn the_index_must_have_a_tenant_only_if_the_entry_was_stored_with_one() {
        let terms_of = |tenant: &str, term| {
            let body = format!(r#"{{"id":"a","timestamp":1,"tenant":{tenant}}}"#);
            let terms = [None, None, None, None, term];
            index_terms(&EntryRecord::new(1, terms, [3; 16], body.as_bytes())).unwrap()[4]
        };
        let acme = Some(tallykeep_machine::audit::index_hash("acme"));
        assert_eq!(terms_of(r#""acme""#, acme), acme);
        assert_eq!(terms_of(r#""acme""#, None), None);
        assert_eq!(terms_of(r#"{"id":7}"#, None), None);
    }

    #[test]
    fn a_changed_entry_is_not_returned() {
        let mut log = Log::default();
        let body = log.append(3, 1000, [None; 4]);
        let scope = Scope::Namespace(super::super::log::NAMESPACE);
        log.change_entry(3, 0);
        let error = find(&log.rows, &scope, 1000, std::str::from_utf8(entry_id(&body)).unwrap());
        assert!(error.err().unwrap().to_string().contains("was changed"));
    }
}
