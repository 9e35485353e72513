//! What a shard keeps in memory for queues, sagas and caches: their names, the keys that polls wait
//! for, and the refill leases.
//!
//! Guards: it follows the records that the shard applies, so it sees every write, however that was
//! made. Writes of ordinary keys only test a flag while there is no lease.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corering_base::canary::{Canary, planted};
use corering_base::error::Result;
use corering_base::event::Event;
use corering_base::ids::{Keyspace, Kind};
use corering_base::ring::Ring;
use corering_format::block::Op;
use corering_format::edits::EDITS;
use corering_format::page::{PAGES, parse_page_key};
use corering_format::range_tombstone::{RANGE_TOMBSTONES, RangeTombstone};
use corering_format::record::OpRef;
use corering_format::services::{QUEUES, SAGAS, SERVICE_DATA};
use parking_lot::Mutex;

use super::call::Topic;
use super::recover::OfflineShard;
use super::refill_leases::RefillLeases;
use super::tx::Tx;
use crate::receipts::{Tag, find_tag};

type Names = BTreeMap<Keyspace, BTreeSet<Vec<u8>>>;
type Signals = BTreeMap<Arc<[u8]>, Vec<Arc<Event>>>;

#[derive(Default)]
pub(crate) struct ServiceState {
    has_leases: AtomicBool,
    tables: Mutex<Tables>,
    receipt_tag: std::sync::OnceLock<Tag>,
}

#[derive(Default)]
struct Tables {
    names: Names,
    signals: BTreeMap<Keyspace, Signals>,
    leases: RefillLeases,
}

impl Tables {
    fn signal(&self, keyspace: Keyspace, key: &[u8]) {
        let events = self.signals.get(&keyspace).and_then(|keys| keys.get(key));
        events.into_iter().flatten().for_each(|event| event.set());
    }

    fn revoke(&mut self, keyspace: Keyspace, key: &[u8]) {
        if !planted(Canary::KeepRefillLease) {
            self.leases.remove(keyspace, key);
        }
        self.signal(keyspace, key);
    }

    fn revoke_where(&mut self, keyspace: Keyspace, covers: impl Fn(&[u8]) -> bool) {
        let keys: Vec<_> = self.leases.keys(keyspace).filter(|key| covers(key)).cloned().collect();
        keys.iter().for_each(|key| self.revoke(keyspace, key));
    }
}

impl ServiceState {
    /// The hash tag of the receipts on this shard.
    pub fn receipt_tag(&self, ring: &corering_base::ring::Ring, shard: corering_base::ids::ShardId) -> &Tag {
        self.receipt_tag.get_or_init(|| find_tag(ring, shard))
    }

    fn update<T>(&self, f: impl FnOnce(&mut Tables) -> T) -> T {
        let mut tables = self.tables.lock();
        let result = f(&mut tables);
        self.has_leases.store(!tables.leases.is_empty(), Ordering::Relaxed);
        result
    }

    /// Leases are granted while the shard is held, so its holder reads the current flag.
    #[inline(always)]
    pub(super) fn has_leases(&self) -> bool {
        self.has_leases.load(Ordering::Relaxed)
    }

    pub fn with_leases<T>(&self, f: impl FnOnce(&mut RefillLeases) -> T) -> T {
        self.update(|tables| f(&mut tables.leases))
    }

    pub fn revoke_lease(&self, keyspace: Keyspace, key: &[u8]) {
        if self.has_leases() {
            self.update(|tables| tables.revoke(keyspace, key));
        }
    }

    pub fn revoke_leases(&self, keyspace: Keyspace) {
        self.update(|tables| tables.revoke_where(keyspace, |_| true));
    }

    /// Follows the writes of one record.
    pub(super) fn record<'a>(&self, ops: impl Iterator<Item = OpRef<'a>> + Clone) {
        // A commit that writes the data of a queue or saga also writes its header.
        if !self.has_leases() && !ops.clone().any(|op| matches!(op.keyspace, QUEUES | SAGAS)) {
            return;
        }
        self.update(|tables| {
            for OpRef { keyspace, key, change } in ops {
                match keyspace {
                    QUEUES | SAGAS => {
                        let names = tables.names.entry(keyspace).or_default();
                        if change == Op::Delete {
                            names.remove(key);
                        } else if !names.contains(key) {
                            names.insert(key.to_vec());
                        }
                        tables.signal(keyspace, key);
                    }
                    SERVICE_DATA => tables.signal(keyspace, key),
                    RANGE_TOMBSTONES => {
                        if let Ok(range) = RangeTombstone::decode(change.value()) {
                            tables.revoke_where(range.keyspace, |key| range.covers(range.keyspace, key));
                        }
                    }
                    _ if keyspace < Keyspace::FIRST_INTERNAL => tables.revoke(keyspace, key),
                    _ => {}
                }
            }
        });
    }

    /// Sets `event` at each write of the topic's key.
    pub fn subscribe(&self, topic: &Topic, event: &Arc<Event>) {
        let signals = &mut self.tables.lock().signals;
        signals.entry(topic.keyspace).or_default().entry(Arc::clone(&topic.key)).or_default().push(Arc::clone(event));
    }

    pub fn unsubscribe(&self, topic: &Topic, event: &Arc<Event>) {
        let signals = &mut self.tables.lock().signals;
        let Some(keys) = signals.get_mut(&topic.keyspace) else { return };
        let Some(events) = keys.get_mut(&topic.key) else { return };
        events.retain(|other| !Arc::ptr_eq(other, event));
        if events.is_empty() {
            keys.remove(&topic.key);
        }
    }

    /// Returns up to `count` keys of [`QUEUES`] or [`SAGAS`] that follow `after`.
    pub fn names(&self, keyspace: Keyspace, after: &[u8], count: usize) -> Vec<Vec<u8>> {
        let range = (std::ops::Bound::Excluded(after), std::ops::Bound::Unbounded);
        let tables = self.tables.lock();
        let names = tables.names.get(&keyspace).into_iter().flat_map(|names| names.range::<[u8], _>(range));
        names.take(count).cloned().collect()
    }

    pub(super) fn set_names(&self, names: Names) {
        self.tables.lock().names = names;
    }
}

/// Whether a write changes only the header or the index of a queue, and so stores no message.
pub(super) fn is_queue_bookkeeping(op: OpRef<'_>) -> bool {
    match op.keyspace {
        QUEUES => true,
        SERVICE_DATA => matches!(op.change, Op::Put { kind: Kind::FIRST_COLLECTION, .. }),
        PAGES | EDITS => parse_page_key(op.key).is_some_and(|(owner, ..)| owner == SERVICE_DATA),
        _ => false,
    }
}

impl Tx<'_> {
    /// Refuses the refills of `key` that have begun. Every write of the key does that; call this
    /// for a delete that finds nothing to delete. The key's absence then becomes as durable as a write.
    pub fn revoke_refill(&self, keyspace: Keyspace, key: &[u8]) {
        self.skipped_delete.set(true);
        self.shards.iter().for_each(|part| part.services.revoke_lease(keyspace, key));
    }

    /// Like [`Tx::revoke_refill`], for all keys of a keyspace on the shards of this operation.
    pub fn revoke_refills(&self, keyspace: Keyspace) {
        self.shards.iter().for_each(|part| part.services.revoke_leases(keyspace));
    }

    pub(crate) fn service_state(&self, key: &[u8]) -> Result<&ServiceState> {
        Ok(self.shard_for(key)?.services)
    }
}

impl OfflineShard {
    /// Loads the names of this shard's queues and sagas.
    pub(super) fn service_names(&self, ring: &Ring) -> Result<Names> {
        let load = |keyspace| Ok((keyspace, self.internal_entries(keyspace, ring)?.into_keys().collect()));
        [QUEUES, SAGAS].into_iter().map(load).collect()
    }
}
