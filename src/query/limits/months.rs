//! One page of `/grants` for a calendar month: what each grant had, gained and lost.

use std::collections::BTreeMap;
use std::io;

use tallykeep_machine::limits::billing::{self, MonthsRecord};
use tallykeep_machine::limits::schedule;
use tallykeep_machine::{Machine, Row, Settings, Table, View, keys};
use tallykeep_primitives::month::Month;
use tallykeep_primitives::usage::Credits;

use super::accounts::AccountFilter;
use super::grants::AccountGrant;
use crate::bounds::USAGE_ROWS_MAX;

/// What the cluster knows about a month.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MonthStatus {
    /// The month began before this time, in ms since the Unix epoch, and earlier changes were not recorded.
    Unrecorded(u64),
    /// The month has passed the usage retention.
    Expired,
    /// The month has not begun.
    Future,
    /// The figures can still change.
    Provisional,
    /// The month's end is confirmed, and its expiries are applied.
    Final,
}

/// A grant with its credits in one month.
pub type GrantCredits = (AccountGrant, Credits);

/// Returns the status of `month`. `now_ms` is the time on the cluster's clock, in ms since the Unix epoch.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn find_status(view: &dyn View, month: Month, now_ms: u64) -> io::Result<MonthStatus> {
    let MonthsRecord { recorded_since_ms, removed } = MonthsRecord::load(view)?;
    // The state's own time counts, because a command from before `now_ms` may not be applied yet.
    let machine = Machine::load(view)?;
    let confirmed_ms = machine.clock().to_confirmed_ms(machine.steady_ms());
    let end_ms = month.end_ms();
    let kept_until_ms = end_ms.saturating_add(Settings::load(view)?.usage_retention_ms);
    Ok(match recorded_since_ms {
        _ if now_ms < month.start_ms() => MonthStatus::Future,
        Some(since_ms) if month.start_ms() < since_ms => MonthStatus::Unrecorded(since_ms),
        _ if Some(month) <= removed || kept_until_ms <= confirmed_ms => MonthStatus::Expired,
        _ if confirmed_ms < end_ms || schedule::next_due_ms(view, end_ms)?.is_some() => {
            MonthStatus::Provisional
        }
        _ => MonthStatus::Final,
    })
}

/// Returns about `limit` grants that had credits or changed in `month`, and the position of the next page if there may be more.
/// `from` is such a position, or empty for the first page. An account is never split across pages. `snapshot` must not change.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn page(
    snapshot: &dyn View,
    month: Month,
    filter: &AccountFilter,
    limit: usize,
    from: Vec<u8>,
) -> io::Result<(Vec<GrantCredits>, Option<Vec<u8>>)> {
    let mut found = Vec::new();
    let mut grants_read = 0;
    let next = filter.scan(&WithFormerAccounts(snapshot), from, |identifier, account| {
        let key = keys::account_key(filter.namespace, keys::type_hash(&account.type_), identifier);
        for (grant, changes) in billing::load_changes(snapshot, &key, &account)? {
            grants_read += 1;
            let credits = changes.derive_credits(&grant, month);
            if credits != Credits::default() {
                let (type_, identifier) = (account.type_.clone(), identifier.to_owned());
                found.push((AccountGrant { type_, identifier, grant }, credits));
            }
        }
        Ok(found.len() >= limit || grants_read >= USAGE_ROWS_MAX)
    })?;
    Ok((found, next))
}

/// A view whose accounts include those of which only a marker is left, because their grants have a history.
struct WithFormerAccounts<'a>(&'a dyn View);

impl View for WithFormerAccounts<'_> {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match self.0.get(table, key)? {
            None => self.0.get(Table::Billing, key),
            account => Ok(account),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        let mut rows = BTreeMap::from_iter(self.0.scan(Table::Billing, from, to, limit)?);
        rows.extend(self.0.scan(table, from, to, limit)?);
        Ok(rows.into_iter().take(limit).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tallykeep_machine::{
        Batch, ChangeGrant, Command, GrantAction, Group, GroupOutcome, Namespace, NewGrant,
        Operation, Outcome, RANDOM_BYTES, SINCE_0_5, SINCE_0_6, SetPolicy, SteadyMs,
    };
    use tallykeep_memory::Memory;
    use tallykeep_primitives::duration::DAY_MS;
    use tallykeep_primitives::limit::Limits;

    use super::*;

    struct Cluster {
        rows: Memory,
        steady_ms: u64,
    }

    fn month(text: &str) -> Month {
        text.parse().unwrap()
    }

    impl Cluster {
        /// Starts on 2026-12-11, with a policy whose periods begin on the 20th.
        fn start(version: u8) -> Self {
            let steady_ms = month("2026-12").start_ms() + 10 * DAY_MS;
            let mut cluster = Self { rows: Memory::default(), steady_ms };
            cluster.apply(Command::Raise { version });
            let limit = "tokens=0/month,metered,anchor=20".parse().unwrap();
            cluster.send(Operation::SetPolicy(SetPolicy {
                namespace: Namespace::new("n").id(),
                type_: "api".to_owned(),
                limits: Some(Limits::new(vec![limit]).unwrap()),
                revision: None,
                confirm: true,
                author: None,
            }));
            cluster
        }

        fn apply_group(&mut self, group: Group) -> Outcome {
            let at_ms = SteadyMs::new(self.steady_ms);
            let batch = Batch { at_ms, random: [0; RANDOM_BYTES], groups: vec![group] };
            let (mut outcomes, effects) =
                Machine::load(&self.rows).unwrap().apply(&self.rows, &batch).unwrap();
            self.rows.apply(&effects);
            let GroupOutcome::Done(mut outcomes) = outcomes.remove(0) else {
                panic!("not applied")
            };
            outcomes.remove(0)
        }

        fn apply(&mut self, command: Command) -> Outcome {
            self.apply_group(Group::outside_session(vec![command]))
        }

        fn send(&mut self, operation: Operation) {
            let Outcome::SessionOpened { session } = self.apply(Command::OpenSession { node: 1 })
            else {
                panic!("no session")
            };
            let commands = Arc::new(vec![Command::One(operation)]);
            let outcome =
                self.apply_group(Group { session, sequence: 1, acked_below: 1, commands });
            assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
        }

        fn change_grant(&mut self, identifier: &str, id: &str, action: GrantAction) {
            let [type_, identifier, id] = ["api", identifier, id].map(str::to_owned);
            let namespace = Namespace::new("n").id();
            self.send(Operation::ChangeGrant(ChangeGrant {
                namespace,
                type_,
                identifier,
                id,
                author: None,
                action,
            }));
        }

        fn grant(&mut self, identifier: &str, id: &str, expires_ms: Option<u64>) {
            let new = NewGrant { limit: "tokens".to_owned(), amount: 50, expires_ms };
            self.change_grant(identifier, id, GrantAction::Create(new));
        }

        fn tick_at(&mut self, steady_ms: u64) {
            self.steady_ms = steady_ms;
            self.apply(Command::Tick);
            while schedule::next_due_ms(&self.rows, steady_ms).unwrap().is_some() {
                self.apply(Command::Tick);
            }
        }

        fn status(&self, text: &str) -> MonthStatus {
            let now_ms = Machine::load(&self.rows)
                .unwrap()
                .clock()
                .to_unix_ms(SteadyMs::new(self.steady_ms));
            find_status(&self.rows, month(text), now_ms).unwrap()
        }

        /// Reads a month in the smallest pages. Each row has the figures from the opening to the closing.
        fn list(&self, text: &str) -> Vec<String> {
            let (type_, identifier, identifier_prefix, name_prefixes) = Default::default();
            let filter = AccountFilter {
                namespace: Namespace::new("n").id(),
                type_,
                identifier,
                identifier_prefix,
                name_prefixes,
            };
            let mut rows = Vec::new();
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                let found;
                (found, next) = page(&self.rows, month(text), &filter, 1, from).unwrap();
                rows.extend(found.into_iter().map(|(AccountGrant { identifier, grant, .. }, credits)| {
                    let Credits { opening, granted, returned, used, expired, revoked, closing } = credits;
                    format!("{identifier}/{} {opening}+{granted}+{returned}-{used}-{expired}-{revoked}={closing}", grant.id)
                }));
            }
            rows
        }
    }

    #[test]
    fn month_lists_idle_and_finished_grants_until_it_has_passed_the_retention() {
        let mut cluster = Cluster::start(SINCE_0_6);
        let end_ms = month("2026-12").end_ms();
        cluster.grant("a", "idle", None);
        cluster.grant("a", "promo", Some(end_ms));
        cluster.grant("a1", "revoked", None);
        cluster.grant("b", "later", Some(end_ms + 1));
        cluster.change_grant("a1", "revoked", GrantAction::Revoke { amount: 20 });
        cluster.tick_at(end_ms + DAY_MS);
        cluster.change_grant("a1", "revoked", GrantAction::Revoke { amount: 0 });
        // The accounts of `a1` and `b` no longer exist.
        cluster.tick_at(end_ms + 399 * DAY_MS);

        assert_eq!(cluster.list("2026-11"), [""; 0]);
        assert_eq!(
            cluster.list("2026-12"),
            [
                "a/idle 0+50+0-0-0-0=50",
                "a/promo 0+50+0-0-50-0=0",
                "a1/revoked 0+50+0-0-0-30=20",
                "b/later 0+50+0-0-0-0=50"
            ]
        );
        let january =
            ["a/idle 50+0+0-0-0-0=50", "a1/revoked 20+0+0-0-0-20=0", "b/later 50+0+0-0-50-0=0"];
        assert_eq!(cluster.list("2027-01"), january);
        assert_eq!(cluster.list("2027-02"), january[..1]);
        assert_eq!(cluster.status("2026-12"), MonthStatus::Final);

        cluster.tick_at(end_ms + 400 * DAY_MS);
        assert_eq!(cluster.status("2026-12"), MonthStatus::Expired);
        assert_eq!(cluster.list("2027-01"), january);
        cluster.tick_at(end_ms + 433 * DAY_MS);
        assert_eq!(cluster.rows.table(Table::Billing).count(), 0);

        // A longer retention does not bring the removed figures back.
        let settings = Settings { usage_retention_ms: 900 * DAY_MS, ..Settings::default() };
        cluster.apply(Command::Configure { settings, revision: None });
        assert_eq!(
            [cluster.status("2027-01"), cluster.status("2027-02")],
            [MonthStatus::Expired, MonthStatus::Final]
        );
    }

    #[test]
    fn month_is_provisional_until_its_end_is_confirmed_and_its_expiries_are_applied() {
        let mut cluster = Cluster::start(SINCE_0_6);
        let end_ms = month("2026-12").end_ms();
        cluster.grant("a", "promo", Some(end_ms));
        assert_eq!(
            [cluster.status("2026-12"), cluster.status("2027-01")],
            [MonthStatus::Provisional, MonthStatus::Future]
        );

        cluster.send(Operation::SetClock { to_ms: end_ms + DAY_MS });
        cluster.apply(Command::Tick);
        assert_eq!(cluster.status("2026-12"), MonthStatus::Provisional);
        cluster.send(Operation::ConfirmClock { at_ms: end_ms + DAY_MS });
        assert_eq!(cluster.status("2026-12"), MonthStatus::Provisional);
        cluster.apply(Command::Tick);
        assert_eq!(cluster.status("2026-12"), MonthStatus::Final);
        assert_eq!(cluster.list("2026-12"), ["a/promo 0+50+0-0-50-0=0"]);
    }

    #[test]
    fn changes_of_future_months_move_when_the_clock_is_set_back() {
        let mut cluster = Cluster::start(SINCE_0_6);
        let now_ms = cluster.steady_ms;
        cluster.send(Operation::SetClock { to_ms: now_ms + 90 * DAY_MS });
        cluster.grant("a", "p", None);
        cluster.change_grant("a", "p", GrantAction::Revoke { amount: 45 });
        cluster.send(Operation::SetClock { to_ms: now_ms + 125 * DAY_MS });
        cluster.change_grant("a", "p", GrantAction::Revoke { amount: 40 });
        cluster.send(Operation::SetClock { to_ms: now_ms });
        cluster.change_grant("a", "p", GrantAction::Revoke { amount: 35 });
        assert_eq!(cluster.list("2026-12"), ["a/p 0+50+0-0-0-15=35"]);
        assert_eq!(cluster.list("2027-03"), ["a/p 35+0+0-0-0-0=35"]);
    }

    #[test]
    fn account_does_not_grow_with_the_age_of_its_grant() {
        let mut cluster = Cluster::start(SINCE_0_6);
        cluster.grant("a", "p", None);
        let mut sizes = Vec::new();
        for amount in (40..50).rev() {
            cluster.tick_at(cluster.steady_ms + 31 * DAY_MS);
            cluster.change_grant("a", "p", GrantAction::Revoke { amount });
            let rows = cluster.rows.table(Table::Cell);
            sizes.push(rows.map(|(_, row)| row.len()).sum::<usize>());
        }
        assert_eq!(sizes[9], sizes[1]);
        assert_eq!(cluster.list("2027-01"), ["a/p 50+0+0-0-0-1=49"]);
        assert_eq!(cluster.list("2027-10"), ["a/p 41+0+0-0-0-1=40"]);
    }

    #[test]
    fn month_of_the_switch_is_refused_only_if_credits_were_granted_before() {
        for (has_granted, is_revoked) in [(false, false), (true, false), (true, true)] {
            let mut cluster = Cluster::start(SINCE_0_5);
            if has_granted {
                cluster.grant("a", "old", None);
                let amount = if is_revoked { 0 } else { 30 };
                cluster.change_grant("a", "old", GrantAction::Revoke { amount });
            }
            cluster.apply(Command::Raise { version: SINCE_0_6 });
            let expected = if has_granted {
                MonthStatus::Unrecorded(cluster.steady_ms)
            } else {
                MonthStatus::Final
            };
            cluster.tick_at(month("2027-01").end_ms());
            assert_eq!(
                [cluster.status("2026-12"), cluster.status("2027-01")],
                [expected, MonthStatus::Final]
            );
            let outstanding = (has_granted && !is_revoked).then_some("a/old 30+0+0-0-0-0=30");
            assert_eq!(cluster.list("2027-01"), outstanding.as_slice());
        }
    }
}
