//! Divides a node's memory and its concurrent work between clients.
//!
//! Each resource is a [`Budget`] of units: bytes, or running tasks. One rule divides every budget: **a client may use
//! half of what other clients leave free** ([`bounds::share`]). The rule needs no configuration, and no list of
//! clients.
//!
//! A [`Permit`] represents the units that a client uses. It lasts as long as the resource is in use, even if the client
//! has disconnected: until the task finishes ([`Permit::run`]), or until the last byte of the memory is freed.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use tallykeep_primitives::bounds;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_runtime::deadline;

use crate::bounds::WAITERS_MAX;

/// A client: all requests with the same API token or, without tokens, from the same address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Client([u8; 16]);

impl Client {
    /// Returns the client that uses the token with this id.
    pub(crate) fn from_token(id: [u8; 8]) -> Self {
        let mut client = *b"token:\0\0\0\0\0\0\0\0\0\0";
        client[8..].copy_from_slice(&id);
        Self(client)
    }

    /// Returns the client for an IP address. All addresses of one IPv6 network are the same client.
    pub(crate) fn from_address(address: IpAddr) -> Self {
        Self(tallykeep_peer::network_of(address))
    }

    /// Returns the client's id, which is identical on every node.
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.0
    }
}

/// A limited resource, such as memory or concurrent exports, that is divided fairly between clients.
pub(crate) struct Budget {
    /// The resource's name in errors, such as `exports`.
    name: &'static str,
    units: usize,
    held: Mutex<Allocations>,
}

#[derive(Default)]
struct Allocations {
    units: usize,
    /// Number of units in use, by client. Clients without units are removed.
    by_client: HashMap<Client, usize>,
    /// Requests that wait for a unit, oldest first.
    waiting: VecDeque<Waiter>,
}

/// A request that waits for one unit.
struct Waiter {
    client: Client,
    reply: oneshot::Sender<Arc<Permit>>,
}

/// Units of a budget that are allocated to a client. Dropping the permit releases them.
pub(crate) struct Permit {
    budget: Arc<Budget>,
    client: Client,
    /// Number of allocated units. Changed only while the budget is locked.
    units: AtomicUsize,
}

/// Returns true if a client that already uses `used` of `total` units may take `extra` more without exceeding its fair
/// share.
fn fits_share(total: usize, used_by_others: usize, used: usize, extra: usize) -> bool {
    used.saturating_add(extra) as u64 <= bounds::share(total as u64, used_by_others as u64)
}

impl Allocations {
    fn used_by(&self, client: Client) -> usize {
        self.by_client.get(&client).copied().unwrap_or(0)
    }

    fn allocate(&mut self, client: Client, units: usize) {
        self.units += units;
        *self.by_client.entry(client).or_default() += units;
    }

    fn release(&mut self, client: Client, units: usize) {
        self.units -= units;
        if let Some(own) = self.by_client.get_mut(&client) {
            *own -= units;
            if *own == 0 {
                self.by_client.remove(&client);
            }
        }
    }

    fn can_allocate(&self, total: usize, client: Client, units: usize) -> bool {
        let own = self.used_by(client);
        fits_share(total, self.units - own, own, units)
    }
}

impl Budget {
    /// Creates a budget with `units` free units. `label`, such as `exports`, names the resource in errors.
    pub(crate) fn new(label: &'static str, units: usize) -> Arc<Self> {
        Arc::new(Self { name: label, units, held: Mutex::default() })
    }

    /// Returns the number of units that `client` currently uses.
    pub(crate) fn used_by(&self, client: Client) -> usize {
        self.held.lock().used_by(client)
    }

    /// Allocates `units` to a client, without waiting.
    ///
    /// # Errors
    /// `Overloaded` if the units would exceed the client's share.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        client: Client,
        units: usize,
    ) -> Result<Arc<Permit>> {
        let claim = self.empty_permit(client);
        claim.grow(units)?;
        Ok(claim)
    }

    /// Creates a permit for zero units, which can grow later.
    pub(crate) fn empty_permit(self: &Arc<Self>, client: Client) -> Arc<Permit> {
        self.new_permit(client, 0)
    }

    /// Creates a permit for units that are already allocated.
    fn new_permit(self: &Arc<Self>, client: Client, units: usize) -> Arc<Permit> {
        Arc::new(Permit { budget: self.clone(), client, units: AtomicUsize::new(units) })
    }

    /// Waits until one unit is available to `client`, and returns a permit for it.
    ///
    /// # Errors
    /// `Overloaded` if the request's deadline passes first, or if too many requests are waiting.
    pub(crate) async fn acquire(self: &Arc<Self>, client: Client) -> Result<Arc<Permit>> {
        let (reply, turn) = oneshot::channel();
        {
            let mut held = self.held.lock();
            if held.can_allocate(self.units, client, 1) {
                held.allocate(client, 1);
                return Ok(self.new_permit(client, 1));
            }
            held.waiting.retain(|waiting| !waiting.reply.is_closed());
            let own = held.waiting.iter().filter(|waiting| waiting.client == client).count();
            let others = held.waiting.len() - own;
            if !fits_share(WAITERS_MAX, others, own, 1) {
                return Err(self.overloaded());
            }
            held.waiting.push_back(Waiter { client, reply });
        }
        let turn = timeout_at(deadline::current(), turn).await;
        turn.map_err(|_| self.overloaded())?.map_err(|_| self.overloaded())
    }

    fn overloaded(&self) -> Error {
        let what = self.name;
        Error::overloaded(&format!("too many concurrent {what} on this node or for this client"))
    }

    /// Allocates free units to waiting requests, oldest first. Skips clients that have used up their share.
    fn wake_waiters(self: &Arc<Self>) {
        loop {
            let mut held = self.held.lock();
            let next = held.waiting.iter().position(|waiting| {
                !waiting.reply.is_closed() && held.can_allocate(self.units, waiting.client, 1)
            });
            let Some(next) = next.and_then(|next| held.waiting.remove(next)) else { return };
            let Waiter { client, reply } = next;
            held.allocate(client, 1);
            drop(held);
            // If the request was just cancelled, the claim is dropped here. Dropping it takes the lock, so the lock
            // must have been released.
            let _ = reply.send(self.new_permit(client, 1));
        }
    }
}

impl Permit {
    /// Returns the number of units that this permit covers.
    pub(super) fn units(&self) -> usize {
        self.units.load(Ordering::Relaxed)
    }

    /// Adds `units` to the permit.
    ///
    /// # Errors
    /// `Overloaded` if the units would exceed the client's share. The permit is then unchanged.
    pub(crate) fn grow(&self, units: usize) -> Result<()> {
        let mut held = self.budget.held.lock();
        if !held.can_allocate(self.budget.units, self.client, units) {
            return Err(self.budget.overloaded());
        }
        held.allocate(self.client, units);
        self.units.fetch_add(units, Ordering::Relaxed);
        Ok(())
    }

    /// Adds `units` to the permit even if they exceed the client's share. Used for memory that is already allocated.
    /// The client's later requests may then be rejected.
    pub(super) fn force_grow(&self, units: usize) {
        self.budget.held.lock().allocate(self.client, units);
        self.units.fetch_add(units, Ordering::Relaxed);
    }

    /// Runs `work` in a task that keeps the permit until it finishes, even if the caller stops waiting. In that case
    /// the cancellation token passed to `work` is cancelled, and `work` should return soon.
    ///
    /// # Errors
    /// `Internal` if `work` panics.
    pub(crate) async fn run<T, W>(
        self: &Arc<Self>,
        work: impl FnOnce(CancellationToken) -> W,
    ) -> Result<T>
    where
        W: Future<Output = Result<T>> + Send + 'static,
        T: Send + 'static,
    {
        let cancellation = CancellationToken::new();
        let working = work(cancellation.clone());
        let _gone_when_dropped = cancellation.drop_guard();
        let claim = self.clone();
        let working = tokio::spawn(deadline::inherit(async move {
            let done = working.await;
            drop(claim);
            done
        }));
        let what = self.budget.name;
        working.await.map_err(|error| {
            Error::internal(format!("the task for one of the {what} failed: {error}"))
        })?
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let units = *self.units.get_mut();
        if units > 0 {
            self.budget.held.lock().release(self.client, units);
            self.budget.wake_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use tokio::sync::Notify;
    use tokio::time::timeout;

    use super::*;

    fn client(number: u8) -> Client {
        Client::from_address([10, 0, 0, number].into())
    }

    #[test]
    fn clients_are_identified_by_ipv4_address_ipv6_prefix_or_token() {
        let client_at = |text: &str| Client::from_address(text.parse().unwrap());
        assert_eq!(client_at("10.0.0.1"), client_at("::ffff:10.0.0.1"));
        assert_ne!(client_at("10.0.0.1"), client_at("10.0.0.2"));
        assert_eq!(client_at("2001:db8:1:2:3:4:5:6"), client_at("2001:db8:1:2:ffff::"));
        assert_ne!(client_at("2001:db8:1:2::"), client_at("2001:db8:1:3::"));
        assert_ne!(Client::from_token([0; 8]), Client::from_token([1; 8]));
    }

    /// Acquires one unit of the budget at a time for `client` until that fails, and returns the
    /// permits.
    fn acquire_all(budget: &Arc<Budget>, client: Client) -> Vec<Arc<Permit>> {
        std::iter::from_fn(|| budget.try_acquire(client, 1).ok()).collect()
    }

    #[test]
    fn each_client_may_acquire_half_of_the_free_budget() {
        let budget = Budget::new("tests", 16);
        let first = acquire_all(&budget, client(1));
        assert_eq!(first.len(), 8);
        let others: Vec<_> = (2..6).map(|number| acquire_all(&budget, client(number))).collect();
        assert_eq!(others.iter().map(Vec::len).collect::<Vec<_>>(), [4, 2, 1, 1]);
        assert!(budget.try_acquire(client(6), 1).is_err());
        drop(others);
        assert_eq!(budget.try_acquire(client(1), 1).err().unwrap().code.as_str(), "overloaded");
        drop(first);
        assert!(budget.held.lock().by_client.is_empty(), "idle clients are removed");
        for units in 1..4 {
            let few = Budget::new("tests", units);
            assert_eq!(acquire_all(&few, client(1)).len(), units.div_ceil(2));
        }
    }

    #[test]
    fn a_client_cannot_grow_a_permit_beyond_its_share_of_the_budget() {
        let budget = Budget::new("bytes", 100);
        let claim = budget.try_acquire(client(1), 30).unwrap();
        claim.grow(20).unwrap();
        assert!(claim.grow(1).is_err());
        assert_eq!(claim.units(), 50);
        claim.force_grow(30);
        assert!(budget.try_acquire(client(2), 11).is_err());
        let other = budget.try_acquire(client(2), 10).unwrap();
        drop((claim, other));
        assert_eq!(budget.held.lock().units, 0);
    }

    #[tokio::test]
    async fn a_waiting_request_proceeds_once_its_client_is_within_its_budget_share() {
        let budget = Budget::new("tests", 2);
        let first = budget.acquire(client(1)).await.unwrap();
        let mut second = Box::pin(budget.acquire(client(1)));
        let mut third = Box::pin(budget.acquire(client(1)));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(third.as_mut().now_or_never().is_none());
        // Another client does not have to wait behind the first client's requests.
        let other = budget.acquire(client(2)).now_or_never().unwrap().unwrap();
        // Cancel the second request while it is queued. The third request must still get its turn.
        drop(second);
        drop(first);
        let third = third.await.unwrap();
        drop((third, other));
        assert_eq!(budget.held.lock().units, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_fails_as_overloaded_if_it_waits_too_long_or_its_client_queues_too_many() {
        let budget = Budget::new("tests", 1);
        let _held = budget.acquire(client(1)).await.unwrap();
        assert_eq!(budget.acquire(client(2)).await.err().unwrap().code.as_str(), "overloaded");
        let mut waiting: Vec<_> =
            (0..WAITERS_MAX / 2).map(|_| Box::pin(budget.acquire(client(1)))).collect();
        assert!(waiting.iter_mut().all(|turn| turn.as_mut().now_or_never().is_none()));
        let rejected = budget.acquire(client(1)).now_or_never().unwrap();
        assert_eq!(rejected.err().unwrap().code.as_str(), "overloaded");
        assert!(budget.acquire(client(2)).now_or_never().is_none());
    }

    #[tokio::test]
    async fn cancelled_work_keeps_its_permit_until_it_finishes() {
        let budget = Budget::new("tests", 1);
        let ended = Arc::new(Notify::new());
        let end = Arc::new(Notify::new());
        let claim = budget.acquire(client(1)).await.unwrap();
        let mut work = Box::pin(async {
            let ended = ended.clone();
            let end = end.clone();
            let work = |cancellation: CancellationToken| async move {
                cancellation.cancelled().await;
                ended.notify_one();
                end.notified().await;
                Ok(())
            };
            // Move the permit into the future, so that dropping the future simulates a cancelled
            // request.
            let claim = claim;
            claim.run(work).await
        });
        assert!(timeout(Duration::from_millis(10), &mut work).await.is_err());
        drop(work);
        ended.notified().await;
        assert!(budget.try_acquire(client(2), 1).is_err(), "the work is still running");
        end.notify_one();
        budget.acquire(client(2)).await.unwrap();
    }
}
