//! Fuzzes pagination with forged cursors, some of which have a correct checksum.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::audit::ledger;
use tallykeep_machine::{
    Batch, Command, Field, Group, Machine, Namespace, NewEntry, ObjectRef, Operation, RANDOM_BYTES,
    ShardRef, SteadyMs,
};
use tallykeep_memory::Memory;
use tallykeep_primitives::codec;
use tallykeep_query::audit::feed;
use tallykeep_query::limits::usage;
use tallykeep_query::page;
use tallykeep_query::{Cursor, Filter, Grouping, Order, Scope};

use super::allocation::{TEXT, VALUE, with_memory_limit};
use super::{Verdict, assert_client_error};

/// The maximum number of pages that a query over `LOG` may return.
const PAGES_MAX: usize = 200;
const DAYS: u32 = 4;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const ENTRIES_PER_DAY: u64 = 12;
const TYPES: [&str; 3] = ["red", "green", "blue"];

/// An audit log that spans several days. Each day's entries are stored in a separate shard.
struct Log {
    store: Memory,
    namespace: Namespace,
    /// Each entry's day, type and body, oldest first.
    entries: Vec<(u32, &'static str, Bytes)>,
}

static LOG: LazyLock<Log> = LazyLock::new(|| {
    let namespace = Namespace::new("script-AuditLogger");
    let mut store = Memory::default();
    let mut machine = Machine::load(&store).expect("an empty store");
    let mut apply = |at_ms, session, sequence, command| {
        let commands = Arc::new(vec![command]);
        let group = Group { session, sequence, acked_below: 0, commands };
        let batch =
            Batch { at_ms: SteadyMs::new(at_ms), random: [0; RANDOM_BYTES], groups: vec![group] };
        let (_, effects) = machine.apply(&store, &batch).expect("the batch is applied");
        store.apply(&effects);
    };
    apply(1, 0, 0, Command::OpenSession { node: 1 });
    let mut written = Vec::new();
    for number in 0..u64::from(DAYS) * ENTRIES_PER_DAY {
        let day = u32::try_from(number / ENTRIES_PER_DAY).expect("a small number");
        let kind = TYPES[usize::try_from(number % 3).expect("a small number")];
        written.push((day, kind));
        let log = Command::One(Operation::Log(NewEntry {
            shard: ShardRef::Object { object: shard(&namespace, day), key: *namespace.key() },
            indexed: [Some(kind.into()), Some("act".into()), None, None, None, None],
            fields: Bytes::from(format!(r#""type":"{kind}","action":"act","details":{{}}"#)),
        }));
        // Give each pair of entries the same timestamp, so that paging has to handle ties.
        let at_ms = u64::from(day) * DAY_MS + 1 + number / 2;
        apply(at_ms, 1, number + 1, log);
    }
    // The shards were created in chronological order, so the table lists the entries in the order they were written.
    let is_ledger = |key: &[u8]| key.starts_with(&ledger::NUMBER.to_be_bytes());
    let rows = store.entries().into_iter().filter(|(key, _)| !is_ledger(key)).map(|(_, value)| {
        Bytes::copy_from_slice(EntryRecord::decode(&value).expect("an entry").body)
    });
    let entries = written.into_iter().zip(rows).map(|((day, kind), body)| (day, kind, body));
    let entries = entries.collect();
    Log { store, namespace, entries }
});

fn shard(namespace: &Namespace, day: u32) -> ObjectRef {
    namespace.object(&format!("1970-01-0{}", day + 1))
}

impl Log {
    /// Returns the entries of `day` (or of all days, if `None`) whose type matches `filter`. They
    /// are sorted by `filter.order`.
    fn expected_entries(&self, day: Option<u32>, filter: &Filter) -> Vec<Bytes> {
        let wanted = self.entries.iter().filter(|(entry_day, kind, _)| {
            day.is_none_or(|day| day == *entry_day)
                && filter.texts.get(&Field::Type).is_none_or(|wanted| wanted.contains(*kind))
        });
        let mut bodies: Vec<Bytes> = wanted.map(|(_, _, body)| body.clone()).collect();
        if filter.order == Order::Desc {
            bodies.reverse();
        }
        bodies
    }

    /// Reads all pages, starting at a cursor.
    fn read(
        &self,
        scope: &Scope,
        filter: &Filter,
        limit: usize,
        cursor: Option<Cursor>,
    ) -> Vec<Bytes> {
        let (mut entries, mut cursor) = (Vec::new(), cursor);
        for _ in 0..PAGES_MAX {
            let read = page(&self.store, scope, filter, limit, cursor.as_ref(), &mut |_| true);
            let read = read.expect("no cursor makes a query fail");
            assert!(read.entries.len() <= limit);
            entries.extend(read.entries);
            let Some(text) = read.cursor else { return entries };
            cursor = Some(
                Cursor::parse(&text, scope, filter, None).expect("the returned cursor is valid"),
            );
        }
        panic!("the query exceeded {PAGES_MAX} pages for {} entries", self.entries.len());
    }
}

/// Reads all pages of a query. Panics on any error except `bad_cursor`.
pub fn assert_pages(filter: &Filter, limit: usize, cursor: Option<&str>) {
    let scope = Scope::Namespace(LOG.namespace.id());
    let cursor = match cursor.map(|text| Cursor::parse(text, &scope, filter, None)).transpose() {
        Ok(cursor) => cursor,
        Err(error) => return assert_eq!(error.code.as_str(), "bad_cursor"),
    };
    // Also use small pages, which exercise more page boundaries.
    for limit in [limit, limit.min(5)] {
        LOG.read(&scope, filter, limit, cursor.clone());
    }
}

/// Asserts that `text` either parses as a cursor for a `/count` request, or is rejected with
/// `bad_cursor`.
pub fn assert_count(filter: &Filter, grouping: &Grouping, text: &str) {
    let scope = Scope::Namespace(LOG.namespace.id());
    let parse = || Cursor::parse(text, &scope, filter, Some(grouping));
    if let Err(error) = with_memory_limit(text.as_bytes(), TEXT, parse) {
        assert_eq!(error.code.as_str(), "bad_cursor");
    }
}

/// Parses `text` as a feed cursor and as a usage cursor. Asserts that each cursor that parses
/// survives a round trip.
fn assert_other_cursors(text: &str) {
    match with_memory_limit(text.as_bytes(), TEXT, || feed::Cursor::parse(text)) {
        Ok(cursor) => assert_eq!(feed::Cursor::parse(&cursor.to_text()), Ok(cursor)),
        Err(error) => assert_eq!(error.code.as_str(), "bad_cursor"),
    }
    if let Some(cursor) = with_memory_limit(text.as_bytes(), VALUE, || usage::Cursor::parse(text)) {
        let written = cursor.to_text();
        assert_eq!(usage::Cursor::parse(&written).map(|read| read.to_text()), Some(written));
    }
}

/// Runs a query from a forged cursor. The first input byte selects the scope and filter, the second
/// the page size, and the third the mode.
///
/// The mode decides how the remaining bytes are used:
///
/// - In mode 0, they are the cursor's text.
/// - In other modes, they are a log position, from which a cursor with a correct checksum is built.
///   The layout, with sizes in bytes, is `has day (1) ‖ day (4) ‖ shard (8) ‖ boundary (8)`.
///
/// The same bytes are also passed to the parsers of feed cursors and usage cursors.
pub fn cursor(input: &[u8]) -> Verdict {
    let [selector, entries, mode, rest @ ..] = input else { return Verdict::Rejected };
    assert_other_cursors(&with_checksum(rest));
    let day = (selector & 1 == 1).then(|| u32::from(selector >> 4) % DAYS);
    let scope = match day {
        Some(day) => Scope::Object(shard(&LOG.namespace, day)),
        None => Scope::Namespace(LOG.namespace.id()),
    };
    let kind = TYPES.get(usize::from(selector >> 2) % 4);
    let filter = Filter {
        order: if selector & 2 == 2 { Order::Asc } else { Order::Desc },
        texts: kind.map(|kind| (Field::Type, [(*kind).to_owned()].into())).into_iter().collect(),
        ..Filter::default()
    };
    let limit = usize::from(entries % 8) + 1;
    let text = match mode {
        0 => String::from_utf8_lossy(rest).into_owned(),
        _ => forge_cursor(&scope, &filter, rest),
    };
    let parsed =
        with_memory_limit(text.as_bytes(), TEXT, || Cursor::parse(&text, &scope, &filter, None));
    let cursor = match parsed {
        Ok(cursor) => cursor,
        Err(error) => {
            assert_eq!(error.code.as_str(), "bad_cursor");
            return assert_client_error(&error, text.as_bytes());
        }
    };
    // The pages must contain only entries that match the query, in order and without duplicates.
    let read = LOG.read(&scope, &filter, limit, Some(cursor));
    let mut all = LOG.expected_entries(day, &filter).into_iter();
    assert!(read.iter().all(|entry| all.any(|other| other == entry)), "{read:?}");
    Verdict::Accepted
}

/// The decoded contents of a cursor: a hash that identifies the query, and the position (day,
/// shard, boundary) at which it resumes.
type Parts = ([u8; 8], (Option<u32>, u64, u64));

/// Forges a cursor that resumes the query at `position` and has a correct checksum.
fn forge_cursor(scope: &Scope, filter: &Filter, position: &[u8]) -> String {
    let genuine =
        page(&LOG.store, scope, filter, 1, None, &mut |_| true).expect("the log can be read");
    let genuine = hex::decode(genuine.cursor.expect("there is a second page")).expect("digits");
    let (value, _) = genuine.split_last_chunk::<4>().expect("a checksum");
    let (query, _): Parts = codec::decode_versioned(1, value).expect("a cursor's parts");

    let mut position = position.iter().copied().chain(std::iter::repeat(0));
    let mut number = |bytes: usize| {
        position.by_ref().take(bytes).fold(0u64, |number, byte| number << 8 | u64::from(byte))
    };
    let (has_day, day) = (number(1) & 1 == 1, number(4));
    let day = has_day.then(|| u32::try_from(day).expect("four bytes"));
    let parts: Parts = (query, (day, number(8), number(8)));
    with_checksum(&codec::encode_versioned(1, &parts))
}

/// Appends a checksum to `value`, and encodes the result as a cursor's text.
fn with_checksum(value: &[u8]) -> String {
    hex::encode([value, &crc32fast::hash(value).to_be_bytes()].concat())
}
