//! What readers find while a commit that depends on an expiring value is in flight.

use std::rc::Rc;
use std::time::Duration;

use corering_engine::{Client, Engine, Error, Expiry, Keys, Keyspace, Kind, Options, Pending, ScanRange, WriteOptions};
use corering_simulator::Sim;

const KS: Keyspace = Keyspace::DEFAULT;
const KEY: &[u8] = b"lease";
const MS: Duration = Duration::from_millis(1);

/// Whether the key exists, on which all ways to read must agree.
fn exists(client: &Client, key: &[u8]) -> bool {
    let view = client.view().unwrap();
    let found = [
        client.get(KS, key).unwrap().is_some(),
        client.get_pinned(KS, key).unwrap().is_some(),
        client.multi_get(KS, &[KEY, key]).unwrap()[1].is_some(),
        client.expiry_of(KS, key).unwrap().is_some(),
        client.get_at(&view, KS, key).unwrap().is_some(),
        client.get_pinned_at(&view, KS, key).unwrap().is_some(),
        client.look_at(&view, key, |look| look.kind(KS, key).unwrap().is_some()).unwrap(),
        client.scan(&view, ScanRange::all(KS)).unwrap().any(|entry| entry.unwrap().key == key),
    ];
    assert!(found.iter().all(|it| *it == found[0]), "{found:?}");
    found[0]
}

fn in_other_shard(client: &Client, prefix: u8) -> [u8; 2] {
    (0..).map(|n| [prefix, n]).find(|key| client.shard_of(key) != client.shard_of(KEY)).unwrap()
}

/// Runs `test` when `KEY` and a key of the other shard have 100 ms to live.
fn near_expiry(test: impl AsyncFnOnce(&Sim, &Engine) + 'static) {
    let sim = Rc::new(Sim::new(1));
    let inner = Rc::clone(&sim);
    let result = sim.block_on(async move {
        let options =
            Options { shards: Some(2), segment_bytes: 1 << 20, memtable_bytes: 1 << 20, ..Options::default() };
        let engine = Engine::open_on(inner.host(), options).await.unwrap();
        let client = engine.client();
        client.in_order().await.unwrap();
        let expiry_ms = client.clock().wall_ms() + 5_000;
        for key in [KEY, &in_other_shard(&client, b'a')] {
            let options = WriteOptions { expiry: Expiry::at_ms(expiry_ms), ..WriteOptions::default() };
            client.put(KS, key, b"v", options).await.unwrap();
        }
        inner.executor("timer").sleep(Duration::from_millis(expiry_ms - 100 - client.clock().wall_ms())).await;
        test(&inner, &engine).await;
        engine.close_async().await.unwrap();
    });
    result.unwrap();
}

fn renew(client: &Client) -> Pending<()> {
    client.expire(KS, KEY, WriteOptions::default()).then(|_| Ok(()))
}

fn write_elsewhere(client: &Client, scans: bool) -> Pending<()> {
    let other = in_other_shard(client, b'b');
    client.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| {
        if scans {
            tx.scan_stored(ScanRange::prefix(KS, KEY), |_, _| true)?
        } else {
            assert!(tx.has(KS, KEY)?)
        }
        tx.put(KS, &other, b"", Kind::BYTES, Expiry::NEVER)
    })
}

#[test]
fn a_key_lives_until_the_commit_that_read_it_is_visible() {
    let commits: [fn(&Client) -> Pending<()>; 3] =
        [renew, |it| write_elsewhere(it, false), |it| write_elsewhere(it, true)];
    for (commit, survives) in commits.into_iter().zip([true, false, false]) {
        near_expiry(async move |sim, engine| {
            let client = engine.client();
            sim.hang_disk(500 * MS);
            let commit = commit(&client);
            sim.executor("timer").sleep(300 * MS).await;
            assert!(exists(&client, KEY));
            assert!(!exists(&client, &in_other_shard(&client, b'a')));
            let view = client.view().unwrap();
            commit.await.unwrap();
            assert_eq!(exists(&client, KEY), survives);
            engine.compact_async().await.unwrap();
            assert!(client.get_at(&view, KS, KEY).unwrap().is_some(), "the snapshot has changed");
        });
    }
}

#[test]
fn a_conflict_over_a_delayed_expiry_is_reported_once_readers_see_it() {
    near_expiry(async |sim, engine| {
        let client = engine.client();
        sim.hang_disk(500 * MS);
        let _commit = write_elsewhere(&client, false);
        sim.executor("timer").sleep(300 * MS).await;
        let mut tx = client.begin(Default::default()).unwrap();
        assert!(tx.get(KS, KEY).unwrap().is_some());
        tx.delete(KS, KEY).unwrap();
        tx.commit().await.unwrap_err();
        assert!(!exists(&client, KEY));
    });
}

#[test]
fn a_hanging_disk_delays_an_expiry_by_one_second() {
    near_expiry(async |sim, engine| {
        sim.hang_disk(3_000 * MS);
        let renewal = renew(&engine.client());
        for (wait, expected) in [(1_050, true), (100, false)] {
            sim.executor("timer").sleep(wait * MS).await;
            assert_eq!(exists(&engine.client(), KEY), expected);
        }
        renewal.await.unwrap();
    });
}

#[test]
fn an_operation_without_a_commit_delays_nothing() {
    for way in 0..5 {
        near_expiry(async move |sim, engine| {
            let (client, options) = (engine.client(), WriteOptions::default());
            let read = move |tx: &mut corering_engine::Tx<'_>| {
                assert!(tx.has(KS, KEY)?);
                if way % 2 == 0 { Ok(()) } else { tx.delete(KS, KEY).and(Err(Error::Closed)) }
            };
            let result = match way / 2 {
                0 => client.run(KEY, options, read).await,
                1 => client.run_over(Keys::All, Vec::new(), options, read).await,
                _ => client.run_uncommitted(&[client.shard_of(KEY)], read).unwrap(),
            };
            assert_eq!(result.is_ok(), way % 2 == 0);
            sim.executor("timer").sleep(101 * MS).await;
            assert!(!exists(&client, KEY), "{way}");
        });
    }
}
