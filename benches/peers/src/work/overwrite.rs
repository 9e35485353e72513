//! More data than memory, under compaction: a load, an overwrite, gets and a reopening.
//!
//! Guards: the phases follow each other without a pause or a warm-up, so each meets the compactions
//! that the one before left behind. The memory limit covers all of them, page cache included.

use std::path::Path;

use super::ranges::bytes_on_disk;
use super::store::{NO_WAIT, get_from};
use super::{Group, Size};
use crate::child::Reporter;
use crate::data::{Content, IndexGenerator, Key, KeyDistribution, Values, key};
use crate::figures::Figure;
use crate::measure::{Measurement, timed};
use crate::memory_limit::MemoryLimit;
use crate::store::{Level, Outcome, Store, System};

const PHASES: [&str; 4] = ["overwrite_load", "overwrite_put", "overwrite_get_4", "overwrite_reopen"];
const VALUE_LEN: usize = 400;
const MEMORY_BYTES: u64 = 1_500_000_000;
const BATCH: usize = 100;
const READERS: u64 = 4;

pub fn measure(system: System, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    let (keys, mut values) = (size.keys(Group::Overwrite), Values::new(Content::Random, VALUE_LEN));
    reporter.settings(system.open(dir, NO_WAIT)?.settings());
    reporter.measure_phases(PHASES, || {
        let _ = std::fs::remove_dir_all(dir);
        // The smoke test runs without the permission to create a cgroup.
        let _limit = (size != Size::Tiny).then(|| MemoryLimit::apply(MEMORY_BYTES)).transpose()?;
        let store = system.open(dir, NO_WAIT)?;
        let loaded = with_write_figures(load(&*store, keys, &mut values)?, dir)?;
        let overwritten = with_write_figures(overwrite_quarter(&*store, keys, &mut values)?, dir)?;
        let gets = get_from(&*store, READERS, keys, KeyDistribution::Uniform, size.times_beside_compaction())?;
        let p99_ns = gets.latencies.value_at_quantile(0.99) as f64;
        drop(store);
        let closed_gb = bytes_on_disk(dir)? as f64 / 1e9;
        let reopened = reopen(system, dir)?.with(Figure::DiskGb, closed_gb);
        // Otherwise the kernel's writeback would run into the next system's turn.
        std::fs::remove_dir_all(dir).map_err(|error| error.to_string())?;
        Ok(Some([loaded, overwritten, gets.with(Figure::TailNs, p99_ns), reopened]))
    });
    Ok(())
}

fn load(store: &dyn Store, keys: u64, values: &mut Values) -> Outcome<Measurement> {
    let (mut session, mut first) = (store.session()?, 0);
    timed(keys / BATCH as u64, keys, || {
        let batch: [Key; BATCH] = std::array::from_fn(|i| key(first + i as u64));
        first += BATCH as u64;
        session.batch(&batch, values.take(BATCH), Level::NoWait)
    })
}

/// Overwrites a random one of every four keys, so that no key is written twice.
fn overwrite_quarter(store: &dyn Store, keys: u64, values: &mut Values) -> Outcome<Measurement> {
    let (mut session, mut end) = (store.session()?, 0);
    let mut offsets = IndexGenerator::new(KeyDistribution::Uniform, 4, 0);
    timed(keys / 4, keys / 4, || {
        end += 4;
        session.put(&key(end - 1 - offsets.draw()), values.take(1), Level::NoWait)
    })
}

fn with_write_figures(writes: Measurement, dir: &Path) -> Outcome<Measurement> {
    let longest_ns = writes.latencies.max() as f64;
    Ok(writes.with(Figure::LongestNs, longest_ns).with(Figure::DiskGb, bytes_on_disk(dir)? as f64 / 1e9))
}

/// Times the open and the first get, but not the close.
fn reopen(system: System, dir: &Path) -> Outcome<Measurement> {
    let mut store = None;
    let measured = timed(1, 1, || {
        let found = store.insert(system.open(dir, NO_WAIT)?).session()?.get(&key(0))?;
        found.map(drop).ok_or_else(|| "a key is missing after reopening".to_owned())
    })?;
    let took_ns = measured.latencies.max() as f64;
    Ok(measured.with(Figure::DurationNs, took_ns))
}
