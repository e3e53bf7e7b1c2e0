//! `tallykeep tail`: prints requests live, as the nodes complete them.
//!
//! The command reads a stream from each endpoint, and reconnects if a stream ends. Requests that complete in the
//! meantime are missed, and the gap is reported on standard error.

use std::process::ExitCode;
use std::time::Duration;

use serde::Deserialize;
use tokio::sync::mpsc::{self, Sender};
use tokio::task::JoinSet;
use tokio::time::sleep;

use tallykeep_api_types::TailedRequest;
use tallykeep_client::{Client, Request as Call, Stream};
use tallykeep_primitives::bounds::STREAM_STALL_TIMEOUT;

use crate::bounds::{COMMAND_TIMEOUT, TAIL_LINE_BYTES_MAX, TAIL_RETRY_INTERVAL};
use crate::terminal::{self, sanitize};
use crate::{Endpoints, Error, errln, time};

/// Maximum number of events that are queued for printing.
const QUEUE: usize = 256;

/// Arguments of `tallykeep tail`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Show only requests for objects of this binding.
    #[arg(long, value_name = "BINDING")]
    binding: Option<String>,
    /// Show only requests for objects whose names match this pattern, such as `wix:*`.
    ///
    /// `*` matches any characters.
    #[arg(long, value_name = "PATTERN")]
    name: Option<String>,
    /// Show only requests to this path, such as `/check`, including batch requests.
    #[arg(long, value_name = "PATH")]
    path: Option<String>,
    /// Show only requests with these response statuses, such as `429` or `4xx,5xx`.
    #[arg(long, value_name = "STATUS")]
    status: Option<String>,
    /// Show only the checks that a soft limit would have denied.
    #[arg(long)]
    would_deny: bool,
    /// Show only this fraction of the requests, such as 0.01.
    #[arg(long, value_name = "FRACTION")]
    sample: Option<f64>,
    /// Stop after this many requests.
    #[arg(long = "max", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print one JSON object per request.
    #[arg(long)]
    json: bool,
    /// The nodes to stream from.
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Deserialize)]
struct Dropped {
    count: u64,
}

/// An update from a node's stream.
enum Update {
    /// The JSON record of a request that the node has completed.
    Request(String),
    /// A notice for the user: the node's URL, and the message.
    Notice(String, String),
    /// The node rejects the request.
    Failed(Error),
}

/// The receiver of the updates was dropped, because the command has ended.
type Ended = mpsc::error::SendError<Update>;

/// Prints requests until standard output is closed or the limit is reached.
///
/// # Errors
/// If a node rejects the filter, or the output cannot be written.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.connect_to_each_node(COMMAND_TIMEOUT).await?;
    let call = Call::get(["admin", "tail"]).parameters([
        ("binding", args.binding),
        ("name", args.name),
        ("endpoint", args.path),
        ("status", args.status),
        ("wouldDeny", args.would_deny.then(|| "true".to_owned())),
        ("sample", args.sample.map(|part| part.to_string())),
    ]);
    let (sender, mut updates) = mpsc::channel(QUEUE);
    // The streams end when this function returns and drops them.
    let mut streams = JoinSet::new();
    for (node, client) in client.nodes() {
        streams.spawn(tail_node(node.to_owned(), client, call.clone(), sender.clone()));
    }
    drop(sender);
    let mut left = args.limit.unwrap_or(u64::MAX);
    while let Some(update) = updates.recv().await {
        let line = match update {
            Update::Request(json) if args.json => json,
            Update::Request(json) => match serde_json::from_str(&json) {
                Ok(request) => format_request(&request),
                Err(error) => return Err(Error::Cluster(format!("malformed event: {error}"))),
            },
            Update::Notice(node, what) => {
                errln!("tallykeep: {node}: {}", sanitize(&what));
                continue;
            }
            Update::Failed(error) => return Err(error),
        };
        left -= 1;
        if !terminal::print(format!("{line}\n").as_bytes())? || left == 0 {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Streams events from one node, and reconnects as needed, until the receiver is dropped or the node rejects the
/// request.
async fn tail_node(
    node: String,
    client: Client,
    call: Call,
    sender: Sender<Update>,
) -> Result<(), Ended> {
    let notify = |what: String| sender.send(Update::Notice(node.clone(), what));
    let mut is_lost = false;
    loop {
        let why = match client.stream(&call).await {
            Ok(stream) => {
                if std::mem::take(&mut is_lost) {
                    notify("reconnected; requests in the meantime were missed".to_owned()).await?;
                }
                forward_events(stream, &node, &sender).await?
            }
            Err(error) if error.is_outage() || error.is_retryable() => error.to_string(),
            Err(error) => return sender.send(Update::Failed(error.into())).await,
        };
        if !is_lost {
            notify(why).await?;
        }
        is_lost = true;
        sleep(TAIL_RETRY_INTERVAL).await;
    }
}

/// Forwards the events of one stream, and returns the reason why it ended.
async fn forward_events(stream: Stream, node: &str, to: &Sender<Update>) -> Result<String, Ended> {
    let mut stream = stream.stall_timeout(STREAM_STALL_TIMEOUT);
    let mut events = EventParser::default();
    loop {
        let piece = match stream.next().await {
            Ok(Some(piece)) => piece,
            Ok(None) => return Ok("the node closed the stream".to_owned()),
            Err(error) => return Ok(error.to_string()),
        };
        let Some(found) = events.parse_chunk(&piece) else {
            return Ok("the response is not an event stream".to_owned());
        };
        // Event types from newer versions are ignored.
        for (event, data) in found {
            if event == "request" {
                to.send(Update::Request(data)).await?;
            } else if event == "dropped"
                && let Ok(Dropped { count }) = serde_json::from_str(&data)
            {
                let what = format!("missed {count} requests: too many to follow");
                to.send(Update::Notice(node.to_owned(), what)).await?;
            }
        }
    }
}

/// Parses server-sent events in the form in which nodes send them: a line `event:`, a line `data:`, an empty line.
#[derive(Default)]
struct EventParser {
    rest: Vec<u8>,
    event: String,
    data: String,
}

impl EventParser {
    /// Parses the next chunk, and returns the name and data of each event that it completes. Returns `None` if the
    /// stream is not UTF-8, or a line is too long.
    fn parse_chunk(&mut self, chunk: &[u8]) -> Option<Vec<(String, String)>> {
        let mut found = Vec::new();
        self.rest.extend_from_slice(chunk);
        let mut from = 0;
        while let Some(length) = self.rest[from..].iter().position(|byte| *byte == b'\n') {
            let line = std::str::from_utf8(&self.rest[from..from + length]).ok()?;
            from += length + 1;
            match line.split_once(": ") {
                Some(("event", event)) => self.event = event.to_owned(),
                Some(("data", data)) => self.data = data.to_owned(),
                None if line.is_empty() && !self.data.is_empty() => {
                    found.push((std::mem::take(&mut self.event), std::mem::take(&mut self.data)));
                }
                _ => {}
            }
        }
        self.rest.drain(..from);
        (self.rest.len() <= TAIL_LINE_BYTES_MAX).then_some(found)
    }
}

/// Formats a request as one line, such as `2021-10-18T12:00:00.000Z  1  429  900.0µs  POST /check  RATE_LIMITER`,
/// followed by the class, the object and the identifier.
fn format_request(request: &TailedRequest) -> String {
    let TailedRequest { time, node, method, endpoint, status, duration_ms, .. } = request;
    let took = Duration::from_secs_f64(duration_ms.clamp(0.0, 1e9) / 1000.0);
    let mut line = format!("{}  {node}  {status}  {took:.1?}  ", time::format_millis(*time));
    line.push_str(&sanitize(&format!("{method} {endpoint}")));
    let object = request.name.as_ref().or(request.id.as_ref());
    let parts =
        [request.binding.as_ref(), request.class.as_ref(), object, request.identifier.as_ref()];
    for part in parts.into_iter().flatten() {
        line.push_str("  ");
        line.push_str(&sanitize(part));
    }
    if request.would_deny {
        line.push_str("  (would deny)");
    } else if let Some(code) = &request.code {
        line.extend(["  (", &sanitize(code), ")"]);
    } else if *status == 429 && request.identifier.is_some() && request.reason.is_none() {
        line.push_str("  (denied with its batch)");
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_sent_events_are_parsed_across_any_chunk_boundary() {
        let stream = ":\n\nevent: request\ndata: {\"a\":\"é: x\"}\n\n:\n\n\
                      event: dropped\ndata: {\"count\":3}\n\n";
        let pair = |event: &str, data: &str| (event.to_owned(), data.to_owned());
        let expected = [pair("request", "{\"a\":\"é: x\"}"), pair("dropped", "{\"count\":3}")];
        for length in 1..=stream.len() {
            let mut events = EventParser::default();
            let pieces = stream.as_bytes().chunks(length);
            let found = pieces.flat_map(|piece| events.parse_chunk(piece).unwrap());
            assert_eq!(found.collect::<Vec<_>>(), expected, "{length}");
        }
        assert!(EventParser::default().parse_chunk(b"\xff\n").is_none());
        assert!(EventParser::default().parse_chunk(&[b'a'; TAIL_LINE_BYTES_MAX + 1]).is_none());
    }

    #[test]
    fn the_tail_command_prints_each_request_on_one_line_with_control_characters_escaped() {
        let json = r#"{"time":0,"node":2,"method":"POST","endpoint":"/check","binding":"B",
            "class":"RateLimiter","name":"w\u001b","id":null,"identifier":"u","status":429,
            "reason":"rate_limited","durationMs":1.5,"requestId":"r"}"#;
        let expected =
            "1970-01-01T00:00:00.000Z  2  429  1.5ms  POST /check  B  RateLimiter  w\\u{1b}  u";
        let mut request = serde_json::from_str(json).unwrap();
        assert_eq!(format_request(&request), expected);
        request.reason = None;
        assert_eq!(format_request(&request), format!("{expected}  (denied with its batch)"));
        request.code = Some("token_rate_limited".to_owned());
        assert_eq!(format_request(&request), format!("{expected}  (token_rate_limited)"));
    }
}
