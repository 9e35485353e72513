//! The progress of a bulk load, which any thread can read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::shard::bulk_load::LoadStatus;

/// What a bulk load is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LoadPhase {
    /// It accepts entries.
    #[default]
    Receiving,
    /// The commit is writing the last entries, and merging unsorted input.
    Merging,
    /// The commit is making the entries durable and visible.
    Committing,
    /// All entries are durable and visible.
    Committed,
    /// The load has failed or was dropped.
    Failed,
}

/// The progress of a bulk load. Byte counts are those of keys and values, before compression.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct LoadProgress {
    /// What the load is doing.
    pub phase: LoadPhase,
    /// The entries that were put, including repeated keys.
    pub entries: u64,
    /// The bytes that were put.
    pub bytes: u64,
    /// The part of `bytes` that has left the load's buffers. It equals `bytes` after the commit.
    pub written_bytes: u64,
    /// The part of `bytes` that the commit has merged. It equals `bytes` after the commit.
    pub merged_bytes: u64,
}

/// Reads the progress of a [`Load`](super::Load) from any thread, even during or after its commit.
#[derive(Clone)]
pub struct LoadMonitor(pub(super) Arc<Counters>);

#[derive(Default)]
pub(super) struct Counters {
    pub status: LoadStatus,
    pub phase: Mutex<LoadPhase>,
    pub entries: AtomicU64,
    pub bytes: AtomicU64,
}

impl LoadMonitor {
    /// Returns the current progress.
    pub fn progress(&self) -> LoadProgress {
        let Counters { status, phase, entries, bytes } = &*self.0;
        let phase = *phase.lock();
        let (entries, bytes) = (entries.load(Ordering::Relaxed), bytes.load(Ordering::Relaxed));
        let part = |counter: &AtomicU64| match phase {
            LoadPhase::Committed => bytes,
            _ => counter.load(Ordering::Relaxed).min(bytes),
        };
        let (written_bytes, merged_bytes) = (part(&status.written_bytes), part(&status.merged_bytes));
        LoadProgress { phase, entries, bytes, written_bytes, merged_bytes }
    }
}
