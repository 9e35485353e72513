//! Range deletes, their effect on reads and on disk space, and drops of keyspaces.
//!
//! Guards: deletes work on a copy of the loaded database, and a scan verifies what they leave.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use super::store::{NO_WAIT, drop_page_cache, loaded, touch_every_block};
use super::{Group, Size};
use crate::child::Reporter;
use crate::data::{Content, IndexGenerator, Key, KeyDistribution, VALUE_LEN, Values, sorted_keys};
use crate::figures::{Figure, mib};
use crate::measure::{Measurement, run, timed};
use crate::store::{Level, Outcome, Session, Store, System, expect_rows};

/// The small range deletes remove the first `DELETED` of every `STRIDE` keys.
const STRIDE: usize = 100;
const DELETED: usize = 10;
const SHORT_SCAN_ROWS: u64 = 100;
const SMALL_KEYSPACE_KEYS: u64 = 1000;

/// One read that starts at a key. Returns the number of operations.
type Read = fn(&mut dyn Session, &Key) -> Outcome<u64>;

const READS: [(&str, Read); 3] = [
    ("get_after_deletes", |session, key| session.get(key)?.map(|_| 1).ok_or_else(|| "a key is missing".to_owned())),
    ("seek_after_deletes", |session, key| session.scan(key, SHORT_SCAN_ROWS).map(|_| 1)),
    ("scan_after_deletes", |session, _| session.scan(&[], u64::MAX)),
];

pub fn measure(system: System, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    let (original, scratch) = (&dir.join("original"), &dir.join("scratch"));
    reporter.settings(loaded(system, Group::Ranges, size, original)?.settings());
    let keys = &sorted_keys(size.keys(Group::Ranges));
    reporter.measure("range_delete_500k", || {
        copy_database(original, scratch)?;
        delete_half(system, scratch, keys).map(Some)
    });
    if READS.iter().any(|(name, _)| reporter.wants(name)) {
        copy_database(original, scratch)?;
        let (intact, changed) = (system.open(original, NO_WAIT)?, system.open(scratch, NO_WAIT)?);
        touch_every_block(&*intact, keys.len() as u64, original)?;
        touch_every_block(&*changed, keys.len() as u64, scratch)?;
        let remaining = delete_small_ranges(&*changed, keys)?;
        for (name, read) in READS {
            reporter.measure(name, || {
                let before = reads(&*intact, &remaining, read, size)?;
                let after = reads(&*changed, &remaining, read, size)?;
                let slowdown = before.per_second / after.per_second;
                Ok(Some(after.with(Figure::Slowdown, slowdown)))
            });
        }
    }
    let mut values = Values::new(Content::Json, VALUE_LEN);
    for (name, keys) in [("keyspace_drop_1k", &sorted_keys(SMALL_KEYSPACE_KEYS)), ("keyspace_drop_1m", keys)] {
        reporter.measure(name, || {
            let _ = std::fs::remove_dir_all(scratch);
            let store = system.open(scratch, NO_WAIT)?;
            let mut keyspace = store.load_keyspace(keys, &mut values)?;
            warm_up_log(&*store)?;
            timed(1, 1, || keyspace.drop_keyspace()).map(Some)
        });
    }
    Ok(())
}

/// Times one durable delete of the middle half of the keys, and then compacts the database.
fn delete_half(system: System, dir: &Path, keys: &[Key]) -> Outcome<Measurement> {
    let (first, len, before) = (keys.len() / 4, keys.len() / 2, bytes_on_disk(dir)?);
    let store = system.open(dir, NO_WAIT)?;
    warm_up_log(&*store)?;
    let measured = timed(1, 1, || store.delete_range(&keys[first], &keys[first + len], Level::Durable))?;
    expect_rows(store.session()?.scan(&[], u64::MAX)?, (keys.len() - len) as u64)?;
    store.compact()?;
    drop(store);
    Ok(measured.with(Figure::DiskBeforeMib, mib(before)).with(Figure::DiskAfterMib, mib(bytes_on_disk(dir)?)))
}

/// Keeps the creation of log files out of a single timed write. Key 0 exists in a loaded database.
fn warm_up_log(store: &dyn Store) -> Outcome<()> {
    let mut session = store.session()?;
    (0..10).try_for_each(|_| session.put(&crate::data::key(0), &[b'0'; VALUE_LEN], Level::Durable))
}

/// Returns the keys that remain.
fn delete_small_ranges(store: &dyn Store, keys: &[Key]) -> Outcome<Vec<Key>> {
    let mut remaining = Vec::new();
    for chunk in keys.as_chunks::<STRIDE>().0 {
        store.delete_range(&chunk[0], &chunk[DELETED], Level::NoWait)?;
        remaining.extend_from_slice(&chunk[DELETED..]);
    }
    expect_rows(store.session()?.scan(&[], u64::MAX)?, remaining.len() as u64)?;
    Ok(remaining)
}

fn reads(store: &dyn Store, keys: &[Key], read: Read, size: Size) -> Outcome<Measurement> {
    run(1, size.times(), |thread| {
        let mut session = store.session()?;
        let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, keys.len() as u64, thread);
        Ok(move || read(&mut *session, &keys[numbers.draw() as usize]))
    })
}

/// Copies a closed database. The copy is synced, so that no writeback disturbs a measurement.
fn copy_database(from: &Path, to: &Path) -> Outcome<()> {
    let _ = std::fs::remove_dir_all(to);
    let copied = Command::new("cp").arg("-r").args([from, to]).output().map_err(|error| format!("cp: {error}"))?;
    if !copied.status.success() {
        return Err(String::from_utf8_lossy(&copied.stderr).trim().to_owned());
    }
    drop_page_cache(to)
}

/// The allocated size of all files under `dir`, logs included. The database may be open.
pub fn bytes_on_disk(dir: &Path) -> Outcome<u64> {
    let entries = std::fs::read_dir(dir).map_err(|error| error.to_string())?;
    let sizes = entries.map(|entry| {
        let entry = entry.map_err(|error| error.to_string())?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => bytes_on_disk(&entry.path()),
            Ok(metadata) => Ok(metadata.blocks() * 512),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(error.to_string()),
        }
    });
    sizes.sum()
}
