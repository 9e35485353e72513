//! Block cache eviction: keeps the decompressed blocks of a shard's tables within their budget.
//!
//! Guards: tables are visited in turn, and a block that was read again since its table's last turn
//! stays (the clock algorithm). The set of live tables does not change.

use std::cell::Cell;
use std::sync::Arc;

use corering_lsm::shelf::Allowance;
use corering_lsm::table_set::TableSet;
use corering_runtime::{Executor, off_core};

use super::Keeper;

/// Approximate bytes of block cache processed before other tasks run.
const BYTES_A_STEP: u64 = 16 << 20;

pub(super) struct Shelves {
    allowance: Arc<Allowance>,
    /// The clock hand: the index of the next table to visit.
    hand: Cell<usize>,
}

impl Shelves {
    pub fn new(bytes_max: u64) -> Shelves {
        Shelves { allowance: Arc::new(Allowance::new(bytes_max)), hand: Cell::new(0) }
    }

    /// Charges the block caches of tables that become live to the budget.
    pub fn adopt(&self, tables: TableSet) -> Arc<TableSet> {
        tables.tables().for_each(|table| table.shelf().charge_to(&self.allowance));
        Arc::new(tables)
    }
}

impl Keeper {
    /// See [`CacheBudget::wait_for_excess`].
    pub async fn shelves_excess(&self) -> u64 {
        self.shelves.allowance.excess().await
    }

    /// Evicts `excess` bytes of decompressed blocks. `publish` makes the new table set visible to
    /// readers.
    pub async fn thin_shelves(&self, executor: &dyn Executor, mut excess: u64, publish: impl Fn(Arc<TableSet>)) {
        // The second round evicts what the first one spared.
        let mut turns = 2 * self.tables().table_count();
        while excess > 0 && turns > 0 && !self.tables().is_empty() {
            let old = self.tables();
            let (mut place, mut looked_at) = (0, 0);
            let first = self.shelves.hand.get() % old.table_count() as usize;
            let new = Arc::new(old.reshelved(|table| {
                place += 1;
                if place <= first || excess == 0 || looked_at >= BYTES_A_STEP {
                    return None;
                }
                self.shelves.hand.set(place);
                turns = turns.saturating_sub(1);
                let before = table.shelf().bytes();
                let thinned = (before > 0).then(|| table.shelf().thinned())?;
                looked_at += before;
                excess = excess.saturating_sub(before.saturating_sub(thinned.bytes()));
                Some(thinned)
            }));
            self.state.borrow_mut().tables = Arc::clone(&new);
            publish(new);
            off_core(executor, move || drop(old)).await;
        }
    }
}
