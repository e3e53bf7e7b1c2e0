//! The history of client requests, with their times and responses.

use std::fmt;
use std::time::Duration;

use tallykeep_machine::Decision;

/// A request that a simulated client can send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Increments the counter `key`. A counter is a rate limiter whose limit is never reached. The `remaining` field of
    /// the response reveals the counter's new value.
    Count { key: u64 },
    /// A check against a small limit that is never reset.
    Limited { key: u64 },
    /// A check against a small limit that other clients concurrently reset and refund.
    Contended { key: u64 },
    /// Resets a `Contended` limiter.
    Reset { key: u64 },
    /// Lowers the count of a `Contended` limiter with a refund.
    Refund { key: u64 },
    /// Reserves a small cost on the limiter `key`.
    Reserve { key: u64 },
    /// Commits a reservation with its actual cost. Clients may commit the same reservation more than once.
    Commit { id: [u8; 16] },
    /// Logs an audit entry with a unique number.
    Log { number: u64 },
    /// Reads the count of `key`.
    ReadCount { key: u64 },
    /// Looks up an audit entry that was acknowledged earlier.
    ReadLog { number: u64 },
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    Decided(Decision),
    Reset,
    /// The amount that the refund subtracted from the limiter's count.
    Refunded(u64),
    Reserved([u8; 16]),
    Committed,
    Logged,
    Count(u64),
    Found(bool),
    /// The node reported that nothing was changed.
    Unchanged(&'static str),
    /// The request may or may not have been applied, or may still be applied later.
    Unknown,
}

/// A request and its response. `start_event` and `end_event` are logical timestamps from a counter that all calls
/// share.
#[derive(Clone)]
pub struct Call {
    pub client: u64,
    pub node: u64,
    pub request: Request,
    pub started: Duration,
    pub start_event: u64,
    pub response: Response,
    /// `None` if the request is still pending or its outcome is unknown.
    pub end_event: Option<u64>,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, node, request, started, start_event, response, end_event } = self;
        let end_event = end_event.map_or_else(String::new, |at| format!(", ended as event {at}"));
        write!(
            f,
            "client {client} at node {node} after {} ms: {request:?} (event {start_event}{end_event}) returned \
             {response:?}",
            started.as_millis()
        )
    }
}

/// All requests, in the order in which they were sent.
#[derive(Default)]
pub struct History {
    pub calls: Vec<Call>,
    events: u64,
    logged: Vec<u64>,
    reserved: Vec<[u8; 16]>,
}

impl History {
    fn next_event(&mut self) -> u64 {
        self.events += 1;
        self.events
    }

    /// Records the start of a request. Returns its index in `calls`.
    pub fn record_request(
        &mut self,
        client: u64,
        node: u64,
        request: Request,
        started: Duration,
    ) -> usize {
        let start_event = self.next_event();
        let response = Response::Unknown;
        self.calls.push(Call {
            client,
            node,
            request,
            started,
            start_event,
            response,
            end_event: None,
        });
        self.calls.len() - 1
    }

    /// Records the outcome of a request.
    pub fn record_response(&mut self, position: usize, response: Response) {
        let event = self.next_event();
        let call = &mut self.calls[position];
        // A request with an unknown outcome may still be applied later, so it gets no end event.
        call.end_event = (response != Response::Unknown).then_some(event);
        call.response = response;
        if let Response::Reserved(id) = call.response {
            self.reserved.push(id);
        }
        if let (Request::Log { number }, Response::Logged) = (&call.request, &call.response) {
            self.logged.push(*number);
        }
    }

    /// Returns a unique number for the next audit entry.
    pub fn next_number(&self) -> u64 {
        self.calls.len() as u64
    }

    /// Returns the ids of the acknowledged reservations.
    pub fn reserved(&self) -> &[[u8; 16]] {
        &self.reserved
    }

    /// Returns the unique number of each acknowledged audit entry.
    pub fn logged(&self) -> &[u64] {
        &self.logged
    }
}
