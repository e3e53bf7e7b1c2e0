//! Simulated auditors, which are clients that test the audit log. They log entries with unique texts ("secrets") and
//! redact some of them. They also request receipts, signed checkpoints and export bundles, and verify each response.
//!
//! Invariants:
//!
//! - Every signed response is valid under the cluster's trust policy, which lists the keys that must sign.
//! - After the last fault, the nodes sign checkpoints and the witness cosigns them within a bounded time.
//! - After the last fault, all redacted text is erased within a bounded time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use tallykeep_custody::{Custodian, SignRequest};
use tallykeep_machine::audit::archive::ArchiveRecord;
use tallykeep_machine::audit::ledger;
use tallykeep_machine::format::BLOCK_ENTRIES;
use tallykeep_machine::{
    Field, IdempotencyKey, IndexedFields, Namespace, NewEntry, ObjectRef, Operation, Outcome,
    Redact, RedactStatus, Shard, ShardRef,
};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_query::Scope;
use tallykeep_query::audit::tree::{self, LocatedEntry};
use tallykeep_tlog::{Entry, Proof, ReceiptPayload, SignedCheckpoint, TrustPolicy};

use crate::clients::{classify_error, internal_error};
use crate::environment::host::{Host, Process};
use crate::environment::witness;
use crate::environment::world::{World, lock};
use crate::invariants::liveness::RECOVERY_TIMEOUT;
use crate::invariants::{erased, trees};

pub const AUDITORS: u64 = 2;
pub const VERIFIES: &str = "every signed response verifies under the trust policy";
pub const SIGNING_FINISHES: &str = "signing finishes";
pub const WITNESSING_FINISHES: &str = "witnessing finishes";
pub const ERASURE_FINISHES: &str = "erasure finishes";

/// The longest time between two requests of an auditor.
const THINK_MS_MAX: u64 = 600;
/// The time allowed for erasing redacted text from all disks. It is long because the files of an interrupted snapshot
/// transfer may contain the text, and a node keeps those files for up to two minutes.
const ERASURE_MAX: Duration = Duration::from_secs(150);
/// The time allowed for the witness to cosign. It must exceed 30 s, because a node may wait that long before it retries
/// a failed request to the witness.
const WITNESSING_MAX: Duration = Duration::from_secs(45);
/// How long an auditor waits after redacting an entry before it resends the request that logged the entry. The delay
/// lets the nodes erase the text first, so that they must erase it a second time.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The secrets that the auditors have logged and redacted.
#[derive(Default)]
pub struct Secrets {
    sent: u64,
    logged: Vec<Secret>,
    redacted: BTreeMap<Secret, Redaction>,
}

/// An acknowledged redaction. Later redactions compare as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Redaction {
    /// The sequence number of this redaction's erasure. An erasure removes redacted text from the nodes' disks.
    erasure: u64,
    /// The index of this redaction in the ledger, which is the cluster's own log of events.
    event: u64,
}

/// An acknowledged audit entry. Its text is unique, so that the disks can be searched for it after a redaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Secret {
    number: u64,
    id: Uuid,
    is_named: bool,
}

impl Secret {
    /// Returns the unique text that the entry contains.
    pub fn text(self) -> String {
        text(self.number)
    }
}

fn text(number: u64) -> String {
    format!("<secret {number}>")
}

/// A request of an auditor.
#[derive(Clone, Copy, Debug)]
pub enum AuditRequest {
    /// Logs a secret, either in the daily audit log or in a named audit log.
    Log {
        is_named: bool,
    },
    Receipt(Secret),
    /// Requests a checkpoint of the log that contains the secret, or of the ledger if `None`.
    Checkpoint(Option<Secret>),
    /// Exports the log that contains the secret, or the ledger if `None`. If the `bool` is true, the export omits the
    /// entries before the secret.
    Bundle(Option<(Secret, bool)>),
    /// Queries whether the witness has cosigned a ledger checkpoint that covers at least this many events.
    Witnessed(u64),
    Redact(Secret),
    /// Logs a secret, redacts it, retries the same log request, and redacts it again.
    RedactRetried {
        is_named: bool,
    },
    /// Queries which nodes still store a redacted secret.
    Pending(Secret),
}

/// Sends requests until `stop` is set.
pub async fn run(world: Arc<World>, hosts: Arc<Vec<Host>>, mut rng: StdRng, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(rng.random_range(0..=THINK_MS_MAX))).await;
        let host = hosts.iter().filter(|host| host.is_enlisted()).choose(&mut rng);
        let request = choose(&lock(&world.secrets), &mut rng);
        if let (Some(host), Some(request)) = (host, request) {
            send_audit_request(&world, &hosts, host, request).await;
        }
    }
}

fn choose(secrets: &Secrets, rng: &mut StdRng) -> Option<AuditRequest> {
    let random = secrets.logged.choose(rng).copied();
    let last = secrets.logged.last().copied();
    Some(match rng.random_range(0..100) {
        0..30 => AuditRequest::Log { is_named: rng.random() },
        30..40 => AuditRequest::Receipt(random?),
        40..52 => AuditRequest::Receipt(last?),
        52..58 => AuditRequest::Checkpoint(random),
        58..66 => AuditRequest::Checkpoint(None),
        66..69 => AuditRequest::Redact(random?),
        69..72 => AuditRequest::Redact(last?),
        72..78 => AuditRequest::Bundle(Some((random?, rng.random()))),
        78..80 => AuditRequest::Bundle(None),
        80..82 => AuditRequest::RedactRetried { is_named: rng.random() },
        _ => AuditRequest::Pending(
            *secrets.redacted.iter().max_by_key(|(_, redaction)| **redaction)?.0,
        ),
    })
}

/// Sends one request to one host, and verifies the response. Returns false if the request failed, or if the response
/// shows that an erasure or a witness signature is still pending.
pub async fn send_audit_request(
    world: &World,
    hosts: &[Host],
    host: &Host,
    request: AuditRequest,
) -> bool {
    let Some(process) = host.process() else { return false };
    let custodian = process.custodian.as_ref().expect("the plan has evidence");
    let auditor = Auditor { world, hosts, process: &process, custodian };
    let result = tokio::select! {
        biased;
        () = process.lifecycle.wait_for_end() => return false,
        result = auditor.execute(request) => match result {
            // The entry has moved to the archive, so a retry would not find it either. Treat the request as complete.
            Err(error) if error.code == Code::UnknownEntry => Ok(true),
            result => result.map_err(|error| classify_error(world, &error)),
        },
    };
    world.record_event(format_args!("auditor at node {}: {request:?} {result:?}", host.id));
    result == Ok(true)
}

/// Checks that signing, witnessing and erasure all finish in time. Call this after the last fault.
///
/// # Errors
/// Returns the violated invariant and an explanation if a step times out.
pub async fn finish(world: &World, hosts: &[Host]) -> Result<(), (&'static str, String)> {
    let poll_until_done = async |host: &Host, request, invariant, deadline: Instant| {
        while !send_audit_request(world, hosts, host, request).await {
            if Instant::now() > deadline {
                return Err((
                    invariant,
                    format!("node {}: {request:?} is not done in time", host.id),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let members: Vec<&Host> = hosts.iter().filter(|host| host.is_enlisted()).collect();
    let started_at = Instant::now();
    let last = lock(&world.secrets).logged.last().copied();
    for host in &members {
        for request in
            last.map(AuditRequest::Receipt).into_iter().chain([AuditRequest::Checkpoint(None)])
        {
            poll_until_done(host, request, SIGNING_FINISHES, started_at + RECOVERY_TIMEOUT).await?;
        }
    }
    let events = lock(&world.trees).size(ledger::NUMBER);
    for host in &members {
        poll_until_done(
            host,
            AuditRequest::Witnessed(events),
            WITNESSING_FINISHES,
            started_at + WITNESSING_MAX,
        )
        .await?;
    }
    let redacted = lock(&world.secrets).redacted.clone();
    let by_erasure = redacted.iter().max_by_key(|(_, redaction)| redaction.erasure);
    let by_event = redacted.iter().max_by_key(|(_, redaction)| redaction.event);
    for (secret, _) in by_erasure.into_iter().chain(by_event) {
        poll_until_done(
            members[0],
            AuditRequest::Pending(*secret),
            ERASURE_FINISHES,
            started_at + ERASURE_MAX,
        )
        .await?;
    }
    Ok(())
}

/// Returns the most recently acknowledged secret.
pub fn last_secret(world: &World) -> Secret {
    *lock(&world.secrets).logged.last().expect("a secret was logged")
}

fn namespace() -> Namespace {
    Namespace::new("simulation-Secrets")
}

fn named_log() -> ObjectRef {
    namespace().object("named")
}

/// An auditor that sends its requests to one process.
struct Auditor<'a> {
    world: &'a World,
    hosts: &'a [Host],
    process: &'a Process,
    custodian: &'a Custodian,
}

impl Auditor<'_> {
    async fn execute(&self, request: AuditRequest) -> Result<bool> {
        match request {
            AuditRequest::Log { is_named } => {
                let secret = self.log(self.next_number(), is_named).await?;
                lock(&self.world.secrets).logged.push(secret);
            }
            AuditRequest::Receipt(secret) => self.receipt(secret).await?,
            AuditRequest::Checkpoint(Some(secret)) => {
                self.checkpoint(self.find(secret).await?.object).await?
            }
            AuditRequest::Checkpoint(None) => self.checkpoint(ledger::object_ref()).await?,
            AuditRequest::Bundle(Some((secret, is_segment))) => {
                let LocatedEntry { object, sequence, .. } = self.find(secret).await?;
                self.bundle(object, if is_segment { sequence } else { 0 }).await?;
            }
            AuditRequest::Bundle(None) => self.bundle(ledger::object_ref(), 0).await?,
            AuditRequest::Witnessed(events) => {
                let last = self.custodian.last_witnessed().await?;
                return Ok(last.is_some_and(|last| {
                    last.checkpoint.size >= events && witness::has_cosigned(&last)
                }));
            }
            AuditRequest::Redact(secret) => return self.redact_and_poll(secret).await,
            AuditRequest::RedactRetried { is_named } => {
                let number = self.next_number();
                let secret = self.log(number, is_named).await?;
                self.redact(secret).await?;
                sleep(RETRY_DELAY).await;
                self.log(number, is_named).await?;
                return self.redact_and_poll(secret).await;
            }
            AuditRequest::Pending(secret) => return self.is_erased(secret).await,
        }
        Ok(true)
    }

    fn next_number(&self) -> u64 {
        let mut secrets = lock(&self.world.secrets);
        secrets.sent += 1;
        secrets.sent
    }

    /// Logs the secret `number`. The number is also the idempotency key, so a second call acts as a retry.
    async fn log(&self, number: u64, is_named: bool) -> Result<Secret> {
        let (object, key) = (named_log(), *namespace().key());
        let shard = if is_named { ShardRef::Object { object, key } } else { ShardRef::Day { key } };
        let mut indexed = IndexedFields::default();
        indexed[Field::Type as usize] = Some("secret".into());
        indexed[Field::Action as usize] = Some("sent".into());
        let fields =
            format!(r#""type":"secret","action":"sent","details":{{"text":"{}"}}"#, text(number));
        let entry = NewEntry { shard, indexed, fields: Bytes::from(fields) };
        // Occasionally add enough filler entries to fill a storage block, to test erasing an entry from a block.
        let filler =
            NewEntry { fields: r#""type":"secret","action":"sent""#.into(), ..entry.clone() };
        let fillers = vec![filler; if number % 32 == 4 { BLOCK_ENTRIES as usize } else { 0 }];
        let operations = [entry].into_iter().chain(fillers).map(Operation::Log).collect();
        let id = u128::from(number).to_be_bytes();
        let key = IdempotencyKey { id, client: [1; 16], fingerprint: [0; 16], ttl_ms: None };
        let outcome = match self.process.proposer.execute_all(Some(key), operations).await?.0 {
            Outcome::Several(mut results) => results.swap_remove(0).outcome,
            rejection => rejection,
        };
        match outcome {
            Outcome::Logged { id } => Ok(Secret { number, id: Uuid::from_bytes(id), is_named }),
            other => Err(Error::internal(format!("a secret returned {other:?}"))),
        }
    }

    async fn find(&self, secret: Secret) -> Result<LocatedEntry> {
        let snapshot = self.process.node.reads().snapshot().await?;
        let scope = match secret.is_named {
            true => Scope::Object(named_log()),
            false => Scope::Namespace(namespace().id()),
        };
        let id = secret.id.to_string();
        let found = tree::find(&*snapshot, &scope, time_ms(secret), &id).map_err(internal_error)?;
        found.ok_or_else(|| self.missing_entry_error(secret))
    }

    /// Returns the error for a missing entry. An entry may be missing only in runs that archive old entries.
    fn missing_entry_error(&self, secret: Secret) -> Error {
        match self.world.plan.retention_ms {
            Some(_) => Error::new(Code::UnknownEntry, "the entry was archived"),
            None => Error::internal(format!("{secret:?} is missing")),
        }
    }

    async fn receipt(&self, secret: Secret) -> Result<()> {
        let found = self.find(secret).await?;
        let before = self.trust_policy().await?;
        let receipt = self.custodian.prove(found).await?.to_text();
        let receipt = Proof::parse(&receipt).ok_or_else(|| Error::internal("malformed receipt"))?;
        let extra = ReceiptPayload::parse(&receipt.extra)
            .ok_or_else(|| Error::internal("malformed receipt"))?;
        let leaf = extra.entry.leaf().map_err(Error::internal)?;
        if leaf.id != secret.id.to_string() || !receipt.proves_inclusion(leaf.to_text().as_bytes())
        {
            self.world.violate(VERIFIES, format!("the receipt of {secret:?} is another entry's"));
        }
        self.verify_events(extra.entry.redaction_event(), extra.redaction.as_slice());
        let proofs = extra.redaction.iter().chain([&receipt]);
        self.verify_checkpoints(proofs.map(|proof| &proof.signed), &before).await
    }

    async fn bundle(&self, object: ObjectRef, from: u64) -> Result<()> {
        let before = self.trust_policy().await?;
        let Some(mut bundle) = self.custodian.open_bundle(&object, from).await? else {
            return Ok(());
        };
        let mut file = Vec::new();
        while let Some(lines) = bundle.next_lines().map_err(internal_error)? {
            lines.iter().for_each(|line| file.extend([line, &b"\n"[..]].concat()));
        }
        let read = match trees::read_bundle(&file) {
            Ok(read) => read,
            Err(error) => {
                self.world.violate(VERIFIES, format!("a bundle of {}: {error}", object.title()));
                return Ok(());
            }
        };
        let entries = read.items.iter().filter_map(|item| item.entry.as_ref());
        self.verify_events(entries.filter_map(Entry::redaction_event), &read.receipts);
        let receipts = read.receipts.iter().map(|receipt| &receipt.signed);
        self.verify_checkpoints(receipts.chain([&read.header.signed]), &before).await
    }

    async fn checkpoint(&self, object: ObjectRef) -> Result<()> {
        let Some(shard) = self.shard(&object).await? else { return Ok(()) };
        let before = self.trust_policy().await?;
        let request = SignRequest::at_least(&object, shard.number, shard.next_sequence);
        let signed = self.custodian.checkpoint(request).await?;
        self.verify_checkpoints([&signed], &before).await
    }

    async fn shard(&self, object: &ObjectRef) -> Result<Option<Shard>> {
        tree::load_shard(&*self.process.node.reads().snapshot().await?, object)
            .map_err(internal_error)
    }

    /// Returns the current trust policy, which lists the keys that must sign a checkpoint.
    async fn trust_policy(&self) -> Result<TrustPolicy> {
        let ledger = self.shard(&ledger::object_ref()).await?;
        let ledger = ledger.ok_or_else(|| Error::unavailable("there is no ledger yet"))?;
        // Request the policy of a made-up ordinary audit log. Unlike the ledger's policy, it needs no signature from
        // the witness, which may be unreachable.
        self.custodian.trust_policy(&Shard { number: 1, title: "any".to_owned(), ..ledger }).await
    }

    /// Verifies the Merkle root of each checkpoint against the reference model, and its signatures against `before`.
    ///
    /// `before` is the trust policy that was read before the request. Signing keys may change during the request, so an
    /// invalid signature is a violation only if the trust policy is still the same.
    async fn verify_checkpoints(
        &self,
        all: impl IntoIterator<Item = &SignedCheckpoint>,
        before: &TrustPolicy,
    ) -> Result<()> {
        let mut rejection = None;
        for signed in all {
            if let Err(details) = lock(&self.world.trees).check(&signed.checkpoint) {
                self.world.violate(trees::INVARIANT, details);
            }
            let checked = before.check(signed);
            rejection =
                rejection.or(checked.err().map(|reason| format!("{reason}\n{}", signed.to_text())));
        }
        if let Some(rejection) = rejection
            && self.trust_policy().await? == *before
        {
            self.world.violate(VERIFIES, format!("{rejection}{}", before.to_text()));
        }
        Ok(())
    }

    /// Checks that `receipts` prove that these events are in the audit ledger.
    fn verify_events(&self, events: impl IntoIterator<Item = u64>, receipts: &[Proof]) {
        for event in events {
            let proves = |receipt: &Proof| {
                let leaf =
                    ReceiptPayload::parse(&receipt.extra).and_then(|extra| extra.entry.leaf().ok());
                receipt.index == event
                    && leaf.is_some_and(|leaf| receipt.proves_inclusion(leaf.to_text().as_bytes()))
            };
            if !receipts.iter().any(proves) {
                self.world.violate(VERIFIES, format!("event {event} of the ledger is not proven"));
            }
        }
    }

    async fn redact(&self, secret: Secret) -> Result<Redaction> {
        let LocatedEntry { object, sequence, .. } = self.find(secret).await?;
        let entries =
            vec![tallykeep_tlog::RedactedEntry { index: sequence, id: secret.id.to_string() }];
        let execute = |operation| self.process.proposer.execute(None, operation);
        let redacted = execute(Operation::Redact(Redact { object, entries })).await?.outcome;
        match (redacted, execute(Operation::Erase).await?.outcome) {
            (Outcome::Redacted(results), Outcome::Erasing { erasure }) => match results[0] {
                RedactStatus::Now { ledger } | RedactStatus::Earlier { ledger } => {
                    Ok(Redaction { erasure, event: ledger })
                }
                RedactStatus::Rejected(_) => Err(self.missing_entry_error(secret)),
            },
            other => Err(Error::internal(format!("a redaction returned {other:?}"))),
        }
    }

    /// Redacts a secret, and returns whether its erasure is complete.
    async fn redact_and_poll(&self, secret: Secret) -> Result<bool> {
        let redaction = self.redact(secret).await?;
        lock(&self.world.secrets).redacted.insert(secret, redaction);
        self.is_erased(secret).await
    }

    /// Returns whether the node reports the secret's redaction as done. If so, checks that this secret and all secrets
    /// redacted earlier are really erased.
    async fn is_erased(&self, secret: Secret) -> Result<bool> {
        let redacted = lock(&self.world.secrets).redacted.clone();
        let Redaction { erasure, event } = redacted[&secret];
        let texts = |is_done: &dyn Fn(&Redaction) -> bool| -> Vec<String> {
            let done = redacted.iter().filter(|(_, redaction)| is_done(redaction));
            done.map(|(secret, _)| text(secret.number)).collect()
        };
        let archive = self.process.node.read(ArchiveRecord::load).await?;
        if let Err(details) =
            erased::check_archive(self.world, &texts(&|it| it.event < archive.erased))
        {
            self.world.violate(erased::INVARIANT, details);
        }
        let members: BTreeSet<u64> = self.process.node.members();
        let members = self.hosts.iter().filter(|host| members.contains(&host.id));
        let running: Vec<_> = members.filter_map(|host| Some((host, host.process()?))).collect();
        if !self.custodian.nodes_pending_erasure(erasure).await.is_empty() {
            return Ok(false);
        }
        // Skip nodes that have exited in the meantime. A fault may have rolled their disks back to before the erasure.
        for (host, _) in running.iter().filter(|(_, process)| !process.lifecycle.has_ended()) {
            if let Err(details) = erased::check(host, &texts(&|it| it.erasure <= erasure)) {
                self.world.violate(erased::INVARIANT, details);
            }
        }
        Ok(self.world.plan.retention_ms.is_none() || event < archive.erased)
    }
}

/// Extracts an entry's timestamp from the first 48 bits of its id, in ms since the Unix epoch.
fn time_ms(secret: Secret) -> u64 {
    (secret.id.as_u128() >> 80) as u64
}
