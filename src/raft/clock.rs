//! The cluster's steady time, as this node measures it. [`tallykeep_machine::Clock`] makes the date of it.
//!
//! Steady time advances with the monotonic clock. Followers take it from the leader's status, and a node that has just
//! started takes it from any node that knows it. So it outlives leaders and restarts, and no jump of a wall clock moves
//! it. Wall clocks count only if a majority agrees, and only in two ways:
//!
//! - If no node knows the time, because all were off, the leader moves the date forward to theirs.
//! - The leader slews: it lets the time run a little faster or slower while their date is near, but not the same.

use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use tallykeep_api_types as api;
use tallykeep_machine::format::{CLOCK_ERROR_MS_MAX, CLOCK_SET_SINCE_MS};
use tallykeep_primitives::bounds::CLOCK_SKEW_MS_MAX;

use super::consensus::apply::Progress;
use super::membership::members::Members;
use super::node::{Inner, Leadership, Node};

/// How often the time is compared with the leader's, or with the wall clocks.
const INTERVAL: Duration = Duration::from_millis(500);
/// Slewing changes the pace by one part in this many.
const SLEW_ONE_IN: u32 = 20;
/// How wrong a peer's time may be because of the time that its status took, in ms.
const SAMPLE_ERROR_MS_MAX: u64 = 250;

/// The steady time on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SteadyTime {
    /// The time, in ms.
    pub ms: u64,
    /// See [`tallykeep_machine::Clock::moves`].
    pub moves: u64,
    /// Whether it was measured without a gap. If not, it only goes on from the last stamp.
    pub is_known: bool,
}

/// A peer's clocks, advanced by the time since it reported them.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerClock {
    pub(super) id: u64,
    pub(super) wall_ms: u64,
    pub(super) steady: SteadyTime,
}

/// The time for a batch.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    /// The steady time, in ms.
    pub steady_ms: u64,
    /// The date to which the batch has to move the clock first, in ms since the Unix epoch, because no node knows the time.
    pub start_at_ms: Option<u64>,
    term: u64,
    moves: u64,
    /// When it was made, by the monotonic clock.
    made_at: Duration,
}

/// Measures steady time on one node.
#[derive(Debug, Default)]
pub(super) struct Timekeeper {
    /// The steady time at `read_at`.
    steady: Duration,
    /// When it was last read, by the monotonic clock.
    read_at: Duration,
    /// What slewing has yet to add, in µs.
    slew_us: i64,
    /// The moves of the clock that `steady` comes after.
    moves: u64,
    /// Whether `steady` was measured without a gap. If not, it only goes on from the last stamp.
    is_known: bool,
    /// The last term in which this node has led, and a batch of its own was applied.
    stamped_term: u64,
}

impl Timekeeper {
    /// Brings the time up to `now`, by the monotonic clock, and to what was applied.
    fn advance(&mut self, now: Duration, progress: &Progress) {
        let passed = now.saturating_sub(self.read_at);
        self.read_at = self.read_at.max(now);
        if millis(passed) > CLOCK_ERROR_MS_MAX {
            // A running node reads the time all along. So it was suspended, or its monotonic clock has jumped.
            self.is_known = false;
        } else {
            let most_us = i64::try_from((passed / SLEW_ONE_IN).as_micros()).unwrap_or(i64::MAX);
            let step_us = self.slew_us.clamp(-most_us, most_us);
            self.slew_us -= step_us;
            let step = Duration::from_micros(step_us.unsigned_abs());
            self.steady += if step_us < 0 { passed - step } else { passed + step };
        }
        let stamp = Duration::from_millis(progress.steady_ms);
        if progress.clock.moves > self.moves {
            (self.steady, self.moves, self.is_known) = (stamp, progress.clock.moves, false);
            self.slew_us = 0;
        }
        self.steady = self.steady.max(stamp);
    }

    /// Takes the leader's time, unless this node knows better; or that of any peer that knows better.
    fn adopt(&mut self, peers: &[PeerClock], leader: Option<u64>) {
        let times = peers.iter().map(|peer| (Some(peer.id) == leader, peer.steady));
        let usable = times.filter(|(is_leader, time)| {
            time.moves >= self.moves && (time.is_known, *is_leader) > (self.is_known, false)
        });
        let best =
            usable.max_by_key(|(is_leader, time)| (time.moves, time.is_known, *is_leader, time.ms));
        if let Some((_, SteadyTime { ms, moves, is_known })) = best {
            (self.steady, self.moves, self.is_known) = (Duration::from_millis(ms), moves, is_known);
        }
    }

    /// Slews from the date `date_ms` towards `wall_ms`, if that is near.
    fn steer(&mut self, date_ms: u64, wall_ms: Option<u64>) {
        let near = wall_ms.filter(|wall_ms| wall_ms.abs_diff(date_ms) <= CLOCK_ERROR_MS_MAX);
        self.slew_us = near.map_or(0, |wall_ms| wall_ms.wrapping_sub(date_ms).cast_signed() * 1000);
    }

    fn steady_ms(&self) -> u64 {
        millis(self.steady)
    }
}

/// The wall clock on which a majority of the voters agrees, in ms since the Unix epoch. `own` is this node's id and clock.
fn agreed(own: (u64, u64), peers: &[PeerClock], members: &Members) -> Option<u64> {
    let mut all: Vec<_> = peers.iter().map(|peer| (peer.id, peer.wall_ms)).chain([own]).collect();
    all.retain(|(id, _)| members.is_voter(*id));
    all.sort_unstable_by_key(|(_, wall_ms)| *wall_ms);
    let (_, median_ms) = *all.get(all.len().saturating_sub(1) / 2)?;
    all.retain(|(_, wall_ms)| wall_ms.abs_diff(median_ms) <= CLOCK_SKEW_MS_MAX);
    let is_own_as_good = own.1.abs_diff(median_ms) <= SAMPLE_ERROR_MS_MAX;
    let has_quorum = members.has_quorum(|voter| all.iter().any(|(id, _)| *id == voter));
    has_quorum.then_some(if is_own_as_good { own.1 } else { median_ms })
}

/// Whether a cluster whose date is at least `date_ms` can start at `wall_ms`. If not, the wall clocks are not set yet.
fn is_plausible(wall_ms: u64, date_ms: u64) -> bool {
    wall_ms >= CLOCK_SET_SINCE_MS && date_ms.saturating_sub(wall_ms) <= CLOCK_ERROR_MS_MAX
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Node {
    /// The cluster's date, in ms since the Unix epoch. It goes back only if an operator sets it back.
    pub fn now_ms(&self) -> u64 {
        self.inner.now_ms()
    }

    /// The cluster's steady time, in ms. It is for measuring how much time has passed.
    pub fn steady_ms(&self) -> u64 {
        self.inner.timekeeper().0.steady_ms()
    }

    /// The cluster's clock and the wall clocks, as this node sees them.
    pub fn clock_report(&self) -> api::Clock {
        self.inner.clock_report()
    }

    /// As [`Node::clock_report`], after asking the peers for their clocks.
    pub async fn fresh_clock_report(&self) -> api::Clock {
        self.inner.peers.ask_all().await;
        self.inner.clock_report()
    }

    /// Whether this node leads, does not know the time, and a batch would help.
    pub fn clock_needs_batch(&self) -> bool {
        let inner = &self.inner;
        let Leadership::Local { term } = inner.leadership() else { return false };
        let is_known = inner.steady_time().is_known;
        !is_known && (inner.timekeeper().0.stamped_term != term || inner.start_at_ms().is_some())
    }

    /// Whether this node has measured the time without a gap. If not, the next batch may have to move the clock.
    pub fn knows_time(&self) -> bool {
        self.inner.steady_time().is_known
    }

    /// The time for the next batch in `term`. All batches of earlier terms, and all that move the clock, must be applied
    /// here, and [`Node::stamp_applied`] must follow. `None` in a new cluster, until a majority of the wall clocks agrees.
    pub async fn stamp(&self, term: u64) -> Option<Stamp> {
        let inner = &self.inner;
        if !inner.steady_time().is_known && inner.timekeeper().0.stamped_term != term {
            inner.peers.ask_all().await;
        }
        let mut start_at_ms = None;
        if !inner.steady_time().is_known {
            if inner.progress.borrow().steady_ms == 0 {
                let wall_ms = inner.agreed_wall_ms()?;
                let (mut keeper, _) = inner.timekeeper();
                keeper.steady = Duration::from_millis(wall_ms);
                keeper.is_known = is_plausible(wall_ms, 0);
            } else {
                start_at_ms = inner.start_at_ms();
            }
        }
        let (keeper, progress) = inner.timekeeper();
        let (steady_ms, moves, made_at) =
            (keeper.steady_ms(), progress.clock.moves, keeper.read_at);
        Some(Stamp { steady_ms, start_at_ms, term, moves, made_at })
    }

    /// Notes that the batch with this stamp is applied here. If it has moved the clock, time is measured from there.
    pub fn stamp_applied(&self, stamp: Stamp) {
        let (mut keeper, progress) = self.inner.timekeeper();
        keeper.stamped_term = stamp.term;
        let passed = keeper.read_at.saturating_sub(stamp.made_at);
        if progress.clock.moves > stamp.moves && millis(passed) <= CLOCK_ERROR_MS_MAX {
            keeper.steady = Duration::from_millis(progress.steady_ms) + passed;
            keeper.is_known = true;
        }
    }
}

impl Inner {
    /// The timekeeper, up to date, and the progress that it goes by.
    fn timekeeper(&self) -> (MutexGuard<'_, Timekeeper>, Progress) {
        let mut keeper = self.timekeeper.lock().unwrap_or_else(PoisonError::into_inner);
        let progress = *self.progress.borrow();
        keeper.advance(self.clock.monotonic(), &progress);
        if !keeper.is_known {
            keeper.adopt(&self.peers.clocks(), None);
            keeper.advance(self.clock.monotonic(), &progress);
        }
        (keeper, progress)
    }

    fn now_ms(&self) -> u64 {
        let (keeper, progress) = self.timekeeper();
        match keeper.is_known || progress.steady_ms > 0 {
            true => progress.clock.date_ms(keeper.steady_ms()),
            false => self.clock.wall_ms(),
        }
    }

    pub(super) fn steady_time(&self) -> SteadyTime {
        let (keeper, _) = self.timekeeper();
        SteadyTime { ms: keeper.steady_ms(), moves: keeper.moves, is_known: keeper.is_known }
    }

    /// Takes the time that `peer` has just reported, if it knows better.
    pub(super) fn learn_time(&self, peer: u64, steady: SteadyTime) {
        self.timekeeper().0.adopt(&[PeerClock { id: peer, wall_ms: 0, steady }], None);
    }

    /// The steady time for reads, in ms, if this node leads in `term`. `None` while its first batch may move the clock.
    pub(super) fn steady_ms_for_reads(&self, term: u64) -> Option<u64> {
        let (keeper, _) = self.timekeeper();
        (keeper.is_known || keeper.stamped_term == term).then_some(keeper.steady_ms())
    }

    fn agreed_wall_ms(&self) -> Option<u64> {
        let (members, peers) = (self.members(), self.peers.clocks());
        agreed((self.settings.id, self.clock.wall_ms()), &peers, &members)
    }

    /// The date with which to go on if no node knows the time.
    fn start_at_ms(&self) -> Option<u64> {
        self.agreed_wall_ms().filter(|wall_ms| is_plausible(*wall_ms, self.now_ms()))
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

    /// Follows the leader's time, or slews towards the wall clocks, and logs what is wrong. Runs for ever.
    pub(super) async fn keep_time(&self) {
        let mut logged = Vec::new();
        loop {
            let (leadership, report) = (self.leadership(), self.clock_report());
            {
                let (mut keeper, _) = self.timekeeper();
                let leads = matches!(leadership, Leadership::Local { .. });
                keeper.steer(report.time, report.majority_time.filter(|_| leads));
                if let Leadership::Remote(leader) = leadership {
                    keeper.adopt(&self.peers.clocks(), Some(leader));
                }
            }
            // Before a node is ready, its date may be an old one. But a new cluster waits for the clocks.
            let is_new = self.progress.borrow().steady_ms == 0;
            if self.ready().is_ok() || (is_new && leadership != Leadership::Unknown) {
                log(&report, &mut logged);
            }
            sleep(INTERVAL).await;
        }
    }
}

/// Logs the warnings of a report that are not `logged` yet.
fn log(report: &api::Clock, logged: &mut Vec<&'static str>) {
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

    fn known() -> Timekeeper {
        let steady = Duration::from_millis(NOW_MS);
        Timekeeper { steady, is_known: true, ..Timekeeper::default() }
    }

    /// How far the time has got from the true one after `seconds`, if the wall clocks are `off_ms(second)` away from it.
    fn drift_ms(seconds: u64, off_ms: impl Fn(i64) -> i64) -> i64 {
        let mut keeper = known();
        for second in 0..seconds {
            let true_ms = NOW_MS + second * 1000;
            let wall_ms = true_ms.saturating_add_signed(off_ms(second.cast_signed()));
            keeper.steer(keeper.steady_ms(), Some(wall_ms));
            keeper.advance(Duration::from_secs(second + 1), &Progress::default());
        }
        keeper.steady_ms().cast_signed() - (NOW_MS + seconds * 1000).cast_signed()
    }

    #[test]
    fn a_small_difference_is_slewed_away_and_a_jump_is_not_followed() {
        for sign in [1, -1] {
            assert_eq!(drift_ms(10, |_| sign * 60_000), sign * 500, "no step");
            assert_eq!(drift_ms(2000, |_| sign * 60_000), sign * 60_000);
            assert_eq!(drift_ms(100_000, |_| sign * 8 * HOUR_MS.cast_signed()), 0);
            let many_small = drift_ms(100_000, |second| sign * second * 900);
            assert!(many_small.abs() < 60_000, "{many_small} ms of 25 hours");
        }
    }

    #[test]
    fn a_long_pause_is_not_measured() {
        let mut keeper = known();
        keeper.advance(Duration::from_mins(10), &Progress::default());
        assert_eq!((keeper.is_known, keeper.steady_ms()), (true, NOW_MS + 600_000));
        keeper.advance(Duration::from_hours(1), &Progress::default());
        assert_eq!((keeper.is_known, keeper.steady_ms()), (false, NOW_MS + 600_000));
    }

    /// A node that ran alone while the others were off has counted the time that they have skipped.
    #[test]
    fn a_time_from_before_a_move_is_void() {
        let mut progress = Progress { steady_ms: NOW_MS - HOUR_MS, ..Progress::default() };
        progress.clock.moves = 1;
        let mut keeper = known();
        keeper.advance(Duration::ZERO, &progress);
        let peer = |ms, moves| PeerClock {
            id: 2,
            wall_ms: 0,
            steady: SteadyTime { ms, moves, is_known: true },
        };
        keeper.adopt(&[peer(NOW_MS, 0)], Some(2));
        assert_eq!((keeper.is_known, keeper.steady_ms()), (false, NOW_MS - HOUR_MS));
        keeper.adopt(&[peer(NOW_MS, 0), peer(NOW_MS - 7, 1)], None);
        assert_eq!((keeper.is_known, keeper.steady_ms()), (true, NOW_MS - 7));
    }

    #[test]
    fn wall_clocks_count_only_if_a_majority_agrees() {
        let members = Members::all(&(1..=3).map(|id| (id, NodeAddress::default())).collect());
        let of = |own_ms, peers_ms: &[u64]| {
            let peer = |(id, wall_ms): (u64, &u64)| PeerClock {
                id,
                wall_ms: *wall_ms,
                steady: SteadyTime::default(),
            };
            agreed((1, own_ms), &(2..).zip(peers_ms).map(peer).collect::<Vec<_>>(), &members)
        };
        assert_eq!(of(NOW_MS, &[]), None);
        assert_eq!(of(NOW_MS, &[NOW_MS + HOUR_MS]), None);
        assert_eq!(of(NOW_MS, &[NOW_MS - HOUR_MS, NOW_MS + HOUR_MS]), None);
        assert_eq!(of(NOW_MS + 3000, &[NOW_MS]), Some(NOW_MS));
        assert_eq!(of(NOW_MS + HOUR_MS, &[NOW_MS, NOW_MS + 1]), Some(NOW_MS + 1));
        assert_eq!(of(0, &[NOW_MS, NOW_MS + 1]), Some(NOW_MS));
    }
}
