//! `tallykeep status`: shows the nodes, and reports problems with advice on fixing them.
//!
//! `probe` queries the nodes, `diagnose` turns their responses into a report without any I/O, and `report` prints it.

mod diagnose;
mod probe;
mod report;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use tallykeep_api_types::{FindingKind, Severity};
use tallykeep_client::Client;

use crate::bounds::{CLIENT_RETRY_INTERVAL, PEERS_NOTICE_TIMEOUT, STATUS_TIMEOUT};
use crate::nodes::build_client;
use crate::terminal::{Output, print_summary, sanitize};
use crate::{Endpoints, Error, errln, exit, time};
use diagnose::{Context, diagnose};
use probe::{Failure, Probe};
use report::Report;

/// Arguments of `tallykeep status`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The nodes to query.
    #[command(flatten)]
    pub endpoints: Endpoints,
    /// Wait up to this long, such as `60s`, until the nodes at the endpoints are ready. Other members are not queried.
    ///
    /// The exit code is then 0 if they are ready, regardless of other problems. No token is required.
    #[arg(long, value_name = "DURATION", value_parser = time::parse_duration)]
    pub wait_ready: Option<Duration>,
    #[command(flatten)]
    output: Output,
}

/// Prints the report, and returns the exit code: see [`exit_code`].
///
/// # Errors
/// If the token or the CA cannot be read, or the output cannot be written. An unresponsive node is a finding, not an
/// error.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let connection = args.endpoints.resolve()?;
    let client = build_client(connection.clone(), STATUS_TIMEOUT)?;
    let mut deadline = Instant::now() + args.wait_ready.unwrap_or_default();
    let is_waiting = args.wait_ready.is_some();
    let has_token = connection.token.is_some();
    let context = || Context { now_ms: time::now_ms(), has_token, is_waiting };
    let mut probes = loop {
        // A health check must not fill the admin audit log with rejected logins.
        let probes = match is_waiting && !has_token {
            true => probe::probe_readiness(&client).await,
            false => probe::probe_all_nodes(&client).await,
        };
        if probes.iter().all(Probe::is_ready) {
            if !diagnose(&probes, context()).contains(FindingKind::PeerUnreachable) {
                break probes;
            }
            // The peers of a restarted node notice it a moment after it has become ready.
            deadline = deadline.min(Instant::now() + PEERS_NOTICE_TIMEOUT);
        }
        if Instant::now() >= deadline {
            break probes;
        }
        sleep(CLIENT_RETRY_INTERVAL).await;
    };
    // The health check of one node must not wait for the others.
    if !is_waiting {
        probes.extend(probe::query_other_members(&connection, &probes).await?);
    }
    let report = diagnose(&probes, context());
    print_summary(&report, args.output.json)?;
    Ok(ExitCode::from(exit_code(&probes, &report, is_waiting)))
}

/// Returns the exit code of `tallykeep status`. It is 0 if the report has no critical finding or, with `--wait-ready`
/// (`is_waiting`), if all nodes are ready. Otherwise it is 3 if no node responds, 4 if no node accepts the request for
/// the report and the command is not waiting, and 1 in all other cases.
fn exit_code(probes: &[Probe], report: &Report, is_waiting: bool) -> u8 {
    let is_good = match is_waiting {
        true => probes.iter().all(Probe::is_ready),
        false => report.findings.iter().all(|finding| finding.severity < Severity::Critical),
    };
    let is_rejected =
        |probe: &Probe| !is_waiting && probe.failure().is_some_and(Failure::is_rejection);
    if is_good {
        exit::DONE
    } else if probes.iter().all(|probe| probe.failure().is_some_and(Failure::is_unreachable)) {
        exit::UNREACHABLE
    } else if probes.iter().all(|probe| probe.cluster.is_err()) && probes.iter().any(is_rejected) {
        exit::REJECTED
    } else {
        exit::FAILED
    }
}

/// Prints each node's warnings about settings to standard error.
pub(crate) async fn print_settings_warnings(client: &Client) {
    // All nodes report the same disputes.
    let mut disputes = BTreeSet::new();
    for cluster in
        probe::probe_all_nodes(client).await.into_iter().filter_map(|probe| probe.cluster.ok())
    {
        for finding in &cluster.findings {
            if finding.kind == FindingKind::SettingsDiffer.code() {
                errln!("warning: node {}: {}", cluster.status.id, sanitize(&finding.message));
            } else if finding.kind == FindingKind::RetentionDisputed.code()
                && disputes.insert(finding.message.clone())
            {
                errln!("warning: {}", sanitize(&finding.message));
            }
        }
    }
}
