//! Hash field expiration: the HEXPIRE and HTTL families, HPERSIST, HGETEX, HSETEX and HGETDEL.

use std::sync::Arc;

use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::CommandError;
use corering_exec::fields::{remove, set_time, time_of};
use corering_exec::found::HASH;
use corering_exec::hub::Hub;
use corering_exec::work::{Wanted, Work};
use corering_resp::{Form, KeptRequest, Reply, Request};

use super::hashes::{PER_FIELD, row};
use super::options::{Condition, ExCommand, ExOptions, NewExpiry, condition_and_fields, date, fields};
use crate::key::expiry::Unit;
use crate::spec::{Access, Command, Flags, Handler, Keys};

const WRITE: Flags = Flags::WRITE.or(Flags::FAST);
const CHANGE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::UPDATE))];
const GET: &[Keys] = &[Keys::one(1, Access::RO.or(Access::ACCESS))];
const FIELDS_USAGE: &str = "<key> FIELDS <numfields> <field> [<field> ...]";

const fn look(name: &'static str, handler: Handler) -> Command {
    row(name, -5, "7.4.0", Flags::READONLY.or(Flags::FAST), handler).keys(GET).usage(FIELDS_USAGE).complexity(PER_FIELD)
}

const fn expire(name: &'static str, handler: Handler) -> Command {
    row(name, -6, "7.4.0", WRITE.or(Flags::DENYOOM), handler).keys(CHANGE).complexity(PER_FIELD)
}

pub const COMMANDS: &[Command] = &[
    expire("hexpire", Handler::Keys(hexpire))
        .usage("<key> <seconds> [NX | XX | GT | LT] FIELDS <numfields> <field> [<field> ...]")
        .summary("Sets the TTL of hash fields, in seconds."),
    expire("hpexpire", Handler::Keys(hpexpire))
        .usage("<key> <milliseconds> [NX | XX | GT | LT] FIELDS <numfields> <field> [<field> ...]")
        .summary("Sets the TTL of hash fields, in milliseconds."),
    expire("hexpireat", Handler::Keys(hexpireat))
        .usage("<key> <unix-time-seconds> [NX | XX | GT | LT] FIELDS <numfields> <field> [<field> ...]")
        .summary("Makes hash fields expire at a Unix time given in seconds."),
    expire("hpexpireat", Handler::Keys(hpexpireat))
        .usage("<key> <unix-time-milliseconds> [NX | XX | GT | LT] FIELDS <numfields> <field> [<field> ...]")
        .summary("Makes hash fields expire at a Unix time given in milliseconds."),
    look("httl", Handler::Keys(httl)).summary("Returns the remaining TTL of hash fields, in seconds."),
    look("hpttl", Handler::Keys(hpttl)).summary("Returns the remaining TTL of hash fields, in milliseconds."),
    look("hexpiretime", Handler::Keys(hexpiretime)).summary("Returns the Unix time, in seconds, at which hash fields expire."),
    look("hpexpiretime", Handler::Keys(hpexpiretime))
        .summary("Returns the Unix time, in milliseconds, at which hash fields expire."),
    row("hpersist", -5, "7.4.0", WRITE, Handler::Keys(hpersist))
        .keys(CHANGE)
        .usage(FIELDS_USAGE)
        .complexity(PER_FIELD)
        .summary("Removes the TTL of hash fields."),
    row("hgetdel", -5, "8.0.0", WRITE, Handler::Keys(hgetdel))
        .keys(&[Keys::one(1, Access::RW.or(Access::ACCESS).or(Access::DELETE))])
        .usage(FIELDS_USAGE)
        .complexity(PER_FIELD)
        .summary("Deletes hash fields and returns their values."),
    row("hgetex", -5, "8.0.0", WRITE, Handler::Keys(hgetex))
        .keys(&[Keys::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))])
        .usage("<key> [EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | PERSIST] FIELDS <numfields> <field> [<field> ...]")
        .complexity(PER_FIELD)
        .summary("Returns the values of hash fields and optionally changes their TTL."),
    row("hsetex", -6, "8.0.0", WRITE.or(Flags::DENYOOM), Handler::Keys(hsetex))
        .keys(CHANGE)
        .usage("<key> [FNX | FXX] [EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | KEEPTTL] FIELDS <numfields> <field> <value> [<field> <value> ...]")
        .complexity(PER_FIELD)
        .summary("Sets hash fields, optionally with a TTL."),
];

const NO_FIELD: i64 = -2;
const NO_TIME: i64 = -1;

fn array(numbers: &[i64], form: Form) -> Answer {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, form);
    reply.array(numbers.len());
    numbers.iter().for_each(|number| reply.integer(*number));
    Answer::Raw(bytes)
}

fn values(values: &[Option<Vec<u8>>], form: Form) -> Answer {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, form);
    reply.array(values.len());
    values.iter().for_each(|value| match value {
        Some(value) => reply.bulk(value),
        None => reply.null(),
    });
    Answer::Raw(bytes)
}

// -- The HEXPIRE family

/// Sets the expiry of fields, or deletes them if it is in the past. Emits the same keyspace events
/// as Redis.
fn set_times(
    cell: &mut Cell<'_, '_>,
    hub: &Hub,
    fields: Request<'_>,
    at_ms: u64,
    condition: Option<Condition>,
) -> Result<Vec<i64>, CommandError> {
    const REFUSED: i64 = 0;
    const SET: i64 = 1;
    const DELETED: i64 = 2;
    if cell.get()?.is_none() {
        return Ok(vec![NO_FIELD; fields.len()]);
    }
    let is_past = at_ms <= cell.now_ms();
    let done: Vec<i64> = cell.edit_fields(if is_past { "hdel" } else { "hexpire" }, fields.iter(), |hash| {
        let mut one = |field: &[u8]| -> Result<i64, CommandError> {
            if hash.tree(0).get(field)?.is_none() {
                return Ok(NO_FIELD);
            }
            let before = hash.look(|hash| time_of(hash, field))?;
            if condition.is_some_and(|condition| !condition.allows(before, at_ms)) {
                return Ok(REFUSED);
            }
            if is_past {
                remove(hash, field)?;
                return Ok(DELETED);
            }
            set_time(hash, field, Some(at_ms))?;
            Ok(SET)
        };
        fields.iter().map(&mut one).collect()
    })?;
    if done.contains(&SET) {
        hub.field_times.note(cell.place(), at_ms);
    }
    Ok(done)
}

/// The type of the key is checked before the arguments are.
fn check_type(cell: &Cell<'_, '_>) -> Result<(), CommandError> {
    if cell.found()?.is_another(HASH) { Err(CommandError::WRONG_TYPE) } else { Ok(()) }
}

fn expire_at<'a>(asker: &Asker, request: Request<'a>, unit: Unit, base_ms: u64, name: &'static str) -> Wanted<'a> {
    let (kept, form, hub) = (KeptRequest::new(request), asker.form(), Arc::clone(asker.hub()));
    Work::update_collection(request.arg(1), move |cell| {
        let request = kept.request();
        check_type(cell)?;
        let at_ms = date(request.arg(2), unit, base_ms, name)?;
        let (condition, fields) = condition_and_fields(request)?;
        Ok(array(&set_times(cell, &hub, fields, at_ms, condition)?, form))
    })
}

fn hexpire<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let now = asker.wall_ms();
    expire_at(asker, request, Unit::Seconds, now, "hexpire")
}

fn hpexpire<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let now = asker.wall_ms();
    expire_at(asker, request, Unit::Milliseconds, now, "hpexpire")
}

fn hexpireat<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    expire_at(asker, request, Unit::Seconds, 0, "hexpireat")
}

fn hpexpireat<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    expire_at(asker, request, Unit::Milliseconds, 0, "hpexpireat")
}

// -- The HTTL family

fn about_times<'a>(request: Request<'a>, answer: impl Fn(u64) -> u64 + Send + 'static) -> Wanted<'a> {
    let kept = KeptRequest::new(request);
    Work::look(request.arg(1), move |found, reply| {
        // The fields follow `FIELDS <numfields>`, which is validated after the type.
        found.with_fields(kept.request().skip(4).iter(), |hash| {
            let (fields, values) = (fields(kept.request())?, hash.tree(0)?);
            reply.array(fields.len());
            for field in fields.iter() {
                reply.integer(match (values.get(field)?, time_of(hash, field)?) {
                    (None, _) => NO_FIELD,
                    (Some(_), None) => NO_TIME,
                    (Some(_), Some(at_ms)) => answer(at_ms) as i64,
                });
            }
            Ok(())
        })
    })
}

fn httl<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let now = asker.wall_ms();
    about_times(request, move |at_ms| at_ms.saturating_sub(now).div_ceil(1000))
}

fn hpttl<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let now = asker.wall_ms();
    about_times(request, move |at_ms| at_ms.saturating_sub(now))
}

fn hexpiretime<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    about_times(request, |at_ms| at_ms.div_ceil(1000))
}

fn hpexpiretime<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    about_times(request, |at_ms| at_ms)
}

/// Removes the TTL of these fields. Returns a result code for each.
fn persist(cell: &mut Cell<'_, '_>, fields: Request<'_>) -> Result<Vec<i64>, CommandError> {
    if cell.get()?.is_none() {
        return Ok(vec![NO_FIELD; fields.len()]);
    }
    cell.edit_fields("hpersist", fields.iter(), |hash| {
        let mut one = |field: &[u8]| -> Result<i64, CommandError> {
            if hash.tree(0).get(field)?.is_none() {
                return Ok(NO_FIELD);
            }
            if hash.look(|hash| time_of(hash, field))?.is_none() {
                return Ok(NO_TIME);
            }
            set_time(hash, field, None)?;
            Ok(1)
        };
        fields.iter().map(&mut one).collect()
    })
}

fn hpersist<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (kept, form) = (KeptRequest::new(request), asker.form());
    Work::update_collection(request.arg(1), move |cell| {
        check_type(cell)?;
        Ok(array(&persist(cell, fields(kept.request())?)?, form))
    })
}

// -- Commands that combine values and TTLs

fn values_of(cell: &Cell<'_, '_>, fields: Request<'_>) -> Result<Vec<Option<Vec<u8>>>, CommandError> {
    cell.found()?.with_fields(fields.iter(), |hash| {
        let hash = hash.tree(0)?;
        fields.iter().map(|field| Ok(hash.get(field)?.map(<[u8]>::to_vec))).collect()
    })
}

/// Removes fields and returns their values. A repeated field yields `None`.
fn take(cell: &mut Cell<'_, '_>, fields: Request<'_>) -> Result<Vec<Option<Vec<u8>>>, CommandError> {
    if cell.get()?.is_none() {
        return Ok(vec![None; fields.len()]);
    }
    cell.edit_fields("hdel", fields.iter(), |hash| {
        let mut take = |field: &[u8]| {
            let value = hash.tree(0).get(field)?.map(<[u8]>::to_vec);
            remove(hash, field)?;
            Ok::<_, CommandError>(value)
        };
        fields.iter().map(&mut take).collect()
    })
}

fn hgetdel<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (kept, form) = (KeptRequest::new(request), asker.form());
    Work::update_collection(request.arg(1), move |cell| {
        check_type(cell)?;
        Ok(values(&take(cell, fields(kept.request())?)?, form))
    })
}

fn hgetex<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (kept, form, hub, now_ms) = (KeptRequest::new(request), asker.form(), Arc::clone(asker.hub()), asker.wall_ms());
    Work::update_collection(request.arg(1), move |cell| {
        check_type(cell)?;
        let options = ExOptions::parse(kept.request(), ExCommand::Get, now_ms)?;
        let fields = options.fields(kept.request());
        if matches!(options.expiry, Some(NewExpiry::At(at_ms)) if at_ms <= cell.now_ms()) {
            return Ok(values(&take(cell, fields)?, form));
        }
        let found = values_of(cell, fields)?;
        match options.expiry {
            Some(NewExpiry::At(at_ms)) => drop(set_times(cell, &hub, fields, at_ms, None)?),
            Some(NewExpiry::Persist) => drop(persist(cell, fields)?),
            Some(NewExpiry::Keep) | None => {}
        }
        Ok(values(&found, form))
    })
}

fn hsetex<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let options = ExOptions::parse(request, ExCommand::Set, asker.wall_ms())?;
    let (kept, hub) = (KeptRequest::new(request), Arc::clone(asker.hub()));
    Work::update_collection(request.arg(1), move |cell| {
        let pairs = options.fields(kept.request()).pairs();
        let names = || pairs.clone().map(|(field, _)| field);
        if let Some(must_exist) = options.must_exist {
            let fits = cell.found()?.with_fields(names(), |hash| {
                let hash = hash.tree(0)?;
                names().try_fold(true, |fits, field| Ok(fits && hash.get(field)?.is_some() == must_exist))
            })?;
            if !fits {
                return Ok(Answer::Integer(0));
            }
        }
        let at_ms = if let Some(NewExpiry::At(at_ms)) = options.expiry { Some(at_ms) } else { None };
        let is_past = at_ms.is_some_and(|at_ms| at_ms <= cell.now_ms());
        cell.edit_fields("hset", names(), |hash| {
            for (field, value) in pairs.clone() {
                hash.put(0, field, value)?;
                if options.expiry != Some(NewExpiry::Keep) {
                    set_time(hash, field, at_ms.filter(|_| !is_past))?;
                }
            }
            Ok(())
        })?;
        if is_past {
            cell.edit(HASH, "hdel", |hash| Ok(names().try_for_each(|field| remove(hash, field).map(drop))?))?;
        } else if let Some(at_ms) = at_ms {
            cell.tell_of(HASH, "hexpire");
            hub.field_times.note(cell.place(), at_ms);
        }
        Ok(Answer::Integer(1))
    })
}
