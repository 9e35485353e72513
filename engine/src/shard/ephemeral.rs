//! A shard's ephemeral keys: an index of their owner sessions, kept consistent with the log records
//! (docs/watch.md).
//!
//! Guards: a key and its owner entry are written in one record. Any other write of such a key
//! removes the owner entry in the same record. The end of a session removes only the keys that it
//! still owns.
//! Crash leaves: owner entries of sessions that have ended. They are removed before the shard
//! serves.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Keyspace, Kind, SessionId};
use corering_base::options::{Durability, KEY_LEN_MAX};
use corering_base::ring::Ring;
use corering_format::block::Op;
use corering_format::ephemeral::{EPHEMERAL_KEY_LEN_MAX, EPHEMERALS, decode_entry, entry_key, parse_entry_key};
use corering_format::record::OpRef;
use corering_txn::lock::LockError;

use super::core::{ShardCore, WriteRefusal};
use super::recover::OfflineShard;
use super::request::Reply;
use super::tx::Tx;

/// Keys that one record removes at the end of a session.
const REMOVED_AT_ONCE: usize = 64;
/// Limit on the size of such a record, beyond its first key.
const REMOVED_BYTES: usize = 64 << 10;

/// Digits in the suffix of a sequential key.
pub const SEQUENCE_DIGITS: usize = 20;

type EphemeralKey = (Keyspace, Box<[u8]>);

/// The ephemeral keys of one shard.
#[derive(Default)]
pub struct Ephemerals {
    owners: BTreeMap<Keyspace, HashMap<Box<[u8]>, SessionId>>,
    keys: BTreeMap<SessionId, BTreeSet<EphemeralKey>>,
}

impl Ephemerals {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn len(&self) -> usize {
        self.keys.values().map(BTreeSet::len).sum()
    }

    pub fn owner(&self, keyspace: Keyspace, key: &[u8]) -> Option<SessionId> {
        self.owners.get(&keyspace)?.get(key).copied()
    }

    pub fn sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.keys.keys().copied()
    }

    pub fn keys_of(&self, session: SessionId) -> impl Iterator<Item = &EphemeralKey> + '_ {
        self.keys.get(&session).into_iter().flatten()
    }

    fn set(&mut self, keyspace: Keyspace, key: &[u8], session: SessionId) {
        self.clear(keyspace, key);
        self.owners.entry(keyspace).or_default().insert(key.into(), session);
        self.keys.entry(session).or_default().insert((keyspace, key.into()));
    }

    fn clear(&mut self, keyspace: Keyspace, key: &[u8]) {
        let Some(owners) = self.owners.get_mut(&keyspace) else { return };
        let Some((key, session)) = owners.remove_entry(key) else { return };
        if owners.is_empty() {
            self.owners.remove(&keyspace);
        }
        if let Some(keys) = self.keys.get_mut(&session) {
            keys.remove(&(keyspace, key));
            if keys.is_empty() {
                self.keys.remove(&session);
            }
        }
    }

    /// Returns the owner entries that a record with these ops must delete: those of keys that it
    /// writes without setting an owner.
    pub(super) fn released_by<'a>(&self, ops: impl Iterator<Item = OpRef<'a>> + Clone) -> Vec<Vec<u8>> {
        if self.is_empty() {
            return Vec::new();
        }
        let assigned: BTreeSet<&[u8]> = ops.clone().filter(|op| op.keyspace == EPHEMERALS).map(|op| op.key).collect();
        let owned = ops.filter(|op| self.owner(op.keyspace, op.key).is_some());
        owned.map(|op| entry_key(op.keyspace, op.key)).filter(|entry| !assigned.contains(entry.as_slice())).collect()
    }

    /// Updates the index after a record with these ops was written.
    pub(super) fn apply<'a>(&mut self, ops: impl Iterator<Item = OpRef<'a>>) {
        for op in ops.filter(|op| op.keyspace == EPHEMERALS) {
            let (keyspace, key) =
                parse_entry_key(op.key).expect("the shard writes only owner entries to this keyspace");
            match op.change {
                Op::Put { value, .. } => self.set(
                    keyspace,
                    key,
                    decode_entry(value).expect("the shard writes only owner entries to this keyspace"),
                ),
                Op::Delete => self.clear(keyspace, key),
            }
        }
    }
}

impl ShardCore {
    pub fn ephemerals(&self) -> &Ephemerals {
        &self.ephemerals
    }

    /// Removes the keys of an ended session. Returns `false` if the log has no space for more.
    pub(super) fn remove_keys_of(&mut self, session: SessionId) -> bool {
        if planted(Canary::KeepEphemeralKeys) {
            return true;
        }
        loop {
            let mut bytes = 0;
            let intents = self.view.intents.current();
            let is_free = |(keyspace, key): &&EphemeralKey| !intents.holds_write(*keyspace, key);
            let next = self.ephemerals.keys_of(session).filter(is_free).take_while(|(_, key)| {
                let fits = bytes < REMOVED_BYTES;
                bytes += 2 * key.len();
                fits
            });
            let keys: Vec<EphemeralKey> = next.take(REMOVED_AT_ONCE).cloned().collect();
            if keys.is_empty() {
                if self.ephemerals.keys_of(session).next().is_some() {
                    self.locks.ending_after_resolve.insert(session);
                }
                return true;
            }
            if self.is_held() {
                return false;
            }
            let ops = keys.iter().map(|(keyspace, key)| OpRef { keyspace: *keyspace, key, change: Op::Delete });
            match self.write(ops, Durability::None) {
                // No client requested this, so there is no reply.
                Ok((commit, need)) => self.enqueue_waiter(need, Some(commit), Reply::new(drop)),
                Err(WriteRefusal::Retry(_) | WriteRefusal::Failed(_)) => {
                    self.outbox.kick_flusher = true;
                    self.outbox.kick_background = true;
                    return false;
                }
            }
        }
    }
}

impl OfflineShard {
    /// Loads the shard's ephemeral keys, including those of ended sessions.
    pub fn ephemerals(&self, ring: &Ring) -> Result<Ephemerals> {
        let mut ephemerals = Ephemerals::default();
        for (entry, value) in self.internal_entries(EPHEMERALS, ring)? {
            let (keyspace, key) = parse_entry_key(&entry).map_err(|damage| self.damaged(damage))?;
            let session = decode_entry(&value.value).map_err(|damage| self.damaged(damage))?;
            ephemerals.set(keyspace, key, session);
        }
        Ok(ephemerals)
    }
}

impl Tx<'_> {
    /// Like [`Tx::put`], and makes `owner` the key's owner, or clears the owner. Fails if the
    /// session is not live.
    pub fn put_as(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        kind: Kind,
        expiry: Expiry,
        owner: Option<SessionId>,
    ) -> Result<()> {
        if let Some(id) = owner {
            if !self.context.sessions.is_live(id, self.context.clock.monotonic_ms()) {
                return Err(Error::Lock(LockError::NoSession { id }));
            }
            if key.len() > EPHEMERAL_KEY_LEN_MAX {
                return Err(Error::KeyTooLarge { len: key.len() as u64, max: EPHEMERAL_KEY_LEN_MAX as u64 });
            }
        }
        self.put(keyspace, key, value, kind, expiry)?;
        if let Some(id) = owner {
            self.set_owner(keyspace, key, id)?;
        }
        Ok(())
    }

    /// Like [`Tx::put`], but the key keeps its owner.
    pub fn update(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], kind: Kind, expiry: Expiry) -> Result<()> {
        // Most shards have no ephemeral keys. This check then saves a second lookup of the key's
        // shard.
        let may_be_owned = self.sets_owners() || self.shards.iter().any(|part| !part.ephemerals.is_empty());
        let owner = if may_be_owned { self.owner(keyspace, key)? } else { None };
        self.put(keyspace, key, value, kind, expiry)?;
        if let Some(id) = owner {
            // This also applies if the session has just ended: its keys are removed with it.
            self.set_owner(keyspace, key, id)?;
        }
        Ok(())
    }

    /// Puts a value under a unique key: the prefix followed by an increasing number
    /// (docs/watch.md).
    pub fn put_sequential(
        &mut self,
        keyspace: Keyspace,
        prefix: &[u8],
        value: &[u8],
        kind: Kind,
        expiry: Expiry,
        owner: Option<SessionId>,
    ) -> Result<Vec<u8>> {
        let shard = self.shard_for(prefix)?.shard;
        if prefix.len() + SEQUENCE_DIGITS > KEY_LEN_MAX {
            let len = (prefix.len() + SEQUENCE_DIGITS) as u64;
            return Err(Error::KeyTooLarge { len, max: KEY_LEN_MAX as u64 });
        }
        if !self.context.ring.has_slot_of(prefix) {
            return Err(Error::invalid("the prefix belongs to another group"));
        }
        let mut key = prefix.to_vec();
        loop {
            let number = self.context.timestamps.allocate_number();
            key.truncate(prefix.len());
            key.extend_from_slice(format!("{number:0SEQUENCE_DIGITS$}").as_bytes());
            if self.context.ring.owner_of_key(&key) == shard && self.context.ring.has_slot_of(&key) {
                break;
            }
        }
        self.put_as(keyspace, &key, value, kind, expiry, owner)?;
        Ok(key)
    }

    /// Returns the session that owns an ephemeral key, taking this operation's own writes into
    /// account.
    pub fn owner(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<SessionId>> {
        self.check_read_intents(keyspace, key)?;
        let part = self.shard_for(key)?;
        if part.ephemerals.is_empty() && !self.sets_owners() {
            return Ok(None);
        }
        if let Some(pending) = self.pending_owner(keyspace, key) {
            return Ok(pending);
        }
        // An expired key has no owner.
        let owner = part.ephemerals.owner(keyspace, key);
        Ok(if owner.is_some() && self.stored(keyspace, key)?.is_none() { None } else { owner })
    }
}
