//! Blocking commands: pop or read an element, and block if there is none.
//!
//! Guards: the first attempt is one atomic operation over all keys of the command. If it finds
//! nothing, the same operation adds the client to the wait queues (`blocked_clients.rs` in
//! `corering_exec`). The client that has waited longest is served first. A client that arrives
//! while elements are available pops immediately. Commands never block inside MULTI/EXEC or in
//! scripts.

use std::sync::Arc;

use corering_engine::Tx;
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::{CollectionType, STREAM};
use corering_exec::reply_limits::ReplyLimits;
use corering_exec::wait::{BlockingPop, Consumer, Pop, PopResult, ReadyKey, WaitDeadline};
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, ReplyFormat, Request, parse_float};

use super::args::{integer, parse_counted_keys};

/// Parses a timeout in seconds into a deadline. 0 means wait forever.
pub fn parse_timeout(ctx: &CommandContext, seconds: &[u8]) -> Result<WaitDeadline, CommandError> {
    let not_a_float = || CommandError::fixed("ERR timeout is not a float or out of range");
    let seconds: f64 = parse_float(seconds).ok_or_else(not_a_float)?;
    let ms = (seconds * 1000.0).ceil();
    if ms < 0.0 {
        return Err(CommandError::fixed("ERR timeout is negative"));
    }
    if ms > i64::MAX as f64 / 2.0 {
        return Err(CommandError::fixed("ERR timeout is out of range"));
    }
    Ok(if ms > 0.0 { deadline_after(ctx, ms as u64) } else { WaitDeadline::Forever })
}

/// Returns a deadline at least `ms` from now. The clock rounds down, so the current millisecond
/// does not count.
fn deadline_after(ctx: &CommandContext, ms: u64) -> WaitDeadline {
    WaitDeadline::At((ctx.monotonic_ms() + 1).saturating_add(ms))
}

/// Encodes the null array reply.
pub fn null_array_reply(form: ReplyFormat) -> Vec<u8> {
    let mut bytes = Vec::new();
    Reply::new(&mut bytes, form).null_array();
    bytes
}

/// Parses an optional `COUNT n`.
fn count_option(rest: Request<'_>) -> Result<u64, CommandError> {
    match rest.len() {
        0 => Ok(1),
        len @ 2.. if rest.arg(0).eq_ignore_ascii_case(b"count") => {
            let count =
                integer(rest.arg(1)).ok().and_then(|count| u64::try_from(count).ok()).filter(|count| *count > 0);
            let count = count.ok_or(CommandError::fixed("ERR count should be greater than 0"))?;
            if len == 2 { Ok(count) } else { Err(CommandError::SYNTAX) }
        }
        _ => Err(CommandError::SYNTAX),
    }
}

/// An end of a list or sorted set from which entries are popped.
pub trait PopEnd: Copy + Send + 'static {
    const TYPE: CollectionType;
    type Popped;

    fn parse(arg: &[u8]) -> Result<Self, CommandError>;
    /// Pops up to `count` entries.
    fn pop_entries(
        self,
        cell: &mut KeyCell<'_, '_>,
        count: u64,
        limits: ReplyLimits,
    ) -> Result<Self::Popped, CommandError>;
    /// Writes the reply of BLPOP and BZPOPMIN.
    fn reply_one(reply: &mut Reply<'_>, key: &[u8], popped: &Self::Popped);
    /// Writes the reply of LMPOP and ZMPOP.
    fn reply_many(reply: &mut Reply<'_>, key: &[u8], popped: &Self::Popped);
}

/// Returns an operation that pops from the first non-empty key.
fn pop_first_non_empty<E: PopEnd>(
    ctx: &CommandContext,
    keys: &[&[u8]],
    (end, count): (E, u64),
    write_reply: fn(&mut Reply<'_>, &[u8], &E::Popped),
) -> impl FnMut(&mut Tx<'_>, ReadyKey<'_>) -> Result<PopResult, CommandError> + Clone + Send + use<E> {
    let (keyspace, services, form) = (ctx.keyspace(), Arc::clone(ctx.services()), ctx.form());
    let (owned_keys, limits) = (Vec::from_iter(keys.iter().map(|key| key.to_vec())), ctx.reply_limits());
    move |tx, ready_key| {
        for key in owned_keys.iter().filter(|key| ready_key.is_none_or(|ready_key| ready_key == *key)) {
            let mut cell = KeyCell::new(tx, keyspace, key, services.notifies());
            if cell.get()?.is_none() {
                continue;
            }
            let popped = end.pop_entries(&mut cell, count, limits)?;
            let mut bytes = Vec::new();
            write_reply(&mut Reply::new(&mut bytes, form), key, &popped);
            return Ok((Some(Response::Raw(bytes)), cell.into_notification().into_iter().collect()));
        }
        Ok((None, Vec::new()))
    }
}

/// Handles BLPOP, BRPOP, BZPOPMIN and BZPOPMAX, whose arguments are keys and a timeout.
pub fn blocking_pop<'a, E: PopEnd>(ctx: &CommandContext, request: Request<'a>, end: E) -> WorkResult<'a> {
    let until = parse_timeout(ctx, request.arg(request.len() - 1))?;
    let keys: Vec<&[u8]> = request.iter().take(request.len() - 1).skip(1).collect();
    let pop = pop_first_non_empty(ctx, &keys, (end, 1), E::reply_one);
    Work::wait(keys, new_blocking_pop(ctx, E::TYPE, until, pop))
}

/// Builds a blocking pop that uses only the keys it waits on and replies with a null array on
/// timeout.
fn new_blocking_pop(
    ctx: &CommandContext,
    value_type: CollectionType,
    until: WaitDeadline,
    pop: impl Pop + 'static,
) -> BlockingPop {
    let empty_reply = null_array_reply(ctx.form());
    BlockingPop { value_type, extra_key_count: 0, consumer: None, until, empty_reply, pop: Box::new(pop) }
}

/// Parses the keys, end and count of the LMPOP family. The arguments start at `numkeys`.
fn parse_multi_pop<E: PopEnd>(request: Request<'_>) -> Result<(Vec<&[u8]>, E, u64), CommandError> {
    let (keys, rest) = parse_counted_keys(request)?;
    let end = E::parse(rest.arg(0))?;
    Ok((keys, end, count_option(rest.skip(1))?))
}

/// LMPOP and ZMPOP.
pub fn multi_pop<'a, E: PopEnd>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (keys, end, count) = parse_multi_pop::<E>(request.skip(1))?;
    let pop = pop_first_non_empty(ctx, &keys, (end, count), E::reply_many);
    let mut op = new_blocking_pop(ctx, E::TYPE, WaitDeadline::Now, pop).into_op();
    Work::atomic_unblocking(keys, move |tx| op(tx))
}

/// BLMPOP and BZMPOP.
pub fn blocking_multi_pop<'a, E: PopEnd>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (keys, end, count) = parse_multi_pop::<E>(request.skip(2))?;
    let until = parse_timeout(ctx, request.arg(1))?;
    let pop = pop_first_non_empty(ctx, &keys, (end, count), E::reply_many);
    Work::wait(keys, new_blocking_pop(ctx, E::TYPE, until, pop))
}

/// Builds the blocking read of XREAD and XREADGROUP. `block_ms` is their BLOCK option.
pub fn blocking_read<'a>(
    ctx: &CommandContext,
    keys: Vec<&'a [u8]>,
    consumer: Option<Consumer>,
    block_ms: Option<u64>,
    read: impl Pop + 'static,
) -> WorkResult<'a> {
    let until = match block_ms {
        None => WaitDeadline::Now,
        Some(0) => WaitDeadline::Forever,
        Some(ms) => deadline_after(ctx, ms),
    };
    Work::wait(keys, BlockingPop { consumer, ..new_blocking_pop(ctx, STREAM, until, read) })
}
