//! Known bugs that can be planted in a run, to show that it finds them. They are in the simulated parts around the
//! node, so the product has no switch for any of them.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

use tallykeep_machine::{Command, Group, GroupOutcome, Outcome};
use tallykeep_peer::{Handler, OrderedRequest, Reply, RequestKind};
use tallykeep_propose::{ForwardReply, LeaderQueue, SubmitError};
use tallykeep_raft::{NodeAddress, Status};
use tallykeep_tlog::SignedCheckpoint;
use tallykeep_types::codec;

/// The planted bugs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Planted {
    /// The disk reports a sync as soon as the log is written: acknowledged before fsync.
    pub acknowledges_before_sync: bool,
    /// Each attempt to carry out a forwarded group counts as the first: session dedup off.
    pub forgets_sessions: bool,
    /// A node that believes that it leads reads its own state: no round with a majority.
    pub reads_without_quorum: bool,
    /// No node remembers what another one has had. The same happens if a disk goes back in time and the only node that
    /// knew more is gone: nobody can notice, and entries are lost.
    pub remembers_nothing: bool,
    /// Every node seems to confirm that the leader is gone: one node's guess is enough for an election.
    pub trusts_one_guess: bool,
    /// No node reports whom it reaches, so a leader finds no successors: it stays although it cannot serve.
    pub never_steps_down: bool,
    /// The leader's checkpoints lack the signatures of the other nodes.
    pub signs_alone: bool,
    /// No node answers a request for its signature.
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

    /// The bug of one of [`Planted::NAMES`], or none.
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
}

/// Answers peers like the node, except for the planted bugs.
pub struct Faulty {
    requests: Box<dyn Handler>,
    leader: LeaderQueue,
    planted: Planted,
    opened: AtomicU64,
}

impl Faulty {
    pub fn new(requests: Box<dyn Handler>, leader: LeaderQueue, planted: Planted) -> Self {
        Self { requests, leader, planted, opened: AtomicU64::new(0) }
    }

    /// Gives each group a new session, so that a group that is sent again is carried out again.
    fn forward(&self, from: u64, payload: Bytes) -> BoxFuture<'static, io::Result<Vec<u8>>> {
        // A new, invented node each time: a second session of the same node would end the first.
        let node = from * 1_000_000 + self.opened.fetch_add(1, Ordering::Relaxed);
        let leader = self.leader.clone();
        Box::pin(async move {
            let group: Group = codec::decode(&payload)?;
            let reply = match anew(&leader, node, group).await {
                Ok(outcome) => ForwardReply::Decided(outcome),
                Err(error) => ForwardReply::Refused(error),
            };
            Ok(codec::encode(&reply))
        })
    }
}

impl Handler for Faulty {
    fn call(
        &self,
        from: u64,
        kind: RequestKind,
        payload: Bytes,
    ) -> BoxFuture<'static, io::Result<Vec<u8>>> {
        match kind {
            RequestKind::Forward if self.planted.forgets_sessions => self.forward(from, payload),
            RequestKind::Status if self.planted.remembers_nothing => {
                let answer = self.requests.call(from, kind, payload);
                Box::pin(async move {
                    let mut status: Status = serde_json::from_slice(&answer.await?)?;
                    (status.memory.watermark, status.memory.displaced) = Default::default();
                    Ok(serde_json::to_vec(&status)?)
                })
            }
            RequestKind::Status if self.planted.never_steps_down => {
                let answer = self.requests.call(from, kind, payload);
                Box::pin(async move {
                    let mut status: Status = serde_json::from_slice(&answer.await?)?;
                    status.reaches.clear();
                    Ok(serde_json::to_vec(&status)?)
                })
            }
            RequestKind::LeaderGone if self.planted.trusts_one_guess => {
                let nowhere = codec::encode(&NodeAddress::default());
                self.requests.call(from, RequestKind::Status, nowhere.into())
            }
            RequestKind::Head if self.planted.signs_alone => {
                let answer = self.requests.call(from, kind, payload);
                Box::pin(async move {
                    let text = String::from_utf8(answer.await?).expect("a checkpoint is text");
                    let mut signed = SignedCheckpoint::parse(&text).expect("a checkpoint");
                    signed.signatures.truncate(2);
                    Ok(signed.to_text().into_bytes())
                })
            }
            RequestKind::Cosign if self.planted.never_cosigns => Box::pin(std::future::pending()),
            _ => self.requests.call(from, kind, payload),
        }
    }

    fn appends(
        &self,
        requests: mpsc::Receiver<OrderedRequest>,
        replies: mpsc::Sender<Reply>,
    ) -> BoxFuture<'static, ()> {
        self.requests.appends(requests, replies)
    }
}

async fn anew(
    leader: &LeaderQueue,
    node: u64,
    mut group: Group,
) -> Result<GroupOutcome, SubmitError> {
    if group.session != 0 {
        let open = Group::outside_session(vec![Command::OpenSession { node }]);
        let opened = leader.submit(open).await?;
        let GroupOutcome::Done(outcomes) = &opened else { return Ok(opened) };
        if let [Outcome::SessionOpened { session }] = outcomes[..] {
            group = Group { session, sequence: 1, answered_below: 0, commands: group.commands };
        }
    }
    leader.submit(group).await
}
