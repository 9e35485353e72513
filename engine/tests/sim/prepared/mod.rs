//! Prepared transactions: laws 24 to 26 of docs/internals/prepared.md.

mod crashes;
mod intents;
mod replicas;
mod resources;

use std::mem::ManuallyDrop;

use corering_engine::canary::{Canary, plant};
use corering_engine::prepared::{Prepare, is_intent_conflict};
use corering_engine::{Client, Engine, Error, Keyspace, Options, Pending, TxError, WriteOptions};
use corering_simulator::harness::run_seeds;
use corering_simulator::{CrashKind, Sim};

use crate::support::for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const SEEDS: std::ops::Range<u64> = 0..3;

fn options(shards: u16) -> Options {
    Options { shards: Some(shards), segment_bytes: 256 << 10, memtable_bytes: 64 << 10, ..Options::default() }
}

/// Opens the database, runs `f`, and crashes the machine.
fn epoch<T>(sim: &Sim, shards: u16, f: impl AsyncFnOnce(&Engine, Client) -> Result<T, Error>) -> T {
    let result = sim.block_on(async {
        let engine = ManuallyDrop::new(Engine::open_on(sim.host(), options(shards)).await?);
        f(&engine, engine.client()).await
    });
    sim.crash(CrashKind::Machine);
    result.unwrap_or_else(|stop| panic!("{stop}")).unwrap()
}

/// The scenario passes, and fails with the given words when a canary is planted.
fn check(scenario: fn(u64), canaries: &[(Canary, &str)]) {
    let run = |canary, seed| {
        plant(canary);
        scenario(seed);
        Ok(())
    };
    for_each_seed(SEEDS, |seed| run(None, seed));
    for (canary, words) in canaries {
        let (_, failures) = run_seeds(SEEDS, 1, 1, |seed| run(Some(*canary), seed), |_, _| ());
        let message = failures.first().map_or("it was not found", |failure| &failure.message);
        assert!(message.contains(words), "{canary:?}: {message}");
    }
}

fn named(name: &str) -> Prepare {
    Prepare { name: name.into(), ..Prepare::default() }
}

fn put(db: &Client, key: &[u8], value: &[u8]) -> Pending<()> {
    db.put(KS, key, value, WriteOptions::default()).then(|_| Ok(()))
}

fn get(db: &Client, key: &[u8]) -> Result<String, Error> {
    Ok(db.get(KS, key)?.map_or(String::new(), |value| String::from_utf8(value.bytes).unwrap()))
}

fn is_held<T>(result: Result<T, Error>) -> bool {
    result.is_err_and(|error| is_intent_conflict(&error))
}

fn conflicts<T>(result: Result<T, Error>) -> bool {
    matches!(result, Err(Error::Tx(TxError::Kept { .. })))
}
