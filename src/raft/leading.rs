//! What the leader does by itself: it sends heartbeats, and steps down if it cannot serve.
//!
//! Raft keeps a leader for as long as its heartbeats arrive. They may, although its entries are lost, its disk hangs,
//! the replies come too late, or nobody can connect to it. So the leader watches two things:
//!
//! - It is *stalled* if its log stands still, although entries wait or no majority answers its heartbeats. Neither it
//!   nor its followers are ready then. A cluster that is only slow is not stalled: each entry counts as progress.
//! - It is *unreached* if no majority can call it, to forward requests or to read.
//!
//! If either lasts, and the others may be a connected majority without it, it steps down: it sends neither heartbeats
//! nor entries. The others then elect a leader as if its machine were gone, with a pre-vote. openraft has no way to step
//! down, and still takes this node for the leader. So it does not stand in that election, which it would win with its
//! longer log. If the others elect nobody, it continues in the same term.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{sleep, timeout};

use tallykeep_api::Role;

use super::network::REPLY_TIMEOUT;
use super::node::{Inner, Leadership, Node};

/// How often the leader checks itself.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What this node has found out about itself while it leads. Both are false while it does not.
#[derive(Debug, Default)]
pub(super) struct Leading {
    is_stalled: AtomicBool,
    has_stepped_down: AtomicBool,
}

impl Leading {
    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    /// Whether this node must not send heartbeats or entries.
    pub(super) fn has_stepped_down(&self) -> bool {
        self.has_stepped_down.load(Ordering::Relaxed)
    }
}

/// How long something has been true at every check. It counts checks, so that a pause of the process does not count.
#[derive(Default)]
struct Streak(Duration);

impl Streak {
    fn add(&mut self, is_true: bool) -> Duration {
        self.0 = if is_true { self.0 + CHECK_INTERVAL } else { Duration::ZERO };
        self.0
    }
}

impl Node {
    /// Waits until this leader has its lease, without which it cannot propose. Gives up after the time of one lease, or
    /// if no majority can be reached.
    ///
    /// If the followers are far away, the lease lasts only for a moment after each of their replies. A follower whose
    /// write is refused tries again one round trip later, and would miss that moment each time.
    pub async fn wait_for_lease(&self) {
        let inner = &self.inner;
        if inner.has_lease() {
            return;
        }
        let mut metrics = inner.raft.metrics();
        let renewed = async {
            while !inner.has_lease()
                && !inner.peers.quorum_is_lost()
                && metrics.changed().await.is_ok()
            {}
        };
        // Without a lease, the proposal is refused.
        let _ = timeout(inner.lease(), renewed).await;
    }
}

impl Inner {
    /// Sends heartbeats whenever this node leads. Runs until dropped.
    pub(super) async fn send_heartbeats(&self) {
        loop {
            match self.leadership() {
                Leadership::Local { .. } => {
                    // If Raft has stopped, the node stops too.
                    let _ = self.raft.trigger().heartbeat().await;
                    sleep(Duration::from_millis(self.settings.heartbeat_ms)).await;
                }
                was => self.leadership_changed_from(was).await,
            }
        }
    }

    /// Checks that the leader is not stalled.
    ///
    /// # Errors
    /// One sentence, if it is.
    pub(super) fn check_leader_commits(&self) -> Result<(), String> {
        match self.leadership() {
            Leadership::Local { .. } if self.leading.is_stalled() => {
                Err("this node is the leader, but cannot commit".to_owned())
            }
            Leadership::Remote(leader) if self.peers.is_stalled(leader) => {
                Err("the leader cannot commit".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Watches this node in each term in which it leads. Runs until dropped.
    pub(super) async fn step_down_when_stalled(&self) {
        loop {
            let was = self.leadership();
            if let Leadership::Local { term } = was {
                tokio::select! {
                    biased;
                    () = self.leadership_changed_from(was) => {}
                    () = self.watch_term(term) => {}
                }
                self.leading.is_stalled.store(false, Ordering::Relaxed);
                self.leading.has_stepped_down.store(false, Ordering::Relaxed);
            }
            self.leadership_changed_from(was).await;
        }
    }

    async fn watch_term(&self, term: u64) {
        let (mut stalled, mut useless) = (Streak::default(), Streak::default());
        let mut done = self.last_done();
        loop {
            sleep(CHECK_INTERVAL).await;
            let before = std::mem::replace(&mut done, self.last_done());
            let obstacle = self.obstacle(done).filter(|_| done == before);
            let is_stalled = stalled.add(obstacle.is_some()) >= self.patience();
            match (self.leading.is_stalled.swap(is_stalled, Ordering::Relaxed), is_stalled) {
                (false, true) => {
                    tracing::warn!(why = obstacle, "this node is the leader, but cannot commit")
                }
                (true, false) => tracing::info!("this node can commit again"),
                _ => {}
            }
            let why = obstacle.or((!self.is_reached()).then_some("no majority can connect to it"));
            if useless.add(why.is_some() && self.others_may_elect()) >= self.patience() {
                tracing::warn!(why, "stepping down, so that another node can lead");
                self.step_down(term).await;
                useless = Streak::default();
            }
        }
    }

    /// How long the leader may be stalled or unreached: long enough to replace a silent connection and to use the new one.
    fn patience(&self) -> Duration {
        REPLY_TIMEOUT + 2 * Duration::from_millis(self.settings.election_max_ms)
    }

    /// The index of the last entry that is both applied and on this node's disk.
    fn last_done(&self) -> u64 {
        let (_, synced) = self.synced.get();
        self.progress.borrow().applied.unwrap_or(0).min(synced)
    }

    /// What this leader waits for, if anything.
    fn obstacle(&self, done: u64) -> Option<&'static str> {
        let last = self.raft.metrics().borrow_watched().last_log_index.unwrap_or(0);
        if self.synced.get().1 < last {
            Some("its disk does not sync")
        } else if !self.has_lease() {
            Some(
                "no majority answers its heartbeats within four fifths of raft.election_min_ms: the others are down, \
                 slow or far away",
            )
        } else if done < last {
            Some(
                "its heartbeats are answered, but its entries are not committed and applied: large packets may be \
                 lost, or a disk hangs",
            )
        } else {
            None
        }
    }

    /// How long openraft takes writes after it has sent something that a majority has acknowledged.
    fn lease(&self) -> Duration {
        Duration::from_millis(self.settings.election_max_ms)
    }

    fn has_lease(&self) -> bool {
        let acknowledged = self.raft.metrics().borrow_watched().last_quorum_acked;
        acknowledged.is_some_and(|at| at.elapsed() < self.lease())
            || self.members().has_quorum(|id| id != self.settings.id)
    }

    /// Whether a majority, with this node, reports that this node answers.
    fn is_reached(&self) -> bool {
        let (id, reaching) = (self.settings.id, self.peers.reaching(self.settings.id));
        self.members().has_quorum(|other| other != id && !reaching.contains(&other))
    }

    /// Whether another voter reaches a majority without this node, or too few answer to tell.
    fn others_may_elect(&self) -> bool {
        let (members, id) = (self.members(), self.settings.id);
        let answers = self.peers.reachable();
        let is_unknown = !members.has_quorum(|node| node != id && !answers.contains_key(&node));
        is_unknown
            || answers.values().any(|status| {
                let is_out =
                    |node| node == id || (node != status.id && !status.reaches.contains(&node));
                status.takes_part() && members.is_voter(status.id) && members.has_quorum(is_out)
            })
    }

    /// Is silent until another node leads, or the others cannot elect one, or have had the time for several elections.
    /// The reply to the next heartbeat tells openraft of a later term, even if no node can connect to this one.
    async fn step_down(&self, term: u64) {
        self.leading.has_stepped_down.store(true, Ordering::Relaxed);
        let is_replaced = || {
            let others = self.peers.reachable();
            others.values().any(|status| status.role == Role::Leader && status.term > term)
        };
        // No time passes while this node is cut off: it would only step down again.
        let mut waited = Streak::default();
        while waited.add(!self.peers.quorum_is_lost()) < 2 * self.patience()
            && self.others_may_elect()
            && !is_replaced()
        {
            sleep(CHECK_INTERVAL).await;
        }
        self.leading.has_stepped_down.store(false, Ordering::Relaxed);
    }
}
