//! LOCK.*: named locks with leases and fencing tokens (docs/locks.md).
//!
//! Guards: a wait blocks only its own connection. A connection that closes while it waits leaves
//! the wait queue. A lock is released only after all earlier requests of its connection have been
//! answered.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use corering_acl::{Need, Wanted, glob};
use corering_engine::runtime::LocalFuture;
use corering_engine::{
    Acquire, Client, Durability, Error, FencingToken, Grant, Hold, LockCursor, LockFilter, LockHandle, LockInfo, Mode,
    NameFilter, Pending, SessionId, SessionKey, Wait,
};
use corering_exec::errors::{CommandError, Outcome};
use corering_resp::{Reply, Request, parse_i64};
use corering_types::args::integer;

use super::sessions;
use super::sessions::{milliseconds, reading, writing};
use crate::command::spec::{Command, Flags, Handler};
use crate::connection::session::Session;

const FAST: Flags = Flags::NOSCRIPT.or(Flags::FAST);
/// Delay before a request that must not be dropped is retried on a busy shard.
const ROOM_PAUSE: Duration = Duration::from_millis(5);
const LIST_DEFAULT: usize = 1000;
/// Default number of locks in one LOCK.SCAN reply.
const SCAN_DEFAULT: usize = 10;
const SCAN_MAX: usize = 1000;
/// Maximum number of holders, and of waiters, that LOCK.SCAN shows per lock.
const SCAN_SHOWN: usize = 100;

/// A command that changes the lock named by its first argument.
const fn changing(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    writing(name, arity, flags, handler).extra_keys(|request| vec![Wanted::key(1, request.arg(1), Need::WRITE)])
}

pub const COMMANDS: &[Command] = &[
    changing("lock.acquire", -2, Flags::NOSCRIPT, Handler::Later(acquire))
        .usage("<name> [SHARED | PERMITS n [UNITS k]] [WAIT ms | BLOCK] [LEASE ms] [SESSION id secret] [SYNC | NONE]")
        .summary("Acquires a lock, immediately or after waiting. Returns its fencing token and the session's hold count.")
        .details("Without `WAIT` or `BLOCK` it does not wait, and replies `LOCKED` if another session holds the lock. `WAIT`: waits in the \
            queue for at most this time, then replies `LOCKTIMEOUT`. `BLOCK`: waits as long as the session is alive. `SHARED`: shares \
            the lock with other shared holders. `PERMITS n`: uses the lock as a semaphore with n permits, and takes `UNITS` of them \
            (default 1). `LEASE`: the lock expires after this time; without it, the lock ends with the session. `SESSION`: acts for \
            this session instead of the connection's. `NONE`: replies before the grant is durable."),
    changing("lock.release", -2, FAST, Handler::Later(release))
        .usage("<name> [TOKEN t] [SESSION id secret] [SYNC | NONE]")
        .summary(
            "Releases a lock. Returns the session's remaining hold count, or -1 if the lease had already expired.",
        )
        .details("A lock that was acquired several times must be released as many times. With `TOKEN`, only the hold with that token is \
            released; otherwise the reply is `WRONGTOKEN`."),
    changing("lock.renew", -2, FAST, Handler::Later(renew))
        .usage("<name> [TOKEN t] [SESSION id secret]")
        .summary("Renews the lease of a lock and returns its token.")
        .details("Replies `LEASEEXPIRED` if the lease has expired: an expired lock cannot be renewed."),
    changing("lock.downgrade", -2, FAST, Handler::Later(downgrade))
        .usage("<name> [TOKEN t] [SESSION id secret] [SYNC | NONE]")
        .summary("Converts an exclusive hold to a shared one without releasing the lock. Returns its token and hold count.")
        .details("Queued requests for a shared hold are granted immediately."),
    reading("lock.info", 2, FAST, Handler::Later(info))
        .extra_keys(|request| vec![Wanted::key(1, request.arg(1), Need::READ)])
        .usage("<name>")
        .complexity("O(N) where N is the number of holders and waiters shown")
        .summary("Returns the holders and waiters of a lock, or null if there are none.")
        .details("Each holder has its session, label, mode, token, count, age and remaining lease. Each waiter has its session, label, mode \
            and time waited. At most 1000 of each are listed, along with their totals. A crash can undo a grant that was shown here \
            before it was durable."),
    reading("lock.list", -1, Flags::NOSCRIPT, Handler::Later(list))
        .usage("[COUNT n] [MATCH glob]")
        .complexity("O(N) where N is the number of locks that are held or waited for")
        .tips(&["nondeterministic_output"])
        .summary("Returns the first locks, in name order, that are held or waited for.")
        .details("`COUNT` defaults to 1000. Each lock is described as in `LOCK.INFO`."),
    reading("lock.scan", -2, Flags::NOSCRIPT, Handler::Later(scan))
        .usage("<cursor> [MATCH glob] [COUNT n]")
        .complexity("O(1) per call; a call examines at most a few thousand locks")
        .tips(&["nondeterministic_output"])
        .summary(
            "Iterates over all locks. The first call passes cursor 0, and each further call passes the returned cursor, until that is 0.",
        )
        .details("A lock that exists for the whole iteration is returned exactly once. A reply can be empty before the iteration is \
            complete. At most 100 holders and 100 waiters are shown per lock."),
];

/// The options of all single-lock commands.
struct Options {
    mode: Mode,
    wait: Wait,
    lease: Option<std::time::Duration>,
    token: Option<FencingToken>,
    session: SessionKey,
    durability: Durability,
}

/// The kind of command, which determines the options that it accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Of {
    Acquire,
    Change,
    Renew,
}

fn options(session: &Session, request: Request<'_>, of: Of) -> Result<Options, CommandError> {
    let (mut mode, mut wait, mut lease, mut token, mut key, mut level) = (None, None, None, None, None, None);
    let (mut permits, mut units) = (None, None);
    let mut words = request.skip(2).iter();
    let is_acquire = of == Of::Acquire;
    let takes_level = of != Of::Renew;
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(CommandError::SYNTAX);
        let twice = match word.to_ascii_lowercase().as_slice() {
            b"shared" if is_acquire => mode.replace(Mode::Shared).is_some(),
            b"permits" if is_acquire => permits.replace(number(value()?)?).is_some(),
            b"units" if is_acquire => units.replace(number(value()?)?).is_some(),
            b"wait" if is_acquire => {
                let ms = milliseconds("the wait time", value()?)?.as_millis() as u64;
                wait.replace(if ms == 0 { Wait::No } else { Wait::Ms(ms) }).is_some()
            }
            b"block" if is_acquire => wait.replace(Wait::AsLongAsTheSession).is_some(),
            b"lease" if is_acquire => lease.replace(milliseconds("the lease", value()?)?).is_some(),
            b"token" if !is_acquire => token.replace(parse_token(value()?)?).is_some(),
            b"session" => key.replace(sessions::key(value()?, value()?)?).is_some(),
            b"sync" if takes_level => level.replace(Durability::Sync).is_some(),
            b"none" if takes_level => level.replace(Durability::None).is_some(),
            _ => return Err(CommandError::SYNTAX),
        };
        if twice {
            return Err(CommandError::SYNTAX);
        }
    }
    let mode = match (mode, permits, units) {
        (mode, None, None) => mode.unwrap_or(Mode::Exclusive),
        (None, Some(permits), units) => Mode::Semaphore { permits, units: units.unwrap_or(1) },
        _ => return Err(CommandError::SYNTAX),
    };
    const NO_SESSION: CommandError = CommandError::fixed(
        "NOSESSION this connection has no session; call SESSION.OPEN or SESSION.USE, or pass SESSION id secret",
    );
    let key = key.or(session.lock_session()).ok_or(NO_SESSION)?;
    let durability = level.unwrap_or(Durability::Sync);
    Ok(Options { mode, wait: wait.unwrap_or(Wait::No), lease, token, session: key, durability })
}

fn number(text: &[u8]) -> Result<u32, CommandError> {
    u32::try_from(integer(text)?).map_err(|_| CommandError::NOT_AN_INTEGER)
}

pub fn parse_token(text: &[u8]) -> Result<FencingToken, CommandError> {
    match parse_i64(text).map(u64::try_from) {
        Some(Ok(token)) => Ok(FencingToken(token)),
        _ => Err(CommandError::fixed("ERR invalid token: expected a number returned by LOCK.ACQUIRE")),
    }
}

/// Converts a token to a RESP integer. The number of commits never exceeds that range.
fn shown(token: FencingToken) -> i64 {
    i64::try_from(token.0).unwrap_or(i64::MAX)
}

fn reply_grant(session: &mut Session, grant: Grant) {
    let mut reply = session.reply();
    reply.array(2);
    reply.integer(shown(grant.token));
    reply.integer(i64::from(grant.count));
}

fn acquire<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let Options { mode, wait, lease, session: key, durability, .. } = options(session, request, Of::Acquire)?;
        let name = request.arg(1);
        let asked = Acquire { session: key, mode, wait, lease, durability: Some(durability) };
        let id = session.lockers().next_ask();
        let client = session.client().clone();
        let mut answer = client.acquire_as(id, name, asked);
        let answered = match wait {
            Wait::No => Some((&mut answer).await),
            Wait::Ms(_) | Wait::AsLongAsTheSession => session.wait_watching(&mut answer).await,
        };
        let Some(answered) = answered else {
            // The client has disconnected. Cancel the wait, and release the lock if it was granted
            // in the meantime.
            until_there_is_room(session, || client.cancel(id, name, key.id)).await?;
            if let Ok(grant) = answer.await {
                let lock = LockHandle { name, session: key, token: Some(grant.token) };
                until_there_is_room(session, || client.release(lock, Some(Durability::None))).await?;
            }
            return Ok(());
        };
        reply_grant(session, answered?);
        Ok(())
    })
}

/// Retries a request for as long as the shard is busy.
async fn until_there_is_room<T>(session: &Session, ask: impl Fn() -> Pending<T>) -> corering_engine::Result<T> {
    loop {
        match ask().await {
            Err(Error::Busy { .. }) => session.pause(ROOM_PAUSE).await,
            other => return other,
        }
    }
}

fn release<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let Options { token, session: key, durability, .. } = options(session, request, Of::Change)?;
        let lock = LockHandle { name: request.arg(1), session: key, token };
        let released = session.client().release(lock, Some(durability)).await?;
        session.reply().integer(if released.expired { -1 } else { i64::from(released.count) });
        Ok(())
    })
}

fn renew<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let Options { token, session: key, .. } = options(session, request, Of::Renew)?;
        let token = session.client().renew(LockHandle { name: request.arg(1), session: key, token }).await?;
        session.reply().integer(shown(token));
        Ok(())
    })
}

fn downgrade<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let Options { token, session: key, durability, .. } = options(session, request, Of::Change)?;
        let lock = LockHandle { name: request.arg(1), session: key, token };
        let grant = session.client().downgrade(lock, Some(durability)).await?;
        reply_grant(session, grant);
        Ok(())
    })
}

fn info<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        match session.client().lock_info(request.arg(1)).await? {
            None => session.reply().null(),
            Some(info) => {
                let client = session.client().clone();
                Describe(&client).lock(&mut session.reply(), &info);
            }
        }
        Ok(())
    })
}

struct ListOptions {
    count: usize,
    matches: NameFilter,
}

fn list_options(words: Request<'_>, skip: usize, count: usize) -> Result<ListOptions, CommandError> {
    let mut options = ListOptions { count, matches: Arc::new(|_| true) };
    let mut words = words.skip(skip).iter();
    while let Some(word) = words.next() {
        let value = words.next().ok_or(CommandError::SYNTAX)?;
        match word.to_ascii_lowercase().as_slice() {
            b"count" => match integer(value)? {
                n @ 1.. => options.count = usize::try_from(n).unwrap_or(usize::MAX),
                _ => return Err(CommandError::SYNTAX),
            },
            b"match" => {
                let pattern = value.to_vec();
                options.matches = Arc::new(move |name| glob::matches(&pattern, name));
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok(options)
}

fn list<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let ListOptions { count, matches } = list_options(request, 1, LIST_DEFAULT)?;
        let client = session.client().clone();
        // Find the first `count` names without holding more than the reply needs.
        let mut names = BTreeSet::new();
        let mut from = Some(LockCursor::default());
        while let Some(place) = from {
            let filter = LockFilter { matches: Arc::clone(&matches), at_most: usize::MAX, shown_max: 0 };
            let (found, next) = client.locks(place, filter).await?;
            names.extend(found.into_iter().map(|info| info.name));
            while names.len() > count {
                names.pop_last();
            }
            from = next;
        }
        // The reply starts with the number of locks, and some may have been released by now.
        let max = session.reply_bytes_max();
        let (mut found, mut count) = (Vec::new(), 0);
        for name in names {
            if let Some(info) = client.lock_info(&name).await? {
                Describe(&client).lock(&mut Reply::new(&mut found, session.protocol()), &info);
                count += 1;
            }
            if found.len() as u64 > max {
                return Err(CommandError::text(format!(
                    "ERR the reply would be longer than {max} bytes (client-output-buffer-limit); use LOCK.SCAN"
                )));
            }
        }
        session.reply().array(count);
        for chunk in found.chunks(1 << 20) {
            session.reply().raw(chunk);
            session.relieve().await?;
        }
        Ok(())
    })
}

fn scan<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let cursor = corering_types::args::cursor(request.arg(1)).ok_or(CommandError::INVALID_CURSOR)?;
        let ListOptions { count, matches } = list_options(request, 2, SCAN_DEFAULT)?;
        let filter = LockFilter { matches, at_most: count.min(SCAN_MAX), shown_max: SCAN_SHOWN };
        let client = session.client().clone();
        let (found, next) = client.locks(LockCursor(cursor), filter).await?;
        let mut reply = session.reply();
        reply.array(2);
        reply.bulk(next.map_or(0, |next| next.0).to_string().as_bytes());
        reply.array(found.len());
        for info in found {
            Describe(&client).lock(&mut session.reply(), &info);
            session.relieve_if_full().await?;
        }
        Ok(())
    })
}

/// Writes lock descriptions to a reply, with the labels of their sessions.
struct Describe<'a>(&'a Client);

impl Describe<'_> {
    fn lock(&self, reply: &mut Reply<'_>, info: &LockInfo) {
        reply.map(5);
        reply.bulk(b"name");
        reply.bulk(&info.name);
        reply.bulk(b"holder-count");
        reply.integer(info.holders as i64);
        reply.bulk(b"holders");
        reply.array(info.holds.len());
        for hold in &info.holds {
            self.hold(reply, hold);
        }
        reply.bulk(b"waiting-count");
        reply.integer(info.waiters as i64);
        reply.bulk(b"waiting");
        reply.array(info.waiting.len());
        for waiter in &info.waiting {
            reply.map(4);
            self.session(reply, waiter.session, waiter.mode);
            reply.bulk(b"waited-ms");
            reply.integer(waiter.waited_ms as i64);
        }
    }

    fn session(&self, reply: &mut Reply<'_>, id: SessionId, mode: Mode) {
        reply.bulk(b"session");
        reply.bulk(id.to_string().as_bytes());
        reply.bulk(b"label");
        reply.bulk(&self.0.session(id).map(|info| info.label).unwrap_or_default());
        reply.bulk(b"mode");
        reply.bulk(mode.to_string().as_bytes());
    }

    fn hold(&self, reply: &mut Reply<'_>, hold: &Hold) {
        reply.map(7);
        self.session(reply, hold.session, hold.mode);
        reply.bulk(b"token");
        reply.integer(shown(hold.token));
        reply.bulk(b"count");
        reply.integer(i64::from(hold.count));
        reply.bulk(b"since-unix-ms");
        reply.integer(hold.since_unix_ms as i64);
        // Without a lease, the lock is held as long as the session is alive.
        reply.bulk(b"lease-left-ms");
        match hold.lease_ms {
            Some(_) => reply.integer(hold.until_ms.saturating_sub(self.0.clock().monotonic_ms()) as i64),
            None => reply.null(),
        }
    }
}
