//! Counts a thread's allocations, so that a target can check how much memory a decoder needs for an
//! input.
#![allow(unsafe_code, reason = "an allocator is unsafe to write; this one hands all on")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The system allocator, wrapped to count the memory that this thread has allocated.
struct Counting;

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

/// For JSON bodies and other text: a short JSON field takes space in several lists.
pub const TEXT: Allowance = Allowance { fixed: 64 * 1024, per_byte: 96 };
/// For values in tallykeep's own encoding. serde preallocates up to a megabyte for a list that
/// claims to be long, and values have nested lists.
pub const VALUE: Allowance = Allowance { fixed: 5 * 1024 * 1024, per_byte: 300 };

/// Runs `work`, and measures its peak memory use.
///
/// # Panics
/// If `work` allocates more memory at once than `allowance` permits for `input`.
pub fn with_memory_limit<T>(input: &[u8], allowance: Allowance, work: impl FnOnce() -> T) -> T {
    let before = LIVE_BYTES.get();
    PEAK_BYTES.set(before);
    let done = work();
    let taken = usize::try_from(PEAK_BYTES.get() - before).unwrap_or(0);
    let allowed = allowance.fixed + allowance.per_byte * input.len();
    assert!(taken <= allowed, "{} bytes of input took {taken} of memory", input.len());
    done
}

fn track_allocation(bytes: isize) {
    // At the end of a thread, the counters may already be gone.
    let _ = LIVE_BYTES.try_with(|live| {
        live.set(live.get() + bytes);
        let _ = PEAK_BYTES.try_with(|peak| peak.set(peak.get().max(live.get())));
    });
}

fn size(bytes: usize) -> isize {
    isize::try_from(bytes).unwrap_or(isize::MAX)
}

// SAFETY: every call goes to the system's allocator as it came.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        track_allocation(size(layout.size()));
        // SAFETY: the caller's promises are those that the system's allocator asks for.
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
