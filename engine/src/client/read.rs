//! Point reads, which run on the calling thread.

use std::cell::OnceCell;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::Guard;
use corering_base::error::Result;
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind, ShardId};
use corering_base::now::Now;
use corering_base::value::{Value, ValueRef};
use corering_lsm::collection::pieces::reassemble;
use corering_lsm::multi_get::{PendingGet, TOGETHER, prefetch_keys};
use corering_lsm::read_state::ReadState;
use corering_lsm::value_tables::is_reference;
use corering_lsm::{Lookup, MissPolicy, Scratch};
use corering_runtime::OnMiss;

use super::{Client, Snapshot};
use crate::shard::read_view::{Look, live};

/// Attempts to load the states of several shards at one moment, before a snapshot is registered.
const LOADS_MAX: usize = 4;

/// The states of the shards that some keys belong to.
struct ShardViews(Vec<(ShardId, Guard<Arc<ReadState>>, CommitTs)>);

impl ShardViews {
    /// The time by which values expire in each state.
    #[inline(never)]
    fn times(&self, client: &Client) -> Vec<Now> {
        let now = client.shared.clock.now();
        self.0.iter().map(|(shard, _, at)| client.shared.shards[shard.index()].view.time_at(*at, now)).collect()
    }

    /// Prefetches the memory that reading at most [`TOGETHER`] keys will touch, and returns their
    /// pending reads. `indexes` has the index of each key's state.
    #[inline]
    fn prefetch<'a>(
        &'a self,
        keyspace: Keyspace,
        keys: &[&'a [u8]],
        indexes: &[u16],
        on_miss: OnMiss,
    ) -> Vec<PendingGet<'a>> {
        let start_get = |(key, index): (&&'a [u8], &u16)| {
            let (_, state, at) = &self.0[usize::from(*index)];
            PendingGet::new(state, keyspace, key, *at)
        };
        let mut gets: Vec<_> = keys.iter().zip(indexes).map(start_get).collect();
        prefetch_keys(&mut gets);
        if self.0.iter().any(|(_, state, _)| !state.tables.values().is_empty()) {
            gets.iter().for_each(|get| get.prefetch_value(on_miss));
        }
        gets
    }
}

impl Client {
    /// Returns the value of `key`, or `None` if it is absent or has expired.
    ///
    /// The read sees every write acknowledged before it, and no write that is not yet durable at
    /// its own level. It fails with [`Corrupt`](crate::Error::Corrupt) if the key is in a damaged
    /// block.
    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.get_with(keyspace, key, |value| value.map(ValueRef::to_value))
    }

    /// Like [`Client::get`], but passes the value to `f` by reference instead of copying it.
    #[inline]
    pub fn get_with<T>(&self, keyspace: Keyspace, key: &[u8], f: impl FnOnce(Option<ValueRef<'_>>) -> T) -> Result<T> {
        self.reads(OnMiss::Wait).get_with(keyspace, key, f)
    }

    /// The point reads, with a choice of what happens if their data is not in memory.
    #[doc(hidden)]
    #[inline(always)]
    pub fn reads(&self, on_miss: OnMiss) -> Reads<'_> {
        Reads { client: self, on_miss }
    }

    /// Looks up a key while its access history is fetched from memory, and then records the access.
    #[inline(never)]
    fn get_and_record<'a>(
        &self,
        state: &'a ReadState,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        self.check_open()?;
        let access = self.shared.caches.begin_read(keyspace, key);
        let found = state.get_stored(keyspace, key, at, miss);
        // A read that missed is repeated.
        if let Some(access) = access.filter(|_| found.is_ok()) {
            access.record();
        }
        found
    }

    /// Returns the expiry of `key`, or `None` if the key does not exist. It does not assemble a
    /// value that is stored in pieces.
    pub fn expiry_of(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Expiry>> {
        self.look(key, |look| Ok(look.stored(keyspace, key)?.map(|value| value.expiry)))?
    }

    /// Assembles a value that is stored in pieces. Every change of a piece also rewrites the value,
    /// so the value's version applies to its pieces.
    pub(super) fn assemble_value(
        &self,
        state: &ReadState,
        keyspace: Keyspace,
        key: &[u8],
        stored: ValueRef<'_>,
    ) -> Result<Value> {
        let look = Look::new(self.shard_of(key), state, stored.version, &*self.shared.clock);
        reassemble(&look, keyspace, key, stored)
    }

    /// Returns the values that several keys have at one moment.
    pub fn multi_get(&self, keyspace: Keyspace, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
        self.reads(OnMiss::Wait).multi_get(keyspace, keys)
    }

    /// Like [`Client::multi_get`], but passes each value to `f` by reference, in the order of
    /// `keys`. It prefetches memory for several keys at once.
    pub fn multi_get_with(
        &self,
        keyspace: Keyspace,
        keys: &[&[u8]],
        f: impl FnMut(Option<ValueRef<'_>>),
    ) -> Result<()> {
        self.reads(OnMiss::Wait).multi_get_with(keyspace, keys, f)
    }

    /// Hints that `keys` are about to be read one by one. Their data is prefetched from memory and
    /// disk, for several keys at once.
    pub fn expect(&self, keyspace: Keyspace, keys: &[&[u8]]) {
        for keys in keys.chunks(TOGETHER) {
            self.shared.caches.prefetch(keyspace, keys);
            let mut indexes = [0; TOGETHER];
            self.views_of(keys, &mut indexes).prefetch(keyspace, keys, &indexes, OnMiss::Fail);
        }
    }

    /// Loads the state of each key's shard, once per shard, and writes its index to `indexes`.
    #[inline]
    fn views_of(&self, keys: &[&[u8]], indexes: &mut [u16]) -> ShardViews {
        let mut states: Vec<(ShardId, _, _)> = Vec::with_capacity(keys.len().min(usize::from(self.shard_count())));
        for (key, index) in keys.iter().zip(indexes) {
            let shard = self.shard_of(key);
            let at = states.iter().position(|(taken, ..)| *taken == shard).unwrap_or(states.len());
            if at == states.len() {
                let (state, at) = self.shared.shards[shard.index()].view.latest();
                states.push((shard, state, at));
            }
            *index = at as u16;
        }
        ShardViews(states)
    }

    /// Makes the states those of one moment, so that they have all of a commit or none of it.
    #[inline]
    fn align(&self, ShardViews(states): &mut ShardViews) {
        let view_of = |shard: ShardId| &self.shared.shards[shard.index()].view;
        for _ in 0..LOADS_MAX {
            // What was loaded twice also held between the two loads.
            if states.iter().all(|(shard, state, at)| view_of(*shard).is_latest(state, *at)) {
                return;
            }
            states.iter_mut().for_each(|(shard, state, at)| (*state, *at) = view_of(*shard).latest());
        }
        // Once they are loaded, the states retain the snapshot's versions themselves.
        let snapshot = self.visible_view();
        for (shard, state, at) in states {
            let (pinned, pinned_at) = view_of(*shard).at(snapshot.read_ts(*shard));
            (*state, *at) = (Guard::from_inner(pinned), pinned_at);
        }
    }

    /// Returns the value of `key` in a snapshot.
    pub fn get_at(&self, snapshot: &Snapshot, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.reads(OnMiss::Wait).get_at(snapshot, keyspace, key)
    }
}

/// The point reads of a [`Client`]. With [`OnMiss::Fail`], a read of data that is not in memory
/// fails with an error that holds a [`ColdRange`](corering_runtime::ColdRange).
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct Reads<'a> {
    pub(super) client: &'a Client,
    pub(super) on_miss: OnMiss,
}

/// Whether the bytes of a stored value may be elsewhere: in a value table, or in pieces.
#[inline(always)]
fn is_indirect(stored: &ValueRef<'_>) -> bool {
    stored.kind >= Kind::REFERENCE
}

impl Reads<'_> {
    /// See [`Client::get`].
    pub fn get(self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.get_with(keyspace, key, |value| value.map(ValueRef::to_value))
    }

    /// See [`Client::get_with`].
    #[inline]
    pub fn get_with<T>(self, keyspace: Keyspace, key: &[u8], f: impl FnOnce(Option<ValueRef<'_>>) -> T) -> Result<T> {
        let Reads { client, on_miss } = self;
        let view = client.view_for_read(keyspace, key)?;
        let (state, at) = view.latest();
        let scratch = Scratch::default();
        let found = match client.shared.read_flags.load(Ordering::Acquire) {
            0 => state.get_stored(keyspace, key, at, scratch.policy(on_miss))?,
            _ => client.get_and_record(&state, keyspace, key, at, scratch.policy(on_miss))?,
        };
        match live(found, || view.time_at(at, client.shared.clock.now())) {
            Some(stored) if is_indirect(&stored) => self.with_whole(&state, keyspace, key, stored, f),
            found => Ok(f(found)),
        }
    }

    /// Calls `f` with the complete value that `stored` stands for.
    #[cold]
    #[inline(never)]
    pub(super) fn with_whole<T>(
        self,
        state: &ReadState,
        keyspace: Keyspace,
        key: &[u8],
        stored: ValueRef<'_>,
        f: impl FnOnce(Option<ValueRef<'_>>) -> T,
    ) -> Result<T> {
        Ok(match stored.kind {
            Kind::PIECES => f(Some(self.client.assemble_value(state, keyspace, key, stored)?.lend())),
            _ if is_reference(&stored) => {
                f(Some(state.tables.values().read(keyspace, key, stored, self.on_miss)?.resolve(stored)))
            }
            _ => f(Some(stored)),
        })
    }

    /// See [`Client::multi_get`].
    pub fn multi_get(self, keyspace: Keyspace, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
        let mut values = Vec::with_capacity(keys.len());
        self.multi_get_with(keyspace, keys, |value| values.push(value.map(ValueRef::to_value)))?;
        Ok(values)
    }

    /// See [`Client::multi_get_with`].
    pub fn multi_get_with(
        self,
        keyspace: Keyspace,
        keys: &[&[u8]],
        mut f: impl FnMut(Option<ValueRef<'_>>),
    ) -> Result<()> {
        let Reads { client, on_miss } = self;
        if client.has_intents() {
            keys.iter().try_for_each(|key| client.view_for_read(keyspace, key).map(drop))?;
        }
        let (mut indexes, times) = (vec![0; keys.len()], OnceCell::new());
        let mut views = client.views_of(keys, &mut indexes);
        client.align(&mut views);
        for (keys, indexes) in keys.chunks(TOGETHER).zip(indexes.chunks(TOGETHER)) {
            client.begin_reads(keyspace, keys)?;
            for (key, index) in views.prefetch(keyspace, keys, indexes, on_miss).iter().zip(indexes) {
                let scratch = Scratch::default();
                let found = key.get_stored(scratch.policy(on_miss))?;
                match live(found, || times.get_or_init(|| views.times(client))[usize::from(*index)]) {
                    Some(stored) if is_indirect(&stored) => {
                        self.with_whole(key.state, keyspace, key.key, stored, &mut f)?
                    }
                    found => f(found),
                }
            }
        }
        Ok(())
    }

    /// See [`Client::get_at`].
    pub fn get_at(self, snapshot: &Snapshot, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        let Reads { client, on_miss } = self;
        client.begin_read(keyspace, key)?;
        let shard = &client.handle_of(key).view;
        let (state, at) = shard.at(snapshot.read_ts(shard.id));
        snapshot.check_intents(keyspace, key, at, &*client.shared.clock)?;
        let scratch = Scratch::default();
        match live(state.get_stored(keyspace, key, at, scratch.policy(on_miss))?, || snapshot.now(shard.id)) {
            Some(stored) if stored.kind == Kind::PIECES => {
                client.assemble_value(&state, keyspace, key, stored).map(Some)
            }
            Some(stored) if is_indirect(&stored) => {
                self.with_whole(&state, keyspace, key, stored, |value| value.map(ValueRef::to_value))
            }
            found => Ok(found.map(ValueRef::to_value)),
        }
    }
}
