//! Divides a node's memory between its caches and its clients, so that it fits a limit.
//!
//! Explicitly configured sizes are kept. Every other size is interpolated between its minimum and its default, all by
//! the same fraction. These sizes do not affect replicated state, so they may differ between nodes.

use tallykeep_http::Budgets;
use tallykeep_http::bounds::{CLIENTS_BYTES_MAX, CLIENTS_BYTES_MIN, EXPORTS_MAX, QUERIES_MAX};
use tallykeep_primitives::bounds::CLIENT_CONNECTIONS_MAX;
use tallykeep_storage::bounds::LOG_WRITE_BUFFER_BYTES_MAX;

use super::Settings;
use crate::bounds::{
    BLOCK_CACHE_BYTES_DEFAULT, CONNECTION_BYTES, EXPORT_BYTES, LIMITER_CACHE_BYTES_DEFAULT,
    MEMORY_BYTES_FIXED, QUERY_BYTES, SNAPSHOT_LOG_BYTES_DEFAULT, WRITE_BUFFER_BYTES_DEFAULT,
};

const MIB: usize = 1024 * 1024;
/// Number of interpolation steps between the minimum sizes and the defaults.
const STEPS: usize = 256;

/// The cache sizes and limits that determine a node's memory use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    /// The effective `storage.block_cache_bytes`.
    pub block_cache_bytes: usize,
    /// The effective `storage.write_buffer_bytes`.
    pub write_buffer_bytes: usize,
    /// The effective `storage.limiter_cache_bytes`.
    pub limiter_cache_bytes: usize,
    /// The effective `snapshot_log_bytes`.
    pub snapshot_log_bytes: u64,
    /// Maximum number of client connections.
    pub connections: usize,
    /// The resource budgets that all client requests share.
    pub budgets: Budgets,
}

impl MemoryPlan {
    /// Returns the largest cache and buffer sizes, up to the defaults, with which a node needs at most `limit_bytes` of
    /// memory. Returns the minimum sizes if even those exceed the limit.
    pub fn fit_to_limit(settings: &Settings, limit_bytes: Option<u64>) -> Self {
        let fits = |memory: &Self| limit_bytes.is_none_or(|limit| memory.total_bytes() <= limit);
        let mut sizes = (1..=STEPS).rev().map(|step| Self::interpolate_sizes(settings, step));
        sizes.find(fits).unwrap_or_else(|| Self::interpolate_sizes(settings, 0))
    }

    /// Interpolates the sizes between the minimums (step 0) and the defaults (step [`STEPS`]).
    fn interpolate_sizes(settings: &Settings, step: usize) -> Self {
        let between = |min: usize, default: usize| min + (default - min) * step / STEPS;
        let block_cache = between(8 * MIB, BLOCK_CACHE_BYTES_DEFAULT);
        let write_buffer = between(4 * MIB, WRITE_BUFFER_BYTES_DEFAULT);
        let limiter_cache = between(2 * MIB, LIMITER_CACHE_BYTES_DEFAULT);
        let snapshot_log = between(4 * MIB, SNAPSHOT_LOG_BYTES_DEFAULT) as u64;
        let storage = &settings.storage;
        Self {
            block_cache_bytes: storage.block_cache_bytes.unwrap_or(block_cache),
            write_buffer_bytes: storage.write_buffer_bytes.unwrap_or(write_buffer),
            limiter_cache_bytes: storage.limiter_cache_bytes.unwrap_or(limiter_cache),
            snapshot_log_bytes: settings.snapshot_log_bytes.unwrap_or(snapshot_log),
            connections: between(256, CLIENT_CONNECTIONS_MAX),
            // One client may use only half of a budget, so each budget is at least 2.
            budgets: Budgets {
                request_bytes: between(CLIENTS_BYTES_MIN, CLIENTS_BYTES_MAX),
                queries: between(2, QUERIES_MAX),
                exports: between(2, EXPORTS_MAX),
            },
        }
    }

    /// Returns the worst-case memory use of a node with these sizes.
    pub fn total_bytes(&self) -> u64 {
        let parts = [
            MEMORY_BYTES_FIXED,
            self.block_cache_bytes,
            self.write_buffer_bytes,
            self.limiter_cache_bytes,
            self.connections * CONNECTION_BYTES,
            self.budgets.request_bytes,
            self.budgets.queries * QUERY_BYTES,
            self.budgets.exports * EXPORT_BYTES,
        ];
        let log_bytes = self.snapshot_log_bytes.min(LOG_WRITE_BUFFER_BYTES_MAX as u64);
        parts.into_iter().fold(log_bytes, |sum, part| sum.saturating_add(part as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bounds::MEMORY_BYTES_MAX;

    fn settings() -> Settings {
        let settings = Settings::for_development("data".into(), "127.0.0.1:7001".parse().unwrap());
        Settings { snapshot_log_bytes: None, ..settings }
    }

    fn within_mib(settings: &Settings, mib: usize) -> MemoryPlan {
        MemoryPlan::fit_to_limit(settings, Some((mib * MIB) as u64))
    }

    #[test]
    fn caches_and_buffers_keep_their_default_sizes_if_the_memory_limit_is_high_enough() {
        let defaults = MemoryPlan::fit_to_limit(&settings(), None);
        assert_eq!(defaults.block_cache_bytes, BLOCK_CACHE_BYTES_DEFAULT);
        assert_eq!(defaults.budgets, Budgets::default());
        for limit in [MEMORY_BYTES_MAX as u64, u64::MAX] {
            assert_eq!(MemoryPlan::fit_to_limit(&settings(), Some(limit)), defaults);
        }
    }

    #[test]
    fn caches_and_buffers_shrink_just_enough_to_fit_a_low_memory_limit() {
        for mib in 176..1024 {
            let used_mib = within_mib(&settings(), mib).total_bytes().div_ceil(MIB as u64) as usize;
            assert!((mib - 16..=mib).contains(&used_mib), "{used_mib} of {mib} MiB");
        }
    }

    #[test]
    fn an_explicit_cache_size_is_kept_and_the_other_caches_shrink() {
        let mut stated = settings();
        stated.storage.limiter_cache_bytes = Some(700 * MIB);
        let memory = within_mib(&stated, 1024);
        assert_eq!(memory.limiter_cache_bytes, 700 * MIB);
        assert!(memory.total_bytes() <= 1024 * MIB as u64);
        let memory = within_mib(&stated, 512);
        assert_eq!((memory.limiter_cache_bytes, memory.block_cache_bytes), (700 * MIB, 8 * MIB));
        stated.storage.block_cache_bytes = Some(usize::MAX);
        assert_eq!(within_mib(&stated, 512).total_bytes(), u64::MAX);
    }
}
