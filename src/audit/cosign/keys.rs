//! The secret keys of this node, and how the cluster gets to know the public ones.
//!
//! Each node has a key of its own, which never leaves it. The log's key is shared. Whoever steals it can sign as the log,
//! but not as a majority of the nodes. Each node proposes a key for the log, and the first proposal is accepted. Before a
//! node proposes its key, a majority of the nodes has stored it. So the accepted key is not lost with one node.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use rand::TryRngCore;
use rand::rngs::OsRng;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use tallykeep_machine::audit::signers::{SignersRecord, signers};
use tallykeep_machine::{Enroll, Operation};
use tallykeep_primitives::codec::Format;
use tallykeep_propose::Proposer;
use tallykeep_raft::Node;
use tallykeep_storage::Meta;
use tallykeep_tlog::{SecretKey, Signature};

use super::calls::LOG_KEY;

use crate::bounds::LOG_KEYS_MAX;

/// How often a node tries to announce its keys.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often it then checks that the cluster still knows them.
const ANNOUNCED_INTERVAL: Duration = Duration::from_secs(5);
/// How long a peer may take to store a key.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Random bytes from which a secret key is made.
pub(super) type Seed = [u8; 32];

/// This node's secret keys, as they are stored.
#[derive(Clone, Serialize, Deserialize)]
struct Seeds {
    node: Seed,
    /// The proposed keys of the log, until one of them is accepted.
    log: BTreeSet<Seed>,
}

tallykeep_primitives::records! { Seeds = Format::new("the signing keys"); }

pub(super) struct Keys {
    seeds: Mutex<Seeds>,
    node: SecretKey,
    /// Locked while the keys are stored.
    storing: tokio::sync::Mutex<()>,
}

impl Keys {
    /// Loads the keys, or makes new ones.
    ///
    /// # Errors
    /// If they cannot be read or stored.
    pub(super) async fn open(node: &Node) -> io::Result<Self> {
        let seeds = match node.stored(Meta::SigningKeys)? {
            Some(seeds) => seeds,
            None => {
                let seeds = Seeds { node: random()?, log: BTreeSet::from([random()?]) };
                node.store(Meta::SigningKeys, &seeds).await?;
                seeds
            }
        };
        let own = SecretKey::new(&seeds.node);
        Ok(Self { seeds: Mutex::new(seeds), node: own, storing: tokio::sync::Mutex::default() })
    }

    /// The log's secret key, if this node has it.
    pub(super) fn of_log(&self, public: [u8; 32]) -> Option<SecretKey> {
        let seeds = self.seeds();
        let keys = seeds.log.iter().map(SecretKey::new);
        keys.into_iter().find(|key| key.public() == public)
    }

    /// This node's public key.
    pub(super) fn public(&self) -> [u8; 32] {
        self.node.public()
    }

    /// Signs as this node, whose name is `name`, at this time in s since the Unix epoch.
    pub(super) fn cosign(&self, name: String, text: &str, at_s: u64) -> Signature {
        self.node.cosign(name, text, at_s)
    }

    /// Stores the keys that a peer knows for the log. Returns those that this node knows.
    ///
    /// # Errors
    /// If they are too many, or cannot be stored.
    pub(super) async fn exchange(
        &self,
        node: &Node,
        theirs: BTreeSet<Seed>,
    ) -> io::Result<BTreeSet<Seed>> {
        self.change(node, |log| log.extend(theirs)).await?;
        Ok(self.seeds().log.clone())
    }

    async fn change(
        &self,
        node: &Node,
        change: impl FnOnce(&mut BTreeSet<Seed>),
    ) -> io::Result<()> {
        let _storing = self.storing.lock().await;
        let before = self.seeds().clone();
        let mut seeds = before.clone();
        change(&mut seeds.log);
        if seeds.log.len() > LOG_KEYS_MAX {
            return Err(io::Error::other("too many keys for the audit log"));
        }
        if seeds.log != before.log {
            node.store(Meta::SigningKeys, &seeds).await?;
            *self.seeds() = seeds;
        }
        Ok(())
    }

    fn seeds(&self) -> MutexGuard<'_, Seeds> {
        self.seeds.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn random() -> io::Result<Seed> {
    let mut seed = Seed::default();
    OsRng.try_fill_bytes(&mut seed).map_err(io::Error::other)?;
    Ok(seed)
}

/// Makes sure that the cluster knows this node's key, and that this node knows the log's. Runs for ever.
pub(super) async fn announce(node: Node, proposer: Proposer, keys: Arc<Keys>) {
    loop {
        let is_announced = update(&node, &proposer, &keys).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot announce this node's signing keys yet");
            false
        });
        sleep(if is_announced { ANNOUNCED_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Returns whether the cluster already knows this node's key, and this node the log's.
async fn update(node: &Node, proposer: &Proposer, keys: &Keys) -> io::Result<bool> {
    let SignersRecord { log, nodes, incarnation: known } = signers(node.state())?;
    // Without one, this node has not joined its cluster yet.
    let Some(incarnation) = node.identity().incarnation().map(u128::from) else { return Ok(false) };
    // The keys of another cluster, whose backup was restored here, are of no use.
    let log = log.filter(|_| known == incarnation);
    let (id, key) = (node.id(), keys.public());
    let is_announced = nodes.get(&id) == Some(&key) && known == incarnation;
    if let Some(accepted) = log.and_then(|public| keys.of_log(public)) {
        // The others are of no use any more.
        let public = accepted.public();
        keys.change(node, |log| log.retain(|seed| SecretKey::new(seed).public() == public)).await?;
        if is_announced {
            return Ok(true);
        }
        let enroll = Enroll { node: id, key, log: public, replaces: None, incarnation };
        return propose(proposer, enroll).await;
    }
    let peers: Vec<_> = node.voters().into_iter().filter(|peer| *peer != id).collect();
    let own = keys.seeds().log.clone();
    let answers =
        peers.iter().map(|peer| timeout(EXCHANGE_TIMEOUT, node.call(*peer, LOG_KEY, &own)));
    let answers = join_all(answers).await.into_iter().filter_map(|answer| answer.ok()?.ok());
    let answers: Vec<_> = answers.collect();
    for theirs in &answers {
        keys.exchange(node, theirs.clone()).await?;
    }
    let has_stored = match log {
        // A majority has stored the accepted key, so it is lost only if no node has it any more.
        Some(public) => keys.of_log(public).is_none() && answers.len() == peers.len(),
        None => answers.len() >= peers.len().div_ceil(2),
    };
    if !has_stored {
        return Ok(false);
    }
    if log.is_some() {
        tracing::warn!("no node has the audit log's key any more: generating a new one");
    }
    let first = keys.seeds().log.first().map(SecretKey::new);
    let first = first.ok_or_else(|| io::Error::other("this node has no key for the log"))?;
    propose(proposer, Enroll { node: id, key, log: first.public(), replaces: log, incarnation })
        .await
}

/// Returns `false`: the next look shows whether the proposal was accepted.
async fn propose(proposer: &Proposer, enroll: Enroll) -> io::Result<bool> {
    let enrolled = proposer.execute(None, Operation::Enroll(enroll)).await;
    enrolled.map(|_| false).map_err(io::Error::other)
}
