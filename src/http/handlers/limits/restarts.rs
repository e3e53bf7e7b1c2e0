//! Determines which counts would restart from zero, and which credits would be stranded, before a change of a policy is
//! applied.

use std::collections::BTreeMap;

use tallykeep_api_types::StoreResponse;
use tallykeep_primitives::descriptor;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::Limit;

/// Validates a change from the limits `before` to `after`, and lists the new limits whose counts start from zero.
/// `balances` is as in [`describe_stranded_credits`].
///
/// # Errors
/// [`Code::ConfirmationRequired`] if the count of a limit would no longer apply, unless `is_confirmed` is set.
pub(crate) fn check_limits_change(
    before: &[Limit],
    after: &[Limit],
    balances: &BTreeMap<String, u64>,
    is_confirmed: bool,
) -> Result<StoreResponse> {
    let is_in = |limits: &[Limit], limit| limits.iter().any(|one| one.shares_counter(limit));
    let new = after.iter().filter(|limit| !before.is_empty() && !is_in(before, limit));
    if let Some(old) = before.iter().find(|old| !is_confirmed && !is_in(after, old)) {
        let stranded = describe_stranded_credits(before, after, balances);
        let message = format!(
            "the count of {old} would end, because the limit is removed, or its period, algorithm or metering changes. \
             Plans and overrides stop applying to a limit whose name is gone. {stranded}Nothing was changed. If this is \
             intended, confirm it: --yes, or ?confirm=true"
        );
        return Err(Error::new(Code::ConfirmationRequired, message));
    }
    Ok(StoreResponse { success: true, from_zero: new.map(Limit::to_string).collect() })
}

/// Returns a sentence, followed by a space, for each metered limit of `before` whose credits no limit of `after` can use.
/// `balances` is the number of identifiers with credits, by limit name.
pub(crate) fn describe_stranded_credits(
    before: &[Limit],
    after: &[Limit],
    balances: &BTreeMap<String, u64>,
) -> String {
    let mut text = String::new();
    for (name, customers) in balances {
        // Credits belong to a limit's name, so they survive a change of its period.
        let uses_credits = |limit: &Limit| limit.metered && limit.name.as_ref() == Some(name);
        if before.iter().any(uses_credits) && !after.iter().any(uses_credits) {
            text += &format!(
                "The credits for {name} would be stranded until a metered limit has that name again (customers with \
                 credits: {customers}). "
            );
        }
    }
    text
}

/// Builds the response for a type's first policy, which lists the limits whose counts start from zero. Metered limits
/// do, unless a deleted policy of the type has left `open_periods`, whose usage may continue. Other limits inherit the
/// counts of earlier checks with a `config`, unless the type matches a specific Envoy descriptor value: such descriptors
/// were previously counted under another type.
pub(crate) fn first_policy_response(
    type_: &str,
    limits: &[Limit],
    open_periods: u64,
) -> StoreResponse {
    let is_new = |limit: &&Limit| {
        if limit.metered { open_periods == 0 } else { descriptor::constrains_values(type_) }
    };
    StoreResponse {
        success: true,
        from_zero: limits.iter().filter(is_new).map(Limit::to_string).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_response_to_a_new_policy_lists_the_limits_that_do_not_inherit_existing_usage() {
        let limits = ["5/1h", "a=5/1h,metered"].map(|limit| limit.parse().unwrap());
        assert_eq!(first_policy_response("web/path", &limits, 0).from_zero, ["a=5/1h,metered"]);
        assert_eq!(
            first_policy_response("web/path=a*", &limits, 0).from_zero,
            ["5/1h", "a=5/1h,metered"]
        );
    }

    #[test]
    fn a_limit_change_that_resets_usage_counters_requires_confirmation() {
        let limits = |text: &str| -> Vec<Limit> {
            text.split_whitespace().map(|limit| limit.parse().unwrap()).collect()
        };
        for (before, after, from_zero, needs_confirmation) in [
            ("", "1/month", "", false),
            ("1/month", "2/month,timezone=UTC", "", false),
            ("1/month", "1/month 5/1s", "5/1s", false),
            ("1/month", "5/1h", "5/1h", true),
            ("a=1/month", "a=1/month b=1/month", "b=1/month", false),
            ("1/1m", "1/1m,sliding-window", "1/1m,sliding-window", true),
            ("1/month", "minute=1/1m month=1/month", "minute=1/1m month=1/month", true),
            ("month=1/month", "2/month", "2/month", true),
            ("1/30days", "1/month", "1/month", true),
            ("1/day", "1/day,timezone=Asia/Tokyo", "1/day,timezone=Asia/Tokyo", true),
            ("1/1h", "1/1h,token-bucket", "1/1h,token-bucket", true),
        ] {
            let check_change = |is_confirmed| {
                check_limits_change(&limits(before), &limits(after), &BTreeMap::new(), is_confirmed)
            };
            assert_eq!(check_change(true).unwrap().from_zero.join(" "), from_zero);
            assert_eq!(check_change(false).is_err(), needs_confirmation, "{before} to {after}");
        }
    }
}
