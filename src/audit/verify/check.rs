//! Compares a file with its checkpoint, with the ledger, and with the checkpoints of the other files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use tallykeep_tlog::bundle::Header;
use tallykeep_tlog::{
    Checkpoint, Cosigned, Event, Extra, Hash, Leaf, Origin, Proof, SignedCheckpoint, TrustPolicy,
};

use super::input::{Input, Kind};
use super::ledger::Ledger;
use super::records::{Log, Moment, Records};
use super::{Period, cosigners, origin};

/// Why a checkpoint is trusted.
#[derive(Clone)]
pub(super) enum Trust {
    /// The ledger has it.
    Ledger,
    /// The trust policy's quorum has signed it.
    Signed(Vec<Cosigned>),
}

/// A log: the origin of its ledger, and its number.
pub(super) type LogKey = (String, u64);

/// What the files have proven.
#[derive(Default)]
pub(super) struct Checked<'a> {
    pub receipts: Vec<Receipt<'a>>,
    pub logs: BTreeMap<LogKey, Entries<'a>>,
    /// Files of a cluster that was restored before the period.
    pub skipped: Vec<&'a Path>,
}

pub(super) struct Receipt<'a> {
    pub proof: &'a Proof,
    pub extra: Extra,
    pub trust: Trust,
    /// When the ledger got the entry, if that is how it is trusted.
    pub recorded: Option<Moment>,
}

/// What the bundles of one log have.
pub(super) struct Entries<'a> {
    /// The largest checkpoint.
    pub checkpoint: &'a Checkpoint,
    pub trust: Trust,
    /// The indexes of each bundle's entries, in order, and the first of them that has not expired.
    pub ranges: Vec<(Range<u64>, u64)>,
    pub counts: Counts,
}

/// Entries of a log that deserve a remark.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub imported: u64,
    pub redacted: u64,
    /// The ledger says that they were redacted, and a file still has their texts.
    pub unerased: u64,
    /// The longest time from an entry until the ledger had it, in ms.
    pub delay_ms: u64,
}

/// The entries of a file whose texts are missing, until the ledger's events have explained that.
#[derive(Default)]
struct Missing {
    /// The index after the last expired entry.
    expired: Option<u64>,
    /// The indexes and leaves of redacted entries, by the event that each names.
    redacted: BTreeMap<u64, Vec<(u64, Leaf)>>,
}

pub(super) struct Checker<'a> {
    policy: &'a TrustPolicy,
    ledger: Option<&'a Ledger>,
    period: Period,
    /// The roots that a log has signed in the files, by origin and size.
    roots: BTreeMap<(&'a str, u64), Vec<(Hash, &'a Path)>>,
    /// The trees of receipts, by log and size. Once a bundle that the ledger vouches for has shown it: the
    /// true root, and the bundle's first entry.
    linked: BTreeMap<(u64, u64), Option<(Hash, u64)>>,
    checked: Checked<'a>,
}

impl<'a> Checker<'a> {
    pub fn new(
        policy: &'a TrustPolicy,
        ledger: Option<&'a Ledger>,
        inputs: &'a [Input],
        period: Period,
    ) -> Self {
        let mut roots = BTreeMap::<_, Vec<_>>::new();
        for input in inputs.iter().filter(|input| cosigners(policy, input.signed()).is_ok()) {
            let Checkpoint { origin, size, root } = &input.signed().checkpoint;
            let known = roots.entry((origin.as_str(), *size)).or_default();
            if known.iter().all(|(known, _)| known != root) {
                known.push((*root, &*input.path));
            }
        }
        let receipts = inputs.iter().filter(|input| matches!(input.kind, Kind::Receipt(_)));
        let linked = receipts
            .map(|input| ((input.origin().shard, input.signed().checkpoint.size), None))
            .collect();
        Self { policy, ledger, period, roots, linked, checked: Checked::default() }
    }

    pub fn finish(self) -> Checked<'a> {
        self.checked
    }

    /// # Errors
    /// One sentence, if the file is not proven.
    pub fn check(&mut self, input: &'a Input) -> Result<(), String> {
        if self.ledger.is_some_and(|ledger| ledger.has_part(self.policy, input)) {
            return Ok(());
        }
        if let Kind::Receipt(proof) = &input.kind {
            self.check_comparable(input.origin(), proof)?;
        }
        let trust = self.trust(input.signed());
        if trust.is_err() && input.is_in_folder && self.has_ended_before_period(input.origin()) {
            self.checked.skipped.push(&input.path);
            return Ok(());
        }
        let trust = trust?;
        let checkpoint = &input.signed().checkpoint;
        self.check_root(&checkpoint.origin, None, checkpoint.size, || checkpoint.root)?;
        let ledger = self.ledger_of(input.origin()).filter(|_| input.origin().is_ledger());
        if self.period.until_ms.is_none()
            && ledger.is_some_and(|ledger| ledger.size < checkpoint.size)
        {
            return Err(
                "the ledger is truncated: this has more events. Give a newer ledger, or --until"
                    .to_owned(),
            );
        }
        match &input.kind {
            Kind::Receipt(proof) => self.receipt(input.origin(), proof, trust),
            Kind::Bundle(header) => self.bundle(input, header, trust),
        }
    }

    /// The ledger, if it is that of this log's cluster.
    fn ledger_of(&self, origin: Origin<'_>) -> Option<&'a Ledger> {
        self.ledger.filter(|ledger| ledger.is_for(origin))
    }

    /// What the ledger says about this log.
    fn recorded(&self, origin: Origin<'_>) -> Option<(&'a Records, &'a Log)> {
        let records = &self.ledger_of(origin)?.records;
        Some((records, records.logs.get(&origin.shard)?))
    }

    /// Whether the log's cluster was replaced by a restored one before the period.
    fn has_ended_before_period(&self, origin: Origin<'_>) -> bool {
        let ledger = self.ledger.filter(|ledger| ledger.origin().incarnation != origin.incarnation);
        let mut all = ledger.map_or(&[][..], |ledger| &ledger.records.incarnations).windows(2);
        let has_ended =
            |end_ms: u64| self.period.since_ms.is_some_and(|since_ms| end_ms < since_ms);
        all.any(|pair| pair[0].1 == origin.incarnation && has_ended(pair[1].0))
    }

    /// Checks that a receipt can be compared with the first head that has its entry, if the ledger has one. Only the
    /// entries show that another tree agrees with that head.
    fn check_comparable(&self, origin: Origin<'_>, proof: &Proof) -> Result<(), String> {
        let size = proof.signed.checkpoint.size;
        let first = self
            .recorded(origin)
            .and_then(|(_, log)| log.first_with(proof.index.saturating_add(1)));
        let is_linked =
            self.linked[&(origin.shard, size)].is_some_and(|(_, from)| from <= proof.index);
        match first {
            Some(first) if first.size != size && !is_linked => Err(
                "the ledger has this entry in another head. Get the receipt again, or give the log's bundle too".to_owned()
            ),
            _ => Ok(()),
        }
    }

    fn trust(&self, signed: &SignedCheckpoint) -> Result<Trust, String> {
        let (origin, Checkpoint { size, root, .. }) = (origin(signed)?, &signed.checkpoint);
        let ledger = self.ledger_of(origin);
        let is_recorded = match self.recorded(origin) {
            _ if origin.is_ledger() => {
                ledger.and_then(|ledger| ledger.begins_with(&signed.checkpoint))
            }
            Some((_, log)) if log.title != origin.title => Some(false),
            Some((_, log)) => {
                let head = log.first_with(*size).filter(|head| head.size == *size);
                let linked = self.linked.get(&(origin.shard, *size)).copied().flatten();
                head.map(|head| head.root)
                    .or(linked.map(|(root, _)| root))
                    .map(|known| known == *root)
            }
            None => None,
        };
        match is_recorded {
            Some(true) => {
                // Its own signatures are not needed, but must not be broken.
                self.policy.check_signatures(signed)?;
                return Ok(Trust::Ledger);
            }
            Some(false) => {
                return Err(format!("fork: the ledger has a different history of {origin}"));
            }
            None if ledger.is_some_and(|ledger| ledger.origin() != origin.ledger()) => {
                return Err(format!(
                    "fork: the cluster was restored, and its ledger lacks this checkpoint of {origin}"
                ));
            }
            None => {}
        }
        let cosigned = cosigners(self.policy, signed)?;
        if self.policy.is_met_by(&cosigned) {
            return Ok(Trust::Signed(cosigned));
        }
        let has_witnesses = self.policy.witnesses().any(|key| !origin.is_node(&key.name));
        Err(match ledger {
            _ if !has_witnesses => "too few nodes of the trust policy have signed this checkpoint",
            None => {
                "too few nodes and witnesses of the trust policy have signed this checkpoint. Witnesses sign only the ledger: \
                 give its bundle too, from `tallykeep export --bundle`"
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
        let head = log.and_then(|log| log.first_with(size));
        if head.is_some_and(|head| head.size == size && head.root != root()) {
            return fork("the ledger");
        }
        let mut others = self.roots.get(&(origin, size)).into_iter().flatten();
        match others.find(|(other, _)| *other != root()) {
            Some((_, path)) => fork(&path.display().to_string()),
            None => Ok(()),
        }
    }

    fn receipt(
        &mut self,
        origin: Origin<'_>,
        proof: &'a Proof,
        trust: Trust,
    ) -> Result<(), String> {
        let (extra, leaf) = proof.verify_entry()?;
        let mut recorded = None;
        if let (Trust::Ledger, Some((records, log))) = (&trust, self.recorded(origin)) {
            recorded = records.check_time(log, proof.index, &leaf)?;
            records.check_expiry(log, proof.index, leaf.at_ms..=leaf.at_ms)?;
        }
        let mut missing = Missing::default();
        missing
            .redacted
            .extend(extra.entry.redaction().map(|event| (event, vec![(proof.index, leaf)])));
        extra.redaction.iter().try_for_each(|event| self.explain(origin, &mut missing, event))?;
        missing.finish()?;
        self.checked.receipts.push(Receipt { proof, extra, trust, recorded });
        Ok(())
    }

    fn bundle(&mut self, input: &'a Input, header: &'a Header, trust: Trust) -> Result<(), String> {
        let (origin, checkpoint) = (input.origin(), &header.signed.checkpoint);
        let recorded = self.recorded(origin);
        let log = recorded.map(|(_, log)| log);
        if !origin.is_ledger() && !header.witnessed.is_empty() {
            return Err("only the ledger is witnessed".to_owned());
        }
        if log
            .and_then(|log| log.first_with(checkpoint.size))
            .is_some_and(|head| head.size > checkpoint.size)
        {
            return Err(format!(
                "fork: the ledger has no head of {origin} with {} entries",
                checkpoint.size
            ));
        }
        let key = (
            self.ledger_of(origin).map_or(origin.ledger(), Ledger::origin).to_string(),
            origin.shard,
        );
        let known = self.checked.logs.get(&key);
        // Bundles may overlap.
        let counted = known.map_or(0, |known| known.checkpoint.size);
        let mut counts = known.map(|known| known.counts).unwrap_or_default();

        let (mut reader, mut missing) = (input.entries(header)?, Missing::default());
        // A fork is reported only of a file that is intact.
        let mut linked = Vec::new();
        let mut compared = self.check_root(&checkpoint.origin, log, header.from, || reader.root());
        while let Some(item) = reader.next_entry().map_err(|error| error.to_string())? {
            let (index, leaf) = (item.index, item.leaf);
            compared = compared.and_then(|()| {
                self.check_root(&checkpoint.origin, log, index + 1, || reader.root())
            });
            if matches!(trust, Trust::Ledger)
                && self.linked.contains_key(&(origin.shard, index + 1))
            {
                linked.push(((origin.shard, index + 1), Some((reader.root(), header.from))));
            }
            let redaction = item.entry.as_ref().and_then(tallykeep_tlog::Entry::redaction);
            if let Some((records, log)) = recorded {
                compared = compared.and_then(|()| {
                    let recorded = records.check_time(log, index, &leaf)?;
                    counts.delay_ms = counts
                        .delay_ms
                        .max(recorded.map_or(0, |head| head.at_ms).saturating_sub(leaf.added_ms()));
                    records.check_expiry(log, index, leaf.at_ms..=leaf.at_ms)
                });
                counts.unerased += u64::from(
                    item.entry.is_some() && redaction.is_none() && log.redacted.contains(&index),
                );
            }
            if index >= counted {
                counts.imported += u64::from(leaf.imported_ms.is_some());
                counts.redacted += u64::from(redaction.is_some());
            }
            match (item.entry, redaction) {
                (None, _) => missing.expired = Some(index + 1),
                (_, Some(event)) => missing.redacted.entry(event).or_default().push((index, leaf)),
                _ => {}
            }
        }
        compared?;
        let first_text = missing.expired.unwrap_or(header.from);
        while let Some(event) = reader.next_event().map_err(|error| error.to_string())? {
            self.explain(origin, &mut missing, &event)?;
        }
        missing.finish()?;
        for (tree, found) in linked {
            self.linked.entry(tree).and_modify(|known| *known = known.or(found));
        }
        if origin.is_ledger() {
            // One from before a restore, with which the ledger begins.
            return Ok(());
        }
        let new = || Entries { checkpoint, trust: trust.clone(), ranges: Vec::new(), counts };
        let entries = self.checked.logs.entry(key).or_insert_with(new);
        if checkpoint.size > entries.checkpoint.size {
            (entries.checkpoint, entries.trust) = (checkpoint, trust);
        }
        entries.ranges.push((header.from..checkpoint.size, first_text));
        entries.counts = counts;
        Ok(())
    }

    /// Takes what the receipt of an event explains from `missing`, which is of the log `of`.
    fn explain(&self, of: Origin<'_>, missing: &mut Missing, proof: &Proof) -> Result<(), String> {
        let wrong =
            |why: &str| format!("the receipt of event {} of the ledger: {why}", proof.index);
        let origin = origin(&proof.signed).map_err(|why| wrong(&why))?;
        let is_same_cluster = origin == of.ledger()
            || (self.ledger_of(origin).is_some() && self.ledger_of(of).is_some());
        if !origin.is_ledger() || !is_same_cluster {
            return Err(wrong("it is of another log"));
        }
        self.trust(&proof.signed).map_err(|why| wrong(&why))?;
        // Only the events before it show whether it was allowed.
        if self.ledger_of(origin).is_some_and(|ledger| ledger.size <= proof.index) {
            return Err(wrong("the ledger is truncated before it. Give a newer ledger"));
        }
        match proof.verify_event().map_err(wrong)? {
            Event::Redacted { shard, entries } if shard == of.shard => {
                let named: BTreeSet<_> =
                    entries.iter().map(|entry| (entry.index, entry.id.as_str())).collect();
                let redacted = missing.redacted.remove(&proof.index);
                for (index, leaf) in redacted.ok_or_else(|| wrong("no entry needs it"))? {
                    if !named.contains(&(index, &leaf.id)) {
                        return Err(wrong(&format!("it has not redacted entry {}", index + 1)));
                    }
                    if let Some((records, log)) = self.recorded(of) {
                        records.check_redaction(log, index, leaf.at_ms, proof.index)?;
                    }
                }
                Ok(())
            }
            event => {
                let expired =
                    event.head().filter(|head| head.shard == of.shard).map(|head| head.expired);
                let explained = missing.expired.take_if(|hidden| expired >= Some(*hidden));
                explained.map(drop).ok_or_else(|| wrong("no entry needs it"))
            }
        }
    }
}

impl Missing {
    fn finish(&self) -> Result<(), String> {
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
