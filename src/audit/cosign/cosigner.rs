//! Signs the trees that this node has computed itself.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use tallykeep_machine::audit::head;
use tallykeep_machine::audit::signers::signers;
use tallykeep_machine::{ObjectRef, Shard};
use tallykeep_primitives::codec::Format;
use tallykeep_primitives::corruption::Corruption;
use tallykeep_query::Snapshot;
use tallykeep_query::audit::tree;
use tallykeep_raft::Node;
use tallykeep_runtime::deadline;
use tallykeep_storage::Meta;
use tallykeep_tlog::{Checkpoint, Hash, Hashes, Origin, Signature, Tree, is_prefix};

use super::keys::Keys;
use super::shards::{self, PerShard};
use super::{blocking, cosigner_name, origin, report_if_corrupt};

/// The tree of a shard, with at least `size` leaves.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Wanted {
    pub(super) object: ObjectRef,
    /// The shard's number.
    pub(super) shard: u64,
    pub(super) size: u64,
    /// Whether the tree must have exactly that many, because it is a head that the ledger has.
    pub(super) is_exact: bool,
    /// The index of a log entry after which every node's shard has that many leaves, if the sender knows one.
    pub(super) since: Option<u64>,
}

/// What a node has of a tree.
#[derive(Debug, Serialize, Deserialize)]
pub struct Cosigned {
    /// `None` if it has fewer entries than it should.
    pub(super) root: Option<Hash>,
    /// `None` if it has signed a larger tree before and this is not a head of the ledger, or if it has a new key that it has not announced yet.
    signature: Option<Vec<u8>>,
}

impl Cosigned {
    /// The signature of the cosigner called `name`.
    pub(super) fn signature(self, name: String) -> Option<Signature> {
        self.signature.map(|bytes| Signature { name, bytes })
    }
}

/// The last tree of a shard that this node has signed, or has had before a snapshot replaced its state. It signs only
/// trees that begin with this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Signed {
    size: u64,
    #[serde(with = "serde_bytes")]
    root: Hash,
}

tallykeep_primitives::records! { Signed = Format::new("the last signed tree"); }

impl Signed {
    /// Where it is stored: under all of the name that is signed, because a snapshot can give two logs the same number.
    fn meta(node: &Node, shard: &Shard) -> Meta {
        Meta::Signed(Sha256::digest(origin(node, shard)).into())
    }

    /// What this node has signed last of a shard, if anything.
    pub(super) fn last(node: &Node, shard: &Shard) -> io::Result<Option<Self>> {
        node.stored(Self::meta(node, shard))
    }

    /// Checks that a shard still begins with what this node has signed.
    ///
    /// # Errors
    /// [`Corruption`] if it does not.
    pub(super) fn check(&self, snapshot: &dyn Snapshot, shard: &Shard) -> io::Result<()> {
        let is_there = self.size <= shard.next_sequence;
        if is_there && tree::tree(snapshot, shard, self.size).root()? == self.root {
            return Ok(());
        }
        Err(changed())
    }

    /// Checks that one of the two trees begins with the other. That takes a proof: the stored hashes of subtrees may come
    /// from a snapshot, and need not belong to the stored entries.
    fn check_consistent<H: Hashes>(
        &self,
        other: &Self,
        tree: impl Fn(u64) -> Tree<H>,
    ) -> io::Result<()> {
        let (old, new) = if self.size <= other.size { (self, other) } else { (other, self) };
        let proof = tree(new.size).consistency(old.size)?;
        match is_prefix((old.size, &old.root), (new.size, &new.root), &proof) {
            true => Ok(()),
            false => Err(changed()),
        }
    }

    /// Both checks, for a tree of the shard.
    fn check_with(&self, other: &Self, snapshot: &dyn Snapshot, shard: &Shard) -> io::Result<()> {
        self.check(snapshot, shard)?;
        self.check_consistent(other, |size| tree::tree(snapshot, shard, size))
    }
}

fn changed() -> io::Error {
    Corruption::error("the audit log has changed since this node signed it")
}

pub(super) struct Cosigner {
    node: Node,
    keys: Arc<Keys>,
    /// Locked from the comparison with the last signed tree until the new one is stored.
    signing: PerShard<()>,
}

impl Cosigner {
    pub(super) fn new(node: Node, keys: Arc<Keys>) -> Self {
        Self { node, keys, signing: PerShard::default() }
    }

    /// Remembers a log's current tree, as if this node had signed it.
    pub(super) async fn remember(&self, object: &ObjectRef) -> io::Result<()> {
        let node = &self.node;
        let Some(shard) = tree::shard(&*node.state().without_cells(), object)? else {
            return Ok(());
        };
        let signing = self.signing.of(shard.number);
        let _signing = signing.lock().await;
        let current = Signed { size: shard.next_sequence, root: shard.tree.root() };
        if let Some(last) = Signed::last(node, &shard)? {
            // A log that was altered already must not replace what shows that.
            let continues =
                || last.check_with(&current, &*node.state().without_cells(), &shard).is_ok();
            if last.size >= current.size || !continues() {
                return Ok(());
            }
        }
        node.store(Signed::meta(node, &shard), &current).await
    }

    /// Signs the first `size` entries of a shard. Waits until this node has them.
    ///
    /// # Errors
    /// If the tree does not begin with the one that this node has signed last.
    pub(super) async fn cosign(&self, wanted: Wanted) -> io::Result<Cosigned> {
        let Wanted { object, shard: number, size, since, .. } = wanted;
        let node = &self.node;
        let read = shards::read_with(node, &object, number, size, since).await;
        let (_, shard) = read.inspect_err(|error| _ = report_if_corrupt(&object.title(), error))?;
        if shard.next_sequence < size {
            // Perhaps the caller has too many entries. The majority decides.
            return Ok(Cosigned { root: None, signature: None });
        }
        let signing = self.signing.of(number);
        let _signing = signing.lock().await;
        let (meta, name) = (Signed::meta(node, &shard), origin(node, &shard));
        let last = Signed::last(node, &shard)?;
        if last.as_ref().is_some_and(|last| last.size > shard.next_sequence) {
            // After a crash, this node may not have applied again all that it has signed.
            node.reads().barrier(deadline::current()).await.map_err(io::Error::other)?;
        }
        // Read again, because another request may have signed a larger tree meanwhile.
        let (snapshot, shard) = shards::read(node, &object, number)?;
        // A snapshot can change the name meanwhile, or put lines of a checkpoint into it.
        if origin(node, &shard) != name || Origin::parse(&name).is_none() {
            return Err(io::Error::other("the name of the audit log is invalid, or has changed"));
        }
        let (known, title) = (last.clone(), shard.title.clone());
        let read = blocking(move || {
            let signed = Signed { size, root: tree::tree(&*snapshot, &shard, size).root()? };
            known.map_or(Ok(()), |known| known.check_with(&signed, &*snapshot, &shard))?;
            Ok(signed)
        });
        let signed = read.await.inspect_err(|error| _ = report_if_corrupt(&title, error))?;
        let root = signed.root;
        // A node that has lost its disk has a new key.
        let announced = signers(node.state())?.nodes.remove(&node.id());
        let has_new_key = announced.is_some_and(|key| key != self.keys.public());
        // A cosignature says that this was the largest tree at its time. A head of the ledger was, when it was recorded.
        let at_ms = match &last {
            Some(last) if last.size > size => head::first_with(node.state(), number, size)?
                .filter(|head| head.size == size)
                .map(|head| head.at_ms),
            _ => Some(node.now_ms()),
        };
        let Some(at_ms) = at_ms.filter(|_| !has_new_key) else {
            return Ok(Cosigned { root: Some(root), signature: None });
        };
        if last.is_none_or(|last| last.size < size) {
            // On disk before the signature leaves this node.
            node.store(meta, &signed).await?;
        }
        let text = Checkpoint { origin: name, size, root }.text();
        let signature = self.keys.cosign(cosigner_name(node, node.id()), &text, at_ms / 1000);
        Ok(Cosigned { root: Some(root), signature: Some(signature.bytes) })
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_tlog::{MemoryTree, leaf_hash};

    use super::*;

    /// The leaves of one tree, and the larger subtrees of another.
    struct Mixed<'a>(&'a MemoryTree, &'a MemoryTree);

    impl Hashes for Mixed<'_> {
        fn read(&self, level: u8, first: u64, count: usize) -> io::Result<Vec<Hash>> {
            if level == 0 { self.0 } else { self.1 }.read(level, first, count)
        }
    }

    #[test]
    fn a_changed_entry_cannot_hide_in_the_hash_of_a_subtree() {
        let (mut real, mut forged) = (MemoryTree::default(), MemoryTree::default());
        for index in 0..512u64 {
            real.push(leaf_hash(&index.to_be_bytes()));
            forged.push(leaf_hash(&if index == 280 { 0 } else { index }.to_be_bytes()));
        }
        let stored = |size| Tree::new(Mixed(&real, &forged), size);
        let signed = Signed { size: 300, root: real.root_at(300).unwrap() };
        let wanted = Signed { size: 512, root: stored(512).root().unwrap() };
        // Each root alone looks right.
        assert_eq!(stored(300).root().unwrap(), signed.root);
        assert_eq!(Some(wanted.root), forged.root_at(512));
        assert!(signed.check_consistent(&wanted, stored).is_err());
        assert!(wanted.check_consistent(&signed, stored).is_err());

        let grown = Signed { size: 512, root: real.root_at(512).unwrap() };
        signed.check_consistent(&grown, |size| Tree::new(&real, size)).unwrap();
        grown.check_consistent(&signed, |size| Tree::new(&real, size)).unwrap();
    }
}
