//! Multi-operation calls: many independent operations, sent as one request to each shard that they
//! write to.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::collections::BTreeMap;

use corering_connect::Connection;

use crate::backend::Backend::{Local, Remote};
use crate::db::corering_db;
use crate::engine::{Client, Error, Pending, ShardId};
use crate::failure::Failure;
use crate::fork::writing;
use crate::guard::guarded;
use crate::op::{Op, Outcome, corering_op, corering_result};
use crate::options::{self, corering_write_options};
use crate::raw::Outs;
use crate::status::corering_status::{self, *};
use crate::write::{self, WriteParams};

/// The most bytes in one request to a shard. This keeps a log record well below the engine's limit,
/// and a shard is not held for long.
const CHUNK_BYTES_MAX: usize = 8 << 20;
/// Remote operations in flight. More could overflow the inbox of a shard.
const PIPELINE_LEN: usize = 512;

/// An operation and its index in the caller's array.
type IndexedOp = (usize, Op);

/// Runs `ops` and stores the outcome of each.
fn run(client: &Client, ops: Vec<IndexedOp>, write: &WriteParams, outcomes: &mut [Option<Outcome>]) {
    let mut reads = Vec::new();
    let mut chunks: Vec<(Vec<usize>, Pending<Vec<Outcome>>)> = Vec::new();
    for (_, group) in by_shard(client, ops) {
        if !write.is_guarded() && group.iter().all(|(_, op)| op.is_read()) {
            reads.extend(group);
            continue;
        }
        for chunk in split(group) {
            let (indexes, pending) = send(client, chunk, write);
            // The next chunk must not overtake it.
            chunks.push((indexes, if pending.has_place() { pending } else { Pending::ready(pending.wait()) }));
        }
    }
    // Reads on shards that get no write run on this thread, while the writes go to disk.
    for (index, op) in reads {
        let found = client.get(op.keyspace, &op.key);
        outcomes[index] = Some(found.map_or_else(|error| Outcome::Failed(error.into()), Outcome::Value));
    }
    for (indexes, pending) in chunks {
        match pending.wait() {
            Ok(chunk_outcomes) => {
                indexes.into_iter().zip(chunk_outcomes).for_each(|(index, outcome)| outcomes[index] = Some(outcome))
            }
            Err(error) => fail(&indexes, &error, outcomes),
        }
    }
}

/// Fails every operation of a chunk that had no effect, or whose outcome is unknown.
fn run_remote(remote: &Connection, ops: Vec<IndexedOp>, write: &WriteParams, outcomes: &mut [Option<Outcome>]) {
    let mut calls =
        ops.into_iter().map(|(index, op)| (index, remote.pipeline(op, write.guards.clone(), write.options)));
    while calls.len() > 0 {
        for (index, call) in calls.by_ref().take(PIPELINE_LEN).collect::<Vec<_>>() {
            outcomes[index] = Some(call.wait().map_or_else(|error| Outcome::Failed(error.into()), Outcome::from));
        }
    }
}

fn fail(indexes: &[usize], error: &Error, outcomes: &mut [Option<Outcome>]) {
    for index in indexes {
        outcomes[*index] = Some(Outcome::Failed(error.clone().into()));
    }
}

fn by_shard(client: &Client, ops: Vec<IndexedOp>) -> BTreeMap<u16, Vec<IndexedOp>> {
    let mut groups: BTreeMap<u16, Vec<IndexedOp>> = BTreeMap::new();
    for (index, op) in ops {
        let ShardId(shard) = client.shard_of(&op.key);
        groups.entry(shard).or_default().push((index, op));
    }
    groups
}

/// Splits a shard's operations into chunks of bounded size, keeping their order.
fn split(group: Vec<IndexedOp>) -> Vec<Vec<IndexedOp>> {
    let mut chunks = vec![Vec::new()];
    let mut bytes = 0;
    for indexed in group {
        if bytes > 0 && bytes + indexed.1.bytes() > CHUNK_BYTES_MAX {
            chunks.push(Vec::new());
            bytes = 0;
        }
        bytes += indexed.1.bytes();
        chunks.last_mut().expect("the list starts with one chunk").push(indexed);
    }
    chunks
}

fn send(client: &Client, chunk: Vec<IndexedOp>, write: &WriteParams) -> (Vec<usize>, Pending<Vec<Outcome>>) {
    let (indexes, ops): (Vec<usize>, Vec<Op>) = chunk.into_iter().unzip();
    (indexes, write::start(client, ops, write.guards.clone(), write.options))
}

fn deliver(outcomes: Vec<Option<Outcome>>, ops: &[corering_op], results: &Outs<'_, corering_result>) {
    for (index, outcome) in outcomes.into_iter().enumerate() {
        let outcome = outcome.unwrap_or_else(|| Outcome::Failed(Failure::Panic("an operation has no outcome".into())));
        results.set(index, outcome.into_c(ops[index].user_data, ops[index].kind));
    }
}

/// Executes many independent operations, with one request per shard written to and one wait for
/// all. Operations on the same shard take effect in order, and a get sees the writes before it. The
/// call is not atomic: each operation has its own outcome, and a failure does not affect the
/// others. `options` may be null; its durability, session and guards apply. Every operation depends
/// on the guards, including gets. Keyspace and expiry are set per operation, and are rejected in
/// `options` if no operation has them.
///
/// Owns: the caller keeps the operations and the memory they point to; it owns the values of the
///   results, each to be freed with `corering_value_free`.
/// Writes: `count` results, in the order of the operations; zeroes on failure.
/// Threads: any; blocks until all writes are as durable as requested.
/// Status: OK if each operation has its own status in its result; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED:
///   then nothing was done.
/// Safety: `ops` has `count` operations, each with its bytes; `options` is null or begins with its
///   size; `results` has space for `count`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_execute(
    db: *mut corering_db,
    ops: *const corering_op,
    count: usize,
    options: *const corering_write_options,
    results: *mut corering_result,
) -> corering_status {
    guarded!(|c| {
        let results = c.outs("results", results, count)?;
        let db = writing(db)?;
        let c_ops = c.array("ops", ops, count)?;
        let write = options::write(c, options, &db)?;
        write.check_applied_to(c_ops)?;
        let mut outcomes: Vec<Option<Outcome>> = Vec::with_capacity(count);
        let mut valid = Vec::with_capacity(count);
        for (index, op) in c_ops.iter().enumerate() {
            match op.parse(c, &db) {
                Ok(op) => {
                    valid.push((index, op));
                    outcomes.push(None);
                }
                Err(failure) => outcomes.push(Some(Outcome::Failed(failure))),
            }
        }
        match db.client() {
            Local(client) => run(client, valid, &write, &mut outcomes),
            Remote(remote) => run_remote(remote, valid, &write, &mut outcomes),
        }
        deliver(outcomes, c_ops, &results);
        Ok(CORERING_OK)
    })
}
