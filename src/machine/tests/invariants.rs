//! Invariants of the tables. The state machine's tests check them after every batch.

use std::collections::{BTreeMap, BTreeSet};

use tallykeep_primitives::codec;
use tallykeep_primitives::terms::Terms;
use tallykeep_primitives::usage::{Action, GrantState, UsageEntry};
use tallykeep_tlog::Frontier;

use super::memory::Memory;
use crate::audit::EntryRecord;
use crate::audit::{feed, ledger};
use crate::cluster::idempotency::{KeyRecord, KeyUsage};
use crate::cluster::quota;
use crate::cluster::token::TokenTotals;
use crate::cluster::version;
use crate::format::{
    BRIEF_KEY_MS_MAX, BRIEF_OUTCOMES_PER_UNIT, LATE_USAGE_MS_MAX, PLANS_MAX, POLICIES_MAX,
    TOKENS_MAX,
};
use crate::keys::{Alarm, SteadyAlarm};
use crate::limits::billing::{
    self, Account, BillingRecord, FinishedGrant, GrantHistory, PeriodUsage, TypeTotals,
};
use crate::limits::caps::CapsRecord;
use crate::limits::limiter::Cell;
use crate::limits::plan::PlanRecord;
use crate::limits::policy::PolicyTotals;
use crate::limits::reservation::ReservationRecord;
use crate::limits::schedule::Task;
use crate::limits::terms::TermsRecord;
use crate::*;

/// Asserts that the tables satisfy all invariants, and that the state machine can be rebuilt from the tables alone.
pub(super) fn assert_invariants(machine: &Machine, rows: &Memory) {
    assert_eq!(Machine::load(rows).unwrap(), *machine, "the loaded machine must be identical");
    let (limiters, shards) = objects(rows);
    assert_cells(rows, &limiters, machine.steady_ms());
    let mut windows = alarms(rows, SteadyAlarm::Window as u8).into_iter();
    assert!(
        windows.all(|key| key >= machine.registers.window_cursor),
        "the tick's cursor must not be past any window alarm"
    );
    assert_shards(rows, &shards);
    assert_keys(machine, rows);
    assert_policies(rows);
    assert_plans(rows);
    assert_tokens(machine, rows);
    assert_usage(rows);
    assert_reservations(rows);
    assert_accounts(rows);
    assert_statements(rows);
    assert_tasks(rows);
}

/// Asserts that the next tick will not step over the alarms that a tick with these `writes` has deleted.
pub(super) fn assert_cursors_passed_deleted_alarms(machine: &Machine, writes: &[Write]) {
    let cursors = [
        (SteadyAlarm::Window, &machine.registers.window_cursor),
        (SteadyAlarm::Key, &machine.idempotency.totals.cursor),
    ];
    for (kind, cursor) in cursors {
        let (from, to) = keys::alarm_range_from(kind, cursor, machine.steady_ms());
        for write in writes {
            if let Write::Delete { table: Table::Alarm, key } = write {
                assert!(*key <= from || *key >= to, "the cursor must pass a deleted alarm");
            }
        }
    }
}

type Limiters = BTreeMap<Vec<u8>, LimiterSize>;
type Shards = BTreeMap<Vec<u8>, Shard>;

fn objects(rows: &Memory) -> (Limiters, Shards) {
    let mut limiters = Limiters::new();
    let mut shards = Shards::new();
    for (key, value) in rows.table(Table::Object) {
        match codec::decode::<ObjectRecord>(value).unwrap().state {
            ObjectState::Limiter(usage) => drop(limiters.insert(key.to_vec(), usage)),
            ObjectState::Shard(shard) => drop(shards.insert(key.to_vec(), shard)),
        }
    }
    (limiters, shards)
}

/// Asserts that each cell (the counts of one identifier) has exactly one expiry alarm. Also asserts that each stored
/// limiter has at least one cell, and records the total size of its cells.
fn assert_cells(rows: &Memory, limiters: &Limiters, steady_ms: SteadyMs) {
    let mut counted = Limiters::new();
    let mut expected = BTreeSet::new();
    for (key, value) in
        rows.table(Table::Cell).filter(|(key, _)| keys::split_account(key).is_none())
    {
        let cell: Cell = codec::decode(value).unwrap();
        let ends_ms = cell.counters.ends_ms().expect("a cell must have a counter");
        let ends_ms = SteadyMs::from_unix_ms(ends_ms, cell.offset_ms);
        assert!(
            cell.alarm_ms <= ends_ms.max(steady_ms + 1),
            "a cell's alarm must not be after its end"
        );
        let (object, _, identifier) = keys::split_cell(key).unwrap();
        let usage = counted.entry(object.to_vec()).or_default();
        usage.cells += 1;
        usage.bytes += cell.quota_bytes(identifier);
        expected.insert(keys::steady_alarm(SteadyAlarm::Window, cell.alarm_ms, key));
    }
    assert_eq!(
        alarms(rows, SteadyAlarm::Window as u8),
        expected,
        "each cell must have exactly one alarm"
    );
    assert_eq!(counted, *limiters, "the stored limiter sizes must match the cells");
}

/// Asserts that each audit shard's entries are numbered consecutively, and that the shard's metadata and indexes match
/// those entries.
fn assert_shards(rows: &Memory, shards: &Shards) {
    let mut entries: BTreeMap<u64, Vec<(u64, EntryRecord)>> = BTreeMap::new();
    let stored = rows.entries();
    for (key, value) in &stored {
        let shard = u64::from_be_bytes(*key.first_chunk().unwrap());
        let entry = (keys::parse_sequence(key).unwrap(), EntryRecord::decode(value).unwrap());
        entries.entry(shard).or_default().push(entry);
    }
    let mut oldest = BTreeMap::new();
    let mut index = BTreeSet::new();
    let mut days = BTreeMap::new();
    for (object, shard) in shards {
        let entries = entries.remove(&shard.number).expect("a shard must have entries");
        let sequences: Vec<u64> = entries.iter().map(|(sequence, _)| *sequence).collect();
        let consecutive: Vec<u64> = (shard.first_sequence..shard.next_sequence).collect();
        assert_eq!(sequences, consecutive, "sequence numbers must be consecutive");
        let is_sorted =
            |(_, entry): &(_, EntryRecord), (_, next): &(_, EntryRecord)| match next.imported_ms {
                Some(_) => (entry.at_ms, entry_id(entry.body)) < (next.at_ms, entry_id(next.body)),
                None => entry.at_ms <= next.at_ms,
            };
        let runs = entries.chunk_by(is_sorted).map(|run| {
            let (first_sequence, first) = run[0];
            let (last_sequence, last) = run[run.len() - 1];
            let next_sequence = last_sequence + 1;
            Run { first_sequence, next_sequence, first_ms: first.at_ms, last_ms: last.at_ms }
        });
        assert!(runs.eq(shard.sorted_runs()), "the recorded runs must match the entries' times");
        let bytes: usize = entries.iter().map(|(_, entry)| entry.body.len()).sum();
        assert_eq!(shard.bytes, bytes as u64);
        for (sequence, entry) in &entries {
            crate::audit::store::verify_filters(rows, shard, *sequence, entry.body).unwrap();
            let block = crate::audit::store::block_range(*sequence);
            let is_full = shard.first_sequence <= block.start && block.end <= shard.next_sequence;
            let texts = rows.get(Table::Text, &keys::entry(shard.number, block.start)).unwrap();
            assert_eq!(texts.is_some(), is_full, "exactly the full blocks are packed");
        }
        if shard.number != ledger::NUMBER {
            oldest
                .insert(object.clone(), shard.sorted_runs().map(|run| run.first_ms).min().unwrap());
        }
        if let Some(day) = shard.day {
            let (namespace, id) = object.split_first_chunk::<8>().unwrap();
            days.insert(keys::day_key(NamespaceId(*namespace), day), id.to_vec());
        }
    }
    let filters = rows.table(Table::Filter).count() + rows.table(Table::OverflowFilter).count();
    assert_eq!(filters, rows.table(Table::Text).count(), "a filter is deleted with its texts");
    assert!(entries.is_empty(), "entries without a shard: {entries:?}");
    let kinds = [Alarm::Shard, Alarm::UsageShard, Alarm::DenialShard];
    for alarm in kinds.into_iter().flat_map(|kind| alarms(rows, kind as u8)) {
        let (at_ms, object) = keys::split_alarm(&alarm).unwrap();
        let first_ms = oldest.remove(object).expect("each shard must have exactly one alarm");
        assert!(first_ms <= at_ms, "an alarm must not precede the oldest entry");
    }
    assert!(oldest.is_empty(), "shards without an alarm: {oldest:?}");
    assert_trees(rows, shards);
    index.extend(assert_feeds(rows, shards));
    let found: BTreeSet<Vec<u8>> = rows.table(Table::Index).map(|(key, _)| key.to_vec()).collect();
    assert_eq!(found, index, "logs without a full segment have only the rows of their feed");
    let found: BTreeMap<Vec<u8>, Vec<u8>> =
        rows.table(Table::Day).map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
    assert_eq!(found, days, "the day table must match the shards");
}

/// Asserts that every audit entry has a unique offset in its namespace's feed. Returns the keys that the feeds are
/// expected to have in `Table::Index`.
fn assert_feeds(rows: &Memory, shards: &Shards) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let mut offsets = BTreeSet::new();
    for (object, shard) in shards {
        let namespace = keys::split_object(object).unwrap().namespace;
        let tip = feed::load_last_extent(rows, namespace).unwrap();
        let mut from = shard.first_sequence;
        while shard.number != ledger::NUMBER && from != shard.next_sequence {
            let extent = feed::find_extent(rows, tip, shard.number, from).unwrap();
            let (extent, tip) = extent.zip(tip).expect("every entry has an offset");
            assert!(extent.sequence <= from, "extents leave no gap");
            assert!(extent.next_sequence() > from && extent.next_offset() <= tip.next_offset());
            assert!(
                (extent.offset..extent.next_offset()).all(|at| offsets.insert((namespace, at)))
            );
            if extent != tip {
                keys.extend(extent.index_keys(namespace));
            }
            from = extent.next_sequence();
        }
    }
    // Add the keys of each feed's metadata rows. Read them from the table, because these rows remain after all of the
    // feed's shards are deleted.
    let bytes = keys::last_extent_key(NamespaceId([0; 8])).len();
    let own = rows.table(Table::Index).map(|(key, _)| key.to_vec());
    keys.extend(own.filter(|key| key.starts_with(&[u8::MAX; 8]) && key.len() == bytes));
    keys
}

/// Asserts that the Merkle tree of each audit shard is consistent:
///
/// - The tree covers every entry that was ever added, including expired entries.
/// - Each tree head (size and root hash) in the audit ledger matches the tree.
/// - If the current tree head is not in the ledger yet, an alarm is pending to record it.
fn assert_trees(rows: &Memory, shards: &Shards) {
    let (from, to) = keys::entry_range(ledger::NUMBER);
    let mut heads = BTreeMap::new();
    let entries = rows.entries();
    for (event, (_, value)) in (0..).zip(entries.range(from..to)) {
        let (at_ms, parsed) =
            tallykeep_tlog::Event::parse(EntryRecord::decode(value).unwrap().body).unwrap();
        if let Some(head) = parsed.head() {
            let recorded = crate::audit::head::RecordedHead { size: head.size, event, at_ms };
            heads.insert((head.shard, head.size), (*head, recorded));
        }
    }
    let mut expected = BTreeMap::new();
    let mut changed = BTreeSet::new();
    for (object, shard) in shards {
        let last = heads.get(&(shard.number, shard.next_sequence));
        let is_current = last.is_some_and(|(head, _)| head.expired == shard.first_sequence);
        let has_heads = shard.number != ledger::NUMBER
            && !object.starts_with(&crate::audit::denials::NAMESPACE.0);
        assert_eq!(shard.unrecorded.is_none(), is_current || !has_heads);
        changed.extend(
            shard.unrecorded.map(|it| keys::steady_alarm(SteadyAlarm::Head, it.since_ms, object)),
        );
        let mut tree = Frontier::default();
        for sequence in 0..shard.next_sequence {
            let leaf = match entries.get(&keys::entry(shard.number, sequence)) {
                Some(value) => {
                    let entry = EntryRecord::decode(value).unwrap();
                    entry.leaf()
                }
                None => {
                    let key = keys::tree_node_key(shard.number, 0, sequence);
                    let leaf =
                        rows.get(Table::Tree, &key).unwrap().expect("an expired entry has a leaf");
                    expected.insert(key, leaf.clone());
                    leaf
                }
            };
            tree.push(sequence, tallykeep_tlog::leaf_hash(&leaf), |level, index, root| {
                expected.insert(keys::tree_node_key(shard.number, level, index), root.to_vec());
            });
            if let Some((head, recorded)) = heads.get(&(shard.number, sequence + 1)) {
                assert_eq!(head.root, tree.root());
                expected.insert(keys::head_key(shard.number, head.size), codec::encode(recorded));
            }
        }
        assert_eq!(tree, shard.tree);
    }
    assert_eq!(
        alarms(rows, SteadyAlarm::Head as u8),
        changed,
        "each unrecorded head must have an alarm"
    );
    let found = rows.table(Table::Tree).map(|(key, value)| (key.to_vec(), value.to_vec()));
    assert_eq!(found.collect::<BTreeMap<_, _>>(), expected, "the trees must match the entries");
}

/// Asserts that each idempotency key has an expiry alarm and a stored outcome, and that the capacity used by each
/// client is accounted for correctly.
fn assert_keys(machine: &Machine, rows: &Memory) {
    let found = alarms(rows, SteadyAlarm::Key as u8);
    let steady_ms = machine.steady_ms();
    let mut outcomes = 0;
    for (id, value) in rows.table(Table::Key) {
        let record: KeyRecord = codec::decode(value).unwrap();
        assert!(!record.outcomes.is_empty(), "a key must have a stored outcome");
        // A denied reservation, and the denial of a metered check, can be stored under an idempotency key too.
        let may_be_stored = |it: &Outcome| match it {
            Outcome::Checked(Decision { limits, .. })
                if limits.iter().any(|(_, it)| it.held.is_some()) =>
            {
                true
            }
            _ => it.must_be_stored() || matches!(it, Outcome::CheckedAll { .. }),
        };
        assert!(record.outcomes.values().all(may_be_stored), "no other denial is stored");
        assert!(record.outcomes.keys().all(|position| *position < record.operations));
        assert!(record.expires_ms <= record.removed_ms);
        let lists_key = |(alarm, ids): (&[u8], &[u8])| {
            found.contains(alarm)
                && keys::split_idempotency_alarm(alarm) == Some((record.removed_ms, record.client))
                && ids.chunks(16).any(|listed| listed == id)
        };
        assert!(rows.table(Table::Alarm).any(lists_key), "a key has an alarm");
        if steady_ms < record.expires_ms {
            let is_brief = record.expires_ms.duration_since_ms(steady_ms) <= BRIEF_KEY_MS_MAX;
            let per_unit = if is_brief { BRIEF_OUTCOMES_PER_UNIT } else { 1 };
            outcomes += (record.outcomes.len() as u64).div_ceil(per_unit);
        }
    }
    assert_eq!(machine.idempotency.totals.alarms, found.len() as u64, "wrong number of key alarms");
    let clients: BTreeSet<_> =
        found.iter().map(|alarm| keys::split_idempotency_alarm(alarm).unwrap().1).collect();
    let mut used = 0;
    let mut named = BTreeSet::new();
    for (key, value) in rows.table(Table::Register) {
        if let Some(client) = keys::parse_client_usage_key(key) {
            used += codec::decode::<KeyUsage>(value).unwrap().count_at(steady_ms);
            named.insert(client);
        }
    }
    assert!(named.is_subset(&clients), "each client's row must have an alarm that removes it");
    assert_eq!(
        machine.idempotency.totals.used.count_at(steady_ms),
        used,
        "the total usage of keys is wrong"
    );
    assert!(outcomes <= used, "every stored outcome must count toward the usage");
    assert!(
        found.iter().all(|key| *key >= machine.idempotency.totals.cursor),
        "the tick's cursor must not be past any key alarm"
    );
}

/// Asserts that the counts in `PolicyTotals` match the stored rows, and that each policy has a unique revision.
fn assert_policies(rows: &Memory) {
    let PolicyTotals { policies, identifiers, changes } = policy::load_totals(rows).unwrap();
    let stored = policy::list_with_placeholders(rows).unwrap();
    assert_eq!(stored.len() as u64, policies, "wrong number of policies");
    assert!(policies <= POLICIES_MAX, "too many policies");
    let found: Vec<_> =
        rows.table(Table::Register).filter_map(|(key, _)| keys::split_terms(key)).collect();
    assert_eq!(found.len() as u64, identifiers, "wrong total number of terms rows");
    for policy in &stored {
        let own = found.iter().filter(|(number, _)| *number == policy.record.number);
        assert_eq!(own.clone().count() as u64, policy.record.rows, "wrong number of terms rows");
        let terms = own.map(|(number, identifier)| {
            let row = rows.get(Table::Register, &keys::terms_key(*number, identifier)).unwrap();
            codec::decode::<TermsRecord>(&row.unwrap()).unwrap().terms
        });
        let with_terms = terms.clone().filter(|terms| !terms.is_empty()).count() as u64;
        assert_eq!(with_terms, policy.record.identifiers, "wrong number of identifiers");
        let caps = CapsRecord::load(rows, policy.record.number).unwrap();
        if version::load(rows).unwrap() >= SINCE_0_6 && caps.uncounted_from.is_none() {
            assert_eq!(caps.identifiers, count_caps(terms.clone()), "wrong numbers of caps");
        }
        let blocks = terms.filter(|terms| terms.block.is_some()).count() as u64;
        assert_eq!(policy.record.blocks.unwrap_or(blocks), blocks, "wrong number of blocks");
        if policy.record.is_placeholder() {
            assert!(blocks > 0 && blocks == policy.record.rows, "a placeholder has only blocks");
        }
    }
    let numbers: BTreeSet<u64> = stored.iter().map(|stored| stored.record.number).collect();
    assert_eq!(numbers.len(), stored.len(), "numbers must be unique");
    for (key, _) in rows.table(Table::Register).filter(|(key, _)| key.starts_with(b"caps/")) {
        assert!(numbers.iter().any(|number| keys::caps_key(*number) == key), "caps have a policy");
    }
    let stored = policy::list(rows).unwrap();
    let revisions: BTreeSet<u64> = stored.iter().map(|stored| stored.record.revision).collect();
    assert_eq!(revisions.len(), stored.len(), "revisions must be unique");
    assert!(revisions.iter().all(|revision| (1..=changes).contains(revision)));
}

/// Returns for each limit the number of `terms` that make it deny requests even if it is soft.
fn count_caps(terms: impl Iterator<Item = Terms>) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for Terms { overrides, caps, .. } in terms.map(Terms::with_separate_caps) {
        let hard = overrides.into_iter().filter(|(_, change)| change.soft == Some(false));
        let capped = caps.into_iter().flatten().filter(|(_, cap)| cap.overage.0.is_some());
        for key in BTreeSet::from_iter(hard.map(|(key, _)| key).chain(capped.map(|(key, _)| key))) {
            *counts.entry(key).or_default() += 1;
        }
    }
    counts
}

/// Asserts that each plan belongs to a policy and stores the correct number of customers, and that no customer is on a
/// missing plan.
fn assert_plans(rows: &Memory) {
    let policies = policy::list(rows).unwrap();
    let numbers: BTreeSet<_> = policies.iter().map(|policy| policy.record.number).collect();
    let mut named = BTreeMap::<_, u64>::new();
    for (key, value) in rows.table(Table::Register) {
        if let Some((number, _)) = keys::split_terms(key).filter(|(it, _)| numbers.contains(it)) {
            for name in codec::decode::<TermsRecord>(value).unwrap().terms.plans() {
                *named.entry(keys::plan_key(number, name)).or_default() += 1;
            }
        }
    }
    let mut plans = BTreeMap::<_, usize>::new();
    for (key, value) in rows.table(Table::Register) {
        let Some((number, name)) = keys::split_plan(key) else { continue };
        assert!(numbers.contains(&number), "the plan {name} has a policy");
        let PlanRecord { identifiers, .. } = codec::decode(value).unwrap();
        assert_eq!(identifiers, named.remove(key).unwrap_or(0), "the identifiers of {name}");
        *plans.entry(number).or_default() += 1;
    }
    assert!(named.is_empty(), "terms name plans that do not exist: {named:?}");
    assert!(plans.values().all(|plans| *plans <= PLANS_MAX), "a policy has too many plans");
}

/// Asserts that the stored number of access tokens is correct, and that unexpired tokens have unique names.
fn assert_tokens(machine: &Machine, rows: &Memory) {
    let TokenTotals { tokens, changes, .. } = machine.tokens;
    let stored = token::list(rows).unwrap();
    assert_eq!(stored.len() as u64, tokens, "wrong number of tokens");
    assert!(tokens <= TOKENS_MAX && tokens <= changes, "too many tokens");
    assert!(machine.tokens.removed.len() as u64 <= TOKENS_MAX, "too many removed tokens");
    let live = stored.iter().filter(|stored| !stored.record.token.is_expired(machine.now_ms()));
    let names: Vec<&String> = live.map(|stored| &stored.record.token.name).collect();
    let distinct: BTreeSet<_> = names.iter().collect();
    assert_eq!(distinct.len(), names.len(), "token names must be unique");
}

/// Asserts that the stored size of each namespace equals the total size of its objects.
fn assert_usage(rows: &Memory) {
    let mut counted: BTreeMap<NamespaceId, NamespaceSize> = BTreeMap::new();
    for (key, value) in rows.table(Table::Object) {
        let usage = counted.entry(NamespaceId(*key.first_chunk().unwrap())).or_default();
        usage.objects += 1;
        usage.bytes += codec::decode::<ObjectRecord>(value).unwrap().state.quota_bytes();
    }
    let mut stored = quota::load_sizes(rows).unwrap();
    stored.retain(|_, usage| *usage != NamespaceSize::default());
    assert_eq!(stored, counted, "the namespace sizes must match the objects");
}

fn alarms(rows: &Memory, kind: u8) -> BTreeSet<Vec<u8>> {
    let keys = rows.table(Table::Alarm).map(|(key, _)| key.to_vec());
    keys.filter(|key| key[0] == kind).collect()
}

/// Asserts that every reservation is scheduled for expiry or removal, and that the stored reservation counts are
/// correct.
fn assert_reservations(rows: &Memory) {
    let totals = reservation::load_totals(rows).unwrap();
    let mut expected = BTreeSet::new();
    let mut clients = BTreeMap::<_, u64>::new();
    let mut reservations = 0;
    let mut deadlines = BTreeSet::new();
    for (id, value) in rows.table(Table::Reservation) {
        let record: ReservationRecord = codec::decode(value).unwrap();
        if let Some(deadline_ms) = record.deadline_ms {
            assert_eq!((record.state, record.alarm_ms), (ReservationState::Expired, None));
            assert!(record.open.is_some(), "a late commit needs the claims");
            assert!(totals.deadlines_from_ms <= deadline_ms, "ticks must find every deadline");
            deadlines.insert(keys::alarm(Alarm::CommitDeadline, deadline_ms, id));
            continue;
        }
        reservations += 1;
        match record.alarm_ms {
            None if record.state == ReservationState::Active => {
                assert!(id >= &totals.from_id[..], "the expiry cursor skipped a reservation");
            }
            None => {
                assert!(id >= &totals.removed_id[..], "the removal cursor skipped a reservation")
            }
            Some(alarm_ms) => {
                expected.insert(keys::steady_alarm(SteadyAlarm::Reservation, alarm_ms, id));
            }
        }
        let is_open = matches!(record.state, ReservationState::Active | ReservationState::Expired);
        assert_eq!(
            record.open.is_some(),
            is_open,
            "exactly the unsettled reservations must have claims"
        );
        if record.open.is_some() {
            *clients.entry(keys::reservation_count_key(&record.client)).or_default() += 1;
        }
    }
    assert_eq!(alarms(rows, Alarm::CommitDeadline as u8), deadlines, "wrong deadlines");
    assert_eq!(totals.expired, deadlines.len() as u64, "wrong number of expired reservations");
    let found = alarms(rows, SteadyAlarm::Reservation as u8);
    assert_eq!(found, expected, "the alarms must match the reservations");
    assert_eq!(totals.reservations, reservations, "wrong number of reservations");
    assert_eq!(totals.open, clients.values().sum::<u64>(), "wrong number of open reservations");
    assert!(
        found.iter().all(|key| keys::split_alarm(key).unwrap().0 >= totals.from_ms.get()),
        "the tick's cursor must not be past any reservation alarm"
    );
    let counted = rows.table(Table::Register).filter(|(key, _)| key.starts_with(b"reservation/"));
    let counted = counted.map(|(key, value)| {
        (key.to_vec(), crate::records::OPEN_RESERVATIONS.decode(value).unwrap())
    });
    assert_eq!(
        counted.collect::<BTreeMap<_, u64>>(),
        clients,
        "wrong reservation count of a client"
    );
}

/// Asserts that the billing accounts are consistent. In particular, each meter's reserved amount must equal the sum of
/// its stored reservations.
fn assert_accounts(rows: &Memory) {
    let mut held = BTreeMap::<_, u128>::new();
    for (_, value) in rows.table(Table::Reservation) {
        let record: ReservationRecord = codec::decode(value).unwrap();
        for part in record.open.iter().flat_map(|open| &open.parts) {
            for claim in part.claims.metered.iter().filter(|claim| claim.held > 0) {
                assert_eq!(claim.held, claim.reserved, "a claim holds its whole cost or nothing");
                let type_ = keys::type_hash(part.policy.as_ref().unwrap());
                let account = keys::account_key(record.namespace, type_, &part.identifier);
                *held.entry((account, claim.limit.name.clone())).or_default() +=
                    u128::from(claim.held);
            }
        }
    }
    let mut uncounted = BillingRecord::load(rows).unwrap().accounts;
    let mut types = BTreeMap::<_, TypeTotals>::new();
    let is_recorded = billing::MonthsRecord::load(rows).unwrap().recorded_since_ms.is_none();
    for (key, value) in rows.table(Table::Cell) {
        let Some((namespace, ..)) = keys::split_account(key) else { continue };
        *uncounted.get_mut(&namespace).unwrap() -= 1;
        let Account { type_, meters } = codec::decode(value).unwrap();
        assert!(!meters.is_empty(), "an account has a meter");
        for meter in meters {
            let totals = types.entry(keys::type_totals_key(namespace, &type_)).or_default();
            totals.open_periods += meter.periods.len() as u64;
            if meter.grants.iter().any(|grant| grant.balance > 0) {
                *totals.balances.entry(meter.name().to_owned()).or_default() += 1;
            }
            meter.assert_invariants();
            let has_rows = meter.periods.len() + meter.grants.len() > 0;
            assert!(has_rows || meter.holds > 0, "a meter is in use");
            let held = held.remove(&(key.to_vec(), meter.limit.name.clone()));
            assert_eq!(meter.holds, held.unwrap_or(0), "the holds must match the reservations");
            let account = Account { type_: type_.clone(), meters: vec![meter.clone()] };
            for (grant, changes) in billing::load_changes(rows, key, &account).unwrap() {
                let is_own = meter.grants.contains(&grant) && is_recorded;
                for month in changes.0.keys().filter(|_| is_own) {
                    let credits = changes.derive_credits(&grant, *month);
                    let removed = credits.used + credits.expired + credits.revoked;
                    let added = credits.granted + credits.returned;
                    assert_eq!(
                        credits.opening + added,
                        removed + credits.closing,
                        "{grant:?} {changes:?}"
                    );
                }
            }
            for grant in &meter.grants {
                let finished = rows.get(Table::Billing, &keys::grant_key(key, &grant.id)).unwrap();
                assert_eq!(finished, None, "a grant is stored once");
            }
        }
    }
    assert!(held.is_empty(), "holds without a meter: {held:?}");
    assert!(uncounted.values().all(|accounts| *accounts == 0), "wrong number of accounts");
    types.retain(|_, totals| *totals != TypeTotals::default());
    let stored = rows.table(Table::Register).filter(|(key, _)| key.starts_with(b"type/"));
    let stored = stored.map(|(key, value)| (key.to_vec(), codec::decode(value).unwrap()));
    assert_eq!(stored.collect::<BTreeMap<_, _>>(), types, "wrong totals of a type");
}

/// Asserts that the amounts in each billing statement, correction and refund add up. Only a correction may be negative.
fn assert_statements(rows: &Memory) {
    for value in rows.entries().values() {
        let entry = UsageEntry::parse(EntryRecord::decode(value).unwrap().body);
        let statement = match entry.map(|entry| entry.action) {
            Some(Action::Statement(statement)) => {
                let parts =
                    [statement.paid_by_allowance, statement.paid_by_credits, statement.overage];
                assert!(parts.iter().all(|part| *part >= 0), "{statement:?}");
                statement
            }
            Some(Action::Correction(statement)) => statement,
            Some(Action::Refund { amount, returned, .. }) => {
                assert_eq!(amount, returned.total());
                continue;
            }
            _ => continue,
        };
        let credits = statement.credits.unwrap_or_default();
        assert_eq!(
            credits.opening + credits.granted + credits.returned,
            credits.used + credits.expired + credits.revoked + credits.closing,
            "{statement:?}"
        );
        assert_eq!(statement.days.values().sum::<i64>(), statement.total, "{statement:?}");
        assert_eq!(
            statement.admitted.cast_signed() - statement.refunded.cast_signed(),
            statement.total,
            "{statement:?}"
        );
    }
}

/// Asserts that a task is scheduled for each row that a tick must later update or remove, and that no other tasks
/// exist.
fn assert_tasks(rows: &Memory) {
    let mut tasks = alarms(rows, Alarm::Task as u8);
    let from = rows.get(Table::Register, keys::SCHEDULE).unwrap();
    assert!(tasks.first().is_none_or(|first| from.unwrap() <= *first), "ticks find all tasks");
    let mut take_rows = |kind| -> BTreeSet<_> {
        let found = tasks.extract_if(.., |alarm| Task::parse(alarm).unwrap().0 == kind);
        found.map(|alarm| Task::parse(&alarm).unwrap().1.to_vec()).collect()
    };
    let mut grants = take_rows(Task::RemoveGrant);
    let mut histories = take_rows(Task::RemoveHistory);
    let mut removals = histories.clone();
    let orphans = take_rows(Task::RemoveOrphans);
    let counting = take_rows(Task::CountCaps);
    for number in policy::list(rows).unwrap().iter().map(|policy| policy.record.number) {
        let is_counting = CapsRecord::load(rows, number).unwrap().uncounted_from.is_some();
        assert_eq!(
            is_counting,
            counting.contains(&number.to_be_bytes()[..]),
            "the count of caps ends"
        );
    }
    let mut expected = BTreeSet::new();
    for (key, value) in
        rows.table(Table::Cell).filter(|(key, _)| keys::split_account(key).is_some())
    {
        let due_ms = codec::decode::<Account>(value).unwrap().due_ms();
        expected.extend(due_ms.map(|due_ms| Task::UpdateAccount.alarm_key(due_ms, key)));
    }
    for (key, value) in rows.table(Table::Billing) {
        if keys::split_account(key).is_some() {
            let (from, to) = keys::history_range(key);
            let own = histories.extract_if(from..to, |_| true);
            assert!(own.count() > 0, "a marker must not outlast its histories");
        } else if key[0] == 2 {
            assert!(removals.remove(key), "each history has a task");
            assert_eq!(codec::decode::<GrantHistory>(value).unwrap().grant.balance, 0);
        } else if grants.remove(key) {
            let FinishedGrant { grant, .. } = codec::decode(value).unwrap();
            assert!(grant.state != GrantState::Active && grant.balance == 0);
        } else {
            let period: PeriodUsage = codec::decode(value).unwrap();
            assert_eq!(period.sums, Default::default(), "the usage of a closed period is logged");
            assert!(tasks.contains(
                &Task::RemovePeriod.alarm_key(period.end_ms.saturating_add(LATE_USAGE_MS_MAX), key)
            ));
        }
    }
    assert!(grants.is_empty(), "tasks without a grant");
    assert!(histories.is_empty() && removals.is_empty(), "each history has a row and a marker");
    let policies = policy::list_with_placeholders(rows).unwrap();
    for (key, value) in rows.table(Table::Register) {
        let Some((number, _)) = keys::split_terms(key) else { continue };
        let due_ms = codec::decode::<TermsRecord>(value).unwrap().due_ms();
        expected.extend(due_ms.map(|due_ms| Task::UpdateTerms.alarm_key(due_ms, key)));
        let is_swept = orphans.range(keys::terms_key(number, "")..=key.to_vec()).next().is_some();
        assert_ne!(is_swept, policies.iter().any(|policy| policy.record.number == number));
    }
    // Ignore extra `RemovePeriod` tasks, which are harmless. They appear if the clock is set back and a billing period
    // closes twice.
    tasks.retain(|alarm| Task::parse(alarm).unwrap().0 != Task::RemovePeriod);
    assert_eq!(tasks, expected);
}
