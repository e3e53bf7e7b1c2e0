//! Tests audit log queries, mostly by comparing their results with a simple full scan of the log.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use bytes::Bytes;
use proptest::prelude::*;

use tallykeep_machine::format::{BLOCK_ENTRIES, INLINE_BYTES_MAX, SEGMENT_ENTRIES};
use tallykeep_machine::{Field, Table, View, keys};

use super::audit::count;
use super::audit::log::{Log, NAMESPACE, Texts};
use super::audit::page::{Budget, page_with_budget};
use super::*;
use crate::bounds::{BYTES_PER_ROW, STEP_ROWS};

/// The maximum number of bytes that one query step returns, provided that no entry exceeds half of
/// this size.
const READ_BYTES_MAX: usize = 2 * STEP_ROWS * BYTES_PER_ROW;

/// A budget that no test exceeds.
const UNLIMITED: Budget = Budget { bytes: usize::MAX, rows: usize::MAX };

fn namespace() -> Scope {
    Scope::Namespace(NAMESPACE)
}

/// Returns the expected result of a query, computed by a full scan and sorted in the filter's
/// order.
fn model(log: &Log, day: Option<u32>, filter: &Filter) -> Vec<Vec<u8>> {
    let mut found = log.filter_by_full_scan(day, filter);
    if filter.order == Order::Desc {
        found.reverse();
    }
    found
}

/// Runs a query page by page, and returns all entries. Calls `between` between pages.
fn pages(
    log: &mut Log,
    scope: &Scope,
    filter: &Filter,
    limit: usize,
    budget: Budget,
    mut between: impl FnMut(&mut Log),
) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    let mut cursor = None;
    loop {
        let page =
            page_with_budget(&log.rows, scope, filter, limit, cursor.as_ref(), budget, &mut |_| {
                true
            })
            .unwrap();
        assert!(page.entries.len() <= limit);
        all.extend(page.entries.iter().map(|body| body.to_vec()));
        let Some(text) = page.cursor else { return all };
        cursor = Some(Cursor::parse(&text, scope, filter, None).unwrap());
        between(log);
    }
}

fn walk_all(log: &Log, scope: &Scope, filter: &Filter) -> Vec<Vec<u8>> {
    let mut walk = Walk::new(scope, filter.clone());
    let mut all = Vec::new();
    while let Some(chunk) = walk.next_chunk(&log.rows).unwrap() {
        all.extend(chunk.into_iter().map(|found| found.text.to_vec()));
    }
    all
}

/// Generates logs of three daily shards. Times and field values come from small sets, so that they repeat.
fn logs() -> impl Strategy<Value = Log> {
    let texts = |values: &'static [Option<&'static str>]| prop::sample::select(values);
    let entry = (
        // Occasionally, the clock is set back.
        prop_oneof![80 => Just(0i64), 20 => 1i64..3, 1 => -20i64..0],
        texts(&[Some("a"), Some("b")]),
        texts(&[Some("a"), Some("é\"\\"), Some("rare")]),
        texts(&[None, Some("u1"), Some("u2")]),
        texts(&[None, Some(""), Some("::1")]),
    );
    // Make some shards large enough to fill whole blocks of entries. Full and partial blocks are
    // stored differently, and queries must read both.
    let entries = prop_oneof![5 => prop::collection::vec(entry.clone(), 0..100), 1 => prop::collection::vec(entry, 500..560)];
    let shard = (entries, 0u64..40);
    prop::collection::vec(shard, 3).prop_map(|shards| {
        let mut log = Log::default();
        for (day, (entries, expired)) in (0u32..).zip(shards) {
            let mut at_ms = u64::from(day) * 40;
            for (step, type_, action, user_id, ip) in &entries {
                at_ms = at_ms.saturating_add_signed(*step);
                log.append(day, at_ms, [*type_, *action, *user_id, *ip]);
            }
            if !entries.is_empty() {
                log.expire(day, expired);
            }
        }
        log
    })
}

/// Generates filters, of which half may have prefixes and exclusions.
fn filter() -> impl Strategy<Value = Filter> {
    let comparisons = vec![
        (Comparison::Prefix, Field::Type, "a"),
        (Comparison::Prefix, Field::Action, "a"),
        (Comparison::Prefix, Field::Action, "ra"),
        (Comparison::Prefix, Field::Action, "é\""),
        (Comparison::Exclude, Field::Action, "rare"),
        (Comparison::Exclude, Field::UserId, "u"),
        (Comparison::Exclude, Field::UserId, "u1"),
        (Comparison::Exclude, Field::Ip, ""),
    ];
    let parts = (
        prop_oneof![Just(Filter::default()), plain_filter()],
        prop::sample::subsequence(comparisons, 0..=3),
        prop::sample::subsequence(vec![("n", "1"), ("absent", r#""x""#)], 0..=2),
    );
    let refined = parts.prop_map(|(mut filter, comparisons, excluded_details)| {
        for (comparison, field, text) in comparisons {
            filter.insert(comparison, field, text.to_owned());
        }
        for (path, json) in excluded_details {
            filter.excluded_details.extend(search(path, json).details);
        }
        filter
    });
    prop_oneof![plain_filter(), refined]
}

fn plain_filter() -> impl Strategy<Value = Filter> {
    let texts = |field: Field, all: &'static [&'static str]| {
        let some = prop::sample::subsequence(all, 1..=all.len());
        prop_oneof![2 => Just(Vec::new()), 1 => some].prop_map(move |texts| (field, texts))
    };
    let texts = [
        texts(Field::Type, &["a", "b", "none"]),
        texts(Field::Action, &["a", "é\"\\", "rare"]),
        texts(Field::UserId, &["u1", "u2"]),
        texts(Field::Ip, &["", "::1"]),
    ];
    let time = || prop::option::of(0u64..200);
    let details = prop::option::of(prop::sample::subsequence(&["0", "1", r#""2""#], 1..=3));
    let contains = prop::option::weighted(0.2, prop::sample::select(&["1", "\"", "r", "type"][..]));
    (time(), time(), texts, details, contains, prop::bool::ANY).prop_map(
        |(start_ms, end_ms, texts, details, contains, ascending)| {
            let contains = contains.map(str::to_owned);
            let scalars = |all: Vec<&str>| all.into_iter().filter_map(Scalar::parse).collect();
            let details = details.map(|all| (DetailsPath::parse("n").unwrap(), scalars(all)));
            let details = details.into_iter().collect();
            let order = if ascending { Order::Asc } else { Order::Desc };
            let filter = Filter { start_ms, end_ms, details, contains, order, ..Filter::default() };
            texts.into_iter().fold(filter, |filter, (field, texts)| {
                texts.into_iter().fold(filter, |filter, text| filter.with(field, text))
            })
        },
    )
}

fn budget() -> impl Strategy<Value = Budget> {
    prop_oneof![
        Just(UNLIMITED),
        (1usize..2000, 1usize..200).prop_map(|(bytes, rows)| Budget { bytes, rows })
    ]
}

proptest! {
    #![proptest_config(crate::seeded::config())]

    #[test]
    fn paged_and_streamed_queries_return_the_same_entries_as_a_full_scan(
        mut log in logs(),
        filter in filter(),
        day in prop::option::of(0u32..3),
        limit in 1usize..60,
        budget in budget(),
    ) {
        let scope = day.map_or(namespace(), |day| Scope::Object(Log::object(day)));
        let expected = model(&log, day, &filter);
        prop_assert_eq!(&walk_all(&log, &scope, &filter), &expected);
        prop_assert_eq!(pages(&mut log, &scope, &filter, limit, budget, |_| {}), expected);
    }

    #[test]
    fn grouped_counts_match_a_full_scan(
        log in logs(),
        filter in filter(),
        interval_ms in 0u64..30,
        by in prop_oneof![2 => Just(None), 1 => Just(Some("userId")), 1 => Just(Some("details.n"))],
        (groups, bytes, rows) in (1usize..20, 1usize..50, 1usize..2000),
    ) {
        let interval_ms = NonZeroU64::new(interval_ms);
        let mut expected = BTreeMap::new();
        for body in log.filter_by_full_scan(None, &filter) {
            let entry: serde_json::Value = serde_json::from_slice(&body).unwrap();
            let at_ms = entry["timestamp"].as_u64().unwrap();
            let value = by.and_then(|by| entry.pointer(&format!("/{}", by.replace('.', "/"))));
            let group = Group {
                time_ms: interval_ms.map(|ms| at_ms / ms * ms.get()),
                value: value.and_then(|value| Scalar::parse(&value.to_string())),
            };
            *expected.entry(group).or_insert(0) += 1;
        }
        let grouping = Grouping { interval_ms, by: by.map(|by| GroupBy::parse(by).unwrap()), sum: None };
        let scope = namespace();
        let budget = count::Budget { groups, bytes, rows };
        let mut all = BTreeMap::new();
        let mut cursor = None;
        loop {
            let page = count::count_with_budget(&log.rows, &scope, &filter, &grouping, cursor.as_ref(), budget);
            let page = page.unwrap();
            prop_assert!(page.groups.len() < groups + BLOCK_ENTRIES as usize);
            page.groups.into_iter().for_each(|(group, n)| *all.entry(group).or_insert(0) += n);
            let Some(text) = page.cursor else { break };
            cursor = Some(Cursor::parse(&text, &scope, &filter, Some(&grouping)).unwrap());
        }
        prop_assert_eq!(all, expected);
    }

    #[test]
    fn paging_neither_skips_nor_repeats_entries_while_the_log_grows(
        mut log in logs(),
        filter in filter(),
        limit in 1usize..60,
        budget in budget(),
    ) {
        let before = model(&log, None, &filter);
        let mut left = 30;
        let paged = pages(&mut log, &namespace(), &filter, limit, budget, |log| {
            // The entry is appended to the last shard or to a new one.
            if left > 0 {
                left -= 1;
                let day = if left > 20 { 2 } else { 3 };
                log.append(day, 1000, [Some("a"), Some("rare"), Some("u1"), Some("")]);
            }
        });
        match filter.order {
            Order::Desc => prop_assert_eq!(paged, before),
            Order::Asc => {
                let after = model(&log, None, &filter);
                prop_assert!(paged.len() >= before.len());
                prop_assert!(after.starts_with(&paged));
            }
        }
    }
}

const TEXTS: Texts = [Some("t"), Some("a"), None, None];

/// Creates a log with `per_day` entries on each day. The entries of a day have the same time.
fn days(days: u32, per_day: usize) -> Log {
    let mut log = Log::default();
    for day in 0..days {
        for _ in 0..per_day {
            log.append(day, u64::from(day), TEXTS);
        }
    }
    log
}

fn first_page(log: &Log, filter: &Filter, limit: usize) -> Page {
    page(&log.rows, &namespace(), filter, limit, None, &mut |_| true).unwrap()
}

fn next_page(log: &Log, filter: &Filter, limit: usize, cursor: &Option<String>) -> Page {
    let cursor = Cursor::parse(cursor.as_ref().unwrap(), &namespace(), filter, None).unwrap();
    page(&log.rows, &namespace(), filter, limit, Some(&cursor), &mut |_| true).unwrap()
}

#[test]
fn the_last_page_has_no_cursor_whether_full_or_empty() {
    let log = days(2, 5);
    let filter = Filter::default();
    let whole = first_page(&log, &filter, 10);
    assert_eq!((whole.entries.len(), whole.cursor), (10, None));
    assert!(first_page(&log, &filter, 9).cursor.is_some());
    assert_eq!(first_page(&log, &filter, 0), Page { entries: Vec::new(), cursor: None });
    assert_eq!(first_page(&Log::default(), &filter, 5).cursor, None);
}

#[test]
fn a_page_ends_when_its_memory_budget_is_exhausted() {
    let log = days(1, 10);
    for order in [Order::Asc, Order::Desc] {
        let filter = Filter { order, ..Filter::default() };
        let all = model(&log, None, &filter);
        for entries in 0..4 {
            let bytes_max = all[..entries].iter().map(Vec::len).sum::<usize>();
            let mut has_room = |bytes| bytes <= bytes_max;
            let first = page(&log.rows, &namespace(), &filter, 10, None, &mut has_room).unwrap();
            assert_eq!(first.entries, all[..entries]);
            let rest = next_page(&log, &filter, 10, &first.cursor);
            assert_eq!(rest.entries, all[entries..]);
        }
    }
}

/// The log mixes small entries with entries of half the maximum chunk size.
#[test]
fn queries_read_entries_of_any_size_in_bounded_chunks() {
    let mut log = Log::default();
    let large = "x".repeat(READ_BYTES_MAX / 2);
    let large: &'static str = Box::leak(large.into_boxed_str());
    for number in 0..200u64 {
        let user = if number % 7 == 3 { large } else { "small" };
        // Mix dense and sparse matches, so that entries are read both in ranges and individually.
        let type_ = if number < 30 || number % 5 == 0 { "t" } else { "u" };
        log.append(0, number, [Some(type_), None, Some(user), None]);
    }
    for order in [Order::Asc, Order::Desc] {
        let any = Filter { order, ..Filter::default() };
        for filter in [any.clone(), any.with(Field::Type, "t")] {
            let mut walk = Walk::new(&namespace(), filter.clone());
            let mut all = Vec::new();
            while let Some(chunk) = walk.next_chunk(&log.rows).unwrap() {
                let chunk: Vec<_> = chunk.into_iter().map(|found| found.text).collect();
                let bytes = chunk.iter().map(Bytes::len).sum::<usize>();
                assert!(chunk.len() <= 1 || bytes <= READ_BYTES_MAX, "{bytes}");
                all.extend(chunk);
            }
            assert_eq!(all, model(&log, None, &filter));
            let bytes = all.iter().map(Bytes::len).sum::<usize>();
            assert!(walk.rows_read() >= bytes / BYTES_PER_ROW, "large entries are more work");
        }
    }
}

#[test]
fn paging_continues_in_the_next_shard_if_the_current_shard_is_removed() {
    for order in [Order::Asc, Order::Desc] {
        let mut log = days(3, 5);
        let filter = Filter { order, ..Filter::default() };
        let all = model(&log, None, &filter);
        let first = first_page(&log, &filter, 7);
        log.remove(1);
        let rest = next_page(&log, &filter, 100, &first.cursor);
        assert_eq!(rest.entries, all[10..]);
        assert_eq!(rest.cursor, None);
    }
}

#[test]
fn paging_returns_the_remaining_entries_if_some_expire_between_pages() {
    for (order, already_read) in [(Order::Asc, 0), (Order::Desc, 4)] {
        let mut log = days(1, 20);
        let filter = Filter { order, ..Filter::default() };
        let first = first_page(&log, &filter, 4);
        log.expire(0, 10);
        let rest = next_page(&log, &filter, 100, &first.cursor);
        let left = model(&log, None, &filter);
        // The second page must skip the remaining entries that the first page returned. There are
        // four in descending order, and none in ascending order, where the whole first page has
        // expired.
        assert_eq!(rest.entries, left[already_read..]);
        assert_eq!(rest.cursor, None);
    }
}

/// A recreated shard restarts its sequence numbers, so a cursor cannot rely on the sequence number
/// alone.
#[test]
fn paging_treats_all_entries_of_a_recreated_daily_shard_as_newer_than_the_cursor() {
    for (order, expected) in [(Order::Asc, 4 + 5), (Order::Desc, 5)] {
        let mut log = days(3, 5);
        let filter = Filter { order, ..Filter::default() };
        let first = first_page(&log, &filter, 7);
        log.remove(1);
        for _ in 0..4 {
            log.append(1, 50, TEXTS);
        }
        let rest = next_page(&log, &filter, 100, &first.cursor);
        assert_eq!(rest.entries.len(), expected, "{order:?}");
    }
}

/// A client can write to yesterday's shard by name. The entry then has today's timestamp, so
/// queries cannot select shards by date alone.
#[test]
fn a_time_range_query_finds_entries_stored_in_the_shard_of_another_day() {
    let mut log = days(2, 3);
    let late = log.append(0, 9_999, TEXTS);
    let filter = Filter { start_ms: Some(9_000), ..Filter::default() };
    assert_eq!(first_page(&log, &filter, 10).entries, [late]);
}

#[test]
fn an_indexed_query_skips_irrelevant_entries_without_missing_a_match() {
    let mut log = Log::default();
    for number in 0..3 * SEGMENT_ENTRIES + 300 {
        // Leave the second index segment without matches, so that it can be skipped. The other full
        // segments have a match at each end and two in between.
        let is_rare =
            number / SEGMENT_ENTRIES != 1 && (number % SEGMENT_ENTRIES).is_multiple_of(5461);
        let action = if is_rare { "rare" } else { "common" };
        log.append(0, number / 100, [Some("t"), Some(action), None, None]);
    }
    log.expire(0, 5400);
    for (order, end_ms, count) in
        [(Order::Asc, None, 8), (Order::Desc, None, 8), (Order::Desc, Some(400), 5)]
    {
        let filter = Filter { order, end_ms, ..Filter::default() }.with(Field::Type, "t");
        let filter = filter.with(Field::Action, "rare").with(Field::Action, "absent");
        let expected = model(&log, None, &filter);
        assert_eq!(expected.len(), count);
        assert_eq!(pages(&mut log, &namespace(), &filter, 1, UNLIMITED, |_| {}), expected);
        // The row budget is too small to read every block summary, so the query must use the index
        // to skip blocks.
        let budget = Budget { rows: 2_000, ..UNLIMITED };
        assert_eq!(
            pages(&mut log, &namespace(), &filter, 100, budget, |_| panic!("a second page")),
            expected
        );
    }
}

fn search(path: &str, json: &str) -> Filter {
    let values = [Scalar::parse(json).unwrap()].into();
    Filter { details: [(DetailsPath::parse(path).unwrap(), values)].into(), ..Filter::default() }
}

/// Field names as written in JSON, each with its decoded text. Some collide on purpose: they decode
/// to the same text, or contain a dot and so look like a nested path.
const NAMES: &[(&str, &str)] = &[
    ("a", "a"),
    (r"\u0061", "a"),
    ("b", "b"),
    ("a.b", "a.b"),
    (r"a\u002eb", "a.b"),
    ("details", "details"),
    ("details.a", "details.a"),
    ("tenant", "tenant"),
    ("id", "id"),
    ("名前", "名前"),
    (r#"\"}:"#, "\"}:"),
];

/// Each list contains equivalent JSON representations of one value.
const VALUES: &[&[&str]] = &[
    &["1000", "1e3", "1E+3", "1000.0", "10000e-1"],
    &["0", "-0", "0.0", "-0e7"],
    &["10.5", "10.50", "1.05e1"],
    &["9007199254740993"],
    &["9007199254740992", "9007199254740993.0"],
    &["100000000000000000000000", "1e23"],
    &["1e999"],
    &["true"],
    &[r#""1000""#, r#""\u0031000""#],
    &[r#""""#],
    &[r#""é/\n""#, r#""\u00E9\/\u000a""#],
    &[r#""😀 Привет, мир""#, r#""\ud83d\ude00 Привет\u002c мир""#],
    &[r#""1234567\\\",{\"a\":[""#, r#""1234567\u005c\u0022,{\"a\":[""#],
];

/// A generated JSON text and a list of the scalars in it. Each scalar is described by its path and
/// its index in [`VALUES`].
type Generated = (String, Vec<(Vec<&'static str>, usize)>);

fn fields(values: impl Strategy<Value = Generated>) -> impl Strategy<Value = Generated> {
    prop::collection::vec((prop::sample::select(NAMES), values), 1..4).prop_map(|fields| {
        let json = fields.iter().map(|((name, _), (json, _))| format!("\"{name}\":{json}"));
        let scalars = fields.iter().flat_map(|((_, name), (_, scalars))| {
            scalars.iter().map(|(path, value)| ([&[*name], &path[..]].concat(), *value))
        });
        (Vec::from_iter(json).join(","), scalars.collect())
    })
}

fn values() -> impl Strategy<Value = Generated> {
    let scalar = (0..VALUES.len(), any::<prop::sample::Index>())
        .prop_map(|(value, at)| (at.get(VALUES[value]).to_string(), vec![(Vec::new(), value)]));
    let others = [
        "null".into(),
        "{}".into(),
        r#""\ud83d""#.into(),
        format!("\"{}\"", "x".repeat(INLINE_BYTES_MAX)),
    ];
    let other = prop::sample::select(others.to_vec()).prop_map(|json| (json, Vec::new()));
    prop_oneof![5 => scalar, 1 => other].prop_recursive(3, 12, 3, |inner| {
        let array = prop::collection::vec(inner.clone(), 0..4).prop_map(|all| {
            let (json, scalars): (Vec<_>, Vec<_>) = all.into_iter().unzip();
            (format!("[{}]", json.join(",")), scalars.concat())
        });
        prop_oneof![
            array,
            fields(inner).prop_map(|(json, scalars)| (format!("{{{json}}}"), scalars))
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases / 4, ..crate::seeded::config() })]

    /// The generator records which values it puts in each entry, so the expected results do not
    /// depend on the JSON parser under test.
    #[test]
    fn a_search_by_value_finds_every_matching_entry(entries in prop::collection::vec(fields(values()), 1..8), expired in 0u64..3) {
        // Add filler entries to spread the test entries over different blocks. A search reads whole
        // blocks, so it could find an unindexed entry by accident if a neighbor also matched.
        let mut log = Log::default();
        let mut found_by = BTreeMap::<_, Vec<Vec<u8>>>::new();
        for (json, scalars) in &entries {
            (0..200).for_each(|_| drop(log.append_with(0, 0, TEXTS, r#""z":1"#)));
            let body = log.append_with(0, 0, TEXTS, json);
            for (names, value) in scalars {
                let path = names.join(".");
                let in_details = (names[0] == "details" && names.len() > 1).then(|| names[1..].join("."));
                for path in in_details.into_iter().chain((path != "id" && path != "tenant").then_some(path)) {
                    found_by.entry((path, *value)).or_default().push(body.clone());
                }
            }
        }
        (0..BLOCK_ENTRIES).for_each(|_| drop(log.append_with(0, 0, TEXTS, r#""z":1"#)));
        log.expire(0, expired);
        for ((path, value), mut expected) in found_by {
            expected.dedup();
            let filter = Filter { order: Order::Asc, ..search(&path, VALUES[value].last().unwrap()) };
            prop_assert_eq!(walk_all(&log, &namespace(), &filter), expected, "{} {}", path, value);
        }
    }
}

/// Returns a log that spans two index segments. Each entry has a unique order id, and every
/// hundredth entry is too large to be packed with others.
fn orders() -> Log {
    let mut log = Log::default();
    for order in 0..SEGMENT_ENTRIES + 1_000 {
        let note = "x".repeat(if order % 100 == 0 { INLINE_BYTES_MAX } else { 0 });
        let details = format!(
            r#""details":{{"order":{{"id":{order}}},"shop":{{"id":300}},"note":"{note}"}}"#
        );
        log.append_with(0, 0, TEXTS, &details);
    }
    log.expire(0, 10);
    log
}

#[test]
fn a_count_by_details_in_several_parts_equals_one_that_reads_entry_by_entry() {
    let log = orders();
    let count_all = |filter: &Filter, by| {
        let grouping =
            Grouping { interval_ms: None, by: Some(GroupBy::parse(by).unwrap()), sum: None };
        let budget = count::Budget { groups: 5_000, bytes: 1 << 20, rows: 20_000 };
        let (mut groups, mut cursor) = (BTreeMap::<_, u64>::new(), None);
        loop {
            let page = count::count_with_budget(
                &log.rows,
                &namespace(),
                filter,
                &grouping,
                cursor.as_ref(),
                budget,
            )
            .unwrap();
            assert!(page.groups.len() <= budget.groups);
            page.groups
                .into_iter()
                .for_each(|(group, count)| *groups.entry(group).or_default() += count);
            let Some(text) = page.cursor else { return groups };
            cursor = Some(Cursor::parse(&text, &namespace(), filter, Some(&grouping)).unwrap());
        }
    };
    // Every entry matches this filter, but only a count without one is split into parts.
    let serial = search("shop.id", "300");
    for by in ["details.order.id", "details.note", "details.none"] {
        let groups = count_all(&Filter::default(), by);
        assert_eq!(groups.values().sum::<u64>(), SEGMENT_ENTRIES + 990, "{by}");
        assert!(groups == count_all(&serial, by), "{by}");
    }
}

#[test]
fn a_search_for_a_rare_value_reads_far_fewer_rows_than_a_scan() {
    let mut log = orders();
    // These order ids cover every way of storing an entry. Two entries have their own rows, two are
    // packed into a row with other entries, and one is so large that it is in an overflow row.
    let wanted = [11, 300, 5_001, SEGMENT_ENTRIES + 1, SEGMENT_ENTRIES + 999];
    let values = wanted.iter().filter_map(|order| Scalar::parse(&order.to_string())).collect();
    let details = [(DetailsPath::parse("order.id").unwrap(), values)].into();
    let filter = Filter { details, ..Filter::default() };
    let rows_read = |log: &Log, filter: &Filter, count| {
        let mut walk = Walk::new(&namespace(), filter.clone());
        let mut found = 0;
        while let Some(chunk) = walk.next_chunk(&log.rows).unwrap() {
            found += chunk.len();
        }
        assert_eq!(found, count);
        walk.rows_read()
    };
    let scan =
        rows_read(&log, &Filter { contains: Some("absent".to_owned()), ..Filter::default() }, 0);
    assert!(rows_read(&log, &filter, wanted.len()) < scan / 5);
    // Every entry has a `shop.id` of 300. A search for an `order.id` of 300 must still avoid a full
    // scan.
    assert!(rows_read(&log, &search("order.id", "300"), 1) < scan / 10);
    for order in [Order::Asc, Order::Desc] {
        let filter = Filter { order, ..filter.clone() };
        let budget = Budget { rows: 1, ..UNLIMITED };
        assert_eq!(pages(&mut log, &namespace(), &filter, 1, budget, |_| {}).len(), wanted.len());
    }
}

#[test]
fn a_search_fails_with_a_corruption_error_if_a_stored_filter_row_is_altered_or_missing() {
    let log = orders();
    for (table, sequence) in
        [(Table::Filter, 256), (Table::Filter, SEGMENT_ENTRIES), (Table::OverflowFilter, 300)]
    {
        for is_missing in [false, true] {
            let mut rows = log.rows.clone();
            let key = keys::entry(1, sequence);
            let mut row = rows.get(table, &key).unwrap().unwrap();
            row[0] ^= 1;
            if is_missing {
                rows.delete(table, &key)
            } else {
                rows.put(table, key, row)
            }
            let error =
                page(&rows, &namespace(), &search("order.id", "-1"), 9, None, &mut |_| true)
                    .unwrap_err();
            assert!(Corruption::from_io(&error).is_some(), "{error}");
        }
    }
}

#[test]
fn histograms_and_substring_searches_read_a_bounded_number_of_rows() {
    let mut log = Log::default();
    (0..20_000).for_each(|at_ms| drop(log.append(0, at_ms, TEXTS)));
    let grouping = Grouping { interval_ms: NonZeroU64::new(2_000), by: None, sum: None };
    let budget = count::Budget { groups: 100, bytes: 100, rows: 2_000 };
    let count = |filter| {
        count::count_with_budget(&log.rows, &namespace(), &filter, &grouping, None, budget)
    };
    let whole = count(Filter::default()).unwrap();
    assert_eq!((Vec::from_iter(whole.groups.into_values()), whole.cursor), (vec![2_000; 10], None));

    let part = count(Filter { contains: Some("none".to_owned()), ..Filter::default() }).unwrap();
    assert!(part.groups.is_empty() && part.cursor.is_some());
}

#[test]
fn the_cost_of_a_tenant_query_does_not_depend_on_the_data_of_other_tenants() {
    let mut log = Log::default();
    (0..SEGMENT_ENTRIES + 300)
        .for_each(|at_ms| drop(log.append(0, at_ms, [Some("t"), Some("a"), Some("u"), None])));
    let rows_read = |user: &str, value: &str| {
        let filter = Filter { is_confined: true, ..search("n", value) };
        let filter = filter.with(Field::Tenant, "acme").with(Field::UserId, user);
        let mut walk = Walk::new(&namespace(), filter);
        while walk.next_chunk(&log.rows).unwrap().is_some() {}
        walk.rows_read()
    };
    assert_eq!(rows_read("u", "1"), rows_read("nobody", "7"));
}

/// Each call to `Selection::step` may read only a limited number of rows, and starts by looking up
/// every filter value in the index. If those lookups used up the limit, the search would never
/// advance.
#[test]
fn selecting_entries_for_redaction_finds_all_matches_of_a_filter_with_100_values() {
    let users = Vec::from_iter((0..100).map(|user| &*user.to_string().leak()));
    let mut log = Log::default();
    for user in users.iter().cycle().take(3_000) {
        log.append(0, 0, [Some("t"), Some("a"), Some(*user), Some("::1")]);
    }
    let filter = Filter::default().with(Field::Ip, "::1");
    let filter = users.iter().fold(filter, |filter, user| filter.with(Field::UserId, *user));
    let mut selection = Selection::in_namespace(NAMESPACE, filter);
    let steps = (0..3_000).filter_map(|_| selection.step(&log.rows).unwrap());
    assert_eq!(steps.map(|selected| selected.entries.len()).sum::<usize>(), 3_000);
}

#[test]
fn a_missing_entry_is_reported_as_corruption() {
    let mut log = days(1, 50);
    log.delete_entry_row(0, 20);
    for filter in [Filter::default(), Filter::default().with(Field::Type, "t")] {
        let error = page(&log.rows, &namespace(), &filter, 100, None, &mut |_| true).unwrap_err();
        assert!(tallykeep_primitives::corruption::Corruption::from_io(&error).is_some(), "{error}");
    }
}

#[test]
fn a_time_range_must_not_end_before_it_starts() {
    let reversed = Filter { start_ms: Some(2), end_ms: Some(1), ..Filter::default() };
    assert!(reversed.validate().unwrap_err().message.contains("startTime"));
    let one_ms = Filter { start_ms: Some(1), end_ms: Some(1), ..Filter::default() };
    assert_eq!(one_ms.validate(), Ok(()));
}

#[test]
fn the_index_does_not_skip_blocks_that_match_only_a_prefix() {
    let mut log = Log::default();
    for sequence in 0..SEGMENT_ENTRIES + BLOCK_ENTRIES {
        let action = match sequence {
            1000 => "login",
            2000 => "role.granted",
            _ => "other",
        };
        log.append(0, 0, [Some("t"), Some(action), None, None]);
    }
    let mut filter = Filter::default().with(Field::Action, "login");
    filter.insert(Comparison::Prefix, Field::Action, "role.".to_owned());
    assert_eq!(walk_all(&log, &namespace(), &filter).len(), 2);
}
