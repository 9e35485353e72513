//! Reads in a forked child, from a database that the parent opened read-only.
//!
//! Guards: the child has none of the engine's threads, and any inherited lock may be held forever.
//! A reader therefore shares only immutable or lock-free state with the parent: sorted memtables,
//! mapped SSTables and watermarks. It has its own snapshots, clock, block caches and deleted
//! ranges, and never locks a shard.
//! Does not: hold the directory lock. If a writer opens the database after the parent has closed
//! it, the child keeps reading the old files through its mappings.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::now::Now;
use corering_base::value::Value;
use corering_lsm::block_cache::{BlockCache, CacheBudget};
use corering_lsm::read_state::ReadState;
use corering_runtime::Clock;
use corering_txn::snapshots::Snapshots;
use corering_txn::timestamps::Timestamps;

use super::{Client, ClientShared, PinnedValue, Scan, ScanRange, Snapshot};
use crate::shard::ShardView;
use crate::wall_clock::WallClock;

/// What a child needs from the parent but could not read without a lock.
pub(crate) struct ForkTemplate {
    system_clock: Arc<dyn Clock>,
    opened_at: Now,
    /// The block cache budget of one shard.
    cache_bytes: u64,
}

/// The reads that work in a forked child; see
/// [`Engine::reader_after_fork`](crate::Engine::reader_after_fork). It is cheap to clone, and any
/// number of threads can share it.
#[derive(Clone)]
pub struct ForkedReader {
    client: Client,
}

impl ForkTemplate {
    /// Sorts the memtables now, because a scan in a child cannot ask a shard to do it. Blocks.
    pub(crate) fn prepare(client: &Client, system_clock: Arc<dyn Clock>, cache_bytes: u64) -> Result<ForkTemplate> {
        client.ensure_sorted()?;
        for handle in &client.shared.shards {
            let state = Arc::clone(&handle.view.latest().0);
            for memtable in &state.sealed {
                while memtable.is_unsorted() {
                    memtable.sort_step();
                }
            }
        }
        Ok(ForkTemplate { system_clock, opened_at: client.shared.clock.now(), cache_bytes })
    }

    pub(crate) fn reader(&self, inherited: &Client) -> ForkedReader {
        let parent = &*inherited.shared;
        parent.shards.iter().for_each(|handle| replace_caches(&handle.view, self.cache_bytes));
        // An internal commit that was in flight never completes here, so snapshots stay below it.
        let settled = parent.shards.iter().map(|handle| CommitTs(handle.view.in_flight.oldest().0 - 1));
        let last = settled.fold(parent.hub.last(), CommitTs::min);
        let Now { unix_ms, set_backs } = self.opened_at;
        let shared = ClientShared {
            ring: Arc::clone(&parent.ring),
            ring_version: parent.ring_version,
            shards: parent.shards.clone(),
            snapshots: Arc::new(Snapshots::new(Arc::new(Timestamps::starting_after(last)))),
            clock: Arc::new(WallClock::new(Arc::clone(&self.system_clock), unix_ms, set_backs)),
            durability: parent.durability,
            read_only: true,
            skips_damage: parent.skips_damage,
            root: Arc::clone(&parent.root),
            sessions: Arc::clone(&parent.sessions),
            transactions: Arc::clone(&parent.transactions),
            hub: Arc::clone(&parent.hub),
            random: Box::new({
                let parent = Arc::clone(&inherited.shared);
                move || (parent.random)()
            }),
            batch_seed: parent.batch_seed,
            closed: AtomicBool::new(false),
            read_flags: Default::default(),
            caches: Arc::new(crate::eviction::caches::Caches::new(0, 0, 0)),
            proposer: None,
            follower: None,
            wait_queues: parent.wait_queues.clone(),
            loads: super::Loads::new(&Default::default()),
            dropped_keyspaces: Arc::clone(&parent.dropped_keyspaces),
            occupied_keyspaces: Default::default(),
            forked_ranges: Some(parent.shards.iter().map(|_| Default::default()).collect()),
        };
        ForkedReader { client: Client::new(Arc::new(shared)) }
    }
}

/// Gives the shard empty block caches. A thread of the parent may have been filling a slot.
fn replace_caches(view: &Arc<ShardView>, cache_bytes: u64) {
    let inherited = Arc::clone(&view.latest().0);
    let weak = Arc::downgrade(view);
    let budget = Arc::new(CacheBudget::with_evictor(cache_bytes, move |keep_bytes| evict(&weak, keep_bytes)));
    let tables = inherited.tables.with_caches(|table| {
        let cache = BlockCache::new(table.block_count());
        cache.charge_to(&budget);
        Some(cache)
    });
    view.publish(Arc::new(ReadState { tables: Arc::new(tables), ..ReadState::clone(&inherited) }));
    // Freeing a memtable would lock the shard's memory pool.
    std::mem::forget(inherited);
}

/// Keeps at most `keep_bytes` of the blocks that were read again. Runs on the reading thread that
/// exceeded the budget.
fn evict(view: &Weak<ShardView>, mut keep_bytes: u64) {
    let Some(view) = view.upgrade() else { return };
    let state = Arc::clone(&view.latest().0);
    let tables = state.tables.with_caches(|table| {
        let retained = table.cache().retain_referenced();
        match keep_bytes.checked_sub(retained.bytes()) {
            Some(left) => {
                keep_bytes = left;
                Some(retained)
            }
            // No block of the new cache is referenced yet, so this gives an empty one.
            None => Some(retained.retain_referenced()),
        }
    });
    view.publish(Arc::new(ReadState { tables: Arc::new(tables), ..ReadState::clone(&state) }));
}

impl ForkedReader {
    /// See [`Client::get`].
    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.client.get(keyspace, key)
    }

    /// See [`Client::get_pinned`].
    pub fn get_pinned(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<PinnedValue>> {
        self.client.get_pinned(keyspace, key)
    }

    /// See [`Client::multi_get`].
    pub fn multi_get(&self, keyspace: Keyspace, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
        self.client.multi_get(keyspace, keys)
    }

    /// See [`Client::snapshot`].
    pub fn snapshot(&self) -> Result<Snapshot> {
        self.client.snapshot()
    }

    /// See [`Client::get_at`]. The snapshot must come from this reader.
    pub fn get_at(&self, snapshot: &Snapshot, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.client.get_at(snapshot, keyspace, key)
    }

    /// See [`Client::scan`]. The snapshot must come from this reader.
    pub fn scan(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Scan> {
        self.client.scan(snapshot, range)
    }

    /// Returns the bytes of decompressed blocks that this process has cached.
    pub fn cached_bytes(&self) -> u64 {
        let of_shard =
            |view: &ShardView| view.latest().0.tables.tables().map(|table| table.cache().bytes()).sum::<u64>();
        self.client.shared.shards.iter().map(|handle| of_shard(&handle.view)).sum()
    }

    /// For the C ABI, which allows only reads. Any call that needs a shard may block forever.
    #[doc(hidden)]
    pub fn into_client(self) -> Client {
        self.client
    }
}
