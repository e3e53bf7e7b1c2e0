//! Determines which counts would restart from zero, before a change of a policy or an exception is applied.

use tallykeep_api_types::StoreResponse;
use tallykeep_primitives::descriptor;
use tallykeep_primitives::duration::DAY_MS;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::{Algorithm, Limit};

/// Replacing a limit whose window is at most this long, in ms, needs no confirmation, because its count soon resets
/// anyway.
const SHORT_WINDOW_MS: u64 = 60_000;

/// Validates a change from the limits `before` to `after`, and lists the new limits whose counts start from zero.
///
/// A limit with a very different window is clearly new, and is only listed. But if a limit replaces a similar one, the
/// operator probably meant to keep its count, and omitted a name.
///
/// # Errors
/// [`Code::ConfirmationRequired`] if a limit replaces a similar one, unless `is_confirmed` is set.
pub(crate) fn check_limits_change(
    before: &[Limit],
    after: &[Limit],
    is_confirmed: bool,
) -> Result<StoreResponse> {
    let is_in = |limits: &[Limit], limit| limits.iter().any(|one| one.shares_counter(limit));
    let new = after.iter().filter(|limit| !before.is_empty() && !is_in(before, limit));
    for new in new.clone().filter(|_| !is_confirmed) {
        let mut gone = before.iter().filter(|old| !is_in(after, old));
        if let Some(old) = gone.find(|old| have_similar_windows(old, new)) {
            let message = format!(
                "{new} would start from zero, because its name, window or algorithm differs from {old}. \
                 Nothing was changed. If this is intended, confirm it: --confirm, or ?confirm=true"
            );
            return Err(Error::new(Code::ConfirmationRequired, message));
        }
    }
    Ok(StoreResponse { success: true, from_zero: new.map(Limit::to_string).collect() })
}

/// Builds the response for a type's first policy, which lists the limits whose counts start from zero. Token buckets
/// always do. Other limits inherit the counts of earlier checks with a `config`, unless the type matches a specific
/// Envoy descriptor value: such descriptors were previously counted under another type.
pub(crate) fn first_policy_response(type_: &str, limits: &[Limit]) -> StoreResponse {
    let is_new = |limit: &&Limit| {
        limit.algorithm == Algorithm::TokenBucket || descriptor::constrains_values(type_)
    };
    StoreResponse {
        success: true,
        from_zero: limits.iter().filter(is_new).map(Limit::to_string).collect(),
    }
}

/// Returns true if both windows are longer than [`SHORT_WINDOW_MS`], and neither is more than twice as long as the
/// other.
fn have_similar_windows(one: &Limit, other: &Limit) -> bool {
    let length_ms =
        |limit: &Limit| limit.period.map_or(limit.window_ms, |period| period.days_max() * DAY_MS);
    let (one_ms, other_ms) = (length_ms(one), length_ms(other));
    one_ms.min(other_ms) > SHORT_WINDOW_MS && one_ms.max(other_ms) <= 2 * one_ms.min(other_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_policy_lists_what_cannot_go_on_with_a_count() {
        let limits = ["5/1h", "5/1h,token-bucket"].map(|limit| limit.parse().unwrap());
        assert_eq!(first_policy_response("web/path", &limits).from_zero, ["5/1h,token-bucket"]);
        assert_eq!(
            first_policy_response("web/path=a*", &limits).from_zero,
            ["5/1h", "5/1h,token-bucket"]
        );
    }

    #[test]
    fn only_a_similar_limit_with_a_new_count_has_to_be_confirmed() {
        let limits = |text: &str| -> Vec<Limit> {
            text.split_whitespace().map(|limit| limit.parse().unwrap()).collect()
        };
        for (before, after, from_zero, needs_confirmation) in [
            ("", "1/month", "", false),
            ("1/month", "2/month,timezone=UTC", "", false),
            ("1/month", "1/month 5/1s", "5/1s", false),
            ("1/month", "5/1h", "5/1h", false),
            ("a=1/month", "a=1/month b=1/month", "b=1/month", false),
            ("1/1m", "1/1m,sliding-window", "1/1m,sliding-window", false),
            ("1/month", "minute=1/1m month=1/month", "minute=1/1m month=1/month", true),
            ("month=1/month", "2/month", "2/month", true),
            ("1/30days", "1/month", "1/month", true),
            ("1/day", "1/day,timezone=Asia/Tokyo", "1/day,timezone=Asia/Tokyo", true),
            ("1/1h", "1/1h,token-bucket", "1/1h,token-bucket", true),
        ] {
            let judged =
                |is_confirmed| check_limits_change(&limits(before), &limits(after), is_confirmed);
            assert_eq!(judged(true).unwrap().from_zero.join(" "), from_zero);
            assert_eq!(judged(false).is_err(), needs_confirmation, "{before} to {after}");
        }
    }
}
