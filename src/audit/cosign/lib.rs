//! Signs the trees of audit shards, so that an auditor can verify them.
//!
//! ```text
//! a client ── /proof ──► any node ── HEAD ──► the leader ── COSIGN ──► all nodes
//! ```
//!
//! The leader signs the size and the root of a shard's tree with the key of the log, and asks all nodes to cosign them.
//! Each node signs only a root that it has computed from its own state. So a checkpoint with the signatures of a majority
//! proves what a majority has on its disks, and it cannot be made by whoever controls one node.
//!
//! - All requests that wait for the same shard share one checkpoint.
//! - A node never signs two checkpoints of a shard that contradict each other, also after a restart: before a signature
//!   leaves the node, the size and the root are on its disk, and the next tree must begin with that one.
//! - Each read compares an entry with its checksum. Once a day, each node compares all of them with their tree, and has
//!   each log signed that has grown (`scrub.rs`).
//! - The ledger gets the head of each log that has changed (`heads.rs`). Bundles end at such a head, and a receipt is for
//!   the first one that has its entry, if there is one yet.
//! - When an entry was redacted, each node erases its text from its files (`erase.rs`).
//! - Outside witnesses cosign the ledger (`witness/`).
//! - A node whose tree differs from that of the majority is reported in the logs and as a health finding, and proves nothing.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod bounds;
mod bundle;
pub mod calls;
mod cosigner;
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
use tallykeep_query::audit::tree::{self, Found};
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::deadline;
use tallykeep_runtime::essential::Tasks;
use tallykeep_runtime::metrics::metrics;
use tallykeep_tlog::{
    Checkpoint, Hash, KeyKind, NO_SALT, Origin, Proof, SignedCheckpoint, TrustPolicy, VerifierKey,
};

pub use bundle::Bundle;
use cosigner::{Cosigned, Cosigner, Wanted};
use keys::Keys;
use shards::PerShard;
pub use witness::{AddCheckpoint, Failure as WitnessFailure, HttpWitness, Witness, WitnessClient};

/// How long the leader waits for the other nodes' signatures.
const COSIGN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it waits for the last ones once a majority has signed.
const ALL_TIMEOUT: Duration = Duration::from_millis(50);
/// An older checkpoint is signed again. The time of its cosignatures shows that the log had not grown until then.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(10 * 60);
/// How long to wait after a failure before the leader is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A checkpoint, and whose signatures it needed when it was made.
#[derive(Clone)]
struct Newest {
    signed: SignedCheckpoint,
    policy: TrustPolicy,
    made: Instant,
}

/// What the nodes say about this node's copy of a shard.
struct Compared {
    /// The answers of those that have the same entries.
    same: Vec<(u64, Cosigned)>,
    /// Whether a majority has other entries in their place.
    is_outvoted: bool,
}

/// Proves what audit shards contain. Clones share it.
#[derive(Clone)]
pub struct Cosign {
    inner: Arc<Inner>,
}

struct Inner {
    node: Node,
    proposer: Proposer,
    keys: Arc<Keys>,
    cosigner: Cosigner,
    /// The newest signed checkpoint of each shard.
    newest: PerShard<Option<Newest>>,
    /// The outside witnesses in this node's file.
    witnesses: Vec<Witness>,
    /// How many differences had been counted when the last complete scrub began. It has counted again any that remain.
    resolved_differences: AtomicU64,
}

impl Cosign {
    /// Loads this node's keys, or makes them, and announces them to the cluster. While this node leads, the ledger gets
    /// the head of a log `interval_ms` after it has changed. `witnesses` are asked to cosign the ledger.
    ///
    /// # Errors
    /// If they cannot be read or stored.
    pub async fn start(
        node: &Node,
        proposer: Proposer,
        interval_ms: u64,
        witnesses: Vec<Witness>,
        tasks: &mut Tasks,
    ) -> io::Result<Self> {
        let keys = Arc::new(Keys::open(node).await?);
        tasks.spawn("erasure of redacted entries", erase::run(node.clone()));
        tasks.spawn("signing keys", keys::announce(node.clone(), proposer.clone(), keys.clone()));
        let cosigner = Cosigner::new(node.clone(), keys.clone());
        let inner = Inner {
            node: node.clone(),
            proposer,
            keys,
            cosigner,
            newest: PerShard::default(),
            witnesses,
            resolved_differences: AtomicU64::new(0),
        };
        let cosign = Self { inner: Arc::new(inner) };
        tasks.spawn("verification of the audit log", scrub::run(cosign.clone()));
        tasks.spawn("heads of the audit logs", heads::run(cosign.clone(), interval_ms));
        if !cosign.inner.witnesses.is_empty() {
            tasks.spawn("outside witnesses", witness::run(cosign.clone()));
        }
        Ok(cosign)
    }

    /// The node that this is for.
    pub fn node(&self) -> &Node {
        &self.inner.node
    }

    /// How often this node has found an altered audit log since its last complete scrub began.
    pub fn unresolved_differences(&self) -> u64 {
        let resolved = self.inner.resolved_differences.load(Ordering::Relaxed);
        metrics().audit_differences.get().saturating_sub(resolved)
    }

    /// Whether all voters have announced their keys. No log can be signed before that.
    pub fn has_all_keys(&self) -> bool {
        self.inner.policy("").is_ok()
    }

    /// Remembers the trees of all audit logs on this node, before a snapshot replaces them. Raft trusts the sender. Without
    /// this, one lying node could make another one sign a changed log that nobody had signed yet, and so have a majority.
    pub fn remember_logs(&self) -> BoxFuture<'static, io::Result<()>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            // All objects, because commands can move the alarms by which logs are listed elsewhere.
            let mut from = Some(Vec::new());
            while let Some(first) = from {
                let snapshot = inner.node.state().without_cells();
                let logs;
                (logs, from) = blocking(move || shards::page(&*snapshot, &first)).await?;
                // Together, they share an fsync.
                try_join_all(logs.iter().map(|object| inner.cosigner.remember(object))).await?;
            }
            Ok(())
        })
    }

    /// The name of a shard's log. See [`Origin`].
    pub fn origin(&self, shard: &Shard) -> String {
        origin(self.node(), shard)
    }

    /// Proves that the log has an entry. Everything that the proof needs is in it, except for the keys.
    ///
    /// # Errors
    /// A 503 if too few nodes have signed in time, or the entry was redacted or has expired meanwhile. `Internal`
    /// if this node's tree differs from theirs.
    pub async fn prove(&self, found: Found) -> Result<Proof> {
        let Found { object, shard, sequence, salt, .. } = found;
        let head = head::first_with(self.node().state(), shard.number, sequence + 1);
        let signed = match head.map_err(Error::unreadable)? {
            Some(head) => self.signed_at(&object, shard.number, head.size).await?,
            None if shard.number == ledger::NUMBER => {
                self.ledger_checkpoints(sequence + 1).await?.0
            }
            None => self.signed(&object, shard.number, sequence + 1).await?,
        };
        let ledger = if salt == NO_SALT { Some(self.signed_ledger().await?) } else { None };
        // The leader may be ahead of this node.
        let size = signed.checkpoint.size;
        let current = shards::read_with(self.node(), &object, shard.number, size, None);
        let current = timeout_at(deadline::current(), current).await;
        let current =
            current.map_err(|_| Error::unavailable("this node did not catch up in time"))?;
        let (snapshot, current) = current.map_err(Error::unreadable)?;
        let read = blocking(move || {
            tree::receipt(&*snapshot, &current, sequence, signed, |event| {
                // Without the ledger, the entry was redacted after it was found.
                ledger.map(|ledger| ledger.prove(event)).transpose()
            })
        });
        match read.await {
            Ok(Some(proof)) => Ok(proof),
            Ok(None) => Err(Error::unavailable("the entry was removed in the meantime")),
            Err(error) if report_if_corrupt(&shard.title, &error) => {
                Err(Error::internal(error.to_string()))
            }
            Err(error) => Err(Error::unreadable(error)),
        }
    }

    /// The receipt of the ledger's event with this index.
    ///
    /// # Errors
    /// As [`Self::prove`].
    pub async fn prove_event(&self, event: u64) -> Result<Proof> {
        let ledger = self.signed_ledger().await?;
        blocking(move || ledger.prove(event)).await.map_err(Error::unreadable)
    }

    /// The newest checkpoint of a shard, with at least `size` entries, signed by the log and by a majority of the nodes.
    ///
    /// # Errors
    /// A 503 if too few nodes have signed in time.
    pub async fn signed(
        &self,
        object: &ObjectRef,
        shard: u64,
        size: u64,
    ) -> Result<SignedCheckpoint> {
        let wanted = Wanted { object: object.clone(), shard, size, is_exact: false, since: None };
        in_time(|| Box::pin(self.inner.head(&wanted, true))).await
    }

    /// The same for a head that the ledger has, with exactly `size` entries.
    async fn signed_at(
        &self,
        object: &ObjectRef,
        shard: u64,
        size: u64,
    ) -> Result<SignedCheckpoint> {
        let wanted = Wanted { object: object.clone(), shard, size, is_exact: true, since: None };
        in_time(|| Box::pin(self.inner.head(&wanted, true))).await
    }

    /// Whose signatures make a checkpoint of this shard valid. For the ledger, that includes this node's witnesses.
    ///
    /// # Errors
    /// A 503 if not all nodes have announced their keys in time.
    pub async fn policy(&self, shard: &Shard) -> Result<TrustPolicy> {
        let origin = origin(&self.inner.node, shard);
        let policy = in_time(|| Box::pin(ready(self.inner.policy(&origin)))).await?;
        let witnesses = self.inner.witnesses.iter().map(|witness| witness.key().clone());
        Ok(match shard.number {
            ledger::NUMBER => policy.with_witnesses(witnesses.collect()),
            _ => policy,
        })
    }
}

/// Tries until it succeeds, or until the request's deadline.
async fn in_time<'a, T>(attempt: impl Fn() -> BoxFuture<'a, io::Result<T>>) -> Result<T> {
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
    /// The newest signed checkpoint, from the leader if this node `may_ask` it.
    async fn head(&self, wanted: &Wanted, may_ask: bool) -> io::Result<SignedCheckpoint> {
        let newest = self.newest.of(wanted.shard);
        // Whoever waits here gets the checkpoint of the one before, if it has his entry.
        let mut newest = newest.lock().await;
        if let Some(Newest { signed, policy, made }) = &*newest
            && made.elapsed() < CHECKPOINT_AGE_MAX
            && (signed.checkpoint.size == wanted.size
                || (signed.checkpoint.size > wanted.size && !wanted.is_exact))
            // Otherwise nodes were replaced since, and too few of the current ones may have signed it.
            && self.policy(&signed.checkpoint.origin).is_ok_and(|current| current == *policy)
        {
            return Ok(signed.clone());
        }
        let signed = match self.node.leadership() {
            Leadership::Local { .. } => self.make(wanted).await?,
            Leadership::Remote(leader) if may_ask => {
                let signed =
                    SignedCheckpoint::parse(&self.node.call(leader, calls::HEAD, wanted).await?);
                signed.ok_or_else(|| io::Error::other("the leader's checkpoint is malformed"))?
            }
            _ => return Err(io::Error::other("there is no leader")),
        };
        let size = signed.checkpoint.size;
        if newest.as_ref().is_none_or(|newest| newest.signed.checkpoint.size <= size) {
            let policy = self.policy(&signed.checkpoint.origin).ok();
            *newest = policy.map(|policy| Newest {
                signed: signed.clone(),
                policy,
                made: Instant::now(),
            });
        }
        Ok(signed)
    }

    /// Whose signatures make a checkpoint of the log with this name valid.
    fn policy(&self, origin: &str) -> io::Result<TrustPolicy> {
        let (node, record) = (&self.node, self.signers()?);
        let key = |id| Some(cosigner_key(node, id, *record.nodes.get(&id)?));
        let nodes = node.voters().into_iter().map(key).collect::<Option<Vec<_>>>();
        let (Some(log), Some(nodes)) = (record.log, nodes) else {
            return Err(io::Error::other("not all nodes have announced their keys"));
        };
        let log = VerifierKey { name: origin.to_owned(), kind: KeyKind::Log, public: log };
        Ok(TrustPolicy::majority(log, nodes))
    }

    /// The public keys that the nodes have announced.
    fn signers(&self) -> io::Result<SignersRecord> {
        let record = signers::signers(self.node.state())?;
        let incarnation = self.node.identity().incarnation().map(u128::from);
        match incarnation == Some(record.incarnation) {
            true => Ok(record),
            false => Err(io::Error::other("the nodes have not announced their keys yet")),
        }
    }

    /// Signs the shard's tree, and collects the signatures of all nodes that answer, at least those of a majority.
    async fn make(&self, wanted: &Wanted) -> io::Result<SignedCheckpoint> {
        let node = &self.node;
        let (snapshot, shard) = shards::read(node, &wanted.object, wanted.shard)?;
        if shard.next_sequence < wanted.size {
            return Err(io::Error::other("the leader has fewer entries"));
        }
        let (size, root) = if wanted.is_exact {
            let (size, shard) = (wanted.size, shard.clone());
            (size, blocking(move || tree::tree(&*snapshot, &shard, size).root()).await?)
        } else {
            drop(snapshot);
            (shard.next_sequence, shard.tree.root())
        };
        let checkpoint = Checkpoint { origin: origin(node, &shard), size, root };
        let text = checkpoint.text();
        let record = self.signers()?;
        let log = record.log.and_then(|public| self.keys.of_log(public));
        let log =
            log.ok_or_else(|| io::Error::other("this node does not have the log's key yet"))?;
        let mut signatures = vec![log.sign(checkpoint.origin.clone(), &text)];
        let answers = self.compare(&wanted.object, &shard, (size, root)).await.same;
        // Read again, because a node may have announced its key meanwhile.
        let record = self.signers()?;
        for (id, cosigned) in answers {
            // A new node has not announced one yet.
            let Some(key) = record.nodes.get(&id) else { continue };
            let Some(signature) = cosigned.signature(cosigner_name(node, id)) else { continue };
            if cosigner_key(node, id, *key).has_signed(&text, &signature) {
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

    /// Asks all nodes to sign the first `size` entries of their copies of a shard. Reports whoever differs from the
    /// majority. `shard` is this node's current one, and `root` is that of its first `size` entries.
    async fn compare(
        &self,
        object: &ObjectRef,
        shard: &Shard,
        (size, root): (u64, Hash),
    ) -> Compared {
        // Read after the shard, so the entries are not newer.
        let since = self.node.state().marks().index;
        let wanted =
            Wanted { object: object.clone(), shard: shard.number, size, is_exact: true, since };
        let voters = self.node.voters();
        let needed = majority(voters.len());
        let mut answers: FuturesUnordered<_> =
            voters.into_iter().map(|id| self.ask(id, &wanted)).collect();
        let mut deadline = Instant::now() + COSIGN_TIMEOUT;
        let (mut same, mut others) = (Vec::new(), Vec::new());
        while let Ok(Some((id, answer))) = timeout_at(deadline, answers.next()).await {
            match answer {
                Ok(cosigned) if cosigned.root == Some(root) => same.push((id, cosigned)),
                Ok(cosigned) => others.push((id, cosigned.root)),
                Err(error) => tracing::debug!(node = id, %error, "a node has not signed"),
            }
            if same.len() >= needed {
                // Somebody may know older keys of some nodes, so the others' signatures are worth a moment.
                deadline = deadline.min(Instant::now() + ALL_TIMEOUT);
            }
        }
        let log = &shard.title;
        if others.len() >= needed {
            report(log, "a majority of the nodes has different entries");
            // A log that the others lack may just have expired.
            let is_outvoted = others.iter().filter(|(_, root)| root.is_some()).count() >= needed;
            return Compared { same, is_outvoted };
        }
        for (id, _) in others {
            metrics().audit_differences.inc();
            if same.len() >= needed {
                tracing::error!(
                    node = id,
                    log,
                    "a node's audit log differs from that of the others"
                );
            } else {
                tracing::error!(
                    node = id,
                    log,
                    "a node's audit log differs from this one, and too few nodes answer to tell which is right"
                );
            }
        }
        Compared { same, is_outvoted: false }
    }

    async fn ask(&self, id: u64, wanted: &Wanted) -> (u64, io::Result<Cosigned>) {
        if id == self.node.id() {
            return (id, self.cosigner.cosign(wanted.clone()).await);
        }
        (id, self.node.call(id, calls::COSIGN, wanted).await.map_err(io::Error::from))
    }
}

/// How many of the voters are a majority.
fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The name of a shard's log. See [`Origin`].
fn origin(node: &Node, shard: &Shard) -> String {
    let incarnation = node.identity().incarnation();
    let incarnation = &incarnation.map_or_else(String::new, |incarnation| incarnation.to_string());
    Origin { cluster: &cluster_name(node), incarnation, title: &shard.title, shard: shard.number }
        .to_string()
}

fn cosigner_name(node: &Node, id: u64) -> String {
    Origin::node(&cluster_name(node), id)
}

fn cosigner_key(node: &Node, id: u64, public: [u8; 32]) -> VerifierKey {
    VerifierKey { name: cosigner_name(node, id), kind: KeyKind::Cosigner, public }
}

/// The cluster's name, with the characters that names of keys may have.
fn cluster_name(node: &Node) -> String {
    let is_plain = |one: char| one.is_ascii_alphanumeric() || "._-".contains(one);
    node.cluster().chars().map(|one| if is_plain(one) { one } else { '-' }).collect()
}

/// Reports that this node's copy of a log is not the one that was logged.
fn report(log: &str, error: impl fmt::Display) {
    metrics().audit_differences.inc();
    tracing::error!(log, %error, "an audit log on this node's disk was altered");
}

/// Calls [`report`] if `error` is a [`Corruption`], and returns whether it is one.
fn report_if_corrupt(log: &str, error: &io::Error) -> bool {
    Corruption::of(error).inspect(|corruption| report(log, corruption)).is_some()
}
