//! A full disk, and background work that cannot create its files.

use super::*;

fn bytes_used(sim: &Sim) -> u64 {
    sim.disk(|disk| disk.bytes_used())
}

/// A full disk rejects only puts. Once space is freed, writes resume.
fn run_full_disk(seed: u64) -> Result<u64, String> {
    let sim = sim_with(seed, Disk::new());
    let (host, model) = (sim.host(), Model::default());
    let executor = sim.executor("timer");
    let stay_full = seed.is_multiple_of(2);
    let result = sim.block_on({
        let (sim, model) = (sim.clone(), Rc::clone(&model));
        async move {
            // Half of the smallest segment holds seven individually synced deletes.
            let (options, deletes) =
                if seed.is_multiple_of(3) { (options(), KEYS / 2) } else { (large_options(), KEYS) };
            let engine = Engine::open_on(host, options).await.map_err(error_text)?;
            let outcome = async {
                fill(&engine, &model).await?;
                sim.set_capacity(Some(bytes_used(&sim)));
                let mut refused = 0;
                for n in 0..200 {
                    match write(&engine, &model, n % KEYS, Some(1_000 + n), 30_000).await {
                        Ok(()) => {}
                        Err(error @ Error::NoSpace { .. }) if error.is_retryable() => refused += 1,
                        Err(error) => return Err(format!("write {n}: {error}")),
                    }
                }
                if refused == 0 {
                    return Err("the disk never became full".into());
                }
                verify_strictly(&engine, &model)?;
                for key in 0..deletes {
                    write(&engine, &model, key, None, 0).await.map_err(|e| format!("deleting: {e}"))?;
                }
                verify_strictly(&engine, &model)?;
                if !stay_full {
                    sim.set_capacity(None);
                    executor.sleep(Duration::from_secs(5)).await;
                    for key in 0..KEYS {
                        write(&engine, &model, key, Some(5_000 + key), 3_000)
                            .await
                            .map_err(|e| format!("after freeing space: {e}"))?;
                    }
                    engine.checkpoint_async().await.map_err(error_text)?;
                }
                verify_strictly(&engine, &model)?;
                Ok(refused)
            };
            let outcome = outcome.await;
            let closed = engine.close_async().await.map_err(|e| format!("closing: {e}"));
            outcome.and_then(|refused| closed.map(|()| refused))
        }
    });
    let refused = result.map_err(error_text)??;
    sim.set_capacity(None);
    sim.crash(CrashKind::Machine);
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(error_text)??;
    sim.power_off();
    Ok(refused)
}

#[test]
fn a_full_disk_rejects_puts_accepts_deletes_and_recovers_when_space_is_freed() {
    assert!(for_seeds(0..12, run_full_disk) > 0);
}

/// Locks that are held when the disk fills up can be released, individually or by ending their
/// session, and stay released.
fn run_release_on_full_disk(seed: u64) -> Result<u64, String> {
    const LOCKS: usize = 8;
    let sim = sim_with(seed, Disk::new());
    let (host, model) = (sim.host(), Model::default());
    let names: Vec<Vec<u8>> = (0..LOCKS).map(|n| format!("lock:{n}").into_bytes()).collect();
    let result = sim.block_on({
        let (sim, model, names) = (sim.clone(), Rc::clone(&model), names.clone());
        async move {
            let engine = Engine::open_on(host, large_options()).await.map_err(error_text)?;
            let client = engine.client();
            fill(&engine, &model).await?;
            let new = || NewSession { ttl: Duration::from_secs(3600), label: Vec::new() };
            let [one, other] = [client.create_session(new()).await, client.create_session(new()).await];
            let (one, other) = (one.map_err(error_text)?, other.map_err(error_text)?);
            let request = |session| Acquire {
                session,
                mode: Mode::Exclusive,
                wait: Wait::No,
                lease: None,
                durability: Some(Durability::Sync),
            };
            // Each is held twice.
            for (n, name) in names.iter().chain(&names).enumerate() {
                client.acquire(name, request(if n % 2 == 0 { one } else { other })).await.map_err(error_text)?;
            }
            sim.set_capacity(Some(bytes_used(&sim)));
            let mut refused = 0;
            for n in 0..200 {
                match write(&engine, &model, n % KEYS, Some(1_000 + n), 30_000).await {
                    Ok(()) => {}
                    Err(Error::NoSpace { .. }) => refused += 1,
                    Err(error) => return Err(format!("write {n}: {error}")),
                }
            }
            for name in names.iter().chain(&names).step_by(2) {
                let lock = LockHandle { name, session: one, token: None };
                let released = client.release(lock, Some(Durability::Sync)).await;
                released.map_err(|e| format!("a release on a full disk: {e}"))?;
            }
            client.end_session(other).await.map_err(|e| format!("ending a session on a full disk: {e}"))?;
            for name in &names {
                if client.lock_info(name).await.map_err(error_text)?.is_some_and(|info| !info.holds.is_empty()) {
                    return Err("a lock is still held".into());
                }
            }
            if let Ok(grant) = client.acquire(&names[0], request(one)).await {
                return Err(format!("a lock was granted on a full disk: {grant:?}"));
            }
            std::mem::forget(engine);
            Ok(refused)
        }
    });
    let refused = result.map_err(error_text)??;
    sim.crash(CrashKind::Machine);
    let checked = sim.block_on({
        let (sim, host) = (sim.clone(), sim.host());
        async move {
            // The disk is still full.
            let engine =
                Engine::open_on(Arc::clone(&host), large_options()).await.map_err(|e| format!("opening: {e}"))?;
            for name in &names {
                if engine.client().lock_info(name).await.map_err(error_text)?.is_some_and(|info| !info.holds.is_empty())
                {
                    return Err("a released lock is held again after a crash".to_owned());
                }
            }
            sim.set_capacity(None);
            engine.close_async().await.map_err(error_text)
        }
    });
    checked.map_err(error_text)??;
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(error_text)??;
    sim.power_off();
    Ok(refused)
}

#[test]
fn locks_can_be_released_on_a_full_disk() {
    assert!(for_seeds(0..8, run_release_on_full_disk) > 0);
}

/// Background work cannot create tables or segments. Puts fail with the cause, and nothing else
/// blocks.
fn run_blocked_background(seed: u64) -> Result<u64, String> {
    let sim = sim_with(seed, Disk::new());
    let (host, model) = (sim.host(), Model::default());
    let executor = sim.executor("timer");
    let (files, fault) = [
        ("*.table", Fault::NoSpace),
        ("*.table", Fault::WriteError),
        ("*.table", Fault::NameError),
        ("*.seg", Fault::NameError),
    ][(seed % 4) as usize];
    let result = sim.block_on({
        let (sim, model) = (sim.clone(), Rc::clone(&model));
        async move {
            let small = Options { memtable_bytes: 64 << 10, segment_bytes: 256 << 10, ..options() };
            let engine = Engine::open_on(host, small).await.map_err(error_text)?;
            let outcome = async {
                fill(&engine, &model).await?;
                sim.set_faults(Faults::new([FaultRule::new(files, fault, Trigger::From(0))]));
                let mut refused = 0;
                for n in 0..400 {
                    match write(&engine, &model, n % KEYS, Some(1_000 + n), 5_000).await {
                        Ok(()) => {}
                        Err(error @ Error::NoSpace { .. }) if fault == Fault::NoSpace && error.is_retryable() => {
                            refused += 1;
                        }
                        Err(error @ Error::Io { .. }) if fault != Fault::NoSpace && !error.may_have_committed() => {
                            refused += 1;
                        }
                        Err(error) => return Err(format!("write {n}: {error}")),
                    }
                }
                if refused == 0 {
                    return Err("no write was rejected".into());
                }
                verify_strictly(&engine, &model)?;
                for key in 0..KEYS {
                    write(&engine, &model, key, None, 0).await.map_err(|e| format!("deleting: {e}"))?;
                }
                verify_strictly(&engine, &model)?;
                sim.set_faults(Faults::default());
                executor.sleep(Duration::from_secs(5)).await;
                for key in 0..KEYS {
                    let put = write(&engine, &model, key, Some(5_000 + key), 3_000).await;
                    put.map_err(|e| format!("after the fault was cleared: {e}"))?;
                }
                engine.checkpoint_async().await.map_err(error_text)?;
                verify_strictly(&engine, &model)?;
                Ok(refused)
            };
            let outcome = outcome.await;
            let closed = engine.close_async().await.map_err(|e| format!("closing: {e}"));
            outcome.and_then(|refused| closed.map(|()| refused))
        }
    });
    let refused = result.map_err(|stop| format!("{files} {fault:?}: {stop}"))??;
    sim.crash(CrashKind::Machine);
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(error_text)??;
    sim.power_off();
    Ok(refused)
}

#[test]
fn without_new_tables_or_segments_puts_fail_but_deletes_and_reads_work() {
    assert!(for_seeds(0..16, run_blocked_background) > 0);
}

/// On a full disk, a value larger than the preallocated segment is rejected and blocks no other
/// write.
#[test]
fn a_value_larger_than_any_segment_is_rejected_on_a_full_disk() {
    let sim = sim_with(5, Disk::new());
    let (host, model) = (sim.host(), Model::default());
    sim.block_on({
        let (sim, model) = (sim.clone(), Rc::clone(&model));
        async move {
            let engine = open(&host).await.unwrap();
            fill(&engine, &model).await.unwrap();
            sim.set_capacity(Some(bytes_used(&sim)));
            let refused = write(&engine, &model, 1, Some(9), 200_000).await;
            assert!(matches!(refused, Err(Error::NoSpace { .. })), "{refused:?}");
            write(&engine, &model, 1, None, 0).await.unwrap();
            write(&engine, &model, 2, Some(10), 100).await.unwrap();
            verify_strictly(&engine, &model).unwrap();
            engine.close_async().await.unwrap();
        }
    })
    .unwrap();
    sim.power_off();
}
