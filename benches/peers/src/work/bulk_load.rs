//! Bulk loads at default settings, and of several times more data than the memory budget.
//!
//! Guards: the time runs until the load is durable. Rows are generated as they are consumed, so the
//! input does not count as resident memory. A scan verifies the number of rows.

use std::path::Path;

use super::{Group, Size};
use crate::child::Reporter;
use crate::data::{Content, Key, ROW_LEN, VALUE_LEN, Values, key};
use crate::figures::{Figure, mib};
use crate::measure::timed;
use crate::resident_memory::peak_during;
use crate::store::{Level, Order, Outcome, StoreOptions, System, Tuning, expect_rows};

/// Corering's `memory` in the unsorted load. The goals in remarks.toml repeat it.
const MEMORY_BYTES: u64 = 64 << 20;

/// The loads share a process, so each peak includes what the allocator kept from the earlier ones.
pub const LOADS: [(&str, Order, Content, Tuning); 3] = [
    ("load_sorted", Order::Sorted, Content::Json, Tuning::Defaults),
    ("load_sorted_random", Order::Sorted, Content::Random, Tuning::Defaults),
    ("load_unsorted", Order::Unsorted, Content::Json, Tuning::Budget(MEMORY_BYTES)),
];

pub fn input_bytes(size: Size) -> u64 {
    size.keys(Group::BulkLoad) * ROW_LEN as u64
}

pub fn measure(system: System, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    let (rows, mut settings) = (size.keys(Group::BulkLoad), String::new());
    let key_step = u64::MAX / rows;
    for (name, order, content, tuning) in LOADS {
        // RocksDB ingests only sorted files.
        if system == System::RocksDb && order == Order::Unsorted {
            continue;
        }
        reporter.measure(name, || {
            let _ = std::fs::remove_dir_all(dir);
            let store = system.open(dir, StoreOptions { level: Level::Durable, tuning })?;
            if tuning == Tuning::Defaults {
                settings = store.settings();
            }
            let mut values = Values::new(content, VALUE_LEN);
            let mut keys = (0..rows).map(|i| if order == Order::Sorted { ascending_key(i, key_step) } else { key(i) });
            let (measured, peak) =
                peak_during(|| timed(1, input_bytes(size), || store.bulk_load(order, &mut keys, &mut values)))?;
            let measured = measured?.with(Figure::ResidentMib, mib(peak.total));
            expect_rows(store.session()?.scan(&[], u64::MAX)?, rows)?;
            Ok(Some(measured.with(Figure::AnonymousMib, mib(peak.anonymous))))
        });
    }
    reporter.settings(settings);
    Ok(())
}

/// The `i`-th of the keys whose upper halves are `step` apart.
fn ascending_key(i: u64, step: u64) -> Key {
    (u128::from(step * i) << 64 | u128::from(i)).to_be_bytes()
}
