//! Sends calls: singly, in batches, or as probes in the background.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use reqwest::Method;
use tokio::runtime::{self, Handle};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep, timeout_at};

use crate::api::{Api, Kind};
use crate::error::{Error, Result, require};
use crate::limits::backlog::{Backlog, Lane};
use crate::limits::check::Check;
use crate::limits::fallback::{Fallback, FallbackLimiter};
use crate::limits::outage::Outage;
use crate::limits::report::{Reports, SentCharges};
use crate::limits::unacknowledged::{self, SentRequest, UndoPermits};
use crate::limits::waiting::WaitQueues;
use crate::lock;
use crate::transport::batch::{self, Batch, Outcome, Queue};
use crate::transport::failover::Nodes;
use crate::transport::node::Transport;
use crate::transport::request::{Request, json};
use crate::transport::response::Response;

/// Maximum number of unbatched requests in flight, for each [`SingleKind`]. Each needs its own connection.
const SINGLES_MAX: usize = 64;
/// A queued request is not sent in its last second, or in the last fifth of a shorter timeout. Otherwise, all requests
/// of a long queue would time out in flight, and lose their connections.
const LEFT_MIN: Duration = Duration::from_secs(1);
/// How long [`Kind::BackgroundEntries`] and [`Kind::Reports`] are resent.
const RESEND_TIME: Duration = Duration::from_secs(300);
pub(crate) const RESEND_PAUSE: Duration = Duration::from_secs(1);

/// The method and the first path segment of an unbatched request.
type SingleKind = (Method, String);

/// The state that all clones of a client share.
pub(crate) struct Calls {
    pub(crate) api: Api,
    pub(crate) nodes: Nodes,
    pub(crate) local: FallbackLimiter,
    pub(crate) reports: Reports,
    /// Each task that a flush must wait for holds one receiver, unless it belongs to `reports`.
    pub(crate) deliveries: watch::Sender<()>,
    /// True from a whole call of background entries that has failed until the next response to one.
    pub(crate) are_entries_failing: watch::Sender<bool>,
    /// Each settlement that is resent holds one permit.
    pub(crate) resent_settlements: Semaphore,
    pub(crate) undo_permits: UndoPermits,
    pub(crate) renew_reservations: bool,
    pub(crate) timeout: Duration,
    /// How long the cluster remembers an idempotency key after its last possible attempt.
    pub(crate) key_margin: Duration,
    pub(crate) token: Mutex<Option<Arc<str>>>,
    pub(crate) new_http: Box<dyn Fn() -> Result<reqwest::Client> + Send + Sync>,
    pub(crate) backlog: Backlog,
    pub(crate) outage: Mutex<Outage>,
    pub(crate) wait_queues: WaitQueues,
    pub(crate) sessions: Mutex<Vec<Arc<Session>>>,
    /// The id of the process that created the client.
    pub(crate) process_id: u32,
}

/// The connections and batch queues of one Tokio runtime. That runtime's tasks drive them, so sharing them with another
/// runtime would stall its calls whenever this one is not running.
pub(crate) struct Session {
    runtime: runtime::Id,
    /// A task that ends only with the runtime.
    sentinel: AbortHandle,
    /// The pool of connections, and when it was created.
    http: Mutex<(reqwest::Client, Instant)>,
    /// Each kind has its own slots, so that a flood delays no other calls.
    singles: Mutex<HashMap<SingleKind, Arc<Semaphore>>>,
    /// One queue for each [`Kind`] and [`Lane`].
    queues: [[Mutex<Queue>; Lane::AllIdentifiers as usize + 1]; Kind::Reports as usize + 1],
}

impl Session {
    fn find_slots(&self, request: &Request) -> Arc<Semaphore> {
        let route = request.path.split(['/', '?']).nth(1).unwrap_or_default();
        let kind = (request.method.clone(), route.to_owned());
        let create = || Arc::new(Semaphore::new(SINGLES_MAX));
        Arc::clone(lock(&self.singles).entry(kind).or_insert_with(create))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.sentinel.abort();
    }
}

impl Calls {
    /// Fails after a fork, because the parent has the same connections and could read the child's responses.
    pub(crate) fn check_process(&self) -> Result<()> {
        let message =
            "this client was created before the process forked: create a new one after the fork";
        require(std::process::id() == self.process_id, message)
    }

    fn session(&self) -> Result<Arc<Session>> {
        self.check_process()?;
        let runtime = Handle::current().id();
        let mut sessions = lock(&self.sessions);
        sessions.retain(|session| !session.sentinel.is_finished());
        if let Some(session) = sessions.iter().find(|session| session.runtime == runtime) {
            return Ok(Arc::clone(session));
        }
        let session = Arc::new(Session {
            runtime,
            http: Mutex::new(((self.new_http)()?, Instant::now())),
            sentinel: tokio::spawn(std::future::pending::<()>()).abort_handle(),
            singles: Mutex::default(),
            queues: Default::default(),
        });
        sessions.push(Arc::clone(&session));
        Ok(session)
    }

    /// Returns a transport with the current token, for a call that is retried for up to `duration`.
    fn transport(&self, session: &Session, duration: Duration) -> Transport {
        let token = lock(&self.token).clone();
        Transport {
            http: lock(&session.http).0.clone(),
            token,
            key_ttl: duration + self.key_margin,
        }
    }

    /// Sends a request without batching: with failover across all nodes, or exactly once to `node` if given.
    pub(crate) async fn send_single(
        &self,
        request: &Request,
        node: Option<usize>,
    ) -> Result<Response> {
        let deadline = Instant::now() + self.timeout + request.wait;
        let session = self.session()?;
        let slot = timeout_at(deadline, session.find_slots(request).acquire_owned()).await;
        let _slot = slot.map_err(|_| Error::unsent())?.expect("the semaphore is never closed");
        let transport = self.transport(&session, self.timeout);
        let Some(node) = node else { return self.send(&transport, request, deadline).await };
        self.nodes.send_to(node, &transport, request, deadline).await
    }

    /// Starts a task that a flush waits for.
    pub(crate) fn spawn_delivery<T: Send + 'static>(
        &self,
        runtime: &Handle,
        delivery: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let pending = self.deliveries.subscribe();
        runtime.spawn(async move {
            let _pending = pending;
            delivery.await
        })
    }

    /// Sends an item as part of a batch. A separate task sends the batch, so that no caller depends on another.
    pub(crate) async fn send_batched(
        self: &Arc<Self>,
        kind: Kind,
        lane: Lane,
        item: Vec<u8>,
        key: Option<String>,
    ) -> Result<Outcome> {
        let session = self.session()?;
        let (sender, receiver) = oneshot::channel();
        let is_resent = matches!(kind, Kind::BackgroundEntries);
        let deadline = Instant::now() + if is_resent { RESEND_TIME } else { self.timeout };
        // If this future is dropped, such a reservation is left for the caller's retry.
        let is_keyed_reservation = kind == Kind::Reservations && key.is_some();
        if lock(&session.queues[kind as usize][lane as usize]).push(
            (item, sender),
            key,
            deadline,
        )? {
            tokio::spawn(Arc::clone(self).send_batches(session, kind, lane));
        }
        let outcome =
            receiver.await.unwrap_or_else(|_| Err(Error::unsent().with_unknown_outcome(true)))?;
        Ok(if is_keyed_reservation { outcome.own_reservation(self) } else { outcome })
    }

    async fn send_batches(self: Arc<Self>, session: Arc<Session>, kind: Kind, lane: Lane) {
        loop {
            // Tasks that are ready to run can still join the batch.
            tokio::task::yield_now().await;
            let Some(batch) = lock(&session.queues[kind as usize][lane as usize]).pop() else {
                return;
            };
            self.send_batch(&session, kind, batch).await;
        }
    }

    async fn send_batch(self: &Arc<Self>, session: &Session, kind: Kind, batch: Batch) {
        let (mut items, mut callers, mut keys) = (Vec::new(), Vec::new(), Vec::new());
        let mut all_keys = batch.keys.into_iter();
        for (item, caller) in batch.items {
            let key = all_keys.next();
            if !caller.is_closed() {
                items.push(item);
                callers.push(caller);
                keys.extend(key);
            }
        }
        if items.is_empty() {
            return;
        }
        // A reservation whose caller goes away must still be released.
        let _pending = (kind == Kind::Reservations).then(|| self.deliveries.subscribe());
        let transport = self.transport(session, self.timeout);
        let sent = SentRequest::new(transport, self.api.batch(kind, &items, &keys));
        let request = &sent.request;
        let resent = self.transport(session, RESEND_TIME);
        let response = match kind {
            Kind::BackgroundEntries => {
                let set_failing = |is_failing| {
                    let set = |old: &mut bool| std::mem::replace(old, is_failing) != is_failing;
                    self.are_entries_failing.send_if_modified(set);
                };
                let end = Some(batch.deadline);
                let response =
                    self.resend(resent, request, end, &mut false, || set_failing(true)).await;
                response.inspect(|_| set_failing(false))
            }
            Kind::Reports => {
                let mut charges = SentCharges { items: &items, is_in_doubt: false };
                self.resend(resent, request, None, &mut charges.is_in_doubt, || ()).await
            }
            _ => self.send(&sent.transport, request, batch.deadline).await,
        };
        // A caller that receives the key in its error may repeat it to get the reservation.
        let reveals_key =
            self.local.fallback == Fallback::Fail && items.len() == 1 && !callers[0].is_closed();
        let must_undo = |error: &Error| match kind {
            _ if !keys.is_empty() => false,
            Kind::Reservations => error.may_be_applied() && !reveals_key,
            // Without a fallback, the caller gets the error, and decides what it means.
            Kind::Checks => error.may_be_applied() && self.local.fallback != Fallback::Fail,
            _ => false,
        };
        let owns_reservations = kind == Kind::Reservations && keys.is_empty();
        let split = |response| batch::split(self, owns_reservations, &response, items.len());
        let outcomes = match response.and_then(split) {
            Ok(outcomes) if owns_reservations => {
                let pairs = items.iter().zip(outcomes);
                pairs
                    .map(|(item, outcome)| unacknowledged::release_expired(self, item, outcome))
                    .collect()
            }
            Ok(outcomes) => outcomes.into_iter().map(Ok).collect::<Vec<_>>(),
            Err(error) if must_undo(&error) => {
                sent.undo(self, kind, &items, error).into_iter().map(Err).collect()
            }
            Err(error) if !keys.is_empty() => {
                keys.iter().map(|key| Err(error.clone().with_key(Some(key)))).collect()
            }
            Err(error) => {
                // The key belongs to the whole batch, so it cannot be used to retry a single call.
                let error = if items.len() == 1 { error } else { error.with_key(None) };
                items.iter().map(|_| Err(error.clone())).collect()
            }
        };
        for (caller, outcome) in callers.into_iter().zip(outcomes) {
            // The caller may have dropped its call meanwhile.
            let _ = caller.send(outcome);
        }
    }

    /// Sends a request until it gets a response, or until `end`. Each round has the usual timeout, so that a connection
    /// that hangs is replaced. Without an `end`, the [`RESEND_TIME`] begins with the first round that may have been
    /// applied, because only then can the idempotency key expire. `is_in_doubt` then tells at any time whether the
    /// request may have been applied without a response. `on_retry` is called after each round that will be repeated.
    pub(crate) async fn resend(
        &self,
        mut transport: Transport,
        request: &Request,
        mut end: Option<Instant>,
        is_in_doubt: &mut bool,
        on_retry: impl Fn(),
    ) -> Result<Response> {
        loop {
            let until = end.unwrap_or(Instant::now() + RESEND_TIME);
            let deadline = until.min(Instant::now() + self.timeout);
            transport.http = lock(&self.session()?.http).0.clone();
            *is_in_doubt = true;
            let response = self.send_now(&transport, request, deadline).await;
            *is_in_doubt = response.as_ref().is_err_and(|it| end.is_some() || it.may_be_applied());
            match response {
                Err(error) if end.is_none() && error.is_outage() && !error.may_be_applied() => {
                    // The token may be replaced during a long outage.
                    transport.token.clone_from(&lock(&self.token));
                }
                Err(error) if error.is_retryable() && Instant::now() + RESEND_PAUSE < until => {
                    end = Some(until)
                }
                result => return result,
            }
            on_retry();
            sleep(RESEND_PAUSE).await;
        }
    }

    async fn send(
        &self,
        transport: &Transport,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left < LEFT_MIN.min(self.timeout / 5) {
            return Err(Error::unsent());
        }
        let response = self.send_now(transport, request, deadline).await;
        if request.asks_for_decision {
            let made_at = deadline - self.timeout;
            lock(&self.outage).record(response.as_ref().err(), made_at, Instant::now());
        }
        response
    }

    /// Sends a request with failover. A timeout replaces the pools that are older than the request, because a firewall
    /// may have dropped all their idle connections.
    async fn send_now(
        &self,
        transport: &Transport,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response> {
        let sent_at = Instant::now();
        let response = self.nodes.send(transport, request, deadline).await;
        if response.is_err() && Instant::now() >= deadline {
            for session in lock(&self.sessions).iter() {
                let mut http = lock(&session.http);
                if http.1 <= sent_at {
                    *http = ((self.new_http)()?, Instant::now());
                }
            }
        }
        response
    }

    /// During a known outage, returns the outage's error, and probes for recovery in the background by sending `check`
    /// with a cost of 0, which counts nothing and needs no other permissions.
    pub(crate) fn check_outage(self: &Arc<Self>, check: &Check<'_>) -> Result<()> {
        let mut outage = lock(&self.outage);
        let now = Instant::now();
        let Some(error) = outage.current_error(now).map(Error::to_unsent) else { return Ok(()) };
        let deadline = now + self.timeout;
        if outage.begin_probe(now, deadline) {
            drop(outage);
            let calls = Arc::clone(self);
            let transport = self.transport(&*self.session()?, self.timeout);
            let request = self.api.batch(Kind::Checks, &[json(&check.clone().cost(0))], &[]);
            tokio::spawn(async move {
                // `send` records the result in `outage`.
                let _ = calls.send(&transport, &request, deadline).await;
                lock(&calls.outage).end_probe(now);
            });
        }
        Err(error)
    }
}
