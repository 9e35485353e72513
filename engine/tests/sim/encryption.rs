//! Crashes during conversion, key rotation, backup and restore of an encrypted database. Each can
//! be repeated, loses nothing, and leaves no plaintext.

use std::path::Path;
use std::sync::Arc;

use corering_engine::backup::restore_on;
use corering_engine::encryption::{rotate_key_on, unlock};
use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::salvage::{ConversionKeys, convert_on};
use corering_engine::{EncryptionKey, Engine, Error, Keyspace, Options, RestoreOptions, Result, WriteOptions};
use corering_simulator::harness::{CrashPlan, RunContext, SEEDS_VARIABLE, enumerate};

use crate::support::recovers_for_each_seed;

const SECRET: &[u8] = b"TopSecret";
const STEPS: usize = 6;

/// The model is the number of completed steps.
type Context = RunContext<usize>;

fn host(ctx: &Context, dir: &str) -> Result<Arc<dyn Host>> {
    ctx.host.fs_at(Path::new(dir))?;
    ctx.host.fs().sync_dir(Path::new("")).map_err(|error| Error::io("sync", dir, error))?;
    Ok(ctx.sim.host_at(dir))
}

fn options(key: Option<&EncryptionKey>) -> Options {
    let small = Options { shards: Some(1), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() };
    Options { create_if_missing: key.is_none(), encryption_key: key.cloned(), ..small }
}

/// Whether a database opens. If it does, it must have the data.
async fn opens(host: &Arc<dyn Host>, key: &EncryptionKey) -> Result<bool> {
    let Ok(engine) = Engine::open_on(Arc::clone(host), options(Some(key))).await else { return Ok(false) };
    let value = engine.client().get(Keyspace::DEFAULT, SECRET);
    engine.close_async().await?;
    require(value?.is_some_and(|value| value.bytes == SECRET), "a database opened without its data").map(|()| true)
}

fn require(holds: bool, otherwise: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(Error::invalid(otherwise)) }
}

/// Runs the steps that are not complete yet.
async fn resume(ctx: Context) -> Result<()> {
    let [old, new] = [1, 2].map(|byte| EncryptionKey::new([byte; 32]));
    let (plain, db, backup, restored) =
        (host(&ctx, "plain")?, host(&ctx, "db")?, host(&ctx, "backup")?, host(&ctx, "restored")?);
    let has_secret = |bytes: Vec<u8>| memchr::memmem::find(&bytes, SECRET).is_some();
    let leaks = ctx.sim.disk(|disk| {
        disk.files().iter().any(|(path, _)| !path.contains("plain/") && disk.read(path).is_ok_and(has_secret))
    });
    require(!leaks, "a file has plaintext")?;
    let first = *ctx.model.borrow();
    if first > 2 {
        let fits = [&old, &new].map(|key| unlock(Arc::clone(&backup), Some(key)).is_ok());
        require(fits[0] != fits[1], "exactly one key must fit the backup")?;
    }
    for step in first..STEPS {
        match step {
            0 => {
                let engine = Engine::open_on(Arc::clone(&plain), options(None)).await?;
                let written = engine.client().put(Keyspace::DEFAULT, SECRET, SECRET, WriteOptions::default()).await;
                engine.close_async().await.and(written)?;
            }
            1 if !opens(&db, &old).await? => {
                let keys = ConversionKeys { from: None, to: Some(&old) };
                convert_on(Arc::clone(&plain), Arc::clone(&db), keys, &mut |_| ()).await?;
            }
            2 | 4 => {
                let engine =
                    Engine::open_on(Arc::clone(&db), options(Some(if step == 2 { &old } else { &new }))).await?;
                let report = engine.backup_async("backup").await;
                engine.close_async().await.and(report)?;
            }
            3 => rotate_key_on(&db, &old, &new)?,
            5 if !opens(&restored, &new).await? => {
                let source = unlock(Arc::clone(&backup), Some(&new))?.fs();
                restore_on(&ctx.executor, &source, None, &restored, &RestoreOptions::default()).await?;
            }
            _ => {}
        }
        *ctx.model.borrow_mut() = step + 1;
    }
    require(!opens(&db, &old).await? && opens(&restored, &new).await?, "only the new key must fit")
}

#[test]
fn conversion_rotation_backup_and_restore_survive_every_crash() {
    type Run = LocalFuture<'static, std::result::Result<(), String>>;
    recovers_for_each_seed(0..1, |seed| {
        let mut plan = CrashPlan::new("conversion_rotation_backup_and_restore_survive_every_crash", seed);
        // Use all crash points when seeds are set explicitly.
        plan.points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(40);
        (plan.damages, plan.recovery_crashes) = (1, 1);
        let run = |ctx| -> Run { Box::pin(async { resume(ctx).await.map_err(|error| error.to_string()) }) };
        enumerate(&plan, 0, run, run).map_err(|failure| failure.to_string())
    });
}
