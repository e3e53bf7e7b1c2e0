//! Joins the bundles of the ledger, and determines the prefix that the trust policy's quorum has cosigned.
//!
//! A witness guarantees only that the ledger is append-only. The operator can still append a second version of a log to
//! it. The ledger therefore proves nothing unless it is complete from its first event.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tallykeep_tlog::bundle::Header;
use tallykeep_tlog::{
    Checkpoint, Cosignature, Event, MemoryTree, Origin, SignedCheckpoint, TrustPolicy,
};

use super::input::{Input, Kind};
use super::records::Records;
use super::times::WitnessTimes;
use super::{prefix_with_path, valid_cosignatures};

/// The prefix of the ledger that the trust policy's quorum has cosigned.
pub(super) struct Ledger {
    origin: String,
    /// The tree of all events in the files. Only the first `size` are trusted.
    tree: MemoryTree,
    pub size: u64,
    /// The latest cosignature of each cosigner that covers the first `size` events.
    pub signers: Vec<Cosignature>,
    /// The time at which the quorum cosigned the ledger, in ms since the Unix epoch. The ledger is known to be complete
    /// up to this time.
    pub as_of_ms: u64,
    /// The timestamp of the event that waited longest for a witness, and the time of the cosignature, if the wait was
    /// unusually long.
    pub longest_wait: Option<(u64, u64)>,
    pub records: Records,
}

/// The events collected from all bundles of one incarnation's ledger.
#[derive(Default)]
struct History {
    tree: MemoryTree,
    /// The events with their timestamps, in ms since the Unix epoch.
    events: Vec<(u64, Event)>,
    /// The size of each checkpoint, and who has cosigned it.
    signed: Vec<(u64, Vec<Cosignature>)>,
}

impl Ledger {
    /// Assembles the ledger from its bundles. Returns `None` if no input is a bundle of a trusted ledger.
    /// [`super::check`] reports the bundles that are left out. Problems before `since_ms` (ms since the Unix epoch) are
    /// not reported.
    pub fn assemble(
        policy: &TrustPolicy,
        inputs: &[Input],
        since_ms: u64,
        findings: &mut Vec<String>,
    ) -> Option<Self> {
        let mut histories = BTreeMap::<&str, History>::new();
        for input in inputs {
            let Some(header) = ledger_header(policy, input) else { continue };
            let history = histories.entry(&header.signed.checkpoint.origin).or_default();
            findings.extend(
                history
                    .add_bundle(policy, input, header)
                    .err()
                    .map(|why| prefix_with_path(&input.path, why)),
            );
        }
        // A restored cluster has a new origin, and begins with the events of the old one.
        let (origin, history) =
            histories.into_iter().max_by_key(|(_, History { events, .. })| {
                events.iter().filter(|(_, event)| matches!(event, Event::Cluster { .. })).count()
            })?;
        let History { tree, mut events, mut signed } = history;
        // Receipts of the ledger have cosignatures too.
        for other in inputs
            .iter()
            .filter(|input| ledger_header(policy, input).is_none())
            .map(Input::checkpoint)
        {
            let Checkpoint { origin: of, size, root } = &other.checkpoint;
            if of == origin && tree.root_at(*size) == Some(*root) {
                signed.extend(
                    valid_cosignatures(policy, other).ok().map(|cosigned| (*size, cosigned)),
                );
            }
        }
        let witnessed = WitnessTimes::new(Origin::parse(origin)?, &signed);
        let (size, signers) = largest_cosigned_size(policy, signed);
        match (size, tree.size()) {
            (0, _) => findings.push(format!("too few nodes and witnesses of the trust policy have signed the ledger {origin}")),
            (size, all) if size < all => findings.push(format!(
                "the trust policy's quorum has signed only {size} of the ledger's {all} events. The others are not witnessed \
                 yet, or a witness has rejected them"
            )),
            _ => {}
        }
        events.truncate(size as usize);
        let as_of_ms = quorum_time_s(policy, &signers).saturating_mul(1000);
        // A trust policy without a quorum leaves no signature with a time.
        let signed_ms = if signers.is_empty() { u64::MAX } else { as_of_ms };
        witnessed.report_false_times(&events, signed_ms, since_ms, findings);
        let longest_wait = witnessed.longest_wait(&events, since_ms);
        let records = Records::replay(events, &witnessed, signed_ms, since_ms, findings);
        Some(Self {
            origin: origin.to_owned(),
            tree,
            size,
            signers,
            as_of_ms,
            longest_wait,
            records,
        })
    }

    pub fn origin(&self) -> Origin<'_> {
        Origin::parse(&self.origin).expect("checked when the file was found")
    }

    /// Returns true if [`Self::assemble`] has read this file as a part of the ledger.
    pub fn includes_file(&self, policy: &TrustPolicy, input: &Input) -> bool {
        ledger_header(policy, input)
            .is_some_and(|header| header.signed.checkpoint.origin == self.origin)
    }

    /// Whether a log belongs to this ledger's cluster, in its current incarnation or an earlier one.
    pub fn covers_log(&self, origin: Origin<'_>) -> bool {
        let was = |(_, incarnation): &(u64, String)| incarnation == origin.incarnation;
        origin.ledger_origin() == self.origin()
            || (origin.cluster == self.origin().cluster
                && self.records.incarnations.iter().any(was))
    }

    /// Returns whether the checkpoint's tree is a prefix of this ledger, or `None` if the quorum has not cosigned that
    /// many events.
    pub fn has_prefix(&self, checkpoint: &Checkpoint) -> Option<bool> {
        let root = self.tree.root_at(checkpoint.size).filter(|_| checkpoint.size <= self.size)?;
        Some(root == checkpoint.root)
    }
}

/// Returns the file's header, if the file is a bundle of a ledger that the trust policy trusts.
fn ledger_header<'a>(policy: &TrustPolicy, input: &'a Input) -> Option<&'a Header> {
    let Kind::Bundle(header) = &input.kind else { return None };
    (input.origin().is_ledger() && valid_cosignatures(policy, &header.signed).is_ok())
        .then_some(header)
}

impl History {
    /// Adds a bundle, which must overlap or directly follow the events added so far.
    fn add_bundle(
        &mut self,
        policy: &TrustPolicy,
        input: &Input,
        header: &Header,
    ) -> Result<(), String> {
        let fork = |index: u64| {
            format!("fork: another file has a different history of the ledger, by event {index}")
        };
        let (known, from) = (self.tree.size(), header.from);
        match self.tree.root_at(from) {
            None => return Err(format!("the ledger's events {known} to {} are missing", from - 1)),
            Some(root) if root != header.before.root() => return Err(fork(from.saturating_sub(1))),
            Some(_) => {}
        }
        // Nothing of a file is kept in memory unless it is intact.
        let mut reader = input.open_bundle(header)?;
        while reader.next_entry().map_err(|error| error.to_string())?.is_some() {}
        if reader.next_event().map_err(|error| error.to_string())?.is_some() {
            return Err("a bundle of the ledger has no receipts".to_owned());
        }
        let mut reader = input.open_bundle(header)?;
        while let Some(item) = reader.next_entry().map_err(|error| error.to_string())? {
            let entry = item.entry.filter(|entry| entry.imported_ms.is_none());
            let event = entry.and_then(|entry| Event::parse(&entry.text));
            let event = event.ok_or_else(|| {
                format!("event {} of the ledger is hidden or unknown", item.index)
            })?;
            match self.tree.leaf(item.index) {
                None => {
                    self.tree.push(item.leaf.hash());
                    self.events.push(event);
                }
                Some(known) if known != item.leaf.hash() => return Err(fork(item.index)),
                Some(_) => {}
            }
        }
        for signed in std::iter::once(&header.signed).chain(&header.witnessed) {
            let SignedCheckpoint { checkpoint: Checkpoint { origin, size, root }, .. } = signed;
            if *origin != header.signed.checkpoint.origin || self.tree.root_at(*size) != Some(*root)
            {
                return Err("fork: a witnessed checkpoint is not one of this ledger".to_owned());
            }
            self.signed.push((*size, valid_cosignatures(policy, signed)?));
        }
        Ok(())
    }
}

/// Returns the largest tree size that the quorum has cosigned, and the cosignatures. Cosigning a tree covers all of its
/// prefixes.
fn largest_cosigned_size(
    policy: &TrustPolicy,
    mut signed: Vec<(u64, Vec<Cosignature>)>,
) -> (u64, Vec<Cosignature>) {
    signed.sort_by_key(|(size, _)| Reverse(*size));
    let mut signers = Vec::new();
    for same in signed.chunk_by(|(one, _), (other, _)| one == other) {
        signers.extend(same.iter().flat_map(|(_, cosigned)| cosigned.iter().cloned()));
        if policy.has_quorum(&signers) {
            signers.sort_by_key(|one| (one.name.clone(), one.public, Reverse(one.at_s)));
            signers.dedup_by_key(|one| one.public);
            return (same[0].0, signers);
        }
    }
    (0, Vec::new())
}

/// Returns the latest Unix time, in seconds, for which the cosignatures made at or after that time still satisfy the
/// quorum.
fn quorum_time_s(policy: &TrustPolicy, signers: &[Cosignature]) -> u64 {
    let is_met_since = |at_s: &u64| {
        policy.has_quorum(
            &signers.iter().filter(|one| one.at_s >= *at_s).cloned().collect::<Vec<_>>(),
        )
    };
    signers.iter().map(|one| one.at_s).filter(is_met_since).max().unwrap_or(0)
}
