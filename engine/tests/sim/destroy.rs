//! A crash at every point of a destroy leaves the intact database, one that refuses to open, or
//! none. The next destroy finishes the work.

use std::path::Path;
use std::sync::Arc;

use corering_engine::destroy::destroy_on;
use corering_engine::runtime::LocalFuture;
use corering_engine::{Engine, Error, Keyspace, Options, WriteOptions};
use corering_simulator::harness::{CrashPlan, RunContext, enumerate};

use crate::support::recovers_for_each_seed;

const KEYS: u8 = 4;

#[derive(Clone, Copy, Default, PartialEq, Debug)]
enum Phase {
    #[default]
    Filling,
    Destroying,
    Destroyed,
}

async fn open(ctx: &RunContext<Phase>, create_if_missing: bool) -> Result<Engine, Error> {
    let small = Options { segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() };
    Engine::open_on(Arc::clone(&ctx.host), Options { shards: Some(2), create_if_missing, ..small }).await
}

async fn scenario(ctx: RunContext<Phase>) -> Result<(), Error> {
    let engine = open(&ctx, true).await?;
    for key in 0..KEYS {
        engine.client().put(Keyspace::DEFAULT, &[key], b"value", WriteOptions::default()).await?;
    }
    engine.close_async().await?;
    *ctx.model.borrow_mut() = Phase::Destroying;
    destroy_on(&*ctx.host)?;
    *ctx.model.borrow_mut() = Phase::Destroyed;
    Ok(())
}

async fn check(ctx: RunContext<Phase>) -> Result<(), Error> {
    let phase = *ctx.model.borrow();
    if phase != Phase::Filling {
        match open(&ctx, false).await {
            Ok(engine) => {
                let has = |key: &u8| matches!(engine.client().get(Keyspace::DEFAULT, &[*key]), Ok(Some(_)));
                let found = (0..KEYS).filter(has).count();
                engine.close_async().await?;
                if phase == Phase::Destroyed || found != usize::from(KEYS) {
                    return Err(Error::invalid(format!("opened with {found} keys in phase {phase:?}")));
                }
            }
            Err(Error::Incompatible { .. }) if phase == Phase::Destroying => {}
            Err(Error::InvalidArgument { what }) if what.contains("holds no database") => {}
            Err(error) => return Err(error),
        }
    }
    destroy_on(&*ctx.host)?;
    let left = ctx.host.fs().list(Path::new("")).map_err(|error| Error::io("list", "", error))?;
    if left.iter().all(|name| name == "LOCK") { Ok(()) } else { Err(Error::invalid(format!("{left:?} are left"))) }
}

#[test]
fn a_destroy_is_atomic_and_can_be_repeated_after_every_crash() {
    type Run = LocalFuture<'static, Result<(), String>>;
    recovers_for_each_seed(0..2, |seed| {
        let mut plan = CrashPlan::new("a_destroy_is_atomic_and_can_be_repeated_after_every_crash", seed);
        plan.recovery_crashes = 1;
        let scenario = |ctx| -> Run { Box::pin(async { scenario(ctx).await.map_err(|error| error.to_string()) }) };
        let check = |ctx| -> Run { Box::pin(async { check(ctx).await.map_err(|error| error.to_string()) }) };
        enumerate(&plan, Phase::default(), scenario, check).map_err(|failure| failure.to_string())
    });
}
