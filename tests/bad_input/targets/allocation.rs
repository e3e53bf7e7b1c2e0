//! Counts a thread's allocations, so that a target can check how much memory a decoder needs for an
//! input.
#![allow(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// The system allocator, wrapped to count the memory that this thread has allocated.
struct CountingAllocator;

thread_local! {
    static LIVE_BYTES: Cell<isize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
}

/// How much memory a decoder may use for an input: a fixed part, and a part for each byte of the
/// input.
#[derive(Clone, Copy)]
pub struct Allowance {
    fixed: usize,
    per_byte: usize,
}

/// The memory allowance for parsing JSON and other text. The per-byte part is large because a
/// parser may keep several records for a field that takes only a few bytes of input.
pub const TEXT: Allowance = Allowance { fixed: 64 * 1024, per_byte: 96 };
/// The memory allowance for decoding tallykeep's binary format. The fixed part is large because a
/// forged length prefix can make serde preallocate up to a megabyte per list, and lists can be
/// nested.
pub const VALUE: Allowance = Allowance { fixed: 5 * 1024 * 1024, per_byte: 300 };

/// Runs `work`, and measures its peak memory use.
///
/// # Panics
/// If `work` allocates more memory at once than `allowance` permits for `input`.
pub fn with_memory_limit<T>(input: &[u8], allowance: Allowance, work: impl FnOnce() -> T) -> T {
    let before = LIVE_BYTES.get();
    PEAK_BYTES.set(before);
    let result = work();
    let peak_bytes = usize::try_from(PEAK_BYTES.get() - before).unwrap_or(0);
    let allowed_bytes = allowance.fixed + allowance.per_byte * input.len();
    assert!(
        peak_bytes <= allowed_bytes,
        "{} bytes of input allocated {peak_bytes} bytes",
        input.len()
    );
    result
}

fn track_allocation(bytes: isize) {
    // While a thread exits, its thread-local counters may already have been destroyed.
    let _ = LIVE_BYTES.try_with(|live| {
        live.set(live.get() + bytes);
        let _ = PEAK_BYTES.try_with(|peak| peak.set(peak.get().max(live.get())));
    });
}

fn size(bytes: usize) -> isize {
    isize::try_from(bytes).unwrap_or(isize::MAX)
}

// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        track_allocation(size(layout.size()));
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, which is all that `System` requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        track_allocation(size(layout.size()));
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        track_allocation(-size(layout.size()));
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        track_allocation(size(bytes) - size(layout.size()));
        // SAFETY: as above.
        unsafe { System.realloc(pointer, layout, bytes) }
    }
}
