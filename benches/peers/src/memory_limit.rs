//! Limits this process's memory, page cache included, by moving it into a new cgroup.
//!
//! Guards: memory allocated earlier is not counted, and the process returns to its original cgroup
//! afterwards.

use std::fs;
use std::path::{Path, PathBuf};

use crate::store::Outcome;

/// The memory limit applies until this guard is dropped.
pub struct MemoryLimit {
    original: PathBuf,
    group: PathBuf,
}

impl MemoryLimit {
    pub fn apply(bytes: u64) -> Outcome<MemoryLimit> {
        let cgroups = fs::read_to_string("/proc/self/cgroup").map_err(|error| format!("/proc/self/cgroup: {error}"))?;
        // "5:memory:/path" with cgroup v1, "0::/path" with cgroup v2.
        let (root, limit, cgroup_path) = cgroups
            .lines()
            .find_map(|line| Some(("/sys/fs/cgroup/memory", "memory.limit_in_bytes", line.split_once(":memory:")?.1)))
            .or_else(|| {
                cgroups.lines().find_map(|line| Some(("/sys/fs/cgroup", "memory.max", line.strip_prefix("0::")?)))
            })
            .ok_or("no memory cgroup found in /proc/self/cgroup")?;
        let original = Path::new(root).join(cgroup_path.trim_start_matches('/'));
        // In v1, nest under the current cgroup so that its limit still applies. In v2, a cgroup
        // that has processes cannot have such children.
        let parent = if limit == "memory.max" { Path::new(root) } else { &original };
        let guard = MemoryLimit { group: parent.join(format!("corering-peers-{}", std::process::id())), original };
        fs::create_dir(&guard.group).map_err(|error| format!("{}: {error}", guard.group.display()))?;
        write(&guard.group.join(limit), &bytes.to_string())?;
        enter(&guard.group)?;
        Ok(guard)
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        let restored =
            enter(&self.original).and_then(|()| fs::remove_dir(&self.group).map_err(|error| error.to_string()));
        if let Err(error) = restored {
            eprintln!("peers: cannot remove the memory limit: {error}");
        }
    }
}

fn enter(group: &Path) -> Outcome<()> {
    write(&group.join("cgroup.procs"), "0")
}

fn write(path: &Path, what: &str) -> Outcome<()> {
    fs::write(path, what).map_err(|error| format!("{}: {error}", path.display()))
}
