//! Probes the block device under a directory to choose how writes are made durable.
//!
//! The choice is based on measurements (benches/results/CHOICES.md). On a device with a volatile
//! cache and no FUA, an asynchronous RWF_DSYNC write ends with a flush in a kernel worker. When all
//! processors are busy, that worker waits for a timer tick: 4 ms. A write linked to a data sync
//! avoids this. On a device with FUA or without a volatile cache, RWF_DSYNC completes without a
//! worker and is fastest.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// How an io_uring write is made durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RingSync {
    /// The write carries RWF_DSYNC.
    WriteThrough,
    /// The write is linked to a data sync.
    LinkedSync,
}

#[derive(Clone, Debug)]
pub struct DiskProfile {
    ring_sync: RingSync,
    facts: DiskFacts,
}

/// The properties that the kernel reports for a block device. `None` if not reported.
#[derive(Clone, Debug, Default)]
pub struct DiskFacts {
    /// "write back" or "write through".
    pub write_cache: Option<String>,
    /// Whether one write can be made durable without a flush of the whole cache.
    pub fua: Option<bool>,
    pub scheduler: Option<String>,
    pub nr_requests: Option<u64>,
    /// Whether it is a spinning disk.
    pub rotational: Option<bool>,
}

impl DiskProfile {
    /// Probes the device of `dir`. An unknown device is assumed to have a volatile cache and no
    /// FUA.
    pub fn probe(dir: &Path) -> DiskProfile {
        let queue = queue_of(dir);
        let attribute = |name: &str| {
            let path = queue.as_ref()?.join(name);
            fs::read_to_string(path).ok().map(|text| text.trim().to_string())
        };
        let flag = |name: &str| attribute(name).map(|text| text == "1");
        let facts = DiskFacts {
            write_cache: attribute("write_cache"),
            fua: flag("fua"),
            scheduler: attribute("scheduler"),
            nr_requests: attribute("nr_requests").and_then(|text| text.parse().ok()),
            rotational: flag("rotational"),
        };
        let ring_sync = choose_ring_sync(facts.write_cache.as_deref(), facts.fua);
        tracing::debug!(dir = %dir.display(), ?facts, ?ring_sync, "probed the block device");
        DiskProfile { ring_sync, facts }
    }

    pub fn facts(&self) -> &DiskFacts {
        &self.facts
    }

    /// Configures the fallback backend: a thread that blocks on its write makes it durable in one
    /// call, on every device.
    pub fn use_syscall_backend(&mut self) {
        self.ring_sync = RingSync::WriteThrough;
    }

    pub fn ring_sync(&self) -> RingSync {
        self.ring_sync
    }
}

fn choose_ring_sync(write_cache: Option<&str>, fua: Option<bool>) -> RingSync {
    match (write_cache, fua) {
        (Some("write through"), _) | (_, Some(true)) => RingSync::WriteThrough,
        _ => RingSync::LinkedSync,
    }
}

/// Finds the device's `queue` directory in sysfs. A partition has none, so its parent disk's is
/// used.
fn queue_of(dir: &Path) -> Option<PathBuf> {
    let device = fs::metadata(dir).ok()?.dev();
    let name = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    let device = fs::canonicalize(name).ok()?;
    [device.join("queue"), device.parent()?.join("queue")].into_iter().find(|queue| queue.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volatile_cache_without_fua_needs_a_linked_sync() {
        assert_eq!(choose_ring_sync(Some("write back"), Some(false)), RingSync::LinkedSync);
        assert_eq!(choose_ring_sync(Some("write back"), Some(true)), RingSync::WriteThrough);
        assert_eq!(choose_ring_sync(Some("write through"), Some(false)), RingSync::WriteThrough);
        assert_eq!(choose_ring_sync(None, None), RingSync::LinkedSync);
    }
}
