//! A cluster that a malicious operator controls: the operator has the keys of the log and of all nodes, and can write
//! anything.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tallykeep_tlog::bundle::{Header, Line};
use tallykeep_tlog::{
    Checkpoint, Entry, Event, Head, KeyKind, MemoryTree, NO_SALT, Proof, ReceiptPayload,
    RedactedEntry, SecretKey, SignedCheckpoint, Signer, Signers, Tree,
};

pub const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const WITNESS: &str = "witness.example";
const RECOVERY: &str = "c/recovery";
const RECOVERY_SEED: [u8; 32] = [255; 32];

#[derive(Clone)]
pub struct Cluster {
    /// The seed from which all signing keys and the cluster's incarnation id are derived.
    pub seed: u8,
    pub now_ms: u64,
    /// The ids of the nodes that sign.
    pub nodes: Vec<u8>,
    /// All logs, indexed by shard number. Shard 0 is the ledger, which records the sizes and root
    /// hashes of the other logs.
    pub logs: Vec<Log>,
    /// Maps each log's origin (its unique name) to the last checkpoint that the witness cosigned.
    witnessed: Rc<RefCell<BTreeMap<String, SignedCheckpoint>>>,
}

#[derive(Clone)]
pub struct Log {
    title: String,
    pub entries: Vec<Entry>,
    expired: u64,
    /// The size that the ledger last recorded for this log, and the index of that ledger event.
    recorded: (u64, u64),
}

impl Log {
    fn new(title: &str) -> Self {
        Self { title: title.to_owned(), entries: Vec::new(), expired: 0, recorded: (0, 0) }
    }

    fn tree(&self) -> MemoryTree {
        let mut tree = MemoryTree::default();
        self.entries.iter().for_each(|entry| tree.push(entry.leaf().unwrap().hash()));
        tree
    }
}

impl Cluster {
    /// Creates a cluster that retains audit entries for 30 days. Clones of the returned value use
    /// the same witness, so the witness notices if their logs diverge.
    pub fn new(seed: u8) -> Self {
        let witnessed = Rc::default();
        let mut cluster = Self {
            seed,
            now_ms: 100 * DAY_MS,
            nodes: vec![1, 2, 3],
            logs: vec![Log::new("ledger")],
            witnessed,
        };
        cluster.event(&Event::Cluster { incarnation: format!("{seed:02x}") });
        cluster.event(&Event::Retention {
            retention_ms: 30 * DAY_MS,
            usage_retention_ms: None,
            locked: false,
        });
        cluster
    }

    /// Replaces the witness with one that has not cosigned any checkpoint.
    pub fn with_new_witness(self) -> Self {
        Self { witnessed: Rc::default(), ..self }
    }

    /// Returns the signing key of node `number`, or the cluster's log signing key if `number` is 0.
    fn key(&self, number: u8) -> SecretKey {
        SecretKey::new(&[self.seed + number; 32])
    }

    fn origin(&self, shard: usize) -> String {
        format!("c/{:02x}/{}/{shard}", self.seed, self.logs[shard].title)
    }

    fn signers(&self) -> Signers {
        let signer = |id: &u8| Signer { node: u64::from(*id), key: self.key(*id).public() };
        Signers { log: self.key(0).public(), nodes: self.nodes.iter().map(signer).collect() }
    }

    /// Announces in the ledger that these nodes sign from now on.
    pub fn announce(&mut self, nodes: &[u8]) {
        self.nodes = nodes.to_vec();
        self.event(&Event::Signers(self.signers()));
    }

    /// Signs the current ledger checkpoint with the keys of `nodes`, and appends it to the ledger.
    /// This is how existing nodes approve newly announced signing keys.
    pub fn endorse(&mut self, nodes: &[u8]) -> Event {
        let endorsers = Self { nodes: nodes.to_vec(), ..self.clone() }.with_new_witness();
        let checkpoint = endorsers.signed(0, self.logs[0].entries.len() as u64).to_text();
        let event = Event::Endorsed { checkpoint };
        self.event(&event);
        event
    }

    pub fn endorse_by_recovery_key(&mut self) {
        let mut signed = self.signed(0, self.logs[0].entries.len() as u64);
        let text = signed.checkpoint.text();
        signed.signatures.push(SecretKey::new(&RECOVERY_SEED).cosign(
            RECOVERY.to_owned(),
            &text,
            1,
        ));
        self.event(&Event::Endorsed { checkpoint: signed.to_text() });
    }

    /// Simulates restoring a backup of this cluster a day later, with new keys derived from `seed`.
    pub fn restore(mut self, seed: u8) -> Self {
        self.seed = seed;
        self.now_ms += DAY_MS;
        self.event(&Event::Cluster { incarnation: format!("{seed:02x}") });
        self.announce(&[1, 2, 3]);
        self
    }

    pub fn policy(&self, needs_witness: bool) -> String {
        let recovery =
            SecretKey::new(&RECOVERY_SEED).verifier_key(RECOVERY.to_owned(), KeyKind::Cosigner);
        let policy =
            self.signers().to_policy("c", &self.origin(0)).with_recovery_key(Some(recovery));
        let witness =
            SecretKey::new(&[0; 32]).verifier_key(WITNESS.to_owned(), KeyKind::Cosigner).to_text();
        let witness_rules = format!("witness w {witness}\ngroup both all majority w\nquorum both");
        policy.to_text().replace(
            "quorum majority",
            if needs_witness { &witness_rules } else { "quorum majority" },
        )
    }

    /// Appends an entry with the timestamp `at_ms`, regardless of the clock.
    pub fn add(&mut self, shard: usize, at_ms: u64, fields: &str, imported_ms: Option<u64>) {
        let entries = &mut self.logs[shard].entries;
        let text = format!(r#"{{"id":"e{}","timestamp":{at_ms},{fields}}}"#, entries.len());
        entries.push(Entry { salt: [7; 16], text: text.into(), imported_ms });
    }

    pub fn event(&mut self, event: &Event) -> u64 {
        self.add(0, self.now_ms, &event.json_fields(), None);
        self.logs[0].entries.len() as u64 - 1
    }

    /// Places a legal hold on all entries from `start_time` on. Returns the event's index.
    pub fn hold(&mut self, start_time: u64) -> u64 {
        self.event(&Event::Held { hold: "case".to_owned(), start_time, end_time: u64::MAX })
    }

    pub fn set_clock(&mut self, to_time: u64) {
        let from_time = std::mem::replace(&mut self.now_ms, to_time);
        self.event(&Event::ClockMoved { from_time, to_time, confirmed_time: to_time });
    }

    pub fn open(&mut self, title: &str, object: &str) -> usize {
        let shard = self.logs.len();
        self.logs.push(Log::new(title));
        self.event(&Event::Opened {
            shard: shard as u64,
            log: title.to_owned(),
            object: object.to_owned(),
        });
        shard
    }

    /// Appends one entry per action, and then records the log's new size and root hash in the
    /// ledger.
    pub fn log(&mut self, shard: usize, actions: &[&str]) {
        for action in actions {
            self.now_ms += 1000;
            self.add(shard, self.now_ms, &format!(r#""type":"t","action":"{action}""#), None);
        }
        self.head(shard, Event::Head);
    }

    pub fn head(&mut self, shard: usize, event: fn(Head) -> Event) {
        let log = &self.logs[shard];
        let size = log.entries.len() as u64;
        let time = |entry: &Entry| entry.leaf().unwrap().at_ms;
        let head = Head {
            shard: shard as u64,
            size,
            root: log.tree().root_at(size).unwrap(),
            first_time: log.entries.get(log.recorded.0 as usize).map(time),
            last_time: log.entries.last().map_or(0, time),
            expired: log.expired,
        };
        self.logs[shard].recorded = (size, self.event(&event(head)));
    }

    pub fn expire(&mut self, shard: usize, entries: u64) {
        self.logs[shard].expired = entries;
        let is_all = entries == self.logs[shard].entries.len() as u64;
        self.head(shard, if is_all { Event::Expired } else { Event::Head });
    }

    pub fn redact(&mut self, shard: usize, index: u64) {
        let entries = vec![RedactedEntry { index, id: format!("e{index}") }];
        let event = self.event(&Event::Redacted { shard: shard as u64, entries });
        self.hide(shard, index, event);
    }

    /// Replaces an entry's text with a redaction marker that refers to the ledger event at index
    /// `event`. Does not record a redaction in the ledger.
    pub fn hide(&mut self, shard: usize, index: u64, event: u64) {
        let entry = &mut self.logs[shard].entries[index as usize];
        let leaf = entry.leaf().unwrap();
        entry.salt = NO_SALT;
        entry.text =
            tallykeep_tlog::redacted_text(&leaf.id, leaf.at_ms, event, &leaf.payload).into();
    }

    /// Returns a log's signed checkpoint at `size`. Includes the witness's latest cosignature if it
    /// is for the same checkpoint.
    fn signed(&self, shard: usize, size: u64) -> SignedCheckpoint {
        let root = self.logs[shard].tree().root_at(size).unwrap();
        let checkpoint = Checkpoint { origin: self.origin(shard), size, root };
        let witnessed = self.witnessed.borrow().get(&checkpoint.origin).cloned();
        witnessed.filter(|signed| signed.checkpoint == checkpoint).unwrap_or_else(|| {
            let text = checkpoint.text();
            let mut signatures = vec![self.key(0).sign(checkpoint.origin.clone(), &text)];
            signatures.extend(
                self.nodes.iter().map(|&id| {
                    self.key(id).cosign(format!("c/node{id}"), &text, self.now_ms / 1000)
                }),
            );
            SignedCheckpoint { checkpoint, signatures }
        })
    }

    /// Asks the witness to cosign a log, and returns whether the witness agreed. The witness
    /// refuses if entries that it cosigned earlier have been changed or removed.
    pub fn witness(&self, shard: usize) -> bool {
        let tree = self.logs[shard].tree();
        let origin = self.origin(shard);
        let known = self.witnessed.borrow().get(&origin).map(|known| known.checkpoint.clone());
        if known.is_some_and(|known| tree.root_at(known.size) != Some(known.root)) {
            return false;
        }
        self.witnessed.borrow_mut().remove(&origin);
        let mut signed = self.signed(shard, tree.size());
        let text = signed.checkpoint.text();
        signed.signatures.push(SecretKey::new(&[0; 32]).cosign(
            WITNESS.to_owned(),
            &text,
            self.now_ms / 1000,
        ));
        self.witnessed.borrow_mut().insert(origin, signed);
        true
    }

    /// Returns a receipt: a signed proof that the entry at `index` is in the log's current Merkle
    /// tree.
    pub fn receipt(&self, shard: usize, index: u64) -> Proof {
        let tree = self.logs[shard].tree();
        let entry = self.logs[shard].entries[index as usize].clone();
        let redaction = entry.redaction_event().map(|event| self.receipt(0, event));
        let hashes = Tree::new(&tree, tree.size()).inclusion_proof(index).unwrap();
        Proof {
            extra: ReceiptPayload { entry, redaction }.to_bytes(),
            index,
            hashes,
            signed: self.signed(shard, tree.size()),
        }
    }

    /// Returns a bundle (a signed export file) with the log's entries from the index `from` on.
    pub fn bundle(&self, shard: usize, from: u64) -> String {
        let log = &self.logs[shard];
        let tree = self.logs[shard].tree();
        let signed = self.signed(shard, tree.size());
        let witnessed = self.witnessed.borrow().get(&self.origin(shard)).cloned();
        let witnessed =
            witnessed.into_iter().filter(|known| shard == 0 && *known != signed).collect();
        let header =
            Header { signed, from, before: Tree::new(&tree, from).frontier().unwrap(), witnessed };
        let mut lines = vec![header.to_bytes()];
        let mut events = Vec::new();
        events.extend((from < log.expired).then_some(log.recorded.1));
        for (index, entry) in (0..).zip(&log.entries).skip(from as usize) {
            if index < log.expired {
                lines.push(Line::Expired(entry.leaf().unwrap()).to_bytes());
            } else {
                events.extend(entry.redaction_event());
                lines.push(Line::Entry(entry.clone()).to_bytes());
            }
        }
        lines
            .extend(events.into_iter().map(|event| Line::Event(self.receipt(0, event)).to_bytes()));
        String::from_utf8(lines.join(&b'\n')).unwrap() + "\n"
    }
}
