//! File growth in a new database, which starts small. Its segments, journal and log buffer grow as
//! they are written, and a crash at any point loses nothing that its durability level guarantees.

use std::sync::Arc;

use corering_engine::runtime::LocalFuture;
use corering_engine::{Durability, Engine, Keyspace, Options, WriteOptions};
use corering_simulator::harness::{CrashPlan, RunContext, SEEDS_VARIABLE, Summary, enumerate};
use corering_simulator::{CrashKind, Sim, SimConfig};

use crate::support::{check_crash_state, recovers_for_each_seed};

const KS: Keyspace = Keyspace::DEFAULT;
/// Enough to reach a 4 MiB segment and continue in it.
const WRITES: u32 = 330;

/// The number of acknowledged keys, and how many of them are durable.
#[derive(Clone, Default, Debug)]
struct Model {
    acknowledged: u32,
    durable: u32,
}

/// Most values fit the initial journal, some the initial log buffer, and some neither.
fn value(n: u32) -> Vec<u8> {
    vec![n as u8; [100, 3000, 20_000, 500, 40_000][n as usize % 5]]
}

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn bytes_of(sim: &Sim, name: &str) -> u64 {
    sim.disk(|disk| disk.files().iter().filter(|(path, _)| path.ends_with(name)).map(|(_, len)| *len).sum())
}

async fn open_and_write(ctx: &RunContext<Model>, writes: u32) -> Result<(), String> {
    let options = Options { shards: Some(1), ..Options::default() };
    let engine = Engine::open_on(Arc::clone(&ctx.host), options).await.map_err(error_text)?;
    let (client, first) = (engine.client(), ctx.model.borrow().acknowledged);
    let outcome = async {
        for n in 0..first {
            if client.get(KS, &n.to_be_bytes()).map_err(error_text)?.map(|value| value.bytes) != Some(value(n)) {
                return Err(format!("write {n} of {first} is lost"));
            }
        }
        for n in first..first + writes {
            let level = if n % 3 == 0 { Durability::None } else { Durability::Sync };
            let options = WriteOptions { durability: Some(level), ..WriteOptions::default() };
            client.put(KS, &n.to_be_bytes(), &value(n), options).await.map_err(error_text)?;
            let mut model = ctx.model.borrow_mut();
            model.acknowledged = n + 1;
            if level == Durability::Sync {
                model.durable = n + 1;
            }
        }
        Ok(())
    };
    outcome.await.and(engine.close_async().await.map_err(error_text))
}

async fn scenario(ctx: RunContext<Model>) -> Result<(), String> {
    open_and_write(&ctx, 2).await?;
    let small = ctx.sim.disk(|disk| disk.bytes_used());
    open_and_write(&ctx, WRITES).await?;
    let grown = ["stage", "journal"].map(|name| bytes_of(&ctx.sim, name));
    if small > 1_000_000 || grown.iter().any(|bytes| *bytes < 4 << 20) {
        return Err(format!("{small} bytes initially; the log buffer and journal grew to {grown:?}"));
    }
    Ok(())
}

async fn check(ctx: RunContext<Model>) -> Result<(), String> {
    if ctx.previous_crash == Some(CrashKind::Machine) {
        let mut model = ctx.model.borrow_mut();
        model.acknowledged = model.durable;
    }
    check_crash_state(&ctx.host).await?;
    open_and_write(&ctx, 5).await
}

fn run(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("growing_files_lose_nothing_at_any_crash", seed);
    plan.config = SimConfig { step_budget: 2_000_000, region_points: false, ..plan.config };
    plan.points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(12);
    (plan.damages, plan.recovery_crashes) = (1, 0);
    let scenario = |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx)) };
    let check = |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn growing_files_lose_nothing_at_any_crash() {
    recovers_for_each_seed(0..2, run);
}
