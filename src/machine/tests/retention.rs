//! Namespaces with their own retentions and legal holds, and the record of denials.

use tallykeep_tlog::{Event as LedgerEvent, LedgerState, RedactedEntry};

use super::server::{DAY_MS, Server, build_entry};
use crate::audit::{EntryRecord, denials, ledger, load_shard};
use crate::*;

const START_MS: u64 = 20_000 * DAY_MS;

fn namespace(name: &str) -> Namespace {
    Namespace::new(name)
}

/// Sets the default retention and the namespaces' own, in days.
fn configure(server: &mut Server, days: u64, own: &[(&str, u64)], is_locked: bool) -> Outcome {
    let to_quota = |(name, days): &(&str, u64)| {
        (namespace(name).id(), Quota { retention_ms: Some(days * DAY_MS), ..Quota::default() })
    };
    let settings = Settings {
        retention_ms: days * DAY_MS,
        retention_locked: is_locked,
        quotas: own.iter().map(to_quota).collect(),
        ..Settings::default()
    };
    server.send_command(Command::Configure { settings, revision: None })
}

/// Advances to a day after the start, and ticks until nothing is due.
fn go_to_day(server: &mut Server, day: u64) {
    server.wait_until(START_MS + day * DAY_MS);
    let now_ms = SteadyMs::new(server.now_ms);
    for _ in 0..100 {
        if next_tick_ms(&server.rows, now_ms).unwrap().is_none_or(|due_ms| due_ms > now_ms) {
            return server.assert_invariants();
        }
        server.apply(Group::outside_session(vec![Command::Tick]));
    }
    panic!("ticks never finish");
}

fn log(server: &mut Server, name: &str) -> RedactedEntry {
    let outcome = server.send(Operation::Log(build_entry(&namespace(name))));
    let Outcome::Logged { id } = outcome else { panic!("{outcome:?}") };
    RedactedEntry { index: 0, id: uuid::Uuid::from_bytes(id).to_string() }
}

fn find_log(name: &str, day: u64) -> ObjectRef {
    daily_shard(&namespace(name), START_MS + day * DAY_MS).0
}

fn count_logs(server: &Server, name: &str) -> usize {
    (0..200).filter_map(|day| load_shard(&server.rows, &find_log(name, day)).unwrap()).count()
}

/// Returns the ledger's events, which must obey the rules of a verifier.
fn replay_ledger(server: &Server) -> Vec<LedgerEvent> {
    let (from, to) = keys::entry_range(ledger::NUMBER);
    let mut state = LedgerState::default();
    let entries = server.rows.entries();
    let events = (0..).zip(entries.range(from..to)).map(|(index, (_, row))| {
        let (at_ms, event) = LedgerEvent::parse(EntryRecord::decode(row).unwrap().body).unwrap();
        state.apply(index, at_ms, &event).unwrap();
        event
    });
    events.collect()
}

fn set_hold(server: &mut Server, only: Option<&str>) -> Outcome {
    let hold = Some(LegalHold { start_ms: 0, end_ms: u64::MAX, reason: "a case".to_owned() });
    let namespace = only.map(|name| namespace(name).id());
    server.send(Operation::SetLegalHold(SetLegalHold { name: "case".to_owned(), hold, namespace }))
}

fn redact(server: &mut Server, name: &str, entry: RedactedEntry) -> RedactStatus {
    let redact = Redact { object: find_log(name, 0), entries: vec![entry] };
    let Outcome::Redacted(statuses) = server.send(Operation::Redact(redact)) else { panic!() };
    statuses[0]
}

/// Returns a Raft log with own retentions, a hold for one namespace and denials, for the samples of a release.
pub(super) fn build_log() -> Vec<Batch> {
    let names = ["held", "bank", "brief", "shop", denials::NAME];
    let mut server = Server::new(START_MS);
    configure(&mut server, 3, &[("bank", 6), ("brief", 1), (denials::NAME, 2)], false);
    set_hold(&mut server, Some("held"));
    for name in names {
        let entry = log(&mut server, name);
        redact(&mut server, name, entry);
    }
    for day in 1..8 {
        go_to_day(&mut server, day);
        for name in names {
            log(&mut server, name);
        }
    }
    assert_eq!(names.map(|name| count_logs(&server, name)), [8, 6, 1, 3, 2]);
    assert!(server.rows.get(Table::Register, keys::SWEEPS).unwrap().is_some());
    configure(&mut server, 3, &[], false);
    go_to_day(&mut server, 8);
    // The hold rejects the first of these. Shards are numbered in the order of their first entries.
    for (name, shard) in [("held", 1), ("bank", 2)] {
        let entries = vec![ArchivedEntry { index: 0, id: "a".to_owned(), at_ms: START_MS }];
        server.send(Operation::RedactArchivedIn(namespace(name).id(), shard, entries));
    }
    set_hold(&mut server, None);
    server.applied
}

#[test]
fn each_namespace_expires_by_its_own_retention_also_after_that_changes() {
    let mut server = Server::new(START_MS);
    configure(&mut server, 30, &[("bank", 2_555), ("brief", 3)], false);
    for day in 0..100 {
        go_to_day(&mut server, day);
        for name in ["bank", "brief", "shop"] {
            log(&mut server, name);
        }
    }
    let count_all =
        |server: &Server| ["bank", "brief", "shop"].map(|name| count_logs(server, name));
    assert_eq!(count_all(&server), [100, 3, 30]);

    // The sweep for 30 days has long passed the bank's logs.
    configure(&mut server, 30, &[("shop", 3)], false);
    go_to_day(&mut server, 100);
    assert_eq!(count_all(&server), [29, 3, 2]);
    replay_ledger(&server);
}

#[test]
fn imported_entries_expire_although_their_sweep_has_passed_their_time() {
    let mut server = Server::new(START_MS);
    configure(&mut server, 30, &[("bank", 2_555)], false);
    for day in [0, 10] {
        go_to_day(&mut server, day);
        log(&mut server, "bank");
    }
    go_to_day(&mut server, 50);
    let at_ms = START_MS + 5 * DAY_MS;
    let import = |server: &mut Server, name| {
        let entry = ImportedEntry {
            object: find_log(name, 5),
            day: utc_day(at_ms),
            at_ms,
            indexed: build_entry(&namespace(name)).indexed,
            body: format!(r#"{{"id":"1","timestamp":{at_ms},"type":"t","action":"a"}}"#).into(),
        };
        server
            .send(Operation::Import(Import { keep_expired: name == "shop", entries: vec![entry] }))
    };
    for name in ["bank", "shop"] {
        assert_eq!(import(&mut server, name), Outcome::Imported(vec![ImportStatus::Added]));
    }
    go_to_day(&mut server, 81);
    assert_eq!(["bank", "shop"].map(|name| count_logs(&server, name)), [3, 0]);
}

#[test]
fn the_lock_compares_effective_retentions_and_the_ledger_agrees_at_every_event() {
    let mut server = Server::new(START_MS);
    configure(&mut server, 30, &[("gone", 90)], false);
    let locked = Outcome::Rejected(Rejection::RetentionLocked);
    assert_ne!(configure(&mut server, 30, &[("bank", 90), ("brief", 3)], true), locked);
    assert_eq!(configure(&mut server, 30, &[("brief", 3)], true), locked);
    assert_eq!(
        configure(&mut server, 30, &[("bank", 90), ("brief", 3), ("shop", 29)], true),
        locked
    );
    assert_ne!(configure(&mut server, 90, &[("shop", 30), (denials::NAME, 0)], true), locked);
    let is_own = |event: &&LedgerEvent| matches!(event, LedgerEvent::NamespaceRetention { .. });
    assert_eq!(replay_ledger(&server).iter().filter(is_own).count(), 7);
}

#[test]
fn a_hold_for_one_namespace_neither_keeps_nor_protects_the_entries_of_another() {
    let mut server = Server::new(START_MS);
    configure(&mut server, 30, &[], false);
    let [bank, shop] = ["bank", "shop"].map(|name| log(&mut server, name));
    set_hold(&mut server, Some("bank"));
    let narrowed = Outcome::Rejected(Rejection::LegalHoldNarrowed);
    assert_eq!(set_hold(&mut server, Some("shop")), narrowed);
    assert_eq!(
        redact(&mut server, "bank", bank),
        RedactStatus::Rejected(Rejection::UnderLegalHold)
    );
    assert!(matches!(redact(&mut server, "shop", shop), RedactStatus::Now { .. }));
    go_to_day(&mut server, 31);
    assert_eq!(["bank", "shop"].map(|name| count_logs(&server, name)), [1, 0]);

    assert_eq!(set_hold(&mut server, None), Outcome::LegalHoldSet { existed: true });
    assert_eq!(set_hold(&mut server, Some("bank")), narrowed);
    replay_ledger(&server);
}

#[test]
fn denials_write_nothing_to_the_ledger_and_expire_despite_holds_and_an_archive() {
    let mut server = Server::new(START_MS);
    let archive = Some("file:///archive".to_owned());
    let settings = Settings { archive, retention_locked: true, ..Settings::default() };
    server.send_command(Command::Configure { settings, revision: None });
    set_hold(&mut server, None);
    let events = replay_ledger(&server);

    let first = log(&mut server, denials::NAME);
    assert_eq!(redact(&mut server, denials::NAME, first), RedactStatus::Now { ledger: 0 });
    assert_eq!(denials::list_redacted_shards(&server.rows).unwrap().len(), 1);
    for day in 1..10 {
        go_to_day(&mut server, day);
        log(&mut server, denials::NAME);
    }
    assert_eq!(count_logs(&server, denials::NAME), 7);
    assert_eq!(replay_ledger(&server), events);

    // The next log has the number that it would have without denials.
    log(&mut server, "shop");
    assert_eq!(load_shard(&server.rows, &find_log("shop", 9)).unwrap().unwrap().number, 1);
}
