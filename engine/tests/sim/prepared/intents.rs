//! What a prepared transaction holds, and how its name is resolved.

use corering_engine::prepared::{Decision, OUTCOME_TTL_MS, PREPARED_MAX};
use corering_engine::services::Refusal;
use corering_engine::{Expiry, Fate, Keys, Kind, LoadOrder, ScanRange, Update, View, WriteBatch};

use super::*;

async fn assert_readers_are_held(db: &Client, key: &'static [u8]) -> Result<(), Error> {
    let (range, plain) = (move || ScanRange::prefix(KS, key), WriteOptions::default());
    assert!(is_held(db.get(KS, key)) && is_held(db.get_pinned(KS, key)) && is_held(db.multi_get(KS, &[b"x", key])));
    assert!(is_held(db.expiry_of(KS, key)) && is_held(db.ephemeral_owner(KS, key).await));
    assert!(is_held(db.run(key, plain, move |tx| tx.has(KS, key)).await));
    assert!(is_held(db.run_over(Keys::All, Vec::new(), plain, move |tx| tx.scan(range(), |_, _| true)).await));
    for snapshot in [db.view()?, db.snapshot_async().await?] {
        assert!(conflicts(db.get_at(&snapshot, KS, key)) && conflicts(db.get_pinned_at(&snapshot, KS, key)));
        assert!(conflicts(db.scan(&snapshot, range())) && conflicts(db.scan_async(&snapshot, range()).await));
        assert!(db.look_at(&snapshot, key, |look| is_held(look.value(KS, key)))?);
    }
    assert!(conflicts(db.count(ScanRange::all(KS))));
    let mut tx = db.begin(Default::default())?;
    assert!(conflicts(tx.get(KS, key)) && conflicts(tx.scan(range(), 9)));
    assert!(conflicts(tx.get_for_update_async(KS, key).await));
    Ok(())
}

async fn assert_writers_are_held(db: &Client, key: &'static [u8]) -> Result<(), Error> {
    let plain = WriteOptions::default();
    assert!(is_held(put(db, key, b"2").await), "a put passed an intent");
    assert!(is_held(db.incr(KS, key, 1, plain).await));
    assert!(is_held(db.delete_range(ScanRange::prefix(KS, key), plain).await));
    let mut batch = WriteBatch::new();
    for key in [b"a", b"b", b"c", key] {
        batch.delete(KS, key);
    }
    assert!(is_held(db.write_batch(batch, plain).await));
    assert!(is_held(db.prepare(named("other"), move |tx, _| tx.delete(KS, key)).await));
    let mut tx = db.begin(Default::default())?;
    tx.delete(KS, key)?;
    assert!(conflicts(tx.commit().await));
    Ok(())
}

#[test]
fn intents_hold_against_every_reader_and_writer_over_crashes_and_resharding() {
    let scenario = |seed| {
        let sim = Sim::new(seed);
        let id = epoch(&sim, 2, async |_, db| {
            for key in ["read", "written", "counted", "gone/1"] {
                put(&db, key.as_bytes(), b"1").await?;
            }
            let (mut tx, mut earlier) = (db.begin(Default::default())?, db.begin(Default::default())?);
            earlier.get(KS, b"written").and(earlier.put(KS, b"x", b""))?;
            tx.get(KS, b"read").and(tx.get(KS, b"absent"))?;
            tx.scan_async(ScanRange::prefix(KS, b"scanned/"), 9).await?;
            tx.delete_range(ScanRange::prefix(KS, b"gone/"))?;
            tx.put(KS, b"written", b"new").and(tx.put(KS, b"gone/2", b"new"))?;
            tx.update(KS, b"counted", Update::Incr { by: 4, expiry: Expiry::NEVER }, None)?;
            tx.prepare("t").await?;
            assert!(earlier.get(KS, b"counted")?.is_some() && conflicts(earlier.commit().await));
            Ok(tx.id())
        });
        for shards in [2, 3, 1] {
            epoch(&sim, shards, async |_, db| {
                db.in_order().await?;
                for key in ["written", "counted", "gone/1", "gone/3"].map(str::as_bytes) {
                    assert_readers_are_held(&db, key).await.and(assert_writers_are_held(&db, key).await)?;
                }
                for key in ["read", "absent", "scanned/1"].map(str::as_bytes) {
                    get(&db, key).and(assert_writers_are_held(&db, key).await)?;
                }
                assert!(is_held(db.fate(id).await) && get(&db.ignoring_intents(), b"written")? == "1");
                put(&db, b"gone0", b"free").await
            });
        }
        epoch(&sim, 2, async |_, db| {
            let held = ["read", "absent", "written", "counted", "scanned/", "gone/9"];
            for key in held.into_iter().chain(["scanned0"]) {
                let mut load = db.load(LoadOrder::Unsorted)?;
                for n in 0..200_u32 {
                    load.put_async(KS, &n.to_be_bytes(), &[0; 4000], Expiry::NEVER).await?;
                }
                load.put_async(KS, key.as_bytes(), b"loaded", Expiry::NEVER).await?;
                assert_eq!(is_held(load.commit().await), held.contains(&key), "{key}");
            }
            Ok(())
        });
        epoch(&sim, 2, async |_, db| {
            db.in_order().await?;
            assert_eq!(get(&db, b"scanned0")?, "loaded");
            let before = db.view()?;
            let version = db.commit_prepared("t").await?;
            assert!(conflicts(db.get_at(&before, KS, b"written")) && !db.has_intents());
            let found = ["written", "counted", "gone/1", "gone/2"].map(|key| get(&db, key.as_bytes()).unwrap());
            assert_eq!(found, ["new", "5", "", "new"]);
            assert_eq!(db.fate(id).await?, Fate::Committed(version));
            put(&db, b"read", b"2").await
        });
    };
    check(scenario, &[(Canary::ForgetReadIntents, "a put passed")]);
}

#[test]
fn a_key_stays_held_against_readers_until_its_commit_is_visible() {
    epoch(&Sim::new(0), 2, async |_, db| {
        db.prepare(named("t"), |tx, _| tx.put(KS, b"k", b"1", Kind::BYTES, Expiry::NEVER)).await?;
        let committing = db.commit_prepared("t");
        assert!(!committing.is_ready() && is_held(get(&db, b"k")));
        assert_eq!(db.incr(KS, b"k", 1, WriteOptions::default()).await?, 2);
        committing.await
    });
}

#[test]
fn a_name_is_prepared_once_and_resolved_one_way() {
    fn refusal<T>(result: Result<T, Error>) -> Option<Refusal> {
        Some(result.err()?.refusal()?.0)
    }
    let scenario = |seed| {
        let sim = Sim::new(seed);
        let version = epoch(&sim, 2, async |_, db| {
            for name in ["committed", "undone", "open"] {
                db.prepare(named(name), |_, _| Ok(())).await?;
            }
            db.prepare(Prepare { coordinator: b"group 3".into(), ..named("owned") }, |_, _| Ok(())).await?;
            assert!(db.rollback_prepared("undone").await? && !db.rollback_prepared("late").await?);
            db.commit_prepared("committed").await
        });
        epoch(&sim, 3, async |_, db| {
            for name in ["committed", "undone", "open", "late"] {
                let again = db.prepare(named(name), |_, _| Ok(())).await;
                assert_eq!(refusal(again), Some(Refusal::WrongState), "prepared twice");
            }
            assert!(db.commit_prepared("committed").await? == version && db.rollback_prepared("undone").await?);
            assert_eq!(refusal(db.commit_prepared("undone").await), Some(Refusal::WrongState));
            assert_eq!(refusal(db.rollback_prepared("committed").await), Some(Refusal::WrongState));
            assert_eq!(refusal(db.rollback_prepared("owned").await), Some(Refusal::WrongState));
            assert_eq!(db.prepared().await?[1].coordinator, b"group 3");
            assert_eq!(db.resolve("owned", Decision::Commit, |_| Ok(7)).await?.value, Some(7));
            sim.jump_wall_ms(OUTCOME_TTL_MS as i64);
            assert_eq!(refusal(db.commit_prepared("committed").await), Some(Refusal::NotFound));
            db.commit_prepared("open").await
        });
    };
    check(scenario, &[(Canary::PrepareTwice, "prepared twice")]);
}

#[test]
fn the_number_of_prepared_transactions_is_limited() {
    epoch(&Sim::new(0), 1, async |_, db| {
        let prepare = |n: usize| db.prepare(named(&n.to_string()), |_, _| Ok(()));
        for n in 0..PREPARED_MAX {
            prepare(n).await?;
        }
        assert!(matches!(prepare(PREPARED_MAX).await, Err(Error::Busy { .. })));
        db.rollback_prepared("0").await.and(prepare(PREPARED_MAX).await)
    });
}

#[test]
fn a_record_has_golden_bytes() {
    epoch(&Sim::new(0), 2, async |_, db| {
        let prepared = db.prepare(Prepare { coordinator: b"c".into(), ..named("n") }, |tx, reads| {
            reads.keys.push((KS, b"r".into()));
            tx.delete_range(ScanRange::prefix(KS, b"d"))?;
            tx.put(KS, b"k", b"v", Kind(3), Expiry(u64::MAX)).map(|()| tx.now_ms())
        });
        let golden: [&[u8]; 7] = [
            b"\x01\0\x01\0\0\0n\x01\0\0\0c\0",
            &prepared.await?.to_le_bytes(),
            b"\x02\0\0\0\0\0\0\0\0\0\0\0",
            b"\x01\0\0\0\0\0\x01\0\0\0r\0\0\0\0\0\0\0\0",
            &[0; 16],
            b"\x01\0\0\0\0\0\x01\0\0\0d\x01\x01\0\0\0e",
            b"\x01\0\0\0\0\0\x01\0\0\0k\x01\x03\0\xff\xff\xff\xff\xff\xff\xff\xff\x01\0\0\0v",
        ];
        assert_eq!(db.get(Keyspace(0xff13), b"n")?.unwrap().bytes, golden.concat());
        Ok(())
    });
}
