//! Keeps one client from starving the others: each client may have one group's worth of commands in a queue.
//!
//! Its further commands wait in front of the queue, in order. They are not rejected, because proxies allow a request whose
//! check gets a 503. A command thus waits for the groups in flight, which `window.rs` bounds, and for at most one group of
//! each other client. A lone client loses nothing, because its next group fills while the previous ones are in flight.

use std::sync::Arc;

use foldhash::HashMap;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use tallykeep_primitives::error::{Error, Result};

use crate::bounds::{
    EXCESS_PERCENT_MAX, GROUP_COMMANDS_MAX, PROPOSAL_QUEUE_BYTES_MAX, PROPOSAL_QUEUE_MAX,
};

/// Identifies a client. `None` is the node itself.
type ClientId = Option<[u8; 16]>;

tokio::task_local! {
    /// The client whose request this task is handling.
    static CLIENT: [u8; 16];
}

/// Runs `future`, and counts the commands that it proposes towards the bound of `client`.
pub fn run_for_client<F: Future>(client: [u8; 16], future: F) -> impl Future<Output = F::Output> {
    CLIENT.scope(client, future)
}

/// The requests that wait in a queue, or in front of it.
pub(super) struct Backlog {
    group_bytes_max: usize,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    requests: usize,
    bytes: usize,
    /// Clients without requests are removed.
    clients: HashMap<ClientId, ClientBacklog>,
}

struct ClientBacklog {
    requests: usize,
    /// Has a permit for each further operation that the client may add to the queue.
    capacity: Arc<Semaphore>,
}

/// A request's place in a [`Backlog`], which is released when this is dropped.
pub(super) struct Place {
    backlog: Arc<Backlog>,
    client: ClientId,
    bytes: usize,
    permit: Option<OwnedSemaphorePermit>,
}

impl Backlog {
    /// Creates the backlog of a queue whose groups have at most `group_bytes_max` bytes.
    pub(super) fn new(group_bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { group_bytes_max, counts: Mutex::default() })
    }

    /// Waits until the current client may queue a command of this size.
    ///
    /// # Errors
    /// `Overloaded`, without waiting, if the backlog is full.
    pub(super) async fn admit(self: &Arc<Self>, operations: usize, bytes: usize) -> Result<Place> {
        // A group is full at its limit of operations or of bytes. A command that exceeds one forms a group by itself.
        let bytes_per_operation = self.group_bytes_max / GROUP_COMMANDS_MAX;
        let permits = operations.max(bytes / bytes_per_operation).min(GROUP_COMMANDS_MAX);

        let client = CLIENT.try_with(|client| *client).ok();
        let capacity = self.counts.lock().try_add(client, permits, bytes)?;
        let mut place = Place { backlog: self.clone(), client, bytes, permit: None };
        place.permit = capacity.acquire_many_owned(permits as u32).await.ok();
        Ok(place)
    }

    pub(super) fn request_count(&self) -> usize {
        self.counts.lock().requests
    }

    /// Returns how full the backlog is, in percent of its request limit or its byte limit, whichever is higher.
    pub(super) fn fill_percent(&self) -> usize {
        self.counts.lock().fill_percent()
    }
}

impl Counts {
    fn fill_percent(&self) -> usize {
        (self.requests * 100 / PROPOSAL_QUEUE_MAX).max(self.bytes * 100 / PROPOSAL_QUEUE_BYTES_MAX)
    }

    /// Counts a request that needs `permits`, and returns its client's capacity in the queue.
    fn try_add(
        &mut self,
        client: ClientId,
        permits: usize,
        bytes: usize,
    ) -> Result<Arc<Semaphore>> {
        let is_excess =
            self.clients.get(&client).is_some_and(|own| own.capacity.available_permits() < permits);
        let percent_max = if is_excess { EXCESS_PERCENT_MAX } else { 100 };
        if self.fill_percent() >= percent_max || self.bytes + bytes > PROPOSAL_QUEUE_BYTES_MAX {
            return Err(Error::overloaded("this node's queue is full"));
        }
        self.requests += 1;
        self.bytes += bytes;
        let own = self.clients.entry(client).or_insert_with(|| ClientBacklog {
            requests: 0,
            capacity: Arc::new(Semaphore::new(GROUP_COMMANDS_MAX)),
        });
        own.requests += 1;
        Ok(own.capacity.clone())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut counts = self.backlog.counts.lock();
        counts.requests -= 1;
        counts.bytes -= self.bytes;
        let own = counts.clients.get_mut(&self.client).expect("a client with a place is listed");
        own.requests -= 1;
        if own.requests == 0 {
            counts.clients.remove(&self.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;

    use super::*;
    use crate::bounds::GROUP_BYTES_MAX;

    fn admit(backlog: &Arc<Backlog>, client: u128, bytes: usize) -> BoxFuture<'_, Result<Place>> {
        run_for_client(client.to_be_bytes(), backlog.admit(1, bytes)).boxed()
    }

    #[test]
    fn one_client_cannot_fill_the_backlog() {
        for bytes in [1, GROUP_BYTES_MAX] {
            let backlog = Backlog::new(GROUP_BYTES_MAX);
            let mut places = Vec::new();
            let mut waiting = Vec::new();
            loop {
                let mut admission = admit(&backlog, 1, bytes);
                match (&mut admission).now_or_never() {
                    Some(Ok(place)) => places.push(place),
                    Some(Err(_)) => break,
                    None => waiting.push(admission),
                }
            }
            assert_eq!(places.len(), GROUP_COMMANDS_MAX.min(GROUP_BYTES_MAX / bytes));
            assert_eq!(backlog.fill_percent(), EXCESS_PERCENT_MAX);
            assert!(admit(&backlog, 2, bytes).now_or_never().unwrap().is_ok());

            drop((places, waiting));
            assert!(backlog.counts.lock().clients.is_empty());
        }
    }

    #[test]
    fn backlog_of_all_clients_is_bounded_in_requests_and_bytes() {
        for (bytes, expected) in [(1, PROPOSAL_QUEUE_MAX), (PROPOSAL_QUEUE_BYTES_MAX / 2 + 1, 1)] {
            let backlog = Backlog::new(GROUP_BYTES_MAX);
            let places =
                (0..).map_while(|client| admit(&backlog, client, bytes).now_or_never()?.ok());
            assert_eq!(Vec::from_iter(places).len(), expected);
        }
    }
}
