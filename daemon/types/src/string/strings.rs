//! Commands on single strings. Each write is one atomic operation on the shard that owns its key.

use corering_engine::{Expiry, ValueRef};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::events::Event as KeyEvent;
use corering_exec::work::{Work, WorkResult};
use corering_resp::long_double::LongDouble;
use corering_resp::{Reply, Request, parse_i64};

use super::increx::increx;
use super::options::{self, SetCondition, StringOptions};
use crate::args::{integer, require_string};
use crate::key::expiry;
use crate::key::expiry::Unit;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = READ.or(Flags::FAST);
const WRITE: Flags = Flags::WRITE.or(Flags::DENYOOM);
const WRITE_FAST: Flags = WRITE.or(Flags::FAST);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::String, since, handler).flags(flags).categories(Categories::STRING)
}

const GET_KEY: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const LEN_KEY: &[KeySpec] = &[KeySpec::one(1, Access::RO)];
const PUT_KEY: &[KeySpec] = &[KeySpec::one(1, Access::OW.or(Access::UPDATE))];
const NEW_KEY: &[KeySpec] = &[KeySpec::one(1, Access::OW.or(Access::INSERT))];
const MODIFY_KEY: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))];
const REMOVE_KEY: &[KeySpec] = &[KeySpec::one(1, Access::RM.or(Access::ACCESS).or(Access::DELETE))];
const TAKE_KEY: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::DELETE))];

pub const COMMANDS: &[Command] = &[
    row("get", 2, "1.0.0", READ_FAST, Handler::Batchable(get)).keys(GET_KEY).summary("Returns a key's string value."),
    row("set", -3, "1.0.0", WRITE, Handler::Batchable(set))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE).or(Access::VARIABLE))
            .noted("RW and ACCESS due to the optional `GET` argument")])
        .usage("<key> <value> [NX | XX | IFEQ <value> | IFNE <value> | IFDEQ <digest> | IFDNE <digest>] [GET] [EX s | PX ms | EXAT unix-s | PXAT unix-ms | KEEPTTL]")
        .summary("Sets a key to a string, replacing a value of any type. Accepts a condition and a TTL."),
    row("setnx", 3, "1.0.0", WRITE_FAST, Handler::Batchable(setnx))
        .keys(NEW_KEY)
        .summary("Sets a key to a string, only if the key does not exist."),
    row("setex", 4, "2.0.0", WRITE, Handler::Batchable(setex))
        .keys(PUT_KEY)
        .summary("Sets a key to a string with a TTL in seconds."),
    row("psetex", 4, "2.6.0", WRITE, Handler::Batchable(psetex))
        .keys(PUT_KEY)
        .summary("Sets a key to a string with a TTL in milliseconds."),
    row("getset", 3, "1.0.0", WRITE_FAST, Handler::Batchable(getset))
        .keys(MODIFY_KEY)
        .summary("Sets a key to a string and returns the previous value."),
    row("getdel", 2, "6.2.0", Flags::WRITE.or(Flags::FAST), Handler::Batchable(getdel))
        .keys(TAKE_KEY)
        .summary("Deletes a key and returns its string value."),
    row("delifeq", 3, "9.0.0", Flags::WRITE.or(Flags::FAST), Handler::Batchable(delifeq))
        .keys(REMOVE_KEY)
        .usage("<key> <value>")
        .summary("Deletes a key if its string equals the given value (as in Valkey 9)."),
    row("delex", -2, "8.4.0", Flags::WRITE.or(Flags::FAST), Handler::Batchable(delex))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::DELETE).or(Access::VARIABLE))])
        .usage("<key> [IFEQ <value> | IFNE <value> | IFDEQ <digest> | IFDNE <digest>]")
        .summary("Deletes a key, optionally only if its string or digest equals, or differs from, the given one (as in Redis 8.4).")
        .differs("A condition on a key that is not a string fails with `WRONGTYPE`."),
    row("digest", 2, "8.4.0", READ_FAST, Handler::Keys(digest))
        .keys(GET_KEY)
        .usage("<key>")
        .complexity("O(N) where N is the length of the string")
        .summary("Returns the XXH3 hash of a key's string, for the conditions IFDEQ and IFDNE."),
    row("getex", -2, "6.2.0", Flags::WRITE.or(Flags::FAST), Handler::Keys(getex))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))
            .noted("RW and UPDATE because it changes the TTL")])
        .summary("Returns a key's string value and optionally changes its TTL."),
    row("append", 3, "2.0.0", WRITE_FAST, Handler::Keys(append))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::INSERT))])
        .complexity("O(N) where N is the length of the new string")
        .summary("Appends to a key's string, creating the key if needed."),
    row("strlen", 2, "2.2.0", READ_FAST, Handler::Batchable(strlen))
        .keys(LEN_KEY)
        .summary("Returns the length of a key's string."),
    row("getrange", 4, "2.4.0", READ, Handler::Batchable(getrange))
        .keys(GET_KEY)
        .complexity("O(N) where N is the length of the range")
        .summary("Returns a byte range of a key's string."),
    row("substr", 4, "1.0.0", READ, Handler::Batchable(getrange))
        .keys(GET_KEY)
        .complexity("O(N) where N is the length of the range")
        .summary("Returns a byte range of a key's string; the legacy name of GETRANGE."),
    row("setrange", 4, "2.2.0", WRITE, Handler::Keys(setrange))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::UPDATE))])
        .complexity("O(N) where N is the length of the new string")
        .summary("Overwrites a key's string starting at an offset, extending it as needed."),
    row("incr", 2, "1.0.0", WRITE_FAST, Handler::Batchable(incr))
        .keys(MODIFY_KEY)
        .summary("Adds 1 to a key's integer value. A missing key counts as 0."),
    row("decr", 2, "1.0.0", WRITE_FAST, Handler::Batchable(decr))
        .keys(MODIFY_KEY)
        .summary("Subtracts 1 from a key's integer value. A missing key counts as 0."),
    row("incrby", 3, "1.0.0", WRITE_FAST, Handler::Batchable(incrby))
        .keys(MODIFY_KEY)
        .summary("Adds an integer to a key's value. A missing key counts as 0."),
    row("decrby", 3, "1.0.0", WRITE_FAST, Handler::Batchable(decrby))
        .keys(MODIFY_KEY)
        .summary("Subtracts an integer from a key's value. A missing key counts as 0."),
    row("increx", -2, "8.8.0", WRITE_FAST, Handler::Batchable(increx))
        .keys(MODIFY_KEY)
        .usage("<key> [BYINT <integer> | BYFLOAT <float>] [LBOUND <lowerbound>] [UBOUND <upperbound>] [SATURATE] [EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | PERSIST] [ENX]")
        .summary("Increments a key's value within bounds and optionally sets its TTL. Returns the new value and the increment applied."),
    row("incrbyfloat", 3, "2.6.0", WRITE_FAST, Handler::Batchable(incrbyfloat))
        .keys(MODIFY_KEY)
        .summary("Adds a floating-point number to a key's value. A missing key counts as 0."),
];

fn reply_string(found: Option<ValueRef<'_>>, reply: &mut Reply<'_>) -> CommandResult {
    match found {
        Some(value) => reply.bulk(require_string(value)?.bytes),
        None => reply.null(),
    }
    Ok(())
}

fn get<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::read(request.arg(1), reply_string)
}

fn strlen<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect(request.arg(1), |found, reply| {
        reply.integer(found.string()?.len() as i64);
        Ok(())
    })
}

fn getrange<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let start = integer(request.arg(2))?;
    let end = integer(request.arg(3))?;
    Work::inspect(request.arg(1), move |found, reply| {
        let string = found.string()?;
        reply.bulk(&string.read(byte_range(string.len(), start, end))?);
        Ok(())
    })
}

/// Converts inclusive `start` and `end` offsets into a range within `len` bytes. Negative offsets
/// count from the end.
fn byte_range(len: usize, start: i64, end: i64) -> std::ops::Range<usize> {
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let len = len as i64;
    let resolve = |at: i64| if at < 0 { (len.saturating_add(at)).max(0) } else { at };
    let (start, end) = (resolve(start), resolve(end).min(len - 1));
    if start > end { 0..0 } else { start as usize..end as usize + 1 }
}

fn set<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (key, value) = (request.arg(1), request.arg(2));
    if request.len() == 3 {
        return Work::put(key, value, Expiry::NEVER);
    }
    let options = StringOptions::parse_set(request)?;
    let expiry = options.expiry(ctx.wall_ms(), "set")?;
    if options.is_plain() {
        return Work::put(key, value, expiry.unwrap_or(Expiry::NEVER));
    }
    let (value, options) = (value.to_vec(), options.detached());
    if options.get {
        return Work::read_and_update(ctx, key, move |cell| set_if(cell, &value, &options, expiry));
    }
    Work::update(key, move |cell| set_if(cell, &value, &options, expiry))
}

fn set_if(
    cell: &mut KeyCell<'_, '_>,
    value: &[u8],
    options: &StringOptions<'_>,
    expiry: Option<Expiry>,
) -> Result<Response, CommandError> {
    let found = if options.get || options.condition.compares() { cell.get_full()? } else { cell.get()? };
    let before = match found {
        Some(value) if options.get => Some(require_string(value)?.bytes.to_vec()),
        _ => None,
    };
    if options.condition.compares() {
        found.map(require_string).transpose()?;
    }
    let condition_failed = !options.condition.allows(found.map(|value| value.bytes))?;
    if !condition_failed {
        let retained_expiry = found.filter(|_| options.keep_ttl).map_or(Expiry::NEVER, |value| value.expiry);
        cell.put(value, expiry.unwrap_or(retained_expiry))?;
        cell.notify_expire(expiry.unwrap_or(Expiry::NEVER));
    }
    Ok(match (options.get, before) {
        (true, Some(before)) => Response::Bulk(before),
        (true, None) => Response::Null,
        (false, _) if condition_failed => Response::Null,
        (false, _) => Response::Ok,
    })
}

fn setnx<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let value = request.arg(2).to_vec();
    Work::update(request.arg(1), move |cell| {
        if cell.get()?.is_some() {
            return Ok(Response::Integer(0));
        }
        cell.put(&value, Expiry::NEVER)?;
        Ok(Response::Integer(1))
    })
}

fn setex<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let expiry = expiry::parse_relative(request.arg(2), Unit::Seconds, ctx.wall_ms(), "setex")?;
    Work::put(request.arg(1), request.arg(3), expiry)
}

fn psetex<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let expiry = expiry::parse_relative(request.arg(2), Unit::Milliseconds, ctx.wall_ms(), "psetex")?;
    Work::put(request.arg(1), request.arg(3), expiry)
}

fn getset<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let value = request.arg(2).to_vec();
    Work::read_and_update(ctx, request.arg(1), move |cell| {
        let before = match cell.get_full()? {
            Some(before) => Response::Bulk(require_string(before)?.bytes.to_vec()),
            None => Response::Null,
        };
        cell.put(&value, Expiry::NEVER)?;
        Ok(before)
    })
}

fn getdel<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::read_and_update(ctx, request.arg(1), |cell| {
        cell.revoke_refill();
        let Some(before) = cell.get_full()? else { return Ok(Response::Null) };
        let before = require_string(before)?.bytes.to_vec();
        cell.delete()?;
        Ok(Response::Bulk(before))
    })
}

/// Deletes a key if its string meets the condition. Replies with whether it was deleted.
fn delete_if(key: &[u8], condition: SetCondition) -> WorkResult<'_> {
    Work::update(key, move |cell| {
        let Some(found) = cell.get_full()? else { return Ok(Response::Integer(0)) };
        if !condition.allows(Some(require_string(found)?.bytes))? {
            return Ok(Response::Integer(0));
        }
        cell.delete()?;
        Ok(Response::Integer(1))
    })
}

fn delifeq<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    delete_if(request.arg(1), SetCondition::Equal(request.arg(2).to_vec()))
}

fn delex<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let condition = match request.len() {
        2 => return Work::delete(request.arg(1)),
        4 => SetCondition::comparison(request.arg(2), request.arg(3)),
        _ => return Err(CommandError::arity("delex")),
    };
    let condition = condition.ok_or(CommandError::fixed("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"))?;
    delete_if(request.arg(1), condition)
}

fn digest<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::read(request.arg(1), |found, reply| {
        match found {
            Some(value) => reply.bulk(options::digest(require_string(value)?.bytes).as_bytes()),
            None => reply.null(),
        }
        Ok(())
    })
}

fn getex<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let options = StringOptions::parse_getex(request)?;
    // An invalid expiry is an error only if the key exists.
    let expiry = options.expiry(ctx.wall_ms(), "getex");
    let persist = options.persist;
    if matches!(expiry, Ok(None)) && !persist {
        return Work::read(request.arg(1), reply_string);
    }
    Work::read_and_update(ctx, request.arg(1), move |cell| {
        if matches!(expiry, Ok(Some(expiry)) if expiry.is_past(cell.issued_ms())) {
            cell.revoke_refill();
        }
        let Some(found) = cell.get_full()? else { return Ok(Response::Null) };
        let (bytes, current) = (require_string(found)?.bytes.to_vec(), found.expiry);
        let new_expiry = expiry.clone()?.unwrap_or(Expiry::NEVER);
        if new_expiry.is_past(cell.issued_ms()) {
            cell.delete()?;
        } else if new_expiry != current {
            cell.set_expiry(new_expiry)?;
        }
        Ok(Response::Bulk(bytes))
    })
}

fn append<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let tail = request.arg(2).to_vec();
    let max = ctx.settings().value_len_max();
    Work::update(request.arg(1), move |cell| {
        let end = cell.found()?.string()?.len() as u64;
        // An empty append is not special-cased. As in Redis it leaves the value as it is, at the
        // cost of a write.
        write_at(cell, KeyEvent::Append, end, &tail, max)
    })
}

/// Writes `part` at offset `at` and replies with the new length, which must not exceed `max`.
fn write_at(
    cell: &mut KeyCell<'_, '_>,
    event: KeyEvent,
    at: u64,
    part: &[u8],
    max: u64,
) -> Result<Response, CommandError> {
    let end = at.saturating_add(part.len() as u64);
    if end > max {
        return Err(CommandError::too_long(end, max));
    }
    let len = cell.patch(event, &[(at as usize, part)])?;
    Ok(Response::Integer(len as i64))
}

fn setrange<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let offset = integer(request.arg(2))?;
    let Ok(offset) = u64::try_from(offset) else { return Err(CommandError::OFFSET) };
    let part = request.arg(3).to_vec();
    let max = ctx.settings().value_len_max();
    Work::update(request.arg(1), move |cell| {
        let len = cell.found()?.string()?.len();
        if part.is_empty() {
            return Ok(Response::Integer(len as i64));
        }
        write_at(cell, KeyEvent::SetRange, offset, &part, max)
    })
}

fn incr<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    increment(ctx, request.arg(1), 1)
}

fn decr<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    increment(ctx, request.arg(1), -1)
}

fn incrby<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let by = integer(request.arg(2))?;
    increment(ctx, request.arg(1), by)
}

fn decrby<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let by = integer(request.arg(2))?.checked_neg().ok_or(CommandError::DECREMENT_OVERFLOW)?;
    increment(ctx, request.arg(1), by)
}

fn increment<'a>(_: &CommandContext, key: &'a [u8], by: i64) -> WorkResult<'a> {
    Work::update(key, move |cell| {
        let (number, expiry) = match cell.get_full()? {
            Some(value) => (parse_i64(require_string(value)?.bytes).ok_or(CommandError::NOT_AN_INTEGER)?, value.expiry),
            None => (0, Expiry::NEVER),
        };
        let sum = number.checked_add(by).ok_or(CommandError::OVERFLOW)?;
        cell.put_with_event(KeyEvent::IncrBy, itoa::Buffer::new().format(sum).as_bytes(), expiry)?;
        Ok(Response::Integer(sum))
    })
}

fn incrbyfloat<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let by = LongDouble::parse(request.arg(2));
    Work::update(request.arg(1), move |cell| {
        let (number, expiry) = match cell.get_full()? {
            Some(value) => {
                (LongDouble::parse(require_string(value)?.bytes).ok_or(CommandError::NOT_A_FLOAT)?, value.expiry)
            }
            None => (LongDouble::ZERO, Expiry::NEVER),
        };
        let by = by.ok_or(CommandError::NOT_A_FLOAT)?;
        let sum = number.plus(by).print().ok_or(CommandError::NOT_FINITE)?;
        cell.put_with_event(KeyEvent::IncrByFloat, sum.as_bytes(), expiry)?;
        Ok(Response::Bulk(sum.into_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use super::byte_range;

    #[test]
    fn ranges_count_from_either_end() {
        let text = b"This is a string";
        for (start, end, part) in [
            (0, 3, "This"),
            (-3, -1, "ing"),
            (0, -1, "This is a string"),
            (10, 100, "string"),
            (5, 3, ""),
            (-1, -3, ""),
            (-100, 0, "T"),
            (-100, -100, "T"),
            (100, 200, ""),
            (i64::MIN, i64::MAX, "This is a string"),
            (i64::MAX, i64::MIN, ""),
        ] {
            assert_eq!(&text[byte_range(text.len(), start, end)], part.as_bytes(), "{start} {end}");
        }
        assert_eq!(byte_range(0, 0, -1), 0..0);
    }
}
