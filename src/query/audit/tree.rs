//! Reads the Merkle tree of an audit shard, which proves what the shard contains.

use std::io;
use std::ops::Range;

use tallykeep_machine::audit::{EntryReader, EntryRecord, index, redaction, store};
use tallykeep_machine::{DerivedKey, Field, IndexedFields, ObjectRef, Shard, Table, keys};
use tallykeep_tlog::bundle::Line;
use tallykeep_tlog::{
    Checkpoint, Hash, HashReader, NO_SALT, Proof, ReceiptPayload, Salt, SignedCheckpoint,
    TILE_HEIGHT, TILE_WIDTH, Tile, Tree, leaf_hash, parse_redacted, verify_inclusion,
};

use super::details::parse_indexed_fields;
use super::ledger::Redaction;
use super::shards::Shards;
use crate::audit::ledger;
use crate::{Filter, Order, Scope, Snapshot, inconsistent};
pub use tallykeep_machine::audit::load_shard;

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
    indexed: IndexedFields,
}

impl LocatedEntry {
    /// Returns true if a query with the field values of `filter` would return this entry.
    pub fn matches_fields(&self, filter: &Filter) -> bool {
        filter.accepts_indexed_fields(|field| self.indexed[field as usize].as_deref())
    }

    /// Returns the index of the ledger event that has redacted this entry, or `None` if it is not redacted.
    pub fn redaction_event(&self) -> Option<u64> {
        parse_redacted(&self.text).filter(|_| self.salt == NO_SALT).map(|(event, _)| event)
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
    let start_ms = Some(at_ms);
    let end_ms = Some(at_ms);
    let filter = Filter { start_ms, end_ms, order: Order::Asc, ..Filter::default() };
    let mut shards = Shards::new(scope, filter.order, None);
    while let Some((_, object, shard)) = shards.next(snapshot, &filter)? {
        let mut entries = EntryReader::new(shard.number);
        if let Some(sequence) = entries.find(snapshot, &shard, (at_ms, id.as_bytes()))? {
            let EntryRecord { salt, body, indexed, .. } = entries.get(snapshot, sequence)?;
            let text = body.to_vec();
            let indexed = indexed.map(|value| value.map(Box::from));
            return Ok(Some(LocatedEntry { object, shard, sequence, salt, text, indexed }));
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
    Tree::new(ShardHashes { snapshot, shard: shard.clone() }, size)
}

struct ShardHashes<'a> {
    snapshot: &'a dyn Snapshot,
    shard: Shard,
}

impl HashReader for ShardHashes<'_> {
    fn read(&self, level: u8, first: u64, count: usize) -> io::Result<Vec<Hash>> {
        let Self { snapshot, shard } = self;
        if level == 0 {
            let leaves = read_leaves(*snapshot, shard, first, count)?;
            return Ok(leaves.iter().map(|leaf| leaf_hash(leaf)).collect());
        }
        let roots = read_nodes(*snapshot, shard, level, first..first + count as u64)?;
        let invalid = |_| inconsistent("the root of a subtree is missing");
        roots.into_iter().map(|root| root.try_into().map_err(invalid)).collect()
    }
}

/// Like [`ShardHashes`], with cached leaf hashes. Whatever verifies or signs the stored entries must not use it.
struct CachedHashes<'a>(ShardHashes<'a>);

impl HashReader for CachedHashes<'_> {
    fn read(&self, level: u8, first: u64, count: usize) -> io::Result<Vec<Hash>> {
        let Self(stored) = self;
        if level > 0 {
            return stored.read(level, first, count);
        }
        let sequences = first..first + count as u64;
        let key = DerivedKey::LeafHashes { shard: stored.shard.number, sequences };
        let mut hash_leaves = || Ok(stored.read(level, first, count)?.concat());
        Ok(stored.snapshot.get_or_derive(key, &mut hash_leaves)?.as_chunks().0.to_vec())
    }
}

/// Reads stored nodes of one level of a shard's tree.
fn read_nodes(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    level: u8,
    indexes: Range<u64>,
) -> io::Result<Vec<Vec<u8>>> {
    let key = |index| keys::tree_node_key(shard.number, level, index);
    let count = indexes.clone().count();
    let rows = snapshot.scan(Table::Tree, &key(indexes.start), &key(indexes.end), count)?;
    if rows.len() != count {
        return Err(inconsistent(format!("part of the tree of shard {} is missing", shard.number)));
    }
    Ok(rows.into_iter().map(|(_, node)| node).collect())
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
        Leaf::Expired(leaf) => Ok(leaf),
        Leaf::Entry(_, entry) => Ok(entry.leaf()),
    })
}

/// Verifies `count` entries, starting at index `first`, and returns their leaf hashes. Checks each entry's checksum, indexed
/// fields and value filters, and that the ledger records each redaction.
///
/// # Errors
/// As [`find`].
pub fn verify(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
) -> io::Result<Vec<Hash>> {
    map_leaves(snapshot, shard, first, count, |leaf| match leaf {
        Leaf::Expired(leaf) => Ok(leaf_hash(&leaf)),
        Leaf::Entry(sequence, entry) => {
            let redaction = Redaction { shard: shard.number, index: sequence };
            if let Some(event) = redaction::find_redaction_event(&entry)?
                && !ledger::has_redaction(snapshot, event, redaction)?
            {
                return Err(inconsistent(
                    "an entry is redacted, but the ledger has no event for it",
                ));
            }
            verify_indexed_fields(&entry)?;
            index::verify(snapshot, shard, sequence, entry.indexed)?;
            store::verify_filters(snapshot, shard, sequence, entry.body)?;
            Ok(leaf_hash(&entry.leaf()))
        }
    })
}

/// Verifies that the values under which an entry is indexed are those in its body.
fn verify_indexed_fields(entry: &EntryRecord<'_>) -> io::Result<()> {
    let invalid = |error| inconsistent(format!("an entry is not valid JSON: {error}"));
    let mut indexed = parse_indexed_fields(entry.body).map_err(invalid)?;
    // These JSON fields are not always indexed: see `Field`.
    indexed[Field::Tenant as usize].take_if(|_| entry.indexed[Field::Tenant as usize].is_none());
    indexed[Field::WrittenBy as usize].take_if(|_| entry.imported_ms.is_some());
    if indexed.each_ref().map(Option::as_deref) != entry.indexed {
        return Err(inconsistent("an entry is indexed under other values, so queries miss it"));
    }
    Ok(())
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
    map_leaves(snapshot, shard, first, count, |leaf| match leaf {
        Leaf::Expired(leaf) => {
            let leaf = tallykeep_tlog::Leaf::parse(&String::from_utf8_lossy(&leaf));
            leaf.map(Line::Expired).ok_or_else(|| inconsistent("malformed leaf"))
        }
        Leaf::Entry(_, entry) => Ok(Line::Entry(entry.to_entry())),
    })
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
    if index < shard.first_sequence {
        return Ok(None);
    }
    let mut entries = EntryReader::new(shard.number);
    let record = entries.get(snapshot, index)?;
    let entry = record.to_entry();
    let Checkpoint { size, root, .. } = signed.checkpoint;
    let cached = CachedHashes(ShardHashes { snapshot, shard: shard.clone() });
    let hashes = Tree::new(cached, size).inclusion_proof(index)?;
    if !verify_inclusion((size, &root), index, &leaf_hash(&record.leaf()), &hashes) {
        return Err(inconsistent("this node's audit log differs from that of the other nodes"));
    }
    let redaction = match entry.redaction_event().map(prove_event).transpose()? {
        Some(None) => return Ok(None),
        redaction => redaction.flatten(),
    };
    let extra = ReceiptPayload { entry, redaction }.to_bytes();
    Ok(Some(Proof { extra, index, hashes, signed }))
}

/// Maps `count` leaves through `read`, starting at index `first`. Verifies each entry's checksum.
fn map_leaves<T>(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
    read: impl Fn(Leaf<'_>) -> io::Result<T>,
) -> io::Result<Vec<T>> {
    let end = first + count as u64;
    let border = shard.first_sequence.clamp(first, end);
    let expired = read_nodes(snapshot, shard, 0, first..border)?.into_iter().map(Leaf::Expired);
    let mut all = expired.map(&read).collect::<io::Result<Vec<_>>>()?;
    EntryReader::new(shard.number).for_each(snapshot, border..end, |sequence, entry| {
        all.push(read(Leaf::Entry(sequence, entry))?);
        Ok(())
    })?;
    Ok(all)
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
    let hashes = ShardHashes { snapshot, shard: shard.clone() }.read(level, first, count)?;
    Ok(Some(hashes.concat()))
}

enum Leaf<'a> {
    /// The leaf of an entry that has expired.
    Expired(Vec<u8>),
    /// An entry and its sequence number.
    Entry(u64, EntryRecord<'a>),
}

#[cfg(test)]
mod tests {
    use tallykeep_machine::entry_id;
    use tallykeep_tlog::verify_inclusion;

    use super::super::log::Log;
    use super::*;

    #[test]
    fn an_entry_still_has_an_inclusion_proof_after_earlier_entries_expire() {
        let mut log = Log::default();
        let entries: Vec<_> = (0..700).map(|at| log.append(3, 1000 + at / 3, [None; 4])).collect();
        log.expire(3, 300);
        let scope = Scope::Namespace(super::super::log::NAMESPACE);
        for target in [300usize, 301, 512, 699] {
            let id = String::from_utf8(entry_id(&entries[target]).to_vec()).unwrap();
            let at_ms = 1000 + target as u64 / 3;
            let found = find(&log.rows, &scope, at_ms, &id).unwrap().expect("the entry exists");
            assert_eq!(found.text, entries[target]);
            let payload = tallykeep_tlog::payload_hash(&found.salt, &found.text);
            let leaf =
                leaf_hash(tallykeep_tlog::format_leaf(&id, at_ms, &payload, None).as_bytes());
            for size in [found.sequence + 1, 700] {
                let mut tree = open(&log.rows, &found.shard, size);
                let root = tree.root().unwrap();
                let proof = tree.inclusion_proof(found.sequence).unwrap();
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
    fn an_entry_indexed_under_the_wrong_tenant_fails_verification() {
        let is_valid = |tenant: &str, value| {
            let body = format!(r#"{{"id":"a","timestamp":1,"tenant":{tenant}}}"#);
            let indexed = [None, None, None, None, value, None];
            verify_indexed_fields(&EntryRecord::new(1, indexed, [3; 16], body.as_bytes())).is_ok()
        };
        assert!(is_valid(r#""acme""#, Some("acme")));
        assert!(is_valid(r#""acme""#, None));
        assert!(is_valid(r#"{"id":7}"#, None));
        assert!(!is_valid(r#""acme""#, Some("other")));
    }

    #[test]
    fn looking_up_a_tampered_entry_fails() {
        let mut log = Log::default();
        let body = log.append(3, 1000, [None; 4]);
        let scope = Scope::Namespace(super::super::log::NAMESPACE);
        log.change_entry(3, 0);
        let error = find(&log.rows, &scope, 1000, std::str::from_utf8(entry_id(&body)).unwrap());
        assert!(error.err().unwrap().to_string().contains("was changed"));
    }
}
