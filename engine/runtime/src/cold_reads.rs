//! Reads of mapped files that suspend a task instead of blocking its thread.
//!
//! A read with [`OnMiss::Fail`] stops at the first bytes that are not in memory, and names them in
//! its error. The task loads them into memory, and repeats the read.
//!
//! Guards: a read ends, even if pages are evicted as fast as they are loaded.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use corering_base::error::{Error, Result};

use crate::{AlignedBuf, DirectRead, Executor, IoBuf, IoOp, LocalFuture, Mapping, off_core};

/// A read is suspended at most this often. Its next attempt waits for the disk.
pub const LOADS_MAX: usize = 64;
/// A lookup needs at most an index and a block of keys, and the same for a large value, unless a
/// Bloom filter errs.
const LOAD_ROUNDS: usize = 6;
/// Bytes per request for a long range.
const CHUNK_LEN: usize = 1 << 20;
const BYTES_IN_FLIGHT: usize = 4 * CHUNK_LEN;

/// What a read does when it needs bytes that are not in memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnMiss {
    /// It blocks its thread until the disk has delivered them.
    Wait,
    /// It fails with an error that holds a [`ColdRange`].
    Fail,
}

impl OnMiss {
    /// For a read that has been suspended `loads` times.
    pub fn after(loads: usize) -> OnMiss {
        if loads < LOADS_MAX { OnMiss::Fail } else { OnMiss::Wait }
    }
}

/// The owner of a mapped file.
pub trait MappedFile: Send + Sync {
    fn path(&self) -> &Path;

    /// The load of the [`ColdRange`] that starts at `at` has failed.
    fn note_failed_read(&self, at: u64, error: &Error);
}

/// Bytes of a mapped file that a read needs, and that are not in memory.
#[derive(Clone)]
pub struct ColdRange {
    map: Mapping,
    range: Range<usize>,
    /// The number of a block that the reader copies, so that it need not be in the mapping.
    copied_block: Option<usize>,
    /// Keeps the file from being truncated.
    owner: Arc<dyn MappedFile>,
}

impl ColdRange {
    /// The error of a read that needs this range of the owner's file.
    pub fn error(map: &Mapping, range: Range<usize>, owner: Arc<dyn MappedFile>) -> Error {
        ColdRange { map: Arc::clone(map), range, copied_block: None, owner }.into_error()
    }

    /// The same for a miss of [`Mapped::try_read`](crate::Mapped::try_read) of the block with this number.
    pub fn error_of_copy(map: &Mapping, range: Range<usize>, block: usize, owner: Arc<dyn MappedFile>) -> Error {
        ColdRange { map: Arc::clone(map), range, copied_block: Some(block), owner }.into_error()
    }

    fn into_error(self) -> Error {
        let (path, at) = (self.owner.path().to_path_buf(), self.range.start as u64);
        Error::io_at("read", path, at, io::Error::new(io::ErrorKind::WouldBlock, self))
    }

    /// The number and the position of the block, if the read was copying one from this mapping.
    pub fn block_in(&self, map: &Mapping) -> Option<(usize, Range<usize>)> {
        Some((self.copied_block.filter(|_| Arc::ptr_eq(&self.map, map))?, self.range.clone()))
    }

    /// The range at which this read stopped, if it did.
    pub fn missed_by<T>(read: Result<T>) -> Option<ColdRange> {
        ColdRange::of(&read.err()?).cloned()
    }

    /// The range at which a read with [`OnMiss::Fail`] stopped. `None` for any other error.
    pub fn of(error: &Error) -> Option<&ColdRange> {
        let Error::Io { source, .. } = error else { return None };
        source.get_ref()?.downcast_ref()
    }

    /// Loads the range into memory. The read starts before the first poll, so that several loads
    /// overlap.
    pub fn load<'a>(&self, executor: &'a dyn Executor) -> LocalFuture<'a, Result<()>> {
        let planned = self.copied_block.and_then(|_| self.map.plan_direct_read(self.range.clone()));
        let Some(DirectRead { file, at, buf }) = planned else { return self.load_into_cache(executor) };
        let (reading, cold) = (executor.io(file, IoOp::Read { offset: at as u64, buf }), self.clone());
        Box::pin(async move {
            let done = reading.await;
            if !done.result.is_ok_and(|len| at + len >= cold.range.end) {
                // Not every file system has direct I/O. A failing disk fails this read, too.
                return cold.load_into_cache(executor).await;
            }
            cold.map.keep_read(cold.range.clone(), at, done.buf.expect("a read returns its buffer").into_heap());
            Ok(())
        })
    }

    fn load_into_cache<'a>(&self, executor: &'a dyn Executor) -> LocalFuture<'a, Result<()>> {
        let ColdRange { map, range, owner, .. } = self.clone();
        let Some(file) = map.file().cloned() else {
            map.begin_fetch(range.clone());
            let at = range.start as u64;
            return Box::pin(async move {
                let (loaded, owner) = off_core(executor, move || (map.load_blocking(range), owner)).await;
                let loaded = loaded.map_err(|error| Error::io_at("read", owner.path(), at, error));
                loaded.inspect_err(|error| owner.note_failed_read(at, error))
            });
        };
        let mut at = range.start;
        let read = move |file: &_, at: usize, buf| {
            executor.io(file, IoOp::Read { offset: at as u64, buf: IoBuf::heap(buf, CHUNK_LEN.min(range.end - at)) })
        };
        let mut reading = read(&file, at, AlignedBuf::zeroed(CHUNK_LEN.min(range.end - at)));
        Box::pin(async move {
            loop {
                let done = reading.await;
                let loaded = done.result.map_err(|error| Error::io_at("read", file.path(), at as u64, error));
                loaded.inspect_err(|error| owner.note_failed_read(range.start as u64, error))?;
                at += CHUNK_LEN;
                if at >= range.end {
                    map.note_loaded(range.clone());
                    return Ok(());
                }
                reading = read(&file, at, done.buf.expect("a read returns its buffer").into_heap());
            }
        })
    }

    /// Loads several ranges, with up to 4 MiB at the same time. Returns the first error.
    pub async fn load_all(mut ranges: &[ColdRange], executor: &dyn Executor) -> Result<()> {
        while !ranges.is_empty() {
            let mut bytes = 0;
            let fits = |cold: &&ColdRange| {
                bytes += cold.range.len().min(CHUNK_LEN);
                bytes <= BYTES_IN_FLIGHT
            };
            let loads: Vec<_> = ranges.iter().take_while(fits).map(|range| range.load(executor)).collect();
            ranges = &ranges[loads.len()..];
            for load in loads {
                load.await?;
            }
        }
        Ok(())
    }

    /// Loads what `missing` returns until that is nothing, or for a few rounds. Returns whether anything
    /// was missing.
    pub async fn load_missing(executor: &dyn Executor, mut missing: impl FnMut() -> Vec<ColdRange>) -> Result<bool> {
        for round in 0..LOAD_ROUNDS {
            let ranges = missing();
            if ranges.is_empty() {
                return Ok(round > 0);
            }
            ColdRange::load_all(&ranges, executor).await?;
        }
        Ok(true)
    }
}

impl fmt::Debug for ColdRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ColdRange").field(&self.range).finish()
    }
}

impl fmt::Display for ColdRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the data is not in memory, and the call must not wait for the disk")
    }
}

impl std::error::Error for ColdRange {}

/// Repeats `read` until everything that it needs is in memory. Other tasks run meanwhile.
pub async fn read_without_blocking<T>(executor: &dyn Executor, mut read: impl FnMut(OnMiss) -> Result<T>) -> Result<T> {
    let mut loads = 0;
    loop {
        let error = match read(OnMiss::after(loads)) {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        let Some(cold) = ColdRange::of(&error) else { return Err(error) };
        cold.load(executor).await?;
        loads += 1;
    }
}
