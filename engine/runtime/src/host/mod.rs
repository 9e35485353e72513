//! The production host: real clocks, real files, and a thread and a reactor per shard.
//!
//! Guards: higher layers reach the operating system only through this module.
//! Leaves to `glommio/` and `uring/`: everything that runs inside a shard thread.

mod clock;
mod direct_reads;
mod file;
mod fork;
mod fs;
mod in_use;
mod lock;
mod map;
mod map_lock;
mod owner;
mod region;
mod scratch;
mod shard_pool;
pub(crate) mod sys;

use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

pub use crate::glommio::{BlockingJobs, SharedThread};
pub use clock::SystemClock;
pub use fork::ForkDetector;
pub use in_use::InUse;
pub use map::{DESCRIPTORS_AMPLE, descriptors_for_mappings};
pub use shard_pool::ShardPool;
pub use sys::{allowed_processors, set_realtime_priority, set_thread_affinity};

pub(crate) use file::{HostFile, TRANSFER_BYTES_MAX, read_hit_eof, zero_write_error};

use corering_base::error::{Error, Result};
use corering_base::ids::ShardId;
use corering_base::layout::is_file_system_name;

use crate::glommio::{ThreadConfig, start_thread};
use crate::io_backend::BackendTracker;
use crate::uring::{DiskFacts, DiskProfile};
use crate::{Clock, Executor, Fs, Host, LocalFuture, LogScope, RingUse, ShardMain, ShardThread, cgroup};

/// The shard ID that messages use for a thread that belongs to no shard.
const NO_SHARD: ShardId = ShardId(u16::MAX);

/// Whether a directory, which need not exist, has entries other than those that the file system
/// creates.
pub fn has_entries(dir: &Path) -> bool {
    let is_own = |entry: &std::fs::DirEntry| entry.file_name().to_str().is_some_and(is_file_system_name);
    std::fs::read_dir(dir).is_ok_and(|mut names| names.any(|entry| !entry.is_ok_and(|entry| is_own(&entry))))
}

/// The host for an engine whose directory is on this machine.
pub struct Machine {
    clock: Arc<clock::SystemClock>,
    fs: Arc<fs::HostFs>,
    disk: DiskProfile,
    backends: Arc<BackendTracker>,
    /// The scope in which the host was created. Its threads run in it.
    log: LogScope,
    shard_pool: Option<Arc<ShardPool>>,
}

impl Machine {
    /// Creates a host rooted at `root`. With `create_if_missing`, creates the directory and its
    /// parents.
    pub fn new(root: &Path, create_if_missing: bool) -> Result<Machine> {
        let fs = open_dir(root, create_if_missing)?;
        Ok(Machine {
            clock: Arc::new(clock::SystemClock),
            disk: DiskProfile::probe(root),
            fs,
            backends: Arc::default(),
            log: LogScope::current(),
            shard_pool: None,
        })
    }

    /// Creates a host for an engine that must not modify `root`. Writes go to a temporary
    /// directory, which is removed with the host. Files that match `is_read_only` are not copied
    /// there and cannot be written.
    pub fn with_scratch_copy(root: &Path, is_read_only: &dyn Fn(&Path) -> bool) -> Result<Machine> {
        let scratch = scratch::ScratchDir::copy_from(root, is_read_only)?;
        let disk = DiskProfile::probe(scratch.path());
        let fs = fs::HostFs::scratch(root, scratch).map_err(|e| Error::io("open", root, e))?;
        Ok(Machine {
            clock: Arc::new(clock::SystemClock),
            disk,
            fs: Arc::new(fs),
            backends: Arc::default(),
            log: LogScope::current(),
            shard_pool: None,
        })
    }

    /// Runs the shards on the threads of `pool`, which must outlive the engine.
    #[must_use]
    pub fn with_shard_pool(self, pool: Arc<ShardPool>) -> Machine {
        Machine { shard_pool: Some(pool), ..self }
    }

    /// Starts a non-shard thread with the same kind of executor as a shard.
    pub fn start_thread(
        &self,
        name: &str,
        main: impl FnOnce(Rc<dyn Executor>) -> LocalFuture<'static, ()> + Send + 'static,
    ) -> Result<Box<dyn ShardThread>> {
        let (disk, backends, name) = (self.disk.clone(), Arc::clone(&self.backends), name.to_owned());
        let config =
            ThreadConfig { shard: NO_SHARD, name, processor: None, processors: self.processors(), disk, backends };
        self.log.run(|| start_thread(config, Box::new(main)))
    }

    /// The properties that the kernel reports for the directory's block device.
    pub fn disk_facts(&self) -> &DiskFacts {
        self.disk.facts()
    }

    /// Behaves as on a file system without direct I/O.
    #[cfg(test)]
    pub(crate) fn without_direct(root: &Path) -> Machine {
        let fs = fs::HostFs::without_direct(root).expect("a path");
        Machine {
            clock: Arc::new(clock::SystemClock),
            disk: DiskProfile::probe(root),
            fs: Arc::new(fs),
            backends: Arc::default(),
            log: LogScope::current(),
            shard_pool: None,
        }
    }
}

fn open_dir(root: &Path, create_if_missing: bool) -> Result<Arc<fs::HostFs>> {
    match std::fs::metadata(root) {
        Err(e) if e.kind() == io::ErrorKind::NotFound && create_if_missing => {
            fs::create_durably(root).map_err(|e| Error::io("create", root, e))?;
        }
        Ok(_) | Err(_) => {}
    }
    Ok(Arc::new(fs::HostFs::new(root).map_err(|e| Error::io("open", root, e))?))
}

impl Host for Machine {
    fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.clock) as Arc<dyn Clock>
    }

    fn random_u64(&self) -> u64 {
        sys::random_u64().expect("the kernel's random source cannot fail once the machine has started")
    }

    fn boot(&self) -> u64 {
        // If the boot ID is unreadable, every open counts as a new boot, which is conservative but
        // correct.
        let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
        id.map_or_else(|_| self.random_u64(), |id| xxhash_rust::xxh3::xxh3_64(id.trim().as_bytes()))
    }

    fn ring_use(&self) -> RingUse {
        self.backends.usage()
    }

    fn processors(&self) -> Vec<usize> {
        sys::allowed_processors().unwrap_or_else(|e| {
            tracing::warn!(error = %e, "cannot read the CPU affinity mask; using processor 0");
            vec![0]
        })
    }

    fn processor_count(&self) -> usize {
        cgroup::processors()
    }

    fn memory(&self) -> u64 {
        cgroup::memory()
    }

    fn fs(&self) -> Arc<dyn Fs> {
        Arc::clone(&self.fs) as Arc<dyn Fs>
    }

    fn fs_at(&self, dir: &Path) -> Result<Arc<dyn Fs>> {
        Ok(open_dir(dir, true)?)
    }

    fn start_shard(&self, shard: ShardId, processor: Option<usize>, main: ShardMain) -> Result<Box<dyn ShardThread>> {
        let (disk, backends) = (self.disk.clone(), Arc::clone(&self.backends));
        let name = format!("corering-{shard}");
        let config = ThreadConfig { shard, name, processor, processors: self.processors(), disk, backends };
        self.log.run(|| match &self.shard_pool {
            Some(pool) => pool.start(config, main),
            None => start_thread(config, main),
        })
    }

    fn start_worker(&self, name: &str, main: ShardMain) -> Result<Box<dyn ShardThread>> {
        self.start_thread(name, main)
    }
}
