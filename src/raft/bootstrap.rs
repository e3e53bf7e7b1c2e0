//! How a node joins: a new cluster, a cluster that is restored from a backup, or its own one after a restart or a
//! loss of data. Until it has joined, a node neither votes nor follows a leader.
//!
//! **Without data** a node does not know whether it is new or has lost its disk. If it voted, a forgotten vote could
//! elect two leaders, and an entry that it had acknowledged could be lost. So it asks *all* its peers:
//!
//! - A peer has the log of a cluster that has had a leader: this node has lost its data, or missed the start. It asks
//!   the leader to rejoin. The leader allows that only after a round with a majority, and this node cannot be part of
//!   that majority. So a deposed leader cannot form a majority with a node that has forgotten its votes. The node then
//!   follows that leader or a later one, without a vote, until it has applied what was committed when it asked. Its
//!   metadata keeps this state over restarts.
//! - All peers answer, and none has such a log: the node with the lowest id sends the first membership to all others,
//!   and then applies it itself. No second cluster can form, because any leader needs a majority of that membership.
//! - Some peers do not answer: the node waits. Only the very first start needs all nodes.
//!
//! **With data** a node may have an old copy, such as a snapshot of its disk. So at every start it asks its peers what
//! they remember of it ([`super::promises`]):
//!
//! - A peer remembers more than is on the disk: the node has lost data, and rejoins as above. Its old data is a prefix
//!   of what the leader sends.
//! - Otherwise it joins as soon as a leader, or a majority with itself, has answered, and the others have had time to. By
//!   an old copy from when the node was alone, it needs nobody. So then it needs a majority of the nodes in its
//!   configuration, unless an operator has left it alone.
//!
//! **Restored from a backup** a node has data, but cannot continue alone. Other nodes may have been restored from
//! another backup, or the backup's own cluster may still run. So it asks all its peers:
//!
//! - All peers were restored from the same backup, for the same nodes, and there has been no leader since: the node
//!   with the lowest id starts the cluster on all others, and then on itself.
//! - A peer belongs to a cluster that began with this backup and has had a leader: this node came too late, or was
//!   restored a second time. It rejoins as above.
//! - A peer belongs to any other cluster: this node stops, because its data can never be part of that cluster.
//! - Some peers do not answer, or were not restored from this backup: the node waits, and logs why.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::io;
use std::time::Duration;

use openraft::errors::{InitializeError, RaftError};
use serde::{Deserialize, Serialize};

use api::Role;
use common::codec;
use peer::{Incarnation, RequestKind};

use super::Inner;
use super::cluster::Status;
use super::members::Members;
use super::promises::Promises;
use super::types::{NodeAddress, Raft};

/// How often peers are asked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this many unsuccessful rounds, a log line says what may be missing.
const LOG_AFTER_ROUNDS: u32 = 50;
/// How many times a silent peer is asked what it remembers, if a majority answers.
const ROUNDS_MAX: u32 = 3;

/// The request by which one node starts a new cluster on the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Bootstrap {
    /// The new cluster's id.
    pub incarnation: Incarnation,
    /// All nodes.
    pub members: BTreeMap<u64, NodeAddress>,
}

/// Handles [`Bootstrap`] from the node that starts the cluster.
pub(super) async fn accept_bootstrap(inner: &Inner, first: Bootstrap) -> io::Result<()> {
    // A misconfigured new node must not form a cluster with a node that belongs to another one and has just lost its
    // data.
    if first.members != inner.settings.members {
        return Err(io::Error::other("its configuration lists other nodes"));
    }
    if !inner.gate.is_undecided() && inner.is_formed()? {
        return Err(io::Error::other("this node knows of a cluster already"));
    }
    bootstrap(inner, first).await
}

async fn bootstrap(inner: &Inner, Bootstrap { incarnation, members }: Bootstrap) -> io::Result<()> {
    inner.gate.admit(incarnation, initialize(&inner.raft, members)).await
}

async fn initialize(raft: &Raft, members: BTreeMap<u64, NodeAddress>) -> io::Result<()> {
    match raft.initialize(members).await {
        // An earlier request has done it.
        Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        other => other.map_err(io::Error::other),
    }
}

/// Handles [`BootstrapRestored`] from the node that starts the cluster.
pub(super) async fn accept_bootstrap_restored(
    inner: &Inner,
    beginning: &BootstrapRestored,
) -> io::Result<()> {
    let own = inner.gate.restored().map(|restored| restored.backup);
    if own.as_ref() != Some(&beginning.backup) || inner.members().nodes != beginning.members {
        return Err(io::Error::other("this node was not restored from that, or for other nodes"));
    }
    inner.gate.admit(beginning.incarnation, ready(Ok(()))).await
}

/// The request by which one node starts a restored cluster on the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BootstrapRestored {
    /// The id of the backup from which all nodes were restored.
    pub backup: String,
    /// The new cluster's id.
    pub incarnation: Incarnation,
    /// All nodes.
    pub members: BTreeMap<u64, NodeAddress>,
}

/// What a restored node does next.
#[derive(Debug, PartialEq, Eq)]
enum RestoreStep {
    /// Wait, for this reason.
    Wait(String),
    /// Start the cluster: all nodes were restored from this backup.
    Begin,
    /// Rejoin the cluster, which has started without this node.
    Rejoin,
    /// Stop, for this reason.
    Stop(String),
}

/// Decides the next step of a node that was restored from `backup`, by the `answers` of all other `members`.
fn restore_step(
    backup: &str,
    members: &BTreeMap<u64, NodeAddress>,
    answers: &[Option<Status>],
) -> RestoreStep {
    let answered = || answers.iter().flatten();
    let is_same = |status: &Status| status.restored.as_deref() == Some(backup);
    if let Some(other) = answered().find(|status| status.formed && !is_same(status)) {
        return RestoreStep::Stop(format!(
            "this node was restored from a backup, and node {} has data that is not of it; a \
             backup is restored on all nodes of a cluster, or on none: if this node alone has \
             lost its data, empty its data folder and start it, and it gets all from the others",
            other.id
        ));
    }
    if answered().any(|status| status.formed) {
        return RestoreStep::Rejoin;
    }
    let wait = |status: &Status| {
        let id = status.id;
        if status.restored.is_none() {
            Some(format!("node {id} has not been restored"))
        } else if !is_same(status) {
            Some(format!("node {id} was restored from another backup"))
        } else if status.members != *members {
            Some(format!("node {id} was restored with another list of nodes"))
        } else {
            None
        }
    };
    let mut reasons: Vec<String> = answered().filter_map(wait).collect();
    if answers.contains(&None) {
        reasons.push("not all nodes answer".to_owned());
    }
    if reasons.is_empty() { RestoreStep::Begin } else { RestoreStep::Wait(reasons.join(", ")) }
}

/// Starts the cluster of a restored node together with all other nodes, or finds that this node has to rejoin.
async fn bootstrap_restored(inner: &Inner) -> io::Result<()> {
    let Inner { gate, peers, .. } = inner;
    let id = inner.settings.id;
    let restored = gate.restored().ok_or_else(|| io::Error::other("restored from nothing"))?;
    let mut logged = None;
    while gate.is_forming() {
        let answers = peers.ask_all().await;
        let members = inner.members().nodes;
        let is_lowest = members.keys().min() == Some(&id);
        let why = match restore_step(&restored.backup, &members, &answers) {
            RestoreStep::Stop(why) => return Err(io::Error::other(why)),
            RestoreStep::Rejoin => {
                tracing::warn!(id, "the restored cluster has begun without this node");
                return gate.rejoin().await;
            }
            RestoreStep::Begin if is_lowest => {
                let (backup, incarnation) = (restored.backup.clone(), gate.found_cluster().await?);
                let beginning = BootstrapRestored { backup, incarnation, members };
                let begun = peers
                    .call_all(RequestKind::BootstrapRestored, &codec::encode(&beginning))
                    .await;
                match begun.into_iter().find_map(Result::err) {
                    Some(error) => Some(format!("a node does not begin: {error}")),
                    None => {
                        gate.admit(incarnation, ready(Ok(()))).await?;
                        let members = beginning.members.len();
                        tracing::info!(id, members, %incarnation, "started a restored cluster");
                        return Ok(());
                    }
                }
            }
            // The node with the lowest id starts the cluster.
            RestoreStep::Begin => None,
            RestoreStep::Wait(why) => Some(why),
        };
        if why.is_some() && why != logged {
            tracing::warn!(id, why, "waiting for all nodes to be restored from one backup");
            logged = why;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns once this node may vote.
///
/// # Errors
/// If the log cannot be written, if Raft has stopped, or if this node was restored from a backup and another node's
/// cluster did not begin with that backup.
pub(super) async fn join(inner: &Inner) -> io::Result<()> {
    let gate = &inner.gate;
    if gate.is_forming() {
        bootstrap_restored(inner).await?;
    }
    if gate.is_undecided() {
        bootstrap_or_rejoin(inner).await?;
    }
    if gate.is_returning() {
        resume(inner).await?;
    }
    if !gate.is_open() {
        catch_up(inner).await?;
    }
    inner.raft.runtime_config().elect(true);
    Ok(())
}

/// For a node without data: starts a cluster together with all other nodes, or finds that there is one already.
async fn bootstrap_or_rejoin(inner: &Inner) -> io::Result<()> {
    let Inner { gate, peers, .. } = inner;
    let (id, members) = (inner.settings.id, &inner.settings.members);
    let is_lowest = members.keys().min() == Some(&id);
    // Each reason to wait is logged once.
    let mut logged = BTreeSet::new();
    while gate.is_undecided() {
        let answers = peers.ask_all().await;
        if answers.iter().flatten().any(|status| status.formed) {
            tracing::warn!(
                id,
                "this node has no data, but its cluster does: it will get everything from the others"
            );
            return gate.rejoin().await;
        }
        let restored = answers.iter().flatten().find(|status| status.restored.is_some());
        if let Some(Status { id: other, .. }) = restored.filter(|_| logged.insert("restored")) {
            tracing::warn!(
                id,
                other,
                "another node was restored from a backup, but this one was not"
            );
        }
        let all = answers.iter().all(Option::is_some);
        if all && is_lowest && restored.is_none() {
            let first =
                Bootstrap { incarnation: gate.found_cluster().await?, members: members.clone() };
            let accepted = peers.call_all(RequestKind::Bootstrap, &codec::encode(&first)).await;
            let refused = accepted.iter().find_map(|answer| answer.as_ref().err());
            if let Some(error) = refused.filter(|_| logged.insert("refused")) {
                tracing::warn!(%error, "a node refuses the initial membership");
            }
            if refused.is_none() {
                let incarnation = first.incarnation;
                bootstrap(inner, first).await?;
                tracing::info!(id, members = members.len(), %incarnation, "started a new cluster");
                return Ok(());
            }
        }
        if !all && logged.insert("silent") {
            tracing::info!(id, "waiting for all nodes: the first start of a cluster needs them");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Asks the members that this node's log has, those of its configuration, and those that other nodes have `named`. Its log
/// may be from a time when it was alone, and all known members may have been replaced while it was down. Returns everybody
/// that was asked, too.
async fn ask_members(
    inner: &Inner,
    named: &mut BTreeMap<u64, NodeAddress>,
) -> (Members, Vec<Option<Status>>) {
    let mut members = inner.members();
    for (id, node) in inner.settings.members.iter().chain(&*named) {
        members.nodes.entry(*id).or_insert_with(|| node.clone());
    }
    inner.peers.set_members(&members);
    let answers = inner.peers.ask_all().await;
    let formed = answers.iter().flatten().filter(|status| status.formed);
    named.extend(formed.flat_map(|status| status.members.clone()));
    (members, answers)
}

/// For a node with data: joins again, or learns from the peers that its data is old.
async fn resume(inner: &Inner) -> io::Result<()> {
    let Inner { gate, peers, .. } = inner;
    let id = inner.settings.id;
    let found = inner.stored_promises()?;
    let (mut rounds, mut named) = (0, BTreeMap::new());
    while gate.is_returning() {
        let (members, answers) = ask_members(inner, &mut named).await;
        let answers: BTreeMap<u64, Status> =
            answers.into_iter().flatten().map(|status| (status.id, status)).collect();
        if let Some((peer, known)) = find_newer_promises(&answers, &found) {
            tracing::warn!(
                id,
                peer,
                ?known,
                ?found,
                "this node's data is older than a peer remembers, as if its disk came from an old copy, or from \
                 a machine that still ran: it gets what is missing from the others before it votes"
            );
            return gate.rejoin().await;
        }
        if answers.values().any(|status| status.may_run_twice) {
            // A peer does not know yet whether an earlier process of this node still runs. If so, this node may lack
            // what that process has promised.
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let is_silent = |other: u64| other != id && !answers.contains_key(&other);
        rounds += 1;
        let is_heard = !members.nodes.keys().any(|other| is_silent(*other)) || rounds >= ROUNDS_MAX;
        // The members may have changed since this node stopped. A ready leader has a majority of the current ones,
        // and knows everything that is committed.
        let is_led = answers.values().any(|status| status.role == Role::Leader && status.ready);
        // A node that needs no other, by its log, may have got others since that log was copied.
        let others = inner.settings.members.iter().chain(&named);
        let others = Members::all(&others.map(|(id, node)| (*id, node.clone())).collect());
        let is_alone = members.has_quorum(|other| other != id) && !gate.metadata().is_alone;
        let has_quorum =
            members.has_quorum(is_silent) && (!is_alone || others.has_quorum(is_silent));
        if is_heard && (is_led || has_quorum) {
            if gate.claim(peers.starts_heard()).await? {
                // Another process may have run as this node until now. The peers disconnect it, and then remember that
                // this node's data lacks what that process has acknowledged.
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            // Nothing is appended before the gate is open.
            inner.sync_log().await?;
            inner.synced.set(found.term, found.committed);
            return gate.open().await;
        }
        if rounds == LOG_AFTER_ROUNDS {
            tracing::info!(
                id,
                "waiting for a majority of the nodes, also of those that only the configuration lists"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Finds a peer that remembers more of this node than was `found` on the disk.
fn find_newer_promises(
    answers: &BTreeMap<u64, Status>,
    found: &Promises,
) -> Option<(u64, Promises)> {
    answers.iter().find_map(|(id, status)| {
        let known = status.remembers.filter(|known| known.exceed(found))?;
        Some((*id, known))
    })
}

/// For a node that has lost data: follows the leader without a vote until this node has caught up.
async fn catch_up(inner: &Inner) -> io::Result<()> {
    let Inner { gate, peers, .. } = inner;
    let id = inner.settings.id;
    // The leader must know that this node's log is gone before this node answers an append. Otherwise openraft takes
    // the first rejection for a mere conflict.
    let (mut asked, mut named) = (0, BTreeMap::new());
    let grant = loop {
        let (members, answers) = ask_members(inner, &mut named).await;
        let is_led = answers.iter().flatten().any(|status| status.role == Role::Leader);
        // If the others follow another process that runs as this node, they disconnect it now, and elect a new leader.
        let follows_other = |status: &Status| status.leader == Some(id) && status.ready;
        if is_led || answers.iter().flatten().any(follows_other) {
            gate.claim(peers.starts_heard()).await?;
        }
        // Meanwhile, `Peers::watch` may have forgotten the nodes that are not in this node's log.
        peers.set_members(&members);
        if is_led && let Some(grant) = peers.rejoin(inner.settings.version_max).await {
            break grant;
        }
        asked += 1;
        if asked == LOG_AFTER_ROUNDS {
            tracing::warn!(
                id,
                "no leader has admitted this node yet: start the other nodes, if they are down. A new node has to \
                 be added (tallykeep members add). With more than three voters, a node that lost its data \
                 has to be added under a new id"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    tracing::info!(
        id,
        term = grant.term,
        committed = grant.committed,
        "admitted to the cluster again, without a vote until it has caught up"
    );
    gate.follow(grant).await?;
    let mut progress = inner.progress.clone();
    progress
        .wait_for(|progress| progress.applied >= Some(grant.committed))
        .await
        .map_err(io::Error::other)?;
    // Applied entries may not be synced here yet, but a vote relies on what is on the disk.
    inner.sync_log().await?;
    gate.open().await?;
    tracing::info!(id, applied = grant.committed, "this node has caught up and votes again");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Disk;

    fn nodes(ids: &[u64]) -> BTreeMap<u64, NodeAddress> {
        ids.iter().map(|id| (*id, NodeAddress::default())).collect()
    }

    fn status(id: u64, restored: Option<&str>, formed: bool) -> Option<Status> {
        Some(Status {
            id,
            role: Role::Joining,
            leader: None,
            term: 0,
            last_log: None,
            applied: None,
            ready: false,
            formed,
            wall_ms: 0,
            clock_trusted: true,
            disk: Disk::Ample,
            is_stalled: false,
            reaches: [].into(),
            members: nodes(&[1, 2, 3]),
            reported_addresses: BTreeMap::new(),
            version_max: 3,
            restored: restored.map(str::to_owned),
            promises: Promises::default(),
            may_run_twice: false,
            remembers: None,
            starts_heard: 0,
        })
    }

    fn restore_step(answers: [Option<Status>; 2]) -> RestoreStep {
        super::restore_step("a", &nodes(&[1, 2, 3]), &answers)
    }

    #[test]
    fn a_restored_cluster_begins_when_all_are_of_one_backup_and_one_list() {
        let same = |id| status(id, Some("a"), false);
        assert_eq!(restore_step([same(2), same(3)]), RestoreStep::Begin);
        let waits = |answers: [Option<Status>; 2], why: &str| {
            assert_eq!(restore_step(answers), RestoreStep::Wait(why.to_owned()));
        };
        waits([same(2), None], "not all nodes answer");
        waits([same(2), status(3, None, false)], "node 3 has not been restored");
        let other = status(3, Some("b"), false);
        waits([None, other], "node 3 was restored from another backup, not all nodes answer");
        let mut listed = status(3, Some("a"), false).unwrap();
        listed.members = nodes(&[1, 3]);
        waits([same(2), Some(listed)], "node 3 was restored with another list of nodes");
    }

    #[test]
    fn a_cluster_that_has_begun_is_followed_if_it_began_with_this_backup() {
        let begun = |id| status(id, Some("a"), true);
        assert_eq!(restore_step([begun(2), status(3, Some("a"), false)]), RestoreStep::Rejoin);
        assert_eq!(restore_step([None, begun(3)]), RestoreStep::Rejoin);
        for other in [status(3, None, true), status(3, Some("b"), true)] {
            let RestoreStep::Stop(why) = restore_step([begun(2), other]) else {
                panic!("it must stop")
            };
            assert!(why.contains("node 3 has data that is not of it"), "{why}");
        }
    }
}
