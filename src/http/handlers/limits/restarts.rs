//! Determines which counts a change of a policy would restart from zero.

use tallykeep_primitives::descriptor;
use tallykeep_primitives::limit::Limit;

/// Lists the limits of `after` whose counts are certain to start from zero when they replace `before`.
pub(super) fn list_for_change(before: &[Limit], after: &[Limit], open_periods: u64) -> Vec<String> {
    let is_new =
        |new: &&Limit| !before.is_empty() && !before.iter().any(|old| new.continues_count(old));
    list_certain(after.iter().filter(is_new), open_periods)
}

/// Lists the limits of a type's first policy whose counts restart. That happens only if the type matches a specific Envoy
/// descriptor value, because such descriptors were previously counted under another type.
pub(super) fn list_for_first_policy(
    type_: &str,
    limits: &[Limit],
    open_periods: u64,
) -> Vec<String> {
    list_certain(limits.iter().filter(|_| descriptor::constrains_values(type_)), open_periods)
}

/// Omits the metered limits if the type has `open_periods`. A period outlives its limit, and any later limit with the same
/// name may continue it.
fn list_certain<'a>(new: impl Iterator<Item = &'a Limit>, open_periods: u64) -> Vec<String> {
    new.filter(|limit| !limit.metered || open_periods == 0).map(Limit::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_policy_restarts_only_counts_that_another_type_had() {
        let limits = ["5/1h", "a=5/1h,metered"].map(|limit| limit.parse().unwrap());
        assert_eq!(list_for_first_policy("web/path", &limits, 0), [""; 0]);
        assert_eq!(list_for_first_policy("web/path=a*", &limits, 0), ["5/1h", "a=5/1h,metered"]);
    }

    #[test]
    fn a_metered_limit_that_may_continue_an_open_period_is_not_listed() {
        let before = ["b=5/1h,metered".parse().unwrap()];
        let after = ["5/1h", "a=5/1h,metered"].map(|limit| limit.parse().unwrap());
        assert_eq!(list_for_change(&before, &after, 1), ["5/1h"]);
    }

    #[test]
    fn a_limit_starts_from_zero_if_its_name_window_or_algorithm_is_new() {
        let limits = |text: &str| -> Vec<Limit> {
            text.split_whitespace().map(|limit| limit.parse().unwrap()).collect()
        };
        for (before, after, from_zero) in [
            ("", "1/month", ""),
            ("1/month", "2/month,timezone=UTC", ""),
            ("1/month", "1/month 5/1s", "5/1s"),
            ("1/month", "5/1h", "5/1h"),
            ("a=1/month", "a=1/month b=1/month", "b=1/month"),
            ("1/1m", "1/1m,sliding-window", "1/1m,sliding-window"),
            ("1/month", "minute=1/1m month=1/month", "minute=1/1m month=1/month"),
            ("month=1/month", "2/month", "2/month"),
            ("1/30days", "1/month", "1/month"),
            ("1/day", "1/day,timezone=Asia/Tokyo", ""),
            (
                "a=1/day,metered",
                "a=1/day,timezone=Asia/Tokyo,metered",
                "a=1/day,timezone=Asia/Tokyo,metered",
            ),
            ("1/1h", "1/1h,token-bucket", "1/1h,token-bucket"),
        ] {
            let restarted = list_for_change(&limits(before), &limits(after), 0);
            assert_eq!(restarted.join(" "), from_zero, "{before} to {after}");
        }
    }
}
