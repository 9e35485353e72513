//! Scans in difficult cases: right after a load, past many tombstones, and from disk.

use std::path::Path;

use super::store::drop_page_cache;
use super::{Group, Size};
use crate::child::Reporter;
use crate::data::{Content, Key, VALUE_LEN, Values, key, sorted_keys};
use crate::measure::{Measurement, timed};
use crate::memory_limit::MemoryLimit;
use crate::store::{Level, Outcome, Session, Store, StoreOptions, System, Tuning, expect_rows, load_by_batches};

const ROW: usize = 400;
const QUEUED: u64 = 1000;
const TURNS: u64 = 3000;

pub fn measure(system: System, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    let opening = StoreOptions { level: Level::NoWait, tuning: Tuning::Defaults };
    let empty = || {
        let _ = std::fs::remove_dir_all(dir);
        system.open(dir, opening)
    };
    reporter.settings(empty()?.settings());
    reporter.measure("scan_first", || first_scan(&*empty()?, size.keys(Group::Small)).map(Some));
    reporter.measure("queue_fresh", || queue(&mut *empty()?.session()?, 0));
    reporter.measure("queue_aged", || queue(&mut *empty()?.session()?, 10 * TURNS));
    let (rows, mut is_loaded) = (size.keys(Group::Scans), false);
    reporter.measure("scan_scarce", || {
        // Corering is compared with RocksDB, which also uses SSTables.
        if system == System::Lmdb {
            return Ok(None);
        }
        if !std::mem::replace(&mut is_loaded, true) {
            empty()?.load(&sorted_keys(rows), &mut Values::new(Content::Json, ROW - size_of::<Key>()))?;
        }
        drop_page_cache(dir)?;
        let (bytes, memory) = (rows * ROW as u64, 64 << 20);
        let _memory_limit = MemoryLimit::apply(memory + bytes * 45 / 100)?;
        let store = system.open(dir, opening)?;
        let mut session = store.session()?;
        timed(1, bytes, || scan_all(&mut *session, rows)).map(Some)
    });
    Ok(())
}

fn first_scan(store: &dyn Store, rows: u64) -> Outcome<Measurement> {
    let (mut session, unsorted) = (store.session()?, (0..rows).map(key).collect::<Vec<Key>>());
    load_by_batches(&mut *session, &unsorted, &mut Values::new(Content::Json, VALUE_LEN))?;
    timed(1, rows, || scan_all(&mut *session, rows))
}

fn scan_all(session: &mut dyn Session, rows: u64) -> Outcome<()> {
    expect_rows(session.scan(&[], u64::MAX)?, rows)
}

fn queue(session: &mut dyn Session, turns_before: u64) -> Outcome<Option<Measurement>> {
    let (mut values, mut last) = (Values::new(Content::Json, VALUE_LEN), QUEUED);
    (0..=last).try_for_each(|number| session.put(&number.to_be_bytes(), values.take(1), Level::NoWait))?;
    if session.take_first().transpose()?.is_none() {
        return Ok(None);
    }
    let mut turn = || {
        last += 1;
        session.take_first().transpose()?;
        session.put(&last.to_be_bytes(), values.take(1), Level::NoWait)
    };
    (0..turns_before).try_for_each(|_| turn())?;
    timed(TURNS, TURNS, turn).map(Some)
}
