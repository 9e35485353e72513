use std::cell::RefCell;
use std::sync::Arc;

use corering_base::ids::{Expiry, Kind};
use corering_base::now::Now;
use corering_runtime::UNSYNCED_MAX;

use super::*;
use crate::compaction_picker::pick_sizes;
use crate::memtable::{KeyOrder, MemWriter};
use crate::node::NewVersion;
use crate::table_set::TableSet;
use crate::testing::{TableFixture, keep_all};

/// A key, a commit, and a value with its expiry, or `None` for a tombstone.
type Write<'a> = (&'a [u8], u64, Option<(&'a [u8], u64)>);

fn memtable(writes: &[Write<'_>]) -> Source {
    let mut writer = MemWriter::new(KeyOrder::Deferred, 1);
    for (key, ts, written) in writes {
        let op = match written {
            Some((value, expiry)) => Op::Put { kind: Kind::BYTES, expiry: Expiry(*expiry), value },
            None => Op::Delete,
        };
        writer.insert(Keyspace(0), key, NewVersion { ts: CommitTs(*ts), op });
    }
    Source::Memtable(writer.seal())
}

/// Every version in a run, newest first for each key.
fn versions(run: &Run) -> Vec<(Vec<u8>, u64)> {
    let mut cursor = Source::Run(run.clone()).cursor().unwrap();
    cursor.seek(Keyspace(0), b"").unwrap();
    let mut found = Vec::new();
    while let Some(entry) = cursor.entry() {
        found.push((entry.key.to_vec(), entry.ts.0));
        if !cursor.next_version().unwrap() {
            cursor.next_key().unwrap();
        }
    }
    found
}

fn kept(snapshots: &[u64], bottom: bool, writes: &[Write<'_>]) -> Vec<u64> {
    let snapshots: Vec<CommitTs> = snapshots.iter().copied().map(CommitTs).collect();
    let retention = Retention { snapshots: &snapshots, bottommost: bottom, now: Now::at_ms(100), filter: None };
    let run = TableFixture::new(TABLE_BYTES).write(&[memtable(writes)], &retention).unwrap();
    versions(&run).into_iter().map(|(_, ts)| ts).collect()
}

#[test]
fn a_flush_reports_progress_in_small_steps_until_complete() {
    for order in [KeyOrder::Deferred, KeyOrder::Maintained] {
        let mut writer = MemWriter::new(order, 1);
        for key in 0..100_000u64 {
            let op = Op::Put { kind: Kind::BYTES, expiry: Expiry(0), value: b"value" };
            writer.insert(Keyspace(0), &key.reverse_bits().to_be_bytes(), NewVersion { ts: CommitTs(key + 1), op });
        }
        let memtables = [writer.seal()];
        let reports = RefCell::new(vec![0]);
        let callback = |parts| {
            reports.borrow_mut().push(parts);
            Duration::ZERO
        };
        let progress = Progress::for_flush(&memtables, &callback);
        let sources = [Source::Memtable(Arc::clone(&memtables[0]))];
        let run =
            TableFixture::new(TABLE_BYTES).write_with_progress(&sources, &keep_all(&[]), Some(&progress)).unwrap();
        let written = *reports.borrow().last().unwrap();
        assert!(written.abs_diff(Progress::COMPLETE * 2 / 3) <= 2, "{order:?}: {written}");
        for at in (0..run.bytes()).step_by(100_000) {
            progress.add_read_back(100_000.min(run.bytes() - at), run.bytes());
            assert_eq!(progress.report(), Duration::ZERO);
        }
        let reports = reports.into_inner();
        assert!(
            reports.windows(2).all(|two| two[0] <= two[1] && two[1] - two[0] <= Progress::COMPLETE / 16),
            "{order:?}: {reports:?}"
        );
        assert!(*reports.last().unwrap() >= Progress::COMPLETE - 2, "{order:?}: {reports:?}");
    }
}

#[test]
fn only_visible_versions_are_kept() {
    let value = Some((&b"v"[..], 0));
    let five = [(&b"k"[..], 10, value), (b"k", 20, value), (b"k", 30, None), (b"k", 40, value), (b"k", 50, value)];
    assert_eq!(kept(&[], false, &five), [50]);
    assert_eq!(kept(&[9], false, &five), [50]);
    assert_eq!(kept(&[10], false, &five), [50, 10]);
    assert_eq!(kept(&[19, 30, 49, 70], false, &five), [50, 40, 30, 10]);
    assert_eq!(kept(&[20, 21, 22], false, &five), [50, 20]);
}

#[test]
fn tombstones_and_expired_values_are_dropped_only_in_the_bottommost_run() {
    let value = Some((&b"v"[..], 0));
    let deleted = [(&b"k"[..], 10, value), (b"k", 20, None)];
    assert_eq!(kept(&[], false, &deleted), [20]);
    assert_eq!(kept(&[], true, &deleted), Vec::<u64>::new());
    assert_eq!(kept(&[15], true, &deleted), [20, 10]);
    let expired = [(&b"k"[..], 10, Some((&b"v"[..], 100)))];
    assert_eq!(kept(&[], false, &expired), [10]);
    assert_eq!(kept(&[], true, &expired), Vec::<u64>::new());
    let later = [(&b"k"[..], 10, Some((&b"v"[..], 101)))];
    assert_eq!(kept(&[], true, &later), [10]);
    // A snapshot that saw only tombstones still finds no value.
    let deletes = [(&b"k"[..], 10, None), (b"k", 20, None), (b"k", 30, value)];
    assert_eq!(kept(&[10, 20], true, &deletes), [30]);
}

#[test]
fn a_commit_in_two_sources_is_kept_once_and_the_newer_source_wins() {
    // This happens after a crash between a flush and the trimming of the log.
    let newer = memtable(&[(b"k", 10, Some((b"newer", 0)))]);
    let older = memtable(&[(b"k", 10, Some((b"older", 0))), (b"l", 10, None)]);
    let run = TableFixture::new(TABLE_BYTES).write(&[newer, older], &keep_all(&[])).unwrap();
    assert_eq!(versions(&run), [(b"k".to_vec(), 10), (b"l".to_vec(), 10)]);
    let table = &run.tables()[0];
    let hash = crate::file::Table::hash(Keyspace(0), b"k");
    let found = table.get(Keyspace(0), b"k", hash, CommitTs::MAX).unwrap();
    assert!(matches!(found, crate::Lookup::Found(value) if value.bytes == b"newer"));
}

#[test]
fn filtered_keys_are_dropped() {
    let value = Some((&b"v"[..], 0));
    let source = memtable(&[(b"a", 1, value), (b"b", 2, value), (b"c", 3, value)]);
    let keep = |_: Keyspace, key: &[u8]| key != b"b";
    let retention = Retention { filter: Some(&keep), ..keep_all(&[]) };
    let run = TableFixture::new(TABLE_BYTES).write(&[source], &retention).unwrap();
    assert_eq!(versions(&run), [(b"a".to_vec(), 1), (b"c".to_vec(), 3)]);
    let none = |_: Keyspace, _: &[u8]| false;
    let mut bench = TableFixture::new(TABLE_BYTES);
    let run =
        bench.write(&[memtable(&[(b"a", 1, value)])], &Retention { filter: Some(&none), ..keep_all(&[]) }).unwrap();
    assert!(run.tables().is_empty() && bench.fs.names().is_empty());
}

fn many(count: u32) -> Source {
    let keys: Vec<[u8; 4]> = (0..count).map(u32::to_be_bytes).collect();
    let writes: Vec<_> = keys.iter().map(|key| (&key[..], 1, Some((&[7_u8; 1000][..], 0)))).collect();
    memtable(&writes)
}

#[test]
fn a_run_is_split_into_tables_and_the_writer_yields() {
    let mut bench = TableFixture::new(1 << 20);
    let run = bench.write(&[many(10_000)], &keep_all(&[])).unwrap();
    assert!((8..14).contains(&run.tables().len()), "{} tables", run.tables().len());
    assert!(run.bytes() < 11 << 20);
    assert_eq!(versions(&run).len(), 10_000);
    let yields = bench.executor.yields.get();
    assert!(yields > 150, "{yields} yields");
    // A large value is written in pieces, with yields between them.
    let value = vec![1; 20 << 20];
    let (_, before) = bench.fs.writes_and_syncs();
    bench.executor.yields.set(0);
    bench.write(&[memtable(&[(b"k", 1, Some((&value, 0)))])], &keep_all(&[])).unwrap();
    assert!(bench.executor.yields.get() >= 20);
    // Each sync covers a bounded amount of data, so that concurrent syncs are not delayed for long.
    let (_, syncs) = bench.fs.writes_and_syncs();
    assert!(syncs - before >= (20 << 20) / UNSYNCED_MAX, "{} syncs of 20 MiB", syncs - before);
}

#[test]
fn nothing_is_left_behind_by_a_failed_run() {
    let mut bench = TableFixture::new(1 << 20);
    bench.write(&[many(4_000)], &keep_all(&[])).unwrap();
    let (writes, syncs) = bench.fs.writes_and_syncs();
    assert!(writes > 4 && syncs >= 3);
    for failing in 1..=writes {
        for short in [false, true] {
            let mut bench = TableFixture::new(1 << 20);
            if short {
                bench.fs.shorten_write(failing)
            } else {
                bench.fs.fail_write(failing)
            }
            let error = bench.write(&[many(4_000)], &keep_all(&[])).err().unwrap();
            assert_eq!(error.is_no_space(), !short, "{error}");
            assert!(bench.fs.names().is_empty(), "write {failing}: {:?}", bench.fs.names());
        }
    }
    for failing in 1..=syncs {
        let mut bench = TableFixture::new(1 << 20);
        bench.fs.fail_sync(failing);
        assert!(bench.write(&[many(4_000)], &keep_all(&[])).is_err());
        assert!(bench.fs.names().is_empty());
        assert_eq!(bench.fs.writes_and_syncs().1, failing, "a failed sync is not retried");
    }
}

#[test]
fn compaction_bounds_run_count_and_write_amplification() {
    let cases = [50_u64, 500, 2000]
        .map(|flushes| [(flushes, CompactionLimits::default()), (flushes, CompactionLimits::SCANNED)]);
    for (flushes, limits) in cases.into_iter().flatten() {
        let mut sizes: Vec<u64> = Vec::new();
        let mut written = 0;
        for i in 0..flushes {
            // Vary the sizes.
            let bytes = 40_000_000 + i * 7919 % 30_000_000;
            sizes.insert(0, bytes);
            written += bytes;
            while let Some(span) = pick_sizes(&sizes, limits) {
                let bytes: u64 = sizes[span.clone()].iter().sum();
                written += bytes;
                sizes.splice(span, [bytes]);
            }
            assert!(sizes.len() <= limits.runs_max);
            let newer = |i: usize| sizes[..i].iter().sum::<u64>();
            assert!((1..sizes.len()).all(|i| sizes[i] >= newer(i) * limits.ratio_min), "{limits:?}: {sizes:?}");
        }
        let amplification = written as f64 / sizes.iter().sum::<u64>() as f64;
        eprintln!("{flushes} flushes, {limits:?}: write amplification {amplification:.1}");
        assert!(amplification < 12.0, "{flushes} flushes: {amplification}");
    }
}

#[test]
fn few_runs_are_not_compacted_and_output_replaces_its_inputs() {
    let mut bench = TableFixture::new(TABLE_BYTES);
    let value = Some((&b"v"[..], 0));
    let run = |bench: &mut TableFixture, ts| bench.write(&[memtable(&[(b"k", ts, value)])], &keep_all(&[])).unwrap();
    let limits = CompactionLimits { runs_max: 2, ..CompactionLimits::default() };
    let mut set = TableSet::default();
    assert!(pick_compaction(&set, CompactionLimits::FULL).is_none());
    for ts in 1..=2 {
        set = set.with_newest(run(&mut bench, ts));
        assert!(pick_compaction(&set, limits).is_none());
    }
    set = set.with_newest(run(&mut bench, 3));
    let all = pick_compaction(&set, CompactionLimits::FULL).unwrap();
    assert_eq!((all.runs.len(), all.bottommost), (3, true));
    let job = pick_compaction(&set, limits).unwrap();
    let merged = bench.write(&job.sources(), &keep_all(&[])).unwrap();
    // A flush finished during the compaction.
    let set = Arc::new(set.with_newest(run(&mut bench, 4)));
    let after = set.with_compacted(&job.runs, [merged]);
    assert_eq!(after.runs().len(), 4 - job.runs.len() + 1);
    assert_eq!(versions(&after.runs()[0]), [(b"k".to_vec(), 4)]);
    assert_eq!(after.max_ts(), CommitTs(4));
}
