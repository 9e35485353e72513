//! Hash field expiration: the HEXPIRE and HTTL families, HPERSIST, HGETEX, HSETEX and HGETDEL.

use std::sync::Arc;

use corering_engine::Scratch;
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::fields::{expiry_of, remove, set_expiry};
use corering_exec::key_view::HASH;
use corering_exec::reply_limits::ReplyBudget;
use corering_exec::services::KeyspaceServices;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Reply, ReplyFormat, Request};

use super::hashes::{PER_FIELD, row};
use super::options::{Condition, ExCommand, ExOptions, NewExpiry, condition_and_fields, parse_expiry_ms, parse_fields};
use crate::key::expiry::Unit;
use crate::spec::{Access, Command, Flags, Handler, KeySpec};

const WRITE: Flags = Flags::WRITE.or(Flags::FAST);
const MODIFY: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::UPDATE))];
const GET: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const FIELDS_USAGE: &str = "<key> FIELDS <numfields> <field> [<field> ...]";

const fn read_row(name: &'static str, handler: Handler) -> Command {
    row(name, -5, "7.4.0", Flags::READONLY.or(Flags::FAST), handler).keys(GET).usage(FIELDS_USAGE).complexity(PER_FIELD)
}

const fn expire_row(name: &'static str, handler: Handler) -> Command {
    row(name, -6, "7.4.0", WRITE.or(Flags::DENYOOM), handler).keys(MODIFY).complexity(PER_FIELD)
}

pub const COMMANDS: &[Command] = &[
    expire_row("hexpire", Handler::Keys(hexpire))
        .usage("<key> <seconds> [NX | XX | GT | LT] FIELDS <numfields> <field> [<field> ...]")
        .summary("Sets the TTL of hash fields, in seconds."),
    expire_row("hpexpire", Handler::Keys(hpexpire))
        .usage("<key> <milliseconds> [NX | XX | GT | LT] FIELDS <numfields> <field> [<field> ...]")
        .summary("Sets the TTL of hash fields, in milliseconds."),
    expire_row("hexpireat", Handler::Keys(hexpireat))
        .usage("<key> <unix-time-seconds> [NX | XX | GT | LT] FIELDS <numfields> <field> [<field> ...]")
        .summary("Makes hash fields expire at a Unix time given in seconds."),
    expire_row("hpexpireat", Handler::Keys(hpexpireat))
        .usage("<key> <unix-time-milliseconds> [NX | XX | GT | LT] FIELDS <numfields> <field> [<field> ...]")
        .summary("Makes hash fields expire at a Unix time given in milliseconds."),
    read_row("httl", Handler::Keys(httl)).summary("Returns the remaining TTL of hash fields, in seconds."),
    read_row("hpttl", Handler::Keys(hpttl)).summary("Returns the remaining TTL of hash fields, in milliseconds."),
    read_row("hexpiretime", Handler::Keys(hexpiretime)).summary("Returns the Unix time, in seconds, at which hash fields expire."),
    read_row("hpexpiretime", Handler::Keys(hpexpiretime))
        .summary("Returns the Unix time, in milliseconds, at which hash fields expire."),
    row("hpersist", -5, "7.4.0", WRITE, Handler::Keys(hpersist))
        .keys(MODIFY)
        .usage(FIELDS_USAGE)
        .complexity(PER_FIELD)
        .summary("Removes the TTL of hash fields."),
    row("hgetdel", -5, "8.0.0", WRITE, Handler::Keys(hgetdel))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::DELETE))])
        .usage(FIELDS_USAGE)
        .complexity(PER_FIELD)
        .summary("Deletes hash fields and returns their values."),
    row("hgetex", -5, "8.0.0", WRITE, Handler::Keys(hgetex))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))])
        .usage("<key> [EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | PERSIST] FIELDS <numfields> <field> [<field> ...]")
        .complexity(PER_FIELD)
        .summary("Returns the values of hash fields and optionally changes their TTL."),
    row("hsetex", -6, "8.0.0", WRITE.or(Flags::DENYOOM), Handler::Keys(hsetex))
        .keys(MODIFY)
        .usage("<key> [FNX | FXX] [EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | KEEPTTL] FIELDS <numfields> <field> <value> [<field> <value> ...]")
        .complexity(PER_FIELD)
        .summary("Sets hash fields, optionally with a TTL."),
];

const NO_FIELD: i64 = -2;
const NO_TTL: i64 = -1;

fn array(numbers: &[i64], form: ReplyFormat) -> Response {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, form);
    reply.array(numbers.len());
    numbers.iter().for_each(|number| reply.integer(*number));
    Response::Raw(bytes)
}

fn values(values: &[Option<Vec<u8>>], form: ReplyFormat) -> Response {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, form);
    reply.array(values.len());
    values.iter().for_each(|value| match value {
        Some(value) => reply.bulk(value),
        None => reply.null(),
    });
    Response::Raw(bytes)
}

// -- The HEXPIRE family

/// Sets the expiry of fields, or deletes them if it is in the past. Emits the same keyspace events
/// as Redis.
fn set_expiries(
    cell: &mut KeyCell<'_, '_>,
    services: &KeyspaceServices,
    fields: Request<'_>,
    at_ms: u64,
    base_ms: u64,
    condition: Option<Condition>,
) -> Result<Vec<i64>, CommandError> {
    const CONDITION_NOT_MET: i64 = 0;
    const SET: i64 = 1;
    const DELETED: i64 = 2;
    if cell.get()?.is_none() {
        return Ok(vec![NO_FIELD; fields.len()]);
    }
    let is_past = at_ms <= base_ms.max(cell.issued_ms());
    let results: Vec<i64> = cell.edit_fields(if is_past { "hdel" } else { "hexpire" }, fields.iter(), |hash| {
        let mut apply = |field: &[u8]| -> Result<i64, CommandError> {
            if !hash.tree(0).contains(field)? {
                return Ok(NO_FIELD);
            }
            let before = hash.look(|hash| expiry_of(hash, field))?;
            if condition.is_some_and(|condition| !condition.allows(before, at_ms)) {
                return Ok(CONDITION_NOT_MET);
            }
            if is_past {
                remove(hash, field)?;
                return Ok(DELETED);
            }
            set_expiry(hash, field, Some(at_ms))?;
            Ok(SET)
        };
        fields.iter().map(&mut apply).collect()
    })?;
    if results.contains(&SET) {
        services.field_expiry.schedule(cell.keyspace_and_key(), at_ms);
    }
    Ok(results)
}

/// The type of the key is checked before the arguments are.
fn check_type(cell: &KeyCell<'_, '_>) -> Result<(), CommandError> {
    if cell.found()?.has_other_type(HASH) { Err(CommandError::WRONG_TYPE) } else { Ok(()) }
}

fn expire_at<'a>(
    ctx: &CommandContext,
    request: Request<'a>,
    unit: Unit,
    base_ms: u64,
    name: &'static str,
) -> WorkResult<'a> {
    let (owned_request, form, services) = (OwnedRequest::new(request), ctx.form(), Arc::clone(ctx.services()));
    Work::update_collection(request.arg(1), move |cell| {
        let request = owned_request.request();
        check_type(cell)?;
        let at_ms = parse_expiry_ms(request.arg(2), unit, base_ms, name)?;
        let (condition, fields) = condition_and_fields(request)?;
        Ok(array(&set_expiries(cell, &services, fields, at_ms, base_ms, condition)?, form))
    })
}

fn hexpire<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let now = ctx.wall_ms();
    expire_at(ctx, request, Unit::Seconds, now, "hexpire")
}

fn hpexpire<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let now = ctx.wall_ms();
    expire_at(ctx, request, Unit::Milliseconds, now, "hpexpire")
}

fn hexpireat<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    expire_at(ctx, request, Unit::Seconds, 0, "hexpireat")
}

fn hpexpireat<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    expire_at(ctx, request, Unit::Milliseconds, 0, "hpexpireat")
}

// -- The HTTL family

fn reply_expiries<'a>(request: Request<'a>, convert: impl Fn(u64) -> u64 + Send + 'static) -> WorkResult<'a> {
    let owned_request = OwnedRequest::new(request);
    Work::inspect(request.arg(1), move |found, reply| {
        // The fields follow `FIELDS <numfields>`, which is validated after the type.
        found.with_fields(owned_request.request().skip(4).iter(), |hash| {
            let (fields, values) = (parse_fields(owned_request.request())?, hash.tree(0)?);
            reply.array(fields.len());
            for field in fields.iter() {
                reply.integer(match (values.get_in(field, &Scratch::default())?, expiry_of(hash, field)?) {
                    (None, _) => NO_FIELD,
                    (Some(_), None) => NO_TTL,
                    (Some(_), Some(at_ms)) => convert(at_ms) as i64,
                });
            }
            Ok(())
        })
    })
}

fn httl<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let now = ctx.wall_ms();
    reply_expiries(request, move |at_ms| at_ms.saturating_sub(now).max(1).div_ceil(1000))
}

fn hpttl<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let now = ctx.wall_ms();
    reply_expiries(request, move |at_ms| at_ms.saturating_sub(now).max(1))
}

fn hexpiretime<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    reply_expiries(request, |at_ms| at_ms.div_ceil(1000))
}

fn hpexpiretime<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    reply_expiries(request, |at_ms| at_ms)
}

/// Removes the TTL of these fields. Returns a result code for each.
fn persist(cell: &mut KeyCell<'_, '_>, fields: Request<'_>) -> Result<Vec<i64>, CommandError> {
    if cell.get()?.is_none() {
        return Ok(vec![NO_FIELD; fields.len()]);
    }
    cell.edit_fields("hpersist", fields.iter(), |hash| {
        let mut apply = |field: &[u8]| -> Result<i64, CommandError> {
            if !hash.tree(0).contains(field)? {
                return Ok(NO_FIELD);
            }
            if hash.look(|hash| expiry_of(hash, field))?.is_none() {
                return Ok(NO_TTL);
            }
            set_expiry(hash, field, None)?;
            Ok(1)
        };
        fields.iter().map(&mut apply).collect()
    })
}

fn hpersist<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (owned_request, form) = (OwnedRequest::new(request), ctx.form());
    Work::update_collection(request.arg(1), move |cell| {
        check_type(cell)?;
        Ok(array(&persist(cell, parse_fields(owned_request.request())?)?, form))
    })
}

// -- Commands that combine values and TTLs

fn get_values(
    cell: &KeyCell<'_, '_>,
    fields: Request<'_>,
    mut budget: ReplyBudget,
) -> Result<Vec<Option<Vec<u8>>>, CommandError> {
    cell.found()?.with_fields(fields.iter(), |hash| {
        let hash = hash.tree(0)?;
        fields.iter().map(|field| copy_value(hash.get_in(field, &Scratch::default())?, &mut budget)).collect()
    })
}

fn copy_value(value: Option<&[u8]>, budget: &mut ReplyBudget) -> Result<Option<Vec<u8>>, CommandError> {
    value.map(|value| budget.spend(value.len()).map(|()| value.to_vec())).transpose()
}

/// Removes fields and returns their values. A repeated field yields `None`.
fn take_fields(
    cell: &mut KeyCell<'_, '_>,
    fields: Request<'_>,
    mut budget: ReplyBudget,
) -> Result<Vec<Option<Vec<u8>>>, CommandError> {
    if cell.get()?.is_none() {
        return Ok(vec![None; fields.len()]);
    }
    cell.edit_fields("hdel", fields.iter(), |hash| {
        let mut take_one = |field: &[u8]| {
            let value = copy_value(hash.tree(0).get_in(field, &Scratch::default())?, &mut budget)?;
            remove(hash, field)?;
            Ok::<_, CommandError>(value)
        };
        fields.iter().map(&mut take_one).collect()
    })
}

fn hgetdel<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (owned_request, form, budget) = (OwnedRequest::new(request), ctx.form(), ctx.reply_limits().budget());
    Work::update_collection(request.arg(1), move |cell| {
        check_type(cell)?;
        Ok(values(&take_fields(cell, parse_fields(owned_request.request())?, budget)?, form))
    })
}

fn hgetex<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (owned_request, form, services, now_ms) =
        (OwnedRequest::new(request), ctx.form(), Arc::clone(ctx.services()), ctx.wall_ms());
    let budget = ctx.reply_limits().budget();
    Work::update_collection(request.arg(1), move |cell| {
        check_type(cell)?;
        let options = ExOptions::parse(owned_request.request(), ExCommand::Get, now_ms)?;
        let fields = options.fields(owned_request.request());
        if matches!(options.expiry, Some(NewExpiry::At(at_ms)) if at_ms <= now_ms.max(cell.issued_ms())) {
            return Ok(values(&take_fields(cell, fields, budget)?, form));
        }
        let found = get_values(cell, fields, budget)?;
        match options.expiry {
            Some(NewExpiry::At(at_ms)) => drop(set_expiries(cell, &services, fields, at_ms, now_ms, None)?),
            Some(NewExpiry::Persist) => drop(persist(cell, fields)?),
            Some(NewExpiry::Keep) | None => {}
        }
        Ok(values(&found, form))
    })
}

fn hsetex<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let now_ms = ctx.wall_ms();
    let options = ExOptions::parse(request, ExCommand::Set, now_ms)?;
    let (owned_request, services) = (OwnedRequest::new(request), Arc::clone(ctx.services()));
    Work::update_collection(request.arg(1), move |cell| {
        let pairs = options.fields(owned_request.request()).pairs();
        let names = || pairs.clone().map(|(field, _)| field);
        if let Some(must_exist) = options.must_exist {
            let condition_met = cell.found()?.with_fields(names(), |hash| {
                let hash = hash.tree(0)?;
                names().try_fold(true, |condition_met, field| Ok(condition_met && hash.contains(field)? == must_exist))
            })?;
            if !condition_met {
                return Ok(Response::Integer(0));
            }
        }
        let at_ms = if let Some(NewExpiry::At(at_ms)) = options.expiry { Some(at_ms) } else { None };
        let is_past = at_ms.is_some_and(|at_ms| at_ms <= now_ms.max(cell.issued_ms()));
        cell.edit_fields("hset", names(), |hash| {
            for (field, value) in pairs.clone() {
                hash.put(0, field, value)?;
                if options.expiry != Some(NewExpiry::Keep) {
                    set_expiry(hash, field, at_ms.filter(|_| !is_past))?;
                }
            }
            Ok(())
        })?;
        if is_past {
            cell.edit(HASH, "hdel", |hash| Ok(names().try_for_each(|field| remove(hash, field).map(drop))?))?;
        } else if let Some(at_ms) = at_ms {
            cell.notify_collection(HASH, "hexpire");
            services.field_expiry.schedule(cell.keyspace_and_key(), at_ms);
        }
        Ok(Response::Integer(1))
    })
}
