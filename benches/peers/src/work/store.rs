//! Put, get, scan and YCSB workloads for the embedded stores.

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{Group, Size};
use crate::child::Reporter;
use crate::data::{Content, IndexGenerator, Key, KeyDistribution, VALUE_LEN, Values, key, sorted_keys};
use crate::measure::{Measurement, PhaseDurations, run, run_async, run_scaling};
use crate::memory_limit::MemoryLimit;
use crate::store::{Level, Outcome, Session, Store, StoreOptions, System, Tuning};

/// The number of keys that the put workloads overwrite.
const PUT_KEYS: u64 = 1_000_000;
const BATCH: u64 = 100;
const MULTI_GET_KEYS: usize = 16;
const YCSB_VALUE_LEN: usize = 1000;
const YCSB_THREADS: u64 = 4;
pub const NO_WAIT: StoreOptions = StoreOptions { level: Level::NoWait, tuning: Tuning::Defaults };

/// Measures one group of one system, with its database under `dir`.
pub fn measure(system: System, group: Group, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    match group {
        Group::Durable => {
            let store = system.open(dir, StoreOptions { level: Level::Durable, ..NO_WAIT })?;
            reporter.settings(store.settings());
            puts(&*store, Level::Durable, size, reporter)
        }
        Group::NoWait => {
            let store = system.open(dir, NO_WAIT)?;
            reporter.settings(store.settings());
            puts(&*store, Level::NoWait, size, reporter)
        }
        Group::Small | Group::Random | Group::Large => gets(system, group, size, dir, reporter),
        Group::Cold => cold(system, size, dir, reporter),
        Group::Overwrite => super::overwrite::measure(system, size, dir, reporter),
        Group::Scans => super::scans::measure(system, size, dir, reporter),
        Group::Ycsb => ycsb(system, size, dir, reporter),
        Group::Cursors => super::cursors::measure(system, size, dir, reporter),
        Group::BulkLoad => super::bulk_load::measure(system, size, dir, reporter),
        Group::Ranges => super::ranges::measure(system, size, dir, reporter),
        Group::Recovery | Group::Transactions | Group::Counter | Group::Python | Group::PythonPool | Group::Server => {
            Err("this group does not apply to embedded stores".to_owned())
        }
    }
}

/// Opens a loaded database. Reuses the one from an earlier run if possible, and otherwise loads a
/// new one.
pub fn loaded(system: System, group: Group, size: Size, dir: &Path) -> Outcome<Box<dyn Store>> {
    let mark = dir.join("loaded");
    let keep = system.reopens() && group != Group::Ycsb;
    if keep && mark.exists() {
        return system.open(dir, NO_WAIT);
    }
    let _ = std::fs::remove_dir_all(dir);
    let store = system.open(dir, NO_WAIT)?;
    store.load(&sorted_keys(size.keys(group)), &mut values_of(group))?;
    if !keep {
        return Ok(store);
    }
    drop(store);
    std::fs::write(&mark, "").map_err(|error| error.to_string())?;
    system.open(dir, NO_WAIT)
}

fn values_of(group: Group) -> Values {
    match group {
        Group::Random => Values::new(Content::Random, VALUE_LEN),
        Group::Ycsb => Values::new(Content::Json, YCSB_VALUE_LEN),
        _ => Values::new(Content::Json, VALUE_LEN),
    }
}

fn puts(store: &dyn Store, level: Level, size: Size, reporter: &mut Reporter) -> Outcome<()> {
    let values = Values::new(Content::Json, VALUE_LEN);
    let threads: &[(&str, u64)] = match level {
        Level::Durable => &[("put_durable_1", 1), ("put_durable_8", 8), ("put_durable_64", 64)],
        Level::NoWait => &[("put_nowait_1", 1)],
    };
    for (name, threads) in threads {
        reporter.measure(name, || {
            run(*threads, size.times(), |thread| {
                let mut session = store.session()?;
                let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, PUT_KEYS, thread);
                let mut values = values.for_thread(thread);
                Ok(move || session.put(&key(numbers.draw()), values.take(1), level).map(|()| 1))
            })
            .map(Some)
        });
    }
    if level == Level::Durable {
        reporter.measure("put_durable_async64", || {
            let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, PUT_KEYS, 0);
            run_async(store, 64, size.times(), &mut values.for_thread(0), || key(numbers.draw())).transpose()
        });
    }
    let name = match level {
        Level::Durable => "batch100_durable",
        Level::NoWait => "batch100_nowait",
    };
    reporter.measure(name, || {
        run(1, size.times(), |thread| {
            let mut session = store.session()?;
            let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, PUT_KEYS, thread);
            let mut keys: Vec<Key> = Vec::new();
            let mut values = values.for_thread(thread);
            Ok(move || {
                keys.clear();
                keys.extend((0..BATCH).map(|_| key(numbers.draw())));
                session.batch(&keys, values.take(keys.len()), level).map(|()| BATCH)
            })
        })
        .map(Some)
    });
    Ok(())
}

fn gets(system: System, group: Group, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    let label = match group {
        Group::Small => "1m",
        Group::Random => "1m_random",
        _ => "10m",
    };
    let keys = size.keys(group);
    let store = &*loaded(system, group, size, dir)?;
    reporter.settings(store.settings());
    touch_every_block(store, keys, dir)?;
    for (distribution, distribution_name) in [(KeyDistribution::Uniform, "uniform"), (KeyDistribution::Zipf, "zipf")] {
        for threads in [1, 4] {
            reporter.measure(&format!("get_{label}_{distribution_name}_{threads}"), || {
                warm_page_cache(dir);
                get_from(store, threads, keys, distribution, size.times()).map(Some)
            });
            // Both are extra rows for single-threaded uniform gets only.
            if system == System::CoreringTuned || group == Group::Random {
                return Ok(());
            }
            if (group, distribution, threads) == (Group::Small, KeyDistribution::Uniform, 1) {
                reporter.measure("get_1m_uniform_2", || {
                    run_scaling(2, |threads| get_from(store, threads, keys, distribution, size.times())).map(Some)
                });
            }
        }
    }
    reporter.measure(&format!("multi_get16_{label}"), || {
        warm_page_cache(dir);
        run(1, size.times(), |thread| {
            let mut session = store.session()?;
            let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, keys, thread);
            Ok(move || {
                let wanted: [Key; MULTI_GET_KEYS] = std::array::from_fn(|_| key(numbers.draw()));
                match session.multi_get(&wanted)? {
                    MULTI_GET_KEYS => Ok(MULTI_GET_KEYS as u64),
                    found => Err(format!("{found} of {MULTI_GET_KEYS} keys found")),
                }
            })
        })
        .map(Some)
    });
    reporter.measure(&format!("scan_{label}"), || {
        warm_page_cache(dir);
        run(1, size.times(), |_| {
            let mut session = store.session()?;
            Ok(move || match session.scan(&[], u64::MAX)? {
                rows if rows == keys => Ok(rows),
                rows => Err(format!("the scan returned {rows} of {keys} rows")),
            })
        })
        .map(Some)
    });
    Ok(())
}

/// Fills block caches and page tables, which a timed warm-up is too short for: reads every 4th key
/// in key order. A block of 4 KiB holds about 30.
pub fn touch_every_block(store: &dyn Store, keys: u64, dir: &Path) -> Outcome<()> {
    warm_page_cache(dir);
    let mut session = store.session()?;
    sorted_keys(keys).iter().step_by(4).try_for_each(|key| session.get(key).map(drop))
}

/// Reads all files under `dir` into the page cache, for hot gets. A machine that shares its memory
/// may evict them at any time.
fn warm_page_cache(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            warm_page_cache(&path);
        } else if let (Ok(metadata), Ok(file)) = (entry.metadata(), std::fs::File::open(&path)) {
            // Skip a trailing hole. Errors are ignored: a file that was removed meanwhile is no
            // longer needed.
            let _ = std::io::copy(&mut file.take(metadata.blocks() * 512), &mut std::io::sink());
        }
    }
}

pub fn get_from(
    store: &dyn Store,
    threads: u64,
    keys: u64,
    distribution: KeyDistribution,
    times: PhaseDurations,
) -> Outcome<Measurement> {
    run(threads, times, |thread| {
        let mut session = store.session()?;
        let mut numbers = IndexGenerator::new(distribution, keys, thread);
        Ok(move || match session.get(&key(numbers.draw()))? {
            Some(_) => Ok(1),
            None => Err("a loaded key is missing".to_owned()),
        })
    })
}

/// The memory limit, page cache included, is the size of the keys and values divided by this.
const MEMORY_LIMIT_DIVISOR: u64 = 4;
/// The minimum that the systems need to run. Only the tiny size falls below it.
const MEMORY_LIMIT_BYTES_MIN: u64 = 128 << 20;
/// Under a memory limit, the warm-up is this many times longer.
const MEMORY_LIMIT_WARM_FACTOR: u32 = 10;

fn cold(system: System, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    drop(loaded(system, Group::Cold, size, dir)?);
    let opening = StoreOptions { tuning: Tuning::MemoryLimit, ..NO_WAIT };
    let keys = size.keys(Group::Cold);
    let scarce =
        Some((keys * (size_of::<Key>() + VALUE_LEN) as u64 / MEMORY_LIMIT_DIVISOR).max(MEMORY_LIMIT_BYTES_MIN));
    for (name, threads, memory) in
        [("get_cold_1", 1, None), ("get_cold_4", 4, None), ("get_scarce_1", 1, scarce), ("get_scarce_4", 4, scarce)]
    {
        reporter.measure(name, || {
            drop_page_cache(dir)?;
            let limit = memory.map(MemoryLimit::apply).transpose()?;
            let store = system.open(dir, opening)?;
            let mut times = size.times();
            if limit.is_some() {
                // Warm up until memory is full and compactions have finished.
                times.warm *= MEMORY_LIMIT_WARM_FACTOR;
            }
            get_from(&*store, threads, keys, KeyDistribution::Uniform, times).map(Some)
        });
    }
    reporter.settings(system.open(dir, opening)?.settings());
    Ok(())
}

/// Evicts the files under `dir` from the page cache.
pub fn drop_page_cache(dir: &Path) -> Outcome<()> {
    for entry in std::fs::read_dir(dir).map_err(|error| error.to_string())? {
        let path = entry.map_err(|error| error.to_string())?.path();
        if path.is_dir() {
            drop_page_cache(&path)?;
        } else {
            super::limits::drop_pages(&path)?;
        }
    }
    Ok(())
}

fn ycsb(system: System, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    // As in YCSB's own sequence, the database is loaded again before E.
    let (before, after) = Mix::ALL.split_at(4);
    for mixes in [before, after] {
        if mixes.iter().any(|mix| reporter.wants(&format!("ycsb_{}", mix.name))) {
            let store = loaded(system, Group::Ycsb, size, dir)?;
            reporter.settings(store.settings());
            run_mixes(&*store, mixes, size, reporter);
        }
    }
    Ok(())
}

fn run_mixes(store: &dyn Store, mixes: &[Mix], size: Size, reporter: &mut Reporter) {
    let rows = size.keys(Group::Ycsb);
    let (next, values) = (AtomicU64::new(rows), values_of(Group::Ycsb));
    for &mix in mixes {
        reporter.measure(&format!("ycsb_{}", mix.name), || {
            run(YCSB_THREADS, size.times(), |thread| {
                Ok(Client {
                    session: store.session()?,
                    numbers: IndexGenerator::new(KeyDistribution::Zipf, rows, thread),
                    values: values.for_thread(thread),
                    mix,
                    next: &next,
                })
            })
            .map(Some)
        });
    }
}

/// The percentage of each operation (Cooper et al., Benchmarking Cloud Serving Systems with YCSB,
/// 2010, table 2). The rest are reads.
#[derive(Clone, Copy)]
struct Mix {
    name: &'static str,
    update: u64,
    insert: u64,
    scan: u64,
    read_modify_write: u64,
    /// Reads favour the most recently inserted keys.
    latest: bool,
}

impl Mix {
    const READ: Mix = Mix { name: "c", update: 0, insert: 0, scan: 0, read_modify_write: 0, latest: false };
    const ALL: [Mix; 6] = [
        Mix { name: "a", update: 50, ..Mix::READ },
        Mix { name: "b", update: 5, ..Mix::READ },
        Mix::READ,
        Mix { name: "d", insert: 5, latest: true, ..Mix::READ },
        Mix { name: "e", insert: 5, scan: 95, ..Mix::READ },
        Mix { name: "f", read_modify_write: 50, ..Mix::READ },
    ];
}

struct Client<'a> {
    session: Box<dyn Session + 'a>,
    numbers: IndexGenerator,
    values: Values,
    mix: Mix,
    /// The number of the next row to be inserted.
    next: &'a AtomicU64,
}

impl Client<'_> {
    fn key(&mut self) -> Key {
        let drawn = self.numbers.draw();
        if !self.mix.latest {
            return key(drawn);
        }
        // Pick among the newest few thousand keys, favouring newer ones. Skip the very last, whose
        // inserts may be in flight.
        let magnitude = 1 + self.numbers.below(12);
        let back = self.numbers.below(1 << magnitude);
        key(self.next.load(Ordering::Relaxed).saturating_sub(1 + YCSB_THREADS + back))
    }
}

impl crate::measure::Worker for Client<'_> {
    fn step(&mut self) -> Outcome<u64> {
        let mut dice = self.numbers.below(100);
        let mut is = |part| {
            let hit = dice < part;
            dice = dice.wrapping_sub(part);
            hit
        };
        if is(self.mix.update) {
            let key = self.key();
            self.session.put(&key, self.values.take(1), Level::NoWait)?;
        } else if is(self.mix.insert) {
            let key = key(self.next.fetch_add(1, Ordering::Relaxed));
            self.session.put(&key, self.values.take(1), Level::NoWait)?;
        } else if is(self.mix.scan) {
            let (key, rows) = (self.key(), 1 + self.numbers.below(100));
            self.session.scan(&key, rows)?;
        } else if is(self.mix.read_modify_write) {
            let key = self.key();
            self.session.get(&key)?;
            self.session.put(&key, self.values.take(1), Level::NoWait)?;
        } else {
            let key = self.key();
            self.session.get(&key)?;
        }
        Ok(1)
    }
}
