//! Tests listing and showing objects, against an in-memory store with known contents.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;

use tallykeep_machine::limits::limiter::{Cell, Counter, Counters, LimitCounter, Window};
use tallykeep_machine::{CellSnapshot, Namespace, ObjectRef, Row, SteadyMs, Table, View, keys};
use tallykeep_memory::Memory;
use tallykeep_primitives::codec;

use super::super::audit::log::{Log, NAMESPACE};
use super::super::{Snapshot, SnapshotSource};
use super::*;
use crate::bounds::{OBJECT_CURSOR_CHARS_MAX, OBJECT_ROWS_MAX};

const RETENTION_MS: u64 = 1_000_000;

/// A store in memory.
struct Store(Log);

impl SnapshotSource for Store {
    fn snapshot_with_cells(&self, keys: Vec<Vec<u8>>) -> CellSnapshot {
        CellSnapshot(Box::new(StrictSnapshot {
            rows: self.0.rows.clone(),
            keys: keys.into_iter().collect(),
        }))
    }

    fn full_snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.0.rows.clone()))
    }
}

/// A snapshot that panics if a query reads a cell (a row of rate limit counters) that is not in
/// `keys`. The real store also serves only the cells that were requested when the snapshot was
/// taken.
struct StrictSnapshot {
    rows: Memory,
    keys: BTreeSet<Vec<u8>>,
}

impl View for StrictSnapshot {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        assert!(table != Table::Cell || self.keys.contains(key), "this cell was not requested");
        self.rows.get(table, key)
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        assert_ne!(table, Table::Cell, "this snapshot cannot scan cells");
        self.rows.scan(table, from, to, limit)
    }
}

impl Snapshot for StrictSnapshot {
    fn scan_back(&self, _: Table, _: &[u8], _: &[u8], _: usize) -> io::Result<Vec<Row>> {
        panic!("unexpected backward scan")
    }
}

fn namespace() -> Namespace {
    Namespace::new("script-RateLimiter")
}

/// Stores a limiter with these identifiers. The first identifier gets a request count of 1, the
/// second a count of 2, and so on.
fn put_limiter(log: &mut Log, object: &ObjectRef, identifiers: &[&str]) {
    let mut usage = LimiterSize::default();
    for (index, identifier) in identifiers.iter().enumerate() {
        let count = index as u64 + 1;
        let window = Window { count, start_ms: 7, ends_ms: 100 + count, ..Window::default() };
        let limit = tallykeep_primitives::limit::Limit::new(1, 1);
        let counter = Counter::FixedWindow(window);
        let counters = Counters(vec![LimitCounter { limit, is_guide: true, counter }]);
        let cell = Cell { alarm_ms: SteadyMs::new(90 + count), offset_ms: 0, counters };
        log.rows.put(Table::Cell, keys::cell(object, identifier), codec::encode(&cell));
        usage.cells += 1;
        usage.bytes += cell.quota_bytes(identifier);
    }
    let state = ObjectState::Limiter(usage);
    let record = ObjectRecord { name: object.name.clone(), created_ms: 1, state };
    log.rows.put(Table::Object, keys::object(object), codec::encode(&record));
}

/// Lists the objects page by page, and returns them all. Calls `between` after each page.
fn pages(
    store: &mut Store,
    prefix: &str,
    limit: usize,
    mut between: impl FnMut(&mut Log, &ObjectPage),
) -> Vec<ObjectSummary> {
    let mut all = Vec::new();
    let mut cursor = None;
    loop {
        let namespace = namespace().id();
        let page = list(store, namespace, prefix, limit, cursor.as_ref(), RETENTION_MS).unwrap();
        assert!(page.objects.len() <= limit);
        between(&mut store.0, &page);
        all.extend(page.objects);
        match page.cursor {
            // Round-trip the cursor through text, as a client would.
            Some(next) => cursor = Some(Cursor::parse(&next.to_text()).unwrap()),
            None => return all,
        }
    }
}

const NAMES: [&str; 9] =
    ["wix:u", "wix:::1", "wix:", "wi", "", "ü:日本", "a%2Fb", "a/b", "wix:u:v"];

fn store() -> Store {
    let mut log = Log::default();
    for name in NAMES {
        let identifier = name.split_once(':').map_or(name, |(_, identifier)| identifier);
        put_limiter(&mut log, &namespace().object(name), &[identifier]);
    }
    // Add limiters in namespaces that sort before and after this one.
    for (other, byte) in [("0", 0), ("1", 0xff)] {
        let mut object = Namespace::new(other).object("wix:u");
        object.namespace.0 = [byte; 8];
        put_limiter(&mut log, &object, &["u"]);
    }
    Store(log)
}

#[test]
fn listing_returns_each_object_once_for_every_page_size() {
    for limit in 1..=NAMES.len() + 1 {
        for prefix in ["", "wix:", "wix:u", "w", "a/", "a%", "ü", "nobody"] {
            let mut calls = 0;
            let listed = pages(&mut store(), prefix, limit, |_, _| calls += 1);
            assert!(listed.is_sorted_by_key(|one| one.id));
            let names: BTreeSet<_> = listed.iter().map(|one| one.name.clone().unwrap()).collect();
            let expected = NAMES.iter().filter(|name| name.starts_with(prefix));
            let expected: BTreeSet<_> = expected.map(|name| (*name).to_owned()).collect();
            assert_eq!((names.len(), names), (listed.len(), expected), "{prefix:?} by {limit}");
            assert_eq!(calls, listed.len().div_ceil(limit).max(1), "unexpected page count");
            for one in &listed {
                let name = one.name.as_deref().unwrap();
                let identifier = name.split_once(':').map_or(name, |(_, identifier)| identifier);
                let bytes = 64 + identifier.len() as u64;
                assert_eq!(one.sizes, Sizes { keys: 1, bytes, alarm_ms: Some(91) }, "{name}");
            }
        }
    }
}

/// Only one object matches the prefix, but there are more objects than one page may scan. The
/// listing therefore takes two pages, one of which is empty.
#[test]
fn a_list_page_scans_a_bounded_number_of_objects() {
    let mut log = Log::default();
    for number in 0..OBJECT_ROWS_MAX + 5_000 {
        put_limiter(&mut log, &namespace().object(&format!("many:{number}")), &[]);
    }
    put_limiter(&mut log, &namespace().object("wix:u"), &["u"]);
    let mut pages_seen = 0;
    let mut empty = 0;
    let found = pages(&mut Store(log), "wix:", 10, |_, page| {
        pages_seen += 1;
        empty += u32::from(page.objects.is_empty());
    });
    assert_eq!((found.len(), pages_seen, empty), (1, 2, 1));
}

#[test]
fn object_listing_returns_each_object_once_despite_writes_between_pages() {
    let mut store = store();
    let mut number = 0;
    let listed = pages(&mut store, "", 2, |log, _| {
        let name = format!("new {number}");
        number += 1;
        put_limiter(log, &namespace().object(&name), &[&name]);
    });
    let returned: Vec<_> = listed.iter().filter_map(|one| one.name.as_deref()).collect();
    for name in NAMES {
        assert_eq!(returned.iter().filter(|returned| **returned == name).count(), 1, "{name}");
    }
}

#[test]
fn showing_a_limiter_returns_all_of_its_identifiers() {
    let Store(mut log) = store();
    let shared = namespace().object("shared");
    let identifiers = ["c", "a", "b", "é"];
    put_limiter(&mut log, &shared, &identifiers);
    let unnamed = ObjectRef { name: None, ..namespace().object("secret") };
    put_limiter(&mut log, &unnamed, &["x"]);
    let mut store = Store(log);
    for listed in pages(&mut store, "", 100, |_, _| {}) {
        if listed.id == shared.id {
            assert_eq!(listed.sizes, Sizes { keys: 4, bytes: 261, alarm_ms: None });
        } else if listed.id == unnamed.id {
            assert_eq!((listed.name, listed.sizes.alarm_ms), (None, None));
        }
    }
    assert!(pages(&mut store, "s", 9, |_, _| {}).iter().all(|one| one.id != unnamed.id));

    for limit in 1..=5 {
        let mut returned = Vec::new();
        let mut cursor = None;
        loop {
            let shown = show(&store, &shared, limit, cursor.as_ref(), 0).unwrap().unwrap();
            assert_eq!(shown.sizes, Sizes { keys: 4, bytes: 261, alarm_ms: Some(91) });
            returned.extend(shown.storage.into_iter().map(|(key, _)| key));
            cursor = shown.cursor;
            if cursor.is_none() {
                break;
            }
        }
        let expected = ["a", "b", "c", "é"].map(|identifier| format!("ratelimit:{identifier}"));
        assert_eq!(returned, expected, "by {limit}");
    }
    let shown = show(&store, &unnamed, 9, None, 0).unwrap().unwrap();
    let value = br#"{"count":1,"windowStart":7}"#.as_slice();
    assert_eq!(shown.storage, [("ratelimit:x".to_owned(), Bytes::from_static(value))]);
    // The object's name was not stored. A lookup by name still works, because the id is derived
    // from the name.
    let by_name = namespace().object("secret");
    assert_eq!(show(&store, &by_name, 9, None, 0).unwrap().unwrap().storage, shown.storage);
    assert_eq!(show(&store, &namespace().object("nobody"), 9, None, 0).unwrap(), None);
}

#[test]
fn showing_a_shard_returns_its_entries_in_log_order() {
    let mut log = Log::default();
    let texts = [Some("a"), Some("b"), None, None];
    let bodies: Vec<_> = (0..100).map(|at_ms| log.append(1, at_ms, texts)).collect();
    log.expire(1, 3);
    let store = Store(log);
    let object = Log::object(1);
    let mut returned = Vec::new();
    let mut cursor = None;
    loop {
        let shown = show(&store, &object, 40, cursor.as_ref(), RETENTION_MS).unwrap().unwrap();
        assert_eq!((shown.sizes.keys, shown.sizes.alarm_ms), (97, Some(3 + RETENTION_MS)));
        returned.extend(shown.storage);
        cursor = shown.cursor;
        if cursor.is_none() {
            break;
        }
    }
    let expected = bodies.iter().enumerate().skip(3);
    let expected = expected
        .map(|(at_ms, body)| (format!("log:{at_ms}:{}", at_ms + 1), Bytes::from(body.clone())));
    assert!(returned.into_iter().eq(expected));
}

#[test]
fn limiter_status_derives_the_identifier_from_the_object_name_if_none_is_given() {
    let store = store();
    let identifier = |name: &str, given| {
        let found = status(&store, &namespace().object(name), given).unwrap();
        (
            found.identifier,
            found.cell.and_then(|cell| Some(cell.counters.0.first()?.counter.count_at(0))),
        )
    };
    let owned = |text: &str| Some(text.to_owned());
    assert_eq!(identifier("wix:u", None), (owned("u"), Some(1)));
    assert_eq!(identifier("wix:::1", None), (owned("::1"), Some(1)));
    assert_eq!(identifier("wi", None), (owned("wi"), Some(1)));
    assert_eq!(identifier("wix:u", Some("v")), (owned("v"), None));
    assert_eq!(identifier("nobody", None), (None, None));
    let by_id = ObjectRef { name: None, ..namespace().object("wix:u") };
    let found = status(&store, &by_id, None).unwrap();
    assert_eq!((found.name, found.identifier), (owned("wix:u"), owned("u")));
}

#[test]
fn an_object_cursor_is_valid_only_for_its_own_listing() {
    let store = store();
    let namespace = namespace().id();
    let list_page = |prefix, cursor: Option<&Cursor>| list(&store, namespace, prefix, 1, cursor, 0);
    let cursor = list_page("", None).unwrap().cursor.unwrap();
    assert_eq!(list_page("w", Some(&cursor)).unwrap_err().code.as_str(), "bad_cursor");
    assert_eq!(
        list(&store, NAMESPACE, "", 1, Some(&cursor), 0).unwrap_err().code.as_str(),
        "bad_cursor"
    );
    let object = Log::object(1);
    assert_eq!(show(&store, &object, 1, None, 0).unwrap(), None);
    let text = cursor.to_text();
    for at in 0..text.len() {
        let mut changed = text.clone();
        let digit = if changed.as_bytes()[at] == b'0' { "1" } else { "0" };
        changed.replace_range(at..=at, digit);
        assert!(Cursor::parse(&changed).is_err(), "{changed}");
    }
    for text in ["", "é", "zz", &text[2..], &"0".repeat(OBJECT_CURSOR_CHARS_MAX + 2)] {
        assert_eq!(Cursor::parse(text).unwrap_err().code.as_str(), "bad_cursor");
    }
}
