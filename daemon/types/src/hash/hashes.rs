//! Commands on hashes: fields and their values under one key.

use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::fields::{remove, set_time};
use corering_exec::found::{Found, HASH};
use corering_exec::stretch::{Find, Shape, Stretch};
use corering_exec::work::{Wanted, Work};
use corering_resp::long_double::LongDouble;
use corering_resp::{Reply, Request, parse_i64};

use crate::args::integer;
use crate::collection;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};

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
    Command::new(name, arity, Group::Hash, since, handler).flags(flags).categories(Categories::HASH)
}

const GET: &[Keys] = &[Keys::one(1, Access::RO.or(Access::ACCESS))];
const LOOK: &[Keys] = &[Keys::one(1, Access::RO)];
const PUT: &[Keys] = &[Keys::one(1, Access::RW.or(Access::UPDATE))];
const ADD: &[Keys] = &[Keys::one(1, Access::RW.or(Access::INSERT))];
const CHANGE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))];
const REMOVE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::DELETE))];

pub(super) const PER_FIELD: &str = "O(N log(M)) where N is the number of fields given and M is the size of the hash";
const ALL_FIELDS: &str = "O(N) where N is the number of fields";
const ONE: &str = "O(log(N)) where N is the number of fields";
const ANY_ORDER: &[&str] = &["nondeterministic_output_order"];
const ANY: &[&str] = &["nondeterministic_output"];

pub const COMMANDS: &[Command] = &[
    row("hset", -4, "2.0.0", WRITE_FAST, Handler::Short(hset))
        .keys(PUT)
        .complexity(PER_FIELD)
        .summary("Sets the values of fields."),
    row("hmset", -4, "2.0.0", WRITE_FAST, Handler::Short(hmset))
        .keys(PUT)
        .complexity(PER_FIELD)
        .summary("Sets the values of fields; a legacy form of HSET."),
    row("hsetnx", 4, "2.0.0", WRITE_FAST, Handler::Short(hsetnx))
        .keys(ADD)
        .complexity(ONE)
        .summary("Sets a field only if it does not exist."),
    row("hget", 3, "2.0.0", READ_FAST, Handler::Short(hget))
        .keys(GET)
        .complexity(ONE)
        .summary("Returns the value of a field."),
    row("hmget", -3, "2.0.0", READ_FAST, Handler::Short(hmget))
        .keys(GET)
        .complexity(PER_FIELD)
        .summary("Returns the values of fields."),
    row("hdel", -3, "2.0.0", Flags::WRITE.or(Flags::FAST), Handler::Short(hdel))
        .keys(REMOVE)
        .complexity(PER_FIELD)
        .summary("Deletes fields. A hash that becomes empty is deleted."),
    row("hexists", 3, "2.0.0", READ_FAST, Handler::Short(hexists))
        .keys(LOOK)
        .complexity(ONE)
        .summary("Tests whether a field exists."),
    row("hlen", 2, "2.0.0", READ_FAST, Handler::Short(hlen)).keys(LOOK).summary("Returns the number of fields."),
    row("hstrlen", 3, "3.2.0", READ_FAST, Handler::Short(hstrlen))
        .keys(LOOK)
        .complexity(ONE)
        .summary("Returns the length of a field's value."),
    row("hincrby", 4, "2.0.0", WRITE_FAST, Handler::Short(hincrby))
        .keys(CHANGE)
        .complexity(ONE)
        .summary("Adds an integer to a field's value. A missing field counts as 0."),
    row("hincrbyfloat", 4, "2.6.0", WRITE_FAST, Handler::Short(hincrbyfloat))
        .keys(CHANGE)
        .complexity(ONE)
        .summary("Adds a floating-point number to a field's value. A missing field counts as 0."),
    row("hgetall", 2, "2.0.0", READ, Handler::Keys(hgetall))
        .keys(GET)
        .tips(ANY_ORDER)
        .complexity(ALL_FIELDS)
        .summary("Returns all fields and their values.")
        .differs(
            "Fields are returned in byte order; Redis returns those of a small hash in insertion order.",
        ),
    row("hkeys", 2, "2.0.0", READ, Handler::Keys(hkeys))
        .keys(GET)
        .tips(ANY_ORDER)
        .complexity(ALL_FIELDS)
        .summary("Returns all fields.")
        .differs("Uses the same order as `HGETALL`."),
    row("hvals", 2, "2.0.0", READ, Handler::Keys(hvals))
        .keys(GET)
        .tips(ANY_ORDER)
        .complexity(ALL_FIELDS)
        .summary("Returns the values of all fields.")
        .differs("Uses the same order as `HGETALL`."),
    row("hrandfield", -2, "6.2.0", READ, Handler::Keys(hrandfield))
        .keys(GET)
        .tips(ANY)
        .usage("<key> [<count> [WITHVALUES]]")
        .complexity("O(N log(M)) where N is the number of fields returned and M is the size of the hash")
        .summary("Returns randomly chosen fields."),
    row("hscan", -3, "2.8.0", READ, Handler::Keys(hscan))
        .keys(GET)
        .tips(ANY)
        .complexity("O(1) per call, O(N) for a full iteration")
        .summary("Iterates over fields and their values with a cursor."),
];

/// Returns the field-value pairs that follow the key.
fn pairs(request: Request<'_>) -> impl Iterator<Item = (&[u8], &[u8])> {
    (2..request.len()).step_by(2).map(move |at| (request.arg(at), request.arg(at + 1)))
}

fn set_all(cell: &mut Cell<'_, '_>, request: Request<'_>) -> Result<i64, CommandError> {
    cell.edit_fields("hset", pairs(request).map(|(field, _)| field), |hash| {
        let mut new = 0;
        for (field, value) in pairs(request) {
            hash.put_if(0, field, value, |there| {
                new += i64::from(there.is_none());
                true
            })?;
            set_time(hash, field, None)?;
        }
        Ok(new)
    })
}

fn hset<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    if !request.len().is_multiple_of(2) {
        return Err(CommandError::arity("hset"));
    }
    Work::change(request, |cell, request| set_all(cell, request).map(Answer::Integer))
}

fn hmset<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    if !request.len().is_multiple_of(2) {
        return Err(CommandError::arity("hmset"));
    }
    Work::change(request, |cell, request| set_all(cell, request).map(|_| Answer::Ok))
}

fn hsetnx<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::change(request, |cell, request| {
        cell.edit_fields("hset", [request.arg(2)], |hash| {
            let (field, value) = (request.arg(2), request.arg(3));
            if hash.tree(0).get(field)?.is_some() {
                return Ok(Answer::Integer(0));
            }
            hash.put(0, field, value)?;
            Ok(Answer::Integer(1))
        })
    })
}

fn hdel<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::change(request, |cell, request| {
        cell.edit_fields("hdel", request.skip(2).iter(), |hash| {
            let mut gone = 0;
            for field in request.skip(2).iter() {
                gone += i64::from(remove(hash, field)?);
            }
            Ok(Answer::Integer(gone))
        })
    })
}

fn hincrby<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    integer(request.arg(3))?;
    Work::change(request, |cell, request| {
        cell.edit_fields("hincrby", [request.arg(2)], |hash| {
            let (field, by) = (request.arg(2), integer(request.arg(3))?);
            let number = match hash.tree(0).get(field)? {
                Some(value) => parse_i64(value).ok_or(CommandError::fixed("ERR hash value is not an integer"))?,
                None => 0,
            };
            let sum = number.checked_add(by).ok_or(CommandError::OVERFLOW)?;
            hash.put(0, field, itoa::Buffer::new().format(sum).as_bytes())?;
            Ok(Answer::Integer(sum))
        })
    })
}

fn hincrbyfloat<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    if !LongDouble::parse(request.arg(3)).ok_or(CommandError::NOT_A_FLOAT)?.is_finite() {
        return Err(CommandError::fixed("ERR value is NaN or Infinity"));
    }
    Work::change(request, |cell, request| {
        cell.edit_fields("hincrbyfloat", [request.arg(2)], |hash| {
            let field = request.arg(2);
            let by = LongDouble::parse(request.arg(3)).ok_or(CommandError::NOT_A_FLOAT)?;
            let number = match hash.tree(0).get(field)? {
                Some(value) => LongDouble::parse(value).ok_or(CommandError::fixed("ERR hash value is not a float"))?,
                None => LongDouble::ZERO,
            };
            let sum = number.plus(by).print().ok_or(CommandError::NOT_FINITE)?;
            hash.put(0, field, sum.as_bytes())?;
            Ok(Answer::Bulk(sum.into_bytes()))
        })
    })
}

/// Calls `f` with the value of the field that the request names.
fn about_field(found: &Found<'_>, request: Request<'_>, f: impl FnOnce(Option<&[u8]>)) -> Outcome {
    found.with_fields([request.arg(2)], |hash| {
        f(hash.tree(0)?.get(request.arg(2))?);
        Ok(())
    })
}

fn reply_value(value: Option<&[u8]>, reply: &mut Reply<'_>) {
    match value {
        Some(value) => reply.bulk(value),
        None => reply.null(),
    }
}

fn hget<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, request, reply| about_field(found, request, |value| reply_value(value, reply)))
}

fn hexists<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, request, reply| {
        about_field(found, request, |value| reply.integer(i64::from(value.is_some())))
    })
}

fn hstrlen<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, request, reply| {
        about_field(found, request, |value| reply.integer(value.map_or(0, <[u8]>::len) as i64))
    })
}

fn hmget<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, request, reply| {
        found.with_fields(request.skip(2).iter(), |hash| {
            let (hash, fields) = (hash.tree(0)?, request.skip(2));
            reply.array(fields.len());
            for field in fields.iter() {
                reply_value(hash.get(field)?, reply);
            }
            Ok(())
        })
    })
}

fn hlen<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, _, reply| {
        reply.integer(found.field_count()? as i64);
        Ok(())
    })
}

const ALL: Find = |hash, _| Ok(Stretch::forward(0, 0..hash.tree(0)?.len()));

fn hgetall<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::stretch(request, HASH, ALL, Shape::PAIRS)
}

fn hkeys<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::stretch(request, HASH, ALL, Shape::KEYS)
}

fn hvals<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::stretch(request, HASH, ALL, Shape::VALUES)
}

fn hrandfield<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    let count = match request.len() {
        2 => None,
        3 | 4 => Some(collection::random_count(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    let with_values = request.len() == 4;
    if with_values && !request.arg(3).eq_ignore_ascii_case(b"withvalues") {
        return Err(CommandError::SYNTAX);
    }
    Work::look(request.arg(1), move |found, reply| {
        found.with(HASH, |hash| {
            collection::reply_random(&hash.tree(0)?, count, with_values, reply, |reply, value| reply.bulk(value))
        })
    })
}

fn hscan<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    collection::scan(asker, request, HASH, |reply, field, value| {
        reply.bulk(field);
        reply.bulk(value);
        2
    })
}
