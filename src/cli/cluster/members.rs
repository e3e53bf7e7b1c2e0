//! `tallykeep members`: which nodes belong to the cluster, and changing that.
//!
//! Each command consists of steps, which the leader executes one at a time (`POST /admin/members`). Each step can be
//! repeated, so a command that was interrupted can simply be run again.

use std::process::ExitCode;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep, timeout};

use tallykeep_api_types::{Change, Changed, JoinTtlMs, Member, NewJoinToken, View};
use tallykeep_client::{Client, Request};
use tallykeep_primitives::duration;
use tallykeep_primitives::error::Code;

use super::join::Cluster;
use crate::bounds::{CLIENT_RETRY_INTERVAL, COMMAND_TIMEOUT};
use crate::terminal::{columns, to_json};
use crate::{Endpoints, Error};

/// How long to wait for the other nodes once one has answered. It is longer than a node waits for a peer that does not
/// answer.
const FURTHER_ANSWERS: Duration = Duration::from_secs(2);

/// Arguments of `tallykeep members`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// The nodes.
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// List the nodes of the cluster.
    List,
    /// Print the `tallykeep join` command for one more machine.
    ///
    /// It works once. Whoever runs it gets the CA's key and the operator's token, so only that token can create it. Until
    /// it expires, `tallykeep tokens` lists and revokes it.
    JoinToken {
        /// The id of a node that the new one replaces, for example after its machine was lost.
        #[arg(long, value_name = "ID")]
        replace: Option<u64>,
        /// How long the token is valid, at most a week; by default an hour.
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        expires_in: Option<JoinTtlMs>,
    },
    /// Add a node with a hand-written configuration, which gets a vote once it has caught up.
    ///
    /// Start the new node first, with an empty data folder. Its configuration must list the new node and at least one
    /// node of the cluster.
    Add(NewNode),
    /// Remove a node; stop it afterwards, and delete its data.
    Remove {
        /// The id of the node to remove.
        id: u64,
        /// Remove the node even if no majority of the remaining nodes answers.
        ///
        /// Until a majority answers, the cluster can neither read nor write. If the nodes that do not answer are lost
        /// permanently, data can be lost.
        #[arg(long)]
        unsafe_without_quorum: bool,
    },
    /// Replace a node with a new one that has a hand-written configuration, for example after its machine was lost.
    Replace {
        /// The id of the node to replace.
        old: u64,
        #[command(flatten)]
        new: NewNode,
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
    /// How many seconds to wait until the new node has caught up.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u64,
}

fn lifetime(text: &str) -> Result<JoinTtlMs, String> {
    JoinTtlMs::new(duration::parse_ms(text)?).map_err(|_| "must be from 1ms to 7days".to_owned())
}

/// Runs the command, and prints the nodes of the cluster after it.
///
/// After a change, the leader's list is printed: another node may not have it yet.
///
/// # Errors
/// If a step was refused, or no node accepted it in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.endpoints.client(COMMAND_TIMEOUT)?;
    let table = match &args.command {
        Command::List => list(&client).await?,
        Command::JoinToken { replace, expires_in } => {
            let wanted = NewJoinToken { replaces: *replace, ttl_ms: *expires_in };
            Cluster(client).join_command(&wanted).await? + "\n"
        }
        Command::Add(new) => {
            add(&client, new).await?;
            promote(&client, new, None).await?
        }
        Command::Remove { id, unsafe_without_quorum } => {
            let remove = Change::Remove { id: *id, force: *unsafe_without_quorum };
            step(&client, &remove).await.map_err(not_taken)?
        }
        Command::Replace { old, new } => {
            add(&client, new).await?;
            promote(&client, new, Some(*old)).await?
        }
        Command::TransferLeader { id } => {
            let lead = Change::Lead { id: *id };
            step(&client, &lead).await.map_err(not_taken)?
        }
    };
    print!("{table}");
    Ok(ExitCode::SUCCESS)
}

/// Adds a node. Retries while the node does not answer, because it may have just been started.
async fn add(client: &Client, new: &NewNode) -> Result<(), Error> {
    let NewNode { id, http, peer, .. } = new;
    let add = Change::Add { id: *id, http: http.clone(), peer: peer.clone() };
    take_when(client, &add, Code::NodeNotReached, COMMAND_TIMEOUT).await?;
    eprintln!("node {id} was added and is catching up");
    Ok(())
}

/// Gives a vote to a node as soon as it has caught up.
async fn promote(client: &Client, new: &NewNode, old: Option<u64>) -> Result<String, Error> {
    let promote = Change::Promote { id: new.id, instead_of: old, force: false };
    take_when(client, &promote, Code::NotCaughtUp, Duration::from_secs(new.timeout)).await
}

/// Executes a step, and retries it as long as it fails with the temporary error `passing`.
async fn take_when(
    client: &Client,
    change: &Change,
    passing: Code,
    timeout: Duration,
) -> Result<String, Error> {
    let deadline = Instant::now() + timeout;
    loop {
        match step(client, change).await {
            Err(error) if error.code() == Some(passing.as_str()) && Instant::now() < deadline => {
                sleep(CLIENT_RETRY_INTERVAL).await;
            }
            taken => return taken.map_err(not_taken),
        }
    }
}

/// Sends one step to any node that answers, and returns a table of the members. If the outcome is unknown, the step is
/// sent again: it has no effect the second time.
async fn step(client: &Client, change: &Change) -> tallykeep_client::Result<String> {
    let request = Request::post(["admin", "members"], to_json(change));
    let request = match change {
        // It is not retried: no majority is expected to answer, so waiting for one would be in vain.
        Change::Remove { force: true, .. } => request.once(),
        _ => request.repeatable(),
    };
    let changed: Changed = client.call(&request).await?.json()?;
    Ok(changes(&changed.members))
}

fn not_taken(error: tallykeep_client::Error) -> Error {
    let what = match error.may_be_carried_out() {
        true => {
            "the change is not confirmed, and may still be applied once a majority of the nodes answers: \
             check with `tallykeep members list`"
        }
        false => "no node accepted the change in time; nothing was changed",
    };
    Error::of_call(&error, what)
}

/// A table of the nodes, from the newest committed member list. Removed nodes are ignored, because their lists may be
/// old.
async fn list(client: &Client) -> Result<String, Error> {
    let views = views(client).await?;
    let members = views.iter().filter(|view| !view.removed);
    // A newer list has a greater value.
    let age = |view: &View| (view.membership.term, view.membership.index);
    let best = members.clone().max_by_key(|view| (view.membership.committed, age(view)));
    let Some(best) = best else {
        let message = format!("node {} was removed from its cluster: ask another one", views[0].id);
        return Err(Error::Cluster(message));
    };
    // A list that is newer than the best one is not committed. Otherwise it would be the best one.
    if !best.membership.committed || members.clone().any(|view| age(view) > age(best)) {
        eprintln!(
            "a change is not confirmed yet by a majority of the nodes: it may still be undone"
        );
    }
    Ok(statuses(&best.nodes))
}

/// The cluster's status, from each node that answers soon, and from at least one.
async fn views(client: &Client) -> Result<Vec<View>, Error> {
    let request = Request::get(["admin", "cluster"]);
    loop {
        let ask = async |node: Client| node.call(&request).await?.json::<View>();
        let mut asked: FuturesUnordered<_> = client.nodes().map(|(_, node)| ask(node)).collect();
        let mut views = Vec::new();
        loop {
            let next = match views.is_empty() {
                true => asked.next().await,
                false => timeout(FURTHER_ANSWERS, asked.next()).await.unwrap_or(None),
            };
            let Some(answer) = next else { break };
            views.extend(answer.ok());
        }
        if !views.is_empty() {
            return Ok(views);
        }
        // Waits until one answers.
        let answer = client.call(&request).await.and_then(|answer| answer.json::<IgnoredAny>());
        answer.map_err(|error| Error::of_call(&error, "no node reported the cluster's status"))?;
    }
}

fn statuses(nodes: &[tallykeep_api_types::Node]) -> String {
    let mut rows = vec![["NODE", "VOTE", "HTTP", "PEER", "ROLE", "APPLIED"].map(String::from)];
    rows.extend(nodes.iter().map(|node| {
        let [id, vote, http, peer] = cells(&node.member);
        let applied = node.applied.map_or("-".into(), |index| index.to_string());
        [id, vote, http, peer, node.role.name().to_owned(), applied]
    }));
    columns(&rows)
}

pub(crate) fn changes(members: &[Member]) -> String {
    let mut rows = vec![["NODE", "VOTE", "HTTP", "PEER"].map(String::from)];
    rows.extend(members.iter().map(cells));
    columns(&rows)
}

fn cells(member: &Member) -> [String; 4] {
    let vote = if member.voter { "yes" } else { "no" };
    [member.id.to_string(), vote.into(), member.http.clone(), member.peer.clone()]
}
