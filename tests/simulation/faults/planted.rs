//! Known bugs that can be planted in a run, to show that the simulation detects them. The bugs are implemented in the
//! simulated environment, not in the production code.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tallykeep_custody::calls::{COSIGN, HEAD};
use tallykeep_machine::format::CANCELLABLE_MS_MAX;
use tallykeep_machine::{Command, Group, GroupOutcome, Operation, Outcome};
use tallykeep_peer::{Call, Message, Router};
use tallykeep_propose::calls::FORWARD;
use tallykeep_propose::{LeaderQueue, SubmitError};
use tallykeep_raft::NodeAddress;
use tallykeep_raft::calls::{Json, LEADER_GONE, STATUS, StatusRequest};
use tallykeep_tlog::SignedCheckpoint;

use crate::customers;

/// Selects the bugs that are planted in a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Planted {
    /// The disk reports a sync as complete before performing it, so a crash can lose acknowledged writes.
    pub acknowledges_before_sync: bool,
    /// The leader does not deduplicate forwarded commands, so a command that a follower resends is applied twice.
    pub forgets_sessions: bool,
    /// The leader ignores the idempotency key of a forwarded debit, so a client's retry is billed again.
    pub debits_twice: bool,
    /// A node that believes it is the leader reads its local state without confirming with a majority.
    pub reads_without_quorum: bool,
    /// Nodes forget how far each peer's Raft log had advanced. If a peer's disk is rolled back to an old copy, no node
    /// notices, so acknowledged entries can be lost.
    pub forgets_peer_progress: bool,
    /// When a follower asks whether the leader is down, its peers always agree. One follower that cannot reach a
    /// healthy leader can then start an election.
    pub trusts_single_suspicion: bool,
    /// Nodes do not report which peers they can reach. As a result, a stalled leader finds no better-connected
    /// successor, and never steps down.
    pub never_steps_down: bool,
    /// The leader's audit log checkpoints lack the signatures of the other nodes.
    pub signs_alone: bool,
    /// Nodes never reply when they are asked to cosign an audit log checkpoint.
    pub never_cosigns: bool,
    /// The Raft log's files keep purged entries, so redacted text stays on disk.
    pub keeps_purged_entries: bool,
    /// The state machine's storage fails every erasure with a "busy" error, so redacted text is never erased.
    pub never_erases: bool,
    /// The archive keeps the earlier version of each overwritten file, so redacted text stays in the archive.
    pub keeps_old_versions: bool,
}

impl Planted {
    /// Selects the bug with this name, or no bug if the name is unknown.
    pub fn named(name: &str) -> Self {
        Self {
            acknowledges_before_sync: name == "ack-before-sync",
            forgets_sessions: name == "no-sessions",
            debits_twice: name == "double-debit",
            reads_without_quorum: name == "read-without-quorum",
            forgets_peer_progress: name == "no-peer-progress",
            trusts_single_suspicion: name == "single-suspicion",
            never_steps_down: name == "no-step-down",
            ..Self::default()
        }
    }

    /// Plants the bugs that affect a node's replies to its peers.
    pub fn replace_handlers(self, router: &mut Router, leader: LeaderQueue) {
        let real = &Arc::new(router.clone());
        if self.forgets_sessions {
            let state = (leader, Arc::new(AtomicU64::new(0)));
            router.register(FORWARD, &state, async |(leader, opened), from, group| {
                // Use a unique fake node id, because a node can have only one open session.
                let node = from * 1_000_000 + opened.fetch_add(1, Ordering::Relaxed);
                Ok(submit_in_new_session(&leader, node, group).await)
            });
        }
        if self.debits_twice {
            router.register(FORWARD, real, async |real, from, group| {
                call_router(&real, from, FORWARD, &remove_debit_keys(group)).await
            });
        }
        if self.forgets_peer_progress {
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
        if self.trusts_single_suspicion {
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

/// Passes `request` to `router` as if node `from` had sent it, and returns the reply.
async fn call_router<Q: Message, R: Message>(
    router: &Router,
    from: u64,
    call: Call<Q, R>,
    request: &Q,
) -> io::Result<R> {
    call.reply
        .decode(&router.dispatch(from, call.kind(), call.request.encode(request).into()).await?)
}

/// Removes the idempotency keys from the billing clients' debits, and leaves all other commands unchanged.
fn remove_debit_keys(mut group: Group) -> Group {
    for command in Arc::make_mut(&mut group.commands) {
        if let Command::Several { key, operations } = command
            && let [Operation::Check(check)] = &operations[..]
            && check.object.namespace == customers::namespace().id()
        {
            // A debit that may be cancelled keeps its key, or the cancellation would fail before the bill is compared.
            key.take_if(|key| key.ttl_ms != Some(CANCELLABLE_MS_MAX));
        }
    }
    group
}

/// Submits a command group in a new session. This defeats deduplication, so a resent group is applied again.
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
