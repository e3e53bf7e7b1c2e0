//! One call, with as many attempts at the nodes as its deadline allows.
//!
//! Any node accepts any request. If a node is unreachable, breaks off or is too slow, the call asks
//! the next node at once, with the same bytes and the same `Idempotency-Key`, so that the cluster
//! counts it once. The key also makes it safe to ask a second node while the first is merely slow.
//! The first answer wins.
//!
//! An answer with a status below 500 is the call's answer. The exception is the 429 of a token that
//! exceeds this node's rate limit: another node may still accept it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::answer::Answer;
use crate::batch::Queue;
use crate::circuit::Node;
use crate::error::{Error, ErrorKind, Result, reason};
use crate::hedging::Hedging;
use crate::plan::{Next, Plan};
use crate::request::Request;
use crate::transport::{Transport, is_foreign};

/// The most requests that one client has in flight. Further calls wait in the client.
const REQUESTS_MAX: usize = 64;
/// 5xx after which another node may succeed, besides 503. 507 and the like concern the whole cluster.
const ELSEWHERE_STATUSES: [u16; 3] = [500, 502, 504];
/// Codes of a 5xx that refuse the `Idempotency-Key` and not the request, which was not carried out.
/// The cluster stores no more keys, or a rolling upgrade has not finished.
const KEY_CODES: [&str; 2] = ["idempotency_keys_full", "not_yet_supported"];
/// A 429 with this code is not a refused check: the token exceeds this node's rate limit, and
/// nothing was changed. Each node has its own limit, which admits requests again within a second.
const TOO_OFTEN_CODE: &str = "token_rate_limited";

/// Codes of 429 and 5xx that guarantee that nothing was changed. After other 5xx this is unknown.
const UNCHANGED_CODES: [&str; 10] = [
    "no_leader",
    "overloaded",
    "not_recorded",
    "not_yet_supported",
    "insufficient_storage",
    "idempotency_keys_full",
    "object_full",
    "objects_full",
    "reservations_full",
    TOO_OFTEN_CODE,
];

/// The validated settings of a client.
#[derive(Debug)]
pub(crate) struct Settings {
    /// Without a trailing slash.
    pub(crate) endpoints: Vec<String>,
    pub(crate) token: Option<String>,
    pub(crate) timeout: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) unreachable_timeout: Duration,
    /// How much longer than `timeout` the cluster remembers the keys that this client generates.
    pub(crate) key_margin: Duration,
}

/// Why an attempt failed, and what the call may do next.
struct Failure {
    error: Error,
    next: Next,
}

/// The calls of one client.
pub(crate) struct Calls {
    transport: Transport,
    timeout: Duration,
    attempt_timeout: Duration,
    unreachable_timeout: Duration,
    nodes: Vec<Node>,
    /// The round-robin counter. It selects the node that the next call asks first.
    turn: AtomicUsize,
    /// One permit for each request that may be in flight.
    slots: Arc<Semaphore>,
    hedging: Hedging,
    queues: [Queue; 2],
    /// The process that made the client.
    process_id: u32,
}

impl Calls {
    pub(crate) fn new(settings: Settings, http: reqwest::Client, turn: usize) -> Self {
        let timeout = settings.timeout;
        Self {
            transport: Transport::new(http, settings.token, timeout + settings.key_margin),
            timeout,
            attempt_timeout: settings.attempt_timeout,
            unreachable_timeout: settings.unreachable_timeout,
            nodes: settings.endpoints.into_iter().map(Node::new).collect(),
            turn: AtomicUsize::new(turn),
            slots: Arc::new(Semaphore::new(REQUESTS_MAX)),
            hedging: Hedging::new(),
            queues: [Queue::checks(), Queue::entries()],
            process_id: std::process::id(),
        }
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The URLs of the nodes.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().map(|node| node.endpoint.as_str())
    }

    /// Makes a call. If `REQUESTS_MAX` requests are in flight, the call waits. Queued checks and
    /// entries are sent together.
    ///
    /// # Errors
    /// [`ErrorKind::NoAnswer`], [`ErrorKind::Server`] and [`ErrorKind::Protocol`]; [`ErrorKind::Request`]
    /// if the token exceeds the rate limit of every node; [`ErrorKind::Argument`] after a fork.
    pub(crate) async fn call(self: &Arc<Self>, request: &Request) -> Result<Answer> {
        self.check_process()?;
        let deadline = Instant::now() + self.timeout;
        if let Ok(_slot) = self.slots.try_acquire() {
            return self.ask(request, deadline).await;
        }
        if let Some(queue) = self.queues.iter().position(|queue| queue.takes(request)) {
            return self.wait_in(queue, request, deadline).await;
        }
        let slot = timeout_at(self.latest_start(deadline), self.slots.acquire()).await;
        let slot = slot.map_err(|_| self.unsent(deadline))?;
        let _slot = slot.expect("the semaphore is never closed");
        self.ask(request, deadline).await
    }

    /// Asks one node, without retries.
    ///
    /// # Errors
    /// As [`Calls::call`].
    pub(crate) async fn call_node(&self, index: usize, request: &Request) -> Result<Answer> {
        self.check_process()?;
        let deadline = Instant::now() + self.timeout;
        let answer = self.attempt(&self.nodes[index], request, deadline).await;
        answer.map_err(|failure| failure.error)
    }

    fn check_process(&self) -> Result<()> {
        if std::process::id() == self.process_id {
            return Ok(());
        }
        // The parent has the same connections: one process could read the other's answers.
        Err(Error::argument(
            "this client was made before the process forked: make a new one after the fork",
        ))
    }

    /// Waits in a queue until the call is answered. The first call with a slot sends a batch of the
    /// queue, in a separate task: the others get their answers even if its caller drops it.
    async fn wait_in(
        self: &Arc<Self>,
        queue: usize,
        request: &Request,
        deadline: Instant,
    ) -> Result<Answer> {
        let mut place = self.queues[queue].push(request.clone(), deadline);
        let answer = async {
            // While the queue is not empty, this call may still be in it.
            while !self.queues[queue].is_empty() {
                tokio::select! {
                    biased;
                    answer = place.answer() => return answer,
                    slot = Arc::clone(&self.slots).acquire_owned() => {
                        let batch = self.queues[queue].take(self);
                        let calls = Arc::clone(self);
                        tokio::spawn(async move {
                            let _slot = slot;
                            calls.queues[queue].send(batch, &calls).await;
                        });
                    }
                }
            }
            place.answer().await
        };
        let answer = timeout_at(deadline, answer).await;
        // The call may have been sent.
        answer.unwrap_or_else(|_| Err(self.unsent(deadline).with_unknown_outcome(true)))
    }

    /// Asks one node after the other until one answers. While one is slow, asks a second one too.
    pub(crate) async fn ask(&self, request: &Request, deadline: Instant) -> Result<Answer> {
        let count = self.nodes.len();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % count;
        let in_turn = (0..count).map(|index| &self.nodes[(turn + index) % count]);
        // Without a key, two nodes might carry the request out twice.
        let hedge_after = request.key.as_ref().map(|_| self.hedging.after());
        let now = Instant::now();
        let mut plan = Plan::new(in_turn, now, deadline, self.unreachable_timeout, hedge_after);
        let mut attempts = FuturesUnordered::new();
        let mut attempt_count = 0;
        let (mut last, mut said, mut is_unknown) = (None::<Error>, BTreeMap::new(), false);
        loop {
            let next = plan.next().filter(|_| Instant::now() < deadline);
            if next.is_none() && attempts.is_empty() {
                let error = last.unwrap_or_else(|| self.unsent(deadline));
                let said = said.into_values().collect();
                let error = error.with_unknown_outcome(is_unknown);
                return Err(error.with_attempts(said, request.key.clone()));
            }
            let (ask_at, index) = next.unwrap_or((deadline, 0));
            tokio::select! {
                biased;
                Some((index, node, answer)) = attempts.next() => {
                    let Failure { error, mut next } = match answer {
                        Ok(answer) => {
                            plan.answered(index, Instant::now());
                            return Ok(answer);
                        }
                        Err(failure) => failure,
                    };
                    let is_about_key = error.code().is_some_and(|code| KEY_CODES.contains(&code));
                    if is_about_key && request.has_own_key && attempt_count == 1 {
                        return self.ask_without_key(node, request, deadline).await;
                    }
                    is_unknown |= error.may_be_carried_out();
                    if request.is_once && is_unknown {
                        next = Next::Final;
                    }
                    plan.failed(index, next, Instant::now());
                    said.insert(&node.endpoint, error.to_string());
                    last = Some(error);
                }
                () = wait_until(ask_at), if next.is_some() => {
                    if !attempts.is_empty() && !self.hedging.take() {
                        plan.hedge_after = None;
                        continue;
                    }
                    let node = plan.ask(index, Instant::now());
                    attempt_count += 1;
                    attempts.push(async move {
                        (index, node, self.attempt(node, request, deadline).await)
                    });
                }
            }
        }
    }

    /// One attempt without a key, which is better than failing the call. No earlier attempt was
    /// carried out. This one is not retried, because the cluster might count the call twice.
    async fn ask_without_key(
        &self,
        node: &Node,
        request: &Request,
        deadline: Instant,
    ) -> Result<Answer> {
        let bare = Request { key: None, has_own_key: false, ..request.clone() };
        self.attempt(node, &bare, deadline).await.map_err(|failure| failure.error)
    }

    async fn attempt(
        &self,
        node: &Node,
        request: &Request,
        deadline: Instant,
    ) -> std::result::Result<Answer, Failure> {
        let began = Instant::now();
        let left = deadline.saturating_duration_since(began).max(Duration::from_millis(1));
        let is_alone = self.nodes.len() == 1;
        let limit = if is_alone { left } else { left.min(self.attempt_timeout) };
        node.circuit().begin(began, limit);
        let failure = match timeout(limit, self.transport.send(&node.endpoint, request)).await {
            Ok(Ok(answer)) => {
                node.circuit().succeed();
                let failure = is_refusal(&answer).then(|| refusal(node, &answer));
                let is_outage = failure.as_ref().is_some_and(|failure| failure.error.is_outage());
                self.hedging.answered(request, began.elapsed(), is_outage);
                return failure.map_or(Ok(answer), Err);
            }
            Ok(Err(error)) if is_foreign(&error) => {
                let why = reason(&error);
                let message =
                    format!("no node that this client trusts answers at {}: {why}", node.endpoint);
                let error = Error::new(ErrorKind::Protocol, message).with_source(error);
                Failure { error, next: Next::Elsewhere }
            }
            Ok(Err(error)) => {
                let is_sent = !error.is_connect();
                let next = if is_sent { Next::Broken } else { Next::Unreachable };
                let lost = no_answer(node, &reason(&error)).with_unknown_outcome(is_sent);
                Failure { error: lost.with_source(error), next }
            }
            Err(late) => {
                let why = format!("no answer within {} ms", limit.as_millis());
                let lost = no_answer(node, &why).with_unknown_outcome(true);
                Failure { error: lost.with_source(late), next: Next::Broken }
            }
        };
        node.circuit().fail(began, Instant::now());
        Err(failure)
    }

    /// Until when a call may wait in the client. The last quarter of its time is for the nodes: a call
    /// that is sent too late for an answer would look like an outage.
    pub(crate) fn latest_start(&self, deadline: Instant) -> Instant {
        deadline - self.timeout / 4
    }

    /// The error of a call that has waited too long. This is no outage if the nodes answer other calls:
    /// whoever makes enough calls would get past every limit.
    pub(crate) fn unsent(&self, deadline: Instant) -> Error {
        match self.hedging.has_answer_since(deadline - self.timeout) {
            true => Error::new(
                ErrorKind::TooManyCalls,
                format!(
                    "this program makes more calls at once than it can send within {} ms",
                    self.timeout.as_millis()
                ),
            ),
            false => self.late(),
        }
    }

    fn late(&self) -> Error {
        let timeout_ms = self.timeout.as_millis();
        Error::new(
            ErrorKind::NoAnswer,
            format!("no tallykeep node answered within {timeout_ms} ms"),
        )
    }
}

/// Sleeps until `moment`. Returns at once if it has passed, because a timer takes at least a millisecond.
async fn wait_until(moment: Instant) {
    if moment > Instant::now() {
        sleep_until(moment).await;
    }
}

fn no_answer(node: &Node, why: &str) -> Error {
    let message = format!("tallykeep at {} cannot be reached: {why}", node.endpoint);
    Error::new(ErrorKind::NoAnswer, message)
}

/// Whether an answer is a failed attempt: a 5xx, or a 429 of [`TOO_OFTEN_CODE`].
fn is_refusal(answer: &Answer) -> bool {
    match answer.status {
        429 => answer.problem().1.is_some_and(|code| code == TOO_OFTEN_CODE),
        status => status >= 500,
    }
}

/// What a 5xx, or a 429 of [`TOO_OFTEN_CODE`], means for the call.
fn refusal(node: &Node, answer: &Answer) -> Failure {
    let status = answer.status;
    let (detail, code) = answer.problem();
    let mut message = format!("tallykeep at {} answered {status}: {detail}", node.endpoint);
    if let Some(id) = &answer.request_id {
        // The node logs each 5xx with this id.
        message.push_str(&format!(" (request {id})"));
    }
    let is_elsewhere = ELSEWHERE_STATUSES.contains(&status);
    let is_later = matches!(status, 429 | 503);
    let is_unknown = !code.as_deref().is_some_and(|code| UNCHANGED_CODES.contains(&code));
    let error = Error::of_answer(message, status, code)
        .with_retryable(is_later || is_elsewhere)
        .with_unknown_outcome(is_unknown);
    let next = match status {
        _ if is_later => Next::Later(answer.retry_after.unwrap_or_default()),
        _ if is_elsewhere => Next::Elsewhere,
        _ => Next::Final,
    };
    Failure { error, next }
}
