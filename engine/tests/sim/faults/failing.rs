//! Failed writes and syncs: of a log, of the journal, or during an open.

use super::*;

/// A log failure poisons its shard permanently.
pub fn run_log_failure(seed: u64) -> Result<u64, String> {
    let sim = sim_with(seed, Disk::new());
    let (host, model) = (sim.host(), Model::default());
    let (fault, kind) = [
        (Fault::SyncError, CrashKind::Machine),
        (Fault::SyncError, CrashKind::Process),
        (Fault::WriteError, CrashKind::Machine),
        (Fault::ShortWrite, CrashKind::Process),
    ][(seed % 4) as usize];
    let result = sim.block_on({
        let (sim, host, model) = (sim.clone(), Arc::clone(&host), Rc::clone(&model));
        async move {
            let engine = open(&host).await.map_err(error_text)?;
            let outcome = async {
                fill(&engine, &model).await?;
                // Only one failure: the disk works again afterwards, but must not be trusted.
                sim.set_faults(Faults::new([FaultRule::new("*.seg", fault, Trigger::Nth(seed % 3))]));
                let mut stopped = BTreeMap::new();
                for n in 0..40 {
                    let key = n % KEYS;
                    let shard = engine.client().shard_of(&name(key)).0;
                    match write(&engine, &model, key, Some(1_000 + n), 500).await {
                        Ok(()) if stopped.contains_key(&shard) => {
                            return Err(format!("shard {shard} acknowledged write {n} after it had stopped"));
                        }
                        Ok(()) => {}
                        Err(error @ Error::Poisoned(_)) if error.may_have_committed() => {
                            let first = stopped.entry(shard).or_insert_with(|| error.to_string());
                            if *first != error.to_string() {
                                return Err(format!("the first cause was {first}, now it is {error}"));
                            }
                        }
                        Err(error) => return Err(format!("write {n}: {error}")),
                    }
                    verify_strictly(&engine, &model)?;
                }
                scan_agrees_with_gets(&engine).await?;
                Ok(stopped.len() as u64)
            };
            let outcome = outcome.await;
            let closed = engine.close_async().await;
            let stopped = outcome?;
            match closed {
                Err(Error::Poisoned(_)) if stopped > 0 => Ok(stopped),
                Ok(()) if stopped == 0 => Ok(stopped),
                other => Err(format!("{stopped} shards stopped, and close returned {other:?}")),
            }
        }
    });
    let stopped = result.map_err(error_text)??;
    if stopped == 0 && sim.counters().fault(Fault::SyncError) > 0 {
        return Err("a sync of the log failed, and no shard stopped".into());
    }
    sim.set_faults(Faults::default());
    sim.crash(kind);
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(error_text)??;
    sim.power_off();
    Ok(stopped)
}

#[test]
fn a_failed_log_write_or_sync_poisons_its_shard_and_loses_no_acknowledged_write() {
    let stopped = for_seeds(0..16, run_log_failure);
    assert!(stopped > 0, "no fault was injected into the log");
}

/// A short write through io_uring is signalled only by its byte count.
fn run_short_write(seed: u64) -> Result<u64, String> {
    let config = SimConfig { durable_way: Some(DurableWay::Ring), ..SimConfig::of_seed(seed) };
    let sim = Sim::with(seed, config, Disk::new());
    let model = Model::default();
    let result = sim.block_on({
        let (sim, host, model) = (sim.clone(), sim.host(), Rc::clone(&model));
        async move {
            let engine = open(&host).await.map_err(error_text)?;
            fill(&engine, &model).await?;
            sim.set_faults(Faults::new([FaultRule::new("*.seg", Fault::ShortWrite, Trigger::From(0))]));
            // Too long for the journal.
            let outcome = write(&engine, &model, 0, Some(7), 40_000).await;
            std::mem::forget(engine);
            match outcome {
                Err(Error::Poisoned(_)) => Ok(1),
                other => Err(format!("a short write returned {other:?}")),
            }
        }
    });
    let noticed = result.map_err(error_text)??;
    sim.crash(CrashKind::Machine);
    sim.set_faults(Faults::default());
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(error_text)??;
    sim.power_off();
    Ok(noticed)
}

#[test]
fn a_short_io_uring_write_poisons_the_shard() {
    for_seeds(0..8, run_short_write);
}

/// A failed journal is no longer used, and clients do not notice: the logs still have its records
/// in memory.
fn run_journal_failure(seed: u64) -> Result<u64, String> {
    let sim = sim_with(seed, Disk::new());
    let model = Model::default();
    let fault = [Fault::SyncError, Fault::WriteError, Fault::ShortWrite][(seed % 3) as usize];
    let result = sim.block_on({
        let (sim, host, model) = (sim.clone(), sim.host(), Rc::clone(&model));
        async move {
            let engine = open(&host).await.map_err(error_text)?;
            sim.set_faults(Faults::new([FaultRule::new("journal", fault, Trigger::Nth(seed % 24 / 3))]));
            for n in 0..4 * KEYS {
                write(&engine, &model, n % KEYS, Some(n), 100).await.map_err(error_text)?;
                verify_strictly(&engine, &model)?;
            }
            if seed.is_multiple_of(2) {
                engine.close_async().await.map_err(error_text)?;
            }
            std::mem::forget(engine);
            Ok::<u64, String>(sim.counters().fault(fault))
        }
    });
    let injected = result.map_err(error_text)??;
    sim.set_faults(Faults::default());
    sim.crash([CrashKind::Machine, CrashKind::Process][(seed % 2) as usize]);
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(error_text)??;
    sim.power_off();
    Ok(injected)
}

#[test]
fn a_failed_journal_write_is_invisible_to_clients() {
    let injected = for_seeds(0..24, run_journal_failure);
    assert!(injected > 20, "{injected} faults were injected into the journal");
}

/// An open that fails on a sync leaves data that is readable but may never become durable. The next
/// open must not trust it.
fn run_retried_open(seed: u64) -> Result<u64, String> {
    let sim = sim_with(seed, Disk::new());
    let model = Model::default();
    let files = ["*.seg", "superblock", "*/manifest", "*"][(seed % 4) as usize];
    // Half of the seeds fail while the database is created, the others after a process crash.
    if seed.is_multiple_of(2) {
        let (host, model) = (sim.host(), Rc::clone(&model));
        let filled = sim.block_on(async move {
            let engine = open(&host).await.map_err(error_text)?;
            let filled = fill(&engine, &model).await;
            std::mem::forget(engine);
            filled
        });
        filled.map_err(error_text)??;
        sim.crash(CrashKind::Process);
    }
    sim.set_faults(Faults::new([FaultRule::new(files, Fault::SyncError, Trigger::Nth(seed / 8 % 7))]));
    let result = sim.block_on({
        let (sim, host, model) = (sim.clone(), sim.host(), Rc::clone(&model));
        async move {
            let first = open(&host).await;
            sim.set_faults(Faults::default());
            let (engine, refused) = match first {
                Ok(engine) => (engine, 0),
                Err(Error::Io { op: "sync" | "write" | "clear", .. }) => (open(&host).await.map_err(error_text)?, 1),
                Err(error) => return Err(format!("the open failed with {error}")),
            };
            let mut written = Ok(());
            for key in 0..KEYS {
                match write(&engine, &model, key, Some(key + 500), 2_000).await {
                    Ok(()) | Err(Error::Poisoned(_)) => {}
                    Err(error) => written = Err(error.to_string()),
                }
            }
            std::mem::forget(engine);
            written.map(|()| refused)
        }
    });
    let refused = result.map_err(error_text)??;
    sim.crash(CrashKind::Machine);
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(error_text)??;
    sim.power_off();
    Ok(refused)
}

#[test]
fn a_retried_open_does_not_trust_what_a_failed_sync_left() {
    assert!(for_seeds(0..112, run_retried_open) > 10, "too few opens failed");
}

/// A shard that is poisoned while its memory is full immediately fails the stalled writes and all
/// later ones.
fn run_poisoned_while_full(seed: u64) -> Result<u64, String> {
    let sim = sim_with(seed, Disk::new());
    sim.set_faults(Faults::new([FaultRule::new("*/manifest", Fault::SyncError, Trigger::Nth(5))]));
    let host = sim.host();
    let result = sim.block_on(async move {
        let options = Options { shards: Some(1), memtable_bytes: 64 << 10, inbox_len: 4, ..options() };
        let engine = Engine::open_on(host, options).await.map_err(error_text)?;
        let client = engine.client();
        let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
        let mut refused = 0;
        for n in 0..400u64 {
            match client.put(KS, &name(n), &value(n, 3_000), options).await {
                Ok(_) | Err(Error::Busy { .. }) => {}
                Err(Error::Poisoned(_)) => refused += 1,
                Err(error) => return Err(format!("write {n}: {error}")),
            }
        }
        std::mem::forget(engine);
        Ok(refused)
    });
    let refused = result.map_err(error_text)??;
    sim.power_off();
    Ok(refused)
}

#[test]
fn a_poisoned_shard_fails_its_stalled_writes() {
    assert!(for_seeds(0..16, run_poisoned_while_full) > 100, "no shard stopped");
}
