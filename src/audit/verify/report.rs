//! Reports what the files prove, who vouches for it, and what they do not prove.

use std::collections::BTreeSet;

use tallykeep_primitives::duration::format_ms;
use tallykeep_primitives::time::format_millis;
use tallykeep_tlog::{Checkpoint, Cosignature, Origin, Retention, RetentionScope};

use super::Period;
use super::check::{LogStats, Receipt, Trust, VerifiedFiles, VerifiedLog};
use super::coverage::{RECORDED_WITHIN_MS, subtract_ranges};
use super::input::Inputs;
use super::ledger::Ledger;

/// The result of a successful verification.
pub(super) struct Report<'a> {
    pub inputs: &'a Inputs,
    pub checked: VerifiedFiles<'a>,
    pub ledger: Option<&'a Ledger>,
    /// A line for each restore, change of keys and dissenting witness.
    pub notes: Vec<String>,
    pub period: Period,
    /// The number of entries that are too new for the archive.
    pub unarchived: u64,
}

impl Report<'_> {
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for receipt in &self.checked.receipts {
            lines.extend(self.format_receipt(receipt));
        }
        if self.inputs.has_archive {
            lines.extend(self.format_archive());
        } else {
            lines.extend(self.checked.logs.values().flat_map(|entries| self.format_log(entries)));
        }
        lines.extend(self.ledger.into_iter().flat_map(|ledger| self.format_ledger(ledger)));
        lines.extend(self.notes.iter().cloned());
        let why = "it is from outside the period, and no trusted ledger records it";
        let unchecked = self.inputs.unfinished.iter().map(|path| (&**path, "it is incomplete"));
        let unchecked = unchecked.chain(self.checked.skipped.iter().map(|path| (*path, why)));
        lines.extend(
            unchecked.map(|(path, why)| format!("Not checked, because {why}: {}", path.display())),
        );
        lines.push(self.format_caveats());
        lines
    }

    fn format_receipt(&self, receipt: &Receipt<'_>) -> Vec<String> {
        let Receipt { proof, extra, trust, recorded } = receipt;
        let Checkpoint { origin, size, .. } = &proof.signed.checkpoint;
        let number = proof.index + 1;
        let mut what = match (extra.entry.imported_ms, extra.entry.redaction_event()) {
            (Some(at_ms), _) => format!(
                "It was imported at {}. Its own time is only what the import claimed.",
                format_millis(at_ms)
            ),
            (None, Some(_)) => "Its id and its time are as they were logged.".to_owned(),
            (None, None) => "Its text, its id and its time are as they were logged.".to_owned(),
        };
        what.extend(
            extra
                .entry
                .redaction_event()
                .map(|event| format!(" Event {event} of the ledger has redacted its text.")),
        );
        if Origin::parse(origin)
            .is_some_and(|origin| origin.title.starts_with(tallykeep_tlog::USAGE_TITLE))
        {
            what += " This is a usage log: the nodes wrote the entry, not a client.";
        }
        if let Some(head) = recorded {
            what += &format!(
                " The ledger recorded it at {}, by the nodes' clock.",
                format_millis(head.at_ms)
            );
            what.extend(head.witnessed_ms.map(|at_ms| {
                format!(" The witnesses show only that it existed at {}.", format_millis(at_ms))
            }));
        }
        let proven = format!(
            "Proven: the log {origin} has this entry, as number {number} of {size}. {what}"
        );
        [
            vec![String::from_utf8_lossy(&extra.entry.text).into_owned(), proven],
            format_trust(origin, trust),
        ]
        .concat()
    }

    fn format_log(&self, entries: &VerifiedLog<'_>) -> Vec<String> {
        let Checkpoint { origin, size, .. } = entries.checkpoint;
        let which = match self.period == Period::default() {
            true => "all of them".to_owned(),
            false => format!("all of those{}", self.format_period()),
        };
        let proven = format!(
            "Proven: the log {origin} had {size} entries, and these are {which}, in their order, as they were logged.{}",
            format_log_notes(entries)
        );
        [vec![proven], format_trust(origin, &entries.trust)].concat()
    }

    fn format_archive(&self) -> Vec<String> {
        let logs = self.checked.logs.len();
        let period = self.format_period();
        let except = match self.unarchived {
            0 => String::new(),
            count => format!(", except for {count} newer entries that are not archived yet"),
        };
        let redacted = match self.count_redacted() {
            0 => String::new(),
            count => format!(" However, the texts of {count} entries in these logs were redacted."),
        };
        let mut lines = vec![format!(
            "Proven: the archive has {logs} logs, as they were logged, and no entry{period} is missing{except}.{redacted}"
        )];
        for ((_, shard), entries) in &self.checked.logs {
            let title = Origin::parse(&entries.checkpoint.origin).map_or("", |origin| origin.title);
            let has = entries.ranges.iter().map(|(all, first_text)| *first_text..all.end).collect();
            let all = || std::iter::once(0..entries.checkpoint.size).collect();
            let has = subtract_ranges(all(), subtract_ranges(all(), has));
            let has: Vec<_> =
                has.iter().map(|range| format!("{} to {}", range.start + 1, range.end)).collect();
            let has = if has.is_empty() { "without texts".to_owned() } else { has.join(", ") };
            lines.push(format!("  {title}/{shard}: entries {has}.{}", format_log_notes(entries)));
        }
        lines
    }

    /// Counts the redacted entries of all logs. After a restore, the logs of two ledgers can have entries in common.
    fn count_redacted(&self) -> usize {
        let mut distinct = BTreeSet::new();
        for ((_, shard), log) in &self.checked.logs {
            distinct.extend(log.redacted.iter().map(|entry| (shard, entry)));
        }
        distinct.len()
    }

    fn format_period(&self) -> String {
        let since = self.period.since_ms.map(|ms| format!(" from {}", format_millis(ms)));
        let until = self.period.until_ms.map(|ms| format!(" until {}", format_millis(ms)));
        since.into_iter().chain(until).collect()
    }

    fn format_ledger(&self, ledger: &Ledger) -> Vec<String> {
        let origin = ledger.origin();
        let records = &ledger.records;
        let mut lines = vec![format!(
            "Proven: the ledger {origin} had {} events at {}, and these are all of them.",
            ledger.size,
            format_millis(ledger.as_of_ms)
        )];
        lines.extend(format_signers(origin, &ledger.signers));
        for (_, from_ms, to_ms) in &records.clock_rollbacks {
            lines.push(format!(
                "Note: the cluster's clock was set back from {} to {}.",
                format_millis(*from_ms),
                format_millis(*to_ms)
            ));
        }
        for Retention { event, at_ms, scope, .. } in &records.state.retentions {
            let [before_ms, after_ms] =
                [*event, event + 1].map(|event| records.state.retention_ms_before(scope, event));
            let (Some(before_ms), Some(after_ms)) = (before_ms, after_ms) else { continue };
            let change = match scope {
                RetentionScope::Namespace(namespace) => {
                    format!("retention of the logs at {}… was changed", namespace.escape_debug())
                }
                _ if before_ms <= after_ms => continue,
                RetentionScope::Usage => "usage retention was shortened".to_owned(),
                RetentionScope::Default => "retention was shortened".to_owned(),
            };
            let [from, to] = [before_ms, after_ms].map(format_ms);
            let at = format_millis(*at_ms);
            lines.push(format!("Note: the {change} from {from} to {to} at {at}."));
        }
        for (at_ms, name) in &records.releases {
            lines.push(format!(
                "Note: the legal hold {name} was released at {}.",
                format_millis(*at_ms)
            ));
        }
        for (shard, stay_ms) in &records.early_expiries {
            lines.push(format!(
                "Note: entries of the log {}/{shard} have expired {} after the ledger recorded them, because they were dated \
                 earlier, as by an import. Nothing proves those dates.",
                records.logs[shard].title,
                format_ms(stay_ms / 1000 * 1000)
            ));
        }
        if let Some((dated_ms, signed_ms)) = ledger.longest_wait {
            lines.push(format!(
                "Note: in these files, too few witnesses have signed the events from {} on until {}. Entries with a time in between \
                 may have been backdated. A ledger that you have kept from that time would show it.",
                format_millis(dated_ms),
                format_millis(signed_ms)
            ));
        }
        // Another binding can have a log with the same name, and so can a log that came after it had expired.
        let given: BTreeSet<_> =
            self.inputs.files.iter().map(|input| input.origin().shard).collect();
        let titles: BTreeSet<_> =
            given.iter().filter_map(|shard| Some(&records.logs.get(shard)?.title)).collect();
        for (shard, log) in &records.logs {
            if titles.contains(&log.title) && !given.contains(shard) {
                lines.push(format!(
                    "Note: the ledger has another log with the same name: {}/{shard}, at {}.",
                    log.title, log.object
                ));
            }
        }
        let has_bundle = |shard: &&u64| self.checked.logs.keys().any(|(_, given)| given == *shard);
        let others = records.logs.keys().filter(|shard| !has_bundle(shard)).count();
        if others > 0 && !self.inputs.has_archive {
            lines.push(format!("Not checked: no archive was given, so {others} of the ledger's logs may be missing or incomplete."));
        }
        lines
    }

    fn format_caveats(&self) -> String {
        let is_witnessed = self.ledger.is_some_and(|ledger| {
            let is_outside = |one: &Cosignature| !ledger.origin().is_node(&one.name);
            ledger.signers.iter().any(is_outside)
        });
        let operator = if is_witnessed {
            ""
        } else {
            " Without an external witness, anyone who controls the nodes could have rewritten all of this."
        };
        let unchecked = self.period.since_ms.map_or(String::new(), |since_ms| {
            format!(" that entries from before {} were allowed to expire,", format_millis(since_ms))
        });
        format!(
            "Not proven: that what the entries say is true, that the nodes' clocks were right,{unchecked} and that no entry came later.{operator}"
        )
    }
}

fn format_log_notes(entries: &VerifiedLog<'_>) -> String {
    let LogStats { imported, unerased, delay_ms } = entries.counts;
    let redacted = entries.redacted.len();
    let expired = entries
        .ranges
        .iter()
        .filter(|(all, _)| all.start == 0)
        .map(|(_, first_text)| *first_text)
        .min()
        .unwrap_or(0);
    let mut remarks = String::new();
    if expired > 0 {
        remarks += &format!(
            " The first {expired} have expired, by the ledger, so there are only their hashes."
        );
    }
    if redacted > 0 {
        remarks += &format!(" The texts of {redacted} were redacted, by the ledger.");
    }
    if unerased > 0 {
        remarks +=
            &format!(" The texts of {unerased} are still here, and were redacted in the cluster.");
    }
    if imported > 0 {
        remarks +=
            &format!(" {imported} were imported: their times are only what the import claimed.");
    }
    if delay_ms > RECORDED_WITHIN_MS {
        let delay = format_ms(delay_ms / 60_000 * 60_000);
        remarks += &format!(" Some were in the ledger only {delay} after their time.");
    }
    remarks
}

fn format_trust(origin: &str, trust: &Trust) -> Vec<String> {
    match (trust, Origin::parse(origin)) {
        (Trust::Signed(cosigned), Some(origin)) => format_signers(origin, cosigned),
        _ => vec!["The ledger vouches for it.".to_owned()],
    }
}

fn format_signers(origin: Origin<'_>, cosigned: &[Cosignature]) -> Vec<String> {
    let (nodes, witnesses): (Vec<_>, Vec<_>) =
        cosigned.iter().partition(|one| origin.is_node(&one.name));
    let mut lines = Vec::new();
    for (what, who) in [
        ("These nodes have computed the same log from their own disks, and signed it:", nodes),
        ("These external witnesses have seen that it has only grown, and signed it:", witnesses),
    ] {
        lines.extend((!who.is_empty()).then(|| what.to_owned()));
        lines.extend(who.iter().map(|one| {
            format!("  {}, at {}", one.name, format_millis(one.at_s.saturating_mul(1000)))
        }));
    }
    if lines.is_empty() {
        lines.push(
            "Only the log's own key has signed it: the trust policy requires no node and no witness."
                .to_owned(),
        );
    }
    lines
}
