//! `tallykeep replay`: sends every line of a real access log through the cluster.
//!
//! For each line it checks the client's address and logs the request. The client library sends both in batches with an
//! idempotency key, so the final numbers are exact even if nodes are killed and answers are
//! lost. The audit log proves it: each entry names its run and its line, and at the end the command searches for all of
//! them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use futures_util::StreamExt;
use futures_util::stream;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use tokio::time::Instant;
use uuid::Uuid;

use tallykeep_client::{Client, Decision, Filter, Limit, NewEntry, Query};
use tallykeep_types::bounds::{QUERY_LIMIT_MAX, REQUESTS_MAX, WINDOW_MS_MAX, WINDOW_MS_MIN};

use super::access_log::{self, Details, Request};
use super::error::message;
use super::summary::{Audit, Latencies, Latency, Summary};
use super::terminal::print_summary;
use super::{Endpoints, Error, exit};
use crate::bounds::{REPLAY_CONCURRENCY_MAX, REPLAY_TIMEOUT};

/// Errors of single lines that are printed. Further ones are only counted.
pub(super) const COMPLAINTS_MAX: u64 = 10;

/// Arguments of `tallykeep replay`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// An access log: the combined log format of Apache and nginx, or JSON lines of Caddy, Traefik or nginx.
    pub file: PathBuf,
    /// Type of the checks; log entries have this type with `_request` appended.
    #[arg(long = "type", value_name = "TYPE", default_value = "wix")]
    pub kind: String,
    /// How many requests a window admits for each client address.
    #[arg(
        long,
        default_value_t = 100,
        value_parser = clap::value_parser!(u64).range(..=REQUESTS_MAX)
    )]
    pub requests: u64,
    /// Length of the window, such as `60s` or `24h`.
    #[arg(long, default_value = "24h", value_parser = window)]
    pub window: Duration,
    /// Maximum number of lines in progress at the same time.
    #[arg(
        long,
        default_value_t = 64,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=REPLAY_CONCURRENCY_MAX as u64)
    )]
    pub concurrency: usize,
    /// Print the summary as JSON.
    #[arg(long)]
    pub json: bool,
    /// The nodes.
    #[command(flatten)]
    pub endpoints: Endpoints,
}

/// Parses a window, and checks the bounds of `windowMs`.
pub fn window(text: &str) -> Result<Duration, String> {
    let window = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if (WINDOW_MS_MIN.into()..=WINDOW_MS_MAX.into()).contains(&window.as_millis()) {
        Ok(window)
    } else {
        Err("a window must be from 1 ms to 400 days".into())
    }
}

/// The limit of `requests` in a window, whose length is within the bounds of [`window`].
fn limit(requests: u64, window: Duration) -> Limit {
    Limit::new(requests, u64::try_from(window.as_millis()).unwrap_or(WINDOW_MS_MAX))
}

/// Replays the log and prints the summary. Exit 0 when every line got its verdict and has exactly
/// one audit entry.
///
/// # Errors
/// As [`replay`].
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let json = args.json;
    let summary = replay(args).await?;
    print_summary(&summary, json)?;
    Ok(exit::of(summary.is_whole()))
}

/// Replays the log. Progress and complaints about single lines go to stderr.
///
/// # Errors
/// If the file cannot be read or has no valid line, or no node answers at the start or at the end. Errors of single
/// lines are counted in the summary.
pub async fn replay(args: Args) -> Result<Summary, Error> {
    let (lines, malformed) = read(&args.file).await?;
    let count = lines.len() as u64;
    let run = Arc::new(Run::begin(&args, count).await?);

    let began = Instant::now();
    let sent = stream::iter(lines).map(|line| run.clone().send(line));
    sent.buffer_unordered(args.concurrency).collect::<()>().await;
    let elapsed = began.elapsed();
    run.bar.finish_and_clear();

    let audit = run.audit(count).await?;
    let tally = run.tally();
    let counted_before = tally.counted_before();
    if counted_before > 0 {
        eprintln!(
            "{counted_before} addresses already had counts before this run, so fewer requests were \
             admitted: replay under another --type, or /reset them"
        );
    }
    Ok(Summary {
        lines: count,
        malformed,
        admitted: tally.admitted,
        refused: tally.refused,
        errors: tally.errors,
        identifiers_counted_before: counted_before,
        audit,
        elapsed_ms: u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
        rate: (tally.checks.len() + tally.logs.len()) as f64 / elapsed.as_secs_f64(),
        latency: Latency { check: tally.checks.percentiles(), log: tally.logs.percentiles() },
    })
}

/// One line of the file.
struct Line {
    /// Counted from 1.
    number: u64,
    request: Request,
}

/// Reads the file, and counts the lines that are malformed.
async fn read(path: &Path) -> Result<(Vec<Line>, u64), Error> {
    let bytes = tokio::fs::read(path)
        .await
        .map_err(|source| Error::File { path: path.to_owned(), source })?;
    let (mut lines, mut malformed) = (Vec::new(), 0);
    for (number, line) in (1..).zip(String::from_utf8_lossy(&bytes).lines()) {
        if line.trim_ascii().is_empty() {
            continue;
        }
        match access_log::parse(line) {
            Ok(request) => lines.push(Line { number, request }),
            Err(wrong) => {
                malformed += 1;
                if malformed <= COMPLAINTS_MAX {
                    eprintln!("skipping line {number}: {wrong}");
                }
            }
        }
    }
    if lines.is_empty() {
        return Err(Error::NoLines { path: path.to_owned() });
    }
    Ok((lines, malformed))
}

/// A replay in progress.
struct Run {
    client: Client,
    kind: String,
    limit: Limit,
    /// The prefix of the ids with which the entries of this run are sent.
    prefix: String,
    /// Finds the run's entries, and perhaps some earlier ones.
    entries: Filter,
    tally: Mutex<Tally>,
    bar: ProgressBar,
}

/// The results so far.
struct Tally {
    admitted: u64,
    refused: u64,
    errors: u64,
    /// By address: how many requests of this run were admitted, and the highest count that its limiter has reported.
    counts: BTreeMap<String, (u64, u64)>,
    checks: Latencies,
    logs: Latencies,
}

impl Tally {
    /// Addresses whose limiter had counted more than this run.
    fn counted_before(&self) -> u64 {
        self.counts.values().filter(|(own, all)| own < all).count() as u64
    }
}

/// The `details` of an entry: the line as it was logged, and the verdict on it.
#[derive(Serialize)]
struct Verdict<'a> {
    #[serde(flatten)]
    request: &'a Details,
    allowed: bool,
}

impl Run {
    /// Finds where this run begins in the audit log: at the newest existing entry. This machine's clock may differ from
    /// the cluster's, which never goes back.
    async fn begin(args: &Args, lines: u64) -> Result<Self, Error> {
        let client = args.endpoints.client(REPLAY_TIMEOUT)?;
        let mut entries =
            Filter { type_: Some(vec![format!("{}_request", args.kind)]), ..Filter::default() };
        let newest = Query { filter: entries.clone(), limit: Some(1), cursor: None };
        let newest = client.query(&newest).await?;
        entries.start_time_ms = newest.entries.first().map(|entry| entry.timestamp_ms);
        let style = "{bar:40} {pos}/{len} lines  {per_sec}  {elapsed}";
        let style = ProgressStyle::with_template(style).expect("the template is well-formed");
        Ok(Self {
            client,
            kind: args.kind.clone(),
            limit: limit(args.requests, args.window),
            prefix: format!("{}-", Uuid::now_v7()),
            entries,
            tally: Mutex::new(Tally {
                admitted: 0,
                refused: 0,
                errors: 0,
                counts: BTreeMap::new(),
                checks: Latencies::new(),
                logs: Latencies::new(),
            }),
            bar: ProgressBar::new(lines).with_style(style),
        })
    }

    /// Sends the requests of a line, and counts the result.
    async fn send(self: Arc<Self>, line: Line) {
        let sent = self.check_and_log(&line).await;
        self.bar.inc(1);
        if let Err(error) = sent {
            let mut tally = self.tally();
            tally.errors += 1;
            if tally.errors <= COMPLAINTS_MAX {
                self.bar.suspend(|| eprintln!("line {}: {}", line.number, message(&error)));
            }
        }
    }

    async fn check_and_log(&self, Line { number, request }: &Line) -> tallykeep_client::Result<()> {
        let began = Instant::now();
        let decision =
            self.client.check(&request.address, self.kind.as_str(), self.limit.clone()).await?;
        self.count(&request.address, &decision, began.elapsed());

        let verdict = Verdict { request: &request.details, allowed: decision.allowed };
        let mut entry = NewEntry::new(format!("{}_request", self.kind), "http_request")
            .ip(&request.address)
            .details(&verdict)
            .member("id", &format!("{}{number}", self.prefix));
        if let Some(user) = &request.user {
            entry = entry.user_id(user);
        }
        let began = Instant::now();
        self.client.log(&entry).await?;
        self.tally().logs.record(began.elapsed());
        Ok(())
    }

    fn count(&self, address: &str, decision: &Decision, took: Duration) {
        let mut tally = self.tally();
        match decision.allowed {
            true => tally.admitted += 1,
            false => tally.refused += 1,
        }
        tally.checks.record(took);
        let (own, all) = tally.counts.entry(address.to_owned()).or_default();
        *own += u64::from(decision.allowed);
        *all = (*all).max(self.limit.requests.saturating_sub(decision.remaining));
    }

    /// Counts this run's entries in the audit log.
    async fn audit(&self, lines: u64) -> Result<Audit, Error> {
        let mut found: BTreeMap<String, u64> = BTreeMap::new();
        let limit = u32::try_from(QUERY_LIMIT_MAX).ok();
        let mut query = Query { filter: self.entries.clone(), limit, cursor: None };
        loop {
            let page = self.client.query(&query).await?;
            let ids = page.entries.iter().filter_map(|entry| {
                serde_json::from_str::<String>(entry.client_id.as_ref()?.get()).ok()
            });
            for id in ids.filter(|id| id.starts_with(&self.prefix)) {
                *found.entry(id).or_default() += 1;
            }
            query.cursor = page.cursor;
            if query.cursor.is_none() {
                break;
            }
        }
        let (ids, entries) = (found.len() as u64, found.values().sum::<u64>());
        Ok(Audit { entries, missing: lines - ids, doubled: entries - ids })
    }

    /// Ignores that the lock may be poisoned: the panic that caused it ends the run anyway.
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_are_bounded() {
        assert_eq!(window("24h"), Ok(Duration::from_secs(86_400)));
        assert_eq!(window("1ms"), Ok(Duration::from_millis(1)));
        assert!(window("400days").is_ok());
        for wrong in ["0s", "401days", "24", "soon"] {
            assert!(window(wrong).is_err(), "{wrong}");
        }
    }
}
