//! The memory limit of this process's control group, which containers and systemd's `MemoryMax` set.

use std::fs;
use std::path::Path;

use procfs_core::process::MountInfo;
use procfs_core::{FromBufRead, ProcessCGroups};

/// Limits of at least this size mean "unlimited", which cgroup v1 reports as a number near `i64::MAX`.
const UNLIMITED_BYTES_MIN: u64 = 1 << 62;

/// Returns the lowest memory limit of this process's cgroup and its ancestors, in bytes. Returns `None` if there is no
/// limit or it cannot be read, as on systems other than Linux.
pub fn memory_limit() -> Option<u64> {
    read_memory_limit(|path| {
        fs::read(path).ok().map(|it| String::from_utf8_lossy(&it).into_owned())
    })
}

/// Computes the cgroup memory limit from the files that `read` returns.
fn read_memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let ProcessCGroups(groups) = ProcessCGroups::from_buf_read(groups.as_bytes()).ok()?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    let limit_at = |mount: MountInfo| {
        let (group, files) = match mount.fs_type.as_str() {
            // Above `memory.high`, a process is not killed, but throttled until it is useless.
            "cgroup2" => (
                groups.iter().find(|group| group.hierarchy == 0)?,
                &["memory.max", "memory.high"][..],
            ),
            "cgroup" if mount.super_options.contains_key("memory") => (
                groups.iter().find(|group| group.controllers.iter().any(|it| it == "memory"))?,
                &["memory.limit_in_bytes"][..],
            ),
            _ => return None,
        };
        // A container may have mounted only its own part of the hierarchy.
        let path = Path::new(&group.pathname).strip_prefix(&mount.root).ok()?;
        let dirs = path.ancestors().map(|group| mount.mount_point.join(group));
        let files = dirs.flat_map(|dir| files.iter().map(move |file| dir.join(file)));
        // cgroup v2 reports "unlimited" as `max`.
        files.filter_map(|file| read(&file)?.trim().parse::<u64>().ok()).min()
    };
    let mounts = mounts.lines().filter_map(|line| MountInfo::from_line(line).ok());
    mounts.filter_map(limit_at).min().filter(|bytes| *bytes < UNLIMITED_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 24 0:26 / /cg rw - cgroup2 cgroup2 rw";
    const V1: &str = "31 24 0:27 / /cg/cpu rw - cgroup cgroup rw,cpu\n\
                      32 24 0:28 / /cg/memory rw - cgroup cgroup rw,memory\n\
                      33 24 0:29 / /cg/unified rw - cgroup2 cgroup2 rw";
    const V1_UNLIMITED: &str = "9223372036854771712\n";

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let all =
            [&[("/proc/self/cgroup", groups), ("/proc/self/mountinfo", mounts)], files].concat();
        read_memory_limit(|path| Some(all.iter().find(|it| path == Path::new(it.0))?.1.to_owned()))
    }

    #[test]
    fn cgroup_v2_memory_limit_is_the_lowest_of_the_cgroup_and_its_ancestors() {
        let mut files = vec![("/cg/a/b/memory.max", "max\n"), ("/cg/other/memory.max", "1\n")];
        assert_eq!(limit("0::/a/b", V2, &files), None);
        files.push(("/cg/a/memory.max", "500\n"));
        assert_eq!(limit("0::/a/b", V2, &files), Some(500));
        files.push(("/cg/a/b/memory.high", "400\n"));
        assert_eq!(limit("0::/a/b", V2, &files), Some(400));
        // In a cgroup namespace, the process's cgroup appears as the root.
        assert_eq!(limit("0::/", V2, &[("/cg/memory.max", "300\n")]), Some(300));
    }

    #[test]
    fn cgroup_v1_memory_limit_is_read_from_the_memory_hierarchy() {
        let groups = "5:cpu:/other\n4:memory:/a/b\n0::/";
        let mut files = vec![("/cg/memory/a/b/memory.limit_in_bytes", V1_UNLIMITED)];
        assert_eq!(limit(groups, V1, &files), None);
        files.push(("/cg/memory/a/memory.limit_in_bytes", "500\n"));
        assert_eq!(limit(groups, V1, &files), Some(500));
        // Docker mounts only the container's own cgroup, so the limit is at the root of the mount.
        let own = "32 24 0:28 /a/b /cg/memory ro - cgroup cgroup rw,memory";
        assert_eq!(limit(groups, own, &[("/cg/memory/memory.limit_in_bytes", "300\n")]), Some(300));
    }
}
