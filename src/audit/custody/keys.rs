//! This node's secret keys, and the announcement of their public keys to the cluster.
//!
//! Each node has its own key, which never leaves the node. The log's key is shared: an attacker who steals it can sign
//! as the log, but not as a majority of the nodes. Each node proposes a key for the log, and the first proposal is
//! accepted. A key is proposed only after a majority has stored it, so the accepted key survives the loss of a node.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use rand::TryRng;
use rand::rngs::SysRng;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use tallykeep_machine::audit::signers::{SignersRecord, load_signers};
use tallykeep_machine::{Enroll, Operation};
use tallykeep_primitives::codec::Format;
use tallykeep_propose::Proposer;
use tallykeep_raft::Node;
use tallykeep_storage::Meta;
use tallykeep_tlog::SecretKey;

use super::calls::LOG_KEY;

use crate::bounds::LOG_KEYS_MAX;

/// How often a node tries to announce its keys.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a node checks that its announced keys are still registered.
const ANNOUNCED_INTERVAL: Duration = Duration::from_secs(5);
/// How long a peer may take to store a key.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Random bytes from which a secret key is derived.
pub(super) type Seed = [u8; 32];

/// This node's secret keys, as they are stored.
#[derive(Clone, Serialize, Deserialize)]
struct Seeds {
    node: Seed,
    /// Candidates for the key that signs the audit logs. Once the cluster accepts one, the others are discarded.
    log: BTreeSet<Seed>,
}

tallykeep_primitives::records! { Seeds = Format::new("the signing keys"); }

pub(super) struct Keys {
    seeds: Mutex<Seeds>,
    /// This node's key, with which it cosigns.
    pub(super) node: SecretKey,
    /// Locked while the keys are being written to disk.
    storing: tokio::sync::Mutex<()>,
}

impl Keys {
    /// Loads this node's keys, or generates new ones.
    ///
    /// # Errors
    /// If they cannot be read or stored.
    pub(super) async fn open(node: &Node) -> io::Result<Self> {
        let seeds = match node.read_local(Meta::SigningKeys)? {
            Some(seeds) => seeds,
            None => {
                let seeds = Seeds { node: random_seed()?, log: BTreeSet::from([random_seed()?]) };
                node.write_local(Meta::SigningKeys, &seeds).await?;
                seeds
            }
        };
        let own = SecretKey::new(&seeds.node);
        Ok(Self { seeds: Mutex::new(seeds), node: own, storing: tokio::sync::Mutex::default() })
    }

    /// Returns the log's secret key for this public key, if this node has it.
    pub(super) fn find_signing_key(&self, public: [u8; 32]) -> Option<SecretKey> {
        self.seeds.lock().log.iter().map(SecretKey::new).find(|key| key.public() == public)
    }

    /// Stores a peer's candidate keys for the log, and returns all candidates that this node has.
    ///
    /// # Errors
    /// If there are too many keys, or they cannot be stored.
    pub(super) async fn exchange_seeds(
        &self,
        node: &Node,
        peer_seeds: BTreeSet<Seed>,
    ) -> io::Result<BTreeSet<Seed>> {
        self.update_log_keys(node, |log| log.extend(peer_seeds)).await?;
        Ok(self.seeds.lock().log.clone())
    }

    async fn update_log_keys(
        &self,
        node: &Node,
        change: impl FnOnce(&mut BTreeSet<Seed>),
    ) -> io::Result<()> {
        let _storing = self.storing.lock().await;
        let before = self.seeds.lock().clone();
        let mut seeds = before.clone();
        change(&mut seeds.log);
        if seeds.log.len() > LOG_KEYS_MAX {
            return Err(io::Error::other("too many keys for the audit log"));
        }
        if seeds.log != before.log {
            node.write_local(Meta::SigningKeys, &seeds).await?;
            *self.seeds.lock() = seeds;
        }
        Ok(())
    }
}

fn random_seed() -> io::Result<Seed> {
    let mut seed = Seed::default();
    SysRng.try_fill_bytes(&mut seed).map_err(io::Error::other)?;
    Ok(seed)
}

/// Keeps this node's key registered with the cluster, and obtains the log's key. Never returns.
pub(super) async fn enroll_keys(node: Node, proposer: Proposer, keys: Arc<Keys>) {
    loop {
        let is_announced = try_enroll_keys(&node, &proposer, &keys).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot announce this node's signing keys yet");
            false
        });
        sleep(if is_announced { ANNOUNCED_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Performs one step of registering this node's public key with the cluster. Returns true if the key is already
/// registered, and this node has the shared key that signs the logs.
async fn try_enroll_keys(node: &Node, proposer: &Proposer, keys: &Keys) -> io::Result<bool> {
    let SignersRecord { log, nodes, incarnation: known, .. } = load_signers(node.state())?;
    // Without one, this node has not joined its cluster yet.
    let Some(incarnation) = node.identity().incarnation().map(u128::from) else { return Ok(false) };
    // The keys of another cluster, whose backup was restored here, are of no use.
    let log = if known == incarnation { log } else { None };
    let id = node.id();
    let key = keys.node.public();
    let is_announced = nodes.get(&id) == Some(&key) && known == incarnation;
    if let Some(accepted) = log.and_then(|public| keys.find_signing_key(public)) {
        // Discard the other candidates.
        let public = accepted.public();
        keys.update_log_keys(node, |log| {
            log.retain(|seed| SecretKey::new(seed).public() == public)
        })
        .await?;
        if is_announced {
            return Ok(true);
        }
        let enroll = Enroll { node: id, key, log: public, replaces: None, incarnation };
        return propose_enrollment(proposer, enroll).await;
    }
    // A node that is catching up may see an old membership, such as the first node alone, and conclude that the key is lost.
    if log.is_some() && !node.has_joined() {
        return Ok(false);
    }
    let peers: Vec<_> = node.voters().into_iter().filter(|peer| *peer != id).collect();
    let own = keys.seeds.lock().log.clone();
    let replies =
        peers.iter().map(|peer| timeout(EXCHANGE_TIMEOUT, node.call(*peer, LOG_KEY, &own)));
    let replies = join_all(replies).await.into_iter().filter_map(|reply| reply.ok()?.ok());
    let replies: Vec<_> = replies.collect();
    for theirs in &replies {
        keys.exchange_seeds(node, theirs.clone()).await?;
    }
    let has_stored = match log {
        // A majority has stored the accepted key, so it is lost only if no node has it any more.
        Some(public) => keys.find_signing_key(public).is_none() && replies.len() == peers.len(),
        None => replies.len() >= peers.len().div_ceil(2),
    };
    if !has_stored {
        return Ok(false);
    }
    if log.is_some() {
        tracing::warn!("no node has the audit log's key any more: generating a new one");
    }
    let first = keys.seeds.lock().log.first().map(SecretKey::new);
    let first = first.ok_or_else(|| io::Error::other("this node has no key for the log"))?;
    let enroll = Enroll { node: id, key, log: first.public(), replaces: log, incarnation };
    propose_enrollment(proposer, enroll).await
}

/// Proposes the command that registers this node's keys. Always returns `false` (not registered yet), because only the
/// caller's next check shows whether the cluster accepted the keys.
async fn propose_enrollment(proposer: &Proposer, enroll: Enroll) -> io::Result<bool> {
    let enrolled = proposer.execute(None, Operation::Enroll(enroll)).await;
    enrolled.map(|_| false).map_err(io::Error::other)
}
