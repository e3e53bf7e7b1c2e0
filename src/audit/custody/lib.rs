//! A node's custody of its copy of the audit log. The node signs the trees of the shards so that an auditor can verify
//! them, checks its disk for alterations, and erases redacted text.
//!
//! ```text
//! a client ── /proof ──► any node ── HEAD ──► the leader ── COSIGN ──► all nodes
//! ```
//!
//! The leader signs a checkpoint of a shard's tree with the log's key, and asks all nodes to cosign it. Each node signs
//! only a root hash that it has computed from its own state. A checkpoint cosigned by a majority therefore proves what
//! a majority has on disk, and an attacker who controls one node cannot forge it.
//!
//! - All requests that wait for the same shard share one checkpoint.
//! - A node never signs two inconsistent checkpoints of a shard, even after a restart: the size and the root hash are
//!   on disk before a signature leaves the node, and the next tree must extend that tree.
//! - Every read verifies the entry's checksum. Once a day, each node verifies all entries against their tree, and
//!   requests a checkpoint for each log that has grown (`scrub.rs`).
//! - The ledger records the head of each log that has changed (`heads.rs`). Bundles end at such a head, and a receipt
//!   uses the first head that includes its entry, if one exists yet.
//! - When an entry was redacted, each node erases its text from its files (`erase.rs`).
//! - A majority of the nodes' keys endorses each new one (`endorse.rs`).
//! - Outside witnesses cosign the ledger (`witness/`).
//! - A node whose tree differs from that of the majority is reported in the logs and as a health finding, and proves nothing.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod bounds;
mod bundle;
pub mod calls;
mod cosigner;
mod endorse;
mod erase;
mod heads;
mod keys;
mod scrub;
mod shards;
mod witness;

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};

use tallykeep_machine::audit::signers::{self, SignersRecord};
use tallykeep_machine::audit::{head, ledger};
use tallykeep_machine::{ObjectRef, Shard};
use tallykeep_primitives::corruption::Corruption;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_propose::Proposer;
use tallykeep_query::audit::tree::{self, LocatedEntry};
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::deadline;
use tallykeep_runtime::metrics::metrics;
use tallykeep_runtime::task_monitor::Tasks;
use tallykeep_tlog::{
    Checkpoint, Hash, KeyKind, NO_SALT, Origin, Proof, Signature, SignedCheckpoint, Signers,
    TrustPolicy, VerifierKey,
};

pub use bundle::Bundle;
use cosigner::CosignReply;
pub use cosigner::SignRequest;
use keys::Keys;
use shards::PerShard;
pub use witness::{AddCheckpoint, Failure as WitnessFailure, HttpWitness, Witness, WitnessClient};

/// How long the leader waits for the other nodes' signatures.
const COSIGN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the leader waits for the remaining cosignatures once a majority has signed.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(50);
/// Age at which a cached checkpoint is signed again. A cosignature proves only that the log had not grown by the time
/// of signing, so it must stay recent.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(10 * 60);
/// How long to wait after a failure before the leader is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A signed checkpoint, with a trust policy under which it verifies.
#[derive(Clone)]
struct CachedCheckpoint {
    signed: SignedCheckpoint,
    policy: TrustPolicy,
    made: Instant,
}

/// The result of comparing this node's copy of a shard with all voters' copies.
struct Comparison {
    /// The replies of the nodes that have the same root hash.
    same: Vec<(u64, CosignReply)>,
    /// Whether a majority has a different root hash.
    is_outvoted: bool,
}

/// Produces signed checkpoints, receipts and bundles of audit shards, and tracks erasures. Clones share their state.
#[derive(Clone)]
pub struct Custodian {
    inner: Arc<Inner>,
}

struct Inner {
    node: Node,
    proposer: Proposer,
    keys: Arc<Keys>,
    /// Locked from the comparison with the last signed tree until the new one is stored.
    signing: PerShard<()>,
    /// The newest signed checkpoint of each shard.
    newest: PerShard<Option<CachedCheckpoint>>,
    /// The external witnesses in this node's configuration file.
    witnesses: Vec<Witness>,
    /// The public recovery key in this node's configuration file.
    recovery_key: Option<VerifierKey>,
    /// The number of audit log alterations that had been detected when the last complete scrub started. These are
    /// considered resolved, because the scrub counted again any that still exist.
    resolved_differences: AtomicU64,
    /// The newest erasure that each standby has confirmed.
    standby_erasures: parking_lot::Mutex<std::collections::BTreeMap<u64, u64>>,
    /// Why the last attempt to erase has failed, if it has. Every attempt notifies the receivers.
    erasure_error: tokio::sync::watch::Sender<Option<String>>,
}

impl Custodian {
    /// Loads or generates this node's keys, and starts the background tasks. While this node is the leader, it records
    /// a log's head `interval_ms` after the log changes. `witnesses` are asked to cosign the ledger. The ledger's trust
    /// policy names `recovery_key`.
    ///
    /// # Errors
    /// If the keys cannot be read or stored.
    pub async fn start(
        node: &Node,
        proposer: Proposer,
        interval_ms: u64,
        witnesses: Vec<Witness>,
        recovery_key: Option<VerifierKey>,
        tasks: &mut Tasks,
    ) -> io::Result<Self> {
        let keys = Arc::new(Keys::open(node).await?);
        tasks
            .spawn("signing keys", keys::enroll_keys(node.clone(), proposer.clone(), keys.clone()));
        let inner = Inner {
            node: node.clone(),
            proposer,
            keys,
            signing: PerShard::default(),
            newest: PerShard::default(),
            witnesses,
            recovery_key,
            resolved_differences: AtomicU64::new(0),
            standby_erasures: parking_lot::Mutex::default(),
            erasure_error: tokio::sync::watch::Sender::default(),
        };
        let custodian = Self { inner: Arc::new(inner) };
        tasks.spawn("erasure of redacted entries", erase::run(custodian.clone()));
        tasks.spawn("verification of the audit log", scrub::run(custodian.clone()));
        tasks.spawn("erasures of standbys", erase::track_standbys(custodian.clone()));
        tasks.spawn("endorsement of signing keys", endorse::run(custodian.clone()));
        tasks.spawn("heads of the audit logs", heads::run(custodian.clone(), interval_ms));
        if !custodian.inner.witnesses.is_empty() {
            tasks.spawn("external witnesses", witness::run(custodian.clone()));
        }
        Ok(custodian)
    }

    /// Returns the local node.
    pub fn node(&self) -> &Node {
        &self.inner.node
    }

    /// Returns the number of audit log alterations that this node has detected since its last complete scrub started.
    pub fn count_unresolved_alterations(&self) -> u64 {
        let resolved = self.inner.resolved_differences.load(Ordering::Relaxed);
        metrics().audit_differences.get().saturating_sub(resolved)
    }

    /// Whether all voters have announced their keys. No log can be signed before that.
    pub fn has_all_keys(&self) -> bool {
        self.inner.current_signers().is_ok()
    }

    /// Records the current tree of every audit log as if this node had signed it. Call this before installing a Raft
    /// snapshot. Otherwise a malicious leader could send a snapshot with altered entries that were not signed yet, and
    /// get this node's signature, and thus a majority, for them.
    pub fn persist_log_roots(&self) -> BoxFuture<'static, io::Result<()>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            // Scan all objects instead of the shard alarms, because commands can move an alarm during the scan.
            let mut from = Some(Vec::new());
            while let Some(first) = from {
                let snapshot = inner.node.state().snapshot_without_cells();
                let logs;
                (logs, from) = blocking(move || shards::list_logs(&*snapshot, &first)).await?;
                // Together, they share an fsync.
                try_join_all(logs.iter().map(|object| inner.persist_log_root(object))).await?;
            }
            Ok(())
        })
    }

    /// Returns the [`Origin`] of a shard's log, as text.
    pub fn origin(&self, shard: &Shard) -> String {
        origin(self.node(), shard)
    }

    /// Builds the receipt for an entry: an inclusion proof that can be verified with only the public keys.
    ///
    /// # Errors
    /// A 503 if too few nodes have signed in time, or the entry was redacted or has expired meanwhile. `Internal`
    /// if this node's tree differs from theirs.
    pub async fn prove(&self, entry: LocatedEntry) -> Result<Proof> {
        let LocatedEntry { object, shard, sequence, salt, .. } = entry;
        let number = shard.number;
        let head = head::find_covering_head(self.node().state(), number, sequence + 1);
        let signed = match head.map_err(Error::read_failed)? {
            Some(head) => self.checkpoint(SignRequest::exact(&object, number, head.size)).await?,
            None if number == ledger::NUMBER => self.ledger_checkpoints(sequence + 1).await?.0,
            None => self.checkpoint(SignRequest::at_least(&object, number, sequence + 1)).await?,
        };
        let ledger = if salt == NO_SALT { Some(self.signed_ledger().await?) } else { None };
        // The leader may be ahead of this node.
        let size = signed.checkpoint.size;
        let current = shards::wait_for_size(self.node(), &object, number, size, None);
        let current = timeout_at(deadline::current(), current).await;
        let current =
            current.map_err(|_| Error::unavailable("this node did not catch up in time"))?;
        let (snapshot, current) = current.map_err(Error::read_failed)?;
        let read = blocking(move || {
            tree::receipt(&*snapshot, &current, sequence, signed, |event| {
                // Without the ledger, the entry was redacted after it was found.
                ledger.map(|ledger| ledger.prove_event(event)).transpose()
            })
        });
        match read.await {
            Ok(Some(proof)) => Ok(proof),
            Ok(None) => Err(Error::unavailable("the entry was removed in the meantime")),
            Err(error) if report_if_corrupt(&shard.title, &error) => {
                Err(Error::internal(error.to_string()))
            }
            Err(error) => Err(Error::read_failed(error)),
        }
    }

    /// Builds the receipt of the ledger event with this index.
    ///
    /// # Errors
    /// As [`Self::prove`].
    pub async fn prove_event(&self, event: u64) -> Result<Proof> {
        let ledger = self.signed_ledger().await?;
        blocking(move || ledger.prove_event(event)).await.map_err(Error::read_failed)
    }

    /// Returns the newest checkpoint that satisfies `request`, signed by the log and a majority of the nodes.
    ///
    /// # Errors
    /// A 503 if too few nodes have signed in time.
    pub async fn checkpoint(&self, request: SignRequest) -> Result<SignedCheckpoint> {
        retry_until_deadline(|| Box::pin(self.inner.checkpoint(&request, true))).await
    }

    /// Returns the trust policy for this shard's checkpoints. For the ledger, it includes this node's witnesses and the
    /// recovery key.
    ///
    /// # Errors
    /// A 503 if not all nodes have announced their keys in time.
    pub async fn trust_policy(&self, shard: &Shard) -> Result<TrustPolicy> {
        let origin = origin(&self.inner.node, shard);
        // A verifier can follow later endorsements only from keys that the ledger announces.
        let announced = || {
            let signers = self.inner.current_signers()?;
            let record = self.inner.signers()?;
            let found = record.announced.filter(|announced| *announced == signers);
            found.ok_or_else(|| io::Error::other("the ledger does not have the current keys yet"))
        };
        let signers = retry_until_deadline(|| Box::pin(ready(announced()))).await?;
        let policy = signers.to_policy(&cluster_name(self.node()), &origin);
        let witnesses = self.inner.witnesses.iter().map(|witness| witness.key.clone());
        Ok(match shard.number {
            ledger::NUMBER => policy
                .with_witnesses(witnesses.collect())
                .with_recovery_key(self.inner.recovery_key.clone()),
            _ => policy,
        })
    }
}

/// Retries `attempt` until it succeeds or the request's deadline passes.
async fn retry_until_deadline<'a, T>(
    attempt: impl Fn() -> BoxFuture<'a, io::Result<T>>,
) -> Result<T> {
    let deadline = deadline::current();
    let mut why = "timed out".to_owned();
    while let Ok(done) = timeout_at(deadline, attempt()).await {
        match done {
            Ok(done) => return Ok(done),
            Err(error) => why = error.to_string(),
        }
        if Instant::now() + RETRY_INTERVAL >= deadline {
            break;
        }
        sleep(RETRY_INTERVAL).await;
    }
    let message = format!("the audit log is not signed by a majority of the nodes: {why}");
    Err(Error::new(Code::NotCosigned, message))
}

impl Inner {
    /// Returns a cached or new signed checkpoint. A follower requests it from the leader if `may_forward` is true.
    async fn checkpoint(
        &self,
        request: &SignRequest,
        may_forward: bool,
    ) -> io::Result<SignedCheckpoint> {
        let newest = self.newest.get(request.shard);
        // A request that waits here reuses the previous request's checkpoint, if that is large enough.
        let mut newest = newest.lock().await;
        if let Some(CachedCheckpoint { signed, policy, made }) = &*newest
            && made.elapsed() < CHECKPOINT_AGE_MAX
            && (signed.checkpoint.size == request.size
                || (signed.checkpoint.size > request.size && !request.is_exact))
            // Otherwise nodes were replaced since, and too few of the current ones may have signed it.
            && self.trust_policy(&signed.checkpoint.origin).is_ok_and(|current| current == *policy)
        {
            return Ok(signed.clone());
        }
        let signed = match self.node.leadership() {
            Leadership::Local { .. } => self.create_checkpoint(request, STRAGGLER_TIMEOUT).await?,
            Leadership::Remote(leader) if may_forward => {
                let signed =
                    SignedCheckpoint::parse(&self.node.call(leader, calls::HEAD, request).await?);
                signed.ok_or_else(|| io::Error::other("the leader's checkpoint is malformed"))?
            }
            _ => return Err(io::Error::other("there is no leader")),
        };
        let size = signed.checkpoint.size;
        if newest.as_ref().is_none_or(|newest| newest.signed.checkpoint.size <= size) {
            // A voter may have been replaced since it signed.
            let policy = self.trust_policy(&signed.checkpoint.origin).ok();
            let policy = policy.filter(|policy| policy.check(&signed).is_ok());
            let signed = signed.clone();
            let made = Instant::now();
            *newest = policy.map(|policy| CachedCheckpoint { signed, policy, made });
        }
        Ok(signed)
    }

    /// Returns the trust policy for the log `origin`: the log's key and a majority of the voters.
    fn trust_policy(&self, origin: &str) -> io::Result<TrustPolicy> {
        Ok(self.current_signers()?.to_policy(&cluster_name(&self.node), origin))
    }

    /// Returns the keys of the log and of the current voters.
    fn current_signers(&self) -> io::Result<Signers> {
        let signers = self.signers()?.select(self.node.voters());
        signers.ok_or_else(|| io::Error::other("not all nodes have announced their keys"))
    }

    /// Returns the public keys that the nodes have announced.
    fn signers(&self) -> io::Result<SignersRecord> {
        let record = signers::load_signers(self.node.state())?;
        let incarnation = self.node.identity().incarnation().map(u128::from);
        match incarnation == Some(record.incarnation) {
            true => Ok(record),
            false => Err(io::Error::other("the nodes have not announced their keys yet")),
        }
    }

    /// Signs the shard's tree, and collects cosignatures from all nodes that reply. Fails without a majority.
    /// Once a majority has signed, waits up to `patience` for the others.
    async fn create_checkpoint(
        &self,
        request: &SignRequest,
        patience: Duration,
    ) -> io::Result<SignedCheckpoint> {
        let node = &self.node;
        let (snapshot, shard) = shards::read(node, &request.object, request.shard)?;
        if shard.next_sequence < request.size {
            return Err(io::Error::other("the leader has fewer entries"));
        }
        let (size, root) = if request.is_exact {
            let size = request.size;
            let shard = shard.clone();
            (size, blocking(move || tree::open(&*snapshot, &shard, size).root()).await?)
        } else {
            drop(snapshot);
            (shard.next_sequence, shard.tree.root())
        };
        let checkpoint = Checkpoint { origin: origin(node, &shard), size, root };
        let text = checkpoint.text();
        let record = self.signers()?;
        let log = record.log.and_then(|public| self.keys.find_signing_key(public));
        let log =
            log.ok_or_else(|| io::Error::other("this node does not have the log's key yet"))?;
        let mut signatures = vec![log.sign(checkpoint.origin.clone(), &text)];
        let replies =
            self.compare_replicas(&request.object, &shard, (size, root), patience).await.same;
        // Read again, because a node may have announced its key meanwhile.
        let record = self.signers()?;
        for (id, cosigned) in replies {
            // A new node has not announced one yet.
            let Some(&public) = record.nodes.get(&id) else { continue };
            let Some(bytes) = cosigned.signature else { continue };
            let key =
                VerifierKey { name: cosigner_name(node, id), kind: KeyKind::Cosigner, public };
            let signature = Signature { name: key.name.clone(), bytes };
            if key.verify(&text, &signature) {
                signatures.push(signature);
            } else {
                tracing::warn!(node = id, "a node's signature is not by its announced key");
            }
        }
        if signatures.len() <= majority(node.voters().len()) {
            return Err(io::Error::other("too few nodes have signed"));
        }
        Ok(SignedCheckpoint { checkpoint, signatures })
    }

    /// Asks all voters to cosign the first `size` entries of their copies of a shard, and reports nodes that differ
    /// from the majority. `shard` is this node's current copy, and `root` is the root hash of its first `size` entries.
    async fn compare_replicas(
        &self,
        object: &ObjectRef,
        shard: &Shard,
        (size, root): (u64, Hash),
        patience: Duration,
    ) -> Comparison {
        // Read after the shard, so the entries are not newer.
        let since = self.node.state().position().index;
        let request = SignRequest { since, ..SignRequest::exact(object, shard.number, size) };
        let voters = self.node.voters();
        let needed = majority(voters.len());
        let mut replies: FuturesUnordered<_> =
            voters.into_iter().map(|id| self.call_cosign(id, &request)).collect();
        let mut deadline = Instant::now() + COSIGN_TIMEOUT;
        let mut same = Vec::new();
        let mut others = Vec::new();
        while let Ok(Some((id, reply))) = timeout_at(deadline, replies.next()).await {
            match reply {
                Ok(cosigned) if cosigned.root == Some(root) => same.push((id, cosigned)),
                Ok(cosigned) => others.push((id, cosigned.root)),
                Err(error) => tracing::debug!(node = id, %error, "a node has not signed"),
            }
            if same.len() >= needed {
                // A verifier may have outdated keys for some nodes, so wait briefly for the remaining cosignatures.
                deadline = deadline.min(Instant::now() + patience);
            }
        }
        let log = &shard.title;
        if others.len() >= needed {
            report_altered(log, "a majority of the nodes has different entries");
            // A log that the others lack may just have expired.
            let is_outvoted = others.iter().filter(|(_, root)| root.is_some()).count() >= needed;
            return Comparison { same, is_outvoted };
        }
        for (id, _) in others {
            metrics().audit_differences.inc();
            let message = match same.len() >= needed {
                true => "a node's audit log differs from that of the others",
                false => {
                    "a node's audit log differs from this one, and too few nodes respond to determine which is right"
                }
            };
            tracing::error!(node = id, log, "{message}");
        }
        Comparison { same, is_outvoted: false }
    }

    async fn call_cosign(&self, id: u64, request: &SignRequest) -> (u64, io::Result<CosignReply>) {
        if id == self.node.id() {
            return (id, self.cosign(request.clone()).await);
        }
        (id, self.node.call(id, calls::COSIGN, request).await.map_err(io::Error::from))
    }
}

/// Returns the size of a majority of `voters`.
fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns the [`Origin`] of a shard's log, as text.
fn origin(node: &Node, shard: &Shard) -> String {
    let incarnation = node.identity().incarnation();
    let incarnation = &incarnation.map_or_else(String::new, |incarnation| incarnation.to_string());
    Origin { cluster: &cluster_name(node), incarnation, title: &shard.title, shard: shard.number }
        .to_string()
}

fn cosigner_name(node: &Node, id: u64) -> String {
    Origin::node_name(&cluster_name(node), id)
}

/// Returns the cluster's name, with `-` in place of characters that are invalid in key names.
fn cluster_name(node: &Node) -> String {
    let is_plain = |one: char| one.is_ascii_alphanumeric() || "._-".contains(one);
    node.cluster().chars().map(|one| if is_plain(one) { one } else { '-' }).collect()
}

/// Logs and counts an alteration of this node's copy of a log.
fn report_altered(log: &str, error: impl fmt::Display) {
    metrics().audit_differences.inc();
    tracing::error!(log, %error, "an audit log on this node's disk was altered");
}

/// Calls [`report_altered`] and returns true if `error` is a [`Corruption`].
fn report_if_corrupt(log: &str, error: &io::Error) -> bool {
    Corruption::from_io(error).inspect(|corruption| report_altered(log, corruption)).is_some()
}
