//! Asks one node after the other, until one answers or the deadline has passed.
//!
//! All attempts have the same bytes and the same `Idempotency-Key`. So the cluster carries the request
//! out once, and it is safe to ask a further node while one is merely slow.

use std::sync::Mutex;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::answer::Answer;
use crate::error::{Error, ErrorKind, Result};
use crate::lock;
use crate::request::{Hedge, Request};
use crate::transport::{Failure, Retry, Transport};

/// How long [`Hedge::Soon`] waits for a node.
const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// The pause before a request asks a failed node again. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a node is asked last after it has failed, or was overtaken.
const AVOID_TIME: Duration = Duration::from_secs(5);

/// The nodes of a cluster, and what the client knows of them.
pub(crate) struct Nodes {
    /// Their URLs, without a trailing slash.
    pub(crate) endpoints: Vec<String>,
    /// How long [`Hedge::Late`] waits for a node.
    late_hedge_delay: Duration,
    /// Whether all requests continue while no node accepts a connection.
    wait_for_ready: bool,
    ranking: Mutex<Ranking>,
}

struct Ranking {
    /// The leader, or the next node to try for it.
    first: usize,
    avoided_until: Vec<Instant>,
}

/// A node, as one request sees it.
struct Candidate {
    node: usize,
    state: State,
    pause: Duration,
    error: Option<Error>,
    is_unreachable: bool,
}

#[derive(Clone, Copy)]
enum State {
    ReadyAt(Instant),
    AskedAt(Instant),
    GivenUp,
}

impl Nodes {
    pub(crate) fn new(
        endpoints: Vec<String>,
        late_hedge_delay: Duration,
        wait_for_ready: bool,
    ) -> Self {
        let ranking = Ranking { first: 0, avoided_until: vec![Instant::now(); endpoints.len()] };
        Self { endpoints, late_hedge_delay, wait_for_ready, ranking: Mutex::new(ranking) }
    }

    /// Returns the first answer that is not a [`Failure`].
    pub(crate) async fn ask(
        &self,
        transport: &Transport,
        request: &Request,
        deadline: Instant,
    ) -> Result<Answer> {
        let (first, mut candidates) = self.candidates();
        let mut attempts = FuturesUnordered::new();
        let (mut hedge_at, mut last_error, mut is_unknown) = (Instant::now(), None, false);
        while Instant::now() < deadline {
            let next = next(&candidates).map(|(at, place)| (at.max(hedge_at), place));
            let next = next.filter(|(at, _)| *at < deadline);
            let now = Instant::now();
            if let Some((_, place)) = next.filter(|(at, _)| *at <= now) {
                candidates[place].state = State::AskedAt(now);
                let endpoint = &self.endpoints[candidates[place].node];
                attempts.push(async move { (place, transport.send(endpoint, request).await) });
                hedge_at = match request.hedge {
                    Hedge::Soon => now + HEDGE_DELAY,
                    Hedge::Late => now + self.late_hedge_delay,
                    Hedge::Never => deadline,
                };
                continue;
            }
            let (place, Failure { error, retry }) = match (next, attempts.is_empty()) {
                (None, true) => break,
                (Some((at, _)), true) => {
                    tokio::time::sleep_until(at).await;
                    continue;
                }
                _ => match timeout_at(next.map_or(deadline, |(at, _)| at), attempts.next()).await {
                    Ok(Some((place, Ok(answer)))) => {
                        self.rank(first, &candidates, place, answer.is_from_leader);
                        return Ok(answer);
                    }
                    Ok(Some((place, Err(failure)))) => (place, failure),
                    Ok(None) | Err(_) => continue,
                },
            };
            hedge_at = Instant::now();
            is_unknown |= error.may_be_carried_out();
            self.avoid(candidates[place].node);
            candidates[place].fail(error.clone(), retry);
            last_error = Some(error);
            let waits = self.wait_for_ready || request.wait_for_ready;
            if retry == Retry::Nowhere
                || (is_unknown && request.hedge == Hedge::Never)
                || (!waits && candidates.iter().all(|one| one.is_unreachable))
            {
                break;
            }
        }
        Err(self.give_up(candidates, last_error, request).with_unknown_outcome(is_unknown))
    }

    /// Asks one node, once.
    pub(crate) async fn ask_one(
        &self,
        node: usize,
        transport: &Transport,
        request: &Request,
        deadline: Instant,
    ) -> Result<Answer> {
        let began = Instant::now();
        match timeout_at(deadline, transport.send(&self.endpoints[node], request)).await {
            Ok(answer) => answer.map_err(|failure| failure.error),
            Err(_) => Err(self.silent(node, began)),
        }
    }

    /// [`Ranking::first`], and the nodes in the order in which they are asked.
    fn candidates(&self) -> (usize, Vec<Candidate>) {
        let (ranking, now, count) = (lock(&self.ranking), Instant::now(), self.endpoints.len());
        let candidate = |offset| Candidate {
            node: (ranking.first + offset) % count,
            state: State::ReadyAt(now),
            pause: PAUSE_MIN,
            error: None,
            is_unreachable: false,
        };
        let mut candidates: Vec<_> = (0..count).map(candidate).collect();
        candidates.sort_by_key(|one| now < ranking.avoided_until[one.node]);
        (ranking.first, candidates)
    }

    /// Learns from an answer. `first` was [`Ranking::first`] when the request began.
    fn rank(&self, first: usize, candidates: &[Candidate], winner: usize, is_leader: bool) {
        let winner = &candidates[winner];
        for other in candidates {
            if other.asked_at().is_some_and(|at| Some(at) < winner.asked_at()) {
                self.avoid(other.node);
            }
        }
        let mut ranking = lock(&self.ranking);
        ranking.avoided_until[winner.node] = Instant::now();
        if is_leader {
            ranking.first = winner.node;
        } else if ranking.first == first {
            // Otherwise another request has moved on meanwhile, and may have found the leader.
            ranking.first = (winner.node + 1) % self.endpoints.len();
        }
    }

    fn avoid(&self, node: usize) {
        lock(&self.ranking).avoided_until[node] = Instant::now() + AVOID_TIME;
    }

    /// The error of a request, with what each node has said.
    fn give_up(&self, all: Vec<Candidate>, mut last: Option<Error>, request: &Request) -> Error {
        let (mut said, mut is_unknown) = (Vec::new(), false);
        for mut one in all {
            if let Some(asked_at) = one.asked_at() {
                is_unknown = true;
                let error = one.error.get_or_insert_with(|| self.silent(one.node, asked_at));
                // A node that was cut off by the deadline may be tallykeep, whatever the others are.
                last.take_if(|last| !last.is_outage());
                last.get_or_insert_with(|| error.clone());
            }
            said.extend(one.error.map(|error| error.to_string()));
        }
        let error = last.unwrap_or_else(Error::unsent);
        error.with_unknown_outcome(is_unknown).with_attempts(said, request.key.clone())
    }

    fn silent(&self, node: usize, asked_at: Instant) -> Error {
        let (endpoint, waited_ms) = (&self.endpoints[node], asked_at.elapsed().as_millis());
        let message = format!("tallykeep at {endpoint} sent no answer within {waited_ms} ms");
        Error::new(ErrorKind::NoAnswer, message).with_unknown_outcome(true)
    }
}

impl Candidate {
    fn asked_at(&self) -> Option<Instant> {
        match self.state {
            State::AskedAt(at) => Some(at),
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

/// When the next candidate may be asked, and its place.
fn next(candidates: &[Candidate]) -> Option<(Instant, usize)> {
    let ready = |(place, one): (usize, &Candidate)| match one.state {
        State::ReadyAt(at) => Some((at, place)),
        State::AskedAt(_) | State::GivenUp => None,
    };
    candidates.iter().enumerate().filter_map(ready).min()
}
