//! What a database offers as one of a cluster's groups (docs/internals/groups.md).
//!
//! Leaves to the caller: using only keys that the group [owns](Client::owns). A point read of
//! another key may return its value as of the split, and a write of one is lost.

use corering_base::error::Result;
use corering_base::ids::{CommitTs, SessionId};
use corering_base::options::Durability;
use corering_base::pending::Pending;
use corering_base::slots::SlotRange;
use corering_format::hold::{SESSIONS, StoredSession, session_key};
use corering_txn::lock::SessionKey;
use corering_txn::lock::sessions::SessionInfo;

use super::{Client, WriteOptions};

impl Client {
    /// Returns the hash slots of this database, if it is one of several groups.
    #[inline]
    pub fn slots(&self) -> Option<SlotRange> {
        self.shared.ring.slots()
    }

    /// Returns whether a key, lock, queue or saga of this name belongs to this group.
    #[inline]
    pub fn owns(&self, key: &[u8]) -> bool {
        self.shared.ring.has_slot_of(key)
    }

    /// Returns the error of a shard that has stopped. Takes no shard's lock.
    #[doc(hidden)]
    pub fn shard_failure(&self) -> Option<crate::Error> {
        self.shared.shards.iter().find_map(|shard| shard.view.poisoned())
    }

    /// Returns the bytes of all SSTables, and of those that may hold keys that have moved away.
    /// Takes no shard's lock.
    #[doc(hidden)]
    pub fn table_bytes(&self) -> (u64, u64) {
        let (mut all, mut impure) = (0, 0);
        for handle in &self.shared.shards {
            for table in handle.view.latest().0.tables.tables() {
                all += table.meta().bytes;
                impure += if table.meta().ring_version == self.shared.ring_version { 0 } else { table.meta().bytes };
            }
        }
        (all, impure)
    }

    /// At a leader: a commit number above those of all earlier leaders and splits. A watch that has
    /// reached it has all changes that this group has made to keys which it no longer owns.
    #[doc(hidden)]
    pub fn opened_at(&self) -> CommitTs {
        self.history_after()
    }

    /// Returns those of the sessions that wait for a lock.
    #[doc(hidden)]
    pub fn waiting_sessions(&self, sessions: &[SessionId]) -> Vec<SessionId> {
        let waiting = self.shared.sessions.waiting();
        sessions.iter().copied().filter(|id| waiting.contains(*id)).collect()
    }

    /// Starts to flush all memtables.
    #[doc(hidden)]
    pub fn flush_memtables(&self) -> Pending<()> {
        self.checkpoint()
    }

    /// Returns whether a session has a record. An expired one has, until its end is written.
    #[doc(hidden)]
    pub fn is_session_stored(&self, id: SessionId) -> Result<bool> {
        self.get_with(SESSIONS, &session_key(id), |found| found.is_some())
    }

    /// Returns whether a session is live, or may still have locks or keys.
    #[doc(hidden)]
    pub fn knows_session(&self, id: SessionId) -> bool {
        self.shared.sessions.contains(id)
    }

    /// Queues the loss of a lock of another group for [`Client::take_loss`].
    #[doc(hidden)]
    pub fn record_loss(&self, lost: &crate::LockLost) {
        self.shared.sessions.record_loss(lost);
    }

    /// Stores a session of the root group as a guest, which lives until [`Client::kill_session`].
    #[doc(hidden)]
    pub fn add_guest_session(&self, key: SessionKey, SessionInfo { ttl_ms, label, .. }: SessionInfo) -> Pending<()> {
        if self.shared.sessions.contains(key.id) {
            return Pending::ready(Ok(()));
        }
        let stored = StoredSession { secret: key.secret, ttl_ms, label: label.clone() }.encode();
        let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        let client = self.clone();
        self.put(SESSIONS, &session_key(key.id), &stored, options).then(move |_| {
            client.shared.sessions.add_guest(key, ttl_ms, label);
            Ok(())
        })
    }
}
