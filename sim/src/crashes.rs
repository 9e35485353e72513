//! Exhaustive crash testing. Each script runs once, then again with a crash at each of its writes,
//! syncs, renames, removals and stores. Both process and machine crashes are injected, with several
//! patterns of damage, and up to two more crashes during recovery.
//!
//! Guards: after every chain of crashes, each shard holds a prefix of its writes that includes
//! every acknowledged one. Batches are atomic, expiry times are as written, and a value that was
//! read once is never lost.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::{
    Client, CommitTs, Durability, Engine, Error, Expiry, Keyspace, Kind, Options, TransactionOptions, WriteBatch,
    WriteOptions,
};
use corering_simulator::SimConfig;
use corering_simulator::harness::{CrashPlan, Failure, RunContext, Summary, enumerate, replay};

use crate::scenario::REPLAY_SEPARATOR;
use crate::stats::RunStats;
use crate::support::{Storage, check_after_crash, check_closed, text};
use crate::swarm::model::{Content, KeyState, Model};

/// Later than the end of any run.
const FAR_FUTURE: Expiry = Expiry(4_000_000_000_000);
/// Long before the start of the first run.
const PAST: Expiry = Expiry(1);

const SYNC: Durability = Durability::Sync;
const NO_SYNC: Durability = Durability::None;

/// One step of a script; keys are numbers.
#[derive(Clone, Copy, Debug)]
enum Step {
    Put(usize, usize, Durability),
    Expiring(usize, Expiry, Durability),
    Delete(usize, Durability),
    /// Puts all keys on the given key's shard, except that it deletes every third key.
    Batch(usize, Durability),
    /// A transaction that reads the given key, then updates all keys of all shards in one commit.
    Commit(usize, Durability),
    Checkpoint,
    Sync,
    /// Closes the database and reopens it with this number of shards.
    Reopen(u16),
}
use Step::*;

/// A named sequence of steps, with the initial number of shards.
pub struct Script {
    pub name: &'static str,
    shards: u16,
    steps: &'static [Step],
}

const KEYS: usize = 8;

pub const SCRIPTS: [Script; 10] = [
    Script { name: "create", shards: 3, steps: &[] },
    Script {
        name: "put",
        shards: 2,
        steps: &[
            Put(0, 20, SYNC),
            Put(1, 9_000, NO_SYNC),
            Put(2, 300, NO_SYNC),
            Put(0, 3_000, NO_SYNC),
            Put(3, 8, SYNC),
            Put(1, 8, NO_SYNC),
        ],
    },
    Script {
        name: "batch",
        shards: 2,
        steps: &[
            Batch(0, SYNC),
            Batch(1, NO_SYNC),
            Batch(2, NO_SYNC),
            Put(3, 200, SYNC),
            Batch(0, NO_SYNC),
            Batch(5, SYNC),
        ],
    },
    Script {
        name: "delete",
        shards: 2,
        steps: &[
            Put(0, 50, SYNC),
            Put(1, 50, NO_SYNC),
            Delete(0, NO_SYNC),
            Delete(1, SYNC),
            Put(0, 9, NO_SYNC),
            Checkpoint,
            Delete(0, SYNC),
            Checkpoint,
            Put(1, 9, SYNC),
        ],
    },
    Script {
        name: "ttl",
        shards: 2,
        steps: &[
            Expiring(0, FAR_FUTURE, SYNC),
            Expiring(1, PAST, NO_SYNC),
            Put(2, 50, NO_SYNC),
            Expiring(2, PAST, SYNC),
            Checkpoint,
            Expiring(0, PAST, SYNC),
            Expiring(3, FAR_FUTURE, NO_SYNC),
            Put(1, 20, SYNC),
        ],
    },
    Script {
        name: "checkpoint",
        shards: 2,
        steps: &[
            Put(0, 500, NO_SYNC),
            Put(1, 9_000, SYNC),
            Checkpoint,
            Put(0, 20, SYNC),
            Delete(1, NO_SYNC),
            Checkpoint,
            Put(2, 300, NO_SYNC),
            Sync,
            Put(3, 9, NO_SYNC),
        ],
    },
    Script {
        name: "merge",
        shards: 1,
        steps: &[
            Put(0, 50, SYNC),
            Checkpoint,
            Put(1, 50, SYNC),
            Checkpoint,
            Put(0, 9, SYNC),
            Checkpoint,
            Delete(1, SYNC),
            Checkpoint,
            Put(2, 9, SYNC),
            Checkpoint,
            Put(3, 9, SYNC),
            Checkpoint,
            Put(0, 8, SYNC),
            Checkpoint,
            Put(4, 9, NO_SYNC),
            Checkpoint,
            Put(1, 30, SYNC),
        ],
    },
    Script {
        name: "reshard",
        shards: 2,
        steps: &[
            Batch(0, SYNC),
            Batch(1, SYNC),
            Checkpoint,
            Put(2, 100, SYNC),
            Reopen(3),
            Put(2, 9, SYNC),
            Delete(3, SYNC),
            Reopen(1),
            Put(3, 9, SYNC),
            Reopen(2),
        ],
    },
    Script {
        name: "commit",
        shards: 3,
        steps: &[
            Put(0, 50, NO_SYNC),
            Commit(0, SYNC),
            Put(1, 50, NO_SYNC),
            Commit(1, NO_SYNC),
            Checkpoint,
            Put(2, 300, NO_SYNC),
            Commit(2, SYNC),
            Put(2, 9, NO_SYNC),
            Commit(3, SYNC),
            Reopen(2),
            Commit(4, NO_SYNC),
        ],
    },
    Script { name: "close", shards: 2, steps: &[Put(0, 500, NO_SYNC), Put(1, 9_000, NO_SYNC), Put(2, 8, SYNC)] },
];

/// The oracle's state, which survives crashes.
#[derive(Clone)]
struct Oracle {
    model: Model,
    next: u64,
    shards: u16,
    storage: Storage,
}

fn key_name(key: usize) -> Vec<u8> {
    format!("key:{key}").into_bytes()
}

async fn open(host: &Arc<dyn Host>, shards: u16, storage: Storage) -> Result<Engine, String> {
    let options = Options {
        shards: Some(shards),
        segment_bytes: 64 << 10,
        memtable_bytes: 64 << 10,
        inbox_len: 4,
        encryption_key: storage.key(),
        ..Options::default()
    };
    Engine::open_on(Arc::clone(host), options).await.map_err(text)
}

/// Runs a script's steps during one epoch.
struct ScriptClient {
    oracle: Rc<RefCell<Oracle>>,
    client: Client,
}

impl ScriptClient {
    fn content(&self, len: usize, expiry: Expiry) -> Content {
        let mut oracle = self.oracle.borrow_mut();
        oracle.next += 1;
        let mut bytes = vec![oracle.next as u8; len.max(8)];
        bytes[..8].copy_from_slice(&oracle.next.to_le_bytes());
        Content { bytes: bytes.into(), expiry }
    }

    /// Writes the changes as one record on each affected shard.
    async fn write(&self, changes: Vec<(usize, KeyState)>, level: Durability) -> Result<(), String> {
        let shards: BTreeSet<u16> = changes.iter().map(|(key, _)| self.client.shard_of(&key_name(*key)).0).collect();
        let durable_on_ack = level == SYNC || shards.len() > 1;
        let id =
            self.oracle.borrow_mut().model.on_invoke(shards.into_iter().collect(), durable_on_ack, changes.clone());
        let options = WriteOptions { durability: Some(level), ..WriteOptions::default() };
        let commit: Result<CommitTs, Error> = match &changes[..] {
            [(key, Some(content))] => {
                let options = WriteOptions { expiry: content.expiry, ..options };
                self.client.put(Keyspace::DEFAULT, &key_name(*key), &content.bytes, options).await
            }
            _ => {
                let mut batch = WriteBatch::new();
                for (key, state) in &changes {
                    match state {
                        Some(content) => batch.put_full(
                            Keyspace::DEFAULT,
                            &key_name(*key),
                            &content.bytes,
                            Kind::BYTES,
                            content.expiry,
                        ),
                        None => batch.delete(Keyspace::DEFAULT, &key_name(*key)),
                    };
                }
                self.client.write_batch(batch, options).await
            }
        };
        let commit = commit.map_err(text)?;
        self.oracle.borrow_mut().model.on_ack(id, Some(commit))
    }

    async fn commit(&self, read: usize, changes: Vec<(usize, KeyState)>, level: Durability) -> Result<(), String> {
        let options = TransactionOptions { durability: Some(level), ..TransactionOptions::default() };
        let mut tx = self.client.begin(options).map_err(text)?;
        let found = tx.get(Keyspace::DEFAULT, &key_name(read)).map_err(text)?;
        self.oracle.borrow_mut().model.check_read(read, found.as_ref(), self.client.clock().wall_ms())?;
        for (key, state) in &changes {
            match state {
                Some(content) => tx.put(Keyspace::DEFAULT, &key_name(*key), &content.bytes),
                None => tx.delete(Keyspace::DEFAULT, &key_name(*key)),
            }
            .map_err(text)?;
        }
        let shards = (0..KEYS).map(|key| self.client.shard_of(&key_name(key)).0).collect::<BTreeSet<u16>>();
        let durable_on_ack = level == SYNC || shards.len() > 1;
        let id = self.oracle.borrow_mut().model.on_invoke(shards.into_iter().collect(), durable_on_ack, changes);
        let commit = tx.commit().await.map_err(text)?;
        self.oracle.borrow_mut().model.on_ack(id, Some(commit))
    }

    async fn step(&self, engine: &Engine, step: Step) -> Result<(), String> {
        match step {
            Put(key, len, level) => self.write(vec![(key, Some(self.content(len, Expiry::NEVER)))], level).await,
            Expiring(key, expiry, level) => self.write(vec![(key, Some(self.content(60, expiry)))], level).await,
            Delete(key, level) => self.write(vec![(key, None)], level).await,
            Batch(first, level) => {
                let shard = self.client.shard_of(&key_name(first));
                let keys = (0..KEYS).filter(|key| self.client.shard_of(&key_name(*key)) == shard);
                let change = |key: usize| (key, (key % 3 != 2).then(|| self.content(40 + key * 100, Expiry::NEVER)));
                self.write(keys.map(change).collect(), level).await
            }
            Commit(read, level) => {
                let mut changes = Vec::new();
                for key in 0..KEYS {
                    let state = ((key + read) % 4 != 3).then(|| self.content(20 + key * 30, Expiry::NEVER));
                    changes.push((key, state));
                }
                self.commit(read, changes, level).await
            }
            Checkpoint | Sync => {
                let acked = self.oracle.borrow().model.begin_sync();
                match step {
                    Sync => self.client.sync().await,
                    _ => engine.checkpoint_async().await,
                }
                .map_err(text)?;
                self.oracle.borrow_mut().model.finish_sync(acked);
                Ok(())
            }
            Reopen(_) => unreachable!("run_script handles Reopen"),
        }
    }
}

async fn close(engine: &Engine, oracle: &Rc<RefCell<Oracle>>) -> Result<(), String> {
    let acked = oracle.borrow().model.begin_sync();
    engine.close_async().await.map_err(text)?;
    oracle.borrow_mut().model.finish_sync(acked);
    Ok(())
}

/// Opens the database and compares its contents with the model.
async fn open_and_verify(ctx: &RunContext<Oracle>) -> Result<(Engine, ScriptClient), String> {
    let Oracle { shards, storage, .. } = *ctx.model.borrow();
    let engine = open(&ctx.host, shards, storage).await?;
    let client = engine.client();
    let found = (0..KEYS)
        .map(|key| client.get(Keyspace::DEFAULT, &key_name(key)))
        .collect::<Result<Vec<_>, _>>()
        .map_err(text)?;
    let now_ms = client.clock().wall_ms();
    let compared =
        ctx.model.borrow_mut().model.check_recovered(found, now_ms).map_err(|e| format!("{e}\n{}", engine.report()));
    let script_client = ScriptClient { oracle: Rc::clone(&ctx.model), client };
    match compared {
        Ok(()) => Ok((engine, script_client)),
        Err(error) => {
            // The last handle must not be dropped inside a task while the shards run.
            let _ = engine.close_async().await;
            Err(error)
        }
    }
}

async fn run_script(ctx: RunContext<Oracle>, steps: &'static [Step]) -> Result<(), String> {
    let mut open = Some(open_and_verify(&ctx).await?);
    for step in steps {
        let (engine, script_client) = open.as_ref().expect("the database is open between steps");
        match *step {
            Reopen(shards) => {
                close(engine, &ctx.model).await?;
                // No handle of the previous engine may keep its files open.
                drop(open.take());
                ctx.model.borrow_mut().shards = shards;
                open = Some(open_and_verify(&ctx).await?);
            }
            step => script_client.step(engine, step).await?,
        }
    }
    let (engine, _) = open.as_ref().expect("the database is open after the last step");
    close(engine, &ctx.model).await
}

async fn check(ctx: RunContext<Oracle>) -> Result<(), String> {
    if let Some(kind) = ctx.previous_crash {
        ctx.model.borrow_mut().model.on_epoch_end(Some(kind));
    }
    check_after_crash(&ctx.host).await?;
    let (engine, script_client) = open_and_verify(&ctx).await?;
    let written = script_client.step(&engine, Put(KEYS - 1, 30, SYNC)).await;
    let closed = close(&engine, &ctx.model).await;
    written.and(closed)?;
    check_closed(&ctx.host).await
}

/// Runs a script and crashes it at up to `points_max` crash points, or at all of them if `None`.
pub fn run(
    script: &'static Script,
    seed: u64,
    points_max: Option<usize>,
    replay_text: Option<&str>,
) -> Result<RunStats, String> {
    run_on(Storage::Plain, script, seed, points_max, replay_text)
}

/// Like [`run`], with or without encryption.
pub fn run_on(
    storage: Storage,
    script: &'static Script,
    seed: u64,
    points_max: Option<usize>,
    replay_text: Option<&str>,
) -> Result<RunStats, String> {
    let mut plan = CrashPlan::new(script.name, seed);
    plan.config = SimConfig { step_budget: 300_000, ..plan.config };
    plan.points_max = points_max;
    plan.damages = 2;
    let names = (0..KEYS).map(|key| (Keyspace::DEFAULT, key_name(key))).collect();
    let oracle = Oracle { model: Model::new(names), next: 0, shards: script.shards, storage };
    let run_script = |ctx: RunContext<Oracle>| -> LocalFuture<'static, _> { Box::pin(run_script(ctx, script.steps)) };
    let check = |ctx: RunContext<Oracle>| -> LocalFuture<'static, _> { Box::pin(check(ctx)) };
    let done: Result<Summary, Box<Failure>> = match replay_text {
        None => enumerate(&plan, oracle, run_script, check),
        Some(text) => replay(&plan, text, oracle, run_script, check),
    };
    done.map(|summary| RunStats::from_enumeration(&summary)).map_err(|failure| {
        format!(
            "{}: {}\n  {}{REPLAY_SEPARATOR}{}",
            script.name,
            failure.message,
            failure.descriptions.join("\n  "),
            failure.replay()
        )
    })
}

/// Runs the script that the seed selects, crashing it at every crash point.
pub fn run_seed(seed: u64, replay_text: Option<&str>) -> Result<RunStats, String> {
    run(&SCRIPTS[(seed / 50 % SCRIPTS.len() as u64) as usize], seed, None, replay_text)
}

/// Like [`run_seed`] with encryption, for one in 200 seeds.
pub fn run_encrypted_seed(seed: u64, replay_text: Option<&str>) -> Result<RunStats, String> {
    run_on(Storage::Encrypted, &SCRIPTS[(seed / 200 % SCRIPTS.len() as u64) as usize], seed, None, replay_text)
}
