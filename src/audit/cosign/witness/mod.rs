//! Has the ledger cosigned by outside witnesses: c2sp.org/tlog-witness.
//!
//! A witness cosigns a checkpoint only if it continues the last one. So even whoever has all nodes cannot replace what was
//! witnessed. The cosignatures become state ([`tallykeep_machine::audit::witnesses`]), and every node serves them. No write waits for this.
//!
//! Every node follows the ledger. The leader asks the witnesses at once, and a follower only if that has had no effect. So
//! it is enough that one node reaches a witness.

mod http;
mod protocol;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use tallykeep_machine::audit::ledger;
use tallykeep_machine::audit::witnesses::{self, WitnessedNote};
use tallykeep_machine::{Operation, Witnessed};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_query::audit::tree;
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::metrics::metrics;
use tallykeep_tlog::{Signature, SignedCheckpoint, VerifierKey};

pub use http::HttpWitness;
pub use protocol::{AddCheckpoint, Failure, WitnessClient};

use super::{Cosign, blocking, majority, shards};
use protocol::{Answer, read_answer};

/// How often a node compares the ledger with what the witnesses have cosigned.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a follower leaves it to the leader.
const FOLLOWER_DELAY: Duration = Duration::from_secs(5);
/// How long a witness may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause after failures. It doubles with each one, from [`POLL_INTERVAL`] on.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long to leave the witnesses alone if their cosignatures cannot be stored, for example on full disks.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A cosignature is renewed at this age, in ms. Its time shows that a ledger which rests is still the newest.
const RENEWAL_MS: u64 = 60 * 60 * 1000;
/// How long a bundle or a receipt of the ledger waits for the witnesses.
const PROOF_TIMEOUT: Duration = Duration::from_secs(3);

/// An outside witness.
pub struct Witness {
    key: VerifierKey,
    client: Box<dyn WitnessClient>,
    status: Mutex<Status>,
}

/// What this process knows of a witness.
#[derive(Default)]
struct Status {
    /// Whether it has answered the last request. At the start it has not, so that a node asks once: the state may be from
    /// a disk that has gone back in time, and not show that anything is missing.
    is_confirmed: bool,
    /// Why the last request has failed, if it has.
    failure: Option<Failure>,
    /// After a failure: how long to pause, and until when.
    backoff: Option<(Duration, Instant)>,
    /// Since when it has had to be asked, and the ledger's size then.
    due: Option<(Instant, u64)>,
}

impl Witness {
    /// The witness with this key of the kind [`tallykeep_tlog::KeyKind::Cosigner`].
    pub fn new(key: VerifierKey, client: impl WitnessClient + 'static) -> Self {
        Self { key, client: Box::new(client), status: Mutex::default() }
    }

    pub(super) fn key(&self) -> &VerifierKey {
        &self.key
    }

    fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For how long the witness has had to be asked, if it has to. `last` is its note in the state, `size` the ledger's,
    /// and `now_ms` the cluster's time.
    fn due_for(&self, last: Option<&WitnessedNote>, size: u64, now_ms: u64) -> Option<Duration> {
        let fresh = last.filter(|last| last.at_ms.abs_diff(now_ms) < RENEWAL_MS);
        let covers = |size| fresh.is_some_and(|last| last.size >= size);
        let mut status = self.status();
        // A busy ledger is always ahead. What counts is how long its oldest event has waited.
        let due = status.due.filter(|(_, size)| !covers(*size));
        status.due = due.or_else(|| (!covers(size)).then(|| (Instant::now(), size)));
        status.due.map(|(since, _)| since.elapsed())
    }

    /// Notes how a request has ended.
    fn ended(&self, failure: Option<&Failure>) {
        let (witness, mut status) = (&self.key.name, self.status());
        let outcome = failure.map_or("cosigned", Failure::outcome);
        metrics().witness_requests.with_label_values(&[witness, outcome]).inc();
        status.is_confirmed = failure.is_none();
        status.failure = failure.cloned();
        status.backoff = failure.map(|_| {
            let pause = status.backoff.map_or(POLL_INTERVAL, |(last, _)| BACKOFF_MAX.min(last * 2));
            (pause, Instant::now() + pause)
        });
        match failure {
            None => {}
            Some(Failure::Silent(why)) => tracing::warn!(witness, why, "a witness does not answer"),
            Some(Failure::Refused(why)) => {
                tracing::warn!(witness, why, "a witness refuses to cosign")
            }
            Some(Failure::Conflict(why)) => tracing::error!(
                witness,
                why,
                "the ledger is inconsistent with a checkpoint that a witness has cosigned: it was rolled \
                 back or rewritten"
            ),
        }
    }
}

/// Follows the ledger. Runs for ever.
pub(super) async fn run(cosign: Cosign) {
    let started = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        if let Err(error) = round(&cosign, started).await {
            tracing::debug!(%error, "the ledger is not witnessed yet");
        }
    }
}

/// Sends one checkpoint to all witnesses that lack it, if one of them is due. It is the same for all, because a trust policy
/// counts the cosignatures of one checkpoint.
async fn round(cosign: &Cosign, started: Instant) -> io::Result<()> {
    let (node, proposer) = (cosign.node(), &cosign.inner.proposer);
    let Some(incarnation) = node.identity().incarnation().map(u128::from) else { return Ok(()) };
    // Before the ledger, so that no note is ahead of it.
    let notes = witnesses::notes(node.state(), incarnation)?;
    let ledger_size = || {
        shards::read(node, &ledger::object(), ledger::NUMBER)
            .map(|(_, ledger)| ledger.next_sequence)
    };
    let size = ledger_size()?;
    let delay = match node.leadership() {
        Leadership::Local { .. } => Duration::ZERO,
        _ => FOLLOWER_DELAY,
    };
    let (mut asked, mut is_due) = (Vec::new(), false);
    for witness in &cosign.inner.witnesses {
        let last = notes.get(&witness.key.name);
        let lag = witness.due_for(last, size, node.now_ms());
        let status = witness.status();
        let waited = lag.max((!status.is_confirmed).then(|| started.elapsed()));
        if let Some(waited) = waited
            && status.backoff.is_none_or(|(_, until)| until <= Instant::now())
        {
            is_due |= waited >= delay;
            asked.push((witness, last.map_or(0, |last| last.size)));
        }
    }
    if !is_due {
        return Ok(());
    }
    // An auditor takes the time of a cosignature for that until which the ledger is complete. After an outage, heads
    // would otherwise be missing that are much older.
    cosign.record_pending().await.map_err(io::Error::other)?;
    let signed = cosign.signed(&ledger::object(), ledger::NUMBER, ledger_size()?).await;
    let signed = signed.map_err(io::Error::other)?;
    let answers = asked.iter().map(|(witness, old)| ask(node, witness, *old, &signed));
    let mut notes = BTreeMap::new();
    for ((witness, _), answer) in asked.iter().zip(join_all(answers).await) {
        match answer {
            Ok(Ok(signature)) => {
                witness.ended(None);
                let mut note = signed.clone();
                note.signatures.push(signature);
                notes.insert(witness.key.name.clone(), note.to_text());
            }
            Ok(Err(failure)) => witness.ended(Some(&failure)),
            Err(error) => tracing::debug!(%error, "retrying a witness"),
        }
    }
    if !notes.is_empty() {
        let witnessed = Witnessed { incarnation, size: signed.checkpoint.size, notes };
        if let Err(error) = proposer.execute(None, Operation::Witnessed(witnessed)).await {
            tracing::warn!(%error, "cannot store the witnesses' cosignatures yet");
            sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(())
}

/// Asks a witness to cosign, of which `old` is believed to be the last size.
///
/// # Errors
/// What says nothing about the witness: this node cannot read the ledger, or another node has overtaken it.
async fn ask(
    node: &Node,
    witness: &Witness,
    mut old: u64,
    signed: &SignedCheckpoint,
) -> io::Result<std::result::Result<Signature, Failure>> {
    let (object, size) = (ledger::object(), signed.checkpoint.size);
    // The second attempt has the size that the witness has told.
    for _ in 0..2 {
        // The checkpoint is the leader's, which may be ahead of this node.
        let read = shards::read_with(node, &object, ledger::NUMBER, size, None);
        let (snapshot, shard) = timeout(ANSWER_TIMEOUT, read).await??;
        let proof = blocking(move || tree::tree(&*snapshot, &shard, size).consistency(old)).await?;
        let request = AddCheckpoint { old, proof, signed: signed.clone() };
        let answer = timeout(ANSWER_TIMEOUT, witness.client.add_checkpoint(request)).await;
        let answer = match answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok((status, body)) => read_answer(&witness.key, (old, signed), (status, &body)),
            Err(error) => Err(Failure::Silent(error.to_string())),
        };
        old = match answer {
            Ok(Answer::Cosigned(signature)) => return Ok(Ok(signature)),
            Ok(Answer::HasSize(known)) => known,
            Err(failure) => return Ok(Err(failure)),
        };
        if old > size {
            // Linearizable, and after the answer: it has all that any node can have sent to the witness.
            let snapshot = node.reads().snapshot().await.map_err(io::Error::other)?;
            let events = tree::shard(&*snapshot, &object)?.map_or(0, |shard| shard.next_sequence);
            if old <= events {
                break;
            }
            let why = format!("it has cosigned {old} events, and the ledger has {events}");
            return Ok(Err(Failure::Conflict(why)));
        }
    }
    Err(io::Error::other("another node has sent a checkpoint in the meantime"))
}

impl Cosign {
    /// For each witness: its name, how long the ledger has waited for it, and why this node's last request has failed.
    pub fn witness_reports(&self) -> Vec<(String, Duration, Option<Failure>)> {
        let report = |witness: &Witness| {
            let status = witness.status();
            let lag = status.due.map(|(since, _)| since.elapsed()).unwrap_or_default();
            (witness.key.name.clone(), lag, status.failure.clone())
        };
        self.inner.witnesses.iter().map(report).collect()
    }

    /// The ledger's last checkpoint that a majority of this node's witnesses have cosigned. If the state has none, the
    /// last that any witness has cosigned. `None` if no witness has.
    ///
    /// # Errors
    /// A 503 if there is no leader.
    pub async fn last_witnessed(&self) -> Result<Option<SignedCheckpoint>> {
        let witnesses = &self.inner.witnesses;
        let has_quorum = |note: &&SignedCheckpoint| {
            let text = note.checkpoint.text();
            let has_signed = |witness: &&Witness| {
                note.signatures.iter().any(|signature| witness.key.has_signed(&text, signature))
            };
            witnesses.iter().filter(has_signed).count() >= majority(witnesses.len())
        };
        self.node().reads().barrier(tallykeep_runtime::deadline::current()).await?;
        let notes = self.witnessed()?;
        Ok(notes.iter().find(has_quorum).or(notes.first()).cloned())
    }

    /// Adds the cosignatures that witnesses have made of this very checkpoint.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn with_cosignatures(&self, mut signed: SignedCheckpoint) -> Result<SignedCheckpoint> {
        let mut notes = self.witnessed()?.into_iter();
        if let Some(note) = notes.find(|note| note.checkpoint == signed.checkpoint) {
            merge(&mut signed, note);
        }
        Ok(signed)
    }

    /// A checkpoint of the ledger with at least `size` events, witnessed if possible, and the earlier ones that witnesses
    /// have cosigned last. Waits up to [`PROOF_TIMEOUT`] for this node's witnesses, unless their last request has failed.
    ///
    /// # Errors
    /// A 503 if too few nodes have signed in time.
    pub(super) async fn ledger_checkpoints(
        &self,
        size: u64,
    ) -> Result<(SignedCheckpoint, Vec<SignedCheckpoint>)> {
        let signed = self.signed(&ledger::object(), ledger::NUMBER, size).await?;
        let mut progress = self.node().progress();
        let is_awaited = |witness: &Witness, notes: &BTreeMap<String, WitnessedNote>| {
            witness.status().backoff.is_none()
                && notes.get(&witness.key.name).is_none_or(|last| last.size < size)
        };
        let cosigned = async {
            while let Ok(notes) = self.notes()
                && self.inner.witnesses.iter().any(|witness| is_awaited(witness, &notes))
                && progress.changed().await.is_ok()
            {}
        };
        let _ = timeout(PROOF_TIMEOUT, cosigned).await;
        let mut witnessed = self.witnessed()?;
        let is_covered = witnessed.first().is_some_and(|last| last.checkpoint.size >= size);
        Ok((if is_covered { witnessed.remove(0) } else { signed }, witnessed))
    }

    /// The checkpoints that witnesses have cosigned last, newest first, each once and with all its cosignatures.
    fn witnessed(&self) -> Result<Vec<SignedCheckpoint>> {
        let mut all = Vec::<SignedCheckpoint>::new();
        for WitnessedNote { note, .. } in self.notes()?.values() {
            let note = SignedCheckpoint::parse(note);
            let note = note.ok_or_else(|| Error::internal("a witness's note is malformed"))?;
            match all.iter_mut().find(|known| known.checkpoint == note.checkpoint) {
                Some(known) => merge(known, note),
                None => all.push(note),
            }
        }
        all.sort_by_key(|note| Reverse(note.checkpoint.size));
        Ok(all)
    }

    fn notes(&self) -> Result<BTreeMap<String, WitnessedNote>> {
        let node = self.node();
        let Some(incarnation) = node.identity().incarnation() else { return Ok(BTreeMap::new()) };
        witnesses::notes(node.state(), incarnation.into()).map_err(Error::unreadable)
    }
}

/// Adds the signatures of another note of the same checkpoint. Verifiers refuse two by one key.
fn merge(note: &mut SignedCheckpoint, other: SignedCheckpoint) {
    for signature in other.signatures {
        if note.signatures.iter().all(|known| known.name != signature.name) {
            note.signatures.push(signature);
        }
    }
}
