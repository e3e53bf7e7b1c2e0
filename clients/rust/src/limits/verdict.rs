//! What happened to a call that the cluster could not decide, in the words of the outage's warning.

/// Each verdict's warning is throttled separately, so that an allowed check cannot hide a denial.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Verdict {
    Counted,
    Uncounted,
    OverLocalCount,
    Metered,
    Blocked,
    UnknownPolicy,
    InvalidCost,
    DeniedByFallback,
    JobStarted,
    JobDenied,
}

impl Verdict {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Counted => "a check was allowed, and counted in this process",
            Self::Uncounted => "a check was allowed without a count",
            Self::OverLocalCount => "a check was denied by the count in this process",
            Self::Metered => "a check was denied, because its limit is metered",
            Self::Blocked => "a check was denied, because its identifier is blocked",
            Self::UnknownPolicy => {
                "a check was denied, because its policy is not cached (set fallback_limit to count such checks in this process)"
            }
            Self::InvalidCost => "a check was denied because of its cost",
            Self::DeniedByFallback => "a check was denied by Fallback::Deny",
            Self::JobStarted => "a queued job was started without a confirmation",
            Self::JobDenied => "a queued job was not started",
        }
    }
}
