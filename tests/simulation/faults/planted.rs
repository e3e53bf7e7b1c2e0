//! Known bugs that can be planted in a run, to show that the simulation detects them. They are implemented in the
//! simulated environment, so the product has no switch for any of them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tallykeep_cosign::calls::{COSIGN, HEAD};
use tallykeep_machine::{Command, Group, GroupOutcome, Outcome};
use tallykeep_peer::{Call, Message, Router};
use tallykeep_propose::calls::FORWARD;
use tallykeep_propose::{LeaderQueue, SubmitError};
use tallykeep_raft::NodeAddress;
use tallykeep_raft::calls::{Json, LEADER_GONE, STATUS, StatusRequest};
use tallykeep_tlog::SignedCheckpoint;

/// The planted bugs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Planted {
    /// The disk reports a sync as soon as the log is written: acknowledged before fsync.
    pub acknowledges_before_sync: bool,
    /// Each attempt to apply a forwarded group counts as the first, which disables deduplication by session.
    pub forgets_sessions: bool,
    /// A node that believes it is the leader reads its local state without confirming with a majority.
    pub reads_without_quorum: bool,
    /// No node remembers the progress of its peers. This models a disk rollback while the only node with more data is
    /// gone: no node can notice, and entries are lost.
    pub remembers_nothing: bool,
    /// Every node seems to confirm that the leader is gone: one node's guess is enough for an election.
    pub trusts_one_guess: bool,
    /// No node reports which peers it can reach, so a leader finds no successor and stays although it cannot serve.
    pub never_steps_down: bool,
    /// The leader's checkpoints lack the signatures of the other nodes.
    pub signs_alone: bool,
    /// No node replies to a request for its signature.
    pub never_cosigns: bool,
    /// The files of the log keep the entries that were purged.
    pub keeps_purged_entries: bool,
    /// The state always seems to be in use, so nothing is erased from it.
    pub never_erases: bool,
    /// The archive keeps the earlier version of a file that is replaced.
    pub keeps_old_versions: bool,
}

impl Planted {
    pub const NAMES: [&str; 6] = [
        "ack-before-sync",
        "no-sessions",
        "read-without-quorum",
        "no-memory-of-others",
        "one-guess",
        "no-step-down",
    ];

    /// Returns the bug with this name from [`Planted::NAMES`], or no bug for any other name.
    pub fn named(name: &str) -> Self {
        let [early, sessions, reads, memory, guess, stays] = Self::NAMES.map(|known| known == name);
        Self {
            acknowledges_before_sync: early,
            forgets_sessions: sessions,
            reads_without_quorum: reads,
            remembers_nothing: memory,
            trusts_one_guess: guess,
            never_steps_down: stays,
            ..Self::default()
        }
    }

    /// Plants the bugs that affect a node's replies to its peers.
    pub fn replace_handlers(self, router: &mut Router, leader: LeaderQueue) {
        let real = &Arc::new(router.clone());
        if self.forgets_sessions {
            let state = (leader, Arc::new(AtomicU64::new(0)));
            router.register(FORWARD, &state, async |(leader, opened), from, group| {
                // A new, invented node each time: a second session of the same node would end the first.
                let node = from * 1_000_000 + opened.fetch_add(1, Ordering::Relaxed);
                Ok(submit_in_new_session(&leader, node, group).await)
            });
        }
        if self.remembers_nothing {
            router.register(STATUS, real, async |real, from, request| {
                let Json(mut status) = call_router(&real, from, STATUS, &request).await?;
                (status.memory.watermark, status.memory.displaced) = Default::default();
                Ok(Json(status))
            });
        }
        if self.never_steps_down {
            router.register(STATUS, real, async |real, from, request| {
                let Json(mut status) = call_router(&real, from, STATUS, &request).await?;
                status.reaches.clear();
                Ok(Json(status))
            });
        }
        if self.trusts_one_guess {
            router.register(LEADER_GONE, real, async |real, from, ()| {
                call_router(&real, from, STATUS, &StatusRequest::new(NodeAddress::default())).await
            });
        }
        if self.signs_alone {
            router.register(HEAD, real, async |real, from, request| {
                let text = call_router(&real, from, HEAD, &request).await?;
                let mut signed = SignedCheckpoint::parse(&text).expect("a checkpoint");
                signed.signatures.truncate(2);
                Ok(signed.to_text())
            });
        }
        if self.never_cosigns {
            router.register(COSIGN, &(), |(), _, _| std::future::pending());
        }
    }
}

/// Returns the reply of `router` to a call from node `from`.
async fn call_router<Q: Message, R: Message>(
    router: &Router,
    from: u64,
    call: Call<Q, R>,
    request: &Q,
) -> io::Result<R> {
    call.reply
        .decode(&router.dispatch(from, call.kind(), call.request.encode(request).into()).await?)
}

/// Gives the group a new session, so that a group that is sent again is applied again.
async fn submit_in_new_session(
    leader: &LeaderQueue,
    node: u64,
    mut group: Group,
) -> Result<GroupOutcome, SubmitError> {
    if group.session != 0 {
        let open = Group::outside_session(vec![Command::OpenSession { node }]);
        let opened = leader.submit(open).await?;
        let GroupOutcome::Done(outcomes) = &opened else { return Ok(opened) };
        if let [Outcome::SessionOpened { session }] = outcomes[..] {
            group = Group { session, sequence: 1, acked_below: 0, commands: group.commands };
        }
    }
    leader.submit(group).await
}
