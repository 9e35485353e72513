//! A combination of faults that the seed chooses.

use super::*;

const fn row(kind: &'static str, files: &'static str, fault: Fault, why_we_survive: &'static str) -> FaultRow {
    FaultRow { kind, files, fault, probability_ppm: 30_000, why_we_survive }
}

const ROWS: [FaultRow; 12] = [
    row("log segment", "*.seg", Fault::WriteError, "the shard is poisoned; no pending write is acknowledged"),
    row("log segment", "*.seg", Fault::SyncError, "the same; the sync is not retried"),
    row("log segment", "*.seg", Fault::Slow, "no write is acknowledged early"),
    row("log directory", "*/wal", Fault::SyncDirError, "the new segment is removed and recreated"),
    row(
        "log segment",
        "*.seg",
        Fault::NameError,
        "a segment is preallocated later; a trimmed one is removed at the next open",
    ),
    row("table", "*.table", Fault::WriteError, "the flush is retried; the log still has everything"),
    row("table", "*.table", Fault::SyncError, "the same, in another file"),
    row("table", "*.table", Fault::NameError, "the same"),
    row("table", "*.table", Fault::ReadError, "the same: no manifest lists it yet"),
    row("table directory", "*/tables", Fault::SyncDirError, "the same: no manifest lists them"),
    row("manifest", "*/manifest", Fault::WriteError, "the other copy is intact; the flush is retried"),
    row("manifest", "*/manifest", Fault::SyncError, "the shard is poisoned"),
];

/// Writes under a mix of faults that the seed chooses, then crashes and reopens without faults.
fn run_mixed_faults(seed: u64) -> Result<u64, String> {
    let sim = sim_with(seed, Disk::new());
    let model = Model::default();
    let result = sim.block_on({
        let (sim, host, model) = (sim.clone(), sim.host(), Rc::clone(&model));
        async move {
            let mut rng = Rng::stream(seed, "mix");
            let engine = open(&host).await.map_err(error_text)?;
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
                        // Segments or tables could not be created for a long time. The write had no
                        // effect.
                        Err(error @ Error::Io { .. }) if !error.may_have_committed() => failed += 1,
                        Err(error) => return Err(format!("write {n}: {error}")),
                    }
                    verify_strictly(&engine, &model)?;
                    if n % 20 == 10 {
                        // A flush may fail. The next one is still attempted.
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
    let failed = result.map_err(error_text)??;
    sim.set_faults(Faults::default());
    sim.crash(if seed.is_multiple_of(2) { CrashKind::Machine } else { CrashKind::Process });
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(error_text)??;
    sim.power_off();
    Ok(failed)
}

#[test]
fn no_acknowledged_write_is_lost_under_mixed_faults() {
    assert!(for_seeds(0..40, run_mixed_faults) > 0, "no fault was injected");
}
