//! Compares the ledger with the audit shards that exist.

use std::io;

use tallykeep_machine::audit::EntryReader;
use tallykeep_machine::audit::load_shard;
use tallykeep_machine::audit::{ledger, store};
use tallykeep_machine::keys;
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{Field, ObjectRef, Shard, Table, entry_id, parse_day};
use tallykeep_primitives::corruption::Corruption;
use tallykeep_tlog::{Event, Leaf, LedgerState, NO_SALT, REDACTED, RedactedEntry, RetentionScope};

use super::reader::Reader;
use super::tree::read_leaves;
use crate::{Filter, Order, Snapshot, inconsistent};

/// An entry whose text was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redaction {
    /// The number of the entry's shard.
    pub shard: u64,
    /// The entry's sequence number.
    pub index: u64,
}

/// Parses the body of a ledger entry into its timestamp (ms since the Unix epoch) and its event.
fn parse_event(body: &[u8]) -> io::Result<(u64, Event)> {
    Event::parse(body).ok_or_else(|| inconsistent("malformed ledger event"))
}

/// Returns the redactions that a ledger event records.
fn to_redactions(event: Event) -> Vec<Redaction> {
    let Event::Redacted { shard, entries } = event else { return Vec::new() };
    entries.into_iter().map(|entry| Redaction { shard, index: entry.index }).collect()
}

/// Returns the ledger's shard, which is empty before the first event.
fn load_ledger(snapshot: &dyn Snapshot) -> io::Result<Shard> {
    Ok(load_shard(snapshot, &ledger::object_ref())?.unwrap_or_default())
}

/// Returns the redactions that the ledger records from the sequence number `first` onward.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn redactions(snapshot: &dyn Snapshot, first: u64) -> io::Result<Vec<Redaction>> {
    let events = ledger_events(snapshot, REDACTED, first, usize::MAX)?;
    Ok(events.into_iter().flat_map(|(_, event)| to_redactions(event)).collect())
}

/// Returns up to `limit` ledger events with this action, with their sequence numbers, starting at `first`.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn ledger_events(
    snapshot: &dyn Snapshot,
    action: &str,
    first: u64,
    limit: usize,
) -> io::Result<Vec<(u64, Event)>> {
    let filter = Filter { order: Order::Asc, ..Filter::default() }.with(Field::Action, action);
    let mut reader = Reader::new(snapshot, &load_ledger(snapshot)?, &filter)?;
    reader.resume(first);
    let mut events = Vec::new();
    while events.len() < limit
        && let Some(matches) = reader.next(snapshot, &filter, limit - events.len(), &mut 0)?
    {
        for found in matches {
            events.push((found.sequence, parse_event(&found.text)?.1));
        }
    }
    Ok(events)
}

/// A log's identity according to its `opened` event, which remains after the log expires.
#[derive(Clone, Debug)]
pub struct OpenedLog {
    /// The log's shard number.
    pub shard: u64,
    /// See [`Shard::title`].
    pub title: String,
    /// The log's object, without a name.
    pub object: ObjectRef,
}

/// Looks up the logs with these shard numbers in the ledger. Skips the ledger's own number.
///
/// # Errors
/// If the state cannot be read or is corrupt, or the ledger has no `opened` event for one of the logs.
pub fn find_opened_logs(
    snapshot: &dyn Snapshot,
    shards: impl Iterator<Item = u64>,
) -> io::Result<Vec<OpenedLog>> {
    let size = load_ledger(snapshot)?.next_sequence;
    let find = |target: u64| {
        // Logs are numbered in the order of their events.
        let (mut low, mut high) = (0, size);
        while low < high {
            let middle = low + (high - low) / 2;
            match ledger_events(snapshot, "opened", middle, 1)?.pop() {
                Some((_, Event::Opened { shard, log, object })) if shard == target => {
                    let object = ledger::decode_object_id(&object);
                    let object =
                        object.ok_or_else(|| inconsistent("invalid log location in the ledger"))?;
                    return Ok(OpenedLog { shard, title: log, object });
                }
                Some((sequence, Event::Opened { shard, .. })) if shard < target => {
                    low = sequence + 1
                }
                _ => high = middle,
            }
        }
        Err(inconsistent(format!("the ledger has no record of shard {target}")))
    };
    shards.filter(|shard| *shard != ledger::NUMBER).map(find).collect()
}

/// Returns true if the shard contains an unredacted entry with the index and id of `target`.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn is_unredacted(
    snapshot: &dyn Snapshot,
    shard: u64,
    target: &RedactedEntry,
) -> io::Result<bool> {
    if !store::contains(snapshot, shard, target.index)? {
        return Ok(false);
    }
    let mut entries = EntryReader::new(shard);
    let entry = entries.get(snapshot, target.index)?;
    Ok(entry_id(entry.body) == target.id.as_bytes() && entry.salt != NO_SALT)
}

/// Returns true if the ledger event at `sequence` records this redaction.
pub(crate) fn has_redaction(
    snapshot: &dyn Snapshot,
    sequence: u64,
    redaction: Redaction,
) -> io::Result<bool> {
    if !store::contains(snapshot, ledger::NUMBER, sequence)? {
        return Ok(false);
    }
    let (_, event) = parse_event(EntryReader::new(ledger::NUMBER).get(snapshot, sequence)?.body)?;
    Ok(to_redactions(event).contains(&redaction))
}

/// Replays the whole ledger. Returns the resulting state, and a message for each invalid event.
fn replay_ledger(snapshot: &dyn Snapshot) -> io::Result<(LedgerState, Vec<String>)> {
    let mut state = LedgerState::default();
    let mut wrong = Vec::new();
    let sequences = load_ledger(snapshot)?.sequences();
    EntryReader::new(ledger::NUMBER).for_each(snapshot, sequences, |index, entry| {
        let event = parse_event(entry.body).map_err(|error| error.to_string());
        let applied = event.and_then(|(at_ms, event)| state.apply(index, at_ms, &event));
        wrong.extend(applied.err().map(|why| format!("event {index}: {why}")));
        Ok(())
    })?;
    Ok((state, wrong))
}

/// Compares the audit shards with the ledger and the day index. Returns the log's title and a message for each
/// alteration found. `now_ms` is the time on the cluster's clock, in ms since the Unix epoch.
///
/// # Errors
/// If the state cannot be read. Corruption is returned as an alteration instead.
pub fn find_alterations(snapshot: &dyn Snapshot, now_ms: u64) -> io::Result<Vec<(String, String)>> {
    let (mut known, mut wrong) = replay_ledger(snapshot)?;
    if load_ledger(snapshot)?.first_sequence > 0 {
        wrong.push("events are marked as expired, but must never expire".to_owned());
    }
    let mut found: Vec<_> = wrong.into_iter().map(|what| ("ledger".to_owned(), what)).collect();
    // Each shard has an alarm.
    let (from, to) = keys::shard_alarm_range();
    let alarms = snapshot.scan(Table::Alarm, &from, &to, usize::MAX)?;
    for object in alarms.iter().filter_map(|(key, _)| keys::split_object(keys::split_alarm(key)?.1))
    {
        let shard = match load_shard(snapshot, &object) {
            Err(error) if Corruption::from_io(&error).is_some() => {
                found.push((object.title(), error.to_string()));
                continue;
            }
            read => read?,
        };
        let Some(shard) = shard else { continue };
        let wrong = match check_shard(snapshot, &object, &shard, &mut known, now_ms) {
            Err(error) if Corruption::from_io(&error).is_some() => vec![error.to_string()],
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

/// Returns a leaf's timestamp, in ms since the Unix epoch.
fn leaf_time_ms(leaf: &[u8]) -> Option<u64> {
    Leaf::parse(std::str::from_utf8(leaf).ok()?).map(|leaf| leaf.at_ms)
}

/// Returns the inconsistencies between a shard and the ledger, and removes the shard from the open logs in `replayed`.
fn check_shard(
    snapshot: &dyn Snapshot,
    object: &ObjectRef,
    shard: &Shard,
    replayed: &mut LedgerState,
    now_ms: u64,
) -> io::Result<Vec<&'static str>> {
    let mut wrong = Vec::new();
    let mut day = shard.day;
    match replayed.open_logs.remove(&shard.number) {
        Some(log) if log.object == ledger::encode_object_id(object) => {
            day = parse_day(&log.title).or(day)
        }
        _ => wrong.push("the ledger has no record of this log at this location"),
    }
    if let Some(day) = day
        && (shard.day != Some(day)
            || snapshot.get(Table::Day, &keys::day_key(object.namespace, day))?.as_deref()
                != Some(&object.id.0[..]))
    {
        wrong.push("this log is missing from the day index, so queries miss it");
    }
    let ends = shard.sorted_runs().flat_map(|run| {
        [(run.first_sequence, run.first_ms), (run.next_sequence.saturating_sub(1), run.last_ms)]
    });
    for (sequence, at_ms) in ends {
        let leaf = read_leaves(snapshot, shard, sequence, 1)?;
        if leaf.first().and_then(|leaf| leaf_time_ms(leaf)) != Some(at_ms) {
            wrong.push("its time range does not match its entries, so queries miss some");
        }
    }
    if let Some(last) = shard.first_sequence.checked_sub(1) {
        let expired = read_leaves(snapshot, shard, last, 1)?;
        // An entry is not younger than the ones after it, whatever its time.
        let next_ms = shard.sorted_runs().map(|run| run.first_ms).min().unwrap_or(u64::MAX);
        let at_ms =
            expired.first().and_then(|leaf| leaf_time_ms(leaf)).map(|at_ms| at_ms.min(next_ms));
        let scope = match object.namespace {
            usage_log::NAMESPACE => RetentionScope::Usage,
            namespace => RetentionScope::Namespace(hex::encode(namespace.0)),
        };
        let cutoff_ms = replayed.cutoff_ms(&scope, now_ms);
        if at_ms.is_none() || at_ms > cutoff_ms {
            wrong.push("entries are marked as expired, but have not expired");
        }
    }
    Ok(wrong)
}
