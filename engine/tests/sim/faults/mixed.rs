//! Faults of a seed's choice, together.

use super::*;

const fn row(kind: &'static str, files: &'static str, fault: Fault, why_we_survive: &'static str) -> FaultRow {
    FaultRow { kind, files, fault, chance: 30_000, why_we_survive }
}

const ROWS: [FaultRow; 12] = [
    row("log segment", "*.seg", Fault::WriteError, "the shard stops; nobody who waits is answered"),
    row("log segment", "*.seg", Fault::SyncError, "the same; the sync is not tried again"),
    row("log segment", "*.seg", Fault::Slow, "nobody is answered earlier"),
    row("log directory", "*/wal", Fault::SyncDirError, "the new segment is removed and made again"),
    row(
        "log segment",
        "*.seg",
        Fault::NameError,
        "a spare is made later, a trimmed segment removed at the next opening",
    ),
    row("table", "*.table", Fault::WriteError, "the checkpoint is tried again; the log still has all"),
    row("table", "*.table", Fault::SyncError, "the same, in another file"),
    row("table", "*.table", Fault::NameError, "the same"),
    row("table", "*.table", Fault::ReadError, "the same: it was not named yet"),
    row("table directory", "*/tables", Fault::SyncDirError, "the same: no manifest names them"),
    row("manifest", "*/manifest", Fault::WriteError, "the other copy stands; the checkpoint is tried again"),
    row("manifest", "*/manifest", Fault::SyncError, "the shard stops"),
];

/// A mix of faults of the seed's choice while it works; then a crash, and no faults any more.
fn a_mix(seed: u64) -> Result<u64, String> {
    let sim = machine(seed, Disk::new());
    let model = Model::default();
    let ran = sim.block_on({
        let (sim, host, model) = (sim.clone(), sim.host(), Rc::clone(&model));
        async move {
            let mut rng = Rng::stream(seed, "mix");
            let engine = open(&host).await.map_err(text)?;
            let outcome = async {
                fill(&engine, &model).await?;
                sim.set_faults(faults::draw(&ROWS, &mut rng));
                let mut failed = 0;
                for n in 0..60 {
                    let number = (!rng.one_in(5)).then_some(1_000 + n);
                    let outcome = write(&engine, &model, rng.below(KEYS), number, *rng.pick(&[20, 900, 5_000])).await;
                    match outcome {
                        Ok(()) => {}
                        Err(Error::Poisoned(_) | Error::Busy { .. }) => failed += 1,
                        // Segments or tables could not be made for long; nothing was done.
                        Err(error @ Error::Io { .. }) if !error.may_have_committed() => failed += 1,
                        Err(error) => return Err(format!("write {n}: {error}")),
                    }
                    verify_strictly(&engine, &model)?;
                    if n % 20 == 10 {
                        // It may fail; the next one is tried all the same.
                        failed += u64::from(engine.checkpoint_async().await.is_err());
                    }
                }
                Ok(failed)
            };
            let outcome = outcome.await;
            if rng.coin() {
                let _ = engine.close_async().await;
            } else {
                std::mem::forget(engine);
            }
            outcome
        }
    });
    let failed = ran.map_err(text)??;
    sim.set_faults(Faults::default());
    sim.crash(if seed.is_multiple_of(2) { CrashKind::Machine } else { CrashKind::Process });
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(text)??;
    sim.power_off();
    Ok(failed)
}

#[test]
fn whatever_fails_nothing_answered_is_lost() {
    assert!(for_seeds(0..40, a_mix) > 0, "no fault struck");
}
