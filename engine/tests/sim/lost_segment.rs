//! A missing log segment. After each crash the last active segment is removed, as an interrupted
//! copy would leave it. The open must either report corruption or still have every acknowledged
//! write.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_engine::format::segment::{DecodedSegmentHeader, SEGMENT_HEADER_LEN, decode, parse_name};
use corering_engine::runtime::{Fs, Host, LocalFuture, OpenMode};
use corering_engine::{Durability, Engine, Error, Keyspace, Options, WriteOptions};
use corering_simulator::harness::{CrashPlan, RunContext, Summary, enumerate};
use corering_simulator::{Rng, SimConfig};

use crate::support::for_each_seed;

const WAL: &str = "shard-0000/wal";

#[derive(Clone, Default, Debug)]
struct Model {
    /// Keys up to this one were acknowledged as durable.
    acknowledged: u32,
    removed: Option<PathBuf>,
}

async fn open(host: &Arc<dyn Host>) -> Result<Engine, Error> {
    let options = Options { shards: Some(1), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() };
    Engine::open_on(Arc::clone(host), options).await
}

async fn scenario(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "lengths");
    let engine = open(&ctx.host).await.map_err(|e| e.to_string())?;
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    for number in 1..=24_u32 {
        // Long values go straight to the log, and short ones through the journal.
        let value = vec![number as u8; *rng.pick(&[100, 7_000, 9_000])];
        let put = engine.client().put(Keyspace::DEFAULT, &number.to_le_bytes(), &value, options);
        put.await.map_err(|e| e.to_string())?;
        ctx.model.borrow_mut().acknowledged = number;
    }
    engine.close_async().await.map_err(|e| e.to_string())
}

/// The last segment with a valid header.
fn last_started_segment(fs: &Arc<dyn Fs>) -> Option<PathBuf> {
    let names = fs.list(Path::new(WAL)).ok()?;
    let is_started = |name: &&String| {
        let file = fs.open(&Path::new(WAL).join(name), OpenMode::Read);
        let mut header = vec![0; SEGMENT_HEADER_LEN];
        let is_read = file.is_ok_and(|file| file.read_all_blocking(0, &mut header).is_ok());
        is_read
            && matches!(decode(&header), DecodedSegmentHeader::Valid(found) if Some(found.sequence) == parse_name(name))
    };
    names.iter().rfind(is_started).map(|name| Path::new(WAL).join(name))
}

async fn check(ctx: RunContext<Model>) -> Result<(), String> {
    let fs = ctx.host.fs();
    let Model { acknowledged, removed } = ctx.model.borrow().clone();
    if removed.is_none()
        && let Some(last) = last_started_segment(&fs)
    {
        // Record this first: the next crash may come before the removal is durable.
        ctx.model.borrow_mut().removed = Some(last.clone());
        fs.remove_file(&last).map_err(|e| e.to_string())?;
        fs.sync_dir(Path::new(WAL)).map_err(|e| e.to_string())?;
    }
    let engine = match open(&ctx.host).await {
        Ok(engine) => engine,
        Err(Error::Corrupt { .. }) => return Ok(()),
        Err(error) => return Err(error.to_string()),
    };
    for number in 1..=acknowledged {
        let found = engine.client().get(Keyspace::DEFAULT, &number.to_le_bytes()).map_err(|e| e.to_string())?;
        if found.is_none() {
            let removed = ctx.model.borrow().removed.clone();
            return Err(format!("opened without {removed:?}, and without key {number} of {acknowledged}"));
        }
    }
    engine.close_async().await.map_err(|e| e.to_string())
}

pub fn run(seed: u64) -> Result<Summary, String> {
    let plan = CrashPlan::new("a_lost_segment_is_detected", seed);
    let config = SimConfig { step_budget: 200_000, ..plan.config.clone() };
    // Recovery of a log without a missing segment has its own tests.
    let plan = CrashPlan { config, damages: 1, points_max: Some(150), recovery_crashes: 0, ..plan };
    let scenario = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx, seed)) };
    let check = |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn a_lost_segment_is_detected() {
    let summaries = for_each_seed(0..2, run);
    assert!(!summaries.is_empty());
}
