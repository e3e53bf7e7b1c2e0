//! Why a request is denied. The state machine and the API share this type.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The name under which clients read the record of denials.
pub const BINDING: &str = "tallykeep.denials";

/// The reason for a denial. If several apply, the first of them in this order is reported.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum DenialReason {
    /// The identifier is blocked.
    Blocked,
    /// The allowance, the credits and any spending cap of a metered limit do not cover the cost.
    InsufficientCredits,
    /// An unmetered limit has no room for the cost.
    RateLimited,
    /// Open reservations hold the rest of a metered limit, or fill a concurrency limit.
    OpenReservations,
}

impl DenialReason {
    /// Returns the reason's name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Blocked => "blocked",
            Self::InsufficientCredits => "insufficient_credits",
            Self::RateLimited => "rate_limited",
            Self::OpenReservations => "open_reservations",
        }
    }
}
