//! Free space on the disk that contains the data directory.

use std::io;
use std::path::Path;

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
