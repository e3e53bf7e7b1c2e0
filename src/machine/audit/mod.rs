//! Audit shards: appends entries, and removes them after their retention.
//!
//! Invariants:
//! - The sequence numbers of a shard are dense, and timestamps decrease only between runs
//!   ([`Shard::sorted_runs`]). So within each run, a time range is a range of sequence numbers.
//! - The machine stores the body of an entry unchanged. It reads only the id, and the values for a [`value_filter`].
//! - A shard has a row and exactly one alarm row while it has entries, and neither otherwise. Only the [`ledger`] has
//!   no alarm, because it never expires. The alarm's time is the timestamp of the first entry, or later if expired
//!   entries were imported (`import.rs`) or a legal hold covers the shard. The alarm's time does not include the
//!   retention, so a change of the retention rewrites no alarms. An entry is due for removal when
//!   `time + retention <= now`, by the confirmed date ([`super::Clock`]), or somewhat later if an archive is configured
//!   ([`super::Cutoffs`]).
//! - Each entry is a leaf of its shard's Merkle tree ([`tallykeep_tlog`]). When the entry expires, its leaf stays until the whole
//!   shard has expired. So the proofs of later entries stay valid.

pub mod archive;
mod block;
pub mod denials;
pub mod dry_run;
pub(crate) mod entry;
pub mod feed;
pub(crate) mod fields;
pub mod head;
pub(crate) mod import;
pub mod index;
pub mod json;
pub mod ledger;
pub mod legal_hold;
mod record;
pub mod redaction;
pub mod signers;
pub mod store;
pub mod sweep;
pub mod value_filter;
pub mod witnesses;

use std::io;

use tallykeep_tlog::Event;

use self::entry::utc_day;
pub use self::record::EntryRecord;
pub use self::store::EntryReader;
use self::sweep::Sweep;
use crate::cluster::quota::KEY_BYTES;
use crate::cluster::settings::SettingsRecord;
use crate::command::{NewEntry, ShardRef};
use crate::error::ApplyResult;
use crate::format::HOLD_RECHECK_MS;
use crate::object::{
    NamespaceId, ObjectRecord, ObjectRef, ObjectState, Run, Shard, TimeRegression,
};
use crate::outcome::{Outcome, Rejection, TickStats};
use crate::table::{Overlay, Table, View, corrupt, read};
use crate::{SINCE_0_6, Transaction, keys};

/// Appends a client's entry with the batch's timestamp and a new id. The default shard is that of the current day.
pub(super) fn log(tx: &mut Transaction, new: &NewEntry) -> ApplyResult<Outcome> {
    let (object, day) = resolve_shard(tx, &new.shard);
    let id = tx.next_entry_id();
    let body = entry::build_body(id, tx.now_ms(), &new.fields);
    let known = find_for_append(tx, &object)?;
    check_append(tx, &object, known.as_deref(), &body)?;
    if !append_new(tx, known, (&object, day), new, &body)? {
        return Err(Rejection::OtherClass.into());
    }
    Ok(Outcome::Logged { id })
}

/// Appends a client's entry like [`log`], but with other `fields`, and whatever the quota.
pub(super) fn log_beyond_quota(
    tx: &mut Transaction,
    new: &NewEntry,
    fields: &[u8],
) -> io::Result<()> {
    let (object, day) = resolve_shard(tx, &new.shard);
    let body = entry::build_body(tx.next_entry_id(), tx.now_ms(), fields);
    let known = find_for_append(tx, &object)?;
    append_new(tx, known, (&object, day), new, &body).map(drop)
}

/// Appends `body` like [`append`], with the batch's timestamp. Creates the shard unless its record is `known`.
fn append_new(
    tx: &mut Transaction,
    known: Option<Box<ObjectRecord>>,
    (object, day): (&ObjectRef, Option<u32>),
    new: &NewEntry,
    body: &[u8],
) -> io::Result<bool> {
    let now_ms = tx.now_ms();
    let record = match known {
        Some(record) => record,
        None => create_shard(tx, now_ms, object)?,
    };
    let indexed = new.indexed.each_ref().map(Option::as_deref);
    let entry = EntryRecord::new(now_ms, indexed, tx.entry_salt(body), body);
    append(tx, record, object, day, entry)
}

/// Resolves a shard reference to its object, and to its day if it is a daily shard.
fn resolve_shard(tx: &mut Transaction, shard: &ShardRef) -> (ObjectRef, Option<u32>) {
    match shard {
        ShardRef::Day { key } => {
            let (object, day) = tx.daily_shard(key, tx.now_ms());
            (object, Some(day))
        }
        ShardRef::Object { object, key } => match &object.name {
            Some(name) => (object.clone(), entry::parse_day(name)),
            // Only the id is known. Clients can compute the id of the day's shard themselves.
            None => match tx.daily_shard(key, tx.now_ms()) {
                (today, day) if today.id == object.id => (today, Some(day)),
                _ => (object.clone(), None),
            },
        },
    }
}

/// Rejects an entry with this body if the object is a limiter, or if a quota would be exceeded.
/// `existing` is the object's record, if the object exists.
pub(super) fn check_append(
    tx: &mut Transaction,
    object: &ObjectRef,
    existing: Option<&ObjectRecord>,
    body: &[u8],
) -> Result<(), Rejection> {
    let before = match existing.map(|record| &record.state) {
        None => None,
        Some(ObjectState::Shard(shard)) => Some(shard.quota_bytes()),
        Some(ObjectState::Limiter(_)) => return Err(Rejection::OtherClass),
    };
    let after = before.unwrap_or(0).saturating_add(KEY_BYTES + body.len() as u64);
    tx.usage.check_growth(&tx.settings.quotas, object, before, after)
}

/// Reads an object's record, if the object exists.
///
/// # Errors
/// If the record cannot be read.
pub fn find_object(view: &dyn View, object: &ObjectRef) -> io::Result<Option<ObjectRecord>> {
    read(view, Table::Object, &keys::object(object))
}

/// Reads an object's record like [`find_object`], in order to pass it to [`append`].
pub(super) fn find_for_append(
    tx: &Transaction,
    object: &ObjectRef,
) -> io::Result<Option<Box<ObjectRecord>>> {
    tx.rows.read_for_update(Table::Object, &keys::object(object))
}

/// Reads an object's shard. Returns `None` if the object does not exist or is a limiter.
///
/// # Errors
/// If the record cannot be read.
pub fn load_shard(view: &dyn View, object: &ObjectRef) -> io::Result<Option<Shard>> {
    Ok(match find_object(view, object)?.map(|record| record.state) {
        Some(ObjectState::Shard(shard)) => Some(shard),
        _ => None,
    })
}

/// Creates a shard whose first entry has the time `first_ms`, and logs that in the ledger.
pub(super) fn create_shard(
    tx: &mut Transaction,
    first_ms: u64,
    object: &ObjectRef,
) -> io::Result<Box<ObjectRecord>> {
    sweep::put_alarm(&mut tx.rows, tx.settings, first_ms, &keys::object(object))?;
    if object.namespace == denials::NAMESPACE {
        let number = denials::next_shard_number(&tx.rows)?;
        return Ok(new_shard_record(tx.now_ms(), number, object, first_ms));
    }
    tx.registers.shards += 1;
    let number = tx.registers.shards;
    let id = ledger::encode_object_id(object);
    ledger::log(tx, &Event::Opened { shard: number, log: object.title(), object: id })?;
    Ok(new_shard_record(tx.now_ms(), number, object, first_ms))
}

/// Builds the record of an empty shard whose first entry will have the timestamp `first_ms`.
pub(super) fn new_shard_record(
    created_ms: u64,
    number: u64,
    object: &ObjectRef,
    first_ms: u64,
) -> Box<ObjectRecord> {
    let title = object.title();
    let shard = Shard { number, title, first_ms, last_ms: first_ms, ..Shard::default() };
    Box::new(ObjectRecord { name: None, created_ms, state: ObjectState::Shard(shard) })
}

/// Appends an entry to a shard, and returns `false` if the object is not a shard. The first entry of a day seals the
/// shards of earlier days.
pub(super) fn append(
    tx: &mut Transaction,
    mut record: Box<ObjectRecord>,
    object: &ObjectRef,
    day: Option<u32>,
    entry: EntryRecord<'_>,
) -> io::Result<bool> {
    let ObjectState::Shard(shard) = &mut record.state else { return Ok(false) };
    if std::mem::take(&mut shard.is_sealed) {
        ledger::log(tx, &Event::Reopened { shard: shard.number })?;
    }
    // The day is still unset if the shard is new, or was created by id alone on another day.
    if shard.day.is_none()
        && let Some(day) = day
    {
        shard.day = Some(day);
        tx.rows.put(Table::Day, keys::day_key(object.namespace, day), object.id.0.to_vec());
    }
    // A client may have created today's log by name on an earlier day.
    let today = utc_day(tx.now_ms());
    if shard.day == Some(today)
        && (shard.entry_count() == 0 || utc_day(shard.last_ms) < today)
        && !denials::is_denial_shard(shard)
    {
        seal_shards_before(tx, object.namespace, today)?;
    }
    if record.name.is_none() {
        record.name.clone_from(&object.name);
    }
    // The shard has a row only if it has entries.
    let before = (shard.entry_count() > 0).then(|| shard.quota_bytes());
    let sequence = shard.next_sequence;
    if entry.at_ms < shard.last_ms {
        let step = TimeRegression { sequence, from_ms: shard.last_ms, to_ms: entry.at_ms };
        shard.steps_back.push(step);
        if entry.at_ms < shard.first_ms {
            move_expiry_alarm(tx, object, shard, entry.at_ms)?;
        }
    }
    feed::assign_offset(tx, object, shard)?;
    store::push(&mut tx.rows, shard, entry)?;
    let number = shard.number;
    shard.tree.push(sequence, tallykeep_tlog::leaf_hash(&entry.leaf()), |level, index, root| {
        tx.rows.put(Table::Tree, keys::tree_node_key(number, level, index), root.to_vec());
    });
    shard.last_ms = entry.at_ms;
    shard.bytes += entry.body.len() as u64;
    let after = shard.quota_bytes();
    tx.usage.resize(object.namespace, before, Some(after));
    tx.usage.warn_near_quota(&tx.settings.quotas, object, before, after);
    let key = keys::object(object);
    head::mark_changed(tx, &key, shard, Some(entry.at_ms));
    tx.rows.write_typed(Table::Object, key, record);
    Ok(true)
}

/// Reschedules a shard's expiry alarm to `to_ms`. Does nothing unless the alarm is still set to the timestamp of the
/// shard's first entry.
pub(super) fn move_expiry_alarm(
    tx: &mut Transaction,
    object: &ObjectRef,
    shard: &Shard,
    to_ms: u64,
) -> io::Result<()> {
    let object = keys::object(object);
    let alarm = keys::shard_alarm(shard.first_ms, &object);
    if tx.rows.get(Table::Alarm, &alarm)?.is_some() {
        tx.rows.delete(Table::Alarm, alarm);
        sweep::put_alarm(&mut tx.rows, tx.settings, to_ms, &object)?;
    }
    Ok(())
}

/// Seals the namespace's unsealed daily shards before `day`, by recording their heads in the ledger.
fn seal_shards_before(tx: &mut Transaction, namespace: NamespaceId, day: u32) -> io::Result<()> {
    let from = keys::day_key(namespace, 0);
    let to = keys::day_key(namespace, day);
    for (_, id) in tx.rows.scan(Table::Day, &from, &to, usize::MAX)? {
        let key = [&namespace.0[..], &id].concat();
        let record: Option<ObjectRecord> = read(&tx.rows, Table::Object, &key)?;
        let mut record = record.ok_or_else(|| corrupt("the day index refers to a missing log"))?;
        if let ObjectState::Shard(shard) = &mut record.state
            && !std::mem::replace(&mut shard.is_sealed, true)
        {
            head::record_head(tx, &key, shard, Event::Sealed)?;
            tx.rows.write(Table::Object, key, &record);
        }
    }
    Ok(())
}

/// Removes expired audit entries within the limits of one tick: whole shards, and at most `entries_max` individual
/// entries.
pub(super) fn remove_expired(
    tx: &mut Transaction,
    entries_max: usize,
    stats: &mut TickStats,
) -> io::Result<()> {
    let mut due = Vec::new();
    for sweep in Sweep::list(&SettingsRecord::load(&tx.rows)?) {
        let Some(cutoff_ms) = tx.confirmed_ms().checked_sub(sweep.retention_ms) else { continue };
        let (alarms, has_more) = sweep.advance(&mut tx.rows, tx.settings, cutoff_ms)?;
        stats.more |= has_more;
        due.extend(alarms.into_iter().map(|alarm| (alarm, cutoff_ms)));
    }
    let mut budget = entries_max as u64;
    for (alarm, cutoff_ms) in due {
        if budget == 0 {
            break;
        }
        let before = stats.entries;
        expire_shard(tx, &alarm, cutoff_ms, u64::MAX, budget, stats)?;
        budget -= stats.entries - before;
    }
    stats.more |= budget == 0;
    Ok(())
}

/// Removes expired entries from the shard that the row key `alarm` refers to: either the whole shard, or at most
/// `budget` entries. Only entries up to the timestamp `cutoff_ms` and before the sequence number `until` are removed.
/// Returns the time of the shard's next expiry alarm, or `None` if the shard was removed.
pub(super) fn expire_shard(
    tx: &mut Transaction,
    alarm: &[u8],
    cutoff_ms: u64,
    until_sequence: u64,
    entries_max: u64,
    stats: &mut TickStats,
) -> io::Result<Option<u64>> {
    let (_, object) = keys::split_alarm(alarm).ok_or_else(|| corrupt("invalid alarm key"))?;
    let namespace = object.first_chunk().ok_or_else(|| corrupt("invalid object key"))?;
    let namespace = NamespaceId(*namespace);
    let record: Option<ObjectRecord> = read(&tx.rows, Table::Object, object)?;
    let mut record = record.ok_or_else(|| corrupt("an alarm refers to a missing shard"))?;
    let ObjectState::Shard(shard) = &mut record.state else {
        return Err(corrupt("a shard's alarm refers to a limiter"));
    };
    tx.rows.delete(Table::Alarm, alarm.to_vec());
    let set_alarm = |tx: &mut Transaction, at_ms| {
        sweep::put_alarm(&mut tx.rows, tx.settings, at_ms, object).map(|()| Some(at_ms))
    };
    if legal_hold::covers_shard(&legal_hold::list_for_namespace(&tx.rows, namespace)?, shard) {
        // The alarm is postponed, because shards under a legal hold could otherwise use up every tick.
        return set_alarm(tx, cutoff_ms.saturating_add(HOLD_RECHECK_MS));
    }
    let runs = cutoffs_per_run(shard, tx.now_ms(), cutoff_ms);
    let before = shard.quota_bytes();
    let first = shard.first_sequence;
    if until_sequence >= shard.next_sequence
        && runs.iter().all(|(run, due_ms)| run.last_ms <= *due_ms)
        && feed::can_remove_shard(&tx.rows, shard)?
    {
        let newest_ms = runs.iter().map(|(run, _)| run.last_ms).fold(0, u64::max);
        feed::record_expiry(tx, namespace, shard.number, first..shard.next_sequence, newest_ms)?;
        shard.first_sequence = shard.next_sequence;
        if !denials::is_denial_shard(shard) {
            head::record_head(tx, object, shard, Event::Expired)?;
        }
        remove_shard(&mut tx.rows, namespace, object, shard);
        tx.usage.resize(namespace, Some(before), None);
        stats.shards += 1;
        return Ok(None);
    }
    let (run, due_ms) = runs[0];
    // The last entry is removed only together with its shard.
    let until_sequence = until_sequence.min(run.next_sequence).min(shard.next_sequence - 1);
    let (removed, newest_ms) = remove_oldest_entries(
        &mut tx.rows,
        shard,
        due_ms,
        entries_max.min(until_sequence - first),
    )?;
    feed::record_expiry(tx, namespace, shard.number, first..first + removed, newest_ms)?;
    shard.steps_back.retain(|step| step.sequence >= shard.first_sequence);
    if removed > 0 {
        head::mark_changed(tx, object, shard, None);
    }
    stats.entries += removed;
    tx.usage.resize(namespace, Some(before), Some(shard.quota_bytes()));
    // A run with future timestamps expires with the first entry after it. The alarm is set for that entry once, and
    // again while the run is being removed.
    let is_future = shard.sorted_runs().next().is_some_and(|run| run.last_ms > tx.now_ms());
    let next = shard.sorted_runs().nth(1).filter(|_| is_future || *tx.version < SINCE_0_6);
    let next_ms = next.map(|next| next.first_ms).filter(|ms| *ms > cutoff_ms || removed > 0);
    let alarm_ms = shard.first_ms.min(next_ms.unwrap_or(u64::MAX));
    tx.rows.write(Table::Object, object.to_vec(), &record);
    set_alarm(tx, alarm_ms)
}

/// Splits a shard into runs (consecutive entries whose timestamps never decrease), and returns each with the timestamp
/// up to which its entries expire. That is normally `cutoff_ms`. After the clock was set back, a run may have
/// timestamps in the future. Such a run expires together with the first entry after it. Otherwise it would block the
/// removal of all later entries, possibly for years.
pub fn cutoffs_per_run(shard: &Shard, now_ms: u64, cutoff_ms: u64) -> Vec<(Run, u64)> {
    let next = shard.sorted_runs().skip(1).map(Some).chain([None]);
    let due = |(run, next): (Run, Option<Run>)| {
        let is_older = run.last_ms > now_ms && next.is_some_and(|next| next.first_ms <= cutoff_ms);
        (run, if is_older { run.last_ms } else { cutoff_ms })
    };
    shard.sorted_runs().zip(next).map(due).collect()
}

/// Removes a shard whose entries are all due.
fn remove_shard(rows: &mut Overlay, namespace: NamespaceId, object: &[u8], shard: &Shard) {
    let (from, to) = keys::entry_range(shard.number);
    for table in store::TABLES.into_iter().chain([Table::Tree, Table::Index]) {
        rows.delete_range(table, from.clone(), to.clone());
    }
    if let Some(day) = shard.day {
        rows.delete(Table::Day, keys::day_key(namespace, day));
    }
    rows.delete(Table::Object, object.to_vec());
}

/// Removes at most `budget` of a shard's oldest entries, up to the timestamp `cutoff_ms`. Returns the number of removed
/// entries, and their latest timestamp.
///
/// The caller ensures that at least one entry remains.
fn remove_oldest_entries(
    rows: &mut Overlay,
    shard: &mut Shard,
    cutoff_ms: u64,
    entries_max: u64,
) -> io::Result<(u64, u64)> {
    let mut entries = EntryReader::new(shard.number);
    let mut removed = 0;
    let mut newest_ms = 0;
    loop {
        let sequence = shard.first_sequence;
        shard.first_ms = entries.time_ms(rows, sequence)?;
        if shard.first_ms > cutoff_ms || removed == entries_max {
            return Ok((removed, newest_ms));
        }
        let entry = entries.get(rows, sequence)?;
        newest_ms = newest_ms.max(entry.at_ms);
        shard.bytes -= entry.body.len() as u64;
        rows.put(Table::Tree, keys::tree_node_key(shard.number, 0, sequence), entry.leaf());
        store::remove_first(rows, shard)?;
        removed += 1;
    }
}
