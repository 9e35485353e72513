//! A durable delete that finds its key absent, because of a delete that is not durable yet.

use std::sync::Arc;

use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::{Client, Condition, Durability, Engine, Keys, Keyspace, Options, Result, WriteOptions};
use corering_simulator::harness::{CrashPlan, RunContext, enumerate};

use crate::support::recovers_for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const KEY: &[u8] = b"key";

#[derive(Clone, Copy)]
enum Call {
    Delete,
    DeleteIf,
    OverShards,
    BesideAWrite,
}

fn at(level: Durability) -> WriteOptions {
    WriteOptions { durability: Some(level), ..WriteOptions::default() }
}

async fn open(host: &Arc<dyn Host>) -> Result<Engine> {
    let options = Options { shards: Some(2), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() };
    Engine::open_on(Arc::clone(host), options).await
}

async fn delete_again(client: &Client, call: Call) -> Result<()> {
    let elsewhere = (0..=u8::MAX).map(|byte| [byte]).find(|key| client.shard_of(key) != client.shard_of(KEY)).unwrap();
    let options = at(Durability::Sync);
    match call {
        Call::Delete => client.delete(KS, KEY, options).await.map(drop),
        Call::DeleteIf => client.delete_if(KS, KEY, Condition::Absent, options).await.map(drop),
        Call::OverShards | Call::BesideAWrite => {
            let done = client.run_over(Keys::All, Vec::new(), options, move |tx| {
                tx.revoke_refill(KS, KEY);
                if matches!(call, Call::BesideAWrite) { tx.delete(KS, &elsewhere) } else { Ok(()) }
            });
            done.await
        }
    }
}

/// The model says whether the durable delete was acknowledged.
async fn scenario(ctx: RunContext<bool>, call: Call) -> Result<()> {
    let engine = open(&ctx.host).await?;
    let client = engine.client();
    client.put(KS, KEY, b"value", at(Durability::Sync)).await?;
    client.delete(KS, KEY, at(Durability::None)).await?;
    delete_again(&client, call).await?;
    *ctx.model.borrow_mut() = true;
    engine.close_async().await
}

async fn has_returned(ctx: RunContext<bool>) -> Result<bool> {
    let engine = open(&ctx.host).await?;
    let found = engine.client().get(KS, KEY);
    engine.close_async().await?;
    Ok(found?.is_some() && *ctx.model.borrow())
}

#[test]
fn no_crash_brings_the_key_back() {
    for call in [Call::Delete, Call::DeleteIf, Call::OverShards, Call::BesideAWrite] {
        let scenario = move |ctx| -> LocalFuture<'static, _> {
            Box::pin(async move { scenario(ctx, call).await.map_err(|error| error.to_string()) })
        };
        let check = |ctx| -> LocalFuture<'static, _> {
            Box::pin(async move {
                match has_returned(ctx).await.map_err(|error| error.to_string())? {
                    true => Err("the key is back".to_owned()),
                    false => Ok(()),
                }
            })
        };
        recovers_for_each_seed(0..1, |seed| {
            let plan = CrashPlan { damages: 2, ..CrashPlan::new("no_crash_brings_the_key_back", seed) };
            enumerate(&plan, false, scenario, check).map_err(|failure| failure.to_string())
        });
    }
}
