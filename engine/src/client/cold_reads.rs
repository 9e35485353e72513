//! Reads of data that is not in memory, which suspend a task instead of blocking a thread or a shard.
//!
//! Guards: no shard is locked while these wait for the disk.

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::Keyspace;
use corering_base::now::Now;
use corering_base::pending::{Completer, Pending, pending};
use corering_base::value::{Value, ValueRef};
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_lsm::value_tables::{is_reference, value_len};
use corering_lsm::{Lookup, Scratch};
use corering_runtime::{ColdRange, Executor, OnMiss, TaskClass, read_without_blocking};

use super::{Client, ScanRange, WriteOptions};
use crate::shard::ShardHandle;
use crate::shard::read_view::live;

/// More values than this, loaded in advance, might evict each other before they are read.
const LOAD_BYTES_MAX: usize = 32 << 20;

/// A key that an operation reads.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct KeyRead<'a> {
    pub keyspace: Keyspace,
    pub key: &'a [u8],
    /// A large value that is longer than this is not read.
    pub value_len_max: usize,
}

impl<'a> KeyRead<'a> {
    #[inline]
    pub fn with_value(keyspace: Keyspace, key: &'a [u8]) -> KeyRead<'a> {
        KeyRead { keyspace, key, value_len_max: usize::MAX }
    }

    #[inline]
    pub fn without_value(keyspace: Keyspace, key: &'a [u8]) -> KeyRead<'a> {
        KeyRead { keyspace, key, value_len_max: 0 }
    }

    fn run(self, handle: &ShardHandle, on_miss: OnMiss) -> Result<()> {
        let (KeyRead { keyspace, key, value_len_max }, (state, at)) = (self, handle.view.latest());
        match state.get_stored(keyspace, key, at, on_miss)? {
            Lookup::Found(stored) if is_reference(&stored) && value_len(&stored) <= value_len_max => {
                state.tables.values().read(keyspace, key, stored, on_miss).map(drop)
            }
            Lookup::Found(_) | Lookup::Deleted { .. } | Lookup::Missing => Ok(()),
        }
    }

    /// Waits for the disk now, if the key may not be in memory, instead of while its shard is locked.
    #[inline(always)]
    pub(super) fn preload(self, handle: &ShardHandle) {
        if handle.probing.is_due() {
            self.check_and_load(handle);
        }
    }

    #[inline(never)]
    fn check_and_load(self, handle: &ShardHandle) {
        let is_cold = ColdRange::missed_by(self.run(handle, OnMiss::Fail)).is_some();
        handle.probing.record(is_cold);
        if is_cold {
            // The operation reports any error.
            let _ = self.run(handle, OnMiss::Wait);
        }
    }
}

/// What a get finds while its shard is locked.
enum Found {
    Value(Option<Value>),
    /// The key is in none of the memtables, and this range of the tables is needed first.
    Cold(Box<(ColdRange, ReadState, Now)>),
}

impl Client {
    /// The ranges of files for which lookups of these keys would wait first. Values that
    /// are longer than `value_len_max` are left out.
    #[doc(hidden)]
    pub fn cold_ranges(&self, keyspace: Keyspace, keys: &[&[u8]], value_len_max: usize) -> Vec<ColdRange> {
        keys.iter().filter_map(|key| self.cold_range(KeyRead { keyspace, key, value_len_max })).collect()
    }

    pub(super) fn cold_range(&self, read: KeyRead<'_>) -> Option<ColdRange> {
        ColdRange::missed_by(read.run(self.handle_of(read.key), OnMiss::Fail))
    }

    /// Blocks while the key is read from the disk, so that an operation need not do so under its
    /// shard's lock.
    #[doc(hidden)]
    #[inline]
    pub fn preload(&self, read: KeyRead<'_>) {
        read.preload(self.handle_of(read.key));
    }

    /// Loads the blocks in which a scan of the range starts.
    #[doc(hidden)]
    pub async fn load_range_start(&self, executor: &dyn Executor, range: &ScanRange) -> Result<()> {
        let range = Range::from(range.clone());
        let of_shard =
            |handle: &Arc<ShardHandle>| range.cold_ranges_of_start(handle.view.latest().0.tables.runs().iter());
        ColdRange::load_missing(executor, || self.shared.shards.iter().flat_map(of_shard).collect()).await.map(drop)
    }

    /// Loads the values of these keys into memory, all at the same time. Returns whether any was
    /// not there yet.
    #[doc(hidden)]
    pub async fn load_keys(&self, executor: &dyn Executor, keyspace: Keyspace, keys: &[&[u8]]) -> Result<bool> {
        ColdRange::load_missing(executor, || self.cold_ranges(keyspace, keys, LOAD_BYTES_MAX / keys.len().max(1))).await
    }

    /// Like [`Client::get`], but ordered after the writes that were submitted before it, and without
    /// blocking. The result waits until those writes are as durable as `options` asks.
    pub fn get_in_order(&self, keyspace: Keyspace, key: Vec<u8>, options: WriteOptions) -> Pending<Option<Value>> {
        // A follower's shards run no jobs.
        let on_miss = if self.shared.follower.is_some() { OnMiss::Wait } else { OnMiss::Fail };
        let own_key = key.clone();
        let found = self.run(&key, options, move |tx| match tx.get_unless_cold(keyspace, &own_key, on_miss) {
            Ok(value) => Ok(Found::Value(value.map(ValueRef::to_value))),
            Err(error) => match ColdRange::of(&error) {
                Some(cold) => {
                    Ok(Found::Cold(Box::new((cold.clone(), tx.shard_for(&own_key)?.state.clone(), *tx.now()))))
                }
                None => Err(error),
            },
        });
        let found = match found.now() {
            Ok(Ok(Found::Value(value))) => return Pending::ready(Ok(value)),
            Ok(Ok(Found::Cold(cold))) => {
                let (completer, result) = pending(None);
                self.finish_get(keyspace, key, *cold, completer);
                return result;
            }
            Ok(Err(error)) => return Pending::ready(Err(error)),
            Err(found) => found,
        };
        let client = self.clone();
        found.then_with(move |found, completer, wakes| match found {
            Found::Value(value) => completer.complete_with(Ok(value), wakes),
            Found::Cold(cold) => client.finish_get(keyspace, key, *cold, completer),
        })
    }

    /// Finishes a get on its shard's thread.
    fn finish_get(
        &self,
        keyspace: Keyspace,
        key: Vec<u8>,
        (cold, state, now): (ColdRange, ReadState, Now),
        completer: Completer<Option<Value>>,
    ) {
        let (client, handle) = (self.clone(), self.handle_of(&key));
        // The active memtable has since received later commits, which the get must not see.
        let at = state.tables.max_ts();
        handle.jobs.start(TaskClass::Foreground, completer, async move |tasks| {
            let read = |on_miss| {
                let scratch = Scratch::default();
                let found = state.resume_get(&cold, keyspace, &key, at, scratch.policy(on_miss))?;
                let Some(stored) = live(found, || now) else { return Ok(None) };
                client.reads(on_miss).with_whole(&state, keyspace, &key, stored, |value| value.map(ValueRef::to_value))
            };
            cold.load(&*tasks.executor).await?;
            read_without_blocking(&*tasks.executor, read).await
        });
    }
}
