//! Tests of the bounds on grants, terms and expired reservations, which random tests do not reach.

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::OnExpiry;
use tallykeep_primitives::terms::TermsChange;
use tallykeep_primitives::usage::Returned;

use super::server::{Server, TYPE, empty_terms_change, locate, namespace, parse_limits};
use crate::format::{
    DRAWS_MAX, EXPIRED_RESERVATIONS_MAX, GRANTS_MAX, RESERVATIONS_MAX, RESERVATIONS_STORED_MAX,
    TERMS_MAX,
};
use crate::limits::billing::Account;
use crate::limits::policy::{self, PolicyTotals};
use crate::limits::reservation::{ReservationsRecord, load_totals};
use crate::*;

const ALLOWANCE: u64 = 5;
const TTL_MS: u64 = 1000;
const COMMIT: Settlement = Settlement::Commit { cost: None, is_failed: false };

#[test]
fn refund_stops_at_the_bound_on_refilled_grants_and_never_blocks_a_top_up() {
    let mut server = start_server();
    spend_allowance_and_grants(&mut server, GRANTS_MAX + 2, None);

    let expected =
        Returned { credits: GRANTS_MAX as u64, unrefunded: ALLOWANCE + 2, ..Returned::default() };
    assert_eq!(refund_everything(&mut server), expected);
    for id in 150..150 + GRANTS_MAX {
        assert!(matches!(grant_one_credit(&mut server, id, None), Outcome::Grant { .. }));
    }
    assert_eq!(grant_one_credit(&mut server, 255, None), Outcome::Rejected(Rejection::GrantsFull));

    // The rest can be refunded once there is room.
    for id in [2, 3] {
        server.change_grant(id, GrantAction::Revoke { amount: 0 }, None);
    }
    let expected = Returned { credits: 2, allowance: ALLOWANCE, ..Returned::default() };
    assert_eq!(refund_everything(&mut server), expected);
    server.assert_invariants();
}

#[test]
fn refund_stops_at_the_oldest_grant_that_the_period_has_recorded() {
    let mut server = start_server();
    // Expired grants are not refilled, so that bound does not apply.
    spend_allowance_and_grants(&mut server, DRAWS_MAX + 3, Some(100));
    server.wait_until(100);

    let credits = DRAWS_MAX as u64;
    let expected =
        Returned { credits, expired: credits, unrefunded: ALLOWANCE + 3, ..Returned::default() };
    assert_eq!(refund_everything(&mut server), expected);
    server.assert_invariants();
}

#[test]
fn account_keeps_a_bounded_number_of_expired_grants_for_a_reservation() {
    let mut server = start_server();
    let id = reserve(&mut server).unwrap();
    for grant in 0..GRANTS_MAX + 5 {
        let expires_ms = server.now_ms + 1;
        grant_one_credit(&mut server, grant, Some(expires_ms));
        server.wait_until(expires_ms);
    }
    let count_grants = |server: &Server| {
        let account = Account::load(&server.rows, namespace().id(), TYPE, &locate(0).1).unwrap();
        account.meters[0].grants.len()
    };
    assert_eq!(count_grants(&server), GRANTS_MAX);
    server.settle(id, COMMIT, None);
    assert_eq!(count_grants(&server), 0);
}

#[test]
fn expired_reservations_never_prevent_new_ones_and_the_oldest_is_dropped() {
    let mut server = start_server();
    // Pretend that there is room for only one more open reservation, and for two more expired ones.
    let totals = ReservationsRecord {
        reservations: RESERVATIONS_STORED_MAX - 1,
        open: RESERVATIONS_MAX - 2,
        expired: EXPIRED_RESERVATIONS_MAX - 2,
        ..ReservationsRecord::default()
    };
    server.restart_with_register(keys::RESERVATIONS, codec::encode(&totals));

    let [oldest, kept @ ..] = [(); 3].map(|()| {
        let id = reserve(&mut server).unwrap();
        assert_eq!(reserve(&mut server), Err(Rejection::ReservationsFull));
        server.wait_until(server.now_ms + 2 * TTL_MS);
        id
    });

    let ReservationsRecord { expired, dropped, .. } = load_totals(&server.rows).unwrap();
    assert_eq!((expired, dropped), (EXPIRED_RESERVATIONS_MAX, 1));
    assert_eq!(
        server.settle(oldest, COMMIT, None),
        Outcome::Rejected(Rejection::UnknownReservation)
    );
    for id in kept {
        assert!(matches!(server.settle(id, COMMIT, None), Outcome::Settled(_)));
    }
}

#[test]
fn number_of_identifiers_with_terms_is_unlimited_after_the_upgrade() {
    let mut server = start_server();
    server.set_plan("free", Some(Default::default()));
    let totals = policy::load_totals(&server.rows).unwrap();
    let totals = PolicyTotals { identifiers: TERMS_MAX, ..totals };
    server.restart_with_register(keys::POLICIES, codec::encode(&totals));

    let rejected = Outcome::Rejected(Rejection::TermsFull);
    for (version, expected) in [(SINCE_0_4 - 1, rejected), (SINCE_0_4, Outcome::Done)] {
        server.restart_with_register(keys::VERSION, records::VERSION.encode(&version));
        let plan = Some("free".parse().unwrap());
        let sign_up = TermsChange { plan, ..empty_terms_change(0) };
        assert_eq!(server.set_terms(sign_up, None), expected);
    }
    assert_eq!(policy::load_totals(&server.rows).unwrap().identifiers, TERMS_MAX + 1);
}

fn start_server() -> Server {
    let mut server = Server::new(0);
    server.set_policy(Some(parse_limits(&format!("tokens={ALLOWANCE}/month,metered"))));
    server
}

fn build_check(cost: u64) -> Check {
    let (object, identifier) = locate(0);
    Check {
        object,
        identifier,
        cost: Cost::new(cost),
        limits: CheckLimits::Policy(TYPE.into()),
        entry: None,
    }
}

fn grant_one_credit(server: &mut Server, id: usize, expires_ms: Option<u64>) -> Outcome {
    let new = NewGrant { limit: "tokens".into(), amount: 1, expires_ms };
    server.change_grant(id.try_into().unwrap(), GrantAction::Create(new), None)
}

/// Spends the allowance, and then `count` new grants of one credit each.
fn spend_allowance_and_grants(server: &mut Server, count: usize, expires_ms: Option<u64>) {
    server.send(Operation::Check(build_check(ALLOWANCE)));
    for id in 0..count {
        grant_one_credit(server, id, expires_ms);
        server.send(Operation::Check(build_check(1)));
    }
}

fn refund_everything(server: &mut Server) -> Returned {
    let (object, identifier) = locate(0);
    let scope = RefundScope::Billed { type_: TYPE.into(), at_ms: None, author: None };
    let refund = Refund { scope, object, identifier, amount: Cost::new(1_000_000), entry: None };
    match server.send(Operation::Refund(refund)) {
        Outcome::Refunded { metered, .. } => metered["tokens"],
        other => panic!("{other:?}"),
    }
}

fn reserve(server: &mut Server) -> Result<[u8; 16], Rejection> {
    let reserve = Some(Reserve { client: [0; 16], ttl_ms: TTL_MS, on_expiry: OnExpiry::Release });
    match server.send(Operation::CheckAll(CheckAll { checks: vec![build_check(1)], reserve })) {
        Outcome::CheckedAll { reservation: Some(new), .. } => Ok(new.id),
        Outcome::Rejected(rejection) => Err(rejection),
        other => panic!("{other:?}"),
    }
}
