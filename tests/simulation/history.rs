//! The requests of clients, with their times and answers.

use std::fmt;
use std::time::Duration;

use tallykeep_machine::Decision;

/// A request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ask {
    /// A check that is always admitted: its `remaining` shows its position among all of `key`.
    Count { key: u64 },
    /// A check against a small limit that is never reset.
    Limited { key: u64 },
    /// A check against a small limit with a long window.
    Contended { key: u64 },
    /// Resets such a limiter.
    Reset { key: u64 },
    /// Gives back requests of such a limiter.
    Refund { key: u64 },
    /// A reservation of a few requests.
    Reserve { key: u64 },
    /// Sets the real cost of a reservation, perhaps again.
    Commit { id: [u8; 16] },
    /// An audit entry with its own number.
    Log { number: u64 },
    /// Reads the count of `key`.
    ReadCount { key: u64 },
    /// Reads whether an entry exists that was acknowledged before.
    ReadLog { number: u64 },
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    Decided(Decision),
    Reset,
    /// The number of requests that were given back.
    Refunded(u64),
    Reserved([u8; 16]),
    Committed,
    Logged,
    Count(u64),
    Found(bool),
    /// The node reported that nothing was changed.
    Unchanged(&'static str),
    /// It may have been carried out or not, or still may be.
    Unknown,
}

/// A request and its answer. `asked_at` and `told_at` are positions in the order of all such events, which show that
/// one request ended before another began.
#[derive(Clone)]
pub struct Call {
    pub client: u64,
    pub node: u64,
    pub ask: Ask,
    pub asked: Duration,
    pub asked_at: u64,
    pub told: Told,
    /// `None` as long as the request is not known to have ended.
    pub told_at: Option<u64>,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, node, ask, asked, asked_at, told, told_at } = self;
        let told_at = told_at.map_or_else(String::new, |at| format!(", told as event {at}"));
        write!(
            f,
            "client {client} at node {node} after {} ms: {ask:?} (event {asked_at}{told_at}) came to \
             {told:?}",
            asked.as_millis()
        )
    }
}

/// All requests, in the order in which they were asked.
#[derive(Default)]
pub struct History {
    pub calls: Vec<Call>,
    events: u64,
    logged: Vec<u64>,
    reserved: Vec<[u8; 16]>,
}

impl History {
    fn event(&mut self) -> u64 {
        self.events += 1;
        self.events
    }

    /// Records the start of a request. Returns its position.
    pub fn ask(&mut self, client: u64, node: u64, ask: Ask, asked: Duration) -> usize {
        let asked_at = self.event();
        let told = Told::Unknown;
        self.calls.push(Call { client, node, ask, asked, asked_at, told, told_at: None });
        self.calls.len() - 1
    }

    /// Records the outcome of a request.
    pub fn tell(&mut self, position: usize, told: Told) {
        let event = self.event();
        let call = &mut self.calls[position];
        // A request with an unknown outcome may still be running.
        call.told_at = (told != Told::Unknown).then_some(event);
        call.told = told;
        if let Told::Reserved(id) = call.told {
            self.reserved.push(id);
        }
        if let (Ask::Log { number }, Told::Logged) = (&call.ask, &call.told) {
            self.logged.push(*number);
        }
    }

    /// A number for the next entry.
    pub fn next_number(&self) -> u64 {
        self.calls.len() as u64
    }

    /// The reservations.
    pub fn reserved(&self) -> &[[u8; 16]] {
        &self.reserved
    }

    /// The acknowledged entries.
    pub fn logged(&self) -> &[u64] {
        &self.logged
    }
}
