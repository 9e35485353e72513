//! Damages each block in turn. Gets, scans and compactions must yield each key's newest value or an
//! error, never a stale value. Keys outside the block are unaffected.

use std::path::Path;
use std::sync::Arc;

use corering_base::error::Error;
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
use corering_base::now::{Now, SetBacks};
use corering_format::block::Op;

use crate::compaction::{CompactionLimits, Retention, pick_compaction};
use crate::file::file_name;
use crate::gap::Gap;
use crate::merge::Direction;
use crate::merged_scan::MergedScan;
use crate::range::Range;
use crate::read_state::ReadState;
use crate::source::Source;
use crate::table_set::{Run, TableSet};
use crate::testing::{DB, SHARD, TableFixture, keep_all};
use crate::{KeyOrder, Lookup, MemWriter, NewVersion};

const KS: Keyspace = Keyspace(1);
const KEYS: u64 = 300;
const AT_FIRST: Now = Now { unix_ms: 0, set_backs: SetBacks::NONE };
const ALL: Retention<'_> = Retention { snapshots: &[], bottommost: true, now: AT_FIRST, filter: None };

fn name(key: u64) -> Vec<u8> {
    format!("key:{key:04}").into_bytes()
}

/// A key's entry in run `age` (0 is the oldest): none, a tombstone, or a value.
fn entry_in_run(age: u64, key: u64) -> Option<Option<Vec<u8>>> {
    let has_entry = [true, key.is_multiple_of(2), key.is_multiple_of(5)][age as usize];
    let deletes = age > 0 && key.is_multiple_of(3);
    has_entry.then(|| (!deletes).then(|| format!("{age}:{key}").into_bytes().repeat(40)))
}

fn write(bench: &mut TableFixture, age: u64, entry_of: impl Fn(u64) -> Option<Option<Vec<u8>>>) -> Run {
    let mut memory = MemWriter::new(KeyOrder::Maintained, 7);
    for key in 0..KEYS {
        let Some(value) = entry_of(key) else { continue };
        let op = match &value {
            Some(value) => Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value },
            None => Op::Delete,
        };
        let ts = CommitTs(1 + age * KEYS + key);
        memory.insert(KS, &name(key), NewVersion { ts, op });
    }
    bench.write(&[Source::Memtable(memory.seal())], &keep_all(&[])).unwrap()
}

fn write_run(bench: &mut TableFixture, age: u64) -> Run {
    write(bench, age, |key| entry_in_run(age, key))
}

fn damaged(bench: &TableFixture, run: &Run, block: usize) -> (Run, Gap) {
    let table = &run.tables()[0];
    let gap = Gap::from_block(table, block).unwrap().unwrap();
    let path = file_name(table.meta().id);
    let mut bytes = bench.fs.contents(Path::new(&path));
    bytes[table.block_handle(block).unwrap().at as usize + 300] ^= 4;
    bench.fs.put(Path::new(&path), bytes);
    (reopened(bench, run), gap)
}

fn reopened(bench: &TableFixture, run: &Run) -> Run {
    Run::open(&bench.fs, Path::new(""), DB, SHARD, &run.metas()).unwrap()
}

fn state(runs: Vec<Run>) -> ReadState {
    let active = MemWriter::new(KeyOrder::Maintained, 7).seal();
    ReadState {
        active,
        sealed: Vec::new(),
        tables: Arc::new(TableSet::new(runs)),
        range_tombstones: Default::default(),
    }
}

fn compact(bench: &mut TableFixture, runs: &[Run], retention: &Retention<'_>) -> Vec<Run> {
    let sources: Vec<Source> = runs.iter().cloned().map(Source::Run).collect();
    let merged = bench.write_with_gaps(&sources, retention).unwrap();
    merged.iter().map(|run| reopened(bench, run)).collect()
}

/// The key's newest entry; `None` if it may be lost in a gap. Each gap comes with the age of its
/// run.
fn expected(key: u64, gaps: &[(u64, Gap)]) -> Option<Option<Vec<u8>>> {
    for age in (0..3).rev() {
        if gaps.iter().any(|(damaged, gap)| *damaged == age && gap.covers(KS, &name(key))) {
            return None;
        }
        if let Some(entry) = entry_in_run(age, key) {
            return Some(entry);
        }
    }
    Some(None)
}

fn found(state: &ReadState, key: u64) -> Option<Option<Vec<u8>>> {
    match state.get(KS, &name(key), CommitTs::MAX) {
        Ok(Lookup::Found(value)) => Some(Some(value.bytes.to_vec())),
        Ok(Lookup::Deleted { .. } | Lookup::Missing) => Some(None),
        Err(Error::Corrupt { .. }) => None,
        Err(error) => panic!("{error}"),
    }
}

fn check_reads(state: &ReadState, gaps: &[(u64, Gap)], when: &str) {
    for key in 0..KEYS {
        let found = found(state, key);
        assert!(found == expected(key, gaps), "key {key}, {gaps:?}, {when}: {found:?}");
    }
    for direction in [Direction::Forward, Direction::Reverse] {
        let mut scan = MergedScan::single(state, Range::all(KS, direction), CommitTs::MAX).unwrap();
        let mut found = Vec::new();
        while let Some((key, value)) = scan.next().unwrap() {
            found.push((key.to_vec(), value.bytes.to_vec()));
        }
        let mut rows: Vec<_> = (0..KEYS).filter_map(|key| Some((name(key), expected(key, gaps)??))).collect();
        if direction == Direction::Reverse {
            rows.reverse();
        }
        assert!(found == rows, "{direction:?}, {gaps:?}, {when}: {} of {}", found.len(), rows.len());
        check_strict_scans(state, gaps, direction, when);
    }
}

/// A scan passes no lost key, and fails only within the bounds of a gap.
fn check_strict_scans(state: &ReadState, gaps: &[(u64, Gap)], direction: Direction, when: &str) {
    let mut keys = Vec::from_iter(0..KEYS);
    if direction == Direction::Reverse {
        keys.reverse();
    }
    let is_near_gap = |key: u64| {
        let (before, after) = (name(key.saturating_sub(1)), name(key + 1));
        gaps.iter().any(|(_, gap)| gap.lower <= (KS, after.clone()) && (KS, before.clone()) <= gap.upper)
    };
    let mut scan = MergedScan::single(state, Range::all(KS, direction), CommitTs::MAX).unwrap();
    scan.set_skips_gaps(false);
    let mut left = &keys[..];
    while !left.is_empty() {
        let found = scan.next().map(|row| row.map(|(key, _)| key.to_vec()));
        // The keys up to the next one that has a value or is lost.
        let next = left.iter().position(|key| expected(*key, gaps) != Some(None));
        let passed = &left[..next.map_or(left.len(), |next| next + 1)];
        left = &left[passed.len()..];
        match found {
            Ok(found) => {
                let last = next.map(|next| passed[next]);
                assert!(last.is_none_or(|key| expected(key, gaps).is_some()), "{last:?} is lost, {gaps:?}, {when}");
                assert_eq!(found, last.map(name), "{direction:?}, {gaps:?}, {when}");
            }
            Err(error) => {
                assert!(passed.iter().any(|key| is_near_gap(*key)), "{error} at {passed:?}, {gaps:?}, {when}");
                scan.restart(direction, std::ops::Bound::Excluded(&name(passed[passed.len() - 1]))).unwrap();
            }
        }
    }
}

/// Checks reads before compaction, after partial and full compactions, and after a second full one.
fn check_across_compactions(bench: &mut TableFixture, runs: &[Run], gaps: &[(u64, Gap)]) {
    check_reads(&state(runs.to_vec()), gaps, "before");
    let some = Retention { bottommost: false, ..ALL };
    let newest = compact(bench, &runs[..2], &some);
    let upper: Vec<Run> = newest.into_iter().chain([runs[2].clone()]).collect();
    check_reads(&state(upper.clone()), gaps, "newest runs compacted");
    check_reads(&state(compact(bench, &upper, &ALL)), gaps, "and then all");
    let once = compact(bench, runs, &ALL);
    check_reads(&state(once.clone()), gaps, "fully compacted");
    let twice = compact(bench, &once, &ALL);
    check_reads(&state(twice.clone()), gaps, "fully compacted twice");
    assert_eq!(twice.len(), once.len());
    assert!(
        pick_compaction(&TableSet::new(twice), CompactionLimits::SCANNED).is_none(),
        "picked a compaction that would change nothing"
    );
}

#[test]
fn a_damaged_block_loses_only_its_keys_and_exposes_no_stale_value() {
    for age in 0..3 {
        let blocks = write_run(&mut TableFixture::new(1 << 20), age).tables()[0].block_count();
        assert!(blocks > 1);
        for block in 0..blocks {
            let mut bench = TableFixture::new(1 << 20);
            let mut runs: Vec<Run> = (0..3).map(|age| write_run(&mut bench, age)).collect();
            let (run, gap) = damaged(&bench, &runs[age as usize], block);
            runs[age as usize] = run;
            runs.reverse();
            let is_lost = |key: &u64| gap.covers(KS, &name(*key)) && entry_in_run(age, *key).is_none();
            assert!((0..KEYS).filter(is_lost).count() <= 8, "the bloom filter excludes most absent keys");
            check_across_compactions(&mut bench, &runs, &[(age, gap)]);
        }
    }
}

#[test]
fn damaged_blocks_of_different_tables_overlap() {
    let mut bench = TableFixture::new(1 << 20);
    let mut runs: Vec<Run> = (0..3).map(|age| write_run(&mut bench, age)).collect();
    let mut gaps = Vec::new();
    for age in [0, 1, 2] {
        for block in [0, 2] {
            let (run, gap) = damaged(&bench, &runs[age as usize], block);
            runs[age as usize] = run;
            gaps.push((age, gap));
        }
    }
    runs.reverse();
    check_across_compactions(&mut bench, &runs, &gaps);
}

#[test]
fn damage_to_a_small_table_with_a_wide_range_loses_few_keys() {
    let mut bench = TableFixture::new(1 << 20);
    let old = write_run(&mut bench, 0);
    let ends = [0, KEYS - 1];
    let new = write(&mut bench, 1, |key| ends.contains(&key).then(|| Some(vec![7; 400])));
    let (new, _) = damaged(&bench, &new, 0);
    let mut runs = vec![new, old];
    for _ in 0..3 {
        let state = state(runs.clone());
        for key in 0..KEYS {
            let expected = if ends.contains(&key) { None } else { entry_in_run(0, key) };
            assert!(found(&state, key) == expected, "key {key}");
        }
        runs = compact(&mut bench, &runs, &ALL);
    }
    // Rewrite one key and delete the other.
    let again = write(&mut bench, 2, |key| ends.contains(&key).then(|| (key == 0).then(|| vec![8; 9])));
    runs.insert(0, again);
    for _ in 0..2 {
        let state = state(runs.clone());
        assert_eq!((found(&state, 0), found(&state, KEYS - 1)), (Some(Some(vec![8; 9])), Some(None)));
        runs = compact(&mut bench, &runs, &ALL);
    }
}
