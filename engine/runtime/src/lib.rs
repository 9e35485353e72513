//! The runtime abstraction: the only module that accesses clocks, randomness or files, or names
//! glommio or io_uring.
//!
//! All higher layers use these traits, so the same code runs on a real machine (`host`) and in the
//! deterministic simulator (`corering_simulator`):
//!
//! - [`Host`]: what an engine needs from a machine: clock, randomness, processors, a [`Fs`] rooted
//!   at the database directory, and a pinned thread per shard.
//! - [`Executor`]: what a shard's tasks need: spawn, sleep, yield, and file I/O that does not block
//!   their core.
//! - [`File`], [`Fs`]: blocking calls for rare operations (directory entries, file lengths,
//!   superblocks), and for a calling thread that makes its own write durable. A serving shard runs
//!   potentially slow calls [off its core](off_core). Large and frequent transfers go through
//!   [`Executor::io`].
//!
//! Both implementations follow the same rules. A directory entry is durable only after
//! [`Fs::sync_dir`]. Data is durable only after a sync that started after the write had returned.
//! An I/O operation owns its buffer until it completes, even if the future is dropped.

#![deny(unsafe_code)]

pub mod buffer;
pub mod cgroup;
pub mod chunks;
pub mod cipher;
mod cold_reads;
pub mod glommio;
pub mod host;
mod inline_executor;
mod io_backend;
pub mod links;
mod log_scope;
pub mod messages;
pub mod net;
pub mod peers;
mod pending_reads;
#[cfg(test)]
mod tests;
mod threads;
mod uring;

use std::any::Any;
use std::future::Future;
use std::io;
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use parking_lot::Mutex;

pub use buffer::{AlignedBuf, IoBuf, SharedRegion, SlotBuf};
pub use cold_reads::{ColdRange, LOADS_MAX, MappedFile, OnMiss, read_without_blocking};
pub use inline_executor::InlineExecutor;
pub use io_backend::RingUse;
pub use log_scope::LogScope;
pub use pending_reads::{PendingRead, PendingReads};
pub use uring::DiskFacts;

use corering_base::canary::{Canary, planted};
use corering_base::ids::ShardId;
use corering_base::now::Now;

/// The unit of direct I/O: the offset, length and address of every transfer are multiples of it.
pub const BLOCK: usize = 4096;

/// Bulk background writers sync after this many bytes. On a disk with its own cache, a larger sync
/// stalls all other writes until the data is written: 64 MiB took 0.1 s.
pub const UNSYNCED_MAX: u64 = 4 << 20;

pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Time source. Leases and intervals use `monotonic_ns`. Only expiry times, which users give as
/// dates, use `wall_ms`.
pub trait Clock: Send + Sync {
    fn monotonic_ns(&self) -> u64;
    fn monotonic_ms(&self) -> u64 {
        self.monotonic_ns() / 1_000_000
    }
    /// Like `monotonic_ns`, but keeps running while the machine is suspended. Use it for time
    /// limits that other nodes rely on.
    fn boot_ns(&self) -> u64;
    /// Milliseconds since 1970. May jump in both directions.
    fn wall_ms(&self) -> u64;
    /// The time against which expiry is checked.
    fn now(&self) -> Now {
        Now::at_ms(self.wall_ms())
    }
    /// Blocks the calling thread for `time`. Must not be called on a shard thread or in the
    /// simulator.
    fn pause(&self, time: Duration);
}

/// Scheduling class of a task. The classes share the shard's core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TaskClass {
    /// Requests and the write-ahead log: work that a client waits for.
    Foreground,
    /// Memtable flushes, compactions and segment zeroing. Gets a small share, and more only when
    /// the core is idle.
    Background,
}

/// One transfer between memory and a file.
#[derive(Debug)]
pub enum IoOp {
    /// Fills `buf` from `offset`. The read is short only at end of file.
    Read { offset: u64, buf: IoBuf },
    /// Writes all of `buf` at `offset`.
    Write { offset: u64, buf: IoBuf },
    /// Writes all of `buf` at `offset` and makes those bytes durable. Does not cover earlier
    /// writes.
    WriteDurable { offset: u64, buf: IoBuf },
    /// Makes all previously completed writes to this file durable.
    SyncData,
}

/// The completion of an [`IoOp`]: the byte count and the returned buffer (`None` for a sync).
#[derive(Debug)]
pub struct IoDone {
    pub result: io::Result<usize>,
    pub buf: Option<IoBuf>,
}

impl IoDone {
    /// Returns the buffer of a completed write. A short write is an error, even where the runtime
    /// guarantees that none occurs.
    pub fn written(self) -> io::Result<IoBuf> {
        let done = self.result?;
        let buf = self.buf.expect("a write returns its buffer");
        if done == buf.len() || planted(Canary::IgnoreShortWrite) {
            Ok(buf)
        } else {
            Err(short_write_error(done, buf.len()))
        }
    }
}

fn short_write_error(done: usize, len: usize) -> io::Error {
    io::Error::new(io::ErrorKind::WriteZero, format!("wrote {done} of {len} bytes"))
}

/// The error for a read that returned fewer bytes than the file has.
pub fn short_read_error(done: usize, len: usize) -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, format!("read {done} of {len} bytes"))
}

/// How the unwritten part of a file was allocated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Allocation {
    /// Reserved blocks that read as zeros. The first write to them costs the file system extra
    /// work.
    Reserved,
    /// Explicitly written zeros, because the file system cannot reserve blocks.
    Written,
}

/// An open file. The blocking calls may be made from any thread.
pub trait File: Send + Sync {
    fn path(&self) -> &Path;
    /// The file length in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Fills `buf` from `offset` and returns the byte count. The read is short only at end of file.
    fn read_blocking(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;
    /// Fills all of `buf` from `offset`. The caller knows that the file is long enough.
    fn read_all_blocking(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let done = self.read_blocking(offset, buf)?;
        if done == buf.len() { Ok(()) } else { Err(short_read_error(done, buf.len())) }
    }
    /// Writes all of `buf`.
    fn write_blocking(&self, offset: u64, buf: &[u8]) -> io::Result<()>;
    /// Writes all of `buf` and makes those bytes durable, in one system call where the kernel
    /// supports it.
    fn write_durable_blocking(&self, offset: u64, buf: &[u8]) -> io::Result<()>;
    fn sync_data_blocking(&self) -> io::Result<()>;
    /// Allocates `len` bytes of disk space and extends the file to that length. ENOSPC leaves the
    /// length unchanged.
    fn allocate(&self, len: u64) -> io::Result<Allocation>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Waits for direct writes that an exited process left in flight: the kernel releases the
    /// process's locks before they complete. The file system waits for such writes before it
    /// reserves space. One that cannot reserve ([`Allocation::Written`]) does not wait.
    fn await_late_writes(&self) -> Allocation {
        Allocation::Reserved
    }
    /// Returns the end of the range from `offset` that the file system knows to be zeros, or the
    /// end of the file if no data follows.
    fn zeros_end(&self, offset: u64) -> io::Result<u64> {
        Ok(offset)
    }
    /// Maps the whole file for reading and disables kernel readahead, which may be set to
    /// megabytes, for the mapping and for reads. On a failing disk, an access to a page that is not
    /// resident raises SIGBUS; [`Mapped::read`] returns an error instead.
    fn map(&self) -> io::Result<Mapping>;
    /// Whether the file is unlinked, so that its data is lost when it is closed.
    fn is_removed(&self) -> bool {
        false
    }
    /// An identifier that is stable for the file's lifetime, even if its directory moves or the
    /// file system is snapshotted, and that differs in any copy of the file. Zero if unavailable.
    fn identity(&self) -> u64 {
        0
    }
    /// The number of hard links. With more than one, other paths share the data.
    fn link_count(&self) -> u64 {
        1
    }
    /// Whether another open of the database may still map the file, in any process. Truncating it
    /// would raise SIGBUS there.
    fn is_mapped_elsewhere(&self) -> bool {
        false
    }
    /// Lets an implementation of [`Executor::io`] downcast to its own file type.
    fn as_any(&self) -> &dyn Any;
}

/// The bytes of a memory-mapped file. An access to a page that is not resident blocks, and cannot
/// report an error. So bytes that may not be resident are copied instead.
pub trait Mapped: Deref<Target = [u8]> + Send + Sync {
    /// Fills `buf` from offset `at`. A miss also loads the surrounding data while memory allows.
    fn read(&self, at: usize, buf: &mut [u8]) -> io::Result<()> {
        let bytes = self.get(at..at + buf.len());
        buf.copy_from_slice(bytes.ok_or_else(|| short_read_error(self.len().saturating_sub(at), buf.len()))?);
        Ok(())
    }
    /// Like [`Mapped::read`], but returns false instead of waiting for the disk.
    fn try_read(&self, at: usize, buf: &mut [u8]) -> io::Result<bool> {
        self.read(at, buf).map(|()| true)
    }
    /// Saves the buffer of a [`Mapped::read`] or [`Mapped::try_read`] where direct reads decide its
    /// result. Passes the bytes of a [kept](Mapped::keep_read) one to `visit`.
    fn visit_direct_read(&self, _range: Range<usize>, _on_miss: OnMiss, _visit: &mut dyn FnMut(&[u8])) -> DirectVisit {
        DirectVisit::Undecided
    }
    /// Whether the range can be read without the disk.
    fn is_resident(&self, _range: Range<usize>) -> bool {
        true
    }
    /// The open file, for [`Executor::io`]. `None` if the process is short of descriptors.
    fn file(&self) -> Option<&Arc<dyn File>> {
        None
    }
    /// Reports a miss of [`Mapped::try_read`]. Returns a read past the page cache, if the range should
    /// not enter it. Its result is passed to [`Mapped::keep_read`].
    fn plan_direct_read(&self, _range: Range<usize>) -> Option<DirectRead<'_>> {
        None
    }
    /// Keeps bytes that were read from position `at`, for the next reads of exactly this range.
    fn keep_read(&self, _range: Range<usize>, _at: usize, _bytes: AlignedBuf) {}
    /// Reports that the range was loaded by a read of [`Mapped::file`].
    fn note_loaded(&self, _range: Range<usize>) {}
    /// Former name of [`Mapped::load_blocking`], without its error.
    #[doc(hidden)]
    fn fetch(&self, range: Range<usize>) {
        let _ = self.load_blocking(range);
    }
    /// Reports one of a sample of the point reads. A range that is not resident counts towards
    /// [`Fs::read_misses`], and shows that memory is short if it was resident before.
    fn fetch_sampled(&self, _range: Range<usize>) {}
    /// Starts the I/O for an upcoming [`Mapped::read`] without waiting.
    fn begin_fetch(&self, _range: Range<usize>) {}
    /// Starts readahead of a range that a sequential reader will reach.
    fn fetch_ahead(&self, _range: Range<usize>) {}
    /// Loads the range and returns once it is resident. A read failure is reported as an error
    /// here, instead of a signal on access.
    fn load_blocking(&self, _range: Range<usize>) -> io::Result<()> {
        Ok(())
    }
    /// Like [`Mapped::load_blocking`], for a range that is probably resident.
    fn populate(&self, _range: Range<usize>) -> io::Result<()> {
        Ok(())
    }
    /// Whether fetched pages may have been evicted again.
    fn is_short_of_memory(&self) -> bool {
        false
    }
}

/// The result of [`Mapped::visit_direct_read`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirectVisit {
    Visited,
    /// As if [`Mapped::try_read`] had returned false. Only with [`OnMiss::Fail`].
    Missed,
    /// The page cache may have the bytes.
    Undecided,
}

/// See [`Mapped::plan_direct_read`].
pub struct DirectRead<'a> {
    pub file: &'a Arc<dyn File>,
    pub at: usize,
    pub buf: IoBuf,
}

/// In-memory bytes.
impl Mapped for Vec<u8> {}

/// A mapped file.
pub type Mapping = Arc<dyn Mapped>;

/// How to open a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// The file must exist. Read-only.
    Read,
    /// The file must exist. Buffered reads and writes.
    ReadWrite,
    /// The file must not exist.
    CreateNew,
    /// The file must exist. Direct I/O: every transfer and its memory are aligned to [`BLOCK`].
    Direct,
    /// The file must not exist. Direct I/O.
    CreateNewDirect,
}

/// Free and total space of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// Bytes still available to this process.
    pub free: u64,
    pub total: u64,
}

/// A directory tree: all paths are relative to the database's directory.
pub trait Fs: Send + Sync {
    /// The cipher with which the formats encrypt what they store in this tree.
    fn cipher(&self) -> Option<&cipher::Cipher> {
        None
    }

    /// Returns the free and total space. `None` if unknown: then only a failed write reveals a full
    /// disk.
    fn space(&self) -> Option<DiskSpace> {
        None
    }
    /// The number of sampled point reads that had to wait for the disk.
    fn read_misses(&self) -> u64 {
        0
    }
    /// The reads of this tree's files that wait for the disk. Page faults are not among them.
    fn pending_reads(&self) -> Option<Arc<PendingReads>> {
        None
    }
    /// The tree's root as a user would name it, for messages.
    fn root(&self) -> PathBuf;
    /// Returns the directory that the root path now resolves to, if it was replaced or remounted.
    /// Fails if the path no longer resolves.
    fn replacement(&self) -> io::Result<Option<Arc<dyn Fs>>> {
        Ok(None)
    }
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Names in a directory, sorted.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;
    fn exists(&self, path: &Path) -> io::Result<bool>;
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// Replaces `to` if it exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Links or clones an immutable, durable file, possibly from another tree, to `path` without
    /// copying its data. Returns false, having created nothing, if the file systems do not support
    /// this.
    fn link_or_clone(&self, _file: &Arc<dyn File>, _path: &Path) -> io::Result<bool> {
        Ok(false)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes the directory entries in `path` durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Returns memory backed by the file at `path`, which is created with `len` bytes if missing.
    /// The memory outlives the process: data stored before a SIGKILL is there at the next open. A
    /// machine crash may keep any subset of its pages.
    fn shared_region(&self, path: &Path, len: usize) -> io::Result<Arc<SharedRegion>> {
        self.shared_region_at(path, 0, len)
    }
    /// Like [`Fs::shared_region`], starting at offset `from`, a multiple of [`BLOCK`]. Extends a
    /// file that is too short.
    fn shared_region_at(&self, path: &Path, from: u64, len: usize) -> io::Result<Arc<SharedRegion>>;
    /// Locks the directory exclusively for this engine until the guard is dropped.
    fn lock(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, LockError>;
    /// Takes a shared lock that excludes engines, but not other readers, until the guard is
    /// dropped. Modifies nothing.
    fn lock_shared(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, LockError> {
        self.lock(path)
    }
}

/// Why [`Fs::lock`] failed.
#[derive(Debug)]
pub enum LockError {
    /// `pid` is the holder, which may be this process, if it is visible in this PID namespace.
    Held {
        pid: Option<u32>,
    },
    Io(io::Error),
}

/// The default scheduling weight of background tasks. The foreground weight is 1000.
pub const BACKGROUND_WEIGHT: u32 = 50;

/// What tasks on one shard's core need.
pub trait Executor {
    fn spawn(&self, class: TaskClass, task: LocalFuture<'static, ()>);
    fn sleep(&self, time: Duration) -> LocalFuture<'static, ()>;
    /// Lets other tasks on this core run.
    fn yield_now(&self) -> LocalFuture<'static, ()>;
    /// Makes the background weight follow this value. It applies while both classes have work; the
    /// foreground weight is 1000.
    fn weigh_background(&self, _weight: Arc<AtomicU32>) {}
    /// Performs `op` on `file` without blocking this core.
    fn io(&self, file: &Arc<dyn File>, op: IoOp) -> LocalFuture<'static, IoDone>;
    /// Runs `work`, which may block, on a helper thread, in submission order. It runs even if the
    /// future is dropped.
    fn off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()>;
    /// The same for work that usually takes microseconds. It does not queue behind slow
    /// [`Executor::off_core`] jobs.
    fn briefly_off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()> {
        self.off_core(work)
    }
    /// Stops accepting [`Executor::off_core`] jobs: later ones never run and their futures never
    /// resolve. Resolves when all earlier jobs are done.
    fn finish_off_core(&self) -> LocalFuture<'static, ()>;
    /// CPU usage of this core's thread. Zero in the simulator.
    fn usage(&self) -> CoreUsage {
        CoreUsage::default()
    }
    /// Sockets served by this core's reactor. `None` in the simulator.
    fn net(&self) -> Option<net::Net> {
        None
    }
    /// Chooses how to make a write of `len` bytes durable, given the number of waiters.
    fn durable_way(&self, len: usize, waiting: usize) -> DurableWay;
    /// Records the latency of a durable write of `len` bytes.
    fn durable_took(&self, _way: DurableWay, _len: usize, _ns: u64) {}
}

/// See [`Executor::usage`].
#[derive(Clone, Copy, Default, Debug)]
pub struct CoreUsage {
    pub busy_ns: u64,
    /// Number of times the thread went to sleep.
    pub sleeps: u64,
}

/// Work for [`Executor::off_core`].
pub type BlockingJob = Box<dyn FnOnce() + Send>;

/// Runs `work`, which may block, off the executor's core and returns its result.
pub async fn off_core<T: Send + 'static>(executor: &dyn Executor, work: impl FnOnce() -> T + Send + 'static) -> T {
    run_blocking_via(work, |work| executor.off_core(work)).await
}

/// Submits `work` through `submit` and returns its result.
pub async fn run_blocking_via<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
    submit: impl FnOnce(BlockingJob) -> LocalFuture<'static, ()>,
) -> T {
    let result = Arc::new(Mutex::new(None));
    let result_slot = Arc::clone(&result);
    submit(Box::new(move || *result_slot.lock() = Some(work()))).await;
    let result = result.lock().take();
    result.expect("the off-core job did not panic")
}

/// The two ways to make a batch durable. The better one depends on device and load
/// (benches/results/CHOICES.md).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DurableWay {
    /// [`File::write_durable_blocking`] in the shard's own thread.
    Blocking,
    /// [`IoOp::WriteDurable`] through io_uring.
    Ring,
}

/// The body of a shard's thread.
pub type ShardMain = Box<dyn FnOnce(Rc<dyn Executor>) -> LocalFuture<'static, ()> + Send>;

/// A started shard thread.
pub trait ShardThread: Send + Sync {
    /// Waits until the thread has set up its executor. Call it once. If the machine does not allow
    /// that, the error names the remedy.
    fn started(&self) -> corering_base::error::Result<()> {
        Ok(())
    }
    /// Waits for the thread's main task to finish. Must not be called from a shard thread.
    fn join(&self);
}

/// What an engine needs from the machine it runs on.
pub trait Host: Send + Sync {
    fn clock(&self) -> Arc<dyn Clock>;
    fn random_u64(&self) -> u64;
    /// The boot ID, which changes at every reboot. Memory that outlives a process can be intact
    /// only while this is unchanged.
    fn boot(&self) -> u64;
    /// The I/O backends of the threads started so far.
    fn ring_use(&self) -> RingUse {
        RingUse::default()
    }
    /// Processors this process may use, in order.
    fn processors(&self) -> Vec<usize>;
    /// The CPU quota of this process, in processors. At most the number that it may run on.
    fn processor_count(&self) -> usize {
        self.processors().len().max(1)
    }
    /// Bytes of memory that this process may use.
    fn memory(&self) -> u64 {
        u64::MAX
    }
    fn fs(&self) -> Arc<dyn Fs>;
    /// Opens another directory on this machine, creating it if missing.
    fn fs_at(&self, dir: &Path) -> corering_base::error::Result<Arc<dyn Fs>>;
    /// Starts a shard thread, pinned to `processor` if given, without waiting until it has
    /// [`started`](ShardThread::started). If the machine does not allow enough locked memory, the
    /// error names the remedy.
    fn start_shard(
        &self,
        shard: ShardId,
        processor: Option<usize>,
        main: ShardMain,
    ) -> corering_base::error::Result<Box<dyn ShardThread>>;
    /// Starts an unpinned thread with its own executor, for work that may block indefinitely and
    /// must not delay a shard.
    fn start_worker(&self, _name: &str, main: ShardMain) -> corering_base::error::Result<Box<dyn ShardThread>> {
        self.start_shard(ShardId(u16::MAX), None, main)
    }
}
