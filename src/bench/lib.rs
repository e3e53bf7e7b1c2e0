//! `tallykeep bench`: loads a cluster, measures it, and checks its answers.
//!
//! Two kinds of load:
//! - *Closed loop*: each connection sends its next request after the answer to the previous one. It
//!   measures the maximum throughput of a cluster, but not the latencies that users would see:
//!   while a node stalls, a closed loop sends nothing, and so hardly measures the stall.
//! - *Open loop* (`--rate`): requests are due at a fixed rate, independent of earlier answers, and
//!   a latency starts when its request is due. So it includes the wait for a stalled node or for a
//!   free connection, as users would see it. Omitting that wait is what Gil Tene calls coordinated
//!   omission ("How NOT to Measure Latency"). His wrk2 works like this open loop.
//!
//! Four operations are mixed by weights: checks of identifiers from a distribution, reservations with
//! their commits, entries for the audit log, and queries for a page of it. Every answer is checked: its status, its shape, and
//! whether it is consistent with other answers (`grants.rs`, `settled.rs`, `ids.rs`). After a wrong answer the
//! exit code is 1.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod answer;
mod book;
pub mod bounds;
mod connection;
mod grants;
mod ids;
mod keys;
mod load;
mod mix;
mod pace;
mod plan;
mod request;
mod seen;
mod settled;
mod summary;

use std::num::NonZeroU64;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::builder::RangedU64ValueParser;
use futures_util::future::BoxFuture;
use indicatif::{ProgressBar, ProgressStyle};
pub use keys::Distribution;
pub use mix::Mix;
pub use summary::{Identifiers, OperationSummary, Operations, ScheduleSummary, Summary};
use tokio::time::interval;

use tallykeep_cli::bounds::CLIENT_RETRY_INTERVAL;
use tallykeep_cli::{Endpoints, Error, exit, print_summary};
use tallykeep_types::bounds::{CHECK_LIMITS_MAX, DETAILS_BYTES_MAX, NAME_BYTES_MAX, REQUESTS_MAX};

use self::plan::{End, Plan};
use crate::bounds::{
    BENCH_CONNECTIONS_MAX, BENCH_DAYS_MAX, BENCH_DURATION_MAX, BENCH_KEYS_MAX, BENCH_RATE_MAX,
    BENCH_REQUESTS_MAX, BENCH_TYPES_MAX,
};

/// The default duration of a run.
const DURATION: Duration = Duration::from_secs(10);
/// The default duration of its warm-up.
const WARM_UP: Duration = Duration::from_secs(1);
/// Maximum bytes of `--prefix` and `--type`. With a number appended they are still valid names.
const TEXT_BYTES_MAX: usize = NAME_BYTES_MAX - 32;

/// Arguments of `tallykeep bench`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Weights of check, reserve, log and query, such as `check=80,log=15,query=5`.
    ///
    /// `reserve` reserves three requests, and commits the reservation with a cost of one.
    #[arg(long, value_name = "WEIGHTS", default_value = "check=1", help_heading = "Load")]
    pub mix: Mix,
    /// Number of connections, spread evenly over the nodes.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 64,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=BENCH_CONNECTIONS_MAX as u64),
        help_heading = "Load"
    )]
    pub connections: usize,
    /// Send this many requests per second, at even intervals (open loop).
    ///
    /// A latency is measured from the time at which the request was due. By default, each connection sends its next
    /// request as soon as it has an answer (closed loop).
    #[arg(long, value_name = "PER_SECOND", value_parser = rate, help_heading = "Load")]
    pub rate: Option<NonZeroU64>,
    /// Duration after the warm-up, such as `30s` or `5m` [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = duration, help_heading = "Load")]
    pub duration: Option<Duration>,
    /// Stop after this many requests, without a warm-up, instead of after a duration.
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..=BENCH_REQUESTS_MAX),
        conflicts_with_all = ["duration", "warm_up"],
        help_heading = "Load"
    )]
    pub requests_total: Option<u64>,
    /// Duration of the warm-up, which is checked, but not measured [default: 1s]
    #[arg(long, value_name = "TIME", value_parser = duration, help_heading = "Load")]
    pub warm_up: Option<Duration>,

    /// Number of identifiers.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u64).range(1..=BENCH_KEYS_MAX),
        help_heading = "Checks"
    )]
    pub keys: u64,
    /// How often each identifier is used.
    #[arg(
        long,
        value_enum,
        value_name = "NAME",
        default_value = "uniform",
        help_heading = "Checks"
    )]
    pub distribution: Distribution,
    /// Exponent of the distribution `zipf`.
    #[arg(long, value_name = "S", default_value_t = 0.99, help_heading = "Checks")]
    pub skew: f64,
    /// Prefix of the identifiers, which is followed by a number.
    ///
    /// By default, each run uses a new prefix. No other client has then used the identifiers, so every count can be
    /// verified.
    #[arg(long, value_name = "TEXT", value_parser = text, help_heading = "Checks")]
    pub prefix: Option<String>,
    /// How many requests a window admits for each identifier.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000_000,
        value_parser = clap::value_parser!(u64).range(..=REQUESTS_MAX),
        help_heading = "Checks"
    )]
    pub limit: u64,
    /// Length of the window, such as `60s` or `24h`.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "60s",
        value_parser = tallykeep_cli::replay::window,
        help_heading = "Checks"
    )]
    pub window: Duration,
    /// Number of limits of each check. All are the same, and each counts by itself.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=CHECK_LIMITS_MAX as u64),
        help_heading = "Checks"
    )]
    pub limits: usize,
    /// Type of the checks, and prefix of the types of log entries.
    #[arg(
        long = "type",
        value_name = "TYPE",
        default_value = "bench",
        value_parser = text,
        help_heading = "Checks"
    )]
    pub kind: String,

    /// Size of a log entry's details, in bytes.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 300,
        value_parser = RangedU64ValueParser::<usize>::new()
            .range(request::DETAILS_BYTES_MIN as u64..=DETAILS_BYTES_MAX as u64),
        help_heading = "Entries and queries"
    )]
    pub details_bytes: usize,
    /// Number of different types of log entries.
    ///
    /// A query asks for 100 entries of one type, in the hour that ends with the newest entry.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 20,
        value_parser = clap::value_parser!(u32).range(1..=BENCH_TYPES_MAX),
        help_heading = "Entries and queries"
    )]
    pub types: u32,
    /// Number of days of the audit log to use, up to today.
    ///
    /// With more than one, entries are written to these days in turn, and a query reads one of them. The days are
    /// addressed by name.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=BENCH_DAYS_MAX),
        help_heading = "Entries and queries"
    )]
    pub days: u32,

    /// Print the summary as JSON.
    #[arg(long)]
    pub json: bool,
    /// The nodes.
    #[command(flatten)]
    pub endpoints: Endpoints,
}

impl Args {
    /// The plan of the run.
    fn plan(&self) -> Plan {
        match self.requests_total {
            Some(requests) => {
                Plan { rate: self.rate, warm_up: Duration::ZERO, end: End::Requests(requests) }
            }
            None => Plan {
                rate: self.rate,
                warm_up: self.warm_up.unwrap_or(WARM_UP),
                end: End::After(self.duration.unwrap_or(DURATION)),
            },
        }
    }
}

/// Parses a number of requests per second.
fn rate(text: &str) -> Result<NonZeroU64, String> {
    text.parse()
        .ok()
        .filter(|rate: &NonZeroU64| rate.get() <= BENCH_RATE_MAX)
        .ok_or_else(|| format!("the rate must be an integer from 1 to {BENCH_RATE_MAX}"))
}

/// Parses the duration of a run.
fn duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if duration <= BENCH_DURATION_MAX {
        Ok(duration)
    } else {
        Err(format!("at most {}", humantime::format_duration(BENCH_DURATION_MAX)))
    }
}

/// Parses text that needs no escapes in JSON.
fn text(text: &str) -> Result<String, String> {
    let plain = text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"' && byte != b'\\');
    if plain && (1..=TEXT_BYTES_MAX).contains(&text.len()) {
        Ok(text.to_owned())
    } else {
        Err(format!("expected 1 to {TEXT_BYTES_MAX} visible ASCII characters, without \" or \\"))
    }
}

/// Loads the cluster and prints the summary. Exit 0 when there were answers and none was wrong.
///
/// # Errors
/// As [`bench()`].
pub fn run(args: Args) -> BoxFuture<'static, Result<ExitCode, Error>> {
    // Boxed, so that it is compiled in this crate, and not again in the binary.
    Box::pin(async {
        let json = args.json;
        let summary = bench(args).await?;
        print_summary(&summary, json)?;
        Ok(exit::of(summary.is_good()))
    })
}

/// Loads the cluster. Progress, and the first wrong answers, go to stderr.
///
/// # Errors
/// If a node cannot be connected to, or the first one does not answer. Later errors are counted in
/// the summary.
pub async fn bench(args: Args) -> Result<Summary, Error> {
    let (done, bar) = (Arc::new(AtomicU64::new(0)), bar(&args));
    let plan = args.plan();
    let mut load = tokio::task::spawn_blocking({
        let (done, bar) = (done.clone(), bar.clone());
        move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime =
                runtime.map_err(|error| Error::Cluster(format!("cannot start: {error}")))?;
            // Unconstrained, because all connections are one task, and would share tokio's budget
            // for one task.
            runtime.block_on(tokio::task::unconstrained(load::run(&args, &done, &bar)))
        }
    });
    let began = Instant::now();
    let mut looks = interval(CLIENT_RETRY_INTERVAL);
    let summary = loop {
        tokio::select! {
            summary = &mut load => break summary,
            _ = looks.tick() => {
                let requests = done.load(Ordering::Relaxed);
                match plan.end {
                    End::Requests(_) => bar.set_position(requests),
                    End::After(_) => {
                        bar.set_position(milliseconds(began.elapsed()));
                        bar.set_message(format!("{requests} requests"));
                    }
                }
            }
        }
    };
    bar.finish_and_clear();
    summary.map_err(|error| Error::Cluster(format!("the load did not finish: {error}")))?
}

/// The progress bar: of the time, or of the requests.
fn bar(args: &Args) -> ProgressBar {
    let (length, style) = match args.plan() {
        Plan { end: End::Requests(requests), .. } => {
            (requests, "{bar:40} {pos}/{len} requests  {per_sec}  {elapsed}, {eta} to go")
        }
        Plan { end: End::After(duration), warm_up, .. } => {
            (milliseconds(warm_up + duration), "{bar:40} {elapsed}, {eta} to go  {msg}")
        }
    };
    let style = ProgressStyle::with_template(style).expect("the template is well-formed");
    ProgressBar::new(length).with_style(style)
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    fn args(text: &str) -> Option<Args> {
        let words = std::iter::once("bench").chain(text.split_whitespace());
        Command::try_parse_from(words).ok().map(|command| command.args)
    }

    #[test]
    fn what_ends_a_run() {
        let plan = |text| args(text).unwrap().plan();
        let usual = plan("");
        assert_eq!((usual.warm_up, usual.end), (WARM_UP, End::After(DURATION)));
        let total = plan("--requests-total 5 --rate 10");
        assert_eq!((total.warm_up, total.end), (Duration::ZERO, End::Requests(5)));
        let long = plan("--duration 1h --warm-up 0s");
        assert_eq!(
            (long.warm_up, long.end),
            (Duration::ZERO, End::After(Duration::from_secs(3600)))
        );
    }

    #[test]
    fn arguments_are_bounded() {
        for wrong in [
            "--requests-total 5 --duration 1s",
            "--requests-total 5 --warm-up 1s",
            "--requests-total 0",
            "--connections 0",
            "--connections 100000",
            "--rate 0",
            "--rate 1.5",
            "--rate 99999999",
            "--duration 30days",
            "--keys 0",
            "--prefix a\"b",
            "--type a\\b",
            "--window 0s",
            "--limit 9007199254740992",
            "--details-bytes 10",
            "--types 0",
            "--days 0",
            "--days 100000",
            "--mix chek=1",
        ] {
            assert!(args(wrong).is_none(), "{wrong}");
        }
        assert!(args("--prefix ").is_none());
        let good = args("--mix check=80,log=20 --distribution zipf --skew 1.1 --prefix user-");
        assert_eq!(good.unwrap().distribution, Distribution::Zipf);
    }
}
