//! Benchmarks recovery: opening a database whose write-ahead log must be replayed, as after a kill.
//!
//! A close would flush the memtables and leave no log, so the directory is copied while the engine
//! is open and idle. That copy is what a kill would leave. Each open gets its own copy, and only
//! the open is timed.

use std::fs;
use std::time::{Duration, Instant};

use corering_benches::data::{self, Database};
use corering_benches::{is_smoke_test, temp_dir};
use corering_engine::Engine;
use corering_proof::files;
use criterion::{Criterion, SamplingMode, Throughput};
use tempfile::TempDir;

/// Records of about 160 bytes each: 64 MB of log.
const RECORDS: u64 = 400_000;

pub fn benches(c: &mut Criterion) {
    let records = if is_smoke_test() { 4_000 } else { RECORDS };
    let mut group = c.benchmark_group("recovery");
    group.sample_size(10).sampling_mode(SamplingMode::Flat).warm_up_time(Duration::from_millis(1));
    let template = killed_copy(records);
    let bytes = open_copy(&template, records).1;
    group.throughput(Throughput::Bytes(bytes));
    group.bench_function("replay", |b| {
        b.iter_custom(|times| (0..times).map(|_| open_copy(&template, records).0).sum());
    });
    group.finish();
}

fn killed_copy(records: u64) -> TempDir {
    let database = Database::loaded("log", records);
    let template = temp_dir::new_dir("image");
    files::copy_as_killed(database.dir.path(), template.path());
    template
}

/// Returns the time that the open took, and the number of log bytes replayed.
fn open_copy(template: &TempDir, records: u64) -> (Duration, u64) {
    let dir = temp_dir::new_dir("replay");
    files::copy(template.path(), dir.path());
    // Sync now, so that writeback of the copy does not overlap the timed open.
    for name in files::names(dir.path()) {
        fs::File::open(dir.path().join(name)).and_then(|file| file.sync_all()).expect("a sync");
    }
    let started = Instant::now();
    let engine = Engine::open(dir.path(), data::options()).unwrap_or_else(|e| panic!("cannot open the copy: {e}"));
    let took = started.elapsed();
    assert_eq!(engine.report().records_replayed(), records);
    let bytes = engine.report().bytes_replayed();
    drop(engine);
    (took, bytes)
}
