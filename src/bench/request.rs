//! Generates the bytes of HTTP requests.

use std::io::{self, Write};

use rand::RngExt;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;

use super::Args;
use super::keys::KeyGenerator;
use super::mix::Operation;

/// Length of the random text from which the details of generated audit entries are sliced. Repetitive text would
/// compress well and understate disk use. The text is long so that consecutive entries differ.
const TEXT_BYTES: usize = 1024 * 1024;
/// Minimum size of an entry's details: the length of `{"text":""}` in bytes.
pub(super) const DETAILS_BYTES_MIN: usize = 11;
/// The number of different types of entries.
const ENTRY_TYPES: u32 = 20;
/// The number of entries that each query requests.
const QUERY_ENTRIES: usize = 100;
/// The values of the `action` field in generated audit entries.
const ACTIONS: [&str; 4] = ["create", "read", "update", "delete"];

/// Generates the random requests of one run.
pub(super) struct RequestGenerator<'a> {
    args: &'a Args,
    /// Generates the identifiers of checks and the user ids of entries.
    keys: KeyGenerator,
    /// The prefix of every identifier. It needs no escapes in JSON.
    prefix: String,
    rng: StdRng,
    text: String,
    body: Vec<u8>,
}

impl<'a> RequestGenerator<'a> {
    pub(super) fn new(args: &'a Args) -> Self {
        let mut rng = rand::make_rng::<StdRng>();
        // The default prefix is unique, so that the counts of earlier runs do not matter.
        let prefix =
            args.prefix.clone().unwrap_or_else(|| format!("bench-{:08x}-", rng.random::<u32>()));
        let text = Alphanumeric.sample_string(&mut rng, TEXT_BYTES + args.details_bytes);
        let keys = KeyGenerator::new(args.distribution, args.identifiers);
        Self { args, keys, prefix, rng, text, body: Vec::new() }
    }

    /// Replaces the contents of `request` with the next HTTP request, and returns the request's operation. `headers`
    /// are the header lines for the target node.
    pub(super) fn write_next(&mut self, headers: &str, request: &mut Vec<u8>) -> Operation {
        let operation = self.args.mix.choose(&mut self.rng);
        self.body.clear();
        match operation {
            Operation::Check => self.write_check(),
            Operation::Log => self.write_entry(),
            Operation::Query => self.write_query(),
        }
        .expect("writing to a Vec cannot fail");
        request.clear();
        let route = operation.name();
        let length = self.body.len();
        write!(
            request,
            "POST /{route} HTTP/1.1\r\n{headers}\
                 content-type: application/json\r\ncontent-length: {length}\r\n\r\n"
        )
        .expect("writing to a Vec cannot fail");
        request.extend_from_slice(&self.body);
        operation
    }

    fn write_check(&mut self) -> io::Result<()> {
        let Self { args, keys, prefix, rng, body, .. } = self;
        let number = keys.next_key(rng);
        let requests = args.limit.requests;
        let window_ms = args.limit.window_ms;
        write!(
            body,
            "{{\"identifier\":\"{prefix}{number}\",\"type\":\"bench\",\
                 \"config\":{{\"requests\":{requests},\"windowMs\":{window_ms}}}}}"
        )
    }

    fn write_entry(&mut self) -> io::Result<()> {
        let Self { args, keys, prefix, rng, text, body } = self;
        let type_number = rng.random_range(0..ENTRY_TYPES);
        let action = ACTIONS[rng.random_range(0..ACTIONS.len())];
        let user = keys.next_key(rng);
        let [_, a, b, c] = (user as u32).to_be_bytes();
        let start = rng.random_range(0..TEXT_BYTES);
        let text = &text[start..][..args.details_bytes - DETAILS_BYTES_MIN];
        write!(
            body,
            "{{\"type\":\"bench-{type_number}\",\"action\":\"{action}\",\
                 \"userId\":\"{prefix}{user}\",\"ip\":\"10.{a}.{b}.{c}\",\
                 \"details\":{{\"text\":\"{text}\"}}}}"
        )
    }

    fn write_query(&mut self) -> io::Result<()> {
        let type_number = self.rng.random_range(0..ENTRY_TYPES);
        write!(self.body, "{{\"type\":\"bench-{type_number}\",\"limit\":{QUERY_ENTRIES}}}")
    }
}
