//! Reads of data that is not in memory suspend only their own request, and report a failing disk.

use std::ops::Bound;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corering_engine::pending::pending;
use corering_engine::{
    ColdRange, Durability, Engine, Error, KeyRead, Keyspace, LoadQueue, OnMiss, Options, Probing, ScanRange,
    WriteOptions,
};
use corering_simulator::{Fault, FaultRule, Faults, Sim, Trigger};

use crate::support::for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u8 = 60;
const UNSYNCED: WriteOptions =
    WriteOptions { durability: Some(Durability::None), expiry: corering_engine::Expiry::NEVER, session: None };

/// Every third value is in a value table.
fn value(key: u8) -> Vec<u8> {
    vec![key; if key.is_multiple_of(3) { 20_000 } else { 3_000 }]
}

/// Runs `test` on a database that was just opened, with none of its tables in memory.
fn with_cold_tables(test: impl AsyncFn(&Sim, &Engine) + Sync + std::panic::RefUnwindSafe) {
    for_each_seed(0..8, |seed| {
        let sim = Sim::new(seed);
        let mut options =
            Options { shards: Some(1), compression: corering_engine::Compression::None, ..Options::default() };
        options.limits.index_bytes_at_open *= seed % 2;
        options.verify_reads = seed % 8 >= 4;
        let outcome = sim.block_on(async {
            let engine = Engine::open_on(sim.host(), options.clone()).await.unwrap();
            for run in 0..2 {
                for key in (run..KEYS).step_by(2) {
                    engine.client().put(KS, &[key], &value(key), UNSYNCED).await.unwrap();
                }
                engine.checkpoint_async().await.unwrap();
            }
            engine.close_async().await.unwrap();
            drop(engine);
            let engine = Engine::open_on(sim.host(), options).await.unwrap();
            sim.executor("timer").sleep(Duration::from_secs(1)).await;
            test(&sim, &engine).await;
            engine.close_async().await.unwrap();
        });
        outcome.map_err(|stop| stop.to_string())
    });
}

#[test]
fn a_cold_get_holds_up_no_other_request_and_misses_later_writes() {
    with_cold_tables(async |sim, engine| {
        let client = engine.client();
        let get = |key: u8| client.get_in_order(KS, vec![key], UNSYNCED).then(|found| Ok(found.map(|it| it.bytes)));
        assert_eq!(get(1).await.unwrap(), Some(value(1)));
        sim.hang_disk(Duration::from_millis(500));
        // Each needs two loads. The simulator delays only the blocking calls that follow the first.
        let (began_ns, cold) = (sim.now_ns(), [30, 57].map(|key| (key, get(key))));
        sim.executor("timer").sleep(Duration::from_millis(1)).await;
        client.put(KS, &[30], b"later", UNSYNCED).await.unwrap();
        assert_eq!(get(30).await.unwrap().unwrap(), b"later");
        assert_eq!(get(1).await.unwrap(), Some(value(1)));
        assert!(sim.now_ns() - began_ns < 10_000_000 && cold.iter().all(|(_, get)| !get.is_ready()));
        for (key, get) in cold {
            assert_eq!(get.await.unwrap(), Some(value(key)));
        }
    });
}

#[test]
fn a_failing_disk_fails_a_cold_read_and_nothing_else() {
    with_cold_tables(async |sim, engine| {
        let client = engine.client();
        sim.add_fault(FaultRule::new("*.table", Fault::ReadError, Trigger::From(0)));
        for key in [30, 31] {
            assert!(matches!(client.get_in_order(KS, vec![key], UNSYNCED).await, Err(Error::Io { op: "read", .. })));
        }
        assert!(client.table_damage().is_some(), "a replica must be rebuilt while this lasts");
        sim.set_faults(Faults::default());
        for key in [30, 31] {
            assert_eq!(client.get(KS, &[key]).unwrap().unwrap().bytes, value(key));
        }
        assert!(client.table_damage().is_none());
    });
}

#[test]
fn reads_that_must_not_wait_succeed_once_their_keys_are_loaded() {
    with_cold_tables(async |sim, engine| {
        let (client, names) = (engine.client(), Vec::from_iter(0..=KEYS));
        let keys: Vec<&[u8]> = names.chunks(1).collect();
        let reads = client.reads(OnMiss::Fail);
        assert!(ColdRange::of(&reads.look(&[7], |look| _ = look.kind(KS, &[7])).unwrap_err()).is_some());
        assert!(ColdRange::of(&reads.multi_get(KS, &keys).unwrap_err()).is_some());
        assert!(client.load_keys(&*sim.executor("loader"), KS, &keys).await.unwrap());
        let found = reads.multi_get(KS, &keys).unwrap().into_iter().map(|found| found.map(|found| found.bytes));
        assert!(found.eq((0..KEYS).map(value).map(Some).chain([None])));
    });
}

#[test]
fn every_kind_of_read_loads_the_indexes_that_it_needs() {
    let rows = || (0..KEYS).map(value);
    with_cold_tables(async |_, engine| {
        let client = engine.client();
        let scan = client.scan_async(&client.view().unwrap(), ScanRange { reverse: true, ..ScanRange::all(KS) }).await;
        assert!(scan.unwrap().map(|entry| entry.unwrap().value.bytes).eq(rows().rev()));
    });
    with_cold_tables(async |_, engine| {
        let names = Vec::from_iter(0..KEYS);
        let found = engine.client().multi_get(KS, &Vec::from_iter(names.chunks(1))).unwrap();
        assert!(found.into_iter().map(|found| found.unwrap().bytes).eq(rows()));
    });
    with_cold_tables(async |_, engine| {
        assert!(engine.client().delete(KS, &[0], UNSYNCED).await.unwrap());
        engine.compact_async().await.unwrap();
        assert!(
            (1..KEYS).map(|key| engine.client().get_pinned(KS, &[key]).unwrap().unwrap().to_vec()).eq(rows().skip(1))
        );
    });
}

#[test]
fn queued_operations_wait_for_their_keys_in_order_and_hold_up_no_other_caller() {
    with_cold_tables(async |sim, engine| {
        let (client, queue, started) = (engine.client(), Arc::<LoadQueue>::default(), Arc::new(Mutex::new(Vec::new())));
        let submit = |key: u8, reads: bool| {
            let (name, started) = ([key], Arc::clone(&started));
            let read = reads.then(|| KeyRead::with_value(KS, &name));
            assert!(!queue.admits(&client, &Probing::default(), read));
            queue.push(&client, 1, read, move |client| {
                let is_ready = !reads || client.reads(OnMiss::Fail).get(KS, &[key]).is_ok();
                started.lock().unwrap().push((key, is_ready));
                None
            });
        };
        sim.hang_disk(Duration::from_millis(500));
        [(30, true), (200, false), (59, true), (30, true)].into_iter().for_each(|(key, reads)| submit(key, reads));
        sim.executor("timer").sleep(Duration::from_millis(100)).await;
        assert!(client.put(KS, &[30, 0], b"other", UNSYNCED).is_ready() && started.lock().unwrap().is_empty());
        let (other, is_started) = pending(None);
        queue.push(&client, 2, None, |_| {
            other.complete(Ok(()));
            None
        });
        assert!(is_started.is_ready() && queue.started(Some(2)).is_ready());
        queue.started(Some(1)).await.unwrap();
        assert_eq!(std::mem::take(&mut *started.lock().unwrap()), [30, 200, 59, 30].map(|key| (key, true)));
        assert!(queue.admits(&client, &Probing::default(), Some(KeyRead::with_value(KS, &[30]))));

        sim.add_fault(FaultRule::new("*.table", Fault::ReadError, Trigger::From(0)));
        submit(9, true);
        queue.started(None).await.unwrap();
        sim.set_faults(Faults::default());
        assert_eq!(*started.lock().unwrap(), [(9, false)], "an operation starts although its load has failed");
    });
}

#[test]
fn a_cursor_names_each_block_before_it_needs_it() {
    for is_backward in [false, true] {
        with_cold_tables(async |sim, engine| {
            let (client, executor, range) = (engine.client(), sim.executor("reader"), ScanRange::all(KS));
            client.in_order().await.unwrap();
            client.load_range_start(&*executor, &range).await.unwrap();
            let mut cursor = client.cursor(&client.view().unwrap(), range).unwrap();
            ColdRange::load_missing(&*executor, || cursor.cold_ranges_of_rewind(Bound::Unbounded, is_backward))
                .await
                .unwrap();
            cursor.rewind(Bound::Unbounded, is_backward).unwrap();
            let (mut rows, mut loads) = (Vec::new(), 0);
            loop {
                let missing =
                    || Some(cursor.cold_ranges_of_step(is_backward).unwrap()).inspect(|it| loads += it.len()).unwrap();
                ColdRange::load_missing(&*executor, missing).await.unwrap();
                let Some((_, row)) = if is_backward { cursor.prev() } else { cursor.next() }.unwrap() else { break };
                rows.insert(if is_backward { 0 } else { rows.len() }, row.bytes.to_vec());
            }
            assert!(rows.into_iter().eq((0..KEYS).map(value)));
            // Twenty large values, and the blocks of forty small ones, of which the seeks have loaded four.
            assert!(loads >= 20 + 40 / 4 - 4, "{loads} loads");
        });
    }
}
