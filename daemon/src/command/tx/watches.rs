//! KEY.*: watches, ephemeral keys and sequential keys (docs/watch.md).
//!
//! Guards: a watch's events follow the reply that started it, and precede the reply to any later
//! request about it.

use corering_acl as acl;
use corering_acl::KeyPermission;
use corering_engine::runtime::LocalFuture;
use corering_engine::{CommitTs, Expiry, SessionKey, WatchKeys, WatchOptions};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Request, parse_i64};

use crate::command::lock::sessions;
use crate::command::lock::sessions::parse_millis;
use crate::command::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::connection::session::Session;
use crate::connection::watches::resp_integer as watch_number;

/// Maximum number of watches per connection.
pub const WATCHES_MAX: usize = 10_000;

pub const NO_WATCH: CommandError = CommandError::fixed("ERR this connection has no such watch");
const WRITES: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST);
const WATCHES: Flags = Flags::NOSCRIPT.or(Flags::PUBSUB);

const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Generic, "0.1.0", handler).flags(flags).categories(Categories::KEYSPACE)
}

const fn watch_row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    row(name, arity, flags, handler).categories(Categories::KEYSPACE.or(Categories::READ))
}

pub const COMMANDS: &[Command] = &[
    row("key.put", -3, WRITES, Handler::Keys(put))
        .equivalents(&["set"])
        .keys(&[KeySpec::one(1, Access::OW.or(Access::UPDATE))])
        .usage("<key> <value> [PX ms] [SESSION id secret]")
        .summary("Sets an ephemeral string, which is deleted when its session ends. The session is the connection's, or the one named.")
        .details("`PX`: the key also expires after this time. `SET` makes it an ordinary key again; after `INCR`, `APPEND` and `EXPIRE` it \
            stays ephemeral. The command can be wrapped in `GUARD`."),
    row("key.seq", -3, WRITES, Handler::Async(seq))
        .equivalents(&["set"])
        .extra_keys(|request| vec![acl::KeyRequirement::prefix(1, request.arg(1), KeyPermission::WRITE)])
        .usage("<prefix> <value> [EPHEMERAL] [PX ms] [SESSION id secret]")
        .summary("Sets a string under a new key, made of the prefix and an increasing 20-digit number. Returns the key and its version.")
        .details("Numbers are never reused, and a later key has a larger number; there are gaps. `EPHEMERAL` or `SESSION`: the key is deleted \
            when the session ends, as with `KEY.PUT`."),
    row("key.session", 2, Flags::READONLY.or(Flags::FAST), Handler::Async(owner))
        .keys(&[KeySpec::one(1, Access::RO)])
        .usage("<key>")
        .summary("Returns the session that owns an ephemeral key, or null if the key is not ephemeral."),
    watch_row("key.watch", -2, WATCHES, Handler::Immediate(watch))
        .equivalents(&["get"])
        .extra_keys(watched_keys)
        .usage("<key> [PREFIX] [FROM version] [LIMIT bytes]")
        .summary("Streams every change to a key, or to the keys with a prefix, from now on or after a given version.")
        .details("Returns the watch's ID on this connection and the version after which it starts. Each commit is one push message (an array \
            in RESP2): `key-change`, the watch ID, the version, and the changes, each `put key value expires-at-ms` or `del key`. \
            `FROM`: first replays all changes after that version, as far as the log still has them. `LIMIT`: the most bytes buffered \
            for a slow client; beyond it, the watch ends with `key-watch-end`, the watch ID, `LAGGED` or another reason, the version \
            to resume from, and a message."),
    watch_row("key.unwatch", -1, WATCHES, Handler::Immediate(unwatch))
        .usage("[<watch> ...]")
        .summary("Ends the given watches of this connection, or all of them. Returns how many were ended."),
    watch_row("key.progress", 2, WATCHES.or(Flags::FAST), Handler::Immediate(progress))
        .usage("<watch>")
        .summary("Returns the version up to which a watch has delivered all changes.")
        .details("It lets a client advance its resume position while nothing changes."),
];

#[derive(Default)]
struct PutOptions {
    ephemeral: bool,
    session: Option<SessionKey>,
    expiry: Expiry,
}

impl PutOptions {
    fn parse(ctx: &CommandContext, request: Request<'_>) -> Result<PutOptions, CommandError> {
        let mut options = PutOptions::default();
        let mut words = request.skip(3).iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(CommandError::SYNTAX);
            match word.to_ascii_lowercase().as_slice() {
                b"ephemeral" => options.ephemeral = true,
                b"session" => options.session = Some(sessions::parse_session_key(value()?, value()?)?),
                b"px" => {
                    let ms = parse_millis("the time to live", value()?)?.as_millis() as u64;
                    options.expiry = Expiry::at_ms(ctx.wall_ms().saturating_add(ms));
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(options)
    }

    /// Returns the session that will own the key.
    fn owner(&self, ctx: &CommandContext) -> Result<SessionKey, CommandError> {
        const NO_SESSION: CommandError = CommandError::fixed(
            "NOSESSION this connection has no session; call SESSION.OPEN or SESSION.USE, or pass SESSION id secret",
        );
        self.session.or(ctx.lock_session).ok_or(NO_SESSION)
    }
}

fn put<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let options = PutOptions::parse(ctx, request)?;
    if options.ephemeral {
        return Err(CommandError::SYNTAX);
    }
    let owner = options.owner(ctx)?;
    ctx.client().check_session_key(owner)?;
    let (value, expiry) = (request.arg(2).to_vec(), options.expiry);
    Work::update(request.arg(1), move |cell| {
        cell.put_ephemeral(&value, expiry, owner.id)?;
        cell.notify_expire(expiry);
        Ok(Response::Ok)
    })
}

fn seq<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let options = PutOptions::parse(session.ctx(), request)?;
        let ephemeral = options.ephemeral || options.session.is_some();
        let owner = ephemeral.then(|| options.owner(session.ctx())).transpose()?;
        let write = corering_engine::WriteOptions { session: owner, ..session.ctx().write_options(options.expiry) };
        let (keyspace, receipt) = (session.keyspace(), session.ctx().receipt);
        let (prefix, value) = (request.arg(1).to_vec(), request.arg(2).to_vec());
        let put = move |tx: &mut corering_engine::Tx<'_>| {
            let key = tx.put_sequential(
                keyspace,
                &prefix,
                &value,
                corering_engine::Kind::BYTES,
                write.expiry,
                owner.map(|key| key.id),
            )?;
            receipt.iter().for_each(|order| order.store(tx, || key.clone()));
            Ok(key)
        };
        let (key, version) = session.client().run_commit(request.arg(1), write, put, |key, at| (key, at)).await?;
        reply_created(session, &key, version);
        Ok(())
    })
}

pub fn reply_created(session: &mut Session, key: &[u8], version: CommitTs) {
    let mut reply = session.reply();
    reply.array(2);
    reply.bulk(key);
    reply.integer(watch_number(version.0));
}

fn owner<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        match session.client().ephemeral_owner(session.keyspace(), request.arg(1)).await? {
            Some(id) => session.reply().bulk(id.to_string().as_bytes()),
            None => session.reply().null(),
        }
        Ok(())
    })
}

pub fn parse_non_negative(subject: &str, text: &[u8]) -> Result<u64, CommandError> {
    match parse_i64(text).map(u64::try_from) {
        Some(Ok(number)) => Ok(number),
        _ => Err(CommandError::text(format!("ERR {subject} must be a non-negative integer"))),
    }
}

/// Parses the options of KEY.WATCH. Also returns whether its key is a prefix.
pub fn parse_watch_options(request: Request<'_>) -> Result<(WatchOptions, bool), CommandError> {
    let mut options = WatchOptions::default();
    let mut prefix = false;
    let mut words = request.skip(2).iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(CommandError::SYNTAX);
        match word.to_ascii_lowercase().as_slice() {
            b"prefix" => prefix = true,
            b"from" => options.from = Some(CommitTs(parse_non_negative("the version", value()?)?)),
            b"limit" => options.limit_bytes = parse_non_negative("the limit", value()?)?,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok((options, prefix))
}

fn watched_keys(request: Request<'_>) -> Vec<acl::KeyRequirement<'_>> {
    match parse_watch_options(request) {
        Ok((_, true)) => vec![acl::KeyRequirement::prefix(1, request.arg(1), KeyPermission::READ)],
        _ => vec![acl::KeyRequirement::key(1, request.arg(1), KeyPermission::READ)],
    }
}

fn watch(session: &mut Session, request: Request<'_>) -> CommandResult {
    let (options, prefix) = parse_watch_options(request)?;
    if session.watches().len() >= WATCHES_MAX {
        return Err(CommandError::text(format!("ERR a connection has at most {WATCHES_MAX} watches")));
    }
    let key = request.arg(1).to_vec();
    let keys = if prefix { WatchKeys::Prefix(key) } else { WatchKeys::One(key) };
    let (id, from) = session.watch_keys(keys, options)?;
    let mut reply = session.reply();
    reply.array(2);
    reply.integer(watch_number(id));
    reply.integer(watch_number(from.0));
    Ok(())
}

fn unwatch(session: &mut Session, request: Request<'_>) -> CommandResult {
    let mut ids = Vec::new();
    for text in request.iter().skip(1) {
        ids.push(parse_non_negative("the watch ID", text)?);
    }
    if ids.is_empty() {
        ids = session.watches();
    }
    let ended = ids.into_iter().filter(|id| session.end_watch(*id)).count();
    session.reply().integer(ended as i64);
    Ok(())
}

fn progress(session: &mut Session, request: Request<'_>) -> CommandResult {
    let progress = session.watch_progress(parse_non_negative("the watch ID", request.arg(1))?).ok_or(NO_WATCH)?;
    session.reply().integer(watch_number(progress.0));
    Ok(())
}
