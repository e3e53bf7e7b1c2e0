//! Invariant: no reservation is settled twice, and no acknowledged commit is lost. A limiter's count is the sum of the
//! committed costs and the open reservations.
//!
//! Clients commit some reservations several times, concurrently and at different nodes. They abandon other
//! reservations, which must then expire.

use std::collections::BTreeMap;

use tallykeep_machine::limits::limiter::Cell;
use tallykeep_machine::limits::reservation::ReservationRecord;
use tallykeep_machine::{ReservationState, SteadyMs, Table, View, keys, read};
use tallykeep_primitives::codec;

use crate::customers;
use crate::history::{History, Request, Response};
use crate::workload::{self, RESERVED_COST, actual_cost};

/// How long a reservation may remain active after its expiry time, in a healthy cluster.
const LATE_MS: u64 = 2_000;

/// A node's final state: the count of each limiter, and the reservations by id.
pub struct StoredReservations {
    pub counts: Vec<u64>,
    pub reservations: BTreeMap<[u8; 16], ReservationRecord>,
}

impl StoredReservations {
    /// # Errors
    /// If the state cannot be read.
    pub fn read(view: &dyn View) -> std::io::Result<Self> {
        let counts = (0..workload::RESERVATION_LIMITERS).map(|key| {
            let check = workload::reserved_check(key);
            let key = keys::cell(&check.object, &check.identifier);
            let cell: Option<Cell> = read(view, Table::Cell, &key)?;
            Ok(cell
                .iter()
                .flat_map(|cell| &cell.counters.0)
                .map(|one| one.counter.count_at(0))
                .sum())
        });
        let rows = view.scan(Table::Reservation, &[], &[0xff; 17], usize::MAX)?;
        let reservations = rows.into_iter().map(|(id, value)| {
            let id = id.try_into().expect("an id has 16 bytes");
            Ok((id, codec::decode(&value)?))
        });
        Ok(Self {
            counts: counts.collect::<std::io::Result<_>>()?,
            reservations: reservations.collect::<std::io::Result<_>>()?,
        })
    }
}

/// # Errors
/// If a cost was lost or counted twice, or a reservation never expires.
pub fn check(
    history: &History,
    stored: &StoredReservations,
    steady_ms: SteadyMs,
) -> Result<(), String> {
    for call in &history.calls {
        let (Request::Commit { id }, Response::Committed) = (&call.request, &call.response) else {
            continue;
        };
        let state = stored.reservations.get(id).map(|record| &record.state);
        if !matches!(state, Some(ReservationState::Committed { .. })) {
            return Err(format!("{call}, but its state is {state:?}"));
        }
    }
    let mut expected = vec![0; stored.counts.len()];
    for (id, record) in &stored.reservations {
        // Skip the billing clients' reservations, because `billing.rs` checks them.
        if record.namespace == customers::namespace().id() {
            continue;
        }
        let key =
            workload::reservation_key(record).ok_or("found a reservation that no client made")?;
        expected[key] += match record.state {
            ReservationState::Active if record.expires_ms + LATE_MS < steady_ms => {
                return Err(format!(
                    "{id:?} expired at {}, but is still active at {steady_ms}",
                    record.expires_ms
                ));
            }
            ReservationState::Active => RESERVED_COST,
            ReservationState::Committed { .. } => actual_cost(id),
            ReservationState::Expired | ReservationState::Released => 0,
        };
    }
    if expected != stored.counts {
        return Err(format!("the counts are {:?}, but should be {expected:?}", stored.counts));
    }
    Ok(())
}
