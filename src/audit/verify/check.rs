//! Compares a file with its checkpoint, with the ledger, and with the checkpoints of the other files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use tallykeep_tlog::bundle::Header;
use tallykeep_tlog::{
    Checkpoint, Cosignature, Event, Hash, Leaf, Origin, Proof, ReceiptPayload, SignedCheckpoint,
};

use super::input::{Input, Kind};
use super::ledger::{Ledger, Ledgers};
use super::records::{EventTime, Log, Records};
use super::{Period, parse_origin, valid_cosignatures};

/// Why a checkpoint is trusted.
#[derive(Clone)]
pub(super) enum Trust {
    /// The ledger records the checkpoint.
    Ledger,
    /// The trust policy's quorum has cosigned the checkpoint.
    Signed(Vec<Cosignature>),
}

/// Identifies a log by the origin of its ledger and its shard number.
pub(super) type LogKey = (String, u64);

/// The receipts and logs that have passed verification.
#[derive(Default)]
pub(super) struct VerifiedFiles<'a> {
    pub receipts: Vec<Receipt<'a>>,
    pub logs: BTreeMap<LogKey, VerifiedLog<'a>>,
    /// The untrusted files of an archive that are outside the period.
    pub skipped: Vec<&'a Path>,
}

pub(super) struct Receipt<'a> {
    pub proof: &'a Proof,
    pub extra: ReceiptPayload,
    pub trust: Trust,
    /// When the ledger recorded the entry, if the receipt is trusted through the ledger.
    pub recorded: Option<EventTime>,
}

/// The combined contents of the verified bundles of one log.
pub(super) struct VerifiedLog<'a> {
    /// The largest checkpoint.
    pub checkpoint: &'a Checkpoint,
    pub trust: Trust,
    /// For each bundle, in order: the range of its entries, and the index of its first unexpired entry.
    pub ranges: Vec<(Range<u64>, u64)>,
    pub counts: LogStats,
    /// The indexes and ids of the entries that are redacted in any of the bundles.
    pub redacted: BTreeSet<(u64, String)>,
}

/// Statistics about a log's entries that the report mentions.
#[derive(Clone, Copy, Default)]
pub(super) struct LogStats {
    pub imported: u64,
    /// Number of entries that the ledger records as redacted, but whose texts are still in a file.
    pub unerased: u64,
    /// The longest delay between appending an entry and recording it in the ledger, in ms.
    pub delay_ms: u64,
}

/// The expired or redacted entries of a file for which no ledger event has been verified yet.
#[derive(Default)]
struct MissingTexts {
    /// The index after the last expired entry.
    expired: Option<u64>,
    /// The indexes and leaves of redacted entries, keyed by the index of the ledger event that each entry cites.
    redacted: BTreeMap<u64, Vec<(u64, Leaf)>>,
}

pub(super) struct Checker<'a> {
    ledgers: &'a Ledgers<'a>,
    period: Period,
    /// The roots that a log has signed in the files, by origin and size.
    roots: BTreeMap<(&'a str, u64), Vec<(Hash, &'a Path)>>,
    /// The trees that receipts refer to, keyed by shard number and tree size. The value is set once a trusted bundle
    /// covers that tree. It contains the tree's root hash as computed from the bundle, and the index of the bundle's
    /// first entry.
    linked: BTreeMap<(u64, u64), Option<(Hash, u64)>>,
    pub checked: VerifiedFiles<'a>,
}

impl<'a> Checker<'a> {
    pub fn new(ledgers: &'a Ledgers<'a>, inputs: &'a [Input], period: Period) -> Self {
        let is_signed = |signed: &SignedCheckpoint| {
            valid_cosignatures(ledgers.policy_for(&signed.checkpoint), signed).is_ok()
        };
        let mut roots = BTreeMap::<_, Vec<_>>::new();
        for input in inputs.iter().filter(|input| is_signed(input.checkpoint())) {
            let Checkpoint { origin, size, root } = &input.checkpoint().checkpoint;
            let known = roots.entry((origin.as_str(), *size)).or_default();
            if known.iter().all(|(known, _)| known != root) {
                known.push((*root, &*input.path));
            }
        }
        let receipts = inputs.iter().filter(|input| matches!(input.kind, Kind::Receipt(_)));
        let linked = receipts
            .map(|input| ((input.origin().shard, input.checkpoint().checkpoint.size), None))
            .collect();
        Self { ledgers, period, roots, linked, checked: VerifiedFiles::default() }
    }

    /// Verifies one receipt or bundle.
    ///
    /// # Errors
    /// The reason why the file is not proven.
    pub fn check(&mut self, input: &'a Input) -> Result<(), String> {
        if self.ledgers.includes_file(input) {
            return Ok(());
        }
        if let Kind::Receipt(proof) = &input.kind {
            self.check_receipt_size(input.origin(), proof)?;
        }
        let trust = self.establish_trust(input.checkpoint());
        if trust.is_err() && input.is_in_dir && self.is_outside_period(input) {
            self.checked.skipped.push(&input.path);
            return Ok(());
        }
        let trust = trust?;
        let checkpoint = &input.checkpoint().checkpoint;
        self.check_root(&checkpoint.origin, None, checkpoint.size, || checkpoint.root)?;
        if self.period.until_ms.is_none()
            && input.origin().is_ledger()
            && self.ledgers.find(checkpoint).is_some_and(|ledger| ledger.size < checkpoint.size)
        {
            return Err(
                "the ledger is truncated: this has more events. Give a newer ledger, or --until"
                    .to_owned(),
            );
        }
        match &input.kind {
            Kind::Receipt(proof) => self.check_receipt(proof, trust),
            Kind::Bundle(header) => self.check_bundle(input, header, trust),
        }
    }

    /// Returns the replayed ledger, and its record of this checkpoint's log.
    fn recorded_log(&self, checkpoint: &Checkpoint) -> Option<(&'a Records, &'a Log)> {
        let records = &self.ledgers.find(checkpoint)?.records;
        Some((records, records.logs.get(&Origin::parse(&checkpoint.origin)?.shard)?))
    }

    /// Returns true if the file's incarnation ended before the period or began after it, or if the file is a bundle
    /// without an entry from the period. Earlier entries count as inside while a trusted ledger covers their log, because
    /// that ledger then contradicts the file.
    fn is_outside_period(&self, input: &Input) -> bool {
        let origin = input.origin();
        let until_ms = self.period.until_ms.unwrap_or(u64::MAX);
        let is_abandoned = self.ledgers.find(&input.checkpoint().checkpoint).is_none();
        let since_ms = if is_abandoned { self.period.since_ms.unwrap_or(0) } else { 0 };
        let times_ms = since_ms..=until_ms;
        let has_no_entry_inside = || {
            let Kind::Bundle(header) = &input.kind else { return None };
            let mut reader = input.open_bundle(header).ok()?;
            while let Some(item) = reader.next_entry().ok()? {
                (!times_ms.contains(&item.leaf.added_ms())).then_some(())?;
            }
            Some(())
        };
        self.ledgers.has_ended_before(origin, self.period)
            || self.ledgers.restores.get(origin.incarnation).is_some_and(|ms| *ms > until_ms)
            || (self.period != Period::default() && has_no_entry_inside().is_some())
    }

    /// Checks that the ledger can confirm a receipt's tree. The tree must have the size of the first head in the ledger
    /// that includes the entry, if there is such a head. Another size is accepted only if a trusted bundle covers that
    /// tree.
    fn check_receipt_size(&self, origin: Origin<'_>, proof: &Proof) -> Result<(), String> {
        let size = proof.signed.checkpoint.size;
        let first = self
            .recorded_log(&proof.signed.checkpoint)
            .and_then(|(_, log)| log.head_covering(proof.index.saturating_add(1)));
        let is_linked =
            self.linked[&(origin.shard, size)].is_some_and(|(_, from)| from <= proof.index);
        match first {
            Some(first) if first.size != size && !is_linked => Err(
                "the ledger has this entry in another head. Get the receipt again, or give the log's bundle too".to_owned()
            ),
            _ => Ok(()),
        }
    }

    fn establish_trust(&self, signed: &SignedCheckpoint) -> Result<Trust, String> {
        let origin = parse_origin(signed)?;
        let Checkpoint { size, root, .. } = &signed.checkpoint;
        let ledger = self.ledgers.find(&signed.checkpoint);
        let policy = self.ledgers.policy_for(&signed.checkpoint);
        let is_recorded = match self.recorded_log(&signed.checkpoint) {
            _ if origin.is_ledger() => {
                ledger.and_then(|ledger| ledger.has_prefix(&signed.checkpoint))
            }
            Some((_, log)) if log.title != origin.title => Some(false),
            Some((_, log)) => {
                let head = log.head_covering(*size).filter(|head| head.size == *size);
                let linked = self.linked.get(&(origin.shard, *size)).copied().flatten();
                head.map(|head| head.root)
                    .or(linked.map(|(root, _)| root))
                    .map(|known| known == *root)
            }
            None => None,
        };
        match is_recorded {
            Some(true) => {
                // The checkpoint's own signatures are not required, but must not be invalid.
                policy.check_signatures(signed)?;
                return Ok(Trust::Ledger);
            }
            Some(false) | None
                if ledger.is_some_and(|it| it.origin() != origin.ledger_origin()) =>
            {
                return Err(format!(
                    "fork: the cluster was restored, and its ledger lacks this checkpoint of {origin}. Give the ledger \
                     from before the restore too"
                ));
            }
            Some(false) => {
                return Err(format!("fork: the ledger has a different history of {origin}"));
            }
            None => {}
        }
        let cosigned = valid_cosignatures(policy, signed)?;
        if policy.has_quorum(&cosigned) {
            return Ok(Trust::Signed(cosigned));
        }
        let has_witnesses = policy.witnesses().any(|key| !origin.is_node(&key.name));
        Err(match ledger {
            None if !has_witnesses => {
                "too few nodes of the trust policy have signed this checkpoint. If nodes were replaced, give the ledger's \
                 bundle too, from `tallykeep export ledger.bundle --bundle`"
            }
            Some(_) if !has_witnesses => "too few nodes of the trust policy have signed this checkpoint",
            None => {
                "too few nodes and witnesses of the trust policy have signed this checkpoint. Witnesses sign only the ledger: \
                 give its bundle too, from `tallykeep export ledger.bundle --bundle`"
            }
            Some(_) => "this checkpoint is not in the witnessed ledger. Get this file again, and then the ledger",
        }
        .to_owned())
    }

    /// Compares the root hash of a log's first `size` entries with the head of that size in `log`, if any, and with the
    /// checkpoints of the other files.
    fn check_root(
        &self,
        origin: &str,
        log: Option<&Log>,
        size: u64,
        root: impl Fn() -> Hash,
    ) -> Result<(), String> {
        let fork = |source: &str| {
            Err(format!("fork: {source} has a different history of {origin}, by entry {size}"))
        };
        let head = log.and_then(|log| log.head_covering(size));
        if head.is_some_and(|head| head.size == size && head.root != root()) {
            return fork("the ledger");
        }
        let mut others = self.roots.get(&(origin, size)).into_iter().flatten();
        match others.find(|(other, _)| *other != root()) {
            Some((_, path)) => fork(&path.display().to_string()),
            None => Ok(()),
        }
    }

    fn check_receipt(&mut self, proof: &'a Proof, trust: Trust) -> Result<(), String> {
        let (extra, leaf) = proof.verify_entry()?;
        let checkpoint = &proof.signed.checkpoint;
        let mut recorded = None;
        if matches!(trust, Trust::Ledger)
            && let Some((records, log)) = self.recorded_log(checkpoint)
        {
            recorded = records.check_entry_time(log, proof.index, &leaf)?;
            records.check_expiry(log, proof.index, leaf.at_ms..=leaf.at_ms)?;
        }
        let mut missing = MissingTexts::default();
        missing
            .redacted
            .extend(extra.entry.redaction_event().map(|event| (event, vec![(proof.index, leaf)])));
        extra
            .redaction
            .iter()
            .try_for_each(|event| self.explain_missing_texts(&proof.signed, &mut missing, event))?;
        missing.check_empty()?;
        self.checked.receipts.push(Receipt { proof, extra, trust, recorded });
        Ok(())
    }

    fn check_bundle(
        &mut self,
        input: &'a Input,
        header: &'a Header,
        trust: Trust,
    ) -> Result<(), String> {
        let origin = input.origin();
        let checkpoint = &header.signed.checkpoint;
        let recorded = self.recorded_log(checkpoint);
        let log = recorded.map(|(_, log)| log);
        if !origin.is_ledger() && !header.witnessed.is_empty() {
            return Err("only the ledger is witnessed".to_owned());
        }
        let size = checkpoint.size;
        if log.and_then(|log| log.head_covering(size)).is_some_and(|head| head.size > size) {
            return Err(format!("fork: the ledger has no head of {origin} with {size} entries"));
        }
        let ledger_origin =
            self.ledgers.find(checkpoint).map_or(origin.ledger_origin(), Ledger::origin);
        let key = (ledger_origin.to_string(), origin.shard);
        let known = self.checked.logs.get(&key);
        // Bundles may overlap.
        let counted = known.map_or(0, |known| known.checkpoint.size);
        let mut counts = known.map(|known| known.counts).unwrap_or_default();

        let mut reader = input.open_bundle(header)?;
        let mut missing = MissingTexts::default();
        // A fork is reported only if the file is otherwise intact.
        let mut linked = Vec::new();
        let mut compared = self.check_root(&checkpoint.origin, log, header.from, || reader.root());
        while let Some(item) = reader.next_entry().map_err(|error| error.to_string())? {
            let index = item.index;
            let leaf = item.leaf;
            compared = compared.and_then(|()| {
                self.check_root(&checkpoint.origin, log, index + 1, || reader.root())
            });
            if matches!(trust, Trust::Ledger)
                && self.linked.contains_key(&(origin.shard, index + 1))
            {
                linked.push(((origin.shard, index + 1), Some((reader.root(), header.from))));
            }
            let redaction = item.entry.as_ref().and_then(tallykeep_tlog::Entry::redaction_event);
            if let Some((records, log)) = recorded {
                compared = compared.and_then(|()| {
                    let recorded = records.check_entry_time(log, index, &leaf)?;
                    counts.delay_ms = counts
                        .delay_ms
                        .max(recorded.map_or(0, |head| head.at_ms).saturating_sub(leaf.added_ms()));
                    records.check_expiry(log, index, leaf.at_ms..=leaf.at_ms)
                });
                let is_named = log.redacted.contains(&(index, leaf.id.clone()));
                counts.unerased +=
                    u64::from(is_named && item.entry.is_some() && redaction.is_none());
            }
            if index >= counted {
                counts.imported += u64::from(leaf.imported_ms.is_some());
            }
            match (item.entry, redaction) {
                (None, _) => missing.expired = Some(index + 1),
                (_, Some(event)) => missing.redacted.entry(event).or_default().push((index, leaf)),
                _ => {}
            }
        }
        compared?;
        let redacted = missing.redacted.values().flatten();
        let redacted: Vec<_> = redacted.map(|(index, leaf)| (*index, leaf.id.clone())).collect();
        let first_text = missing.expired.unwrap_or(header.from);
        while let Some(event) = reader.next_event().map_err(|error| error.to_string())? {
            self.explain_missing_texts(&header.signed, &mut missing, &event)?;
        }
        missing.check_empty()?;
        for (tree, found) in linked {
            self.linked.entry(tree).and_modify(|known| *known = known.or(found));
        }
        if origin.is_ledger() {
            // This is a ledger from before a restore, and a prefix of the current ledger.
            return Ok(());
        }
        let new = || VerifiedLog {
            checkpoint,
            trust: trust.clone(),
            ranges: Vec::new(),
            counts,
            redacted: BTreeSet::new(),
        };
        let entries = self.checked.logs.entry(key).or_insert_with(new);
        if checkpoint.size > entries.checkpoint.size {
            entries.checkpoint = checkpoint;
            entries.trust = trust;
        }
        entries.ranges.push((header.from..checkpoint.size, first_text));
        entries.counts = counts;
        entries.redacted.extend(redacted);
        Ok(())
    }

    /// Verifies the receipt of a ledger event that records an expiry or a redaction, and removes the affected entries
    /// from `missing`.
    fn explain_missing_texts(
        &self,
        log: &SignedCheckpoint,
        missing: &mut MissingTexts,
        proof: &Proof,
    ) -> Result<(), String> {
        let wrong =
            |why: &str| format!("the receipt of event {} of the ledger: {why}", proof.index);
        let origin = parse_origin(&proof.signed).map_err(|why| wrong(&why))?;
        let log_origin = parse_origin(log)?;
        let ledger = self.ledgers.find(&proof.signed.checkpoint);
        let is_same_cluster = origin == log_origin.ledger_origin()
            || ledger.is_some_and(|ledger| ledger.covers_log(log_origin));
        if !origin.is_ledger() || !is_same_cluster {
            return Err(wrong("it belongs to another log"));
        }
        self.establish_trust(&proof.signed).map_err(|why| wrong(&why))?;
        // Only the preceding events show whether this event was allowed.
        if ledger.is_some_and(|ledger| ledger.size <= proof.index) {
            return Err(wrong("the ledger is truncated before it. Give a newer ledger"));
        }
        match proof.verify_event().map_err(wrong)? {
            Event::Redacted { shard, entries } if shard == log_origin.shard => {
                let named: BTreeSet<_> =
                    entries.iter().map(|entry| (entry.index, entry.id.as_str())).collect();
                let redacted = missing.redacted.remove(&proof.index);
                for (index, leaf) in redacted.ok_or_else(|| wrong("no entry needs it"))? {
                    if !named.contains(&(index, &leaf.id)) {
                        return Err(wrong(&format!("it has not redacted entry {}", index + 1)));
                    }
                    if let Some(Ledger { records, .. }) = ledger
                        && let Some(log) = records.logs.get(&shard)
                    {
                        records.check_redaction(log, index, leaf.at_ms, proof.index)?;
                    }
                }
                Ok(())
            }
            event => {
                let expired = event
                    .head()
                    .filter(|head| head.shard == log_origin.shard)
                    .map(|head| head.expired);
                let explained = missing.expired.take_if(|hidden| expired >= Some(*hidden));
                explained.map(drop).ok_or_else(|| wrong("no entry needs it"))
            }
        }
    }
}

impl MissingTexts {
    fn check_empty(&self) -> Result<(), String> {
        let hidden = |index: u64, how: &str| {
            Err(format!(
                "entry {index} is hidden as if it {how}, and no event of the ledger proves that"
            ))
        };
        match (self.expired, self.redacted.values().flatten().next()) {
            (Some(end), _) => hidden(end, "had expired"),
            (_, Some((index, _))) => hidden(index + 1, "were redacted"),
            (None, None) => Ok(()),
        }
    }
}
