//! Benchmarks recovery: opening a database whose write-ahead log must be replayed, as after a kill.
//!
//! A close would flush the memtables and leave no log, so the directory is copied while the engine
//! is open and idle. That copy is what a kill would leave. Each open gets its own copy, and only
//! the open is timed.

use std::fs;
use std::time::{Duration, Instant};

use corering_benches::data::{self, Database};
use corering_benches::{place, trial};
use corering_engine::Engine;
use corering_proof::files;
use criterion::{Criterion, SamplingMode, Throughput};
use tempfile::TempDir;

/// Records of about 160 bytes each: 64 MB of log.
const RECORDS: u64 = 400_000;

pub fn benches(c: &mut Criterion) {
    let records = if trial() { 4_000 } else { RECORDS };
    let mut group = c.benchmark_group("recovery");
    group.sample_size(10).sampling_mode(SamplingMode::Flat).warm_up_time(Duration::from_millis(1));
    let image = killed(records);
    let bytes = open_copy(&image, records).1;
    group.throughput(Throughput::Bytes(bytes));
    group.bench_function("replay", |b| {
        b.iter_custom(|times| (0..times).map(|_| open_copy(&image, records).0).sum());
    });
    group.finish();
}

fn killed(records: u64) -> TempDir {
    let database = Database::loaded("log", records);
    let image = place::new_dir("image");
    files::copy_as_killed(database.dir.path(), image.path());
    image
}

/// Returns the time that the open took, and the number of log bytes replayed.
fn open_copy(image: &TempDir, records: u64) -> (Duration, u64) {
    let dir = place::new_dir("replay");
    files::copy(image.path(), dir.path());
    // Sync now, so that writeback of the copy does not overlap the timed open.
    for name in files::names(dir.path()) {
        fs::File::open(dir.path().join(name)).and_then(|file| file.sync_all()).expect("a sync");
    }
    let began = Instant::now();
    let engine = Engine::open(dir.path(), data::options()).unwrap_or_else(|e| panic!("cannot open the copy: {e}"));
    let took = began.elapsed();
    assert_eq!(engine.report().records_replayed(), records);
    let bytes = engine.report().bytes_replayed();
    drop(engine);
    (took, bytes)
}
