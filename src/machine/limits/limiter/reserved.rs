//! What open reservations can still give back to a count.
//!
//! A settlement leaves the count as if the real cost had been known from the start. That can be less than subtracting
//! the surplus: if a refill or a refund has brought the count down to 3 since, at most 3 of the reservation are left in
//! it, and whatever has come on top belongs to later requests. So a reservation gives back at most the lowest level that
//! the count has had since it was made.
//!
//! All amounts are in the counter's own units.

use serde::{Deserialize, Serialize};

/// Low levels that are remembered. With more, the two closest become one, and reservations may give back too little until
/// the last one has ended. They never give back too much.
const LOWS_MAX: usize = 128;

/// The open reservations of a window or a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holds(Option<Box<Open>>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Open {
    /// The number of the first reservation. Earlier ones were counted in another window, or before a reset.
    first: u64,
    /// The number after that of the last one.
    next: u64,
    /// Their sum.
    reserved: u128,
    /// The count after its last rise or settlement.
    level: u128,
    /// What `level` would be without them, at most.
    settled: u128,
    /// `(number, level)`: the count has been this low after all reservations before that number. Only levels that were
    /// below `reserved`, because no other can hold back a settlement.
    lows: Vec<(u64, u128)>,
}

impl Holds {
    /// Whether no reservation is open.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether the open reservation with this number is counted here, if it is in no later window.
    pub(super) fn has(&self, number: u64) -> bool {
        self.0.as_ref().is_some_and(|open| open.first <= number)
    }

    /// Notes that a count of `level` rises by `amount`, for a reservation with this number or for good.
    pub(super) fn rise(&mut self, level: u128, amount: u128, reservation: Option<u64>) {
        if let (None, Some(first)) = (&self.0, reservation) {
            let open =
                Open { first, next: first, reserved: 0, level, settled: level, lows: vec![] };
            self.0 = Some(Box::new(open));
        }
        let Some(open) = &mut self.0 else { return };
        open.fall_to(level);
        open.note_low(reservation.unwrap_or(open.next));
        open.level = level.saturating_add(amount);
        match reservation {
            Some(number) => {
                open.reserved = open.reserved.saturating_add(amount);
                open.next = number.saturating_add(1);
            }
            None => open.settled = open.settled.saturating_add(amount),
        }
    }

    /// Ends a reservation of `reserved`, of which `surplus` was not needed. Returns what a count of `level` is then.
    pub(super) fn end(&mut self, level: u128, number: u64, reserved: u128, surplus: u128) -> u128 {
        let Some(open) = self.0.as_mut().filter(|open| open.first <= number) else { return level };
        open.fall_to(level);
        let earlier = open.lows.partition_point(|(next, _)| *next <= number);
        let since = &mut open.lows[earlier..];
        let given = since.iter().map(|(_, low)| *low).fold(surplus.min(level), u128::min);
        since.iter_mut().for_each(|(_, low)| *low -= given);
        open.level = level - given;
        open.settled = open.settled.saturating_add(reserved - surplus).min(open.level);
        open.reserved = open.reserved.saturating_sub(reserved);
        self.0.take_if(|open| open.reserved == 0).map_or(level - given, |open| open.settled)
    }

    /// As [`Self::end`], for a count of whole requests. Returns how many it has given back.
    pub(super) fn end_whole(
        &mut self,
        count: &mut u64,
        number: u64,
        reserved: u64,
        surplus: u64,
    ) -> u64 {
        let left = self.end((*count).into(), number, reserved.into(), surplus.into());
        let left = u64::try_from(left).expect("a settlement does not raise the count");
        (std::mem::replace(count, left) - left).min(surplus)
    }
}

impl Open {
    fn fall_to(&mut self, level: u128) {
        self.settled = self.settled.saturating_sub(self.level.saturating_sub(level));
        self.level = level;
    }

    /// Remembers the present level for the reservations before `next`.
    fn note_low(&mut self, next: u64) {
        let Self { lows, level, reserved, .. } = self;
        lows.retain(|(_, low)| low < level);
        if level < reserved && lows.last().is_none_or(|(last, _)| *last < next) {
            lows.push((next, *level));
        }
        if lows.len() > LOWS_MAX {
            let closest =
                (1..lows.len()).min_by_key(|at| lows[*at].1.saturating_sub(lows[at - 1].1));
            let at = closest.expect("there are several");
            lows[at].1 = lows[at].1.min(lows[at - 1].1);
            lows.remove(at - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The oracle has few reservations at a time.
    #[test]
    fn many_reservations_never_give_back_too_much_and_everything_in_the_end() {
        const MANY: u64 = 1000;
        // Each reservation of 100 is followed by a check of 1, and by a refill of 3.
        let exact = |is_open: &dyn Fn(u64) -> bool| {
            let reserved = (0..MANY).map(|number| if is_open(number) { 100 } else { 0 });
            reserved.fold(50u128, |level, reserved| (level + reserved + 1).saturating_sub(3)) + 7
        };
        for step in [1, 7, MANY - 1] {
            let (mut holds, mut level) = (Holds::default(), 50);
            for number in 0..MANY {
                holds.rise(level, 100, Some(number));
                holds.rise(level + 100, 1, None);
                level += 98;
            }
            holds.rise(level, 7, None);
            level += 7;
            assert_eq!(holds.0.as_ref().unwrap().lows.len(), LOWS_MAX);
            let mut is_open = [true; MANY as usize];
            for number in (0..MANY).map(|turn| turn * step % MANY) {
                is_open[number as usize] = false;
                level = holds.end(level, number, 100, 100);
                let exact = exact(&|number| is_open[number as usize]);
                assert!((exact..exact + 2000).contains(&level), "{level}, and not {exact}");
            }
            assert_eq!((level, holds.is_empty()), (7, true));
        }
    }
}
