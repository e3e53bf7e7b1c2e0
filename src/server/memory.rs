//! Fits a node into the memory limit of its cgroup.

use std::sync::LazyLock;

use crate::config::{Memory, Settings};
use crate::os::cgroup;

/// Read once, so that all parts of a node are sized for the same limit.
static LIMIT_BYTES: LazyLock<Option<u64>> = LazyLock::new(cgroup::memory_limit);

/// The sizes that this process uses.
pub(super) fn of(settings: &Settings) -> Memory {
    Memory::within(settings, *LIMIT_BYTES)
}

/// Logs the sizes if there is a limit, and warns if they do not fit it.
pub(super) fn announce(settings: &Settings) {
    let Some(limit_bytes) = *LIMIT_BYTES else { return };
    let memory = of(settings);
    let is_reduced = memory != Memory::within(settings, None);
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
    if memory.bytes() > limit_bytes {
        tracing::warn!(
            limit_bytes,
            needed_bytes = memory.bytes(),
            "this node may need more memory than its cgroup allows, and be killed: raise the limit, or \
             state smaller sizes in [storage] (docs/operations/sizing.md#memory-limits)"
        );
    }
}
