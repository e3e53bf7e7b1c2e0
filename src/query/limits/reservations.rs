//! One page of `/reservations`: the reservations that hold capacity of one identifier.
//!
//! No index leads from an identifier to its reservations, because every reservation would pay for it, and support rarely
//! asks. The scan begins with the latest expiry times, where most of the open reservations are.

use std::io;

use tallykeep_machine::limits::reservation::ReservationRecord;
use tallykeep_machine::{Snapshot, Table};
use tallykeep_primitives::codec;

use crate::bounds::{BYTES_PER_ROW, RESERVATION_ROWS_MAX};
use crate::inconsistent;

/// Number of rows per read. It is small, because a row can be large.
const ROWS_AT_ONCE: usize = 256;

/// Calls `select` with each reservation whose id is less than `before`, in descending order, until it has returned `limit`
/// items or the work reaches [`RESERVATION_ROWS_MAX`]. Returns the items and, if there may be more, the next `before`.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn page<T>(
    snapshot: &dyn Snapshot,
    mut before: [u8; 16],
    limit: usize,
    select: impl Fn([u8; 16], &ReservationRecord) -> Vec<T>,
) -> io::Result<(Vec<T>, Option<[u8; 16]>)> {
    let mut items = Vec::new();
    let mut work_rows = 0;
    loop {
        let rows = snapshot.scan_back(Table::Reservation, &[0; 16], &before, ROWS_AT_ONCE)?;
        if rows.is_empty() {
            return Ok((items, None));
        }
        for (id, row) in rows {
            if items.len() >= limit || work_rows >= RESERVATION_ROWS_MAX {
                return Ok((items, Some(before)));
            }
            before = id.try_into().map_err(|_| inconsistent("invalid reservation id"))?;
            items.extend(select(before, &codec::decode_stored(&row)?));
            work_rows += 1 + row.len() / BYTES_PER_ROW;
        }
    }
}
