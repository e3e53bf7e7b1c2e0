//! Instants of steady time. They have their own type because they equal dates until the clock is set, so few tests
//! would notice a mix-up.

use std::fmt;
use std::ops::Add;

use serde::{Deserialize, Serialize};

/// An instant of steady time, in ms. [`Clock`](crate::Clock) converts it to a date.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SteadyMs(u64);

impl SteadyMs {
    /// The earliest instant, and the time of a cluster that has applied no batch.
    pub const ZERO: Self = Self(0);

    /// Returns the instant `ms` after [`Self::ZERO`].
    pub const fn new(ms: u64) -> Self {
        Self(ms)
    }

    /// Returns the number that encodes this instant. It is not a date.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Converts a date that was recorded under the given [offset](crate::Clock::offset_ms).
    pub const fn from_unix_ms(unix_ms: u64, offset_ms: i64) -> Self {
        Self(unix_ms.saturating_sub_signed(offset_ms))
    }

    /// Returns the date of this instant under the given [offset](crate::Clock::offset_ms).
    pub const fn to_unix_ms(self, offset_ms: i64) -> u64 {
        self.0.saturating_add_signed(offset_ms)
    }

    /// Returns the instant `duration_ms` later, or the latest one.
    #[must_use]
    pub const fn saturating_add(self, duration_ms: u64) -> Self {
        Self(self.0.saturating_add(duration_ms))
    }

    /// Returns the instant `duration_ms` earlier, or the earliest one.
    #[must_use]
    pub const fn saturating_sub(self, duration_ms: u64) -> Self {
        Self(self.0.saturating_sub(duration_ms))
    }

    /// Returns the time from `earlier` to this instant, or 0 if `earlier` is later.
    pub const fn duration_since_ms(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Rounds up to a multiple of `step_ms`, unless that overflows.
    pub(crate) fn round_up(self, step_ms: u64) -> Self {
        self.0.checked_next_multiple_of(step_ms).map_or(self, Self)
    }
}

impl Add<u64> for SteadyMs {
    type Output = Self;

    fn add(self, duration_ms: u64) -> Self {
        Self(self.0 + duration_ms)
    }
}

impl fmt::Display for SteadyMs {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, formatter)
    }
}

impl fmt::Debug for SteadyMs {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}
