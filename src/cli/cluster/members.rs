//! `tallykeep members`: lists and changes the members of the cluster.
//!
//! Each command consists of steps, which the leader executes one at a time (`POST /admin/members`). Each step can be
//! repeated, so a command that was interrupted can simply be run again.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep, timeout};

use tallykeep_api_types::{
    Change, ClusterStatus, JoinTtlMs, Member, MembersResponse, NewJoinToken,
};
use tallykeep_client::{Client, Request};
use tallykeep_primitives::error::Code;
use tallykeep_primitives::shell::format_command;

use super::join::SetupClient;
use super::recovery_file::RecoveryFile;
use crate::bounds::{CLIENT_RETRY_INTERVAL, COMMAND_TIMEOUT};
use crate::terminal::{format_optional, format_table, to_body};
use crate::time::{LifetimeMs, format_seconds, parse_duration};
use crate::{Endpoints, Error, errln, out};

/// How long to wait for the other nodes after the first node has responded. This timeout is longer than the time that a
/// node waits for an unresponsive peer.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a removal waits to learn whether its node has taken over.
const TAKEOVER_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVAL_NOTICE: &str = "A removed machine keeps its secrets, such as ca.key and operator.token: erase its disk, or \
    replace them. See docs/operations/members.md.";

/// Arguments of `tallykeep members`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// The nodes to send requests to.
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// List the nodes of the cluster.
    List,
    /// Print the `tallykeep join` command for one more machine.
    ///
    /// The join token is valid for one use. It grants access to the CA's key and the operator's token, so only the
    /// operator's token can create it. Until it expires, `tallykeep tokens` lists and revokes it.
    JoinToken {
        /// The id of a node that the new one replaces, for example after its machine was lost.
        #[arg(long, value_name = "ID")]
        replace: Option<u64>,
        /// When the token expires, such as `1d`, at most a week from now. The default is an hour from now.
        #[arg(long = "expires-in", visible_alias = "expires-at", value_name = "TIME")]
        expires_in: Option<LifetimeMs<JoinTtlMs>>,
    },
    /// Add a manually configured node, which becomes a voter once it has caught up.
    ///
    /// Start the new node first, with an empty data directory. Its configuration must list the new node and at least
    /// one node of the cluster.
    Add {
        #[command(flatten)]
        new: NewNode,
        /// Add the node as a standby, which never votes. The command then does not wait until it has caught up.
        #[arg(long, conflicts_with = "timeout")]
        standby: bool,
    },
    /// Remove a node. Afterwards, stop it and delete its data.
    Remove {
        /// The id of the node to remove.
        id: u64,
        /// Remove the node even if no majority of the remaining nodes responds.
        ///
        /// Until a majority responds, the cluster can neither read nor write. If the unresponsive nodes are lost
        /// permanently, data can be lost.
        #[arg(long)]
        unsafe_without_quorum: bool,
    },
    /// Replace a node with a new, manually configured one, for example after its machine was lost.
    Replace {
        /// The id of the node to replace.
        old: u64,
        #[command(flatten)]
        new: NewNode,
    },
    /// Endorse the nodes' signing keys with the recovery key, so that auditors can keep their trust policy.
    ///
    /// This is necessary after a restore, and after a majority of the nodes have lost their keys at once. Run it when
    /// all machines have joined.
    Endorse {
        /// The recovery file that `tallykeep init` wrote.
        #[arg(long, value_name = "FILE")]
        recovery_file: PathBuf,
        /// Endorse a cluster of one node. Its key alone can then endorse others, even after more nodes have joined.
        #[arg(long)]
        single_node: bool,
    },
    /// Transfer the leadership to another node.
    TransferLeader {
        /// The id of the new leader.
        id: u64,
    },
}

#[derive(Clone, Debug, clap::Args)]
struct NewNode {
    /// The new node's id, which no node of this cluster has ever had.
    #[arg(long = "id", value_name = "ID")]
    id: u64,
    /// The address at which clients reach the new node.
    #[arg(long, value_name = "HOST:PORT")]
    http: String,
    /// The address at which other nodes reach the new node.
    #[arg(long, value_name = "HOST:PORT")]
    peer: String,
    /// How long to wait until the new node has caught up.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
}

/// Runs the command and prints the resulting members of the cluster.
///
/// After a change, the leader's member list is printed, because other nodes may not have received it yet.
///
/// # Errors
/// If a step is rejected, or no node accepts it in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let removed = match args.command {
        Command::Remove { id, .. } | Command::Replace { old: id, .. } => Some(id),
        Command::JoinToken { replace, .. } => replace,
        _ => None,
    };
    if let Some(id) = removed {
        warn_if_successor(&client, id).await;
    }
    let table = match &args.command {
        Command::List => format_statuses(&fetch_members(&client).await?),
        Command::JoinToken { replace, expires_in } => {
            let request =
                NewJoinToken { replaces: *replace, ttl_ms: expires_in.map(|duration| duration.0) };
            let (command, expires_ms) = SetupClient(client).create_join_command(&request).await?;
            errln!("The join token expires at {}.", format_seconds(expires_ms));
            command + "\n"
        }
        Command::Add { new, standby: true } => add_learner(&client, new, true).await?,
        Command::Add { new, standby: false } => {
            add_learner(&client, new, false).await?;
            promote(&client, new, None).await?
        }
        Command::Remove { id, unsafe_without_quorum } => {
            let remove = Change::Remove { id: *id, force: *unsafe_without_quorum };
            send_change(&client, &remove).await.map_err(to_command_error)?
        }
        Command::Replace { old, new } => {
            // The cluster would reject only the second step, and keep the new node as a learner.
            let nodes = fetch_members(&client).await?;
            if nodes.iter().any(|node| node.member.id == *old && node.member.standby) {
                let options =
                    [("id", &*new.id.to_string()), ("http", &new.http), ("peer", &new.peer)];
                let add = format_command("members add --standby", &options, &[]);
                return Err(Error::Rejected(format!(
                    "node {old} is a standby: run `{add}`, and then `tallykeep members remove {old}`"
                )));
            }
            add_learner(&client, new, false).await?;
            promote(&client, new, Some(*old)).await?
        }
        Command::Endorse { recovery_file, single_node } => {
            let file = RecoveryFile::read(recovery_file)?;
            let nodes = fetch_members(&client).await?;
            if !single_node && nodes.iter().filter(|node| node.member.voter).count() == 1 {
                let message =
                    "the cluster has one node: join the others first, or give --single-node";
                return Err(Error::Cluster(message.to_owned()));
            }
            file.endorse(&client).await?;
            errln!("The signing keys of these nodes are endorsed.");
            format_statuses(&nodes)
        }
        Command::TransferLeader { id } => {
            let lead = Change::Lead { id: *id };
            send_change(&client, &lead).await.map_err(to_command_error)?
        }
    };
    out!("{table}");
    if removed.is_some() {
        errln!("{REMOVAL_NOTICE}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Warns if node `id` has taken over. If no node responds, the removal itself reports that.
async fn warn_if_successor(client: &Client, id: u64) {
    let Ok(Ok(statuses)) = timeout(TAKEOVER_QUERY_TIMEOUT, fetch_cluster_statuses(client)).await
    else {
        return;
    };
    let mut nodes = statuses.iter().flat_map(|status| &status.nodes);
    if nodes.any(|node| node.member.id == id && node.took_over == Some(true)) {
        errln!(
            "Warning: node {id} took over with `recover`, and it alone can stop the old site. Even after its removal, \
             keep it running with its data until all old machines are emptied."
        );
    }
}

/// Adds a node without a vote, and returns a table of the members. Retries while the node is unreachable, because it may
/// have just been started.
async fn add_learner(client: &Client, new: &NewNode, standby: bool) -> Result<String, Error> {
    let NewNode { id, http, peer, .. } = new;
    let add = Change::Add { id: *id, http: http.clone(), peer: peer.clone(), standby };
    let table = apply_with_retry(client, &add, Code::NodeUnreachable, COMMAND_TIMEOUT).await?;
    errln!("node {id} was added and is catching up");
    Ok(table)
}

/// Promotes a node to voter as soon as it has caught up, in place of node `old` if one is given.
async fn promote(client: &Client, new: &NewNode, old: Option<u64>) -> Result<String, Error> {
    let promote = Change::Promote { id: new.id, instead_of: old, force: false };
    apply_with_retry(client, &promote, Code::NotCaughtUp, new.timeout).await
}

/// Applies a membership change, and retries for up to `timeout` while it fails with the error `retry_on`.
async fn apply_with_retry(
    client: &Client,
    change: &Change,
    retry_on: Code,
    timeout: Duration,
) -> Result<String, Error> {
    let deadline = Instant::now() + timeout;
    loop {
        match send_change(client, change).await {
            Err(error) if error.code() == Some(retry_on.as_str()) && Instant::now() < deadline => {
                sleep(CLIENT_RETRY_INTERVAL).await;
            }
            taken => return taken.map_err(to_command_error),
        }
    }
}

/// Sends one membership change to any available node, and returns a table of the members. If the outcome is unknown,
/// the change is resent, which is safe because it is idempotent.
async fn send_change(client: &Client, change: &Change) -> tallykeep_client::Result<String> {
    let request = Request::post(["admin", "members"], to_body(change));
    let request = match change {
        // A forced removal is not retried, because no majority is expected to respond.
        Change::Remove { force: true, .. } => request.once(),
        _ => request.repeatable(),
    };
    let changed: MembersResponse = client.call(&request).await?.json()?;
    Ok(format_members(&changed.members))
}

fn to_command_error(error: tallykeep_client::Error) -> Error {
    let what = match error.may_be_applied() {
        true => {
            "the change is not confirmed, and may still be applied once a majority of the nodes responds: \
             check with `tallykeep members list`"
        }
        false => "no node accepted the change in time; nothing was changed",
    };
    Error::from_client_error(&error, what)
}

/// Returns the nodes in the newest committed member list. Lists from removed nodes are ignored, because they
/// may be stale.
pub(super) async fn fetch_members(
    client: &Client,
) -> Result<Vec<tallykeep_api_types::Node>, Error> {
    let statuses = fetch_cluster_statuses(client).await?;
    let members = statuses.iter().filter(|status| !status.removed);
    // A newer list has a greater value.
    let age = |status: &ClusterStatus| (status.membership.term, status.membership.index);
    let best = members.clone().max_by_key(|status| (status.membership.committed, age(status)));
    let Some(best) = best else {
        let message =
            format!("node {} was removed from its cluster: ask another one", statuses[0].id);
        return Err(Error::Cluster(message));
    };
    // A list that is newer than the best one is not committed. Otherwise it would be the best one.
    if !best.membership.committed || members.clone().any(|status| age(status) > age(best)) {
        errln!("a change is not confirmed yet by a majority of the nodes: it may still be undone");
    }
    Ok(best.nodes.clone())
}

/// Fetches the cluster status from every node that responds promptly, and waits for at least one node.
async fn fetch_cluster_statuses(client: &Client) -> Result<Vec<ClusterStatus>, Error> {
    let request = Request::get(["admin", "cluster"]);
    loop {
        let ask = async |node: Client| node.call(&request).await?.json::<ClusterStatus>();
        let mut asked: FuturesUnordered<_> = client.nodes().map(|(_, node)| ask(node)).collect();
        let mut statuses = Vec::new();
        loop {
            let next = match statuses.is_empty() {
                true => asked.next().await,
                false => timeout(STRAGGLER_TIMEOUT, asked.next()).await.unwrap_or(None),
            };
            let Some(status) = next else { break };
            statuses.extend(status.ok());
        }
        if !statuses.is_empty() {
            return Ok(statuses);
        }
        // Wait until any node responds.
        let response =
            client.call(&request).await.and_then(|response| response.json::<IgnoredAny>());
        response.map_err(|error| {
            Error::from_client_error(&error, "no node reported the cluster's status")
        })?;
    }
}

fn format_statuses(nodes: &[tallykeep_api_types::Node]) -> String {
    let rows = nodes.iter().map(|node| {
        let [id, vote, http, peer] = format_member_row(&node.member);
        [id, vote, http, peer, node.role.name().to_owned(), format_optional(node.applied)]
    });
    format_table(["NODE", "VOTE", "HTTP", "PEER", "ROLE", "APPLIED"], rows)
}

pub(crate) fn format_members(members: &[Member]) -> String {
    format_table(["NODE", "VOTE", "HTTP", "PEER"], members.iter().map(format_member_row))
}

fn format_member_row(member: &Member) -> [String; 4] {
    let vote = match member {
        Member { voter: true, .. } => "yes",
        Member { standby: true, .. } => "standby",
        _ => "no",
    };
    [member.id.to_string(), vote.into(), member.http.clone(), member.peer.clone()]
}
