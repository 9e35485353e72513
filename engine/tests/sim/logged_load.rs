//! Bulk loads that go through the log, in the simulation. A load is complete or absent after a
//! crash, after a failover, on every replica and in every restore, and leaves no staged entries.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::backup::restore_on;
use corering_engine::canary::Canary;
use corering_engine::raft::RaftGroup;
use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::{
    Client, CommitTs, Engine, Error, Expiry, KEY_LEN_MAX, Keyspace, LoadMonitor, LoadPhase, NewSession, Options,
    RestoreOptions, ScanRange, WatchKeys, WatchOptions, WriteOptions,
};
use corering_format::staged_load::STAGED;
use corering_simulator::harness::{CrashPlan, RunContext, SEEDS_VARIABLE, Summary, enumerate};
use corering_simulator::{CrashKind, Fault, FaultRule, Rng, Sim, SimConfig, Trigger};
use futures_lite::future::zip;

use crate::bulk_load::{
    KEYS, LOADED, Model, expect_generation, fill, key, load_next, read_generation, simulate, with_engine, write_next,
};
use crate::joining::{ClusterState, MS, NODES, TestCluster, node, run_with, text};
use crate::planted::assert_detected;
use crate::support::{check_crash_state, for_each_seed, recovers_for_each_seed};

fn options(shards: u16) -> Options {
    Options { keep_log: Some("archive".into()), ..crate::bulk_load::options(shards) }
}

async fn count_staged(client: &Client) -> Result<usize, String> {
    let snapshot = client.snapshot_async().await.map_err(text)?;
    Ok(client.scan_async(&snapshot, ScanRange::all(STAGED)).await.map_err(text)?.count())
}

async fn expect_nothing_staged(client: &Client) -> Result<(), String> {
    match count_staged(client).await? {
        0 => Ok(()),
        count => Err(format!("{count} staged entries are left")),
    }
}

async fn recover(ctx: RunContext<Model>, shards: u16) -> Result<(), String> {
    check_crash_state(&ctx.host).await?;
    let body = async |engine: &Engine| {
        let (client, model) = (engine.client(), ctx.model.borrow().clone());
        let found = read_generation(&client).await?;
        if found != model.generation && Some(found) != model.pending {
            return Err(format!("recovered generation {found}, but clients know {model:?}"));
        }
        *ctx.model.borrow_mut() = Model { generation: found, pending: None, ..model };
        expect_nothing_staged(&client).await
    };
    with_engine(&ctx.host, options(shards), body).await
}

/// Crashes at every point of one load's commit.
fn run_commit_crashes(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("every_step_of_a_logged_load_survives_a_crash", seed);
    (plan.damages, plan.recovery_crashes) = (1, 0);
    let large = |shards| Options { memtable_bytes: 32 << 10, ..options(shards) };
    let scenario = async move |ctx: RunContext<Model>| {
        let body = async |engine: &Engine| {
            let load = fill(&engine.client(), 1).await.map_err(text)?;
            ctx.model.borrow_mut().pending = Some(1);
            load.commit().await.map_err(text)?;
            *ctx.model.borrow_mut() = Model { generation: 1, ..Model::default() };
            Ok(())
        };
        with_engine(&ctx.host, large(2), body).await
    };
    let scenario = move |ctx| -> LocalFuture<'static, _> { Box::pin(async move { scenario(ctx).await }) };
    let recover = move |ctx| -> LocalFuture<'static, _> { Box::pin(recover(ctx, 2 + (seed % 2) as u16)) };
    enumerate(&plan, Model::default(), scenario, recover).map_err(text)
}

#[test]
fn every_step_of_a_logged_load_survives_a_crash() {
    recovers_for_each_seed(0..2, run_commit_crashes);
}

#[test]
fn a_recovery_that_ignores_the_marker_is_detected() {
    assert_detected(Canary::SkipLoadMarker, 2, run_commit_crashes, &["has part of a load"]);
}

#[test]
fn logged_loads_beside_readers_and_writers_survive_crashes() {
    recovers_for_each_seed(0..3, |seed| {
        let mut plan = CrashPlan::new("logged_loads_beside_readers_and_writers_survive_crashes", seed);
        plan.config = SimConfig { step_budget: 2_000_000, ..plan.config };
        // Use all crash points when seeds are set explicitly.
        plan.points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(6);
        (plan.damages, plan.recovery_crashes) = (1, 1);
        let (before, after) = [(3, 3), (1, 2), (3, 1)][(seed % 3) as usize];
        let scenario = async move |ctx: RunContext<Model>| {
            let body = async |engine: &Engine| {
                write_next(&ctx, &engine.client()).await?;
                load_next(&ctx, &engine.client()).await?;
                load_next(&ctx, &engine.client()).await?;
                write_next(&ctx, &engine.client()).await
            };
            with_engine(&ctx.host, options(before), body).await
        };
        let scenario = move |ctx| -> LocalFuture<'static, _> { Box::pin(async move { scenario(ctx).await }) };
        let recover = move |ctx| -> LocalFuture<'static, _> { Box::pin(recover(ctx, after)) };
        enumerate(&plan, Model::default(), scenario, recover).map_err(text)
    });
}

#[test]
fn concurrent_and_abandoned_loads_leave_nothing_behind() {
    let run = async |sim: &Sim, host: Arc<dyn Host>| {
        let body = async |engine: &Engine| {
            let (client, before) = (engine.client(), engine.client().last_commit());
            let abandoned = fill(&client, 9).await.map_err(text)?;
            assert!(count_staged(&client).await? > 0);
            let (first, second) = (fill(&client, 4).await.map_err(text)?, fill(&client, 5).await.map_err(text)?);
            drop(abandoned);
            let (first, second) = zip(first.commit(), second.commit()).await;
            let (first, second) = (first.map_err(text)?, second.map_err(text)?);
            expect_generation(&client, if first > second { 4 } else { 5 }).await?;
            sim.executor("timer").sleep(100 * MS).await;
            expect_nothing_staged(&client).await?;
            let from_before = WatchOptions { from: Some(before), ..WatchOptions::default() };
            let event = async { client.watch(LOADED, WatchKeys::Prefix(Vec::new()), from_before)?.next().await };
            assert!(matches!(event.await, Err(Error::Compacted { .. })));
            engine.compact_async().await.map_err(text)
        };
        with_engine(&host, options(3), body).await?;
        let report = corering_engine::check::check_on(host, &mut |_| ()).await.map_err(text)?.to_string();
        assert!(!report.contains("no manifest lists"), "{report}");
        Ok(())
    };
    for_each_seed(0..6, |seed| simulate(seed, run));
}

#[test]
fn a_live_watch_gets_a_logged_load_as_one_event() {
    let run = async |sim: &Sim, host: Arc<dyn Host>| {
        let body = async |engine: &Engine| {
            let client = engine.client();
            let watch = client.watch(LOADED, WatchKeys::Prefix(Vec::new()), WatchOptions::default()).map_err(text)?;
            sim.executor("timer").sleep(10 * MS).await;
            let version = fill(&client, 2).await.map_err(text)?.commit().await.map_err(text)?;
            let next = client.put(LOADED, b"next", b"", WriteOptions::default()).await.map_err(text)?;
            for expected in [(version, KEYS as usize), (next, 1)] {
                let event = watch.next().await.map_err(text)?;
                assert_eq!((event.at, event.changes.len()), expected);
            }
            Ok(())
        };
        with_engine(&host, options(3), body).await
    };
    for_each_seed(0..4, |seed| simulate(seed, run));
}

/// Reopens the database, and checks it against the result of the commit of generation 3.
async fn check_outcome(host: &Arc<dyn Host>, committed: Result<CommitTs, Error>) -> Result<&'static str, String> {
    let read = async |engine: &Engine| {
        expect_nothing_staged(&engine.client()).await?;
        read_generation(&engine.client()).await
    };
    match (&committed, with_engine(host, options(2), read).await?) {
        (Ok(_), 3) => Ok("committed"),
        (Err(error), 1 | 3) if error.may_have_committed() => Ok("unknown"),
        (Err(_), 1) => Ok("failed"),
        (_, found) => Err(format!("found generation {found} after {committed:?}")),
    }
}

#[test]
fn a_close_during_the_commit_keeps_exactly_an_acknowledged_load() {
    let run = async |sim: &Sim, host: Arc<dyn Host>| {
        let start = async |engine: &Engine| {
            fill(&engine.client(), 1).await.map_err(text)?.commit().await.map_err(text)?;
            let commit = fill(&engine.client(), 3).await.map_err(text)?.commit();
            sim.executor("timer").sleep(Duration::from_micros((sim.seed() % 48).pow(3))).await;
            Ok(commit)
        };
        let commit = with_engine(&host, options(2), start).await?;
        check_outcome(&host, commit.await).await
    };
    let outcomes: BTreeSet<&str> = for_each_seed(0..48, |seed| simulate(seed, run)).into_values().collect();
    assert_eq!(outcomes, BTreeSet::from(["committed", "failed"]));
}

/// Fails each of the first writes and syncs of a commit in turn.
#[test]
fn a_disk_fault_leaves_the_load_complete_or_absent_as_reported() {
    const FAULTS: [(&str, Fault); 6] = [
        ("*manifest", Fault::NoSpace),
        ("*manifest", Fault::SyncError),
        ("*.table", Fault::NoSpace),
        ("*.table", Fault::LostWrite),
        ("*.seg", Fault::WriteError),
        ("*journal", Fault::WriteError),
    ];
    let run = async |sim: &Sim, host: Arc<dyn Host>| {
        let (files, fault) = FAULTS[sim.seed() as usize % FAULTS.len()];
        let engine = Engine::open_on(Arc::clone(&host), options(2)).await.map_err(text)?;
        let committed = async {
            fill(&engine.client(), 1).await?.commit().await?;
            let load = fill(&engine.client(), 3).await?;
            sim.add_fault(FaultRule::new(files, fault, Trigger::Nth(sim.seed() % 72 / FAULTS.len() as u64)));
            load.commit().await
        };
        let committed = committed.await;
        sim.set_faults_enabled(false);
        // A shard that has stopped reports that again.
        let _ = engine.close_async().await;
        drop(engine);
        check_outcome(&host, committed).await.map_err(|error| format!("{fault:?} in {files}: {error}"))
    };
    let outcomes: BTreeSet<&str> = for_each_seed(0..72, |seed| simulate(seed, run)).into_values().collect();
    assert_eq!(outcomes, BTreeSet::from(["committed", "failed", "unknown"]));
}

/// Restores `backup` up to `until_ms`, or without the archive if that is `None`.
async fn restore(sim: &Sim, backup: &str, until_ms: Option<u64>) -> Result<Arc<dyn Host>, String> {
    let dir = format!("restored-{backup}-{until_ms:?}");
    let [backup, archive, _] = [backup, "archive", &dir].map(|dir| sim.host().fs_at(dir.as_ref()).unwrap());
    let (restored, executor) = (sim.host_at(&dir), sim.executor("restore"));
    let archive = until_ms.map(|_| &archive);
    restore_on(&executor, &backup, archive, &restored, &RestoreOptions { until_ms }).await.map_err(text)?;
    Ok(restored)
}

/// The backup `early` has another shard count than the archive, and `during` has part of a load.
#[test]
fn a_restore_has_all_of_a_load_or_nothing() {
    const OTHER: Keyspace = Keyspace(2);
    let run = async |sim: &Sim, host: Arc<dyn Host>| {
        let (timer, write, long_key) = (sim.executor("timer"), WriteOptions::default(), vec![7; KEY_LEN_MAX]);
        let sealed_time = async || {
            timer.sleep(2000 * MS).await;
            host.clock().wall_ms()
        };
        let (early, later) = [(2, 3), (3, 1), (1, 2)][(sim.seed() % 3) as usize];
        with_engine(&host, options(early), async |engine| engine.backup_async("early").await.map_err(text)).await?;
        let history = async |engine: &Engine| {
            let client = engine.client();
            fill(&client, 1).await?.commit().await?;
            let session = NewSession { ttl: Duration::from_secs(3600), label: Vec::new() };
            let session = client.create_session(session).await?;
            for name in [&b"owned"[..], b"still owned"] {
                client.put(OTHER, name, b"old", WriteOptions { session: Some(session), ..write }).await?;
            }
            client.put(OTHER, b"expired", b"old", write).await?;
            let mut load = fill(&client, 2).await?;
            engine.backup_async("during").await?;
            let before = sealed_time().await;
            load.put_async(OTHER, b"expired", b"new", Expiry(1)).await?;
            load.put_async(OTHER, b"owned", b"new", Expiry::NEVER).await?;
            load.put_async(OTHER, &long_key, b"new", Expiry::NEVER).await?;
            for number in 0..8 {
                load.put_async(OTHER, &key(number), b"new", Expiry::NEVER).await?;
            }
            let version = load.commit().await?;
            for number in 0..8 {
                client.put(OTHER, &key(number), b"newest", write).await?;
            }
            Ok::<_, Error>((session, version, before, sealed_time().await))
        };
        let (session, version, before, after) =
            with_engine(&host, options(later), async |engine| history(engine).await.map_err(text)).await?;
        let restores = [("during", None), ("during", Some(before)), ("early", Some(before))];
        for (backup, until_ms) in restores.into_iter().chain([("during", Some(after)), ("early", Some(after))]) {
            let has_load = until_ms == Some(after);
            let verify = async |engine: &Engine| {
                let client = engine.client();
                expect_generation(&client, 1 + u8::from(has_load)).await?;
                expect_nothing_staged(&client).await?;
                client.kill_session(session.id).await.map_err(text)?;
                let get = |key: &[u8]| client.get(OTHER, key).unwrap().map(|value| (value.bytes, value.version));
                let loaded = has_load.then(|| (b"new".to_vec(), version));
                assert_eq!([get(b"owned"), get(&long_key), get(b"still owned")], [loaded.clone(), loaded, None]);
                assert_eq!(get(b"expired").is_none(), has_load);
                let newest = (0..8).filter(|number| get(&key(*number)).is_some_and(|(value, _)| value == b"newest"));
                assert_eq!(newest.count(), if has_load { 8 } else { 0 });
                Ok(())
            };
            let restored = restore(sim, backup, until_ms).await?;
            with_engine(&restored, crate::bulk_load::options(2), verify).await.map_err(|e| format!("{backup}: {e}"))?;
        }
        Ok(())
    };
    for_each_seed(0..6, |seed| simulate(seed, run));
}

/// Runs `task` on the leader, again after a failover, until it returns a value.
pub fn on_leader<T: 'static>(
    group: &TestCluster,
    task: impl AsyncFn(Client) -> Result<T, String> + Clone + 'static,
) -> Result<T, String> {
    for _ in 0..100 {
        group.wait_until("no leader serves", |shared| shared.leader().is_some() && shared.client.borrow().is_some())?;
        let ((leader, _), client) = (group.shared.leader().unwrap(), group.shared.client.borrow().clone().unwrap());
        let (outcome, task) = (Rc::new(RefCell::new(None)), task.clone());
        let result = Rc::clone(&outcome);
        drop(group.shared.world.machine(node(leader)).spawn("task", async move {
            let value = if client.let_in().await.is_ok() { Some(task(client.clone()).await) } else { None };
            result.replace(Some(if client.let_in().await.is_ok() { value } else { None }));
        }));
        group.wait_until("the task does not end", |_| outcome.borrow().is_some())?;
        if let Some(value) = outcome.take().flatten() {
            return value;
        }
    }
    Err("the leader keeps changing".to_owned())
}

/// The generation and version of the loaded keys.
async fn loaded_state(client: Client) -> Result<(u8, Option<CommitTs>), String> {
    let version = |number| client.get(LOADED, &key(number)).unwrap().map(|value| value.version);
    let generation = read_generation(&client).await?;
    let is_one_commit = (0..KEYS).all(|number| version(number) == version(0));
    if is_one_commit { Ok((generation, version(0))) } else { Err("the keys have several versions".to_owned()) }
}

/// Unlike [`ClusterState::are_all_voters`], this does not count a replica that has lost its data.
pub fn has_three_current_voters(shared: &ClusterState) -> bool {
    let Some((_, status)) = shared.leader() else { return false };
    let votes = |id| status.members.iter().any(|member| member.id == id && member.is_voter);
    let is_settled = status.members.len() == NODES;
    is_settled && shared.nodes.borrow().iter().all(|node| node.as_ref().is_some_and(|node| votes(node.status().id)))
}

thread_local! {
    /// Whether each interrupted load of this thread's run had begun its commit, and whether it survived.
    static INTERRUPTED: RefCell<BTreeSet<(bool, bool)>> = RefCell::default();
}

/// Disturbs each load while it stages, while it writes its run, or just after it logs its marker.
fn load_with_faults(group: &TestCluster, rng: &mut Rng) -> Result<(), String> {
    (0..NODES).for_each(|at| group.start_node(at));
    let mut state = (0, None);
    for generation in 1..=6 {
        // The users' writes would keep the replicas from ever being equal.
        group.shared.oracle.stop.set(generation > 3);
        group.wait_until("not all nodes are voters", has_three_current_voters)?;
        let client = on_leader(group, async |client| Ok(client))?;
        let (leader, before) = (group.shared.leader().ok_or("the leader is gone")?.0, client.last_commit());
        let (monitor, outcome) = (Rc::new(RefCell::new(None::<LoadMonitor>)), Rc::new(Cell::new(None)));
        let (own_client, own_monitor, own_outcome) = (client.clone(), Rc::clone(&monitor), Rc::clone(&outcome));
        drop(group.shared.world.machine(node(leader)).spawn("loader", async move {
            let committed = async {
                let load = fill(&own_client, generation).await?;
                own_monitor.replace(Some(load.monitor()));
                load.commit().await
            };
            own_outcome.set(Some(committed.await.map_err(|error| error.may_have_committed())));
        }));
        let stage = rng.below(4);
        let is_due = || match stage {
            0 => true,
            1 => monitor.borrow().as_ref().is_some_and(|monitor| monitor.progress().phase == LoadPhase::Committing),
            _ => client.last_commit().0 > before.0 + (1 << 25),
        };
        while !is_due() && outcome.get().is_none() {
            group.run_for(MS / 10)?;
        }
        // Staging is often over within a millisecond, so half of its faults come early.
        let staging = if generation % 2 == 0 { 5 } else { 100 };
        group.run_for(MS / 10 * rng.below(if stage == 0 { staging } else { 30 }) as u32)?;
        drop(client);
        let follower = (leader + 1 + rng.index(NODES - 1)) % NODES;
        let fault = rng.below(5);
        let victim = if fault < 2 { leader } else { follower };
        if fault == 2 {
            (0..NODES).filter(|at| *at != leader).for_each(|at| group.shared.world.partition(node(leader), node(at)));
            group.wait_until("the load outlives its leader", |_| outcome.get().is_some())?;
            group.shared.world.heal();
        } else {
            group.crash(victim, if rng.coin() { CrashKind::Process } else { CrashKind::Machine });
            group.shared.is_wiped[victim].set(fault == 3);
            group.start_node(victim);
            if victim == leader {
                group.shared.client.take();
            } else {
                group.wait_until("the load does not end", |_| outcome.get().is_some())?;
            }
        }
        let found = on_leader(group, loaded_state)?;
        let has_begun_commit = monitor.borrow().is_some();
        match outcome.get() {
            Some(Ok(version)) if found == (generation, Some(version)) => {}
            Some(Err(false)) if found == state => {}
            None | Some(Err(true)) if found == state || has_begun_commit && found.0 == generation => {
                INTERRUPTED.with_borrow_mut(|seen| seen.insert((has_begun_commit, found != state)));
            }
            outcome => return Err(format!("load {generation} ended with {outcome:?}, and the leader has {found:?}")),
        }
        state = found;
        on_leader(group, async |client| expect_nothing_staged(&client).await)?;
    }
    group.wait_until("the replicas do not converge", ClusterState::has_converged)?;
    for at in 0..NODES {
        let found = group.inspect(at, async |client| {
            expect_nothing_staged(&client).await?;
            loaded_state(client).await
        })?;
        if found != state {
            return Err(format!("node {at} has {found:?} instead of {state:?}"));
        }
    }
    Ok(())
}

fn run_cluster(seed: u64) -> Result<BTreeSet<(bool, bool)>, String> {
    run_with(seed, load_with_faults).map(|_| INTERRUPTED.take())
}

#[test]
fn replicas_agree_on_loads_through_failovers_restarts_and_snapshots() {
    let interrupted: BTreeSet<_> = for_each_seed(0..12, run_cluster).into_values().flatten().collect();
    assert_eq!(interrupted, BTreeSet::from([(false, false), (true, false), (true, true)]));
}

#[test]
fn a_follower_that_ignores_the_marker_is_detected() {
    assert_detected(Canary::SkipLoadMarker, 6, run_cluster, &["has part of a load"]);
}
