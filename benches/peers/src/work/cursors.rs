//! Seeks with a reused cursor, range counts and size estimates, on a loaded database.
//!
//! Guards: every seek and count must return the expected number of rows.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::store::{loaded, touch_every_block};
use super::{Group, Size};
use crate::child::Reporter;
use crate::data::{IndexGenerator, Key, KeyDistribution, ROW_LEN, sorted_keys};
use crate::figures::Figure;
use crate::measure::{Measurement, run};
use crate::store::{Direction, Outcome, Store, System, expect_rows};

const STEPS: u64 = 100;
/// Workloads, and the number of keys divided by the length of their ranges.
const ESTIMATES: [(&str, usize); 3] = [("estimate_2k", 500), ("estimate_20k", 50), ("estimate_500k", 2)];

pub fn measure(system: System, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    let (store, rows) = (&*loaded(system, Group::Cursors, size, dir)?, size.keys(Group::Cursors));
    reporter.settings(store.settings());
    touch_every_block(store, rows, dir)?;
    let keys = &sorted_keys(rows);
    for (name, direction) in [("seek_forward", Direction::Forward), ("seek_backward", Direction::Backward)] {
        reporter.measure(name, || {
            run(1, size.times(), |thread| {
                let mut cursor = store.cursor()?;
                // Stay clear of both ends, so that every seek is followed by all its steps.
                let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, rows - 2 * STEPS, thread);
                Ok(move || {
                    let from = &keys[(STEPS + numbers.draw()) as usize];
                    expect_rows(cursor.seek_and_step(from, direction, STEPS)?, STEPS + 1).map(|()| 1)
                })
            })
            .map(Some)
        });
    }
    reporter.measure("count_500k", || {
        run(1, size.times(), |_| {
            let (mut cursor, half) = (store.cursor()?, rows / 2);
            Ok(move || expect_rows(cursor.count_from(&keys[(rows - half) as usize])?, half).map(|()| half))
        })
        .map(Some)
    });
    // LMDB has no estimates.
    if system != System::Lmdb {
        for (name, divisor) in ESTIMATES {
            reporter.measure(name, || estimates(system, store, keys, keys.len() / divisor, size).map(Some));
        }
    }
    Ok(())
}

/// Estimates random ranges of `len` keys, and reports the largest error.
fn estimates(system: System, store: &dyn Store, keys: &[Key], len: usize, size: Size) -> Outcome<Measurement> {
    // RocksDB estimates compressed bytes. Its own estimate of all keys gives the conversion.
    let scale = match system {
        System::RocksDb => (keys.len() * ROW_LEN) as f64 / store.estimate_bytes(&[0; 16], &[0xff; 16])? as f64,
        _ => 1.0,
    };
    let (actual, worst_bytes) = ((len * ROW_LEN) as u64, &AtomicU64::new(0));
    let measured = run(1, size.times(), |thread| {
        let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, (keys.len() - len) as u64, thread);
        Ok(move || {
            let first = numbers.draw() as usize;
            let estimate = store.estimate_bytes(&keys[first], &keys[first + len])? as f64 * scale;
            worst_bytes.fetch_max(actual.abs_diff(estimate as u64), Ordering::Relaxed);
            Ok(1)
        })
    })?;
    Ok(measured.with(Figure::ErrorPercent, 100.0 * worst_bytes.load(Ordering::Relaxed) as f64 / actual as f64))
}
