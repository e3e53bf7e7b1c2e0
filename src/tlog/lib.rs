//! The open formats of transparency logs, as used by Certificate Transparency and Go's checksum database. They allow
//! third-party tools to verify the audit log.
//!
//! | file | format |
//! |---|---|
//! | `tree.rs` | Merkle trees: RFC 9162, section 2.1 |
//! | `note.rs` | keys and signed notes: c2sp.org/signed-note, c2sp.org/tlog-cosignature |
//! | `checkpoint.rs` | signed sizes and roots of trees: c2sp.org/tlog-checkpoint |
//! | `proof.rs` | inclusion proofs: c2sp.org/tlog-proof |
//! | `trust_policy.rs` | trust policies: c2sp.org/tlog-policy |
//! | `tiles.rs` | paths of the files in which a tree is published: c2sp.org/tlog-tiles |
//!
//! The contents of the trees use tallykeep's own formats:
//!
//! | file | format |
//! |---|---|
//! | `origin.rs` | the name of a log |
//! | `entry.rs` | an audit entry as a leaf of its tree |
//! | `event.rs` | the entries of the ledger |
//! | `ledger.rs` | the state that results from replaying them |
//! | `receipt.rs` | an entry in a proof |
//! | `bundle.rs` | the entries of a log in one file |
//! | `archive.rs` | the names of such files in an archive |
//!
//! Everything here is pure: it opens no file, and uses no clock and no randomness. `src/machine` grows the trees, `src/audit/custody` signs them, and
//! `src/audit/verify` checks them.
#![deny(clippy::disallowed_methods, clippy::disallowed_types, clippy::float_arithmetic)]
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod archive;
pub mod bundle;
mod checkpoint;
mod entry;
mod event;
mod ledger;
mod note;
mod origin;
mod proof;
mod receipt;
#[cfg(test)]
#[path = "../../tests/support/seeded.rs"]
mod seeded;
mod tiles;
mod tree;
mod trust_policy;

pub use checkpoint::{Checkpoint, SignedCheckpoint};
pub use entry::{
    Entry, Leaf, NO_SALT, REDACTED, SALT_BYTES, Salt, format_leaf, parse_redacted, payload_hash,
    redacted_text,
};
pub use event::{Event, Head, LEDGER, RedactedEntry, Signer, Signers};
pub use ledger::{LedgerState, OpenLog, Retention, RetentionScope};
pub use note::{CLOCK_TOLERANCE_MS, KeyKind, SecretKey, Signature, VerifierKey};
pub use origin::{Origin, USAGE_TITLE, escape_name};
pub use proof::Proof;
pub use receipt::ReceiptPayload;
pub use tiles::{TILE_HEIGHT, TILE_WIDTH, Tile};
pub use tree::{
    Frontier, Hash, HashReader, MemoryTree, Tree, leaf_hash, verify_consistency, verify_inclusion,
};
pub use trust_policy::{Cosignature, Endorser, TrustPolicy};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{Context, SHA256};

/// Encodes bytes as standard base64.
pub fn to_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Returns the SHA-256 of the concatenated parts. Uses ring, which is the fastest on processors without SHA
/// instructions.
fn sha256<const N: usize>(parts: [&[u8]; N]) -> Hash {
    let mut hash = Context::new(&SHA256);
    parts.iter().for_each(|part| hash.update(part));
    hash.finish().as_ref().try_into().expect("32 bytes")
}

/// Decodes standard base64. Returns `None` if it is malformed.
pub fn from_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

fn hash_from_base64(text: &str) -> Option<Hash> {
    from_base64(text)?.try_into().ok()
}

/// Parses a decimal number without a sign or leading zeros, as all of these formats require.
fn parse_decimal(text: &str) -> Option<u64> {
    let is_plain =
        text.bytes().all(|byte| byte.is_ascii_digit()) && (text == "0" || !text.starts_with('0'));
    if is_plain { text.parse().ok() } else { None }
}
