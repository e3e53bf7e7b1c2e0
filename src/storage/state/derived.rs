//! The cache behind [`Snapshot::get_or_derive`](tallykeep_machine::Snapshot::get_or_derive).

use std::sync::Arc;

use quick_cache::Weighter;
use quick_cache::sync::Cache;

use tallykeep_machine::DerivedKey;

/// About the memory that the cache needs for an entry besides its value: the key, the links and the allocation's header.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// A typical size of an entry: the fingerprints of a block in which each entry has another user.
const ENTRY_BYTES_TYPICAL: usize = 1024;

pub(super) type DerivedCache = Cache<DerivedKey, Arc<[u8]>, ByteWeighter>;

/// Creates a cache that uses at most about `bytes` of memory.
pub(super) fn create_cache(bytes: usize) -> DerivedCache {
    Cache::with_weighter(bytes / ENTRY_BYTES_TYPICAL, bytes as u64, ByteWeighter)
}

#[derive(Clone)]
pub(super) struct ByteWeighter;

impl Weighter<DerivedKey, Arc<[u8]>> for ByteWeighter {
    fn weight(&self, _: &DerivedKey, value: &Arc<[u8]>) -> u64 {
        (ENTRY_OVERHEAD_BYTES + value.len()) as u64
    }
}
