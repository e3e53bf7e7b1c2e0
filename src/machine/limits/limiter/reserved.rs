//! Tracks how much of each open reservation can still be refunded from a count.
//!
//! A settlement leaves the count as if the actual cost had been known from the start. That can refund less than the
//! surplus: if a refill or a refund has since lowered the count to 3, at most 3 units of the reservation remain in it,
//! and anything added later belongs to other requests. So a reservation's refund is capped by the count's lowest level
//! since the reservation was created.
//!
//! All amounts are in the counter's own units.

use serde::{Deserialize, Serialize};

/// Maximum number of low-water marks (past minimums of the count, which cap refunds) that are stored. Beyond this
/// number, the two closest marks are merged. Refunds may then be too small until the last reservation is settled, but
/// never too large.
const LOWS_MAX: usize = 128;

/// The open reservations of a window or a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenReservations(Option<Box<ReservedLevels>>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ReservedLevels {
    /// The number of the first reservation counted here. Earlier reservations were counted in another window, or before
    /// a reset.
    first: u64,
    /// One more than the number of the last reservation.
    next: u64,
    /// The sum of all open reservations.
    reserved: u128,
    /// The count after its last increase or settlement.
    level: u128,
    /// Upper bound for what the count would be without the open reservations.
    settled: u128,
    /// Low-water marks `(number, level)`: the count dropped to `level` after all reservations before `number` were
    /// created. Only levels below `reserved` are stored, because no others can cap a refund.
    lows: Vec<(u64, u128)>,
}

impl OpenReservations {
    /// Whether no reservation is open.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns true if the open reservation with this number is counted in this window or bucket. The caller must first
    /// rule out that the reservation belongs to a later window.
    pub(super) fn contains(&self, reservation: u64) -> bool {
        self.0.as_ref().is_some_and(|open| open.first <= reservation)
    }

    /// Records that the count increases from `level` by `amount`: for the reservation with the given number, or
    /// permanently if that is `None`.
    pub(super) fn add(&mut self, level: u128, amount: u128, reservation: Option<u64>) {
        // Nothing is tracked until the first reservation is made.
        if self.0.is_none()
            && let Some(first) = reservation
        {
            let open = ReservedLevels {
                first,
                next: first,
                reserved: 0,
                level,
                settled: level,
                lows: vec![],
            };
            self.0 = Some(Box::new(open));
        }
        let Some(open) = &mut self.0 else { return };
        open.lower_count_to(level);
        open.record_low_water_mark(reservation.unwrap_or(open.next));
        open.level = level.saturating_add(amount);
        match reservation {
            Some(number) => {
                open.reserved = open.reserved.saturating_add(amount);
                open.next = number.saturating_add(1);
            }
            None => open.settled = open.settled.saturating_add(amount),
        }
    }

    /// Settles a reservation of `reserved` units, of which `surplus` were not needed. `level` is the current count.
    /// Returns the new count.
    pub(super) fn settle(
        &mut self,
        level: u128,
        number: u64,
        reserved: u128,
        surplus: u128,
    ) -> u128 {
        let Some(open) = self.0.as_mut().filter(|open| open.first <= number) else { return level };
        open.lower_count_to(level);

        // The refund is capped by the lowest level that the count has had since the reservation was made.
        let earlier = open.lows.partition_point(|(next, _)| *next <= number);
        let later_lows = &mut open.lows[earlier..];
        let lowest = later_lows.iter().map(|(_, low)| *low).fold(level, u128::min);
        let refund = surplus.min(lowest);
        // Those levels included the refunded units.
        for (_, low) in later_lows {
            *low -= refund;
        }

        let actual_cost = reserved - surplus;
        open.level = level - refund;
        open.settled = open.settled.saturating_add(actual_cost).min(open.level);
        open.reserved = open.reserved.saturating_sub(reserved);
        if open.reserved > 0 {
            return open.level;
        }

        // No reservation is open any more, so the count drops to its bound. This makes up for refunds that were too small.
        let settled = open.settled;
        self.0 = None;
        settled
    }

    /// Releases all reservations from the count `level`, unless only the one with the number `own` is open.
    pub(super) fn release_all<T>(&mut self, level: &mut T, own: Option<u64>)
    where
        T: Copy + Into<u128> + TryFrom<u128>,
    {
        if let Some(mut open) = self.0.take_if(|open| Some(open.first) != own) {
            open.lower_count_to((*level).into());
            *level = open.settled.try_into().unwrap_or(*level);
        }
    }

    /// Settles a reservation like [`Self::settle`], for a `count` of whole requests, which it updates. Returns the
    /// number refunded.
    pub(super) fn settle_count(
        &mut self,
        count: &mut u64,
        number: u64,
        reserved: u64,
        surplus: u64,
    ) -> u64 {
        let left = self.settle((*count).into(), number, reserved.into(), surplus.into());
        let left = u64::try_from(left).expect("a settlement does not raise the count");
        let refunded = *count - left;
        *count = left;
        refunded.min(surplus)
    }
}

impl ReservedLevels {
    /// Records that refills or refunds have lowered the count to `level`.
    fn lower_count_to(&mut self, level: u128) {
        let decrease = self.level.saturating_sub(level);
        self.settled = self.settled.saturating_sub(decrease);
        self.level = level;
    }

    /// Records the current count as a low-water mark, which caps the refunds of the reservations with numbers below
    /// `next_number`.
    fn record_low_water_mark(&mut self, next_number: u64) {
        let Self { lows, level, reserved, .. } = self;
        // The new mark supersedes the earlier marks that are not lower.
        lows.retain(|(_, low)| low < level);
        if level < reserved && lows.last().is_none_or(|(last, _)| *last < next_number) {
            lows.push((next_number, *level));
        }
        if lows.len() > LOWS_MAX {
            // Merge the two closest marks. Keeping the lower level can only make refunds smaller.
            let levels: Vec<u128> = lows.iter().map(|(_, level)| *level).collect();
            let gap_before = |index: &usize| levels[*index].saturating_sub(levels[index - 1]);
            let index = (1..lows.len()).min_by_key(gap_before).expect("there are several marks");
            let (_, merged_level) = &mut lows[index];
            *merged_level = levels[index].min(levels[index - 1]);
            lows.remove(index - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens far more than `LOWS_MAX` reservations, so that `OpenReservations` has to approximate the refunds.
    #[test]
    fn releasing_many_open_reservations_never_refunds_more_tokens_than_are_owed() {
        const MANY: u64 = 1000;
        // Computes the exact bucket level, given that each reservation of 100 tokens is followed by
        // a check that costs 1 and a refill of 3.
        let exact = |is_open: &dyn Fn(u64) -> bool| {
            let reserved = (0..MANY).map(|number| if is_open(number) { 100 } else { 0 });
            reserved.fold(50u128, |level, reserved| (level + reserved + 1).saturating_sub(3)) + 7
        };
        for step in [1, 7, MANY - 1] {
            let (mut pending, mut level) = (OpenReservations::default(), 50);
            for number in 0..MANY {
                pending.add(level, 100, Some(number));
                pending.add(level + 100, 1, None);
                level += 98;
            }
            pending.add(level, 7, None);
            level += 7;
            assert_eq!(pending.0.as_ref().unwrap().lows.len(), LOWS_MAX);
            let mut is_open = [true; MANY as usize];
            for number in (0..MANY).map(|turn| turn * step % MANY) {
                is_open[number as usize] = false;
                level = pending.settle(level, number, 100, 100);
                let exact = exact(&|number| is_open[number as usize]);
                assert!((exact..exact + 2000).contains(&level), "{level}, and not {exact}");
            }
            assert_eq!((level, pending.is_empty()), (7, true));
        }
    }
}
