//! Raises the file descriptor limit, which is often only 1,024 by default.
//!
//! Each connection and each RocksDB file needs a descriptor. The node stops if RocksDB cannot open a file, so some
//! descriptors are reserved and unavailable to client connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use tallykeep_primitives::bounds::CLIENT_CONNECTIONS_MAX;

use crate::bounds::DESCRIPTORS_RESERVED;

/// Raises this process's file descriptor limit to its maximum, and returns the maximum number of client connections.
pub fn raise_fd_limit() -> usize {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // If this fails, the old limit stays. It is read below.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let limit = getrlimit(Resource::Nofile).current;
    let connections = max_connections(limit);
    if connections < CLIENT_CONNECTIONS_MAX {
        tracing::warn!(
            limit,
            connections,
            "the file descriptor limit (ulimit -n) is low: raise it, or fewer clients can connect"
        );
    }
    connections
}

/// Returns the maximum number of client connections for a file descriptor limit. `None` means unlimited.
fn max_connections(fd_limit: Option<u64>) -> usize {
    let fd_limit =
        fd_limit.and_then(|fd_limit| usize::try_from(fd_limit).ok()).unwrap_or(usize::MAX);
    (fd_limit - DESCRIPTORS_RESERVED.min(fd_limit / 2)).min(CLIENT_CONNECTIONS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_connection_limit_leaves_a_reserve_of_file_descriptors() {
        assert_eq!(max_connections(None), CLIENT_CONNECTIONS_MAX);
        assert_eq!(max_connections(Some(1 << 20)), CLIENT_CONNECTIONS_MAX);
        assert_eq!(max_connections(Some(4096)), 4096 - DESCRIPTORS_RESERVED);
        assert_eq!(max_connections(Some(1024)), 512);
    }
}
