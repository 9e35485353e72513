//! Time passes and space runs out under a prepare: leases, sessions, expiry, eviction, a full disk.

use std::time::Duration;

use corering_engine::{
    Acquire, CacheLimit, Collection, Direction, EvictionPolicy, Expiry, Guard, Kind, LockError, Mode, NewSession,
    PagesOf, SessionKey, Tx, Wait,
};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn new_session(db: &Client) -> Pending<SessionKey> {
    db.create_session(NewSession { ttl: 3600 * SECOND, label: Vec::new() })
}

#[test]
fn the_lock_of_a_guard_is_granted_anew_only_after_the_resolve() {
    let scenario = |seed| {
        let sim = Sim::new(seed);
        let ask =
            |session, wait| Acquire { session, mode: Mode::Exclusive, wait, lease: Some(SECOND), durability: None };
        epoch(&sim, 2, async |_, db| {
            let token = db.acquire(b"lock", ask(new_session(&db).await?, Wait::No)).await?.token;
            let mut tx = db.begin(Default::default())?;
            tx.guard(Guard { name: b"lock".into(), token }).and(tx.put(KS, b"k", b"v"))?;
            tx.prepare("t").await
        });
        epoch(&sim, 3, async |_, db| {
            let (session, timer) = (new_session(&db).await?, sim.executor("timer"));
            timer.sleep(3 * SECOND).await;
            let tried = db.acquire(b"lock", ask(session, Wait::No)).await;
            assert!(matches!(tried, Err(Error::Lock(LockError::Held))), "granted anew: {tried:?}");
            let waiting = db.acquire(b"lock", ask(session, Wait::Ms(60_000)));
            timer.sleep(SECOND).await;
            let version = db.commit_prepared("t").await?;
            assert!(waiting.await?.token.0 > version.0);
            Ok(())
        });
    };
    check(scenario, &[(Canary::GrantGuardedLock, "granted anew")]);
}

#[test]
fn a_session_ends_under_a_prepare_and_its_held_keys_go_after_the_resolve() {
    let sim = Sim::new(0);
    epoch(&sim, 2, async |_, db| {
        let (session, other) = (new_session(&db).await?, new_session(&db).await?);
        for key in ["read", "taken", "free"] {
            db.put(KS, key.as_bytes(), b"1", WriteOptions { session: Some(session), ..Default::default() }).await?;
        }
        let mut tx = db.begin(Default::default())?;
        tx.get(KS, b"read").and(tx.put(KS, b"taken", b"2"))?;
        tx.put_ephemeral(KS, b"new", b"2", Expiry::NEVER, session)?;
        tx.put_ephemeral(KS, b"other", b"2", Expiry::NEVER, other)?;
        tx.prepare("t").await.and(db.end_session(session).await)?;
        assert_eq!([get(&db, b"read")?, get(&db, b"free")?], ["1", ""]);
        db.commit_prepared("t").await?;
        sim.executor("timer").sleep(SECOND).await;
        assert_eq!([get(&db, b"read")?, get(&db, b"taken")?, get(&db, b"new")?], ["", "2", ""]);
        assert_eq!(db.ephemeral_owner(KS, b"other").await?, Some(other.id));
        Ok(())
    });
}

fn add_members(tx: &mut Tx<'_>, key: &[u8], members: std::ops::Range<u32>) -> Result<(), Error> {
    let mut members = members.map(u32::to_be_bytes);
    tx.edit(KS, key, Kind::FIRST_COLLECTION, 1, |edit| members.try_for_each(|it| edit.put(0, &it, &[7; 50]).map(drop)))
        .map(drop)
}

fn count_members(tx: &Tx<'_>, key: &[u8]) -> Result<u32, Error> {
    let Some(value) = tx.stored(KS, key)? else { return Ok(0) };
    let (pages, mut count) = (PagesOf::new(tx, KS, key, value.bytes), 0);
    Collection::open(value.bytes, &pages)?.tree(0)?.walk(0..u64::MAX, Direction::Forward, |_, _| {
        count += 1;
        true
    })?;
    Ok(count)
}

#[test]
fn a_collection_whose_life_a_prepare_extends_keeps_its_pages() {
    const NAMES: [&str; 3] = ["extended", "undone", "edited"];
    let scenario = |seed| {
        let sim = Sim::new(seed);
        epoch(&sim, 2, async |_, db| {
            let expiry = Expiry::at_ms(db.clock().wall_ms() + 60_000);
            db.put(KS, b"read", b"1", WriteOptions { expiry, ..Default::default() }).await?;
            for (name, key) in NAMES.map(|name| (name, name.as_bytes())) {
                db.run(key, Default::default(), move |tx| add_members(tx, key, 0..500).and(tx.expire(KS, key, expiry)))
                    .await?;
                let prepared = db.prepare(named(name), move |tx, reads| {
                    reads.keys.push((KS, b"read".into()));
                    add_members(tx, key, 500..510)?;
                    tx.expire(KS, key, if name == "edited" { expiry } else { Expiry::NEVER })
                });
                prepared.await?;
            }
            get(&db, b"read")
        });
        sim.jump_wall_ms(120_000);
        epoch(&sim, 3, async |engine, db| {
            engine.compact_async().await.and(engine.compact_async().await)?;
            assert!(is_held(get(&db, b"read")), "a key that was read is seen to expire");
            db.commit_prepared("extended").await.expect("pages were lost");
            db.rollback_prepared("undone").await.and(db.commit_prepared("edited").await)?;
            for (key, members) in NAMES.map(str::as_bytes).into_iter().zip([510, 0, 0]) {
                assert_eq!(db.run(key, Default::default(), move |tx| count_members(tx, key)).await?, members);
            }
            Ok(())
        });
    };
    check(scenario, &[(Canary::ExpireUnderPrepare, "pages were lost")]);
}

#[test]
fn eviction_goes_on_around_held_keys() {
    let sim = Sim::new(0);
    epoch(&sim, 2, async |_, db| {
        db.set_cache_limit(KS, Some(CacheLimit { bytes: 100_000, policy: EvictionPolicy::AllKeysLru })).await?;
        put(&db, b"read", b"1").await?;
        let mut tx = db.begin(Default::default())?;
        tx.get(KS, b"read").and(tx.prepare("t").await)?;
        let keys = (0..600_u32).map(u32::to_be_bytes);
        for key in keys.clone() {
            put(&db, &key, &[0; 1000]).await?;
        }
        sim.executor("timer").sleep(SECOND).await;
        assert!(get(&db, b"read")? == "1" && keys.filter(|key| db.get(KS, key).unwrap().is_some()).count() <= 100);
        Ok(())
    });
}

#[test]
fn a_full_disk_refuses_prepares_and_accepts_resolves() {
    let scenario = |seed| {
        let sim = Sim::new(seed);
        epoch(&sim, 1, async |_, db| {
            let prepare = |name: &'static str| {
                db.prepare(named(name), move |tx, _| {
                    tx.put(KS, name.as_bytes(), &[1; 9000], Kind::BYTES, Expiry::NEVER)
                })
            };
            prepare("a").await.and(prepare("b").await)?;
            sim.set_capacity(Some(sim.disk(|disk| disk.bytes_used())));
            let mut rng = corering_simulator::Rng::new(seed);
            for n in 0..400_u32 {
                let _ = put(&db, &n.to_be_bytes(), &Vec::from_iter((0..4000).map(|_| rng.below(256) as u8))).await;
            }
            assert!(prepare("c").await.is_err_and(|error| error.is_no_space()));
            db.commit_prepared("a").await.and(db.rollback_prepared("b").await).expect("refused for space");
            assert!(!db.has_intents());
            Ok(())
        });
    };
    check(scenario, &[(Canary::RefuseResolveForSpace, "refused for space")]);
}
