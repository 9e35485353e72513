//! Multi-key commands: MGET, the MSET family, DEL, EXISTS, RENAME and COPY.
//!
//! Guards: each command is one atomic operation over the shards of all its keys, or part of a
//! batched one. Its keyspace events are published afterwards. A read of several keys sees one
//! consistent state.

use corering_engine::{Expiry, KEY_LEN_MAX, Kind, ValueRef};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::events::{Event as KeyEvent, KeyEvents};
use corering_exec::key_view::KeyView;
use corering_exec::operation::{Notification, lift_engine_error};
use corering_exec::scan::KeyVisitor;
use corering_exec::work::{Work, WorkResult, pairs, set_all};
use corering_resp::{OwnedRequest, Reply, Request};

use super::options::StringOptions;
use crate::args::{integer, parse_database};
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::stream::identity;

const PER_KEY: &str = "O(N) where N is the number of keys given";

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::String, since, handler)
        .flags(flags)
        .categories(Categories::STRING)
        .complexity(PER_KEY)
}

pub const COMMANDS: &[Command] = &[
    row("mget", -2, "1.0.0", Flags::READONLY.or(Flags::FAST), Handler::Keys(mget))
        .keys(&[KeySpec::all(1, Access::RO.or(Access::ACCESS))])
        .tips(&["request_policy:multi_shard"])
        .summary("Returns the string values of several keys."),
    row("mset", -3, "1.0.1", Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(mset))
        .keys(&[KeySpec::all(2, Access::OW.or(Access::UPDATE))])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .summary("Sets several keys to string values."),
    row("msetnx", -3, "1.0.1", Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(msetnx))
        .keys(&[KeySpec::all(2, Access::OW.or(Access::INSERT))])
        .summary("Sets several keys to string values, only if none of them exists."),
    row("msetex", -4, "8.4.0", Flags::WRITE.or(Flags::DENYOOM).or(Flags::MOVABLEKEYS), Handler::Keys(msetex))
        .keys(&[KeySpec { step: 2, ..KeySpec::counted(1, Access::OW.or(Access::UPDATE)) }])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .usage("<numkeys> <key> <value> [<key> <value> ...] [NX | XX] [EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | KEEPTTL]")
        .summary("Sets several keys to string values with a shared TTL: always, if none exists (NX), or if all exist (XX).")
        .differs("The `set` event is published before `expire`, as in Valkey."),
];

fn keys(request: Request<'_>, step: usize) -> Vec<&[u8]> {
    request.iter().skip(1).step_by(step).collect()
}

fn owned(keys: &[&[u8]]) -> Vec<Vec<u8>> {
    keys.iter().map(|key| key.to_vec()).collect()
}

fn reply_string(found: Option<ValueRef<'_>>, reply: &mut Reply<'_>) {
    match found {
        Some(value) if value.kind == Kind::BYTES => reply.bulk(value.bytes),
        _ => reply.null(),
    }
}

struct MgetVisitor;

impl KeyVisitor for MgetVisitor {
    fn begin(&mut self, keys: usize, reply: &mut Reply<'_>) {
        reply.array(keys);
    }

    fn visit(&mut self, found: &KeyView<'_>, reply: &mut Reply<'_>) -> CommandResult {
        found.with_full_value(|value| reply_string(value, reply))
    }
}

fn mget<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::visit(keys(request, 1), MgetVisitor)
}

/// Counts existing keys. A key given twice counts twice.
struct ExistsVisitor(i64);

impl KeyVisitor for ExistsVisitor {
    fn begin(&mut self, _: usize, _: &mut Reply<'_>) {
        self.0 = 0;
    }

    fn visit(&mut self, found: &KeyView<'_>, _: &mut Reply<'_>) -> CommandResult {
        self.0 += i64::from(found.value.is_some());
        Ok(())
    }

    fn end(&mut self, reply: &mut Reply<'_>) {
        reply.integer(self.0);
    }
}

/// EXISTS and TOUCH.
pub fn exists<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::visit(keys(request, 1), ExistsVisitor(0))
}

/// DEL and UNLINK.
pub fn del<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    // A key that exceeds the maximum length cannot exist.
    let has_valid_len = |key: &&[u8]| key.len() <= KEY_LEN_MAX;
    if request.len() == 2 && has_valid_len(&request.arg(1)) {
        return Work::delete(request.arg(1));
    }
    let keys: Vec<&[u8]> = keys(request, 1).into_iter().filter(has_valid_len).collect();
    if keys.is_empty() {
        return Work::respond(Response::Integer(0));
    }
    let keyspace = ctx.keyspace();
    let owned_keys = owned(&keys);
    Work::atomic(keys, 0, move |tx| {
        let mut notifications = Vec::new();
        for key in &owned_keys {
            if tx.version(keyspace, key)?.is_some() {
                tx.delete(keyspace, key)?;
                notifications.push(Notification::single_event(keyspace, key, KeyEvent::Del));
            } else {
                tx.revoke_refill(keyspace, key);
            }
        }
        Ok((Response::Integer(notifications.len() as i64), notifications))
    })
}

fn mset<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    if request.len().is_multiple_of(2) {
        return Err(CommandError::arity("mset"));
    }
    Work::put_all(request)
}

fn msetnx<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    if request.len().is_multiple_of(2) {
        return Err(CommandError::arity("msetnx"));
    }
    let (keyspace, notifies) = (ctx.keyspace(), ctx.notifies());
    let (owned_request, bytes) = (OwnedRequest::new(request), pairs(request).map(|(_, value)| value.len()).sum());
    Work::atomic(keys(request, 2), bytes, move |tx| {
        let pairs = pairs(owned_request.request());
        for (key, _) in pairs.clone() {
            if tx.stored(keyspace, key)?.is_some() {
                return Ok((Response::Integer(0), Vec::new()));
            }
        }
        Ok((Response::Integer(1), set_all(tx, keyspace, pairs, notifies)?))
    })
}

fn msetex<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let count = integer(request.arg(1)).ok().filter(|count| (1..=i64::from(i32::MAX)).contains(count));
    let count = count.ok_or(CommandError::fixed("ERR invalid numkeys value"))? as usize;
    if count > (request.len() - 2) / 2 {
        return Err(CommandError::fixed("ERR wrong number of key-value pairs"));
    }
    let options = StringOptions::parse_msetex(request.skip(2 + 2 * count))?;
    let (expiry, options) = (options.expiry(ctx.wall_ms(), "msetex")?, options.detached());
    let (keyspace, notifies, owned_request) = (ctx.keyspace(), ctx.notifies(), OwnedRequest::new(request));
    let (keys, values): (Vec<&[u8]>, Vec<&[u8]>) = request.skip(2).pairs().take(count).unzip();
    Work::atomic(keys, values.iter().map(|value| value.len()).sum(), move |tx| {
        let pairs = owned_request.request().skip(2).pairs().take(count);
        let mut set_all = || {
            for (key, _) in pairs.clone() {
                if !options.condition.allows(tx.stored(keyspace, key)?.map(|value| value.bytes))? {
                    return Ok((Response::Integer(0), Vec::new()));
                }
            }
            let mut notifications = Vec::new();
            for (key, value) in pairs.clone() {
                let mut cell = KeyCell::new(tx, keyspace, key, notifies);
                let current_expiry = if options.keep_ttl { cell.get()?.map(|value| value.expiry) } else { None };
                cell.put(value, expiry.or(current_expiry).unwrap_or(Expiry::NEVER))?;
                cell.notify_expire(expiry.unwrap_or(Expiry::NEVER));
                notifications.extend(cell.into_notification());
            }
            Ok((Response::Integer(1), notifications))
        };
        lift_engine_error(set_all())
    })
}

pub fn rename<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    rename_key(ctx, request, false)
}

pub fn renamenx<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    rename_key(ctx, request, true)
}

fn rename_key<'a>(ctx: &CommandContext, request: Request<'a>, only_if_absent: bool) -> WorkResult<'a> {
    let (keys, keyspace) = (keys(request, 1), ctx.keyspace());
    let (from, to): (Box<[u8]>, Box<[u8]>) = (request.arg(1).into(), request.arg(2).into());
    Work::atomic_unblocking(keys, move |tx| {
        let Some(expiry) = tx.stored(keyspace, &from)?.map(|value| value.expiry) else {
            return Ok((Response::Failed(CommandError::NO_SUCH_KEY), Vec::new()));
        };
        if only_if_absent && tx.stored(keyspace, &to)?.is_some() {
            return Ok((Response::Integer(0), Vec::new()));
        }
        let response = if only_if_absent { Response::Integer(1) } else { Response::Ok };
        if from == to {
            return Ok((response, Vec::new()));
        }
        tx.copy((keyspace, &from), (keyspace, &to))?;
        tx.delete(keyspace, &from)?;
        let notifications = Notification::Renamed { keyspace, from: from.clone(), to: to.clone(), expiry };
        Ok((response, vec![notifications, Notification::key_ready(keyspace, &to)]))
    })
}

pub fn copy<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (mut destination, mut replace) = (ctx.keyspace(), false);
    let mut args = request.skip(3).iter();
    while let Some(arg) = args.next() {
        match arg.to_ascii_lowercase().as_slice() {
            b"replace" => replace = true,
            b"db" => destination = parse_database(args.next().ok_or(CommandError::SYNTAX)?)?,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let (keyspace, notifies) = (ctx.keyspace(), ctx.notifies());
    let (from, to): (Box<[u8]>, Box<[u8]>) = (request.arg(1).into(), request.arg(2).into());
    if keyspace == destination && from == to {
        return Err(CommandError::fixed("ERR source and destination objects are the same"));
    }
    ctx.check_destination(destination)?;
    Work::from_sources(ctx, vec![request.arg(1), request.arg(2)], ..1, move |tx| {
        let Some(expiry) = tx.stored(keyspace, &from)?.map(|value| value.expiry) else {
            return Ok((Response::Integer(0), Vec::new()));
        };
        if !replace && tx.stored(destination, &to)?.is_some() {
            return Ok((Response::Integer(0), Vec::new()));
        }
        tx.copy((keyspace, &from), (destination, &to))?;
        identity::detach_copy(tx, destination, &to)?;
        let events = KeyEvents { events: vec![KeyEvent::New, KeyEvent::CopyTo], expiry };
        let notifications = notifies.then(|| Notification::Changed(destination, to.clone(), events));
        Ok((
            Response::Integer(1),
            notifications.into_iter().chain([Notification::key_ready(destination, &to)]).collect(),
        ))
    })
}
