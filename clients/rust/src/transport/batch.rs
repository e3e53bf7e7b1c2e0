//! Queues calls into batches, and splits the batch responses. No I/O.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::{Error, ErrorKind, Result};
use crate::limits::fallback::Policies;
use crate::limits::reservation::{Location, Reservation};
use crate::transport::calls::Calls;
use crate::transport::response::Response;

/// Maximum number of items that a node accepts in a batch.
const ITEMS_MAX: usize = 1_000;
/// A node accepts bodies of 1 MiB. The rest is for the JSON around the items.
const BYTES_MAX: usize = (1 << 20) - 2 * ITEMS_MAX;
const IN_FLIGHT_MAX: usize = 4;
pub(crate) const ITEMS_IN_FLIGHT_MAX: usize = IN_FLIGHT_MAX * ITEMS_MAX;
const WAITING_MAX: usize = 100;

pub(crate) struct Outcome {
    /// The response that the item would have received as a single request.
    pub(crate) response: Response,
    /// The policies that the batch's response lists.
    pub(crate) policies: Arc<Policies>,
    /// The reservation that the item has made. It is released unless the caller takes it.
    pub(crate) reservation: Option<Reservation>,
}

impl Outcome {
    /// Takes ownership of the reservation that the response names, if any.
    pub(crate) fn own_reservation(self, calls: &Arc<Calls>) -> Self {
        let id = self.response.reservation_id();
        Self { reservation: id.map(|id| Reservation::new(calls, Location::Cluster(id))), ..self }
    }
}

/// The JSON of a call, and the channel that returns its outcome to the caller.
pub(crate) type Item = (Vec<u8>, oneshot::Sender<Result<Outcome>>);

pub(crate) struct Batch {
    pub(crate) items: Vec<Item>,
    /// The caller's idempotency key for each item. Empty if they have none: a batch does not mix both kinds.
    pub(crate) keys: Vec<String>,
    /// The deadline of the first item. Batches are sent in order, so no item waits beyond its deadline.
    pub(crate) deadline: Instant,
    bytes: usize,
}

#[derive(Default)]
pub(crate) struct Queue {
    waiting: VecDeque<Batch>,
    /// Number of tasks that send batches. Each task sends one batch at a time.
    senders: usize,
}

impl Queue {
    /// Adds an item. If this returns true, the caller must start a task that sends batches until
    /// [`Queue::pop`] returns none.
    pub(crate) fn push(
        &mut self,
        item: Item,
        key: Option<String>,
        deadline: Instant,
    ) -> Result<bool> {
        // Each character of a key may need an escape.
        let bytes = item.0.len() + key.as_ref().map_or(0, |key| 2 * key.len() + 3);
        let has_room =
            |last: &&mut Batch| last.items.len() < ITEMS_MAX && last.bytes + bytes <= BYTES_MAX;
        let last = self.waiting.iter_mut().rfind(|batch| batch.keys.is_empty() == key.is_none());
        if let Some(last) = last.filter(has_room) {
            last.items.push(item);
            last.keys.extend(key);
            last.bytes += bytes;
            return Ok(false);
        }
        if self.waiting.len() == WAITING_MAX {
            return Err(Error::new(
                ErrorKind::NoResponse,
                "too many calls are waiting for tallykeep",
            ));
        }
        self.waiting.push_back(Batch {
            items: vec![item],
            keys: Vec::from_iter(key),
            deadline,
            bytes,
        });
        let needs_sender = self.senders < IN_FLIGHT_MAX;
        self.senders += usize::from(needs_sender);
        Ok(needs_sender)
    }

    /// Removes and returns the oldest batch. If this returns `None`, the calling task must exit.
    pub(crate) fn pop(&mut self) -> Option<Batch> {
        let batch = self.waiting.pop_front();
        self.senders -= usize::from(batch.is_none());
        batch
    }
}

/// Splits the response to a batch of `count` items into one outcome per item. With `owns_reservations`, dropping
/// an outcome releases its reservation.
pub(crate) fn split(
    calls: &Arc<Calls>,
    owns_reservations: bool,
    response: &Response,
    count: usize,
) -> Result<Vec<Outcome>> {
    #[derive(Deserialize)]
    struct Status {
        status: u16,
    }
    let (results, policies) = response.batch::<&RawValue>(count)?;
    let policies = Arc::new(policies);
    let outcome = |result: &RawValue| {
        let Status { status } = serde_json::from_str(result.get()).map_err(|error| {
            response.protocol_error("has a result without status").with_source(error)
        })?;
        let body = response.body.slice_ref(result.get().as_bytes());
        let response = Response::new(status, body);
        let outcome = Outcome { response, policies: Arc::clone(&policies), reservation: None };
        Ok(if owns_reservations { outcome.own_reservation(calls) } else { outcome })
    };
    results.into_iter().map(outcome).collect()
}
