//! CPU and memory limits of this process, according to its cgroups.
//!
//! Guards: every ancestor cgroup counts, and the smallest limit wins. An unreadable limit counts as
//! unlimited.

use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::thread;

/// The number of usable processors: those in the affinity mask, or fewer under a CPU quota.
pub fn processors() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// The memory limit in bytes, beyond which the kernel kills or throttles the process.
pub fn memory() -> u64 {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let cgroup_limit = cgroup_memory_limit(&read);
    cgroup_limit.min(physical_memory(&read))
}

fn physical_memory(read: &dyn Fn(&Path) -> Option<String>) -> u64 {
    let total = || {
        let text = read(Path::new("/proc/meminfo"))?;
        let kib = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.split_ascii_whitespace().next()?;
        Some(kib.parse::<u64>().ok()? << 10)
    };
    total().unwrap_or(u64::MAX)
}

/// The mount point of a cgroup hierarchy and its memory limit files.
struct Hierarchy<'a> {
    /// The cgroup visible at the mount point. In a container, this is the container's cgroup.
    root: &'a Path,
    mount_point: &'a Path,
    files: &'static [&'static str],
    /// Whether this is a cgroup v1 hierarchy with the `memory` controller.
    is_v1: bool,
}

impl<'a> Hierarchy<'a> {
    /// Parses a line of `/proc/self/mountinfo`.
    fn parse(line: &'a str) -> Option<Hierarchy<'a>> {
        let (mount, system) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(3);
        let (root, mount_point) = (Path::new(mount.next()?), Path::new(mount.next()?));
        let mut system = system.split(' ');
        match (system.next()?, system.nth(1)?) {
            ("cgroup2", _) => {
                Some(Hierarchy { root, mount_point, files: &["memory.max", "memory.high"], is_v1: false })
            }
            ("cgroup", options) if options.split(',').any(|option| option == "memory") => {
                Some(Hierarchy { root, mount_point, files: &["memory.limit_in_bytes"], is_v1: true })
            }
            _ => None,
        }
    }

    /// The process's group, from a line of `/proc/self/cgroup`: `number:controllers:path`.
    fn group(&self, line: &str) -> Option<PathBuf> {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let is_this_hierarchy =
            if self.is_v1 { controllers.split(',').any(|c| c == "memory") } else { controllers.is_empty() };
        // A cgroup outside the mounted subtree is treated as its root.
        is_this_hierarchy
            .then(|| self.mount_point.join(Path::new(path).strip_prefix(self.root).unwrap_or(Path::new(""))))
    }
}

fn cgroup_memory_limit(read: &dyn Fn(&Path) -> Option<String>) -> u64 {
    let text = |path: &str| read(Path::new(path)).unwrap_or_default();
    let (mounts, groups) = (text("/proc/self/mountinfo"), text("/proc/self/cgroup"));
    let mut limit = u64::MAX;
    for hierarchy in mounts.lines().filter_map(Hierarchy::parse) {
        let Some(group) = groups.lines().find_map(|line| hierarchy.group(line)) else { continue };
        for ancestor in group.ancestors().take_while(|dir| dir.starts_with(hierarchy.mount_point)) {
            // "max" does not parse as a number and is skipped.
            let limits = hierarchy.files.iter().filter_map(|file| read(&ancestor.join(file))?.trim().parse().ok());
            limit = limits.fold(limit, u64::min);
        }
    }
    limit
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory_with(files: &[(&str, &str)]) -> u64 {
        let read =
            |path: &Path| files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| (*text).to_owned());
        cgroup_memory_limit(&read).min(physical_memory(&read))
    }

    #[test]
    fn the_smallest_limit_of_all_ancestor_cgroups_applies() {
        let v2 = [
            ("/proc/meminfo", "MemTotal:  4096 kB\nMemFree: 1 kB\n"),
            (
                "/proc/self/mountinfo",
                "30 24 0:26 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n",
            ),
            ("/proc/self/cgroup", "0::/a.slice/b.service\n"),
            ("/sys/fs/cgroup/a.slice/memory.max", "2000000\n"),
            ("/sys/fs/cgroup/a.slice/b.service/memory.max", "max\n"),
            ("/sys/fs/cgroup/a.slice/b.service/memory.high", "3000000\n"),
        ];
        assert_eq!(memory_with(&v2), 2_000_000);
        assert_eq!(memory_with(&v2[..3]), 4096 << 10);
        assert_eq!(memory_with(&[]), u64::MAX);
    }

    #[test]
    fn a_container_sees_its_own_group_as_the_root() {
        let v1 = [
            ("/proc/self/mountinfo", "41 32 0:36 /docker/3f /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n"),
            ("/proc/self/cgroup", "7:cpu,cpuacct:/docker/3f\n5:memory:/docker/3f\n0::/x\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "536870912\n"),
            ("/sys/fs/cgroup/cpu/memory.limit_in_bytes", "5\n"),
        ];
        assert_eq!(memory_with(&v1), 512 << 20);
    }
}
