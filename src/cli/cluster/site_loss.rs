//! What the loss of all voters' machines would lose, as `tallykeep init` and `tallykeep status` report it.

use std::fmt::{self, Display};

use tallykeep_primitives::duration::format_ms;

/// The changes that would not survive the loss of all voters' machines, and the copy that would.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SiteLoss {
    /// There is no copy on another machine.
    Everything,
    /// A new cluster will store a remote backup at `url` every `interval_ms`.
    #[expect(missing_docs, reason = "the variant describes its fields")]
    BackupInterval { url: String, interval_ms: u64 },
    /// The newest remote backup is at `url`, and is `age_ms` old.
    #[expect(missing_docs, reason = "the variant describes its fields")]
    SinceBackup { url: String, age_ms: u64 },
    /// The standby with the id `node` lacks the writes of the last `lag_ms`.
    #[expect(missing_docs, reason = "the variant describes its fields")]
    StandbyLag { node: u64, lag_ms: u64 },
}

impl Display for SiteLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Losing the voters' machines would lose ")?;
        match self {
            Self::Everything => f.write_str(
                "everything: no standby or remote backup is known to have a copy (docs/operations/disasters.md).",
            ),
            Self::BackupInterval { url, interval_ms } => {
                write!(f, "up to {}: the time since the last backup in {url}.", format_ms(*interval_ms))
            }
            Self::SinceBackup { url, age_ms } => {
                write!(f, "{} minutes: the time since the last backup in {url}.", age_ms.div_ceil(60_000))
            }
            Self::StandbyLag { node, lag_ms: 0 } => {
                write!(f, "nothing: the standby, node {node}, is up to date.")
            }
            Self::StandbyLag { node, lag_ms } => {
                write!(f, "{}: the lag of the standby, node {node}.", format_lag(*lag_ms))
            }
        }
    }
}

/// Formats a lag in seconds, rounded up to a tenth.
pub(crate) fn format_lag(lag_ms: u64) -> String {
    let tenths = lag_ms.div_ceil(100);
    format!("{}.{} s", tenths / 10, tenths % 10)
}
