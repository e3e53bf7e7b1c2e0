//! Protects spending caps from accidents. A policy, a plan or an override is replaced as a whole, but its cap and its
//! allowance often have different authors, such as a customer and support.

use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::terms::{LimitChanges, OverageCap};

/// Requires a confirmation if a limit of a policy would lose its cap.
pub(super) fn check_policy(before: &[Limit], after: &[Limit]) -> Result<()> {
    for old in before.iter().filter(|old| old.overage.is_some()) {
        if after.iter().any(|new| new.name == old.name && new.overage.is_none()) {
            return Err(require_confirmation(&format!("{old} would lose its cap")));
        }
    }
    Ok(())
}

/// Requires a confirmation if a plan or an override would lose its cap without stating so, or if setting a cap would
/// discard its allowance or its softness.
pub(super) fn check_changes(before: &LimitChanges, after: &LimitChanges) -> Result<()> {
    for (key, new) in after {
        let Some(old) = before.get(key) else { continue };
        let had_cap = matches!(old.overage, Some(OverageCap(Some(_))));
        let loss = match new.overage {
            None if had_cap => "its cap",
            Some(_) if old.requests.is_some() && new.requests.is_none() => "its allowance",
            Some(_) if old.soft.is_some() && new.soft.is_none() => "its choice of soft or hard",
            Some(_) if had_cap && old.expires_time.is_none() && new.expires_time.is_some() => {
                "its cap when the new override expires"
            }
            _ => continue,
        };
        return Err(require_confirmation(&format!(
            "{key}={old} would be replaced, and lose {loss}"
        )));
    }
    Ok(())
}

fn require_confirmation(loss: &str) -> Error {
    let message = format!(
        "{loss}. Nothing was changed. Repeat the values to keep, or confirm the change: --yes, or confirm=true"
    );
    Error::new(Code::ConfirmationRequired, message)
}
