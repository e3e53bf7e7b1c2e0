//! Sends queued checks and entries together, in one request.
//!
//! Each call gets its own answer: the cluster answers a batch item by item, in the form of a single
//! request's answer.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::{BufMut, Bytes, BytesMut};
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::answer::Answer;
use crate::call::Calls;
use crate::error::{Error, ErrorKind, Result};
use crate::request::Request;

/// The most items in a batch. A node accepts no more.
const ITEMS_MAX: usize = 1_000;
/// The most bytes of the items in a batch. A larger item is sent alone. A node accepts bodies of 1 MiB.
const BYTES_MAX: usize = 512 * 1024;
/// With these statuses a node refuses the whole batch and changes nothing. The reason may be one item.
const REFUSED_STATUSES: [u16; 3] = [400, 413, 422];

/// A queue of calls to one endpoint.
pub(crate) struct Queue {
    /// The endpoint of a single call. Batches are sent to `/batch` below it.
    path: &'static str,
    /// The JSON member of a batch's body that holds the items.
    member: &'static str,
    waiting: Mutex<VecDeque<Waiting>>,
}

/// A queued call.
#[derive(Debug)]
pub(crate) struct Waiting {
    request: Request,
    deadline: Instant,
    answer: oneshot::Sender<Result<Answer>>,
}

impl Queue {
    /// The queue of `POST /check`.
    pub(crate) fn checks() -> Self {
        Self::new("/check", "checks")
    }

    /// The queue of `POST /log`.
    pub(crate) fn entries() -> Self {
        Self::new("/log", "entries")
    }

    fn new(path: &'static str, member: &'static str) -> Self {
        Self { path, member, waiting: Mutex::default() }
    }

    /// Whether a request may wait in this queue. A request with a caller's key is sent alone,
    /// because the key is valid only for it.
    pub(crate) fn takes(&self, request: &Request) -> bool {
        request.has_own_key && request.path == self.path
    }

    /// Adds a call.
    pub(crate) fn push(&self, request: Request, deadline: Instant) -> Place<'_> {
        let (answer, receiver) = oneshot::channel();
        self.waiting().push_back(Waiting { request, deadline, answer });
        Place { queue: self, receiver }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting().is_empty()
    }

    /// Removes the oldest calls, as many as fit into one batch. Those that have waited too long fail.
    pub(crate) fn take(&self, calls: &Calls) -> Vec<Waiting> {
        let now = Instant::now();
        let mut waiting = self.waiting();
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(first) = waiting.front() {
            let size = first.request.body.as_ref().map_or(0, Bytes::len);
            let is_full = batch.len() == ITEMS_MAX || bytes + size > BYTES_MAX;
            if is_full && !batch.is_empty() {
                break;
            }
            let first = waiting.pop_front().expect("there is a first one");
            if now > calls.latest_start(first.deadline) {
                // The caller may have dropped its call.
                let _ = first.answer.send(Err(calls.unsent(first.deadline)));
            } else if !first.answer.is_closed() {
                bytes += size;
                batch.push(first);
            }
        }
        batch
    }

    /// Sends a batch and hands each call its answer.
    pub(crate) async fn send(&self, batch: Vec<Waiting>, calls: &Calls) {
        let mut batches = vec![batch];
        while let Some(mut batch) = batches.pop().filter(|batch| !batch.is_empty()) {
            let request = match batch.as_slice() {
                [one] => one.request.clone(),
                several => self.request(several),
            };
            let deadline = batch.iter().map(|one| one.deadline).max().expect("there is a call");
            let answer = calls.ask(&request, deadline).await;
            let is_refused = |answer: &Answer| REFUSED_STATUSES.contains(&answer.status);
            if batch.len() > 1 && answer.as_ref().is_ok_and(is_refused) {
                // Split the batch until the refused item is alone, so that the others do not fail with it.
                let rest = batch.split_off(batch.len() / 2);
                batches.extend([rest, batch]);
                continue;
            }
            let answers = match (answer, batch.len()) {
                (Ok(answer), 1) => Ok(vec![answer]),
                (Ok(answer), count) => split(&answer, count),
                (Err(error), 1) => Err(error),
                (Err(error), _) => Err(error.without_key()),
            };
            let mut answers = answers.map(Vec::into_iter);
            for one in batch {
                let answer = match &mut answers {
                    Ok(answers) => Ok(answers.next().expect("there is an answer to each")),
                    Err(error) => Err(error.clone()),
                };
                // The caller may have dropped its call.
                let _ = one.answer.send(answer);
            }
        }
    }

    fn request(&self, batch: &[Waiting]) -> Request {
        let mut body = BytesMut::new();
        body.put_slice(format!("{{\"{}\":[", self.member).as_bytes());
        for (place, one) in batch.iter().enumerate() {
            if place > 0 {
                body.put_u8(b',');
            }
            body.put_slice(one.request.body.as_deref().unwrap_or_default());
        }
        body.put_slice(b"]}");
        Request::post([&self.path[1..], "batch"], body.freeze())
    }

    /// Each change of the queue is a single step, so a poisoned lock still guards a valid queue.
    fn waiting(&self) -> MutexGuard<'_, VecDeque<Waiting>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A caller's place in a queue. Dropping it cancels the wait.
pub(crate) struct Place<'a> {
    queue: &'a Queue,
    receiver: oneshot::Receiver<Result<Answer>>,
}

impl Place<'_> {
    /// Waits for the answer. It arrives only once.
    pub(crate) async fn answer(&mut self) -> Result<Answer> {
        (&mut self.receiver).await.unwrap_or_else(|_| {
            let message = "the Tokio runtime that sent the request has ended";
            Err(Error::new(ErrorKind::NoAnswer, message))
        })
    }
}

impl Drop for Place<'_> {
    /// Removes cancelled calls from the front of the queue, so that they do not pile up.
    fn drop(&mut self) {
        self.receiver.close();
        let mut waiting = self.queue.waiting();
        while waiting.front().is_some_and(|first| first.answer.is_closed()) {
            waiting.pop_front();
        }
    }
}

/// Splits the answer to a batch into the answers that its `count` calls would have got alone.
fn split(answer: &Answer, count: usize) -> Result<Vec<Answer>> {
    #[derive(Deserialize)]
    struct Status {
        status: u16,
    }
    let one = |result: &RawValue| {
        let body = answer.body.slice_ref(result.get().as_bytes());
        let status = serde_json::from_str::<Status>(result.get())
            .map_err(|error| answer.foreign("has a result without status").with_source(error))?
            .status;
        let request_id = answer.request_id.clone();
        Ok(Answer { status, body, stream: None, retry_after: None, request_id, existed: None })
    };
    answer.results(count)?.into_iter().map(one).collect()
}
