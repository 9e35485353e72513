//! The state of a snapshot transfer that outlives one connection: its progress, and the tables that
//! have arrived.
//!
//! Guards: a transfer that is retried in the same process does not fetch a complete table again.
//! Leaves to `snapshot.rs`: the protocol.

use std::io;

use corering_base::ids::ShardId;
use corering_format::backup::BackupRoot;
use corering_runtime::LocalFuture;
use corering_runtime::chunks::ChunkStream;
use parking_lot::Mutex;

use crate::backup::SuspendedTarget;

/// The progress of a snapshot transfer. Both numbers are zero until the leader has listed its
/// tables, and change when it lists them again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TransferProgress {
    pub bytes_done: u64,
    pub bytes_total: u64,
}

/// One side of a snapshot transfer. Other threads may read its progress.
///
/// The receiver passes the same value to every attempt. Between attempts it holds the lock of the
/// directory.
#[derive(Default)]
pub struct SnapshotTransfer {
    progress: Mutex<TransferProgress>,
    pub(super) suspended: Mutex<Option<SuspendedTarget>>,
}

impl SnapshotTransfer {
    pub fn progress(&self) -> TransferProgress {
        *self.progress.lock()
    }

    /// Sets the progress. Tables are sent in the order in which they are listed, so the receiver
    /// has all before `next`. `None`: it has all of them.
    pub(super) fn advance_to(&self, image: &BackupRoot, next: Option<(ShardId, u64)>) {
        let before = image.tables().take_while(|table| Some((table.shard, table.meta.id)) != next);
        let bytes_done = before.map(|table| table.meta.bytes).sum();
        *self.progress.lock() =
            TransferProgress { bytes_done, bytes_total: image.tables().map(|table| table.meta.bytes).sum() };
    }

    /// Wraps the connection to count the bytes of one table of `len` bytes.
    pub(super) fn counting<'a>(&'a self, chunks: &'a mut dyn ChunkStream, len: u64) -> CountingStream<'a> {
        CountingStream { transfer: self, chunks, left: len }
    }
}

/// A connection that adds the bytes of a table to the progress.
pub(super) struct CountingStream<'a> {
    transfer: &'a SnapshotTransfer,
    chunks: &'a mut dyn ChunkStream,
    left: u64,
}

impl CountingStream<'_> {
    fn add(&mut self, len: usize) {
        // The checksum after the table does not count.
        let bytes = self.left.min(len as u64);
        self.left -= bytes;
        self.transfer.progress.lock().bytes_done += bytes;
    }
}

impl ChunkStream for CountingStream<'_> {
    fn send(&mut self, chunk: Vec<u8>) -> LocalFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let len = chunk.len();
            self.chunks.send(chunk).await.inspect(|()| self.add(len))
        })
    }

    fn receive(&mut self) -> LocalFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move { self.chunks.receive().await.inspect(|chunk| self.add(chunk.len())) })
    }
}
