//! Replaces the operating system's randomness with a seeded generator, so that runs are reproducible.
//!
//! All randomness in a process comes from libc's `getrandom`, including:
//!
//! - `rand`'s generators, which choose Raft's election timeouts and the ids of audit entries,
//! - the hash seeds of the standard library,
//! - tokio's choice among the ready branches of a `select!`.
//!
//! This module defines its own `getrandom`, which the linker prefers to libc's. On a seeded thread it returns bytes
//! derived from the seed. On any other thread it returns the operating system's random bytes.
//!
//! tokio also mixes a process-wide counter into its seeds, so a second run in the same process would get different
//! random numbers. `many.rs` therefore starts a new process for each run.

use std::cell::Cell;
use std::fs::File;
use std::io::Read;

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Derives all of this thread's randomness from `seed`. Call this before the thread uses any random number.
pub fn seed_this_thread(seed: u64) {
    STATE.set(Some(seed));
}

/// SplitMix64 (Steele, Lea and Flood, "Fast splittable pseudorandom number generators", 2014).
fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

fn fill(bytes: &mut [u8]) {
    match STATE.get() {
        Some(mut state) => {
            for chunk in bytes.chunks_mut(8) {
                chunk.copy_from_slice(&next(&mut state).to_le_bytes()[..chunk.len()]);
            }
            STATE.set(Some(state));
        }
        None => File::open("/dev/urandom")
            .and_then(|mut system| system.read_exact(bytes))
            .expect("/dev/urandom is readable"),
    }
}

/// As `getrandom(2)`: fills `length` bytes at `buffer` and returns `length`.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[expect(unsafe_code, reason = "it overrides libc's function of the same name")]
// SAFETY: the function has the same signature and contract as the libc function that it overrides.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    let mut piece = [0; 256];
    let mut done = 0;
    while done < length {
        let bytes = piece.len().min(length - done);
        fill(&mut piece[..bytes]);
        // SAFETY: the caller guarantees that `buffer` has `length` writable bytes, and `done + bytes <= length`.
        unsafe { std::ptr::copy_nonoverlapping(piece.as_ptr(), buffer.add(done), bytes) };
        done += bytes;
    }
    isize::try_from(length).expect("a buffer's length fits in an isize")
}
