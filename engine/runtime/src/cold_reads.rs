//! Reads of mapped files that suspend a task instead of blocking its thread.
//!
//! A read with [`OnMiss::Fail`] stops at the first bytes that are not in memory, and names them in
//! its error. The task loads them into the page cache, and repeats the read.
//!
//! Guards: a read ends, even if pages are evicted as fast as they are loaded.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use corering_base::error::{Error, Result};

use crate::{AlignedBuf, Executor, IoBuf, IoOp, LocalFuture, Mapping, off_core};

/// A read is suspended at most this often. Its next attempt waits for the disk.
pub const LOADS_MAX: usize = 64;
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

/// Bytes of a mapped file that a read needs, and that are not in memory.
#[derive(Clone)]
pub struct ColdRange {
    path: Arc<Path>,
    map: Mapping,
    range: Range<usize>,
    /// Keeps the file from being truncated.
    owner: Arc<dyn Send + Sync>,
}

impl ColdRange {
    /// The error of a read that needs this range of the file at `path`.
    pub fn error(path: &Path, map: &Mapping, range: Range<usize>, owner: Arc<dyn Send + Sync>) -> Error {
        let (at, cold) = (range.start as u64, ColdRange { path: path.into(), map: Arc::clone(map), range, owner });
        Error::io_at("read", path, at, io::Error::new(io::ErrorKind::WouldBlock, cold))
    }

    /// The range at which a read with [`OnMiss::Fail`] stopped. `None` for any other error.
    pub fn of(error: &Error) -> Option<&ColdRange> {
        let Error::Io { source, .. } = error else { return None };
        source.get_ref()?.downcast_ref()
    }

    /// Loads the range into the page cache. The read starts before the first poll, so that several
    /// loads overlap.
    pub fn load<'a>(&self, executor: &'a dyn Executor) -> LocalFuture<'a, Result<()>> {
        let ColdRange { path, map, range, owner } = self.clone();
        let Some(file) = map.file().cloned() else {
            map.begin_fetch(range.clone());
            let at = range.start as u64;
            return Box::pin(async move {
                let (loaded, _owner) = off_core(executor, move || (map.load_blocking(range), owner)).await;
                loaded.map_err(|error| Error::io_at("read", &*path, at, error))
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
                done.result.map_err(|error| Error::io_at("read", file.path(), at as u64, error))?;
                at += CHUNK_LEN;
                if at >= range.end {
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
