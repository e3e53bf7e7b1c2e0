//! `tallykeep status`: shows the status of each node.

use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use tallykeep_api::{Cluster, Disk};
use tallykeep_client::{Client, ErrorKind, Request};

use super::error::message;
use super::terminal::{columns, plain};
use super::{Endpoints, Error, clock, exit};
use crate::bounds::{CLIENT_RETRY_INTERVAL, COMMAND_TIMEOUT};

/// Arguments of `tallykeep status`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The nodes.
    #[command(flatten)]
    pub endpoints: Endpoints,
    /// Wait up to this many seconds until all nodes are ready.
    ///
    /// The exit code is 1 if a node is not ready by then, and 3 if no node answers.
    #[arg(long, value_name = "SECONDS")]
    pub wait_ready: Option<u64>,
}

/// One line of the table.
struct Row {
    endpoint: String,
    ready: bool,
    view: Option<Cluster>,
    clock: Option<tallykeep_api::Clock>,
    /// Why a node that answers does not report its status.
    rejected: Option<String>,
}

/// Prints a table: endpoint, node, role, term, applied, disk, ready. Exit 0 when a node answered; with
/// `wait_ready`, when every one is ready, and otherwise 1. Exit 3 when none answered.
///
/// # Errors
/// If no HTTP client can be created, or no node reports its status because the token lacks the scope. A node that does
/// not answer is a line of the table.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let deadline = Instant::now() + Duration::from_secs(args.wait_ready.unwrap_or(0));
    let rows = loop {
        let rows = look(&client).await;
        if rows.iter().all(|row| row.ready) || Instant::now() >= deadline {
            break rows;
        }
        sleep(CLIENT_RETRY_INTERVAL).await;
    };
    print!("{}", table(&rows));
    warn(&rows);
    let are_ready = rows.iter().all(|row| row.ready);
    // Whoever only waits needs no token.
    if args.wait_ready.is_some() && are_ready {
        return Ok(ExitCode::SUCCESS);
    }
    if rows.iter().all(|row| row.view.is_none()) {
        if let Some(why) = rows.into_iter().find_map(|row| row.rejected) {
            return Err(Error::Rejected(why));
        }
        return Ok(ExitCode::from(exit::UNREACHABLE));
    }
    Ok(exit::of(args.wait_ready.is_none()))
}

/// Prints each node's warnings about settings to standard error.
pub(super) async fn warn_of_settings(client: &Client) {
    warn(&look(client).await);
}

fn warn(rows: &[Row]) {
    for cluster in rows.iter().filter_map(|row| row.view.as_ref()) {
        for warning in &cluster.settings_warnings {
            eprintln!("warning: node {}: {}", cluster.view.id, plain(warning));
        }
    }
}

/// Asks all nodes for their status at the same time.
async fn look(client: &Client) -> Vec<Row> {
    let look = async |endpoint: &str, node: Client| {
        let ask = async |path: &[&str]| node.call(&Request::get(path)).await;
        let ready = ask(&["readyz"]).await.is_ok_and(|answer| answer.status() == 200);
        let view = ask(&["admin", "cluster"]).await.and_then(|answer| answer.json());
        let (view, rejected) = match view {
            Ok(view) => (Some(view), None),
            Err(error) if error.kind() == ErrorKind::Request => (None, Some(message(&error))),
            Err(_) => (None, None),
        };
        let clock = match view {
            Some(_) => ask(&clock::PATH).await.and_then(|answer| answer.json()).ok(),
            None => None,
        };
        Row { endpoint: endpoint.to_owned(), ready, view, clock, rejected }
    };
    join_all(client.nodes().map(|(endpoint, node)| look(endpoint, node))).await
}

/// The rows under a heading, in columns, and warnings about the clocks.
fn table(rows: &[Row]) -> String {
    let mut cells =
        vec![["ENDPOINT", "NODE", "ROLE", "TERM", "APPLIED", "DISK", "READY"].map(String::from)];
    for row in rows {
        let ready = if row.ready { "yes" } else { "no" }.to_owned();
        let endpoint = row.endpoint.clone();
        cells.push(match &row.view {
            None => {
                let unknown = || "-".to_owned();
                let role = if row.rejected.is_some() { unknown() } else { "down".into() };
                [endpoint, unknown(), role, unknown(), unknown(), unknown(), ready]
            }
            Some(view) => {
                let view = &view.view;
                let own = view.nodes.iter().find(|node| node.member.id == view.id);
                let role = own.map_or("-", |node| node.role.name()).to_owned();
                let applied = own.and_then(|node| node.applied);
                let applied = applied.map_or("-".into(), |index| index.to_string());
                let disk = own.and_then(|node| node.disk).map_or("-", Disk::name).to_owned();
                [endpoint, view.id.to_string(), role, view.term.to_string(), applied, disk, ready]
            }
        });
    }
    let clocks = rows.iter().filter(|row| row.ready).filter_map(|row| row.clock.as_ref());
    columns(&cells) + &clocks.map(clock::warnings).collect::<String>()
}

#[cfg(test)]
mod tests {
    use tallykeep_api::{Member, Membership, Role, StateHash, View};

    use super::*;

    #[test]
    fn a_table_of_a_leader_and_a_node_that_is_down() {
        let node =
            |id: u64, role: Role, applied: Option<u64>, disk: Option<Disk>| tallykeep_api::Node {
                member: Member { id, voter: true, http: "a".into(), peer: "b".into() },
                role,
                last_log: None,
                applied,
                ready: applied.is_some(),
                disk,
                version_max: None,
                starts: None,
                committed: None,
            };
        let view = View {
            id: 2,
            leader: Some(2),
            term: 13,
            version: 1,
            removed: false,
            membership: Membership { term: 1, index: 1, committed: true },
            nodes: vec![
                node(1, Role::Follower, None, None),
                node(2, Role::Leader, Some(40), Some(Disk::Low)),
            ],
            state_hash: StateHash { applied: 40, hash: "00".into() },
        };
        let view = Cluster {
            view,
            certificates: Vec::new(),
            settings_warnings: Vec::new(),
            backups: None,
        };
        let rows = [
            Row {
                endpoint: "http://127.0.0.1:7001".into(),
                ready: false,
                view: None,
                clock: None,
                rejected: None,
            },
            Row {
                endpoint: "http://127.0.0.1:7002".into(),
                ready: true,
                view: Some(view),
                clock: None,
                rejected: None,
            },
        ];
        assert_eq!(
            table(&rows),
            "ENDPOINT               NODE  ROLE    TERM  APPLIED  DISK  READY\n\
             http://127.0.0.1:7001  -     down    -     -        -     no\n\
             http://127.0.0.1:7002  2     leader  13    40       low   yes\n"
        );
    }
}
