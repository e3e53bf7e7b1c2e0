//! Proofs that a log has an entry, which can be verified offline: c2sp.org/tlog-proof.

use super::checkpoint::SignedCheckpoint;
use super::tree::{Hash, includes, leaf_hash};
use super::{from_base64, hash_from_base64, number, to_base64};

const HEADER: &str = "c2sp.org/tlog-proof@v1";

/// A proof that a tree has a leaf.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    /// What the leaf can be computed from. Not signed.
    pub extra: Vec<u8>,
    /// The leaf's number, from 0.
    pub index: u64,
    /// The hashes beside the path from the leaf to the root.
    pub hashes: Vec<Hash>,
    /// The tree's size and root.
    pub signed: SignedCheckpoint,
}

impl Proof {
    /// Parses a proof.
    pub fn parse(text: &str) -> Option<Self> {
        let (head, signed) = text.split_once("\n\n")?;
        let mut lines = head.split('\n').peekable();
        if lines.next()? != HEADER {
            return None;
        }
        let extra = lines.next_if(|line| line.starts_with("extra "));
        let extra = extra.map_or(Some(Vec::new()), |line| from_base64(&line["extra ".len()..]))?;
        let index = number(lines.next()?.strip_prefix("index ")?)?;
        let hashes = lines.map(hash_from_base64).collect::<Option<_>>()?;
        Some(Self { extra, index, hashes, signed: SignedCheckpoint::parse(signed)? })
    }

    /// The file's text.
    pub fn to_text(&self) -> String {
        let Self { extra, index, hashes, signed } = self;
        let extra = match extra.is_empty() {
            true => String::new(),
            false => format!("extra {}\n", to_base64(extra)),
        };
        let hashes = hashes.iter().map(|hash| to_base64(hash) + "\n").collect::<String>();
        format!("{HEADER}\n{extra}index {index}\n{hashes}\n{}", signed.to_text())
    }

    /// Whether the tree of the checkpoint has this leaf. Does not verify the checkpoint's signatures.
    pub fn has(&self, leaf: &[u8]) -> bool {
        let checkpoint = &self.signed.checkpoint;
        includes((checkpoint.size, &checkpoint.root), self.index, &leaf_hash(leaf), &self.hashes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Checkpoint, SecretKey};

    #[test]
    fn a_proof_is_read_as_it_was_written() {
        let key = SecretKey::new(&[1; 32]);
        let checkpoint = Checkpoint { origin: "o".to_owned(), size: 1, root: leaf_hash(b"leaf") };
        let signatures = vec![
            key.sign("o".to_owned(), &checkpoint.text()),
            key.cosign("node".to_owned(), &checkpoint.text(), 7),
        ];
        let signed = SignedCheckpoint { checkpoint, signatures };
        for (extra, hashes) in [(b"".to_vec(), vec![]), (b"salt".to_vec(), vec![[3; 32], [4; 32]])]
        {
            let proof = Proof { extra, index: 0, hashes, signed: signed.clone() };
            let text = proof.to_text();
            assert_eq!(Proof::parse(&text), Some(proof.clone()), "{text}");
            assert_eq!(proof.has(b"leaf"), proof.hashes.is_empty());
            assert!(!proof.has(b"other"));
            for wrong in [
                text.replace("index 0", "index 00"),
                text.replace("@v1", "@v2"),
                text.trim_end().to_owned(),
            ] {
                assert_eq!(Proof::parse(&wrong), None, "{wrong}");
            }
        }
    }
}
