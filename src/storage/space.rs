//! Free space on the disk that contains the data directory.

use std::io;
use std::path::Path;
use std::time::Duration;

use tallykeep_runtime::background::run_in_place;

/// Interval between attempts to write the state to a full disk.
pub const SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Number of bytes that an unprivileged process can still write.
    pub free: u64,
    /// The total size.
    pub size: u64,
}

/// Returns the free and total space of the file system that contains `dir`.
///
/// # Errors
/// If the directory does not exist.
pub fn disk_space(dir: &Path) -> io::Result<DiskSpace> {
    let found = rustix::fs::statvfs(dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Ok(DiskSpace { free: bytes(found.f_bavail), size: bytes(found.f_blocks) })
}

/// Repeats `write` for as long as it finds the disk full. Only the state can do that: the Raft log still has its changes,
/// and RocksDB resumes by itself once there is room.
pub(crate) fn retry_while_full(mut write: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let mut has_warned = false;
    loop {
        match write() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "waiting for disk space");
                }
                run_in_place(|| std::thread::sleep(SPACE_RETRY_INTERVAL));
            }
            done => return done,
        }
    }
}

/// Returns true if `dir`, or else its nearest existing ancestor, is on a file system that another machine stores.
pub fn is_on_network_file_system(dir: &Path) -> bool {
    /// The values of `f_type` in statfs(2) for NFS, CIFS, SMB2, CephFS, Lustre, 9P and FUSE, through which buckets are
    /// mounted.
    const NETWORK_TYPES: [u32; 7] =
        [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0bd0_0bd0, 0x0102_1997, 0x6573_5546];
    let found = dir.ancestors().find_map(|dir| rustix::fs::statfs(dir).ok());
    found.is_some_and(|found| NETWORK_TYPES.contains(&(found.f_type as u32)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measuring_disk_space_succeeds_only_for_an_existing_path() {
        let dir = tempfile::TempDir::new().unwrap();
        let DiskSpace { free, size } = disk_space(dir.path()).unwrap();
        assert!(0 < free && free < size);
        let nowhere = disk_space(&dir.path().join("nowhere")).unwrap_err();
        assert_eq!(nowhere.kind(), io::ErrorKind::NotFound);
    }
}
