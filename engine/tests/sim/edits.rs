//! Large collections whose changes are logged as edits. They are intact after any sequence of
//! crashes, after resharding, and after a restore that replays all edits since the backup. The log
//! grows roughly by the size of the change.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::backup::restore_on;
use corering_engine::{
    Client, Collection, Direction, Durability, Edit, Engine, Error, Expiry, Keys, Keyspace, Kind, OpenDraft, Options,
    PagesOf, RestoreOptions, Tx, View, WriteOptions,
};
use corering_simulator::{CrashKind, Rng, Sim};

use crate::support::for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const NAMES: [&[u8]; 3] = [b"one", b"two{", b"three"];
const EPOCHS: u64 = 9;

/// One tree ordered by key, and one by position.
type Trees = (BTreeMap<Vec<u8>, Vec<u8>>, Vec<Vec<u8>>);
pub type Model = [Trees; NAMES.len()];

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn read(view: &dyn View, name: &[u8]) -> Result<Trees, Error> {
    let mut trees = Trees::default();
    let Some(value) = view.value(KS, name)? else { return Ok(trees) };
    let pages = PagesOf::new(view, KS, name, value.bytes);
    let collection = Collection::open(value.bytes, &pages)?;
    for tree in 0..collection.trees() {
        collection.tree(tree)?.walk(0..u64::MAX, Direction::Forward, |key, value| {
            match tree {
                0 => drop(trees.0.insert(key.to_vec(), value.to_vec())),
                _ => trees.1.push(value.to_vec()),
            }
            true
        })?;
    }
    Ok(trees)
}

pub fn verify(client: &Client, model: &Model) -> Result<(), String> {
    for (name, expected) in NAMES.iter().zip(model) {
        if client.look(name, |look| read(look, name)).flatten().map_err(error_text)? != *expected {
            return Err(format!("{} differs from its acknowledged state", name.escape_ascii()));
        }
    }
    Ok(())
}

/// Applies random edits of every kind to the collection and to its model.
fn random_edits(edit: &mut Edit<'_>, (keyed, positional): &mut Trees, rng: &mut Rng) -> Result<(), Error> {
    for _ in 0..1 + rng.below(12) {
        let key = format!("{}-member", rng.below(300)).into_bytes();
        let value = vec![rng.below(256) as u8; rng.below(120) as usize];
        let (len, choice) = (positional.len() as u64, rng.below(400));
        let at = rng.below(len + 1);
        if choice >= 200 {
            edit.grow_to(2);
        }
        match choice {
            0..150 => assert_eq!(edit.put(0, &key, &value)?, keyed.insert(key, value)),
            150..200 => assert_eq!(edit.remove(0, &key)?, keyed.remove(&key)),
            200..330 => edit.insert_at(1, at, &value).map(|()| positional.insert(at as usize, value))?,
            330..360 => {
                let before = edit.replace_at(1, at, &value)?;
                assert_eq!(before, positional.get_mut(at as usize).map(|old| std::mem::replace(old, value)));
            }
            360..390 => assert_eq!(edit.remove_at(1, at)?, (at < len).then(|| positional.remove(at as usize))),
            390..399 => edit
                .remove_range(1, at..at + 20)
                .map(|()| drop(positional.drain(at as usize..len.min(at + 20) as usize)))?,
            // The collection becomes small, and may grow again in the same operation.
            _ => {
                edit.remove_range(0, 1..u64::MAX)?;
                edit.remove_range(1, 0..u64::MAX)?;
                *keyed = keyed.pop_first().into_iter().collect();
                positional.clear();
            }
        }
    }
    Ok(())
}

/// One atomic operation, like the commands of a pipeline or script.
pub fn random_op(tx: &mut Tx<'_>, model: &mut Model, rng: &mut Rng) -> Result<(), Error> {
    let mut n = rng.below(3) as usize;
    for _ in 0..1 + rng.below(8) {
        let name = NAMES[n];
        match rng.below(60) {
            0..35 => drop(tx.edit(KS, name, Kind::FIRST_COLLECTION, 1, |edit| random_edits(edit, &mut model[n], rng))?),
            35..41 => {
                let half_done = |edit: &mut Edit<'_>| {
                    random_edits(edit, &mut model[n].clone(), rng).and(Err::<(), _>(Error::Closed))
                };
                assert!(matches!(tx.edit(KS, name, Kind::FIRST_COLLECTION, 1, half_done), Err(Error::Closed)));
            }
            41..46 => assert_eq!(read(tx, name)?, model[n], "an operation reads its own changes"),
            46..49 => {
                if let Some(value) = tx.stored(KS, name)?.map(|value| value.to_value()) {
                    tx.update(KS, name, &value.bytes, value.kind, Expiry::at_ms(tx.now_ms() + 1_000_000_000))?;
                }
            }
            49..53 => {
                let draft = tx.take_draft();
                tx.resume(draft);
            }
            53 => {
                if tx.copy((KS, name), (KS, NAMES[(n + 1) % 3]))? {
                    model[(n + 1) % 3] = model[n].clone();
                }
            }
            54 if rng.below(4) == 0 => tx.delete(KS, name).map(|()| model[n] = Trees::default())?,
            _ => n = rng.below(3) as usize,
        }
    }
    Ok(())
}

async fn change(client: &Client, model: &mut Model, seed: u64) -> Result<(), String> {
    let (options, before) =
        (WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() }, model.clone());
    // One operation in eight is rolled back entirely.
    let is_undone = seed.is_multiple_of(8);
    let program = move |tx: &mut Tx<'_>| {
        let mut model = before.clone();
        let (mut rng, mut draft) = (Rng::new(seed), OpenDraft::default());
        // A third begin like a script.
        if seed.is_multiple_of(3) {
            (0..2).try_for_each(|_| tx.with_draft(&mut draft, |tx| random_op(tx, &mut model, &mut rng)))?;
            tx.resume_open(&mut draft);
        }
        random_op(tx, &mut model, &mut rng)?;
        if is_undone { Err(Error::Closed) } else { Ok(model) }
    };
    match client.run_over(Keys::Of(&NAMES), Vec::new(), options, program).await {
        Err(Error::Closed) if is_undone => {}
        changed => *model = changed.map_err(error_text)?,
    }
    Ok(())
}

pub fn run(seed: u64) -> Result<(), String> {
    let (sim, mut rng, mut model) = (Sim::new(seed), Rng::new(seed), Model::default());
    // With the larger memtable, no table is written between most crashes.
    let (memtable_bytes, mut shards) = (if seed.is_multiple_of(2) { 4 << 20 } else { 64 << 10 }, 2);
    // Resharding after a crash leaves a gap in the log archive.
    let is_restored = seed % 4 < 2;
    for epoch in 0..EPOCHS {
        if !is_restored && rng.below(3) == 0 {
            shards = 1 + rng.below(3) as u16;
        }
        let keep_log = Some("kept".into());
        let options =
            Options { shards: Some(shards), segment_bytes: 256 << 10, memtable_bytes, keep_log, ..Options::default() };
        let result = sim.block_on(async {
            let engine = Engine::open_on(sim.host(), options).await.map_err(error_text)?;
            let outcome = async {
                verify(&engine.client(), &model)?;
                for _ in 0..if epoch == 0 { 40 } else { rng.below(25) } {
                    change(&engine.client(), &mut model, rng.below(u64::MAX)).await?;
                }
                if epoch == 0 {
                    // The log archive starts at its first seal.
                    sim.executor("user").sleep(Duration::from_secs(2)).await;
                    engine.backup_async("image").await.map_err(error_text)?;
                }
                verify(&engine.client(), &model)
            };
            let outcome = outcome.await;
            if epoch + 1 == EPOCHS || outcome.is_err() {
                return outcome.and(engine.close_async().await.map_err(error_text));
            }
            // The last handle must not be dropped while its shards run.
            std::mem::forget(engine);
            Ok(())
        });
        result.map_err(error_text).flatten().map_err(|error| format!("epoch {epoch}: {error}"))?;
        sim.crash(if rng.below(2) == 0 { CrashKind::Process } else { CrashKind::Machine });
    }
    let restored = sim.block_on(async {
        if !is_restored {
            return crate::support::check_closed(&sim.host()).await;
        }
        let [backup, archive, _] = ["image", "kept", "restored"].map(|dir| sim.host().fs_at(Path::new(dir)).unwrap());
        let host = sim.host_at("restored");
        restore_on(&sim.executor("restore"), &backup, Some(&archive), &host, &RestoreOptions::default())
            .await
            .map_err(error_text)?;
        let engine = Engine::open_on(Arc::clone(&host), Options::default()).await.map_err(error_text)?;
        verify(&engine.client(), &model).and(engine.close_async().await.map_err(error_text))?;
        crate::support::check_closed(&host).await
    });
    sim.power_off();
    restored.map_err(error_text).flatten().map_err(|error| format!("restored: {error}"))
}

#[test]
fn edits_are_replayed_after_each_crash_and_in_a_restore() {
    for_each_seed(0..12, run);
}

#[test]
fn logged_bytes_are_proportional_to_the_change() {
    let sim = Sim::new(1);
    let outcome = sim.block_on(async {
        let engine = Engine::open_on(sim.host(), Options { shards: Some(1), ..Options::default() }).await.unwrap();
        let put = |numbers: std::ops::Range<u32>| {
            engine.client().run(b"set", WriteOptions::default(), move |tx| {
                tx.edit(KS, b"set", Kind::FIRST_COLLECTION, 1, |edit| {
                    numbers
                        .map(|n| format!("{:020}", n.reverse_bits()))
                        .try_for_each(|key| edit.put(0, key.as_bytes(), b"").map(drop))
                })
            })
        };
        put(0..20_000).await.unwrap();
        let logged = || engine.stats().sum(|shard| shard.counters.write_bytes);
        let before = logged();
        put(20_000..20_001).await.unwrap();
        let one = logged() - before;
        put(20_001..20_101).await.unwrap();
        let hundred = logged() - before - one;
        assert!(
            (20..=110).contains(&one) && (2000..=2500).contains(&hundred),
            "{one} bytes for one, {hundred} for a hundred"
        );
        engine.close_async().await.unwrap();
    });
    outcome.unwrap_or_else(|stop| panic!("{stop}"));
}
