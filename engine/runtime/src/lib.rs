//! The door to the outside world, and the only room that reads a clock, randomness or a file, or names glommio or io_uring.
//!
//! All logic above speaks to these traits, so that the same code runs on the machine (`host`) and in the seeded
//! simulation (`sim`):
//!
//! - [`Host`]: what an engine needs of a machine: clock, chance, processors, a [`Fs`] rooted at the database's
//!   directory, and a pinned thread for each shard.
//! - [`Executor`]: what the tasks of one shard need: spawn, sleep, yield, and file I/O that does not block their core.
//! - [`File`], [`Fs`]: blocking operations for what is rare (names, lengths, root records), of which a serving shard makes
//!   those that may take long [off its core](off_core), and for a calling thread that makes its own write durable; the large and frequent
//!   transfers go through [`Executor::io`].
//!
//! Rules that both implementations keep: a name is durable only after [`Fs::sync_dir`]; bytes only after a sync that
//! began after their write had returned; a buffer given to an I/O is owned by it until it completes, even if the
//! future is dropped.

#![deny(unsafe_code)]

mod at_once;
pub mod buffer;
pub mod chunks;
pub mod glommio;
pub mod granted;
pub mod host;
pub mod links;
pub mod net;
pub mod peers;
mod rings;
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

pub use at_once::AtOnce;
pub use buffer::{AlignedBuf, IoBuf, SharedRegion, SlotBuf};
pub use rings::RingUse;
pub use uring::DiskFacts;

use corering_base::canary::{Canary, planted};
use corering_base::ids::ShardId;
use corering_base::now::Now;

/// The unit of direct I/O: offsets, lengths and addresses of every transfer are multiples of it.
pub const BLOCK: usize = 4096;

/// Whoever writes much that nobody waits for has so many bytes of it made durable at a time. A sync of more, which a disk with a cache of
/// its own would have to write first, holds up everybody's writes for as long: 64 MiB took a tenth of a second.
pub const UNSYNCED_MAX: u64 = 4 << 20;

pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Time. Leases and intervals use `monotonic_ns`; only expiries, which users give as dates, use `wall_ms`.
pub trait Clock: Send + Sync {
    fn monotonic_ns(&self) -> u64;
    fn monotonic_ms(&self) -> u64 {
        self.monotonic_ns() / 1_000_000
    }
    /// As `monotonic_ns`, but it goes on while the machine sleeps: for what other machines rely on meanwhile.
    fn boot_ns(&self) -> u64;
    /// Milliseconds since 1970. May jump in both directions.
    fn wall_ms(&self) -> u64;
    /// What expiries are judged by.
    fn now(&self) -> Now {
        Now::at_ms(self.wall_ms())
    }
    /// Hold the calling thread up for so long. Not on a shard's own thread, and not within the simulation.
    fn pause(&self, time: Duration);
}

/// How urgent a task is; a shard's core is shared out among the classes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TaskClass {
    /// Requests and the log: what somebody waits for.
    Foreground,
    /// Checkpoints, merges, zeroing of segments: a small share, more only when the core is idle.
    Background,
}

/// One transfer between memory and a file.
#[derive(Debug)]
pub enum IoOp {
    /// Fill `buf` from `offset`; short only at the end of the file.
    Read { offset: u64, buf: IoBuf },
    /// Write all of `buf` at `offset`.
    Write { offset: u64, buf: IoBuf },
    /// Write all of `buf` at `offset`; when it returns, those bytes are durable. Says nothing of earlier writes.
    WriteDurable { offset: u64, buf: IoBuf },
    /// Make durable every write to this file that had returned before.
    SyncData,
}

/// The outcome of an [`IoOp`]: bytes transferred, and the buffer back (none for a sync).
#[derive(Debug)]
pub struct IoDone {
    pub result: io::Result<usize>,
    pub buf: Option<IoBuf>,
}

impl IoDone {
    /// The outcome of a write of which every byte counts: its buffer back. A count that is short is a failure like any other, also
    /// where the runtime promises that there is none.
    pub fn written(self) -> io::Result<IoBuf> {
        let done = self.result?;
        let buf = self.buf.expect("a write gives its buffer back");
        if done == buf.len() || planted(Canary::IgnoreShortWrite) { Ok(buf) } else { Err(wrote_only(done, buf.len())) }
    }
}

fn wrote_only(done: usize, len: usize) -> io::Error {
    io::Error::new(io::ErrorKind::WriteZero, format!("wrote {done} of {len} bytes"))
}

/// A read that ended before the file did.
pub fn read_only(done: usize, len: usize) -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, format!("read {done} of {len} bytes"))
}

/// What a file has where nothing was written to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Space {
    /// Reserved blocks that read as zeros. The first write there costs the file system more.
    Reserved,
    /// Zeros that were written, because the file system cannot reserve.
    Written,
}

/// An open file. The blocking calls may be made from any thread.
pub trait File: Send + Sync {
    fn path(&self) -> &Path;
    /// Bytes from the start to the end of the file.
    fn size(&self) -> io::Result<u64>;
    /// Fill `buf` from `offset`, short only at the end of the file; returns the bytes read.
    fn read_blocking(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;
    /// Fill `buf` from `offset`; the caller knows that the file has so many bytes there.
    fn read_all_blocking(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let done = self.read_blocking(offset, buf)?;
        if done == buf.len() { Ok(()) } else { Err(read_only(done, buf.len())) }
    }
    /// Write all of `buf`.
    fn write_blocking(&self, offset: u64, buf: &[u8]) -> io::Result<()>;
    /// Write all of `buf` and make those bytes durable, in one call where the kernel has one.
    fn write_durable_blocking(&self, offset: u64, buf: &[u8]) -> io::Result<()>;
    fn sync_data_blocking(&self) -> io::Result<()>;
    /// Have `len` bytes of disk for the file and make it that long. ENOSPC here leaves the file's length as it was.
    fn allocate(&self, len: u64) -> io::Result<Space>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Return once direct writes that a process had under way when it ended have come down: the kernel lets go of its locks before
    /// them. The file system waits for such writes before it reserves space; one that cannot ([`Space::Written`]) does not wait.
    fn await_late_writes(&self) -> Space {
        Space::Reserved
    }
    /// From `offset` up to here are only zeros, of which the file system knows; the end of the file if there is nothing else.
    fn zeros_end(&self, offset: u64) -> io::Result<u64> {
        Ok(offset)
    }
    /// Map the whole file for reading. From then on the disk is asked only for what is asked for here, through the mapping and by
    /// reads: the kernel may be set to read megabytes ahead. On a failing disk the process gets SIGBUS (docs/c-abi.md says so to hosts).
    fn map(&self) -> io::Result<Mapping>;
    /// No name leads to the file any more: what is written there is lost when it is closed.
    fn is_removed(&self) -> bool {
        false
    }
    /// A number that the file keeps as long as it lives, wherever its directory goes, also in a snapshot of the file system, and that no copy
    /// of it has. Zero where there is none.
    fn place(&self) -> u64 {
        0
    }
    /// Names that lead to the file: with several, its bytes are of others, too.
    fn names(&self) -> u64 {
        1
    }
    /// For the implementation of [`Executor::io`] to find its own.
    fn as_any(&self) -> &dyn Any;
}

/// The bytes of a mapped file. Those that are not in memory come from the disk when they are touched, a page at a time, unless they were
/// asked for before.
pub trait Mapped: Deref<Target = [u8]> + Send + Sync {
    /// These are read now: have them from the disk at once, and some around them while there is memory for those.
    fn fetch(&self, _range: Range<usize>) {}
    /// As [`Mapped::fetch`], which is to follow: have the disk begin, and do not wait.
    fn begin_fetch(&self, _range: Range<usize>) {}
    /// Who reads in order comes to these: have the disk begin.
    fn fetch_ahead(&self, _range: Range<usize>) {}
    /// Have these from the disk, and return once they are in memory. What cannot be read is an error here, not a signal to who touches it.
    fn load_blocking(&self, _range: Range<usize>) -> io::Result<()> {
        Ok(())
    }
    /// What was fetched may have gone again.
    fn is_short_of_memory(&self) -> bool {
        false
    }
}

/// Bytes that are in memory.
impl Mapped for Vec<u8> {}

/// A mapped file.
pub type Mapping = Arc<dyn Mapped>;

/// How to open a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// It must exist; only reads.
    Read,
    /// It must exist; buffered reads and writes.
    ReadWrite,
    /// It must not exist.
    CreateNew,
    /// It must exist; direct I/O (every transfer a multiple of [`BLOCK`], from memory so aligned).
    Direct,
    /// It must not exist; direct I/O.
    CreateNewDirect,
}

/// Room on a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// What this process may still use.
    pub free: u64,
    pub whole: u64,
}

/// A directory tree: all paths are relative to the database's directory.
pub trait Fs: Send + Sync {
    /// How much room there is; `None` where that is not known, and only a refused write tells.
    fn space(&self) -> Option<DiskSpace> {
        None
    }
    /// The tree's root as a user would name it, for messages.
    fn root(&self) -> PathBuf;
    /// The directory that the root's path leads to now, if that is no longer this one: it was replaced or mounted again. Fails if the path
    /// leads nowhere.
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
    /// Have a file, maybe of another tree, as `path` here, too, without a copy of its bytes, which change no more and are durable. False where the file
    /// systems cannot: then nothing was made.
    fn adopt(&self, _file: &Arc<dyn File>, _path: &Path) -> io::Result<bool> {
        Ok(false)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Make the names in `path` durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Memory backed by the file at `path` (created with `len` bytes if missing), which outlives the process: what was
    /// stored there before a SIGKILL is there at the next opening. A crash of the machine may keep any of its pages.
    fn shared_region(&self, path: &Path, len: usize) -> io::Result<Arc<SharedRegion>> {
        self.shared_region_at(path, 0, len)
    }
    /// The same of the bytes from `from` on, a multiple of [`BLOCK`]. A file that is too short grows.
    fn shared_region_at(&self, path: &Path, from: u64, len: usize) -> io::Result<Arc<SharedRegion>>;
    /// Take the directory for this engine alone until the guard is dropped.
    fn lock(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, LockError>;
    /// Keep engines out until the guard is dropped, and change nothing. Others may read, too.
    fn lock_to_read(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, LockError> {
        self.lock(path)
    }
}

/// Why [`Fs::lock`] did not.
#[derive(Debug)]
pub enum LockError {
    /// `pid`: who has it, if that process has a number here; this one, too.
    Held {
        pid: Option<u32>,
    },
    Io(io::Error),
}

/// What the background of a core weighs, until it is told otherwise, where the foreground weighs 1000.
pub const BACKGROUND_WEIGHT: u32 = 50;

/// What tasks on one shard's core need.
pub trait Executor {
    fn spawn(&self, class: TaskClass, task: LocalFuture<'static, ()>);
    fn sleep(&self, time: Duration) -> LocalFuture<'static, ()>;
    /// Let other tasks of this core run.
    fn yield_now(&self) -> LocalFuture<'static, ()>;
    /// The background weighs what this says, from now on, while both classes have work; the foreground weighs 1000.
    fn weigh_background(&self, _weight: Arc<AtomicU32>) {}
    /// Perform `op` on `file` without blocking this core.
    fn io(&self, file: &Arc<dyn File>, op: IoOp) -> LocalFuture<'static, IoDone>;
    /// Have `work`, which may block, done beside this core, in the order in which works are given. It is done also when nobody waits for it
    /// any more.
    fn off_core(&self, work: Blocking) -> LocalFuture<'static, ()>;
    /// The same of work that takes microseconds as a rule. It does not wait for that of [`Executor::off_core`], where that takes time.
    fn briefly_off_core(&self, work: Blocking) -> LocalFuture<'static, ()> {
        self.off_core(work)
    }
    /// From now on nothing that is given to [`Executor::off_core`] is done, nor is that ever ready. Ready when all before is done.
    fn finish_off_core(&self) -> LocalFuture<'static, ()>;
    /// What this core's thread has used of its processor; in the simulation nothing.
    fn usage(&self) -> CoreUsage {
        CoreUsage::default()
    }
    /// Sockets served by this core's ring; none in the simulation.
    fn net(&self) -> Option<net::Net> {
        None
    }
    /// How this core best makes a write of `len` bytes durable, for which so many wait.
    fn durable_way(&self, len: usize, waiting: usize) -> DurableWay;
    /// Making a write of `len` bytes durable this way took so long.
    fn durable_took(&self, _way: DurableWay, _len: usize, _ns: u64) {}
}

/// See [`Executor::usage`].
#[derive(Clone, Copy, Default, Debug)]
pub struct CoreUsage {
    pub busy_ns: u64,
    /// How often it had nothing to do.
    pub sleeps: u64,
}

/// Work for [`Executor::off_core`].
pub type Blocking = Box<dyn FnOnce() + Send>;

/// What `work`, which may block, gives; it is done beside the executor's core.
pub async fn off_core<T: Send + 'static>(executor: &dyn Executor, work: impl FnOnce() -> T + Send + 'static) -> T {
    outcome_of(work, |work| executor.off_core(work)).await
}

/// What `work` gives, once `way` has had it done.
pub async fn outcome_of<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
    way: impl FnOnce(Blocking) -> LocalFuture<'static, ()>,
) -> T {
    let given = Arc::new(Mutex::new(None));
    let give = Arc::clone(&given);
    way(Box::new(move || *give.lock() = Some(work()))).await;
    let given = given.lock().take();
    given.expect("work off the core did not end by a panic")
}

/// The two ways of making a batch durable; which is better depends on device and load (benches/results/CHOICES.md).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DurableWay {
    /// [`File::write_durable_blocking`] in the shard's own thread.
    Blocking,
    /// [`IoOp::WriteDurable`] through the ring.
    Ring,
}

/// The body of a shard's thread.
pub type ShardMain = Box<dyn FnOnce(Rc<dyn Executor>) -> LocalFuture<'static, ()> + Send>;

/// A started shard thread.
pub trait ShardThread: Send + Sync {
    /// To be asked once. Returns when the thread has what it runs on, or with what to do about it where the machine does not allow a ring.
    fn started(&self) -> corering_base::error::Result<()> {
        Ok(())
    }
    /// Wait for the end of the thread's main task. Must not be called from a shard's thread.
    fn join(&self);
}

/// What an engine needs of the machine it runs on.
pub trait Host: Send + Sync {
    fn clock(&self) -> Arc<dyn Clock>;
    fn random_u64(&self) -> u64;
    /// Another number after each start of the machine: what a process left in memory that outlives it may be there still only while
    /// this is the same.
    fn boot(&self) -> u64;
    /// How the threads started so far do their I/O.
    fn ring_use(&self) -> RingUse {
        RingUse::default()
    }
    /// Processors this process may use, in order.
    fn processors(&self) -> Vec<usize>;
    /// How many processors' time this process may use: at most as many as it may run on.
    fn processor_count(&self) -> usize {
        self.processors().len().max(1)
    }
    /// Bytes of memory that this process may use.
    fn memory(&self) -> u64 {
        u64::MAX
    }
    fn fs(&self) -> Arc<dyn Fs>;
    /// Another directory of this machine, made if it is missing.
    fn fs_at(&self, dir: &Path) -> corering_base::error::Result<Arc<dyn Fs>>;
    /// Start a shard's thread, pinned to `processor` if one is given, without waiting until it has [`started`](ShardThread::started). Fails
    /// with what to do about it where the machine does not allow enough locked memory.
    fn start_shard(
        &self,
        shard: ShardId,
        processor: Option<usize>,
        main: ShardMain,
    ) -> corering_base::error::Result<Box<dyn ShardThread>>;
    /// Start an unpinned thread with its own executor, for work that may block without end and must not delay a shard.
    fn start_worker(&self, _name: &str, main: ShardMain) -> corering_base::error::Result<Box<dyn ShardThread>> {
        self.start_shard(ShardId(u16::MAX), None, main)
    }
}
