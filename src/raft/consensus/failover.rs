//! Replaces a leader whose process has ended, without waiting for its lease.
//!
//! Each follower has a call at the leader that is answered only when the leader resigns. If its process ends, the machine
//! closes the connection, and from then on refuses new ones. So the followers know within milliseconds that nobody leads
//! any more.
//!
//! One node may be wrong about that, for example behind a firewall that rejects its connections. So it asks the others
//! to try too, and stands for election only if a majority is refused. This takes the place of the pre-vote. Only the
//! lease is ignored, and no other rule by which nodes vote. Reads do not rely on leases (`read.rs`).
//!
//! A majority may be wrong too, behind a firewall at the leader. That leader may win the next election, while it refuses
//! connections. So a refusal counts only if the leader has answered in its term. Otherwise it resigns (`supervisor/`).
//!
//! If a whole machine is gone, or its network, nobody refuses connections, and the followers wait for the election
//! timeout.

use std::cmp::Reverse;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::time::{sleep, timeout};

use tallykeep_api_types::Role;

use crate::calls::{LEADER_GONE, RESIGNED};
use crate::membership::peers::Status;
use crate::node::{Inner, Leadership};

/// How long a follower waits before it asks again whether the leader's process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The same after many failures: the leader runs, but always closes the connection, for example because a certificate
/// has expired.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// How long a follower waits for another one to be elected, before it looks again.
const TURN: Duration = Duration::from_millis(100);
/// How long the others may take to confirm. After that, the election timeout is as fast.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

impl Inner {
    /// Returns once this node does not lead any more.
    pub(crate) async fn wait_for_step_down(&self) {
        while let was @ Leadership::Local { .. } = self.leadership() {
            self.leadership_changed_from(was).await;
        }
    }

    /// Answers another follower with this node's status, if this node's connections to its leader are refused.
    pub(crate) async fn confirm_leader_gone(&self) -> io::Result<Status> {
        let was = self.leadership();
        match was {
            Leadership::Remote(leader)
                if self.is_gone(leader).await && self.leadership() == was =>
            {
                Ok(self.status())
            }
            _ => Err(io::Error::other("this node does not consider its leader dead")),
        }
    }

    /// Whether `leader` has answered this node in its term, and now refuses connections.
    async fn is_gone(&self, leader: u64) -> bool {
        let term = self.raft.server_metrics().borrow_watched().vote.leader_id.term;
        self.peers.last_term_of(leader) >= Some(term) && self.peers.refuses(leader).await
    }

    /// Replaces each leader that dies. Runs until dropped.
    pub(crate) async fn replace_dead_leaders(&self) {
        loop {
            let was = self.leadership();
            if let Leadership::Remote(leader) = was {
                tokio::select! {
                    () = self.replace_when_dead(leader) => {}
                    () = self.leadership_changed_from(was) => continue,
                }
            }
            self.leadership_changed_from(was).await;
        }
    }

    /// Returns once this node stands for election.
    async fn replace_when_dead(&self, leader: u64) {
        // Otherwise a new leader could not be found gone before the next regular round.
        self.peers.refresh(leader).await;
        let mut pause = POLL_INTERVAL;
        loop {
            // A new member has no link for a moment.
            if let Some(link) = self.peers.link(leader) {
                if link.call(RESIGNED, &()).await.is_ok() {
                    // Its successor is being elected.
                    sleep(TURN).await;
                    continue;
                }
                if self.is_gone(leader).await && self.succeed(leader).await {
                    return;
                }
            }
            sleep(pause).await;
            pause = POLL_INTERVAL_MAX.min(2 * pause);
        }
    }

    /// Stands for election, if a majority finds `leader` gone, and this node has the longest log among them. Returns
    /// whether it does.
    async fn succeed(&self, leader: u64) -> bool {
        let (members, id) = (self.members(), self.settings.id);
        let vote = self.raft.server_metrics().borrow_watched().vote;
        if !self.gate.is_open() || self.check_trusted().is_err() || !members.is_voter(id) {
            return false;
        }
        let others = members.nodes.keys().copied();
        let others =
            others.filter(|other| ![id, leader].contains(other) && members.is_voter(*other));
        let answers = join_all(others.map(async |other| {
            let call = self.peers.link(other)?.call(LEADER_GONE, &());
            Some(timeout(CONFIRM_TIMEOUT, call).await.ok()?.ok()?.0)
        }));
        // This node's status comes last. If it were older than the others', two nodes could leave it to each other.
        let mut agreeing: Vec<Status> = answers.await.into_iter().flatten().collect();
        agreeing.push(self.status());
        agreeing.retain(|status| {
            (status.leader, status.term) == (Some(leader), vote.leader_id.term)
                && status.role != Role::Joining
        });
        let fitness = |status: &&Status| (status.last_log, status.is_fit(), Reverse(status.id));
        let is_fittest = agreeing.iter().max_by_key(fitness).is_some_and(|status| status.id == id);
        if !is_fittest || !members.has_quorum(|node| agreeing.iter().any(|it| it.id == node)) {
            return false;
        }
        tracing::warn!(leader, "the leader's process has exited: starting an election");
        // openraft ignores this if the vote has changed meanwhile.
        let request = TransferLeaderRequest::new(vote, id, None);
        matches!(self.raft.handle_transfer_leader(request).await, Ok(Ok(())))
    }
}
