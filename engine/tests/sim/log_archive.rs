//! Point-in-time recovery from the log archive, in the simulation. A restore to a given second has
//! the writes acknowledged before it and none made later, even across process crashes, machine
//! crashes and resharding.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::backup::restore_on;
use corering_engine::runtime::{Host, OpenMode};
use corering_engine::{
    Durability, Engine, Error, Keyspace, Options, RestoreOptions, WatchKeys, WatchOptions, WriteOptions,
};
use corering_simulator::{CrashKind, Fault, FaultRule, Faults, Sim, Trigger};

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u64 = 5;

/// A written number, with the wall times before and after its write.
type Written = (u64, u64, u64);

fn options(shards: u16) -> Options {
    let keep_log = Some("kept".into());
    Options { shards: Some(shards), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, keep_log, ..Options::default() }
}

async fn write(host: &Arc<dyn Host>, engine: &Engine, sim: &Sim, numbers: std::ops::Range<u64>) -> Vec<Written> {
    let (clock, executor) = (host.clock(), sim.executor("writer"));
    let mut written = Vec::new();
    for number in numbers {
        let before = clock.wall_ms();
        let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        let key = format!("key:{}", number % KEYS);
        engine.client().put(KS, key.as_bytes(), &number.to_le_bytes(), options).await.unwrap();
        written.push((number, before, clock.wall_ms()));
        executor.sleep(Duration::from_millis(170)).await;
    }
    written
}

/// The highest number in a database restored to `until_ms`.
async fn newest_at(sim: &Sim, until_ms: Option<u64>, restore_id: u64) -> u64 {
    try_newest_at(sim, until_ms, restore_id).await.unwrap()
}

/// Like `newest_at`, but returns the error of a failed restore.
async fn try_newest_at(sim: &Sim, until_ms: Option<u64>, restore_id: u64) -> Result<u64, Error> {
    let host = sim.host();
    let (backup, archive) = (host.fs_at(Path::new("image")).unwrap(), host.fs_at(Path::new("kept")).unwrap());
    let dir = format!("restored-{restore_id}");
    host.fs_at(Path::new(&dir)).unwrap();
    let restored = sim.host_at(&dir);
    let restore_options = RestoreOptions { until_ms };
    restore_on(&sim.executor("restore"), &backup, Some(&archive), &restored, &restore_options).await?;
    let engine = Engine::open_on(restored, Options { shards: Some(1), ..Options::default() }).await.unwrap();
    let mut newest = 0;
    for key in 0..KEYS {
        let value = engine.client().get(KS, format!("key:{key}").as_bytes()).unwrap();
        newest = newest.max(value.map_or(0, |value| u64::from_le_bytes(value.bytes[..8].try_into().unwrap())));
    }
    engine.close_async().await.unwrap();
    Ok(newest)
}

fn run(seed: u64) {
    let sim = Sim::new(seed);
    let (mut written, mut crash_times) = (Vec::new(), Vec::new());
    let mut next = 1;
    // The epochs end by close, process crash, machine crash and close. The shard count changes at
    // the second open.
    for (epoch, end) in [None, Some(CrashKind::Process), Some(CrashKind::Machine), None].into_iter().enumerate() {
        let host = sim.host();
        let count = if epoch == 0 { 2 } else { 3 };
        let outcome = sim.block_on(async {
            let engine = Engine::open_on(Arc::clone(&host), options(count)).await.unwrap();
            if epoch == 0 {
                written.extend(write(&host, &engine, &sim, next..next + 3).await);
                engine.backup_async("image").await.unwrap();
                next += 3;
            }
            written.extend(write(&host, &engine, &sim, next..next + 20).await);
            next += 20;
            match end {
                None => engine.close_async().await.unwrap(),
                // The last handle must not be dropped while its shards run.
                Some(_) => std::mem::forget(engine),
            }
        });
        outcome.unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
        if let Some(kind) = end {
            crash_times.push(host.clock().wall_ms());
            sim.crash(kind);
        }
    }
    let result = sim.block_on(async {
        let newest = newest_at(&sim, None, 0).await;
        assert_eq!(newest, next - 1, "seed {seed}: every write acknowledged before the last close is restored");
        let seconds = written[4].2 / 1000 + 1..=written.last().unwrap().2 / 1000;
        for (restore_id, second) in seconds.step_by(2).enumerate() {
            let until_ms = second * 1000;
            let newest = newest_at(&sim, Some(until_ms), restore_id as u64 + 1).await;
            // The last seal precedes a second's start by at most this margin, if the shards keep
            // up. The second in which they crash gets no seal before it ends.
            let was_killed = crash_times.iter().any(|at| (until_ms - 1000..until_ms).contains(at));
            let sealed_ms = until_ms - if was_killed { 1050 } else { 50 };
            let least = written.iter().filter(|(_, _, after)| *after < sealed_ms).map(|(number, ..)| *number).max();
            let most = written.iter().filter(|(_, before, _)| *before <= until_ms).map(|(number, ..)| *number).max();
            assert!(
                (least..=most).contains(&Some(newest)),
                "seed {seed}: at {until_ms} the last number was {newest}, expected {least:?} to {most:?}"
            );
        }
    });
    result.unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
    sim.power_off();
}

#[test]
fn a_restore_reaches_any_second() {
    (0..4).for_each(run);
}

#[test]
fn a_new_archive_catches_up_after_its_disk_has_failed_until_a_restart() {
    let faults = [Fault::NoSpace, Fault::WriteError, Fault::SyncError, Fault::SyncDirError, Fault::NameError];
    for (fault, from) in faults.into_iter().flat_map(|fault| (0..6).map(move |from| (fault, from))) {
        let sim = Sim::new(from);
        let result = sim.block_on(async {
            let host = sim.host();
            let engine = Engine::open_on(Arc::clone(&host), options(1)).await.unwrap();
            engine.backup_async("image").await.unwrap();
            // The archive's first file then has a seal, but no commit.
            sim.executor("pause").sleep(Duration::from_millis(1100)).await;
            sim.add_fault(FaultRule::new("*kept*", fault, Trigger::From(from)));
            write(&host, &engine, &sim, 1..25).await;
            engine.close_async().await.unwrap();
            drop(engine);
            sim.set_faults(Faults::default());
            Engine::open_on(host, options(1)).await.unwrap().close_async().await.unwrap();
            try_newest_at(&sim, None, 0).await.map_err(|error| error.to_string())
        });
        assert_eq!(result.unwrap(), Ok(24), "{fault:?} from operation {from}");
        sim.power_off();
    }
}

#[test]
fn a_restore_passes_runs_whose_clock_was_ahead() {
    let sim = Sim::new(0);
    let result = sim.block_on(async {
        let (host, mut written) = (sim.host(), Vec::new());
        for (first, jump_ms) in (1..).step_by(30).zip([0, 3_600_000, 0, -3_600_000]) {
            sim.jump_wall_ms(jump_ms);
            let engine = Engine::open_on(Arc::clone(&host), options(2)).await.unwrap();
            if first == 1 {
                engine.backup_async("image").await.unwrap();
            }
            written.push(write(&host, &engine, &sim, first..first + 30).await);
            engine.close_async().await.unwrap();
        }
        for (run, written) in (0..).zip(written) {
            let (number, until_ms, _) = written[20];
            let newest = newest_at(&sim, Some(until_ms), run).await;
            assert!((number - 12..=number).contains(&newest), "run {run}: {newest}, not {number}");
        }
    });
    result.unwrap();
    sim.power_off();
}

#[test]
fn a_restore_ignores_a_later_step_back_of_the_clock() {
    let sim = Sim::new(0);
    let result = sim.block_on(async {
        let host = sim.host();
        let engine = Engine::open_on(Arc::clone(&host), options(2)).await.unwrap();
        engine.backup_async("image").await.unwrap();
        let (number, until_ms, _) = write(&host, &engine, &sim, 1..41).await[20];
        sim.jump_wall_ms(-3_600_000);
        write(&host, &engine, &sim, 41..61).await;
        engine.close_async().await.unwrap();
        assert!((number - 12..=number).contains(&newest_at(&sim, Some(until_ms), 0).await));
    });
    result.unwrap();
    sim.power_off();
}

#[test]
fn a_restore_to_a_time_when_the_server_was_down_ignores_a_later_run_with_a_slow_clock() {
    let sim = Sim::new(0);
    let result = sim.block_on(async {
        let (host, mut ends_ms) = (sim.host(), Vec::new());
        for (first, jump_ms) in (1..).step_by(10).zip([0, 60_000, -3_600_000, 3_600_000]) {
            sim.jump_wall_ms(jump_ms);
            let engine = Engine::open_on(Arc::clone(&host), options(2)).await.unwrap();
            if first == 1 {
                engine.backup_async("image").await.unwrap();
            }
            write(&host, &engine, &sim, first..first + 10).await;
            engine.close_async().await.unwrap();
            ends_ms.push(host.clock().wall_ms());
        }
        assert_eq!(newest_at(&sim, Some(ends_ms[0] + 30_000), 0).await, 10);
    });
    result.unwrap();
    sim.power_off();
}

#[test]
fn corruption_of_any_archive_byte_is_reported_or_harmless() {
    let sim = Sim::new(1);
    let result = sim.block_on(async {
        let host = sim.host();
        let engine = Engine::open_on(Arc::clone(&host), options(2)).await.unwrap();
        engine.backup_async("image").await.unwrap();
        write(&host, &engine, &sim, 1..9).await;
        engine.close_async().await.unwrap();
        let archive = host.fs_at(Path::new("kept")).unwrap();
        let names = archive.list(Path::new("")).unwrap();
        let name = names.iter().find(|name| name.ends_with(".kept")).unwrap();
        let file = archive.open(Path::new(name), OpenMode::ReadWrite).unwrap();
        let flip = |at| {
            let mut byte = [0];
            file.read_all_blocking(at, &mut byte).unwrap();
            file.write_blocking(at, &[byte[0] ^ 1]).unwrap();
        };
        let (len, mut harmless) = (file.size().unwrap(), 0);
        for at in 0..len {
            flip(at);
            match try_newest_at(&sim, None, at).await {
                Ok(newest) => {
                    assert_eq!(newest, 8, "byte {at} of {len}");
                    harmless += 1;
                }
                Err(Error::Corrupt { path, offset, .. }) => assert!(path.ends_with(name) && offset <= at, "byte {at}"),
                Err(error) => panic!("byte {at}: {error}"),
            }
            flip(at);
        }
        assert!((1..len / 2).contains(&harmless), "only the seals after the last commit are dispensable");
    });
    result.unwrap_or_else(|stop| panic!("{stop}"));
    sim.power_off();
}

#[test]
fn a_restore_reaches_idle_times_and_rejects_times_outside_the_archive() {
    let sim = Sim::new(2);
    let result = sim.block_on(async {
        let host = sim.host();
        // Sleeps ten seconds and returns their midpoint.
        let pause = async || {
            sim.executor("pause").sleep(Duration::from_secs(10)).await;
            host.clock().wall_ms() - 5000
        };
        let open = async |options| Engine::open_on(Arc::clone(&host), options).await.unwrap();
        let engine = open(options(2)).await;
        engine.backup_async("image").await.unwrap();
        write(&host, &engine, &sim, 1..3).await;
        let idle = pause().await;
        assert_eq!(newest_at(&sim, Some(host.clock().wall_ms() - 100), 0).await, 2, "while it is open");
        write(&host, &engine, &sim, 3..5).await;
        engine.close_async().await.unwrap();
        drop(engine);
        let closed = pause().await;
        assert!(matches!(try_newest_at(&sim, Some(closed), 1).await, Err(Error::InvalidArgument { .. })));
        open(options(2)).await.close_async().await.unwrap();

        // These commits are archived late, so their times are unknown.
        let engine = open(Options { keep_log: None, ..options(2) }).await;
        write(&host, &engine, &sim, 5..7).await;
        let unarchived = pause().await;
        engine.close_async().await.unwrap();
        drop(engine);
        let engine = open(options(2)).await;
        assert_eq!(engine.report().archive_gap, None);
        engine.close_async().await.unwrap();
        drop(engine);

        assert_eq!(newest_at(&sim, Some(idle), 2).await, 2);
        assert_eq!(newest_at(&sim, Some(closed), 3).await, 4);
        let error = try_newest_at(&sim, Some(unarchived), 4).await.unwrap_err();
        assert!(error.to_string().contains("was interrupted"), "{error}");
        assert_eq!(newest_at(&sim, None, 5).await, 6);
    });
    result.unwrap_or_else(|stop| panic!("{stop}"));
    sim.power_off();
}

#[test]
fn two_closes_at_once_both_return() {
    for seed in 0..8 {
        let sim = Sim::new(seed);
        let result = sim.block_on(async {
            let engine = Engine::open_on(sim.host(), options(2)).await.unwrap();
            write(&sim.host(), &engine, &sim, 1..3).await;
            let (first, second) = futures_lite::future::zip(engine.close_async(), engine.close_async()).await;
            first.and(second).unwrap();
        });
        result.unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
        sim.power_off();
    }
}

/// A compaction, like a pause or a close, moves the log from a large segment to a small one, with an empty batch.
#[test]
fn the_archive_and_watches_read_across_a_log_that_was_shrunk() {
    let sim = Sim::new(0);
    let host = sim.host();
    let run = async {
        let large = Options { segment_bytes: 4 << 20, memtable_bytes: 1 << 20, ..options(1) };
        let engine = Engine::open_on(Arc::clone(&host), large).await.unwrap();
        let (client, start) = (engine.client(), engine.backup_async("image").await.unwrap().at);
        for _ in 0..30 {
            client.put(Keyspace(1), b"large", &vec![7; 100_000], WriteOptions::default()).await.unwrap();
        }
        engine.close_async().await.unwrap();
        let engine = Engine::open_on(Arc::clone(&host), options(1)).await.unwrap();
        let files = || host.fs().list(Path::new("shard-0000/wal")).unwrap();
        let before = files();
        engine.compact_async().await.unwrap();
        assert_ne!(files(), before, "the log has changed its segments");
        write(&host, &engine, &sim, 1..20).await;
        let from = WatchOptions { from: Some(start), ..WatchOptions::default() };
        let watch = engine.client().watch(KS, WatchKeys::Prefix(b"key:".to_vec()), from).unwrap();
        let first = watch.next().await.unwrap();
        assert_eq!(&*first.changes[0].key, b"key:1");
        engine.close_async().await.unwrap();
        assert_eq!(newest_at(&sim, None, 0).await, 19);
    };
    sim.block_on(run).unwrap();
}
