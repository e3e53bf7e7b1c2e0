//! Compares the ledger with the audit shards that exist.

use std::io;

use tallykeep_machine::audit::ledger;
use tallykeep_machine::audit::{EntryRecord, term};
use tallykeep_machine::keys::{self, Alarm};
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{Field, ObjectRef, Shard, Table, View, id_in, named_day};
use tallykeep_primitives::corruption::Corruption;
use tallykeep_tlog::{Event, Leaf, LedgerState, NO_SALT, RedactedEntry};

use super::tree::{leaves, shard};
use crate::{Snapshot, inconsistent};

/// An entry whose text was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redaction {
    /// The number of its shard.
    pub shard: u64,
    /// Its sequence number.
    pub index: u64,
}

/// Reads a row of the ledger: the time in ms since the Unix epoch, and the event.
fn event(value: &[u8]) -> io::Result<(u64, Event)> {
    let event = Event::parse(EntryRecord::decode(value)?.body);
    event.ok_or_else(|| inconsistent("malformed ledger event"))
}

/// The redactions in a row of the ledger.
fn redactions_in(value: &[u8]) -> io::Result<Vec<Redaction>> {
    let (_, Event::Redacted { shard, entries }) = event(value)? else { return Ok(Vec::new()) };
    Ok(entries.into_iter().map(|entry| Redaction { shard, index: entry.index }).collect())
}

/// The redactions in the ledger from the sequence number `first` on.
///
/// # Errors
/// If the state cannot be read or is damaged.
pub fn redactions(snapshot: &dyn Snapshot, first: u64) -> io::Result<Vec<Redaction>> {
    let (from, (_, to)) = (keys::entry(ledger::NUMBER, first), keys::entries(ledger::NUMBER));
    let mut redactions = Vec::new();
    snapshot.each(Table::Entry, (&from, &to), false, &mut |_, value| {
        redactions.push(redactions_in(value));
        true
    })?;
    Ok(redactions.into_iter().collect::<io::Result<Vec<_>>>()?.concat())
}

/// The first `limit` events with this action from the sequence number `first` on, each with its own.
///
/// # Errors
/// If the state cannot be read or is damaged.
pub fn events(
    view: &dyn View,
    action: &str,
    first: u64,
    limit: usize,
) -> io::Result<Vec<(u64, Event)>> {
    let key = |sequence| keys::index(ledger::NUMBER, Field::Action, term(action), sequence);
    let rows = view.scan(Table::Index, &key(first), &key(u64::MAX), limit)?;
    let events = rows.iter().map(|(key, _)| {
        let missing = || inconsistent("an indexed ledger event is missing");
        let sequence = keys::sequence(key).ok_or_else(missing)?;
        let row = view.get(Table::Entry, &keys::entry(ledger::NUMBER, sequence))?;
        Ok((sequence, event(&row.ok_or_else(missing)?)?.1))
    });
    events.collect()
}

/// A log, as the ledger knows it also after it has expired.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The number of its shard.
    pub shard: u64,
    /// See [`Shard::title`].
    pub title: String,
    /// Its object, without a name.
    pub object: ObjectRef,
}

/// The logs with these numbers. The ledger itself is left out.
///
/// # Errors
/// If the state cannot be read or is damaged, or the ledger has not opened one of them.
pub fn opened(
    snapshot: &dyn Snapshot,
    shards: impl Iterator<Item = u64>,
) -> io::Result<Vec<Opened>> {
    let size = shard(snapshot, &ledger::object())?.map_or(0, |ledger| ledger.next_sequence);
    let find = |wanted: u64| {
        // Logs are numbered in the order of their events.
        let (mut low, mut high) = (0, size);
        while low < high {
            let middle = low + (high - low) / 2;
            match events(snapshot, "opened", middle, 1)?.pop() {
                Some((_, Event::Opened { shard, log, object })) if shard == wanted => {
                    let object = ledger::object_at(&object);
                    let object =
                        object.ok_or_else(|| inconsistent("invalid log location in the ledger"))?;
                    return Ok(Opened { shard, title: log, object });
                }
                Some((sequence, Event::Opened { shard, .. })) if shard < wanted => {
                    low = sequence + 1
                }
                _ => high = middle,
            }
        }
        Err(inconsistent(format!("the ledger has no record of shard {wanted}")))
    };
    shards.filter(|shard| *shard != ledger::NUMBER).map(find).collect()
}

/// Whether the shard with this number has an entry with this index and this id, which is not redacted.
///
/// # Errors
/// If the state cannot be read or is damaged.
pub fn has_text(view: &dyn View, shard: u64, wanted: &RedactedEntry) -> io::Result<bool> {
    let Some(row) = view.get(Table::Entry, &keys::entry(shard, wanted.index))? else {
        return Ok(false);
    };
    let entry = EntryRecord::decode(&row)?;
    Ok(id_in(entry.body) == wanted.id.as_bytes() && entry.salt != NO_SALT)
}

/// Whether event `sequence` of the ledger has this redaction.
pub(crate) fn has(snapshot: &dyn Snapshot, sequence: u64, wanted: Redaction) -> io::Result<bool> {
    let value = snapshot.get(Table::Entry, &keys::entry(ledger::NUMBER, sequence))?;
    value.map_or(Ok(false), |value| Ok(redactions_in(&value)?.contains(&wanted)))
}

/// Replays the whole ledger. Also returns what is wrong with its events, one sentence each.
fn replay(snapshot: &dyn Snapshot) -> io::Result<(LedgerState, Vec<String>)> {
    let (mut state, mut wrong, mut index) = (LedgerState::default(), Vec::new(), 0);
    let (from, to) = keys::entries(ledger::NUMBER);
    snapshot.each(Table::Entry, (&from, &to), false, &mut |_, value| {
        let event = event(value).map_err(|error| error.to_string());
        let applied = event.and_then(|(at_ms, event)| state.apply(index, at_ms, &event));
        wrong.extend(applied.err().map(|why| format!("event {index}: {why}")));
        index += 1;
        true
    })?;
    Ok((state, wrong))
}

/// Compares the audit shards with the ledger, and with the index of days. Returns what somebody must have altered: for each
/// alteration the title of the log, and one sentence. `now_ms` is the cluster's time, in ms since the Unix epoch.
///
/// # Errors
/// If the state cannot be read. What is damaged is an alteration.
pub fn alterations(snapshot: &dyn Snapshot, now_ms: u64) -> io::Result<Vec<(String, String)>> {
    let (mut known, mut wrong) = replay(snapshot)?;
    if shard(snapshot, &ledger::object())?.is_some_and(|ledger| ledger.first_sequence > 0) {
        wrong.push("events are marked as expired, but must never expire".to_owned());
    }
    let mut found: Vec<_> = wrong.into_iter().map(|what| ("ledger".to_owned(), what)).collect();
    // Each shard has an alarm.
    let (from, to) = keys::alarms_between(Alarm::Shard, 0, u64::MAX - 1);
    let mut objects = Vec::new();
    snapshot.each(Table::Alarm, (&from, &to), true, &mut |alarm, _| {
        let object = keys::split_alarm(alarm).and_then(|(_, object)| keys::split_object(object));
        objects.extend(object);
        true
    })?;
    for object in objects {
        let shard = match shard(snapshot, &object) {
            Err(error) if Corruption::of(&error).is_some() => {
                found.push((object.title(), error.to_string()));
                continue;
            }
            read => read?,
        };
        let Some(shard) = shard else { continue };
        let wrong = match compare(snapshot, &object, &shard, &mut known, now_ms) {
            Err(error) if Corruption::of(&error).is_some() => vec![error.to_string()],
            compared => compared?.into_iter().map(str::to_owned).collect(),
        };
        found.extend(wrong.into_iter().map(|what| (shard.title.clone(), what)));
    }
    if !known.open_logs.is_empty() {
        let missing: Vec<_> = known.open_logs.into_keys().collect();
        let what =
            format!("the ledger lists the shards {missing:?}, which are missing on this node");
        found.push(("ledger".to_owned(), what));
    }
    Ok(found)
}

/// The time in a leaf, in ms since the Unix epoch.
fn time_in(leaf: &[u8]) -> Option<u64> {
    Leaf::parse(std::str::from_utf8(leaf).ok()?).map(|leaf| leaf.at_ms)
}

/// Returns what is wrong with a shard, and removes it from the open ones.
fn compare(
    snapshot: &dyn Snapshot,
    object: &ObjectRef,
    shard: &Shard,
    known: &mut LedgerState,
    now_ms: u64,
) -> io::Result<Vec<&'static str>> {
    let mut wrong = Vec::new();
    let mut day = shard.day;
    match known.open_logs.remove(&shard.number) {
        Some(log) if log.place == ledger::place(object) => day = named_day(&log.title).or(day),
        _ => wrong.push("the ledger has no record of this log at this location"),
    }
    if let Some(day) = day
        && (shard.day != Some(day)
            || snapshot.get(Table::Day, &keys::day(object.namespace, day))?.as_deref()
                != Some(&object.id.0[..]))
    {
        wrong.push("this log is missing from the day index, so queries miss it");
    }
    let ends = shard.runs().flat_map(|run| {
        [(run.first_sequence, run.first_ms), (run.next_sequence.saturating_sub(1), run.last_ms)]
    });
    for (sequence, at_ms) in ends {
        let leaf = leaves(snapshot, shard, sequence, 1)?;
        if leaf.first().and_then(|leaf| time_in(leaf)) != Some(at_ms) {
            wrong.push("its time range does not match its entries, so queries miss some");
        }
    }
    if let Some(last) = shard.first_sequence.checked_sub(1) {
        let expired = leaves(snapshot, shard, last, 1)?;
        // An entry is not younger than the ones after it, whatever its time.
        let next_ms = shard.runs().map(|run| run.first_ms).min().unwrap_or(u64::MAX);
        let at_ms = expired.first().and_then(|leaf| time_in(leaf)).map(|at_ms| at_ms.min(next_ms));
        let cutoff_ms = known.cutoff_ms(object.namespace == usage_log::NAMESPACE, now_ms);
        if at_ms.is_none() || at_ms > cutoff_ms {
            wrong.push("entries are marked as expired, but have not expired");
        }
    }
    Ok(wrong)
}
