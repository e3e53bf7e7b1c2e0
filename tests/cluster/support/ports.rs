//! Reserves ports for test nodes, so that a stopped node can restart on the same ports.
//!
//! The ports are below the ephemeral range, because the kernel could give an ephemeral port to an
//! outgoing connection while the node is stopped. A lock file for each port prevents parallel tests
//! from choosing the same port.

use std::fs::{self, File};
use std::net::TcpListener;
use std::ops::Range;

use rand::RngExt;

/// The ports to choose from. `tests/support/installed.sh` uses lower ports, and ephemeral ports start at 32768 or
/// higher.
const RANGE: Range<u16> = 12_000..32_000;

/// Reserved ports of this machine. Dropping this releases them.
pub struct Ports {
    numbers: Vec<u16>,
    /// One locked file for each port. The kernel releases the locks even if the test crashes.
    _locks: Vec<File>,
}

impl Ports {
    /// Reserves `count` random free ports. This ignores `TEST_SEED`, because with a fixed seed,
    /// parallel tests would all try the same ports.
    pub fn reserve(count: usize) -> Self {
        let dir = std::env::temp_dir().join("tallykeep-test-ports");
        fs::create_dir_all(&dir).expect("a directory for locks");
        let (mut numbers, mut locks) = (Vec::new(), Vec::new());
        while numbers.len() < count {
            let port = rand::rng().random_range(RANGE);
            let lock = File::create(dir.join(port.to_string())).expect("a lock file");
            if lock.try_lock().is_ok() && is_free(port) {
                numbers.push(port);
                locks.push(lock);
            }
        }
        Self { numbers, _locks: locks }
    }

    /// The reserved port numbers.
    pub fn numbers(&self) -> &[u16] {
        &self.numbers
    }
}

/// Returns true if no process listens on `port`.
pub fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}
