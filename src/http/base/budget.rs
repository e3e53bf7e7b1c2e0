//! Divides a node's memory and its concurrent work between clients.
//!
//! Each resource is a [`Budget`] of units: bytes, or running tasks. The same rule divides each budget: **a client may
//! hold half of what the others leave** ([`bounds::share`]). It needs no configuration, and no list of clients.
//!
//! A client holds units by a [`Claim`]. The claim lasts as long as the resource is used, even if the client has
//! disconnected: for work until the work ends ([`Claim::run`]), for memory until its last byte is freed.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use tallykeep_primitives::bounds;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_runtime::deadline;

use crate::bounds::TURNS_WAITING_MAX;

/// A client: all requests with the same API token or, without tokens, from the same address.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Client([u8; 16]);

impl Client {
    /// The holder of the token with this id.
    pub(crate) fn of_token(id: [u8; 8]) -> Self {
        let mut client = *b"token:\0\0\0\0\0\0\0\0\0\0";
        client[8..].copy_from_slice(&id);
        Self(client)
    }

    /// All requests from this address, or from the same [`network`].
    pub(crate) fn at(address: IpAddr) -> Self {
        Self(match network(address) {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
            IpAddr::V6(ip) => ip.octets(),
        })
    }

    /// Identifies the client, with the same bytes on every node.
    pub(crate) fn bytes(self) -> [u8; 16] {
        self.0
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({})", hex::encode(self.0))
    }
}

/// The addresses that a provider usually gives to one customer: an IPv4 address, or the first 64 bits of an IPv6
/// address.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(ip) => ip.into(),
        IpAddr::V6(ip) => {
            let network = u128::from(ip) & !u128::from(u64::MAX);
            Ipv6Addr::from(network).into()
        }
    }
}

/// A resource that clients share.
pub(crate) struct Budget {
    /// The resource's name in errors, such as `exports`.
    what: &'static str,
    units: usize,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    units: usize,
    /// The units of each client that holds some.
    by_client: HashMap<Client, usize>,
    /// The oldest first.
    waiting: VecDeque<Waiting>,
}

/// A request that waits for one unit.
struct Waiting {
    client: Client,
    reply: oneshot::Sender<Arc<Claim>>,
}

/// Units of a budget that a client holds until this is dropped.
pub(crate) struct Claim {
    budget: Arc<Budget>,
    client: Client,
    /// Changed only under the budget's lock.
    units: AtomicUsize,
}

/// Whether a client that holds `own` of `all` units may have `more`, while others hold `others`.
fn may_have(all: usize, others: usize, own: usize, more: usize) -> bool {
    own.saturating_add(more) as u64 <= bounds::share(all as u64, others as u64)
}

impl Held {
    fn of(&self, client: Client) -> usize {
        self.by_client.get(&client).copied().unwrap_or(0)
    }

    fn take(&mut self, client: Client, units: usize) {
        self.units += units;
        *self.by_client.entry(client).or_default() += units;
    }

    fn give_back(&mut self, client: Client, units: usize) {
        self.units -= units;
        if let Some(own) = self.by_client.get_mut(&client) {
            *own -= units;
            if *own == 0 {
                self.by_client.remove(&client);
            }
        }
    }

    fn may_take(&self, all: usize, client: Client, units: usize) -> bool {
        let own = self.of(client);
        may_have(all, self.units - own, own, units)
    }
}

impl Budget {
    /// A resource of this many units, all of them free. `what` is its name in errors, such as `exports`.
    pub(crate) fn new(what: &'static str, units: usize) -> Arc<Self> {
        Arc::new(Self { what, units, held: Mutex::default() })
    }

    /// How many units a client holds.
    pub(crate) fn held_by(&self, client: Client) -> usize {
        self.held().of(client)
    }

    /// Claims units for a client, if it may have them now.
    ///
    /// # Errors
    /// `Overloaded` if the client may not have them.
    pub(crate) fn claim(self: &Arc<Self>, client: Client, units: usize) -> Result<Arc<Claim>> {
        let claim = self.nothing(client);
        claim.grow(units)?;
        Ok(claim)
    }

    /// A claim that holds nothing yet.
    pub(crate) fn nothing(self: &Arc<Self>, client: Client) -> Arc<Claim> {
        self.taken(client, 0)
    }

    /// A claim of units that are counted already.
    fn taken(self: &Arc<Self>, client: Client, units: usize) -> Arc<Claim> {
        Arc::new(Claim { budget: self.clone(), client, units: AtomicUsize::new(units) })
    }

    /// Waits until a client may have one unit, and claims it.
    ///
    /// # Errors
    /// `Overloaded` if the request's deadline passes before that, or too many requests wait.
    pub(crate) async fn turn(self: &Arc<Self>, client: Client) -> Result<Arc<Claim>> {
        let (reply, turn) = oneshot::channel();
        {
            let mut held = self.held();
            if held.may_take(self.units, client, 1) {
                held.take(client, 1);
                return Ok(self.taken(client, 1));
            }
            held.waiting.retain(|waiting| !waiting.reply.is_closed());
            let own = held.waiting.iter().filter(|waiting| waiting.client == client).count();
            let others = held.waiting.len() - own;
            if !may_have(TURNS_WAITING_MAX, others, own, 1) {
                return Err(self.refusal());
            }
            held.waiting.push_back(Waiting { client, reply });
        }
        let turn = timeout_at(deadline::current(), turn).await;
        turn.map_err(|_| self.refusal())?.map_err(|_| self.refusal())
    }

    fn refusal(&self) -> Error {
        let what = self.what;
        Error::overloaded(&format!("too many concurrent {what} on this node or for this client"))
    }

    /// Gives units to the waiting requests whose clients may have one, the oldest first.
    fn serve_waiting(self: &Arc<Self>) {
        loop {
            let mut held = self.held();
            let next = held.waiting.iter().position(|waiting| {
                !waiting.reply.is_closed() && held.may_take(self.units, waiting.client, 1)
            });
            let Some(next) = next.and_then(|next| held.waiting.remove(next)) else { return };
            let Waiting { client, reply } = next;
            held.take(client, 1);
            drop(held);
            // If the request has just given up, the claim is dropped here. That takes the lock again, so it must be
            // free.
            let _ = reply.send(self.taken(client, 1));
        }
    }

    /// No code panics while it changes the numbers, so they are correct even if the lock is poisoned.
    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Claim {
    /// How many units it holds.
    pub(super) fn units(&self) -> usize {
        self.units.load(Ordering::Relaxed)
    }

    /// Takes more units.
    ///
    /// # Errors
    /// `Overloaded` if the client may not have them. The claim is then unchanged.
    pub(crate) fn grow(&self, units: usize) -> Result<()> {
        let mut held = self.budget.held();
        if !held.may_take(self.budget.units, self.client, units) {
            return Err(self.budget.refusal());
        }
        held.take(self.client, units);
        self.units.fetch_add(units, Ordering::Relaxed);
        Ok(())
    }

    /// Takes more units even if the client may not have them, for memory that is already in use. Further claims may
    /// then be refused.
    pub(super) fn force_grow(&self, units: usize) {
        self.budget.held().take(self.client, units);
        self.units.fetch_add(units, Ordering::Relaxed);
    }

    /// Runs `work` in a task that holds the claim until it ends, even if the caller has stopped waiting. In that case
    /// the token that `work` got is cancelled, and `work` should end soon.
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
        let is_gone = CancellationToken::new();
        let working = work(is_gone.clone());
        let _gone_when_dropped = is_gone.drop_guard();
        let claim = self.clone();
        let working = tokio::spawn(deadline::shared(async move {
            let done = working.await;
            drop(claim);
            done
        }));
        let what = self.budget.what;
        working.await.map_err(|error| {
            Error::internal(format!("the task for one of the {what} failed: {error}"))
        })?
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let units = *self.units.get_mut();
        if units > 0 {
            self.budget.held().give_back(self.client, units);
            self.budget.serve_waiting();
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
        Client::at([10, 0, 0, number].into())
    }

    #[test]
    fn addresses_of_one_customer_are_one_client() {
        let at = |text: &str| Client::at(text.parse().unwrap());
        assert_eq!(at("10.0.0.1"), at("::ffff:10.0.0.1"));
        assert_ne!(at("10.0.0.1"), at("10.0.0.2"));
        assert_eq!(at("2001:db8:1:2:3:4:5:6"), at("2001:db8:1:2:ffff::"));
        assert_ne!(at("2001:db8:1:2::"), at("2001:db8:1:3::"));
        assert_ne!(Client::of_token([0; 8]), Client::of_token([1; 8]));
    }

    /// What a client gets that claims one unit after another until it is refused.
    fn greedy(budget: &Arc<Budget>, client: Client) -> Vec<Arc<Claim>> {
        std::iter::from_fn(|| budget.claim(client, 1).ok()).collect()
    }

    #[test]
    fn one_client_has_half_and_whoever_comes_next_finds_some() {
        let budget = Budget::new("tests", 16);
        let first = greedy(&budget, client(1));
        assert_eq!(first.len(), 8);
        let others: Vec<_> = (2..6).map(|number| greedy(&budget, client(number))).collect();
        assert_eq!(others.iter().map(Vec::len).collect::<Vec<_>>(), [4, 2, 1, 1]);
        assert!(budget.claim(client(6), 1).is_err());
        drop(others);
        assert_eq!(budget.claim(client(1), 1).err().unwrap().code.as_str(), "overloaded");
        drop(first);
        assert!(budget.held().by_client.is_empty(), "whoever holds none is forgotten");
        for units in 1..4 {
            let few = Budget::new("tests", units);
            assert_eq!(greedy(&few, client(1)).len(), units.div_ceil(2));
        }
    }

    #[test]
    fn a_claim_grows_as_far_as_its_client_may() {
        let budget = Budget::new("bytes", 100);
        let claim = budget.claim(client(1), 30).unwrap();
        claim.grow(20).unwrap();
        assert!(claim.grow(1).is_err());
        assert_eq!(claim.units(), 50);
        claim.force_grow(30);
        assert!(budget.claim(client(2), 11).is_err());
        let other = budget.claim(client(2), 10).unwrap();
        drop((claim, other));
        assert_eq!(budget.held().units, 0);
    }

    #[tokio::test]
    async fn those_who_wait_have_their_turn_as_soon_as_they_may() {
        let budget = Budget::new("tests", 2);
        let first = budget.turn(client(1)).await.unwrap();
        let mut second = Box::pin(budget.turn(client(1)));
        let mut third = Box::pin(budget.turn(client(1)));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(third.as_mut().now_or_never().is_none());
        // Another client does not have to wait behind them.
        let other = budget.turn(client(2)).now_or_never().unwrap().unwrap();
        // A request that has given up is skipped.
        drop(second);
        drop(first);
        let third = third.await.unwrap();
        drop((third, other));
        assert_eq!(budget.held().units, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_ever_and_no_client_takes_all_places_to_wait() {
        let budget = Budget::new("tests", 1);
        let _held = budget.turn(client(1)).await.unwrap();
        assert_eq!(budget.turn(client(2)).await.err().unwrap().code.as_str(), "overloaded");
        let mut waiting: Vec<_> =
            (0..TURNS_WAITING_MAX / 2).map(|_| Box::pin(budget.turn(client(1)))).collect();
        assert!(waiting.iter_mut().all(|turn| turn.as_mut().now_or_never().is_none()));
        let refused = budget.turn(client(1)).now_or_never().unwrap();
        assert_eq!(refused.err().unwrap().code.as_str(), "overloaded");
        assert!(budget.turn(client(2)).now_or_never().is_none());
    }

    #[tokio::test]
    async fn work_holds_its_claim_though_its_client_has_gone_and_is_told_so() {
        let budget = Budget::new("tests", 1);
        let (ended, end) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let claim = budget.turn(client(1)).await.unwrap();
        let mut work = Box::pin(async {
            let (ended, end) = (ended.clone(), end.clone());
            let work = |is_gone: CancellationToken| async move {
                is_gone.cancelled().await;
                ended.notify_one();
                end.notified().await;
                Ok(())
            };
            // Only this future holds the claim, like the future of a request.
            let claim = claim;
            claim.run(work).await
        });
        assert!(timeout(Duration::from_millis(10), &mut work).await.is_err());
        drop(work);
        ended.notified().await;
        assert!(budget.claim(client(2), 1).is_err(), "the work goes on");
        end.notify_one();
        budget.turn(client(2)).await.unwrap();
    }
}
