//! Blocking commands: pop or read an element, and block if there is none.
//!
//! Guards: the first attempt is one atomic operation over all keys of the command. If it finds
//! nothing, the same operation adds the client to the wait queues (`blocked_clients.rs` in
//! `corering_exec`). The client that has waited longest is served first. A client that arrives
//! while elements are available pops immediately. Commands never block inside MULTI/EXEC or in
//! scripts.

use std::sync::Arc;

use corering_engine::Tx;
use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::CommandError;
use corering_exec::found::{STREAM, Type};
use corering_exec::wait::{Consumer, Of, Pop, Popped, Until, Wait};
use corering_exec::work::{Wanted, Work};
use corering_resp::{Form, Reply, Request, parse_float};

use super::args::{counted_keys, integer};

/// Parses a timeout in seconds into a deadline. 0 means wait forever.
pub fn deadline(asker: &Asker, seconds: &[u8]) -> Result<Until, CommandError> {
    let not_a_float = || CommandError::fixed("ERR timeout is not a float or out of range");
    let seconds: f64 = parse_float(seconds).ok_or_else(not_a_float)?;
    let ms = (seconds * 1000.0).ceil();
    if ms < 0.0 {
        return Err(CommandError::fixed("ERR timeout is negative"));
    }
    if ms > i64::MAX as f64 / 2.0 {
        return Err(CommandError::fixed("ERR timeout is out of range"));
    }
    Ok(if ms > 0.0 { after(asker, ms as u64) } else { Until::Ever })
}

/// Returns a deadline at least `ms` from now. The clock rounds down, so the current millisecond
/// does not count.
fn after(asker: &Asker, ms: u64) -> Until {
    Until::At((asker.monotonic_ms() + 1).saturating_add(ms))
}

/// Encodes the null array reply.
pub fn no_array(form: Form) -> Vec<u8> {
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
pub trait End: Copy + Send + 'static {
    const OF: Type;
    type Taken;

    fn parse(word: &[u8]) -> Result<Self, CommandError>;
    /// Pops up to `count` entries.
    fn take(self, cell: &mut Cell<'_, '_>, count: u64) -> Result<Self::Taken, CommandError>;
    /// Writes the reply of BLPOP and BZPOPMIN.
    fn reply_one(reply: &mut Reply<'_>, key: &[u8], taken: &Self::Taken);
    /// Writes the reply of LMPOP and ZMPOP.
    fn reply_many(reply: &mut Reply<'_>, key: &[u8], taken: &Self::Taken);
}

/// Returns an operation that pops from the first non-empty key.
fn take_first<E: End>(
    asker: &Asker,
    keys: &[&[u8]],
    (end, count): (E, u64),
    answer: fn(&mut Reply<'_>, &[u8], &E::Taken),
) -> impl FnMut(&mut Tx<'_>, Of<'_>) -> Result<Popped, CommandError> + Clone + Send + use<E> {
    let (keyspace, hub, form) = (asker.keyspace(), Arc::clone(asker.hub()), asker.form());
    let own: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
    move |tx, of| {
        for key in own.iter().filter(|key| of.is_none_or(|of| of == *key)) {
            let mut cell = Cell::new(tx, keyspace, key, hub.tells());
            if cell.get()?.is_none() {
                continue;
            }
            let taken = end.take(&mut cell, count)?;
            let mut bytes = Vec::new();
            answer(&mut Reply::new(&mut bytes, form), key, &taken);
            return Ok((Some(Answer::Raw(bytes)), cell.into_told().into_iter().collect()));
        }
        Ok((None, Vec::new()))
    }
}

/// Handles BLPOP, BRPOP, BZPOPMIN and BZPOPMAX, whose arguments are keys and a timeout.
pub fn take_one<'a, E: End>(asker: &Asker, request: Request<'a>, end: E) -> Wanted<'a> {
    let until = deadline(asker, request.arg(request.len() - 1))?;
    let keys: Vec<&[u8]> = request.iter().take(request.len() - 1).skip(1).collect();
    let take = take_first(asker, &keys, (end, 1), E::reply_one);
    Work::wait(keys, wait(asker, E::OF, until, take))
}

/// Builds a blocking pop that uses only the keys it waits on and replies with a null array on
/// timeout.
fn wait(asker: &Asker, of: Type, until: Until, pop: impl Pop + 'static) -> Wait {
    let nothing = no_array(asker.form());
    Wait { of, others: 0, consumer: None, until, nothing, pop: Box::new(pop) }
}

/// Parses the keys, end and count of the LMPOP family. The arguments start at `numkeys`.
fn parse_many<E: End>(request: Request<'_>) -> Result<(Vec<&[u8]>, E, u64), CommandError> {
    let (keys, rest) = counted_keys(request)?;
    let end = E::parse(rest.arg(0))?;
    Ok((keys, end, count_option(rest.skip(1))?))
}

/// LMPOP and ZMPOP.
pub fn take_many<'a, E: End>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (keys, end, count) = parse_many::<E>(request.skip(1))?;
    let take = take_first(asker, &keys, (end, count), E::reply_many);
    let mut step = wait(asker, E::OF, Until::Now, take).into_step();
    Work::step_adding(keys, move |tx| step(tx))
}

/// BLMPOP and BZMPOP.
pub fn take_many_later<'a, E: End>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (keys, end, count) = parse_many::<E>(request.skip(2))?;
    let until = deadline(asker, request.arg(1))?;
    let take = take_first(asker, &keys, (end, count), E::reply_many);
    Work::wait(keys, wait(asker, E::OF, until, take))
}

/// Builds the blocking read of XREAD and XREADGROUP. `block_ms` is their BLOCK option.
pub fn read<'a>(
    asker: &Asker,
    keys: Vec<&'a [u8]>,
    consumer: Option<Consumer>,
    block_ms: Option<u64>,
    read: impl Pop + 'static,
) -> Wanted<'a> {
    let until = match block_ms {
        None => Until::Now,
        Some(0) => Until::Ever,
        Some(ms) => after(asker, ms),
    };
    Work::wait(keys, Wait { consumer, ..wait(asker, STREAM, until, read) })
}
