//! CACHE.GET and its companions: leases for the refills of a cache (docs/cache.md).

use corering_engine::runtime::LocalFuture;
use corering_engine::services::refill::{CacheKey, Lookup, LookupOptions};
use corering_engine::{Expiry, Tx};
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::events::{Event, KeyEvents};
use corering_exec::operation::Notification;
use corering_exec::service_call::CallKind;
use corering_exec::work::{Work, WorkResult};
use corering_resp::Request;
use corering_types::args::require_string;

use super::options::{self, parse_number};
use super::replies::Field::{Bytes, Number, Optional};
use super::replies::{self, integer};
use super::{ALONE, READ_WRITE_NAME, WRITE_NAME, WRITES};
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    let row = Command::new(name, arity, CommandGroup::Generic, "0.2.0", handler);
    row.flags(flags).categories(Categories::CACHE).keys(WRITE_NAME)
}

pub const COMMANDS: &[Command] = &[
    row("cache.get", -2, Flags::WRITE.or(Flags::BLOCKING).or(ALONE), Handler::Async(get))
        .equivalents(&["get"])
        .categories(Categories::CACHE.or(Categories::BLOCKING))
        .keys(READ_WRITE_NAME)
        .usage("<key> [LEASE <milliseconds>] [STALE <milliseconds>] [BLOCK <milliseconds>]")
        .summary("Returns a string, or a lease to load it. The reply is an array: the outcome, the value or null, and the token or null.")
        .details("The outcome is `hit`; `load`, with a token for `CACHE.FILL`; or, while another client loads, `stale` or `busy`. \
            `LEASE`: how long others leave the load to this client (default 30 s). `STALE`: a value is stale during this last part \
            of its time to live. `BLOCK`: waits this long instead of replying `busy`, or without limit for 0."),
    row("cache.fill", -4, WRITES.or(Flags::DENYOOM).or(ALONE), Handler::Keys(fill))
        .equivalents(&["set"])
        .usage("<key> <token> <value> [PX <milliseconds>]")
        .summary("Stores a loaded value and returns 1. Returns 0, and stores nothing, if the key was invalidated or filled meanwhile."),
    row("cache.abandon", 3, WRITES.or(ALONE), Handler::Keys(abandon))
        .usage("<key> <token>")
        .summary("Ends a lease after a failed load, so that the next client can load at once. Returns 1 if the token was valid, else 0."),
    row("cache.invalidate", -2, WRITES, Handler::Keys(invalidate))
        .equivalents(&["del"])
        .usage("<key> [STALE <milliseconds>]")
        .summary("Deletes a key and refuses the refills that have begun. Returns 1 if the key existed, else 0.")
        .details("`STALE`: keeps the value for at most this long. Readers must pass at least the same `STALE` to see it as stale."),
];

fn cache_key(ctx: &CommandContext, request: Request<'_>) -> Result<CacheKey, CommandError> {
    Ok(CacheKey::new(ctx.keyspace(), request.arg(1))?)
}

fn get<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let ([lease, stale, block], []) = options::parse(request.skip(2), ["LEASE", "STALE", "BLOCK"], [])?;
        let lease = lease.time()?.unwrap_or(LookupOptions::default().lease);
        let options = LookupOptions { lease, stale: stale.time()?.unwrap_or_default() };
        let (key, cached) = (request.arg(1), cache_key(session.ctx(), request)?);
        let waiting = session.client().cache_lookup(&cached, options, session.time_left(block.timeout()?));
        let Some(lookup) = session.wait_for_poll(waiting).await else { return Ok(()) };
        if lookup.is_err() {
            let check_type =
                |found: Option<corering_engine::ValueRef<'_>>| found.map(require_string).transpose().map(drop);
            session.client().get_with(session.keyspace(), key, check_type)??;
        }
        let (outcome, value, token) = match lookup? {
            Lookup::Hit(value) => ("hit", Some(value), None),
            Lookup::Load { token, stale } => ("load", stale, Some(token)),
            Lookup::Stale(value) => ("stale", Some(value), None),
            Lookup::Busy => ("busy", None, None),
        };
        session.count_lookup(key, value.is_some());
        let fields = [Bytes(outcome.as_bytes()), Optional(value.as_deref()), token.map_or(Optional(None), Number)];
        replies::array(&mut session.reply(), &fields);
        session.invalidate_if_untracked(key);
        Ok(())
    })
}

fn fill<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([ttl], []) = options::parse(request.skip(4), ["PX"], [])?;
    let call =
        cache_key(ctx, request)?.fill(parse_number("the token", request.arg(2))?, request.arg(3), ttl.time()?)?;
    Work::atomic(vec![request.arg(1)], call.bytes(), move |tx: &mut Tx<'_>| {
        let (keyspace, key) = call.key();
        let is_new = !tx.has(keyspace, key)?;
        if !call.run(tx)? {
            return Ok((integer(false), Vec::new()));
        }
        let expiry = tx.stored(keyspace, key)?.map_or(Expiry::NEVER, |value| value.expiry);
        let new = is_new.then(|| Notification::single_event(keyspace, key, Event::New));
        Ok((integer(true), new.into_iter().chain([Notification::set(keyspace, key, expiry)]).collect()))
    })
}

fn abandon<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    replies::write(request, cache_key(ctx, request)?.abandon(parse_number("the token", request.arg(2))?), integer)
}

fn invalidate<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([stale], []) = options::parse(request.skip(2), ["STALE"], [])?;
    let (keyspace, key, notifies) = (ctx.keyspace(), Box::<[u8]>::from(request.arg(1)), ctx.notifies());
    let call = cache_key(ctx, request)?.invalidate(stale.time()?.unwrap_or_default())?.and_read(move |tx, existed| {
        let events = match tx.stored(keyspace, &key)? {
            _ if !(existed && notifies) => return Ok((integer(existed), Vec::new())),
            Some(value) => KeyEvents { events: vec![Event::Expire], expiry: value.expiry },
            None => KeyEvents { events: vec![Event::Del], expiry: Expiry::NEVER },
        };
        Ok((integer(existed), vec![Notification::Changed(keyspace, key.clone(), events)]))
    });
    Work::call(request.arg(1), call, CallKind::Write)
}
