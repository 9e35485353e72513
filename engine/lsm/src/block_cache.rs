//! The block cache: the decompressed blocks of one SSTable, and its row index
//! (docs/internals/lsm.md).
//!
//! Guards: a block stays in its cache while the cache lives, so readers borrow it without a lock or
//! a reference count. Eviction replaces the cache with a smaller one.
//! Does not: decide when to evict; `table_manager/block_caches.rs` does.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use corering_base::event::Event;
use corering_base::recent_misses::RecentMisses;
use corering_format::compressed::DecompressedBlock;
use corering_runtime::BLOCK;

use super::fence::Fences;
use super::row_index::RowIndex;

/// Slots are allocated in rows of this size, so that blocks that are never read cost almost no
/// memory.
const ROW: usize = 32;

/// The memory budget for all block caches of a shard.
pub struct CacheBudget {
    max: u64,
    /// Bytes in use, including replaced caches that are still being read.
    used: AtomicU64,
    /// Bytes of fence pointers, and of copies of indexes and filters. They have a limit of the same size.
    index_bytes: AtomicU64,
    /// Bytes added since the last eviction.
    added: AtomicU64,
    exceeded: Event,
    /// Set once the budget has been exceeded.
    recent_misses: OnceLock<RecentMisses>,
    /// Evicts in place of a background task. It receives the number of bytes to keep.
    evictor: Option<Box<dyn Fn(u64) + Send + Sync>>,
}

impl CacheBudget {
    pub fn new(max: u64) -> CacheBudget {
        CacheBudget {
            max,
            used: AtomicU64::new(0),
            index_bytes: AtomicU64::new(0),
            added: AtomicU64::new(0),
            exceeded: Event::default(),
            recent_misses: OnceLock::new(),
            evictor: None,
        }
    }

    /// Creates a budget for a process without background tasks. The reader that exceeds it calls
    /// `evictor` with the number of bytes to keep.
    pub fn with_evictor(max: u64, evictor: impl Fn(u64) + Send + Sync + 'static) -> CacheBudget {
        CacheBudget { evictor: Some(Box::new(evictor)), ..CacheBudget::new(max) }
    }

    pub fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    /// Waits until the budget is exceeded. Returns the number of bytes to evict.
    pub async fn wait_for_excess(&self) -> u64 {
        self.exceeded.wait().await;
        self.added.store(0, Relaxed);
        self.used().saturating_sub(self.max - self.max / 4)
    }

    fn add(&self, bytes: u64) {
        let (used, added) = (self.used.fetch_add(bytes, Relaxed), self.added.fetch_add(bytes, Relaxed));
        // Replaced caches alone may fill the budget. Evicting from the others on every read would
        // not help.
        if used > self.max && added > self.max / 8 {
            if self.recent_misses.get().is_none() {
                let _ = self.recent_misses.set(RecentMisses::new(self.max / BLOCK as u64));
            }
            match &self.evictor {
                None => self.exceeded.set(),
                // Of several readers, only one evicts.
                Some(evict) if self.added.swap(0, Relaxed) > self.max / 8 => evict(self.max - self.max / 4),
                Some(_) => {}
            }
        }
    }
}

/// The memory that one table's index and filter may use, until it is dropped.
pub(super) struct IndexReservation {
    budget: Arc<CacheBudget>,
    bytes: u64,
    pub has_fences: bool,
    pub has_sparse_fences: bool,
    pub has_copy: bool,
}

impl Drop for IndexReservation {
    fn drop(&mut self) {
        self.budget.index_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

#[derive(Default)]
struct Slot {
    block: OnceLock<DecompressedBlock>,
    /// The block was read again after insertion, or a scan read it without caching it.
    is_referenced: AtomicBool,
}

/// The block cache of one table.
pub struct BlockCache {
    rows: Box<[OnceLock<Box<[Slot; ROW]>>]>,
    /// Unset for a table that no shard serves.
    budget: OnceLock<Arc<CacheBudget>>,
    /// Bytes charged to the budget.
    bytes: AtomicU64,
    /// `None` inside if the table became hot while memory was scarce.
    row_index: OnceLock<Option<RowIndex>>,
    /// Gets from blocks that were already in memory, counted until the table is hot.
    warm_gets: AtomicU64,
}

impl BlockCache {
    pub fn new(blocks: usize) -> BlockCache {
        let rows = (0..blocks.div_ceil(ROW)).map(|_| OnceLock::new()).collect();
        BlockCache {
            rows,
            budget: OnceLock::new(),
            bytes: AtomicU64::new(0),
            row_index: OnceLock::new(),
            warm_gets: AtomicU64::new(0),
        }
    }

    #[inline(always)]
    pub(super) fn row_index(&self) -> Option<&RowIndex> {
        self.row_index.get()?.as_ref()
    }

    /// Counts a get from a block that was already in memory. After as many as it has blocks, the
    /// table gets a row index, provided that half of the budget stays free.
    #[inline]
    pub(super) fn record_warm_get(&self, keys: u64, blocks: usize) -> Option<&RowIndex> {
        if self.row_index.get().is_none() && self.warm_gets.fetch_add(1, Relaxed) < blocks as u64 {
            return None;
        }
        let create = || {
            let bytes = RowIndex::bytes_for(keys);
            self.budget.get().filter(|budget| bytes <= (budget.max / 2).saturating_sub(budget.used()))?;
            self.charge(bytes as usize);
            Some(RowIndex::new(keys, blocks))
        };
        self.row_index.get_or_init(create).as_ref()
    }

    /// Charges all later insertions to this budget.
    pub fn charge_to(&self, budget: &Arc<CacheBudget>) {
        self.budget.get_or_init(|| Arc::clone(budget));
    }

    /// Reserves what the budget allows for the fence pointers of this many blocks, and for a copy of
    /// the index and filter. Copies, dense fences and sparse fences save more time per byte in this
    /// order, so each leaves an eighth of the budget to the next.
    pub(super) fn reserve_for_index(&self, blocks: u64, copy_bytes: u64) -> Option<IndexReservation> {
        let (budget, mut bytes) = (Arc::clone(self.budget.get()?), 0);
        let mut reserve = |more: u64, eighths_left: u64| {
            let add = |used: u64| Some(used + more).filter(|used| *used <= budget.max - budget.max / 8 * eighths_left);
            budget.index_bytes.try_update(Relaxed, Relaxed, add).inspect(|_| bytes += more).is_ok()
        };
        let has_fences = reserve(blocks * Fences::BYTES_PER_BLOCK, 1);
        let has_copy = has_fences && reserve(copy_bytes, 2);
        let has_sparse_fences = !has_fences && reserve(blocks * Fences::SPARSE_BYTES_PER_BLOCK, 0);
        Some(IndexReservation { budget, bytes, has_fences, has_sparse_fences, has_copy })
    }

    /// Whether the budget is exceeded by more than a running eviction explains, because a reader still
    /// holds the caches that were replaced.
    #[inline]
    pub(super) fn is_overfull(&self) -> bool {
        self.budget.get().is_some_and(|budget| budget.used() > budget.max.saturating_add(budget.max / 4))
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    #[inline(always)]
    fn slot(&self, number: usize) -> Option<&Slot> {
        Some(&self.rows.get(number / ROW)?.get()?[number % ROW])
    }

    /// Returns a cached block and marks it as referenced.
    #[inline(always)]
    pub fn get(&self, number: usize) -> Option<&DecompressedBlock> {
        let slot = self.slot(number)?;
        let block = slot.block.get()?;
        // Avoid writing to the cache line of a hot block that several threads read.
        if !slot.is_referenced.load(Relaxed) {
            slot.is_referenced.store(true, Relaxed);
        }
        Some(block)
    }

    /// Returns a cached block without marking it.
    #[inline(always)]
    pub fn peek(&self, number: usize) -> Option<&DecompressedBlock> {
        self.slot(number)?.block.get()
    }

    /// Inserts a block. If two threads decompressed the same block, both get the first one
    /// inserted.
    pub fn put(&self, number: usize, block: DecompressedBlock) -> &DecompressedBlock {
        self.slot_or_insert(number).block.get_or_init(|| {
            self.charge(block.bytes().len());
            block
        })
    }

    /// Whether a get should cache a block that has missed. A full cache admits it at its second miss
    /// within a short time.
    pub(super) fn admits_from_get(&self, table_id: u64, number: usize) -> bool {
        let Some(budget) = self.budget.get().filter(|budget| budget.used() >= budget.max / 2) else { return true };
        let hash = || xxhash_rust::xxh3::xxh3_64_with_seed(&(number as u64).to_le_bytes(), table_id);
        !self.is_overfull() && budget.recent_misses.get().is_none_or(|misses| misses.record(hash()))
    }

    /// Whether a scan should cache this block. The second scan does, if the budget allows, so a
    /// full scan evicts nothing.
    pub fn admits_from_scan(&self, number: usize) -> bool {
        let has_capacity = self.budget.get().is_some_and(|budget| budget.used() < budget.max - budget.max / 8);
        has_capacity && self.record_uncached_read(number)
    }

    /// Whether a large block would displace at most a quarter of the budget.
    pub(super) fn admits_large(&self, len: usize) -> bool {
        self.budget.get().is_some_and(|budget| len as u64 <= budget.max / 4 && budget.used() <= budget.max)
    }

    /// Records a read of a block that is not cached. Returns whether it was read before.
    pub(super) fn record_uncached_read(&self, number: usize) -> bool {
        self.budget.get().is_some() && self.slot_or_insert(number).is_referenced.swap(true, Relaxed)
    }

    fn slot_or_insert(&self, number: usize) -> &Slot {
        let row = self.rows[number / ROW].get_or_init(|| {
            self.charge(size_of::<[Slot; ROW]>());
            Box::default()
        });
        &row[number % ROW]
    }

    fn charge(&self, bytes: usize) {
        if let Some(budget) = self.budget.get() {
            self.bytes.fetch_add(bytes as u64, Relaxed);
            budget.add(bytes as u64);
        }
    }

    /// A new cache with only the blocks that were read again after insertion, and no row index.
    pub fn retain_referenced(&self) -> BlockCache {
        let retained = BlockCache::new(self.rows.len() * ROW);
        let mut bytes = 0;
        for (at, row) in self.rows.iter().enumerate() {
            for (number, slot) in (at * ROW..).zip(row.get().into_iter().flat_map(|row| row.iter())) {
                if let Some(block) = slot.block.get().filter(|_| slot.is_referenced.load(Relaxed)) {
                    bytes += retained.put(number, block.clone()).bytes().len();
                }
            }
            bytes += retained.rows[at].get().map_or(0, |row| size_of_val(&**row));
        }
        if let Some(budget) = self.budget.get() {
            // These blocks are not new, so they must not trigger another eviction.
            retained.charge_to(budget);
            retained.bytes.store(bytes as u64, Relaxed);
            budget.used.fetch_add(bytes as u64, Relaxed);
        }
        retained
    }
}

impl Drop for BlockCache {
    fn drop(&mut self) {
        if let Some(budget) = self.budget.get() {
            budget.used.fetch_sub(self.bytes(), Relaxed);
        }
    }
}
