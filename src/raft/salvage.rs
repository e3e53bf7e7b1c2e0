//! The audit entries of a data folder that no node runs on, and that may be damaged.
//!
//! The log is applied in memory to each state in the folder, and to an empty one, as far as that is possible without a gap.
//! The machine is deterministic, so these replays agree, and an entry is taken from any that can read it. What none has
//! reached is applied without a state: see [`Replay::rest`]. The last log entries count too, although they may never have
//! been committed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use openraft::EntryPayload;

use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::keys::{self, Alarm};
use tallykeep_machine::{
    Batch, BindingKeys, Command, Group, GroupOutcome, Machine, NO_SESSION, ObjectRecord, ObjectRef,
    ObjectState, Operation, Outcome, Row, SettingsRecord, Table, VERSION_MAX, View, Write, ledger,
    redaction,
};
use tallykeep_storage::{Base, SalvageReader};

use super::records::ENTRY;

/// Rows that are read at once.
const ROWS: usize = 1024;

/// Is told what cannot be read.
pub type Lost<'a> = &'a mut dyn FnMut(String);

/// A data folder, after all entries of its log.
pub struct Salvage<'a> {
    /// The furthest first. There is at least one.
    replays: Vec<Replay<'a>>,
    /// The log entries after the furthest replay.
    rest: Replay<'a>,
}

/// An audit log in a data folder.
pub struct SalvagedLog {
    /// Its object, with the name if that is known.
    pub object: ObjectRef,
    /// Its shards, oldest first. There are several if the log has a gap.
    pub parts: Vec<SalvagedPart>,
}

/// Consecutive entries of an audit log.
pub struct SalvagedPart {
    /// Their sequence numbers.
    pub sequences: Range<u64>,
    shard: u64,
    /// The replays that have the shard, furthest first. The last position is that of [`Salvage::rest`].
    replays: Vec<usize>,
}

/// A shard that a replay has.
struct Listed {
    object: ObjectRef,
    number: u64,
    /// Tells shards of different histories apart.
    created_ms: u64,
    sequences: Range<u64>,
}

impl<'a> Salvage<'a> {
    /// Applies the log of `remains`, and tells `lost` where it has gaps.
    pub fn new(remains: &'a SalvageReader, lost: Lost<'_>) -> Self {
        let bases = remains.bases.iter().map(Some).chain([None]);
        let mut replays: Vec<_> = bases.map(|base| Replay::of(base, &remains.entries)).collect();
        replays.sort_by_key(|replay| Reverse(replay.next));
        let registers = |replay: &Replay<'_>| replay.get(Table::Register, keys::MACHINE).ok()?;
        let registers = replays.iter().find_map(registers);
        let rest = Replay::rest(registers, replays[0].next, &remains.entries, lost);
        Self { replays, rest }
    }

    /// The bindings that the folder's cluster had. Empty if they cannot be read.
    pub fn bindings(&self) -> BindingKeys {
        let records = self.replays.iter().rev().flat_map(|replay| SettingsRecord::load(replay));
        let all = records.flat_map(|it| it.bindings.into_values().chain([it.agreed_bindings]));
        all.flatten().collect()
    }

    /// All audit logs but the ledger, which is each cluster's own.
    pub fn logs(&self, lost: Lost<'_>) -> Vec<SalvagedLog> {
        let mut logs = BTreeMap::<_, (ObjectRef, BTreeMap<_, SalvagedPart>)>::new();
        let (mut is_listed, mut why) = (false, None);
        for (position, replay) in self.replays.iter().chain([&self.rest]).enumerate() {
            let is_rest = position == self.replays.len();
            let mut shards = Vec::new();
            match replay.shards(&mut shards) {
                Ok(()) => is_listed |= !is_rest && replay.next == self.replays[0].next,
                Err(error) => _ = why.get_or_insert(error),
            }
            for Listed { object, number, created_ms, sequences } in shards {
                let (known, parts) =
                    logs.entry(keys::object(&object)).or_insert((object.clone(), BTreeMap::new()));
                known.name = known.name.take().or(object.name);
                let (shard, replays) = (number, Vec::new());
                let new = SalvagedPart { sequences: sequences.clone(), shard, replays };
                let part = parts.entry((is_rest, number, created_ms)).or_insert(new);
                part.sequences.start = part.sequences.start.min(sequences.start);
                part.sequences.end = part.sequences.end.max(sequences.end);
                part.replays.push(position);
            }
        }
        if let Some(error) = why.filter(|_| !is_listed) {
            lost(format!("the list of logs, so some may be missing: {error}"));
        }
        logs.remove(&keys::object(&ledger::object()));
        let log = |(object, parts): (_, BTreeMap<_, _>)| SalvagedLog {
            object,
            parts: parts.into_values().collect(),
        };
        logs.into_values().map(log).collect()
    }

    /// The time, in ms since the Unix epoch, and the JSON of each entry of `part` that has one of these sequence numbers.
    /// Leaves out redacted entries, and those that cannot be read.
    pub fn entries(
        &self,
        log: &SalvagedLog,
        part: &SalvagedPart,
        wanted: Range<u64>,
        lost: Lost<'_>,
    ) -> Vec<(u64, Vec<u8>)> {
        let (mut entries, mut missing, mut why) = (Vec::new(), 0, None);
        let replay = |position: &usize| self.replays.get(*position).unwrap_or(&self.rest);
        // One by one, so that a damaged block costs no more than its own entries.
        for sequence in wanted {
            let read = |position| replay(position).entry(part.shard, sequence);
            let first = read(&part.replays[0]);
            let others = part.replays[1..].iter();
            match first.or_else(|error| others.flat_map(read).next().ok_or(error)) {
                Ok(entry) => entries.extend(entry),
                Err(error) => {
                    missing += 1;
                    why.get_or_insert((sequence, error));
                }
            }
        }
        if let Some((first, error)) = why {
            let title = log.object.title();
            lost(format!("{missing} entries of the log {title}, from number {first} on: {error}"));
        }
        entries
    }
}

/// A state with log entries applied to it.
#[derive(Default)]
struct Replay<'a> {
    base: Option<&'a Base>,
    /// What the log adds to the base. `None` is a removed row.
    changes: BTreeMap<(Table, Vec<u8>), Option<Vec<u8>>>,
    /// The index of the first log entry that it lacks.
    next: u64,
}

impl<'a> Replay<'a> {
    /// Applies `entries` to `base`, up to the first that is missing or needs an unreadable row.
    fn of(base: Option<&'a Base>, entries: &BTreeMap<u64, Vec<u8>>) -> Self {
        let mut replay = Self { base, next: base.map_or(0, |base| base.next), ..Self::default() };
        let Ok(mut machine) = Machine::load(&replay) else { return replay };
        while let Some(Ok(batch)) = entries.get(&replay.next).map(|entry| batch_in(entry))
            && batch.is_none_or(|batch| replay.apply(&mut machine, &batch).is_ok())
        {
            replay.next += 1;
        }
        replay
    }

    /// Applies what adds audit entries in `entries` from `next` on, to a state that has only the machine's `registers`,
    /// which have the clock. Everything else is left out, because it may depend on what is missing.
    fn rest(
        registers: Option<Vec<u8>>,
        next: u64,
        entries: &BTreeMap<u64, Vec<u8>>,
        lost: Lost<'_>,
    ) -> Self {
        let mut rest = Self { next, ..Self::default() };
        rest.changes.insert((Table::Register, keys::MACHINE.to_vec()), registers);
        if entries.contains_key(&next) {
            lost(format!("the state before log entry {next}, so the log is read without it"));
        }
        let mut seen = BTreeSet::new();
        for (index, entry) in entries.range(next..) {
            if *index > rest.next {
                lost(format!("log entries {} to {}", rest.next, index - 1));
            }
            rest.next = index + 1;
            let applied = batch_in(entry).and_then(|batch| {
                batch.map_or(Ok(()), |batch| rest.apply_logging(batch, &mut seen, lost))
            });
            if let Err(error) = applied {
                lost(format!("log entry {index}: {error}"));
            }
        }
        rest
    }

    /// Applies the audit entries and the clock's changes in `batch`, in a new session, because their own may have been
    /// opened in a gap. `seen` has the sessions and sequence numbers so far: a node may send a group twice.
    fn apply_logging(
        &mut self,
        mut batch: Batch,
        seen: &mut BTreeSet<(u64, u64)>,
        lost: Lost<'_>,
    ) -> io::Result<()> {
        let mut is_needed = |operation: &Operation| match operation {
            Operation::Log(_) | Operation::Import(_) | Operation::SetClock { .. } => true,
            // It names its entry by a sequence number, which a gap shifts.
            Operation::Redact(redact) => {
                let title = redact.object.title();
                lost(format!("which entry of the log {title} was redacted: it may be exported"));
                false
            }
            _ => false,
        };
        let mut machine = Machine::load(self)?;
        let open = Group::outside_session(vec![Command::OpenSession { node: 0 }]);
        let opened = self.apply(&mut machine, &Batch { groups: vec![open], ..batch })?;
        // Otherwise the batch is stale.
        let [GroupOutcome::Done(opened)] = &opened[..] else { return Ok(()) };
        let [Outcome::SessionOpened { session }] = opened[..] else { return Ok(()) };
        batch
            .groups
            .retain(|it| it.session == NO_SESSION || seen.insert((it.session, it.sequence)));
        for (group, sequence) in batch.groups.iter_mut().zip(1..) {
            if group.session != NO_SESSION {
                (group.session, group.sequence, group.answered_below) =
                    (session, sequence, sequence);
            }
            Arc::make_mut(&mut group.commands).retain_mut(|command| match command {
                Command::One(operation) => is_needed(operation),
                Command::Several { operations, .. } => {
                    operations.retain(&mut is_needed);
                    !operations.is_empty()
                }
                other => matches!(other, Command::StartClock { .. }),
            });
        }
        self.apply(&mut machine, &batch).map(drop)
    }

    fn apply(&mut self, machine: &mut Machine, batch: &Batch) -> io::Result<Vec<GroupOutcome>> {
        let (outcomes, effects) = machine.apply(self, batch)?;
        for write in effects.writes {
            match write {
                Write::Put { table, key, value } => self.changes.insert((table, key), Some(value)),
                Write::Delete { table, key } => self.changes.insert((table, key), None),
                // Rows of a log that has expired, which nothing leads to any more.
                Write::DeleteRange { .. } => None,
            };
        }
        Ok(outcomes)
    }

    /// Adds the shards to `found`. After an error, some may be missing or too short.
    fn shards(&self, found: &mut Vec<Listed>) -> io::Result<()> {
        // Each log has an alarm. Without those, all objects are read, of which most may be limiters.
        let (from, to) = keys::alarms_between(Alarm::Shard, 0, u64::MAX - 1);
        let mut objects = BTreeSet::new();
        let by_alarm = self.each(Table::Alarm, from, &to, |(alarm, _)| {
            objects.extend(keys::split_alarm(&alarm).map(|(_, object)| object.to_vec()));
        });
        let mut listed = by_alarm.or_else(|_| {
            self.each(Table::Object, Vec::new(), &[u8::MAX; 32], |(key, _)| objects.extend([key]))
        });
        for object in objects.iter().filter_map(|key| keys::split_object(key)) {
            match tallykeep_machine::read(self, Table::Object, &keys::object(&object)) {
                Ok(Some(ObjectRecord { name, created_ms, state: ObjectState::Shard(shard) })) => {
                    let (object, number) = (ObjectRef { name, ..object }, shard.number);
                    let sequences = shard.first_sequence..shard.next_sequence;
                    found.push(Listed { object, number, created_ms, sequences });
                }
                Ok(_) => {}
                Err(error) => {
                    found.extend(self.without_record(object));
                    listed = Err(error);
                }
            }
        }
        listed
    }

    /// The shard of an object whose record is unreadable, by the ledger's last event that has opened one.
    fn without_record(&self, object: ObjectRef) -> Option<Listed> {
        let (place, mut opened) = (format!(r#""object":"{}""#, ledger::place(&object)), None);
        let (from, to) = keys::entries(ledger::NUMBER);
        // The caller reports an error anyway.
        let _ = self.each(Table::Entry, from, &to, |(_, row)| {
            let Ok(event) = EntryRecord::decode(&row) else { return };
            let text = String::from_utf8_lossy(event.body);
            if text.contains(&place) {
                opened = Some((event.at_ms, text.into_owned()));
            }
        });
        let (created_ms, text) = opened?;
        let number = text.split_once(r#""shard":"#)?.1.split_once(',')?.0.parse().ok()?;
        let title = text.split_once(r#""log":""#)?.1.split_once('"')?.0;
        let name = (title != object.title() && !title.contains('%')).then(|| title.to_owned());
        let ((from, to), mut sequences) = (keys::entries(number), None::<Range<u64>>);
        let _ = self.each(Table::Entry, from, &to, |(key, _)| {
            let sequence = keys::sequence(&key).unwrap_or_default();
            sequences.get_or_insert(sequence..sequence).end = sequence + 1;
        });
        let object = ObjectRef { name, ..object };
        Some(Listed { object, number, created_ms, sequences: sequences? })
    }

    /// An entry's time and JSON; `None` if it was redacted.
    fn entry(&self, shard: u64, sequence: u64) -> io::Result<Option<(u64, Vec<u8>)>> {
        let row = self.get(Table::Entry, &keys::entry(shard, sequence))?;
        let row = row.ok_or_else(|| io::Error::other("its row is missing"))?;
        let entry = EntryRecord::decode(&row)?;
        entry.check()?;
        Ok(redaction::event_of(&entry)?.is_none().then(|| (entry.at_ms, entry.body.to_vec())))
    }

    fn each(
        &self,
        table: Table,
        mut from: Vec<u8>,
        to: &[u8],
        mut show: impl FnMut(Row),
    ) -> io::Result<()> {
        loop {
            let rows = self.scan(table, &from, to, ROWS)?;
            let Some((last, _)) = rows.last() else { return Ok(()) };
            from = [&last[..], &[0]].concat();
            rows.into_iter().for_each(&mut show);
        }
    }
}

/// The batch in an entry of the Raft log, if it has one.
fn batch_in(entry: &[u8]) -> io::Result<Option<Batch>> {
    match ENTRY.decode(entry)?.payload {
        EntryPayload::Normal(batch) => Batch::decode(&batch.0, VERSION_MAX).map(Some),
        _ => Ok(None),
    }
}

impl View for Replay<'_> {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let stored = || self.base.map_or(Ok(None), |base| base.get(table, key));
        match self.changes.get(&(table, key.to_vec())) {
            Some(changed) => Ok(changed.clone()),
            // No audit entry depends on a count, but statements do on meters.
            None if table == Table::Cell && keys::split_meters(key).is_none() => {
                Ok(stored().unwrap_or_default())
            }
            None => stored(),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        let changes = self.changes.range((table, from.to_vec())..(table, to.max(from).to_vec()));
        // Each change may remove one of the rows.
        let most = limit.saturating_add(changes.clone().count());
        let stored = self.base.map_or(Ok(Vec::new()), |base| base.scan(table, from, to, most))?;
        let mut rows: BTreeMap<_, _> = stored.into_iter().collect();
        for ((_, key), value) in changes {
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows.into_iter().take(limit).collect())
    }
}
