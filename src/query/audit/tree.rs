//! Reads the Merkle tree of an audit shard, which proves what the shard contains.

use std::io;

use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::audit::redaction;
use tallykeep_machine::{ObjectRef, Shard, Table, Terms, id_in, keys};
use tallykeep_tlog::bundle::Line;
use tallykeep_tlog::{
    Extra, Hash, Hashes, Proof, Salt, SignedCheckpoint, TILE_HEIGHT, TILE_WIDTH, Tile, Tree,
    leaf_hash,
};

use super::filter::terms_of;
use super::ledger::Redaction;
use super::shards::Shards;
pub use super::shards::shard;
use super::span::{SequenceRange, missing};
use crate::audit::ledger;
use crate::{Filter, Order, Scope, Snapshot, inconsistent};

/// An entry of a shard.
pub struct Found {
    /// The shard's object.
    pub object: ObjectRef,
    /// The shard.
    pub shard: Shard,
    /// The entry's sequence number, which is also that of its leaf.
    pub sequence: u64,
    /// Hashed with the entry's text.
    pub salt: Salt,
    /// The entry's JSON object.
    pub text: Vec<u8>,
    terms: Terms,
}

impl Found {
    /// Whether a query for the texts of `filter` finds this entry.
    ///
    /// # Errors
    /// If the entry is damaged.
    pub fn has_texts_of(&self, filter: &Filter) -> io::Result<bool> {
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
) -> io::Result<Option<Found>> {
    let (start_ms, end_ms) = (Some(at_ms), Some(at_ms));
    let filter = Filter { start_ms, end_ms, order: Order::Asc, ..Filter::default() };
    let mut shards = Shards::new(scope, filter.order, None);
    while let Some((_, object, shard)) = shards.next(snapshot, &filter)? {
        for run in shard.runs().filter(|run| filter.touches(run)) {
            // Entries are sorted by time, and those with the same time by id.
            let (wanted, of) = ((at_ms, id.as_bytes()), (shard.number, run));
            let sequence =
                SequenceRange::of_run(run).first_where(snapshot, of, at_ms, |entry| {
                    (entry.at_ms, id_in(entry.body)) >= wanted
                })?;
            let value = snapshot.get(Table::Entry, &keys::entry(shard.number, sequence))?;
            let Some(value) = value else { continue };
            let entry = EntryRecord::decode(&value)?;
            if (entry.at_ms, id_in(entry.body)) == wanted {
                entry.check()?;
                let (salt, text, terms) = (entry.salt, entry.body.to_vec(), entry.terms);
                return Ok(Some(Found {
                    object,
                    shard: shard.clone(),
                    sequence,
                    salt,
                    text,
                    terms,
                }));
            }
        }
    }
    Ok(None)
}

/// The tree of the first `size` entries of a shard, which must have that many.
pub fn tree<'a>(
    snapshot: &'a dyn Snapshot,
    shard: &Shard,
    size: u64,
) -> Tree<impl Hashes + use<'a>> {
    let (number, first_sequence) = (shard.number, shard.first_sequence);
    Tree::new(ShardHashes { snapshot, number, first_sequence }, size)
}

struct ShardHashes<'a> {
    snapshot: &'a dyn Snapshot,
    number: u64,
    /// The entries before this one have expired, and only their leaves are stored.
    first_sequence: u64,
}

impl Hashes for ShardHashes<'_> {
    fn read(&self, level: u8, first: u64, count: usize) -> io::Result<Vec<Hash>> {
        let mut hashes = Vec::with_capacity(count);
        if level == 0 {
            self.each_leaf(first, count, &mut |leaf| {
                hashes.push(match leaf {
                    Leaf::Expired(leaf) => leaf_hash(leaf),
                    Leaf::Entry(entry) => leaf_hash(&entry.leaf()),
                });
            })?;
        } else {
            let end = first + count as u64;
            let (from, to) = [first, end].map(|index| keys::tree(self.number, level, index)).into();
            for (_, root) in self.snapshot.scan(Table::Tree, &from, &to, count)? {
                hashes.push(
                    root.try_into()
                        .map_err(|_| inconsistent("the root of a subtree is missing"))?,
                );
            }
        }
        if hashes.len() != count {
            return Err(inconsistent(format!("the tree of shard {} is incomplete", self.number)));
        }
        Ok(hashes)
    }
}

/// The leaves with the numbers from `first` on, `count` of them. Compares each entry with its checksum.
///
/// # Errors
/// As [`find`].
pub fn leaves(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
) -> io::Result<Vec<Vec<u8>>> {
    each_checked(snapshot, shard, first, count, |leaf| match leaf {
        Leaf::Expired(leaf) => leaf.to_vec(),
        Leaf::Entry(entry) => entry.leaf(),
    })
}

/// The hashes of the leaves with the numbers from `first` on, `count` of them. Compares each entry with its checksum,
/// with the index, by which queries find it, and a redacted one with the ledger.
///
/// # Errors
/// As [`find`].
pub fn verify(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
) -> io::Result<Vec<Hash>> {
    let leaves = each_checked(snapshot, shard, first, count, |leaf| match leaf {
        Leaf::Expired(leaf) => (leaf_hash(leaf), Ok(Terms::default()), Ok(None)),
        Leaf::Entry(entry) => {
            (leaf_hash(&entry.leaf()), terms_of(entry), redaction::event_of(entry))
        }
    })?;
    let (mut hashes, mut indexed) = (Vec::with_capacity(count), Vec::new());
    for (sequence, (hash, terms, event)) in (first..).zip(leaves) {
        hashes.push(hash);
        let redaction = Redaction { shard: shard.number, index: sequence };
        if let Some(event) = event?
            && !ledger::has(snapshot, event, redaction)?
        {
            return Err(inconsistent("an entry is redacted, but the ledger has no event for it"));
        }
        indexed.extend(keys::index_of(shard.number, sequence, terms?));
    }
    indexed.sort_unstable();
    let mut is_complete = true;
    snapshot.each_of(Table::Index, &indexed, &mut |row| {
        is_complete = row.is_some();
        is_complete
    })?;
    match is_complete {
        true => Ok(hashes),
        false => Err(inconsistent("entries are missing from the index, so queries miss them")),
    }
}

/// The leaves with the numbers from `first` on, `count` of them, each as a line of a bundle.
///
/// # Errors
/// As [`find`].
pub fn lines(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
) -> io::Result<Vec<Line>> {
    let lines = each_checked(snapshot, shard, first, count, |leaf| match leaf {
        Leaf::Expired(leaf) => {
            tallykeep_tlog::Leaf::parse(&String::from_utf8_lossy(leaf)).map(Line::Expired)
        }
        Leaf::Entry(entry) => Some(Line::Entry(entry.to_entry())),
    })?;
    lines.into_iter().collect::<Option<_>>().ok_or_else(|| inconsistent("malformed leaf"))
}

/// The receipt for the entry with this index in a signed tree of the shard. If it was redacted, `prove_event` gives the
/// receipt of the ledger's event about that. Returns `None` if the entry has expired, or if `prove_event` returns `None`.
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
    let Some(Line::Entry(entry)) = lines(snapshot, shard, index, 1)?.pop() else {
        return Ok(None);
    };
    let mut tree = tree(snapshot, shard, signed.checkpoint.size);
    if tree.root()? != signed.checkpoint.root {
        return Err(inconsistent("this node's audit log differs from that of the other nodes"));
    }
    let redaction = match entry.redaction().map(prove_event).transpose()? {
        Some(None) => return Ok(None),
        redaction => redaction.flatten(),
    };
    let extra = Extra { entry, redaction }.to_bytes();
    Ok(Some(Proof { extra, index, hashes: tree.inclusion(index)?, signed }))
}

/// What `read` returns for each of these leaves. Compares each entry with its checksum.
fn each_checked<T>(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    first: u64,
    count: usize,
    read: impl Fn(&Leaf<'_>) -> T,
) -> io::Result<Vec<T>> {
    let (number, first_sequence) = (shard.number, shard.first_sequence);
    let (mut all, mut changed) = (Vec::with_capacity(count), None);
    ShardHashes { snapshot, number, first_sequence }.each_leaf(first, count, &mut |leaf| {
        if let Leaf::Entry(entry) = &leaf {
            changed = changed.take().or(entry.check().err());
        }
        all.push(read(&leaf));
    })?;
    changed.map_or(Ok(all), Err)
}

/// Whether the state has this root for the complete subtree at `level` with this number.
///
/// # Errors
/// If the state cannot be read.
pub fn has_root(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    (level, index, root): (u8, u64, Hash),
) -> io::Result<bool> {
    let stored = snapshot.get(Table::Tree, &keys::tree(shard.number, level, index))?;
    Ok(stored.is_some_and(|stored| stored == root))
}

/// The bytes of a tile; `None` if the shard does not have it yet. Hashes are joined. The leaves in a tile of entries each
/// have their length in front, in 2 bytes.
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
        let leaves = leaves(snapshot, shard, first, count)?.into_iter().map(|leaf| {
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

/// For more entries than these, it pays to read ahead.
const FEW: u64 = 16;

enum Leaf<'a> {
    /// The leaf of an entry that has expired.
    Expired(&'a [u8]),
    Entry(EntryRecord<'a>),
}

impl ShardHashes<'_> {
    fn each_leaf(
        &self,
        first: u64,
        count: usize,
        show: &mut dyn FnMut(Leaf<'_>),
    ) -> io::Result<()> {
        let end = first + count as u64;
        let border = self.first_sequence.clamp(first, end);
        let (from, to) = [first, border].map(|index| keys::tree(self.number, 0, index)).into();
        let mut shown = 0;
        self.snapshot.each(Table::Tree, (&from, &to), false, &mut |_, leaf| {
            show(Leaf::Expired(leaf));
            shown += 1;
            true
        })?;
        let (from, to) = [border, end].map(|index| keys::entry(self.number, index)).into();
        let mut damaged = None;
        self.snapshot.each(Table::Entry, (&from, &to), end - border > FEW, &mut |_, value| {
            match EntryRecord::decode(value) {
                Ok(entry) => show(Leaf::Entry(entry)),
                Err(error) => damaged = Some(error),
            }
            shown += 1;
            damaged.is_none()
        })?;
        match damaged {
            Some(error) => Err(error),
            None if shown != count => Err(missing(self.number, SequenceRange::of(first))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_tlog::includes;

    use super::super::log::Log;
    use super::*;

    #[test]
    fn an_entry_is_found_and_proved_also_after_others_have_expired() {
        let mut log = Log::default();
        let entries: Vec<_> = (0..700).map(|at| log.append(3, 1000 + at / 3, [None; 4])).collect();
        log.expire(3, 300);
        let scope = Scope::Namespace(super::super::log::NAMESPACE);
        for wanted in [300usize, 301, 512, 699] {
            let id = String::from_utf8(id_in(&entries[wanted]).to_vec()).unwrap();
            let at_ms = 1000 + wanted as u64 / 3;
            let found = find(&log.rows, &scope, at_ms, &id).unwrap().expect("it is there");
            assert_eq!(found.text, entries[wanted]);
            let payload = tallykeep_tlog::payload(&found.salt, &found.text);
            let leaf = leaf_hash(tallykeep_tlog::leaf(&id, at_ms, &payload, None).as_bytes());
            for size in [found.sequence + 1, 700] {
                let mut tree = tree(&log.rows, &found.shard, size);
                let (root, proof) = (tree.root().unwrap(), tree.inclusion(found.sequence).unwrap());
                assert!(includes((size, &root), found.sequence, &leaf, &proof));
            }
            assert_eq!(tree(&log.rows, &found.shard, 700).root().unwrap(), found.shard.tree.root());
            let leaves = leaves(&log.rows, &found.shard, 256, 256).unwrap();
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
            terms_of(&EntryRecord::new(1, terms, [3; 16], body.as_bytes())).unwrap()[4]
        };
        let acme = Some(tallykeep_machine::audit::term("acme"));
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
        let error = find(&log.rows, &scope, 1000, std::str::from_utf8(id_in(&body)).unwrap());
        assert!(error.err().unwrap().to_string().contains("was changed"));
    }
}
