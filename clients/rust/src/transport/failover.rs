//! Tries one node after another, until one responds or the deadline passes.
//!
//! All attempts have the same body and the same `Idempotency-Key`. So the cluster executes the request once, and it is
//! safe to try another node while one is merely slow.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::builder::parse_endpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::lock;
use crate::transport::node::{Failure, Retry, Transport};
use crate::transport::request::{Hedge, Request};
use crate::transport::response::Response;

/// How long [`Hedge::Soon`] waits for a node.
const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// The most that a distant cluster adds to [`HEDGE_DELAY`]. A hedged attempt that loses also loses its connection.
const DISTANCE_MAX: Duration = Duration::from_millis(800);
/// The initial backoff before a request retries a failed node. It doubles with each retry.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a node is tried last after it has failed, or after a later attempt at another node finished first.
const AVOID_TIME: Duration = Duration::from_secs(5);
/// Maximum number of members that are read from a response.
const MEMBERS_MAX: usize = 16;

/// The nodes of a cluster, and the order in which the client tries them.
pub(crate) struct Nodes {
    /// The configured URLs, without a trailing slash.
    pub(crate) endpoints: Vec<String>,
    /// How long [`Hedge::Late`] waits for a node.
    late_hedge_delay: Duration,
    /// Whether all requests continue while no node accepts a connection.
    wait_for_ready: bool,
    ranking: Mutex<Ranking>,
    /// How long the last successful attempt with [`Hedge::Soon`] took.
    latency: Mutex<Duration>,
}

struct Ranking {
    /// The leader, or the next node to try for it.
    first: usize,
    /// The configured nodes, followed by the other members.
    nodes: Vec<Arc<Node>>,
    /// The most recent value of the header `Tallykeep-Members`: the URLs of all nodes, separated by commas.
    members: String,
    /// The URLs in the most recent header `Tallykeep-Standbys`.
    standbys: Vec<String>,
}

impl Ranking {
    fn is_standby(&self, position: usize) -> bool {
        self.standbys.contains(&self.nodes[position].endpoint)
    }
}

struct Node {
    endpoint: String,
    /// The node is tried last until this time. `None` unless it has failed since its last response.
    avoided_until: Mutex<Option<Instant>>,
}

impl Node {
    fn new(endpoint: String) -> Arc<Self> {
        Arc::new(Self { endpoint, avoided_until: Mutex::default() })
    }

    fn avoid(&self) {
        *lock(&self.avoided_until) = Some(Instant::now() + AVOID_TIME);
    }
}

/// The state of one request's attempts at one node.
struct Candidate {
    node: Arc<Node>,
    /// The node's index in [`Ranking::nodes`] when the request started.
    position: usize,
    /// False for a standby that has become the first node by responding as the leader.
    is_standby: bool,
    state: State,
    pause: Duration,
    error: Option<Error>,
    is_unreachable: bool,
}

#[derive(Clone, Copy)]
enum State {
    ReadyAt(Instant),
    SentAt(Instant),
    GivenUp,
}

impl Nodes {
    pub(crate) fn new(
        endpoints: Vec<String>,
        late_hedge_delay: Duration,
        wait_for_ready: bool,
    ) -> Self {
        let nodes = endpoints.iter().cloned().map(Node::new).collect();
        let ranking = Ranking { first: 0, nodes, members: String::new(), standbys: Vec::new() };
        Self {
            endpoints,
            late_hedge_delay,
            wait_for_ready,
            ranking: Mutex::new(ranking),
            latency: Mutex::default(),
        }
    }

    /// Sends a request with failover and hedging, and returns the first response that is not a [`Failure`].
    pub(crate) async fn send(
        &self,
        transport: &Transport,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response> {
        let (first, mut candidates) = self.candidates();
        let mut attempts = FuturesUnordered::new();
        let mut hedge_at = Instant::now();
        let mut last_error = None;
        let mut is_unknown = false;
        while Instant::now() < deadline {
            let next = next_ready(&candidates).map(|(at, index)| (at.max(hedge_at), index));
            let next = next.filter(|(at, _)| *at < deadline);
            let now = Instant::now();
            if let Some((_, index)) = next.filter(|(at, _)| *at <= now) {
                candidates[index].state = State::SentAt(now);
                let node = Arc::clone(&candidates[index].node);
                attempts
                    .push(async move { (index, transport.send(&node.endpoint, request).await) });
                hedge_at = now + self.hedge_delay(request, &candidates, index, deadline - now);
                continue;
            }
            let (index, Failure { error, retry }) = match (next, attempts.is_empty()) {
                (None, true) => break,
                (Some((at, _)), true) => {
                    tokio::time::sleep_until(at).await;
                    continue;
                }
                _ => match timeout_at(next.map_or(deadline, |(at, _)| at), attempts.next()).await {
                    Ok(Some((index, Ok(response)))) => {
                        if request.hedge == Hedge::Soon
                            && let Some(sent_at) = candidates[index].sent_at()
                        {
                            *lock(&self.latency) = sent_at.elapsed();
                        }
                        self.learn_members(&candidates[index].node, &response);
                        self.update_ranking(first, &candidates, index, &response);
                        return Ok(response);
                    }
                    Ok(Some((index, Err(failure)))) => (index, failure),
                    Ok(None) | Err(_) => continue,
                },
            };
            hedge_at = Instant::now();
            is_unknown |= error.may_be_applied();
            candidates[index].node.avoid();
            candidates[index].fail(error.clone(), retry);
            // An unusable address that the cluster has announced is not an error in the caller's configuration.
            if retry != Retry::Elsewhere || candidates[index].position < self.endpoints.len() {
                last_error = Some(error);
            }
            let waits = self.wait_for_ready || request.wait_for_ready;
            if retry == Retry::Nowhere
                || (is_unknown && request.hedge == Hedge::Never)
                || (!waits && candidates.iter().all(|one| one.is_unreachable))
            {
                break;
            }
        }
        Err(final_error(candidates, last_error, request).with_unknown_outcome(is_unknown))
    }

    /// Returns how long the attempt that has just started at the candidate `index` delays the next one. `left` is the
    /// time until the deadline.
    fn hedge_delay(
        &self,
        request: &Request,
        candidates: &[Candidate],
        index: usize,
        left: Duration,
    ) -> Duration {
        let current = &candidates[index];
        let is_untried = |one: &&Candidate| one.sent_at().is_none() && one.error.is_none();
        let untried = candidates.iter().filter(is_untried).count();
        let delay = match request.hedge {
            Hedge::Never => return left,
            // A slow or frozen standby must not delay the retries at the voters.
            _ if current.is_standby => return Duration::ZERO,
            Hedge::Soon => HEDGE_DELAY + (*lock(&self.latency) * 2).min(DISTANCE_MAX).min(left / 4),
            Hedge::Late if request.wait.is_zero() => self.late_hedge_delay,
            // A long poll does not rely on a node that has failed. Otherwise, polls would alternate between two silent
            // nodes.
            Hedge::Late if untried > 0 && lock(&current.node.avoided_until).is_some() => {
                return HEDGE_DELAY;
            }
            Hedge::Late => return left,
        };
        // A whole site may be silent, so after the first hedged attempt, the remaining nodes share the remaining time,
        // and the last one is still reached.
        let is_hedged = candidates.iter().filter_map(Candidate::sent_at).count() > 1;
        if is_hedged { delay.min(left / (untried as u32 + 1)) } else { delay }
    }

    /// Sends a request to one node, without retries.
    pub(crate) async fn send_to(
        &self,
        node: usize,
        transport: &Transport,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response> {
        let began = Instant::now();
        match timeout_at(deadline, transport.send(&self.endpoints[node], request)).await {
            Ok(response) => response.map_err(|failure| failure.error),
            Err(_) => Err(timeout_error(&self.endpoints[node], began)),
        }
    }

    /// Returns [`Ranking::first`], and the nodes in the order in which they are tried.
    fn candidates(&self) -> (usize, Vec<Candidate>) {
        let ranking = lock(&self.ranking);
        let now = Instant::now();
        let candidate = |(position, node)| Candidate {
            node: Arc::clone(node),
            position,
            is_standby: position != ranking.first && ranking.is_standby(position),
            state: State::ReadyAt(now),
            pause: PAUSE_MIN,
            error: None,
            is_unreachable: false,
        };
        let mut candidates: Vec<_> = ranking.nodes.iter().enumerate().map(candidate).collect();
        candidates.rotate_left(ranking.first % ranking.nodes.len());
        candidates
            .sort_by_cached_key(|one| (one.is_standby, Some(now) < *lock(&one.node.avoided_until)));
        (ranking.first, candidates)
    }

    /// Updates the ranking after the candidate `winner` responded. `first` is the value of [`Ranking::first`] when the
    /// request started.
    fn update_ranking(
        &self,
        first: usize,
        candidates: &[Candidate],
        winner: usize,
        response: &Response,
    ) {
        let winner = &candidates[winner];
        for other in candidates {
            if other.sent_at().is_some_and(|at| Some(at) < winner.sent_at()) {
                other.node.avoid();
            }
        }
        let mut ranking = lock(&self.ranking);
        *lock(&winner.node.avoided_until) = None;
        // The winner's position may have changed, because its response may have replaced the members.
        let position = ranking.nodes.iter().position(|node| node.endpoint == winner.node.endpoint);
        let position = position.unwrap_or(0);
        // If `first` has changed, another request has moved on meanwhile, and may have found the leader.
        if response.header("tallykeep-leader") == Some("true") {
            ranking.first = position;
        } else if ranking.first == first {
            // The other members may be unreachable from here, so they are searched only if an endpoint has failed.
            let configured = &ranking.nodes[..self.endpoints.len()];
            let has_failed = configured.iter().any(|node| lock(&node.avoided_until).is_some());
            let count = if has_failed { ranking.nodes.len() } else { configured.len() };
            let mut successors = (1..=count).map(|offset| (position + offset) % count);
            ranking.first = successors.find(|next| !ranking.is_standby(*next)).unwrap_or(0);
        }
    }

    /// Replaces the nodes that are not configured with the members that a response from `source` lists.
    fn learn_members(&self, source: &Node, response: &Response) {
        let Some(members) = response.header("tallykeep-members") else { return };
        let standbys = response.header("tallykeep-standbys").map(parse_urls).unwrap_or_default();
        let mut ranking = lock(&self.ranking);
        ranking.standbys = standbys;
        if members == ranking.members {
            return;
        }
        members.clone_into(&mut ranking.members);
        ranking.nodes.truncate(self.endpoints.len());
        for url in parse_urls(members) {
            // A client never leaves TLS, even if a proxy terminates it.
            let has_same_scheme = url.split(':').next() == source.endpoint.split(':').next();
            if has_same_scheme && !self.endpoints.contains(&url) {
                ranking.nodes.push(Node::new(url));
            }
        }
    }
}

/// Returns the valid URLs in a comma-separated list.
fn parse_urls(header: &str) -> Vec<String> {
    header.split(',').take(MEMBERS_MAX).flat_map(parse_endpoint).collect()
}

/// Builds the final error of a failed request, including the last error of each node.
fn final_error(all: Vec<Candidate>, mut last: Option<Error>, request: &Request) -> Error {
    let mut errors = Vec::new();
    let mut is_unknown = false;
    for mut candidate in all {
        if let Some(asked_at) = candidate.sent_at() {
            is_unknown = true;
            // No hedged attempt overtakes a long poll, so the next one would go to the same silent node.
            if !request.wait.is_zero() {
                candidate.node.avoid();
            }
            let error = candidate
                .error
                .get_or_insert_with(|| timeout_error(&candidate.node.endpoint, asked_at));
            // A node that was cut off by the deadline may be tallykeep, whatever the others are.
            last.take_if(|last| !last.is_outage());
            last.get_or_insert_with(|| error.clone());
        }
        errors.extend(candidate.error.map(|error| error.to_string()));
    }
    let error = last.unwrap_or_else(Error::unsent);
    error.with_unknown_outcome(is_unknown).with_attempts(errors, request.key.as_deref())
}

fn timeout_error(endpoint: &str, sent_at: Instant) -> Error {
    let waited_ms = sent_at.elapsed().as_millis();
    let message = format!("tallykeep at {endpoint} sent no response within {waited_ms} ms");
    Error::new(ErrorKind::NoResponse, message).with_unknown_outcome(true)
}

impl Candidate {
    fn sent_at(&self) -> Option<Instant> {
        match self.state {
            State::SentAt(at) => Some(at),
            State::ReadyAt(_) | State::GivenUp => None,
        }
    }

    fn fail(&mut self, error: Error, retry: Retry) {
        // Half of the pause is random, so that many clients do not come back at once.
        let pause = self.pause.mul_f64(0.5 + fastrand::f64() / 2.0);
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        self.state = match retry {
            Retry::Unreachable => State::ReadyAt(Instant::now() + pause),
            Retry::After(wait) => State::ReadyAt(Instant::now() + wait.max(pause)),
            Retry::Elsewhere | Retry::Nowhere => State::GivenUp,
        };
        self.is_unreachable = matches!(retry, Retry::Unreachable | Retry::Elsewhere);
        self.error = Some(error);
    }
}

/// Returns the earliest time at which a candidate may be tried, and that candidate's index.
fn next_ready(candidates: &[Candidate]) -> Option<(Instant, usize)> {
    let ready = |(index, one): (usize, &Candidate)| match one.state {
        State::ReadyAt(at) => Some((at, index)),
        State::SentAt(_) | State::GivenUp => None,
    };
    candidates.iter().enumerate().filter_map(ready).min()
}
