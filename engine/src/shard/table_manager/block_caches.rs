//! Block cache eviction: keeps the decompressed blocks of a shard's tables within their budget.
//!
//! Guards: tables are visited in turn, and a block that was read again since its table's last turn
//! stays (the clock algorithm). The set of live tables does not change.

use std::cell::Cell;
use std::sync::Arc;

use corering_base::options::Options;
use corering_lsm::block_cache::CacheBudget;
use corering_lsm::table_set::TableSet;
use corering_runtime::{Executor, off_core};

use super::TableManager;

/// Approximate bytes of block cache processed before other tasks run.
const BYTES_PER_STEP: u64 = 16 << 20;

pub(super) struct BlockCaches {
    budget: Arc<CacheBudget>,
    /// The clock hand: the index of the next table to visit.
    hand: Cell<usize>,
    verifies_reads: bool,
    skips_unreadable: bool,
}

impl BlockCaches {
    pub fn new(options: &Options, shards: u16) -> BlockCaches {
        let budget = CacheBudget::new(options.block_cache_bytes(shards));
        BlockCaches {
            budget: Arc::new(budget),
            hand: Cell::new(0),
            verifies_reads: options.verify_reads,
            skips_unreadable: options.skip_damaged_blocks && options.read_only,
        }
    }

    pub fn budget(&self) -> Arc<CacheBudget> {
        Arc::clone(&self.budget)
    }

    /// Charges the block caches of tables that become live to the budget.
    pub fn adopt(&self, tables: TableSet) -> Arc<TableSet> {
        for table in tables.tables() {
            table.cache().charge_to(&self.budget);
            if self.verifies_reads {
                table.verify_reads();
            }
            if self.skips_unreadable {
                table.treat_unreadable_as_damaged();
            }
        }
        Arc::new(tables)
    }
}

impl TableManager {
    /// See [`CacheBudget::wait_for_excess`].
    pub async fn wait_for_cache_excess(&self) -> u64 {
        self.block_caches.budget.wait_for_excess().await
    }

    /// Evicts `excess` bytes of decompressed blocks. `publish` makes the new table set visible to
    /// readers.
    pub async fn evict_cached_blocks(&self, executor: &dyn Executor, mut excess: u64, publish: impl Fn(Arc<TableSet>)) {
        // The second round evicts what the first one spared.
        let mut turns = 2 * self.tables().table_count();
        while excess > 0 && turns > 0 && self.tables().table_count() > 0 {
            let old = self.tables();
            let (mut index, mut visited_bytes) = (0, 0);
            let first = self.block_caches.hand.get() % old.table_count() as usize;
            let new = Arc::new(old.with_caches(|table| {
                index += 1;
                if index <= first || excess == 0 || visited_bytes >= BYTES_PER_STEP {
                    return None;
                }
                self.block_caches.hand.set(index);
                turns = turns.saturating_sub(1);
                let before = table.cache().bytes();
                let retained = (before > 0).then(|| table.cache().retain_referenced())?;
                visited_bytes += before;
                excess = excess.saturating_sub(before.saturating_sub(retained.bytes()));
                Some(retained)
            }));
            self.state.borrow_mut().tables = Arc::clone(&new);
            publish(new);
            off_core(executor, move || drop(old)).await;
        }
    }
}
