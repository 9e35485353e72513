//! Values that are borrowed from a memtable, an SSTable or the block cache without a copy.
//!
//! Guards: the bytes stay valid and unchanged while the value lives, even after the database is
//! closed, reopened, compacted or destroyed.

#![allow(unsafe_code)]

use std::ops::Deref;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
use corering_base::now::Now;
use corering_base::value::{Value, ValueRef};
use corering_lsm::read_state::ReadState;
use corering_runtime::OnMiss;

use super::{Client, Reads, Snapshot};
use crate::shard::read_view::live;

/// A value that refers to the engine's memory. It dereferences to its bytes.
///
/// It keeps the memtables, SSTables and block caches of its shard alive, as they were at the time
/// of the read. Their memory and disk space is not freed until it is dropped.
pub struct PinnedValue(Storage);

/// Copying a value this short costs about as much as borrowing it, and keeps no memtable alive.
const COPIED_LEN_MAX: usize = 1024;

enum Storage {
    Borrowed {
        bytes: NonNull<[u8]>,
        kind: Kind,
        expiry: Expiry,
        version: CommitTs,
        _state: Arc<ReadState>,
    },
    /// A value that is short, or is stored in pieces and so has no contiguous bytes to borrow.
    Owned(Value),
}

// SAFETY: the pointer is a shared borrow of immutable bytes of a `ReadState`, which is Send and Sync.
unsafe impl Send for PinnedValue {}
// SAFETY: as above.
unsafe impl Sync for PinnedValue {}

impl PinnedValue {
    /// Returns the bytes with their type tag, expiry and version.
    pub fn value(&self) -> ValueRef<'_> {
        match self.0 {
            Storage::Borrowed { bytes, kind, expiry, version, .. } => {
                // SAFETY: the bytes were borrowed from `_state`, which neither moves nor drops.
                ValueRef { bytes: unsafe { bytes.as_ref() }, kind, expiry, version }
            }
            Storage::Owned(ref value) => value.lend(),
        }
    }
}

impl Deref for PinnedValue {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.value().bytes
    }
}

impl Client {
    /// Like [`Client::get`], but borrows a value of more than 1 KiB instead of copying it.
    pub fn get_pinned(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<PinnedValue>> {
        self.reads(OnMiss::Wait).get_pinned(keyspace, key)
    }

    /// Like [`Client::get_at`], but borrows the value instead of copying it. The value may outlive
    /// the snapshot.
    pub fn get_pinned_at(&self, snapshot: &Snapshot, keyspace: Keyspace, key: &[u8]) -> Result<Option<PinnedValue>> {
        self.reads(OnMiss::Wait).get_pinned_at(snapshot, keyspace, key)
    }
}

impl Reads<'_> {
    /// See [`Client::get_pinned`].
    pub fn get_pinned(self, keyspace: Keyspace, key: &[u8]) -> Result<Option<PinnedValue>> {
        let view = self.client.view_for_read(keyspace, key)?;
        let (state, at) = view.latest();
        self.pin(&state, keyspace, key, at, || view.time_at(at, self.client.shared.clock.now()))
    }

    /// See [`Client::get_pinned_at`].
    pub fn get_pinned_at(self, snapshot: &Snapshot, keyspace: Keyspace, key: &[u8]) -> Result<Option<PinnedValue>> {
        let view = &self.client.handle_of(key).view;
        let (state, at) = view.at(snapshot.read_ts(view.id));
        snapshot.check_intents(keyspace, key, at, &*self.client.shared.clock)?;
        self.pin(&state, keyspace, key, at, || snapshot.now(view.id))
    }

    fn pin(
        self,
        state: &Arc<ReadState>,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        now: impl FnOnce() -> Now,
    ) -> Result<Option<PinnedValue>> {
        self.client.begin_read(keyspace, key)?;
        let Some(stored) = live(state.look_up(keyspace, key, at, self.on_miss)?, now) else { return Ok(None) };
        let ValueRef { bytes, kind, expiry, version } = stored;
        Ok(Some(PinnedValue(match kind {
            Kind::PIECES => Storage::Owned(self.client.assemble_value(state, keyspace, key, stored)?),
            _ if bytes.len() <= COPIED_LEN_MAX => Storage::Owned(stored.to_value()),
            _ => {
                // A store at each read would take the cache line from all other readers.
                let unmarked = state.sealed.iter().chain([&state.active]).filter(|it| !it.was_pinned.load(Relaxed));
                unmarked.for_each(|memtable| memtable.was_pinned.store(true, Relaxed));
                Storage::Borrowed { bytes: bytes.into(), kind, expiry, version, _state: Arc::clone(state) }
            }
        })))
    }
}
