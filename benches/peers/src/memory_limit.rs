//! Little memory: a control group of its own for this process, with a limit on what it takes and on what the kernel keeps of its files.
//!
//! Guards: what was taken before is not counted, and the process is where it was afterwards.

use std::fs;
use std::path::{Path, PathBuf};

use crate::store::Outcome;

/// While this lives, memory is short.
pub struct MemoryLimit {
    original: PathBuf,
    group: PathBuf,
}

impl MemoryLimit {
    pub fn apply(bytes: u64) -> Outcome<MemoryLimit> {
        let cgroups = fs::read_to_string("/proc/self/cgroup").map_err(|error| format!("/proc/self/cgroup: {error}"))?;
        // "5:memory:/where" with a hierarchy for each controller, "0::/where" with one for all.
        let (root, limit, cgroup_path) = cgroups
            .lines()
            .find_map(|line| Some(("/sys/fs/cgroup/memory", "memory.limit_in_bytes", line.split_once(":memory:")?.1)))
            .or_else(|| cgroups.lines().find_map(|line| Some(("/sys/fs/cgroup", "memory.max", line.strip_prefix("0::")?))))
            .ok_or("no control groups here")?;
        let original = Path::new(root).join(cgroup_path.trim_start_matches('/'));
        // Below its own group, whose limit goes on to hold. With one hierarchy for all, a group with processes has none below it.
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
        let restored = enter(&self.original).and_then(|()| fs::remove_dir(&self.group).map_err(|error| error.to_string()));
        if let Err(error) = restored {
            eprintln!("peers: memory stays short: {error}");
        }
    }
}

fn enter(group: &Path) -> Outcome<()> {
    write(&group.join("cgroup.procs"), "0")
}

fn write(path: &Path, what: &str) -> Outcome<()> {
    fs::write(path, what).map_err(|error| format!("{}: {error}", path.display()))
}
