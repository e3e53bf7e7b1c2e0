//! Fits a node into the memory limit of its cgroup.

use std::sync::LazyLock;

use crate::config::{MemoryPlan, Settings};
use crate::os::cgroup;

/// The cgroup's memory limit. It is read once, so that all parts of a node are sized for the same limit.
static LIMIT_BYTES: LazyLock<Option<u64>> = LazyLock::new(cgroup::memory_limit);

/// Returns the memory sizes that fit this process's cgroup limit.
pub(super) fn plan(settings: &Settings) -> MemoryPlan {
    MemoryPlan::fit_to_limit(settings, *LIMIT_BYTES)
}

/// Logs the memory sizes if the cgroup has a limit, and warns if they exceed it.
pub(super) fn log_plan(settings: &Settings) {
    let Some(limit_bytes) = *LIMIT_BYTES else { return };
    let memory = plan(settings);
    let is_reduced = memory != MemoryPlan::fit_to_limit(settings, None);
    tracing::info!(
        limit_bytes,
        block_cache_bytes = memory.block_cache_bytes,
        write_buffer_bytes = memory.write_buffer_bytes,
        limiter_cache_bytes = memory.limiter_cache_bytes,
        snapshot_log_bytes = memory.snapshot_log_bytes,
        connections = memory.connections,
        request_bytes = memory.budgets.request_bytes,
        queries = memory.budgets.queries,
        exports = memory.budgets.exports,
        "the cgroup limits memory, and the defaults are {}",
        if is_reduced { "reduced" } else { "kept" }
    );
    if memory.total_bytes() > limit_bytes {
        tracing::warn!(
            limit_bytes,
            needed_bytes = memory.total_bytes(),
            "this node may need more memory than its cgroup allows, and be killed: raise the limit, or \
             set smaller sizes in [storage] (docs/operations/sizing.md#memory-limits)"
        );
    }
}
