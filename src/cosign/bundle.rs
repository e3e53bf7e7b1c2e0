//! A whole log in one file, with what is needed to verify it without a node.
//!
//! The first line is `{"checkpoint":…,"policy":…}`. The others are those of [`tree::lines`].

use std::io;

use bytes::Bytes;
use serde_json::json;

use common::error::{Error, Result};
use machine::{ObjectRef, Shard};
use query::{Snapshot, tree};
use tlog::{Checkpoint, SignedCheckpoint, TILE_WIDTH};

use super::Cosign;

/// A log that is being read. It ends at its newest signed checkpoint.
pub struct Bundle {
    snapshot: Box<dyn Snapshot>,
    shard: Shard,
    signed: SignedCheckpoint,
    /// The first line, until it is read.
    head: Option<String>,
    /// The number of leaves that are read.
    read: u64,
}

impl Cosign {
    /// Begins to read a log. Returns `None` if there is no such log.
    ///
    /// # Errors
    /// `Unavailable` if there is no leader, or if too few nodes have signed in time.
    pub async fn bundle(&self, object: &ObjectRef) -> Result<Option<Bundle>> {
        let reads = self.node().reads();
        let shard = tree::shard(&*reads.snapshot().await?, object).map_err(Error::unreadable)?;
        let Some(shard) = shard else { return Ok(None) };
        let signed = self.signed(object, shard.number, shard.next_sequence).await?;
        let policy = self.policy(&shard).await?.to_text();
        let head = json!({"checkpoint": signed.to_text(), "policy": policy}).to_string();
        // Made after the checkpoint, so it has all entries that were signed, unless they have expired since.
        let snapshot = reads.snapshot().await?;
        let current = tree::shard(&*snapshot, object).map_err(Error::unreadable)?;
        let current = current.filter(|current| current.number == shard.number);
        Ok(current.map(|shard| Bundle { snapshot, shard, signed, head: Some(head), read: 0 }))
    }
}

impl Bundle {
    /// The log's shard at the moment that the bundle shows.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// What the nodes have signed.
    pub fn signed(&self) -> &SignedCheckpoint {
        &self.signed
    }

    /// The checkpoint in the first line of another bundle of this log, if that has entries that this one lacks. Then a
    /// disk has gone back in time, and the other bundle may be their only copy.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub fn fork(&self, head: &str) -> io::Result<Option<Checkpoint>> {
        let head: serde_json::Value = serde_json::from_str(head).unwrap_or_default();
        let signed = head["checkpoint"].as_str().and_then(SignedCheckpoint::parse);
        let Some(SignedCheckpoint { checkpoint: other, .. }) = signed else { return Ok(None) };
        let is_prefix = other.size <= self.signed.checkpoint.size
            && tree::tree(&*self.snapshot, &self.shard, other.size).root()? == other.root;
        Ok((!is_prefix).then_some(other))
    }

    /// Returns the next lines, without their ends; `None` at the end.
    ///
    /// # Errors
    /// If the log cannot be read, or was changed after it was logged.
    pub fn read(&mut self) -> io::Result<Option<Vec<Bytes>>> {
        if let Some(head) = self.head.take() {
            return Ok(Some(vec![head.into()]));
        }
        let first = self.read;
        let count = (self.signed.checkpoint.size - first).min(TILE_WIDTH);
        if count == 0 {
            return Ok(None);
        }
        self.read += count;
        tree::lines(&*self.snapshot, &self.shard, first, count as usize).map(Some)
    }
}
