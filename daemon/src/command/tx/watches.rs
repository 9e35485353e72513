//! KEY.*: watches, ephemeral keys and sequential keys (docs/watch.md).
//!
//! Guards: a watch's events follow the reply that started it, and precede the reply to any later
//! request about it.

use corering_acl as acl;
use corering_acl::Need;
use corering_engine::runtime::LocalFuture;
use corering_engine::{CommitTs, Expiry, SessionKey, WatchKeys, WatchOptions};
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::work::{Wanted, Work};
use corering_resp::{Request, parse_i64};

use crate::command::lock::sessions;
use crate::command::lock::sessions::milliseconds;
use crate::command::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};
use crate::connection::session::Session;
use crate::connection::watches::number as watch_number;

/// Maximum number of watches per connection.
const WATCHES_MAX: usize = 10_000;

const WRITES: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST);
const LISTENS: Flags = Flags::NOSCRIPT.or(Flags::PUBSUB);

const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::Generic, "0.1.0", handler).flags(flags).categories(Categories::KEYSPACE)
}

const fn listening(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    row(name, arity, flags, handler).categories(Categories::KEYSPACE.or(Categories::READ))
}

pub const COMMANDS: &[Command] = &[
    row("key.put", -3, WRITES, Handler::Keys(put))
        .keys(&[Keys::one(1, Access::OW.or(Access::UPDATE))])
        .usage("<key> <value> [PX ms] [SESSION id secret]")
        .summary("Sets an ephemeral string, which is deleted when its session ends. The session is the connection's, or the one named.")
        .details("`PX`: the key also expires after this time. `SET` makes it an ordinary key again; after `INCR`, `APPEND` and `EXPIRE` it \
            stays ephemeral. The command can be wrapped in `GUARD`."),
    row("key.seq", -3, WRITES, Handler::Later(seq))
        .extra_keys(|request| vec![acl::Wanted::prefix(1, request.arg(1), Need::WRITE)])
        .usage("<prefix> <value> [EPHEMERAL] [PX ms] [SESSION id secret]")
        .summary("Sets a string under a new key, made of the prefix and an increasing 20-digit number. Returns the key and its version.")
        .details("Numbers are never reused, and a later key has a larger number; there are gaps. `EPHEMERAL` or `SESSION`: the key is deleted \
            when the session ends, as with `KEY.PUT`."),
    row("key.session", 2, Flags::READONLY.or(Flags::FAST), Handler::Later(owner))
        .keys(&[Keys::one(1, Access::RO)])
        .usage("<key>")
        .summary("Returns the session that owns an ephemeral key, or null if the key is not ephemeral."),
    listening("key.watch", -2, LISTENS, Handler::Now(watch))
        .extra_keys(watched)
        .usage("<key> [PREFIX] [FROM version] [LIMIT bytes]")
        .summary("Streams every change to a key, or to the keys with a prefix, from now on or after a given version.")
        .details("Returns the watch's ID on this connection and the version after which it starts. Each commit is one push message (an array \
            in RESP2): `key-change`, the watch ID, the version, and the changes, each `put key value expires-at-ms` or `del key`. \
            `FROM`: first replays all changes after that version, as far as the log still has them. `LIMIT`: the most bytes buffered \
            for a slow client; beyond it, the watch ends with `key-watch-end`, the watch ID, `LAGGED` or another reason, the version \
            to resume from, and a message."),
    listening("key.unwatch", -1, LISTENS, Handler::Now(unwatch))
        .usage("[<watch> ...]")
        .summary("Ends the given watches of this connection, or all of them. Returns how many were ended."),
    listening("key.progress", 2, LISTENS.or(Flags::FAST), Handler::Now(progress))
        .usage("<watch>")
        .summary("Returns the version up to which a watch has delivered all changes.")
        .details("It lets a client advance its resume position while nothing changes."),
];

#[derive(Default)]
struct Options {
    ephemeral: bool,
    session: Option<SessionKey>,
    expiry: Expiry,
}

impl Options {
    fn of(asker: &Asker, request: Request<'_>) -> Result<Options, CommandError> {
        let mut options = Options::default();
        let mut words = request.skip(3).iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(CommandError::SYNTAX);
            match word.to_ascii_lowercase().as_slice() {
                b"ephemeral" => options.ephemeral = true,
                b"session" => options.session = Some(sessions::key(value()?, value()?)?),
                b"px" => {
                    let ms = milliseconds("the time to live", value()?)?.as_millis() as u64;
                    options.expiry = Expiry::at_ms(asker.wall_ms().saturating_add(ms));
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(options)
    }

    /// Returns the session that will own the key.
    fn owner(&self, asker: &Asker) -> Result<SessionKey, CommandError> {
        const NO_SESSION: CommandError = CommandError::fixed(
            "NOSESSION this connection has no session; call SESSION.OPEN or SESSION.USE, or pass SESSION id secret",
        );
        self.session.or(asker.lock_session).ok_or(NO_SESSION)
    }
}

fn put<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let options = Options::of(asker, request)?;
    if options.ephemeral {
        return Err(CommandError::SYNTAX);
    }
    let owner = options.owner(asker)?;
    asker.client().check_session_key(owner)?;
    let (value, expiry) = (request.arg(2).to_vec(), options.expiry);
    Work::update(request.arg(1), move |cell| {
        cell.put_for(&value, expiry, owner.id)?;
        cell.tell_expire(expiry);
        Ok(Answer::Ok)
    })
}

fn seq<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let options = Options::of(session.asker(), request)?;
        let ephemeral = options.ephemeral || options.session.is_some();
        let owner = ephemeral.then(|| options.owner(session.asker())).transpose()?;
        let write = corering_engine::WriteOptions { session: owner, ..session.asker().write_options(options.expiry) };
        let made = session.client().put_sequential(session.keyspace(), request.arg(1), request.arg(2), write).await?;
        let mut reply = session.reply();
        reply.array(2);
        reply.bulk(&made.key);
        reply.integer(watch_number(made.version.0));
        Ok(())
    })
}

fn owner<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        match session.client().ephemeral_owner(session.keyspace(), request.arg(1)).await? {
            Some(id) => session.reply().bulk(id.to_string().as_bytes()),
            None => session.reply().null(),
        }
        Ok(())
    })
}

fn positive(what: &str, text: &[u8]) -> Result<u64, CommandError> {
    match parse_i64(text).map(u64::try_from) {
        Some(Ok(number)) => Ok(number),
        _ => Err(CommandError::text(format!("ERR {what} must be a non-negative integer"))),
    }
}

/// Parses the options of KEY.WATCH. Also returns whether its key is a prefix.
fn watch_options(request: Request<'_>) -> Result<(WatchOptions, bool), CommandError> {
    let mut options = WatchOptions::default();
    let mut prefix = false;
    let mut words = request.skip(2).iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(CommandError::SYNTAX);
        match word.to_ascii_lowercase().as_slice() {
            b"prefix" => prefix = true,
            b"from" => options.from = Some(CommitTs(positive("the version", value()?)?)),
            b"limit" => options.limit_bytes = positive("the limit", value()?)?,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok((options, prefix))
}

fn watched(request: Request<'_>) -> Vec<acl::Wanted<'_>> {
    match watch_options(request) {
        Ok((_, true)) => vec![acl::Wanted::prefix(1, request.arg(1), Need::READ)],
        _ => vec![acl::Wanted::key(1, request.arg(1), Need::READ)],
    }
}

fn watch(session: &mut Session, request: Request<'_>) -> Outcome {
    let (options, prefix) = watch_options(request)?;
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

fn unwatch(session: &mut Session, request: Request<'_>) -> Outcome {
    let mut ids = Vec::new();
    for text in request.iter().skip(1) {
        ids.push(positive("the watch ID", text)?);
    }
    if ids.is_empty() {
        ids = session.watches();
    }
    let ended = ids.into_iter().filter(|id| session.end_watch(*id)).count();
    session.reply().integer(ended as i64);
    Ok(())
}

fn progress(session: &mut Session, request: Request<'_>) -> Outcome {
    const NO_WATCH: CommandError = CommandError::fixed("ERR this connection has no such watch");
    let progress = session.watch_progress(positive("the watch ID", request.arg(1))?).ok_or(NO_WATCH)?;
    session.reply().integer(watch_number(progress.0));
    Ok(())
}
