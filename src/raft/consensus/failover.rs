//! Fast failover: replaces a leader that is gone, without waiting for the election timeout.
//!
//! Each follower keeps a call open that the leader completes only when it resigns. If the leader's process exits, its
//! operating system closes the connection and refuses new ones. So the followers detect the exit within milliseconds.
//!
//! A single node may be mistaken, for example behind a firewall that rejects its connections. So it asks the other
//! nodes to connect too, and campaigns only if a majority finds the leader gone. This replaces the pre-vote.
//! Only the lease is ignored; all other voting rules apply. Reads do not rely on leases (`read.rs`).
//!
//! A majority may be mistaken too, if there is a firewall at the leader. That leader may win the next election while it
//! still refuses connections. So a refused connection counts only if the leader has replied during its term. Otherwise
//! the leader resigns (`supervisor/`).
//!
//! If a whole machine or its network fails, connections time out instead of being refused. The leader then counts as
//! gone once a majority has not heard from it for the duration of its lease, after which it accepts no writes anyway.
//! Raft would wait for a random time in addition, to avoid split votes. Here the followers agree on one candidate.

use std::cmp::Reverse;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::time::{sleep, timeout};

use tallykeep_api_types::Role;

use crate::calls::{LEADER_GONE, RESIGNED};
use crate::membership::peers::Status;
use crate::node::{Inner, Leadership};
use crate::types::Vote;

/// Initial interval between a follower's checks of whether the leader is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum interval between checks of whether the leader is gone. The interval grows to this value if the
/// leader is running but keeps closing the connection, for example because a certificate has expired.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// How long a follower waits for the election of a successor before it checks again.
const SUCCESSOR_WAIT: Duration = Duration::from_millis(100);
/// Timeout for the other followers to confirm that the leader is gone. Waiting longer would be no faster than the
/// normal election timeout.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

impl Inner {
    /// Waits until this node is no longer the leader.
    pub(crate) async fn wait_for_step_down(&self) {
        while let was @ Leadership::Local { .. } = self.leadership() {
            self.wait_for_leader_change(was).await;
        }
    }

    /// Returns this node's status to another follower if this node too considers the leader gone. Fails otherwise.
    pub(crate) async fn confirm_leader_gone(&self) -> io::Result<Status> {
        let was = self.leadership();
        let is_gone = match was {
            // A connection to a dead machine would take longer to fail than the lease to expire.
            Leadership::Remote(leader) => tokio::select! {
                biased;
                () = self.wait_for_leader_silence() => true,
                has_exited = self.has_leader_exited(leader) => has_exited,
            },
            _ => false,
        };
        if is_gone && self.leadership() == was {
            return Ok(self.status());
        }
        Err(io::Error::other("this node does not consider its leader dead"))
    }

    /// Returns how much longer the leader may remain silent. That is a whole lease if this node has not heard from it
    /// since starting or voting, and longer if disks may still be delaying its first heartbeats.
    fn remaining_lease(&self) -> Duration {
        let contact = self.raft.metrics().borrow_watched().last_leader_contact;
        let silence = contact.map(|at| at.elapsed()).unwrap_or_default();
        self.lease_duration().saturating_sub(silence).max(self.synced.remaining_election_time())
    }

    async fn wait_for_leader_silence(&self) {
        while !self.remaining_lease().is_zero() {
            sleep(self.remaining_lease()).await;
        }
    }

    /// Returns true if `leader` has replied to this node during its term, and now refuses connections.
    async fn has_leader_exited(&self, leader: u64) -> bool {
        let term = self.raft.server_metrics().borrow_watched().vote.leader_id.term;
        self.peers.last_status_of(leader).is_some_and(|status| status.term >= term)
            && self.peers.refuses_connections(leader).await
    }

    /// Starts an election whenever the leader is gone. Runs until dropped.
    pub(crate) async fn replace_dead_leaders(&self) {
        loop {
            let was = self.leadership();
            if let Leadership::Remote(leader) = was {
                tokio::select! {
                    () = self.campaign_on_leader_exit(leader) => {}
                    () = self.campaign_on_leader_silence(leader) => {}
                    () = self.wait_for_leader_change(was) => continue,
                }
            }
            self.wait_for_leader_change(was).await;
        }
    }

    /// Monitors `leader`, and returns once it has exited and this node has started an election.
    async fn campaign_on_leader_exit(&self, leader: u64) {
        // Without a status from its term, a new leader's exit could not be detected before the next regular status
        // round.
        self.peers.refresh(leader).await;
        let mut pause = POLL_INTERVAL;
        loop {
            // A new member has no link for a moment.
            if let Some(link) = self.peers.link(leader) {
                if link.call(RESIGNED, &()).await.is_ok() {
                    // Its successor is being elected.
                    sleep(SUCCESSOR_WAIT).await;
                    continue;
                }
                if self.has_leader_exited(leader).await
                    && let Some(vote) = self.seek_nomination(leader).await
                    && self.try_campaign(leader, vote).await
                {
                    return;
                }
            }
            sleep(pause).await;
            pause = POLL_INTERVAL_MAX.min(2 * pause);
        }
    }

    /// Returns once `leader` has been silent for its lease, and this node has started an election.
    async fn campaign_on_leader_silence(&self, leader: u64) {
        loop {
            self.wait_for_leader_silence().await;
            let mut pause = POLL_INTERVAL;
            while self.remaining_lease().is_zero() {
                // The leader may have returned while the other followers were replying.
                if let Some(vote) = self.seek_nomination(leader).await
                    && self.remaining_lease().is_zero()
                    && self.try_campaign(leader, vote).await
                {
                    return;
                }
                sleep(pause).await;
                pause = POLL_INTERVAL_MAX.min(2 * pause);
            }
        }
    }

    /// Asks the other followers whether `leader` is gone. If a majority confirms it, and this node has the longest log in
    /// that majority, returns the vote that this node had when it asked.
    async fn seek_nomination(&self, leader: u64) -> Option<Vote> {
        let members = self.members();
        let id = self.settings.id;
        let vote = self.raft.server_metrics().borrow_watched().vote;
        if !self.gate.has_joined() || self.check_data_intact().is_err() || !members.is_voter(id) {
            return None;
        }
        let others = members.nodes.keys().copied();
        let others =
            others.filter(|other| ![id, leader].contains(other) && members.is_voter(*other));
        let replies = join_all(others.map(async |other| {
            let call = self.peers.link(other)?.call(LEADER_GONE, &());
            Some(timeout(CONFIRM_TIMEOUT, call).await.ok()?.ok()?.0)
        }));
        // This node's status is read last. If it were older than the others, two nodes could each defer to the other.
        let mut agreeing: Vec<Status> = replies.await.into_iter().flatten().collect();
        agreeing.push(self.status());
        agreeing.retain(|status| {
            (status.leader, status.term) == (Some(leader), vote.leader_id.term)
                && status.role != Role::Joining
        });
        let fitness = |status: &&Status| (status.last_log, status.can_lead(), Reverse(status.id));
        let is_fittest = agreeing.iter().max_by_key(fitness).is_some_and(|status| status.id == id);
        let has_majority = members.has_quorum(|node| agreeing.iter().any(|it| it.id == node));
        (is_fittest && has_majority).then_some(vote)
    }

    /// Asks Raft to start an election at once, and returns true if it has received the request. Raft ignores the request
    /// if this node's vote is no longer `vote`.
    async fn try_campaign(&self, leader: u64, vote: Vote) -> bool {
        tracing::warn!(leader, "a majority has lost the leader: starting an election");
        let request = TransferLeaderRequest::new(vote, self.settings.id, None);
        matches!(self.raft.handle_transfer_leader(request).await, Ok(Ok(())))
    }
}
