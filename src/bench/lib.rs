//! `tallykeep bench`: generates load on a cluster, and measures throughput and latency.
//!
//! Two kinds of load:
//! - *Closed loop*: each connection sends its next request after the response to the previous one. This measures the
//!   maximum throughput of a cluster, but not the latencies that users would see: while a node stalls, a closed loop
//!   sends nothing, and so hardly measures the stall.
//! - *Open loop* (`--rate`): requests are due at a fixed rate, independent of earlier responses, and latency is
//!   measured from the time when a request is due. Latency therefore includes the wait for a stalled node or a free
//!   connection, as users would see it. Omitting that wait is what Gil Tene calls coordinated omission ("How NOT to
//!   Measure Latency"). His wrk2 works like this open loop.
//!
//! Three operations are mixed by weights: checks of identifiers from a distribution, entries for the
//! audit log, and queries for a page of it. The status and the shape of every response are checked.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod bounds;
mod connection;
mod keys;
mod load;
mod mix;
mod pace;
mod plan;
mod request;
mod response;
#[cfg(test)]
#[path = "../../tests/support/seeded.rs"]
mod seeded;
mod summary;

use std::num::NonZeroU64;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use futures_util::future::BoxFuture;

use tallykeep_cli::{Endpoints, Error, exit, print_summary};
use tallykeep_primitives::bounds::{DETAILS_BYTES_MAX, NAME_BYTES_MAX};
use tallykeep_primitives::limit::Limit;

use self::bounds::{
    BENCH_CONNECTIONS_MAX, BENCH_DURATION_MAX, BENCH_IDENTIFIERS_MAX, BENCH_RATE_MAX,
    BENCH_REQUESTS_MAX,
};
use self::keys::Distribution;
use self::mix::Mix;
use self::plan::{End, Plan};

/// The default duration of a run.
const DURATION: Duration = Duration::from_secs(10);
/// The default duration of the warm-up.
const WARM_UP: Duration = Duration::from_secs(1);
/// Maximum length of `--prefix` in bytes, which leaves space to append a number.
const PREFIX_BYTES_MAX: usize = NAME_BYTES_MAX - 32;

/// Arguments of `tallykeep bench`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Weights of check, log and query, such as `check=80,log=15,query=5`.
    ///
    /// Entries have 20 different types. A query requests the newest 100 entries of one type.
    #[arg(long, value_name = "WEIGHTS", default_value = "check=1", help_heading = "Load")]
    mix: Mix,
    /// Number of connections, spread evenly over the nodes.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 64,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=BENCH_CONNECTIONS_MAX as u64),
        help_heading = "Load"
    )]
    connections: usize,
    /// Send this many requests per second, at even intervals (open loop).
    ///
    /// Latency is measured from the time at which the request was due. By default, each connection sends its next
    /// request as soon as it receives a response (closed loop).
    #[arg(long, value_name = "PER_SECOND", value_parser = parse_rate, help_heading = "Load")]
    rate: Option<NonZeroU64>,
    /// Duration after the warm-up, such as `30s` or `5m` [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = "Load")]
    duration: Option<Duration>,
    /// Stop after this many requests, without a warm-up, instead of after a duration.
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..=BENCH_REQUESTS_MAX),
        conflicts_with_all = ["duration", "warm_up"],
        help_heading = "Load"
    )]
    requests_total: Option<u64>,
    /// Duration of the warm-up, whose responses are validated but not measured [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = "Load")]
    warm_up: Option<Duration>,

    /// Number of identifiers.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u64).range(1..=BENCH_IDENTIFIERS_MAX),
        help_heading = "Checks"
    )]
    identifiers: u64,
    /// How often each identifier is used.
    #[arg(long, value_enum, default_value = "uniform", help_heading = "Checks")]
    distribution: Distribution,
    /// Prefix of the identifiers, which is followed by a number.
    ///
    /// By default, each run uses a new prefix, so the counts of earlier runs do not matter.
    #[arg(long, value_name = "TEXT", value_parser = parse_prefix, help_heading = "Checks")]
    prefix: Option<String>,
    /// The limit of each identifier, as REQUESTS/WINDOW.
    #[arg(long, default_value = "1000000/60s", value_parser = parse_limit, help_heading = "Checks")]
    limit: Limit,

    /// Size of a log entry's details, in bytes.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 300,
        value_parser = RangedU64ValueParser::<usize>::new()
            .range(request::DETAILS_BYTES_MIN as u64..=DETAILS_BYTES_MAX as u64),
        help_heading = "Entries"
    )]
    details_bytes: usize,

    /// Print the summary as JSON.
    #[arg(long)]
    json: bool,
    /// The nodes to send requests to.
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Args {
    /// Returns the schedule of the run that the arguments describe.
    fn to_plan(&self) -> Plan {
        let duration = self.duration.unwrap_or(DURATION);
        let (warm_up, end) = match self.requests_total {
            Some(requests) => (Duration::ZERO, End::Requests(requests)),
            None => (self.warm_up.unwrap_or(WARM_UP), End::After(duration)),
        };
        Plan { rate: self.rate, warm_up, end }
    }
}

/// Parses a number of requests per second.
fn parse_rate(text: &str) -> Result<NonZeroU64, String> {
    text.parse()
        .ok()
        .filter(|rate: &NonZeroU64| rate.get() <= BENCH_RATE_MAX)
        .ok_or_else(|| format!("the rate must be an integer from 1 to {BENCH_RATE_MAX}"))
}

/// Parses the duration of a run.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = tallykeep_cli::parse_duration(text)?;
    if duration <= BENCH_DURATION_MAX {
        Ok(duration)
    } else {
        Err(format!("at most {}", humantime::format_duration(BENCH_DURATION_MAX)))
    }
}

/// Parses a limit, and rejects the options that the generated checks would not send.
fn parse_limit(text: &str) -> Result<Limit, String> {
    Some(text.parse::<Limit>()?)
        .filter(|limit| *limit == Limit::new(limit.requests, limit.window_ms))
        .ok_or_else(|| "expected a fixed window without a name, such as 100/60s".to_owned())
}

/// Parses the prefix of identifiers, which must need no escapes in JSON.
fn parse_prefix(text: &str) -> Result<String, String> {
    let plain = text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"' && byte != b'\\');
    if plain && (1..=PREFIX_BYTES_MAX).contains(&text.len()) {
        Ok(text.to_owned())
    } else {
        Err(format!("expected 1 to {PREFIX_BYTES_MAX} visible ASCII characters, without \" or \\"))
    }
}

/// Generates the load and prints the summary. The exit code is 0 if at least one response was valid,
/// and none was invalid.
///
/// # Errors
/// If a node cannot be connected to at the start. Later errors are counted in the summary.
pub fn run(args: Args) -> BoxFuture<'static, Result<ExitCode, Error>> {
    // Boxed, so that it is compiled in this crate, and not again in the binary.
    Box::pin(async {
        let json = args.json;
        let load = tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime =
                runtime.map_err(|error| Error::Cluster(format!("cannot start: {error}")))?;
            // Unconstrained, because all connections are one task, and would share tokio's budget
            // for one task.
            runtime.block_on(tokio::task::unconstrained(load::run(&args)))
        });
        let failed = |error| Error::Cluster(format!("the load did not finish: {error}"));
        let summary = load.await.map_err(failed)??;
        print_summary(&summary, json)?;
        Ok(exit::from_success(summary.is_success()))
    })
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
    fn the_duration_and_request_count_options_each_set_when_the_benchmark_ends() {
        let plan = |text| args(text).unwrap().to_plan();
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
    fn invalid_benchmark_arguments_are_rejected() {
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
            "--identifiers 0",
            "--prefix a\"b",
            "--limit 1/0s",
            "--limit 1/day",
            "--limit 9007199254740992/1s",
            "--details-bytes 10",
            "--mix chek=1",
        ] {
            assert!(args(wrong).is_none(), "{wrong}");
        }
        assert!(args("--prefix ").is_none());
        let good = args("--mix check=80,log=20 --distribution zipf --prefix user-");
        assert_eq!(good.unwrap().distribution, Distribution::Zipf);
    }
}
