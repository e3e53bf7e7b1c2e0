//! Selects how a call of `ShouldRateLimit` is counted.

use tallykeep_machine::GatewayMode;
use tallykeep_primitives::error::{Error, Result};

use super::messages::{Descriptor, QuotaMode, RateLimitRequest};
use super::request_with_cost;

/// The key of a descriptor entry that marks the cost of a request that has been served. Envoy itself does not mark such calls.
const SERVED_KEY: &[u8] = b"tallykeep.served";

/// Returns the request to decide, and how to count it.
///
/// # Errors
/// If the request's `quota_mode` cannot be obeyed. The protocol requires an error then.
pub(super) fn select(mut request: RateLimitRequest) -> Result<(RateLimitRequest, GatewayMode)> {
    let quota_mode = QuotaMode::try_from(request.quota_mode)
        .map_err(|_| Error::invalid_field("quota_mode: unknown mode"))?;
    let mut is_served = false;
    for Descriptor { entries, .. } in &mut request.descriptors {
        is_served |= entries.extract_if(.., |entry| entry.key == SERVED_KEY).count() > 0;
    }
    let states_cost_above = |cost| {
        let is_above = |one: &Descriptor| !one.is_negative_hits && one.hits_addend > Some(cost);
        request.hits_addend > 1 || request.descriptors.iter().any(is_above)
    };
    let mode = match quota_mode {
        // A peek says only whether a cost of 1 would be allowed.
        QuotaMode::Check if states_cost_above(1) => {
            return Err(Error::invalid_field("quota_mode: CHECK supports no hits_addend above 1"));
        }
        QuotaMode::Check => {
            request = request_with_cost(request.domain, request.descriptors, 0);
            GatewayMode::Check
        }
        QuotaMode::Consume => GatewayMode::Report,
        _ if is_served => GatewayMode::Report,
        _ if states_cost_above(0) => GatewayMode::StatedCost,
        QuotaMode::Default | QuotaMode::CheckAndConsume => GatewayMode::Check,
    };
    Ok((request, mode))
}
