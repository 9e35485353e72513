//! A crash at every write of a prepare and a resolve; collections; backups.

use std::path::Path;

use corering_engine::Durability;
use corering_engine::backup::restore_on;
use corering_simulator::Rng;
use corering_simulator::harness::{CrashPlan, RunContext, enumerate};

use super::*;
use crate::edits::{Model, random_op, verify};
use crate::support::{check_closed, recovers_for_each_seed};

const KEYS: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
/// After each step: the prepared transaction, and the value of all keys. Transaction 2 is rolled back.
const STATES: [(&str, &str); 7] = [("", ""), ("1", ""), ("", "1"), ("2", "1"), ("", "1"), ("3", "1"), ("", "3")];

/// Recovers, and runs up to `steps` further steps. The model is the number of acknowledged ones.
async fn advance(ctx: RunContext<usize>, steps: usize) -> Result<(), Error> {
    let engine = ManuallyDrop::new(Engine::open_on(ctx.host, options(2 + ctx.sim.seed() as u16 % 2)).await?);
    let (db, acknowledged) = (engine.client(), *ctx.model.borrow());
    let name = String::from_utf8(db.prepared().await?.into_iter().flat_map(|info| info.name).collect()).unwrap();
    let values = KEYS.map(|key| get(&db.ignoring_intents(), key).unwrap());
    let matches = |at: &usize| STATES.get(*at).is_some_and(|state| name == state.0 && values == [state.1; 4]);
    let done = (acknowledged..=acknowledged + 1).find(matches);
    let done = done.unwrap_or_else(|| panic!("{name:?} and {values:?} after {acknowledged} steps"));
    assert_eq!(KEYS.map(|key| is_held(get(&db, key))), [!name.is_empty(); 4]);
    ctx.model.replace(done);
    for step in (done + 1..STATES.len()).take(steps) {
        match (STATES[step - 1].0, STATES[step].0) {
            ("", name) => {
                let mut tx = db.begin(Default::default())?;
                KEYS.iter().try_for_each(|key| tx.put(KS, key, name.as_bytes()))?;
                tx.prepare(name).await?;
            }
            ("2", _) => assert!(db.rollback_prepared("2").await?),
            (name, _) => _ = engine.checkpoint_async().await.and(db.commit_prepared(name).await)?,
        }
        ctx.model.replace(step);
    }
    ManuallyDrop::into_inner(engine).close_async().await
}

#[test]
fn a_crash_at_any_write_leaves_the_record_or_its_outcome() {
    recovers_for_each_seed(0..1, |seed| {
        let name = "a_crash_at_any_write_leaves_the_record_or_its_outcome";
        let plan = CrashPlan { damages: 1, recovery_crashes: 1, ..CrashPlan::new(name, seed) };
        let run = async |ctx, steps| advance(ctx, steps).await.map_err(|error| error.to_string());
        enumerate(
            &plan,
            0,
            |ctx| Box::pin(async move { run(ctx, STATES.len()).await }),
            |ctx| Box::pin(async move { run(ctx, 1).await }),
        )
        .map_err(|failure| failure.to_string())
    });
}

#[test]
fn a_prepare_makes_the_unsynced_writes_that_it_builds_on_durable() {
    let (sim, unsynced) = (Sim::new(0), WriteOptions { durability: Some(Durability::None), ..Default::default() });
    epoch(&sim, 3, async |_, db| {
        let mut tx = db.begin(Default::default())?;
        for key in 0..20 {
            db.put(KS, &[key], b"1", unsynced).await?;
        }
        (0..20).try_for_each(|key| tx.get(KS, &[key]).map(drop)).and(tx.prepare("t").await)
    });
    let found = epoch(&sim, 3, async |_, db| (0..20).map(|key| get(&db, &[key])).collect::<Result<String, _>>());
    assert_eq!(found, "1".repeat(20));
}

/// Prepares random changes of collections, and returns their result.
pub fn prepare_edits(db: &Client, name: &str, before: Model, seed: u64) -> Pending<Model> {
    db.prepare(named(name), move |tx, _| {
        let (mut model, mut rng, mut draft) = (before.clone(), Rng::new(seed), Default::default());
        (0..4).try_for_each(|_| tx.with_draft(&mut draft, |tx| random_op(tx, &mut model, &mut rng)))?;
        tx.resume_open(&mut draft);
        Ok(model)
    })
}

#[test]
fn drafts_of_collections_apply_after_crashes_resharding_and_a_restore() {
    for_each_seed(0..6, |seed| {
        let (sim, mut rng) = (Sim::new(seed), Rng::new(seed));
        let (mut model, mut prepared) = (Model::default(), None::<(String, Model)>);
        for round in 0..8 {
            epoch(&sim, 1 + rng.below(3) as u16, async |engine, db| {
                for nth in 0..6 {
                    match prepared.take() {
                        Some((name, _)) if rng.below(5) == 0 => assert!(db.rollback_prepared(name).await?),
                        Some((name, after)) => model = db.commit_prepared(name).await.map(|_| after)?,
                        None => {}
                    }
                    verify(&db, &model).unwrap();
                    let name = format!("{round}.{nth}");
                    let after = prepare_edits(&db, &name, model.clone(), rng.below(u64::MAX)).await?;
                    prepared = Some((name, after));
                }
                if round == 7 { engine.backup_async("backup").await.map(drop) } else { Ok(()) }
            });
        }
        let restored = sim.block_on(async {
            let [backup, _] = ["backup", "restored"].map(|dir| sim.host().fs_at(Path::new(dir)).unwrap());
            let (host, (name, after)) = (sim.host_at("restored"), prepared.unwrap());
            restore_on(&sim.executor("restore"), &backup, None, &host, &Default::default()).await.unwrap();
            let engine = Engine::open_on(host.clone(), options(2)).await.unwrap();
            engine.client().commit_prepared(name).await.unwrap();
            let verified = verify(&engine.client(), &after);
            engine.close_async().await.unwrap();
            verified.and(check_closed(&host).await)
        });
        sim.power_off();
        restored.map_err(|stop| stop.to_string())?
    });
}
