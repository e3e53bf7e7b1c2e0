//! Raises the limit of file descriptors: it is often 1,024 by default, and a process may raise it
//! much higher.
//!
//! Each connection needs a descriptor, and so does each of RocksDB's files. If RocksDB gets none,
//! the node stops. So a reserve is kept that client connections cannot use.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use tallykeep_primitives::bounds::CLIENT_CONNECTIONS_MAX;

use crate::bounds::DESCRIPTORS_RESERVED;

/// Raises this process's limit to its maximum, and returns how many clients may connect.
pub fn raise() -> usize {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // If this fails, the old limit stays. It is read below.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let limit = getrlimit(Resource::Nofile).current;
    let connections = connections(limit);
    if connections < CLIENT_CONNECTIONS_MAX {
        tracing::warn!(
            limit,
            connections,
            "the file descriptor limit (ulimit -n) is low: raise it, or fewer clients can connect"
        );
    }
    connections
}

/// How many clients may connect under a limit; `None` is no limit.
fn connections(limit: Option<u64>) -> usize {
    let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    (limit - DESCRIPTORS_RESERVED.min(limit / 2)).min(CLIENT_CONNECTIONS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_what_the_reserve_leaves() {
        assert_eq!(connections(None), CLIENT_CONNECTIONS_MAX);
        assert_eq!(connections(Some(1 << 20)), CLIENT_CONNECTIONS_MAX);
        assert_eq!(connections(Some(4096)), 4096 - DESCRIPTORS_RESERVED);
        assert_eq!(connections(Some(1024)), 512);
    }
}
