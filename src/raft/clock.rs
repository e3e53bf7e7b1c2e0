//! This node's measurement of the cluster's steady time. [`tallykeep_machine::Clock`] converts steady time to Unix
//! time.
//!
//! Steady time advances with the monotonic clock. Followers adopt it from the leader's status, and a node that has just
//! started adopts it from any node that knows it. So it survives leader changes and restarts, and is unaffected by wall
//! clock jumps. Wall clocks are used only if a majority of them agrees, and only in two ways:
//!
//! - If no node knows the time, because all were down, the leader sets the cluster's clock forward to the agreed wall
//!   clock time.
//! - The leader slews: it runs the time slightly faster or slower to close a small gap to the agreed wall clock time.

use std::time::Duration;

use parking_lot::MutexGuard;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use tallykeep_api_types as api;
use tallykeep_machine::SteadyMs;
use tallykeep_machine::format::{CLOCK_ERROR_MS_MAX, CLOCK_SET_SINCE_MS};
use tallykeep_primitives::bounds::CLOCK_SKEW_MS_MAX;

use super::consensus::apply::Progress;
use super::membership::members::Members;
use super::node::{Inner, Leadership, Node};

/// Interval between comparisons of this node's time with the leader's time or with the wall clocks.
const INTERVAL: Duration = Duration::from_millis(500);
/// Slewing (gradual clock correction) changes the clock rate by at most 1 / `SLEW_ONE_IN`.
const SLEW_ONE_IN: u32 = 20;
/// Maximum error in a peer's reported time that is attributed to network delay, in ms.
const SAMPLE_ERROR_MS_MAX: u64 = 250;

/// A node's reading of the cluster's steady time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SteadyTime {
    /// The time, in ms.
    pub ms: SteadyMs,
    /// Number of times that the cluster's clock had been set when this reading was taken. See
    /// [`tallykeep_machine::Clock::moves`].
    pub moves: u64,
    /// Whether steady time was measured without interruption. If not, the reading merely counts on from the last
    /// batch's timestamp, and may be too low.
    pub is_known: bool,
}

/// A peer's clock readings, advanced by the time that has elapsed since it reported them.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerClock {
    pub(super) id: u64,
    pub(super) wall_ms: u64,
    pub(super) steady: SteadyTime,
}

/// The timestamp that the leader assigns to a batch.
#[derive(Clone, Copy, Debug)]
pub struct BatchTime {
    /// The steady time, in ms.
    pub steady_ms: SteadyMs,
    /// The Unix time, in ms, to which the cluster's clock must be set before the batch is applied. `None` unless all
    /// nodes have lost track of the time.
    pub start_at_ms: Option<u64>,
    term: u64,
    moves: u64,
    /// When this timestamp was taken, by the monotonic clock.
    made_at: Duration,
}

/// Measures steady time on one node.
#[derive(Debug, Default)]
pub(super) struct Timekeeper {
    /// The steady time at `read_at`.
    steady: Duration,
    /// When `steady` was last updated, by the monotonic clock.
    read_at: Duration,
    /// The correction that slewing still has to apply, in µs.
    slew_us: i64,
    /// Number of times that the cluster's clock had been set when `steady` was last updated.
    moves: u64,
    /// Whether `steady` was measured without interruption. If not, `steady` merely counts on from the last batch's
    /// timestamp, and may be too low.
    is_known: bool,
    /// The last term in which this node was the leader and applied one of its own batches.
    stamped_term: u64,
}

impl Timekeeper {
    /// Updates the steady time for the monotonic clock reading `now`. The result is never earlier than the timestamp of
    /// the last applied batch.
    fn advance(&mut self, now: Duration, progress: &Progress) {
        let passed = now.saturating_sub(self.read_at);
        self.read_at = self.read_at.max(now);
        if to_millis(passed) > CLOCK_ERROR_MS_MAX {
            // A running node reads the time regularly, so this node was suspended or its monotonic clock has jumped.
            self.is_known = false;
        } else {
            let most_us = i64::try_from((passed / SLEW_ONE_IN).as_micros()).unwrap_or(i64::MAX);
            let step_us = self.slew_us.clamp(-most_us, most_us);
            self.slew_us -= step_us;
            let step = Duration::from_micros(step_us.unsigned_abs());
            self.steady += if step_us < 0 { passed - step } else { passed + step };
        }
        let stamp = Duration::from_millis(progress.steady_ms.get());
        if progress.clock.moves > self.moves {
            self.steady = stamp;
            self.moves = progress.clock.moves;
            self.is_known = false;
            self.slew_us = 0;
        }
        self.steady = self.steady.max(stamp);
    }

    /// See [`Node::on_batch_applied`].
    fn record_own_batch(&mut self, stamp: BatchTime, progress: &Progress) {
        self.stamped_term = stamp.term;
        let passed = self.read_at.saturating_sub(stamp.made_at);
        // A batch that sets the clock is in flight alone, so within its term, `progress` has the time that it set. The
        // timestamps of a later leader already include the time that has passed.
        let has_set_clock = progress.term == stamp.term && progress.clock.moves > stamp.moves;
        if has_set_clock && to_millis(passed) <= CLOCK_ERROR_MS_MAX {
            self.steady = Duration::from_millis(progress.steady_ms.get()) + passed;
            self.is_known = true;
        }
    }

    /// Copies the steady time from a peer. A node that has lost track of the time copies it from any peer that has not.
    /// Otherwise the node copies the leader's time, unless only the leader has lost track of the time.
    fn adopt_peer_time(&mut self, peers: &[PeerClock], leader: Option<u64>) {
        let times = peers.iter().map(|peer| (Some(peer.id) == leader, peer.steady));
        let usable = times.filter(|(is_leader, time)| {
            time.moves >= self.moves && (time.is_known, *is_leader) > (self.is_known, false)
        });
        let best =
            usable.max_by_key(|(is_leader, time)| (time.moves, time.is_known, *is_leader, time.ms));
        if let Some((_, SteadyTime { ms, moves, is_known })) = best {
            self.steady = Duration::from_millis(ms.get());
            self.moves = moves;
            self.is_known = is_known;
        }
    }

    /// Starts to gradually correct the cluster's clock, which shows `cluster_ms`, towards the wall clock time
    /// `wall_ms`. Stops correcting if the two times are too far apart.
    fn slew_towards(&mut self, cluster_ms: u64, wall_ms: Option<u64>) {
        let near = wall_ms.filter(|wall_ms| wall_ms.abs_diff(cluster_ms) <= CLOCK_ERROR_MS_MAX);
        self.slew_us =
            near.map_or(0, |wall_ms| wall_ms.wrapping_sub(cluster_ms).cast_signed() * 1000);
    }

    fn steady_ms(&self) -> SteadyMs {
        SteadyMs::new(to_millis(self.steady))
    }
}

/// Returns the wall clock time on which a majority of the voters agrees, in ms since the Unix epoch. `own` is this
/// node's id and wall clock time.
fn majority_wall_ms(own: (u64, u64), peers: &[PeerClock], members: &Members) -> Option<u64> {
    let mut all: Vec<_> = peers.iter().map(|peer| (peer.id, peer.wall_ms)).chain([own]).collect();
    all.retain(|(id, _)| members.is_voter(*id));
    all.sort_unstable_by_key(|(_, wall_ms)| *wall_ms);
    let (_, median_ms) = *all.get(all.len().saturating_sub(1) / 2)?;
    all.retain(|(_, wall_ms)| wall_ms.abs_diff(median_ms) <= CLOCK_SKEW_MS_MAX);
    let is_own_as_good = own.1.abs_diff(median_ms) <= SAMPLE_ERROR_MS_MAX;
    let has_quorum = members.has_quorum(|voter| all.iter().any(|(id, _)| *id == voter));
    has_quorum.then_some(if is_own_as_good { own.1 } else { median_ms })
}

/// Returns true if the cluster's clock, which shows at least `cluster_ms`, can resume at the wall clock time `wall_ms`.
/// Otherwise the wall clocks are assumed not to be set yet.
fn is_wall_time_plausible(wall_ms: u64, cluster_ms: u64) -> bool {
    wall_ms >= CLOCK_SET_SINCE_MS && cluster_ms.saturating_sub(wall_ms) <= CLOCK_ERROR_MS_MAX
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Node {
    /// Returns the time on the cluster's clock, in ms since the Unix epoch. The time decreases only if an operator sets
    /// the clock back.
    pub fn now_ms(&self) -> u64 {
        self.inner.now_ms()
    }

    /// Returns the cluster's steady time, in ms. Use it to measure elapsed time.
    pub fn steady_ms(&self) -> SteadyMs {
        self.inner.lock_timekeeper().0.steady_ms()
    }

    /// Returns the cluster's clock and its steady time in ms, both read at the same moment.
    pub fn read_clock(&self) -> (tallykeep_machine::Clock, SteadyMs) {
        let (keeper, progress) = self.inner.lock_timekeeper();
        (progress.clock, keeper.steady_ms())
    }

    /// Returns this node's view of the cluster's clock and of the wall clocks.
    pub fn clock_report(&self) -> api::Clock {
        self.inner.clock_report()
    }

    /// Queries the peers' clocks, and then returns [`Node::clock_report`].
    pub async fn fresh_clock_report(&self) -> api::Clock {
        self.inner.peers.refresh_all().await;
        self.inner.clock_report()
    }

    /// Returns true if this node is the leader, has lost track of the steady time, and could restart the cluster's
    /// clock by proposing a batch.
    pub fn clock_needs_batch(&self) -> bool {
        let inner = &self.inner;
        let Leadership::Local { term } = inner.leadership() else { return false };
        let is_known = inner.steady_time().is_known;
        !is_known
            && (inner.lock_timekeeper().0.stamped_term != term || inner.resume_time_ms().is_some())
    }

    /// Returns true if steady time was measured without interruption. If not, the next batch may have to set the
    /// cluster's clock.
    pub fn is_time_known(&self) -> bool {
        self.inner.steady_time().is_known
    }

    /// Returns the timestamp for the next batch in `term`. This node must already have applied all batches of earlier
    /// terms, and all batches that set the cluster's clock. The caller must call [`Node::on_batch_applied`] afterwards.
    /// In a new cluster, returns `None` until a majority of the wall clocks agrees.
    pub async fn next_batch_time(&self, term: u64) -> Option<BatchTime> {
        let inner = &self.inner;
        if !inner.steady_time().is_known && inner.lock_timekeeper().0.stamped_term != term {
            inner.peers.refresh_except_standbys().await;
        }
        let mut start_at_ms = None;
        if !inner.steady_time().is_known {
            if inner.progress.borrow().steady_ms == SteadyMs::ZERO {
                let wall_ms = inner.agreed_wall_ms()?;
                let (mut keeper, _) = inner.lock_timekeeper();
                keeper.steady = Duration::from_millis(wall_ms);
                keeper.is_known = is_wall_time_plausible(wall_ms, 0);
            } else {
                start_at_ms = inner.resume_time_ms();
            }
        }
        let (keeper, progress) = inner.lock_timekeeper();
        let steady_ms = keeper.steady_ms();
        let moves = progress.clock.moves;
        let made_at = keeper.read_at;
        Some(BatchTime { steady_ms, start_at_ms, term, moves, made_at })
    }

    /// Records that this node has applied the batch with this timestamp. If the batch set the cluster's clock, time is
    /// measured from the new value.
    pub fn on_batch_applied(&self, stamp: BatchTime) {
        let (mut keeper, progress) = self.inner.lock_timekeeper();
        keeper.record_own_batch(stamp, &progress);
    }
}

impl Inner {
    /// Locks the timekeeper, updates its steady time, and returns it together with the state machine's progress at that
    /// moment.
    fn lock_timekeeper(&self) -> (MutexGuard<'_, Timekeeper>, Progress) {
        let mut keeper = self.timekeeper.lock();
        let progress = *self.progress.borrow();
        keeper.advance(self.clock.monotonic(), &progress);
        if !keeper.is_known {
            keeper.adopt_peer_time(&self.peers.clocks(), None);
            keeper.advance(self.clock.monotonic(), &progress);
        }
        (keeper, progress)
    }

    fn now_ms(&self) -> u64 {
        let (keeper, progress) = self.lock_timekeeper();
        match keeper.is_known || progress.steady_ms > SteadyMs::ZERO {
            true => progress.clock.to_unix_ms(keeper.steady_ms()),
            false => self.clock.wall_ms(),
        }
    }

    pub(super) fn steady_time(&self) -> SteadyTime {
        let (keeper, _) = self.lock_timekeeper();
        SteadyTime { ms: keeper.steady_ms(), moves: keeper.moves, is_known: keeper.is_known }
    }

    /// Copies the steady time that `peer` has just reported, if this node has lost track of the time and the peer has
    /// not.
    pub(super) fn adopt_peer_time(&self, peer: u64, steady: SteadyTime) {
        self.lock_timekeeper()
            .0
            .adopt_peer_time(&[PeerClock { id: peer, wall_ms: 0, steady }], None);
    }

    /// Returns the steady time, in ms, that the leader of `term` uses for reads. Returns `None` while the leader's
    /// first batch may still set the cluster's clock.
    pub(super) fn steady_ms_for_reads(&self, term: u64) -> Option<SteadyMs> {
        let (keeper, _) = self.lock_timekeeper();
        (keeper.is_known || keeper.stamped_term == term).then_some(keeper.steady_ms())
    }

    fn agreed_wall_ms(&self) -> Option<u64> {
        let members = self.members();
        let peers = self.peers.clocks();
        majority_wall_ms((self.settings.id, self.clock.wall_ms()), &peers, &members)
    }

    /// Returns the Unix time, in ms, at which the cluster's clock resumes if all nodes have lost track of the time.
    fn resume_time_ms(&self) -> Option<u64> {
        self.agreed_wall_ms().filter(|wall_ms| is_wall_time_plausible(*wall_ms, self.now_ms()))
    }

    pub(super) fn clock_report(&self) -> api::Clock {
        let unconfirmed_ms = self.progress.borrow().clock.unconfirmed_ms;
        api::Clock {
            node: self.settings.id,
            majority_time: self.agreed_wall_ms(),
            time: self.now_ms(),
            wall_time: self.clock.wall_ms(),
            unconfirmed_ms,
        }
    }

    /// Keeps this node's time synchronized, and logs clock warnings. A follower tracks the leader's time, and the
    /// leader tracks the nodes' wall clocks. Runs until dropped.
    pub(super) async fn synchronize_time(&self) {
        let mut logged = Vec::new();
        loop {
            let leadership = self.leadership();
            let report = self.clock_report();
            {
                let (mut keeper, _) = self.lock_timekeeper();
                let leads = matches!(leadership, Leadership::Local { .. });
                let majority_time = if leads { report.majority_time } else { None };
                keeper.slew_towards(report.time, majority_time);
                if let Leadership::Remote(leader) = leadership {
                    keeper.adopt_peer_time(&self.peers.clocks(), Some(leader));
                }
            }
            // Before a node is ready, its view of the cluster's clock may be outdated. But a new cluster waits for the
            // clocks.
            let is_new = self.progress.borrow().steady_ms == SteadyMs::ZERO;
            if self.ready().is_ok() || (is_new && leadership != Leadership::Unknown) {
                log_warnings(&report, &mut logged);
            }
            sleep(INTERVAL).await;
        }
    }
}

/// Logs the warnings of `report` that are not yet in `logged`.
fn log_warnings(report: &api::Clock, logged: &mut Vec<&'static str>) {
    let api::Clock { time, wall_time, unconfirmed_ms, .. } = *report;
    let warnings = report.warnings();
    for warning in warnings.iter().filter(|warning| !logged.contains(warning)) {
        tracing::warn!(cluster_ms = time, wall_ms = wall_time, unconfirmed_ms, "{warning}");
    }
    if warnings.is_empty() && !logged.is_empty() {
        tracing::info!("the clocks agree again");
    }
    *logged = warnings;
}

#[cfg(test)]
mod tests {
    use super::super::types::NodeAddress;
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: u64 = 3_600_000;

    fn synchronized_keeper() -> Timekeeper {
        let steady = Duration::from_millis(NOW_MS);
        Timekeeper { steady, is_known: true, ..Timekeeper::default() }
    }

    /// Simulates `seconds` seconds in which the wall clock is off by `offset_ms(second)`. Returns
    /// how far the timekeeper ends up ahead of the true time.
    fn drift_ms(seconds: u64, offset_ms: impl Fn(i64) -> i64) -> i64 {
        let mut keeper = synchronized_keeper();
        for second in 0..seconds {
            let true_ms = NOW_MS + second * 1000;
            let wall_ms = true_ms.saturating_add_signed(offset_ms(second.cast_signed()));
            keeper.slew_towards(keeper.steady_ms().get(), Some(wall_ms));
            keeper.advance(Duration::from_secs(second + 1), &Progress::default());
        }
        keeper.steady_ms().get().cast_signed() - (NOW_MS + seconds * 1000).cast_signed()
    }

    #[test]
    fn cluster_time_follows_small_wall_clock_offsets_gradually_but_ignores_jumps() {
        for sign in [1, -1] {
            assert_eq!(drift_ms(10, |_| sign * 60_000), sign * 500, "the correction is gradual");
            assert_eq!(drift_ms(2000, |_| sign * 60_000), sign * 60_000);
            assert_eq!(drift_ms(100_000, |_| sign * 8 * HOUR_MS.cast_signed()), 0);
            let many_small = drift_ms(100_000, |second| sign * second * 900);
            assert!(many_small.abs() < 60_000, "{many_small} ms of 25 hours");
        }
    }

    #[test]
    fn a_long_process_pause_makes_the_cluster_time_unknown() {
        let mut keeper = synchronized_keeper();
        keeper.advance(Duration::from_mins(10), &Progress::default());
        assert_eq!((keeper.is_known, keeper.steady_ms().get()), (true, NOW_MS + 600_000));
        keeper.advance(Duration::from_hours(1), &Progress::default());
        assert_eq!((keeper.is_known, keeper.steady_ms().get()), (false, NOW_MS + 600_000));
    }

    /// `moves` counts the clock adjustments that a node has applied. This node has applied one, so
    /// it must ignore the time of a peer that has applied none.
    #[test]
    fn peer_times_from_before_a_clock_adjustment_are_ignored() {
        let mut progress =
            Progress { steady_ms: SteadyMs::new(NOW_MS - HOUR_MS), ..Progress::default() };
        progress.clock.moves = 1;
        let mut keeper = synchronized_keeper();
        keeper.advance(Duration::ZERO, &progress);
        let peer = |ms, moves| PeerClock {
            id: 2,
            wall_ms: 0,
            steady: SteadyTime { ms: SteadyMs::new(ms), moves, is_known: true },
        };
        keeper.adopt_peer_time(&[peer(NOW_MS, 0)], Some(2));
        assert_eq!((keeper.is_known, keeper.steady_ms().get()), (false, NOW_MS - HOUR_MS));
        keeper.adopt_peer_time(&[peer(NOW_MS, 0), peer(NOW_MS - 7, 1)], None);
        assert_eq!((keeper.is_known, keeper.steady_ms().get()), (true, NOW_MS - 7));
    }

    /// This node leads Raft term 4 and proposes a batch that sets the clock. The batch takes three
    /// seconds to commit. If the node is still the leader, it must add those seconds itself. If a
    /// new leader took over in term 5, that leader's timestamps already include them.
    #[test]
    fn the_time_taken_to_commit_a_clock_change_is_added_to_cluster_time_only_once() {
        let start_at_ms = Some(NOW_MS);
        let made_at = Duration::ZERO;
        let stamp = BatchTime {
            steady_ms: SteadyMs::new(NOW_MS - 500),
            start_at_ms,
            term: 4,
            moves: 0,
            made_at,
        };
        for (term, steady_ms, is_known) in [(4, NOW_MS, true), (5, NOW_MS + 3000, false)] {
            let mut progress =
                Progress { term, steady_ms: SteadyMs::new(steady_ms), ..Progress::default() };
            progress.clock.moves = 1;
            let mut keeper = Timekeeper::default();
            keeper.advance(Duration::from_secs(3), &progress);
            keeper.record_own_batch(stamp, &progress);
            assert_eq!((keeper.steady_ms().get(), keeper.is_known), (NOW_MS + 3000, is_known));
        }
    }

    #[test]
    fn a_wall_clock_time_is_accepted_only_if_a_majority_of_nodes_report_a_similar_time() {
        let members =
            Members::all_voters(&(1..=3).map(|id| (id, NodeAddress::default())).collect());
        let majority_time = |own_ms, peers_ms: &[u64]| {
            let peer = |(id, wall_ms): (u64, &u64)| PeerClock {
                id,
                wall_ms: *wall_ms,
                steady: SteadyTime::default(),
            };
            majority_wall_ms(
                (1, own_ms),
                &(2..).zip(peers_ms).map(peer).collect::<Vec<_>>(),
                &members,
            )
        };
        assert_eq!(majority_time(NOW_MS, &[]), None);
        assert_eq!(majority_time(NOW_MS, &[NOW_MS + HOUR_MS]), None);
        assert_eq!(majority_time(NOW_MS, &[NOW_MS - HOUR_MS, NOW_MS + HOUR_MS]), None);
        assert_eq!(majority_time(NOW_MS + 3000, &[NOW_MS]), Some(NOW_MS));
        assert_eq!(majority_time(NOW_MS + HOUR_MS, &[NOW_MS, NOW_MS + 1]), Some(NOW_MS + 1));
        assert_eq!(majority_time(0, &[NOW_MS, NOW_MS + 1]), Some(NOW_MS));
    }
}
