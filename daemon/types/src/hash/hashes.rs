//! Commands on hashes: fields and their values under one key.

use corering_engine::Scratch;
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::entry_range::{EntryRange, FindRangeFn, ReplyShape};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::fields::{remove, set_expiry};
use corering_exec::key_view::{HASH, KeyView};
use corering_exec::work::{CollectionUpdate, Work, WorkResult};
use corering_resp::long_double::LongDouble;
use corering_resp::{Reply, Request, parse_i64};

use crate::args::integer;
use crate::collection;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = READ.or(Flags::FAST);
const WRITE_FAST: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST);

pub(super) const fn row(
    name: &'static str,
    arity: i32,
    since: &'static str,
    flags: Flags,
    handler: Handler,
) -> Command {
    Command::new(name, arity, CommandGroup::Hash, since, handler).flags(flags).categories(Categories::HASH)
}

const GET: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const INSPECT: &[KeySpec] = &[KeySpec::one(1, Access::RO)];
const PUT: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::UPDATE))];
const ADD: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::INSERT))];
const MODIFY: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))];
const REMOVE: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::DELETE))];

pub(super) const PER_FIELD: &str = "O(N log(M)) where N is the number of fields given and M is the size of the hash";
const ALL_FIELDS: &str = "O(N) where N is the number of fields";
const LOGARITHMIC: &str = "O(log(N)) where N is the number of fields";
const UNORDERED: &[&str] = &["nondeterministic_output_order"];
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

pub const COMMANDS: &[Command] = &[
    row("hset", -4, "2.0.0", WRITE_FAST, Handler::Batchable(hset))
        .keys(PUT)
        .complexity(PER_FIELD)
        .summary("Sets the values of fields."),
    row("hmset", -4, "2.0.0", WRITE_FAST, Handler::Batchable(hmset))
        .keys(PUT)
        .complexity(PER_FIELD)
        .summary("Sets the values of fields; a legacy form of HSET."),
    row("hsetnx", 4, "2.0.0", WRITE_FAST, Handler::Batchable(hsetnx))
        .keys(ADD)
        .complexity(LOGARITHMIC)
        .summary("Sets a field only if it does not exist."),
    row("hget", 3, "2.0.0", READ_FAST, Handler::Batchable(hget))
        .keys(GET)
        .complexity(LOGARITHMIC)
        .summary("Returns the value of a field."),
    row("hmget", -3, "2.0.0", READ_FAST, Handler::Batchable(hmget))
        .keys(GET)
        .complexity(PER_FIELD)
        .summary("Returns the values of fields."),
    row("hdel", -3, "2.0.0", Flags::WRITE.or(Flags::FAST), Handler::Batchable(hdel))
        .keys(REMOVE)
        .complexity(PER_FIELD)
        .summary("Deletes fields. A hash that becomes empty is deleted."),
    row("hexists", 3, "2.0.0", READ_FAST, Handler::Batchable(hexists))
        .keys(INSPECT)
        .complexity(LOGARITHMIC)
        .summary("Tests whether a field exists."),
    row("hlen", 2, "2.0.0", READ_FAST, Handler::Batchable(hlen)).keys(INSPECT).summary("Returns the number of fields."),
    row("hstrlen", 3, "3.2.0", READ_FAST, Handler::Batchable(hstrlen))
        .keys(INSPECT)
        .complexity(LOGARITHMIC)
        .summary("Returns the length of a field's value."),
    row("hincrby", 4, "2.0.0", WRITE_FAST, Handler::Batchable(hincrby))
        .keys(MODIFY)
        .complexity(LOGARITHMIC)
        .summary("Adds an integer to a field's value. A missing field counts as 0."),
    row("hincrbyfloat", 4, "2.6.0", WRITE_FAST, Handler::Batchable(hincrbyfloat))
        .keys(MODIFY)
        .complexity(LOGARITHMIC)
        .summary("Adds a floating-point number to a field's value. A missing field counts as 0."),
    row("hgetall", 2, "2.0.0", READ, Handler::Keys(hgetall))
        .keys(GET)
        .tips(UNORDERED)
        .complexity(ALL_FIELDS)
        .summary("Returns all fields and their values.")
        .differs("Fields are returned in byte order; Redis returns those of a small hash in insertion order."),
    row("hkeys", 2, "2.0.0", READ, Handler::Keys(hkeys))
        .keys(GET)
        .tips(UNORDERED)
        .complexity(ALL_FIELDS)
        .summary("Returns all fields.")
        .differs("Uses the same order as `HGETALL`."),
    row("hvals", 2, "2.0.0", READ, Handler::Keys(hvals))
        .keys(GET)
        .tips(UNORDERED)
        .complexity(ALL_FIELDS)
        .summary("Returns the values of all fields.")
        .differs("Uses the same order as `HGETALL`."),
    row("hrandfield", -2, "6.2.0", READ, Handler::Keys(hrandfield))
        .keys(GET)
        .tips(NONDETERMINISTIC)
        .usage("<key> [<count> [WITHVALUES]]")
        .complexity("O(N log(M)) where N is the number of fields returned and M is the size of the hash")
        .summary("Returns randomly chosen fields."),
    row("hscan", -3, "2.8.0", READ, Handler::Keys(hscan))
        .keys(GET)
        .tips(NONDETERMINISTIC)
        .complexity("O(1) per call, O(N) for a full iteration")
        .summary("Iterates over fields and their values with a cursor."),
];

/// Returns the field-value pairs that follow the key.
fn pairs(request: Request<'_>) -> impl Iterator<Item = (&[u8], &[u8])> {
    (2..request.len()).step_by(2).map(move |at| (request.arg(at), request.arg(at + 1)))
}

fn set_fields(cell: &mut KeyCell<'_, '_>, request: Request<'_>) -> Result<i64, CommandError> {
    cell.edit_fields("hset", pairs(request).map(|(field, _)| field), |hash| {
        let mut added = 0;
        for (field, value) in pairs(request) {
            hash.put_if(0, field, value, |existing| {
                added += i64::from(existing.is_none());
                true
            })?;
            set_expiry(hash, field, None)?;
        }
        Ok(added)
    })
}

const HSET: CollectionUpdate = CollectionUpdate {
    run: |cell, request| set_fields(cell, request).map(Response::Integer),
    prefetch: Some(|hash, requests| {
        hash.keys(0, requests.iter().flat_map(|it| pairs(*it)).map(|(field, _)| [field, &[]]))
    }),
};

fn hset<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    if !request.len().is_multiple_of(2) {
        return Err(CommandError::arity("hset"));
    }
    Work::update_entries(request, &HSET)
}

fn hmset<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    if !request.len().is_multiple_of(2) {
        return Err(CommandError::arity("hmset"));
    }
    Work::update_with_args(request, |cell, request| set_fields(cell, request).map(|_| Response::Ok))
}

fn hsetnx<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| {
        cell.edit_fields("hset", [request.arg(2)], |hash| {
            let (field, value) = (request.arg(2), request.arg(3));
            if hash.tree(0).contains(field)? {
                return Ok(Response::Integer(0));
            }
            hash.put(0, field, value)?;
            Ok(Response::Integer(1))
        })
    })
}

fn hdel<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| {
        cell.edit_fields("hdel", request.skip(2).iter(), |hash| {
            let mut removed = 0;
            for field in request.skip(2).iter() {
                removed += i64::from(remove(hash, field)?);
            }
            Ok(Response::Integer(removed))
        })
    })
}

fn hincrby<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    integer(request.arg(3))?;
    Work::update_with_args(request, |cell, request| {
        cell.edit_fields("hincrby", [request.arg(2)], |hash| {
            let (field, by) = (request.arg(2), integer(request.arg(3))?);
            let number = match hash.tree(0).get(field)? {
                Some(value) => parse_i64(value).ok_or(CommandError::fixed("ERR hash value is not an integer"))?,
                None => 0,
            };
            let sum = number.checked_add(by).ok_or(CommandError::OVERFLOW)?;
            hash.put(0, field, itoa::Buffer::new().format(sum).as_bytes())?;
            Ok(Response::Integer(sum))
        })
    })
}

fn hincrbyfloat<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    if !LongDouble::parse(request.arg(3)).ok_or(CommandError::NOT_A_FLOAT)?.is_finite() {
        return Err(CommandError::fixed("ERR value is NaN or Infinity"));
    }
    Work::update_with_args(request, |cell, request| {
        cell.edit_fields("hincrbyfloat", [request.arg(2)], |hash| {
            let field = request.arg(2);
            let by = LongDouble::parse(request.arg(3)).ok_or(CommandError::NOT_A_FLOAT)?;
            let number = match hash.tree(0).get(field)? {
                Some(value) => LongDouble::parse(value).ok_or(CommandError::fixed("ERR hash value is not a float"))?,
                None => LongDouble::ZERO,
            };
            let sum = number.plus(by).print().ok_or(CommandError::NOT_FINITE)?;
            hash.put(0, field, sum.as_bytes())?;
            Ok(Response::Bulk(sum.into_bytes()))
        })
    })
}

/// Calls `f` with the value of the field that the request names.
fn with_field_value(found: &KeyView<'_>, request: Request<'_>, f: impl FnOnce(Option<&[u8]>)) -> CommandResult {
    found.with_fields([request.arg(2)], |hash| {
        f(hash.tree(0)?.get_in(request.arg(2), &Scratch::default())?);
        Ok(())
    })
}

fn reply_value(value: Option<&[u8]>, reply: &mut Reply<'_>) {
    match value {
        Some(value) => reply.bulk(value),
        None => reply.null(),
    }
}

fn hget<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        with_field_value(found, request, |value| reply_value(value, reply))
    })
}

fn hexists<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        with_field_value(found, request, |value| reply.integer(i64::from(value.is_some())))
    })
}

fn hstrlen<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        with_field_value(found, request, |value| reply.integer(value.map_or(0, <[u8]>::len) as i64))
    })
}

fn hmget<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        found.with_fields(request.skip(2).iter(), |hash| {
            let (hash, fields) = (hash.tree(0)?, request.skip(2));
            reply.array(fields.len());
            for field in fields.iter() {
                reply_value(hash.get_in(field, &Scratch::default())?, reply);
            }
            Ok(())
        })
    })
}

fn hlen<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, _, reply| {
        reply.integer(found.field_count()? as i64);
        Ok(())
    })
}

const FULL_RANGE: FindRangeFn = |hash, _| Ok(EntryRange::forward(0, 0..hash.tree(0)?.len()));

fn hgetall<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::range(request, HASH, FULL_RANGE, ReplyShape::PAIRS)
}

fn hkeys<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::range(request, HASH, FULL_RANGE, ReplyShape::KEYS)
}

fn hvals<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::range(request, HASH, FULL_RANGE, ReplyShape::VALUES)
}

fn hrandfield<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let count = match request.len() {
        2 => None,
        3 | 4 => Some(collection::parse_random_count(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    let with_values = request.len() == 4;
    if with_values && !request.arg(3).eq_ignore_ascii_case(b"withvalues") {
        return Err(CommandError::SYNTAX);
    }
    Work::inspect(request.arg(1), move |found, reply| {
        found.with_collection(HASH, |hash| {
            collection::reply_random(&hash.tree(0)?, count, with_values, reply, |reply, value| reply.bulk(value))
        })
    })
}

fn hscan<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    collection::scan(ctx, request, HASH, |reply, field, value| {
        reply.bulk(field);
        reply.bulk(value);
        2
    })
}
