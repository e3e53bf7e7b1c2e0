//! Compares the answers of limiters, and so checks that they count correctly.
//!
//! The answer to an admitted check has the `remaining` requests after it. So in one window of one identifier, with one
//! limit, no two admitted checks may have the same value: that would be a double grant. All values are below the limit,
//! so this is also the only way to admit more than the limit. A double grant is found immediately.
//!
//! Once a window can get no more answers, it is checked a second time. The lowest value shows how many checks were
//! counted. If a check was refused, the whole limit was counted. Each counted check must have a value that was seen, or
//! a lost answer. Otherwise the limiter counted a check that nobody sent, or refused one that it should have admitted.
//! This requires that no other client checks the same identifiers. An identifier that was used before the run is
//! recognised by its first value, which is below `limit - 1`.
//!
//! A window is identified by its `resetTime`. Its answers may arrive after the first answer of the next window, but not
//! later than the client's timeout. Its values are kept until then.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use tallykeep_cli::bounds::CLIENT_TIMEOUT;

use super::seen::Seen;
use crate::bounds::BENCH_KEYS_TRACKED_MAX;

/// After its end, a window may get answers for at most this long.
const RETIRED: Duration = CLIENT_TIMEOUT.saturating_mul(2);

/// The answers of one window.
#[derive(Debug, Default)]
struct Window {
    /// `resetTime`, in ms since the Unix epoch; 0 before the first answer.
    reset_ms: u64,
    /// `remaining` of each admitted check.
    seen: Seen,
    was_refused: bool,
}

/// The accounts of all identifiers.
pub(super) struct Grants {
    limit: u64,
    /// Whether nobody can have used the identifiers before the run.
    pub(super) is_exclusive: bool,
    /// The newest window of each identifier, by its number. Not a list: while a long one grows, no request is sent.
    current: BTreeMap<u64, Window>,
    /// Earlier windows, by the identifier's number and `resetTime`.
    retired: BTreeMap<(u64, u64), Window>,
    /// When each of them was retired, in order.
    retirements: VecDeque<(Instant, (u64, u64))>,
    /// Number of checks whose answer was lost, by the identifier's number, without those that have explained a count.
    lost: BTreeMap<u64, u64>,
    /// Windows that had counts before the run.
    counted_before: u64,
    /// Answers for identifiers that are not tracked.
    untracked: u64,
}

impl Grants {
    /// Accounts of limiters with this limit.
    pub(super) fn new(limit: u64, is_exclusive: bool) -> Self {
        Self {
            limit,
            is_exclusive,
            current: BTreeMap::new(),
            retired: BTreeMap::new(),
            retirements: VecDeque::new(),
            lost: BTreeMap::new(),
            counted_before: 0,
            untracked: 0,
        }
    }

    /// Records that a check was admitted.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(super) fn admitted(
        &mut self,
        number: u64,
        remaining: u64,
        reset_ms: u64,
        now: Instant,
    ) -> Result<(), String> {
        let limit = self.limit;
        if remaining >= limit {
            return Err(format!("admitted with {remaining} remaining of a limit of {limit}"));
        }
        let is_new =
            self.window(number, reset_ms, now).is_none_or(|window| window.seen.insert(remaining));
        is_new.then_some(()).ok_or_else(|| {
            format!(
                "granted twice: {remaining} remaining of {limit} in the window until {reset_ms}"
            )
        })
    }

    /// Records that a check was refused.
    pub(super) fn refused(&mut self, number: u64, reset_ms: u64, now: Instant) {
        // With a limit of 0 no window begins.
        if self.limit > 0
            && let Some(window) = self.window(number, reset_ms, now)
        {
            window.was_refused = true;
        }
    }

    /// Records that the answer of a check was lost. The check may have been counted.
    pub(super) fn lost(&mut self, number: u64) {
        *self.lost.entry(number).or_default() += 1;
    }

    /// Checks the windows that ended more than [`RETIRED`] ago. Returns the errors, each with the number of its
    /// identifier.
    pub(super) fn settle(&mut self, now: Instant) -> Vec<(u64, String)> {
        let mut wrong = Vec::new();
        while let Some((_, name)) =
            self.retirements.pop_front_if(|(since, _)| now.duration_since(*since) > RETIRED)
        {
            if let Some(window) = self.retired.remove(&name) {
                wrong.extend(self.close(name.0, &window).map(|why| (name.0, why)));
            }
        }
        wrong
    }

    /// Checks all other windows, once no more answers come. Returns the errors like [`Self::settle`].
    pub(super) fn finish(&mut self) -> Vec<(u64, String)> {
        let retired = std::mem::take(&mut self.retired);
        let retired = retired.into_iter().map(|((number, _), window)| (number, window));
        let current = std::mem::take(&mut self.current);
        self.retirements.clear();
        retired
            .chain(current)
            .filter_map(|(number, window)| Some((number, self.close(number, &window)?)))
            .collect()
    }

    /// Closed windows that had counts before the run.
    pub(super) fn counted_before(&self) -> u64 {
        self.counted_before
    }

    /// Answers that were not compared with others, to limit the memory.
    pub(super) fn untracked(&self) -> u64 {
        self.untracked
    }

    /// The window of an identifier that ends at `reset_ms`; `None` if the identifier is not tracked.
    fn window(&mut self, number: u64, reset_ms: u64, now: Instant) -> Option<&mut Window> {
        if number >= BENCH_KEYS_TRACKED_MAX {
            self.untracked += 1;
            return None;
        }
        let current = self.current.entry(number).or_default();
        if reset_ms < current.reset_ms {
            let name = (number, reset_ms);
            return Some(self.retired.entry(name).or_insert_with(|| {
                self.retirements.push_back((now, name));
                Window { reset_ms, ..Window::default() }
            }));
        }
        if reset_ms > current.reset_ms {
            let before = std::mem::replace(current, Window { reset_ms, ..Window::default() });
            if before.reset_ms > 0 {
                let name = (number, before.reset_ms);
                self.retired.insert(name, before);
                self.retirements.push_back((now, name));
            }
        }
        Some(current)
    }

    /// Checks a window that can get no more answers, and returns its error.
    fn close(&mut self, number: u64, window: &Window) -> Option<String> {
        let (low, high) = match window.seen.ends() {
            Some((least, greatest)) => (least, greatest + 1),
            None => (self.limit, 0),
        };
        let counted = if window.was_refused { self.limit } else { self.limit - low };
        let mut unexplained = counted - window.seen.len();
        if let Some(lost) = self.lost.get_mut(&number) {
            let explained = unexplained.min(*lost);
            *lost -= explained;
            unexplained -= explained;
        }
        if !self.is_exclusive && unexplained > 0 && counted > 0 {
            let before = unexplained.min(self.limit - high);
            self.counted_before += u64::from(before > 0);
            unexplained -= before;
        }
        (unexplained > 0).then(|| {
            format!(
                "{counted} of {} counted in the window until {}, of which {unexplained} were \
                 never granted to anybody",
                self.limit, window.reset_ms
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 5;

    fn grants() -> (Grants, Instant) {
        (Grants::new(LIMIT, true), Instant::now())
    }

    /// Records admitted checks of identifier 0, each of which is correct by itself.
    fn admit(grants: &mut Grants, reset_ms: u64, now: Instant, remaining: &[u64]) {
        for value in remaining {
            grants.admitted(0, *value, reset_ms, now).unwrap();
        }
    }

    #[test]
    fn a_limiter_that_counts_right() {
        let (mut grants, now) = grants();
        // Out of order, over two windows, and with a late answer of the first.
        admit(&mut grants, 100, now, &[3, 4, 0, 2]);
        admit(&mut grants, 200, now, &[4]);
        admit(&mut grants, 100, now, &[1]);
        grants.refused(0, 100, now);
        assert_eq!(grants.settle(now + RETIRED), []);
        assert_eq!(grants.finish(), []);
    }

    #[test]
    fn a_double_grant_is_found() {
        let (mut grants, now) = grants();
        admit(&mut grants, 100, now, &[4, 3, 2]);
        let wrong = grants.admitted(0, 3, 100, now).unwrap_err();
        assert!(wrong.starts_with("granted twice: 3 remaining of 5"), "{wrong}");
        // Other windows and other identifiers have their own values.
        grants.admitted(0, 3, 200, now).unwrap();
        grants.admitted(1, 3, 100, now).unwrap();
        // It is found even after the window has ended.
        assert!(grants.admitted(0, 2, 100, now).is_err());
    }

    #[test]
    fn more_than_the_limit_is_found() {
        let (mut grants, now) = grants();
        admit(&mut grants, 100, now, &[4, 3, 2, 1, 0]);
        for value in 0..LIMIT + 2 {
            assert!(grants.admitted(0, value, 100, now).is_err(), "{value}");
        }
        let mut none = Grants::new(0, true);
        assert!(none.admitted(0, 0, 100, now).is_err());
        none.refused(0, 100, now);
        assert_eq!(none.finish(), []);
    }

    #[test]
    fn a_count_that_nobody_was_granted_is_found() {
        for (values, refused) in [(&[4, 2][..], false), (&[3], false), (&[4], true), (&[], true)] {
            let (mut grants, now) = grants();
            admit(&mut grants, 100, now, values);
            if refused {
                grants.refused(0, 100, now);
            }
            assert_eq!(grants.finish().len(), 1, "{values:?} {refused}");
        }
    }

    #[test]
    fn it_is_found_in_windows_that_ended_too() {
        let (mut grants, now) = grants();
        admit(&mut grants, 100, now, &[4, 2]);
        admit(&mut grants, 200, now, &[4]);
        assert_eq!(grants.settle(now + RETIRED), [], "an answer may come yet");
        let wrong = grants.settle(now + RETIRED + Duration::from_millis(1));
        let why =
            "3 of 5 counted in the window until 100, of which 1 were never granted to anybody";
        assert_eq!(wrong, [(0, why.to_owned())]);
        assert_eq!(grants.finish(), []);
    }

    #[test]
    fn a_lost_answer_explains_one_count() {
        let (mut grants, now) = grants();
        admit(&mut grants, 100, now, &[4, 2]);
        grants.lost(0);
        assert_eq!(grants.finish(), []);

        let (mut grants, now) = self::grants();
        admit(&mut grants, 100, now, &[4, 1]);
        grants.lost(0);
        grants.lost(1);
        assert_eq!(grants.finish().len(), 1);
    }

    #[test]
    fn counts_before_the_run_are_told_apart() {
        let now = Instant::now();
        let mut grants = Grants::new(LIMIT, false);
        admit(&mut grants, 100, now, &[2, 1, 0]);
        grants.refused(0, 100, now);
        // The limit was reached before the run.
        grants.refused(1, 100, now);
        // Not used before the run.
        grants.admitted(2, 4, 100, now).unwrap();
        // Used before the run, and a further check was counted during it.
        grants.admitted(3, 3, 100, now).unwrap();
        grants.admitted(3, 1, 100, now).unwrap();
        let wrong = grants.finish();
        assert_eq!(wrong.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [3]);
        assert_eq!(grants.counted_before(), 3);
    }

    #[test]
    fn memory_is_bounded() {
        let (mut grants, now) = grants();
        for _ in 0..2 {
            grants.admitted(BENCH_KEYS_TRACKED_MAX, 4, 100, now).unwrap();
        }
        assert_eq!(grants.untracked(), 2);
        assert!(grants.current.is_empty());
    }
}
