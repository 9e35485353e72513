//! LOCK.*: named locks with leases and fencing tokens (docs/locks.md).
//!
//! Guards: a wait blocks only its own connection. A connection that closes while it waits leaves
//! the wait queue. A lock is released only after all earlier requests of its connection have been
//! answered.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use corering_acl::{KeyPermission, KeyRequirement, glob};
use corering_engine::runtime::LocalFuture;
use corering_engine::{
    Acquire, Durability, Error, FencingToken, Grant, LockCursor, LockFilter, LockHandle, Mode, NameFilter, Pending,
    Released, SessionKey, Wait,
};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Reply, Request, parse_i64};
use corering_types::args::integer;

use super::sessions;
use super::sessions::{parse_millis, read_row, write_row};
use crate::command::spec::{Command, Flags, Handler};
use crate::connection::session::Session;
use crate::lock_replies::{LockWriter, token_to_i64};

const FAST: Flags = Flags::NOSCRIPT.or(Flags::FAST);
/// Delay before a request that must not be dropped is retried on a busy shard.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(5);
pub const LIST_DEFAULT: usize = 1000;
/// Default number of locks in one LOCK.SCAN reply.
const SCAN_DEFAULT: usize = 10;
const SCAN_MAX: usize = 1000;
/// Maximum number of holders, and of waiters, that LOCK.SCAN shows per lock.
const SCAN_SHOWN_MAX: usize = 100;

/// A command that changes the lock named by its first argument.
const fn lock_write_row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    write_row(name, arity, flags, handler)
        .extra_keys(|request| vec![KeyRequirement::key(1, request.arg(1), KeyPermission::WRITE)])
}

pub const COMMANDS: &[Command] = &[
    lock_write_row("lock.acquire", -2, Flags::NOSCRIPT, Handler::Async(acquire))
        .usage("<name> [SHARED | PERMITS n [UNITS k]] [WAIT ms | BLOCK] [LEASE ms] [SESSION id secret] [SYNC | NONE]")
        .summary("Acquires a lock, immediately or after waiting. Returns its fencing token and the session's hold count.")
        .details("Without `WAIT` or `BLOCK` it does not wait, and replies `LOCKED` if another session holds the lock. `WAIT`: waits in the \
            queue for at most this time, then replies `LOCKTIMEOUT`. `BLOCK`: waits as long as the session is alive. `SHARED`: shares \
            the lock with other shared holders. `PERMITS n`: uses the lock as a semaphore with n permits, and takes `UNITS` of them \
            (default 1). `LEASE`: the lock expires after this time; without it, the lock ends with the session. `SESSION`: acts for \
            this session instead of the connection's. `NONE`: replies before the grant is durable."),
    lock_write_row("lock.release", -2, FAST, Handler::Async(release))
        .usage("<name> [TOKEN t] [SESSION id secret] [SYNC | NONE]")
        .summary(
            "Releases a lock. Returns the session's remaining hold count, or -1 if the lease had already expired.",
        )
        .details("A lock that was acquired several times must be released as many times. With `TOKEN`, only the hold with that token is \
            released; otherwise the reply is `WRONGTOKEN`."),
    lock_write_row("lock.renew", -2, FAST, Handler::Async(renew))
        .usage("<name> [TOKEN t] [SESSION id secret]")
        .summary("Renews the lease of a lock and returns its token.")
        .details("Replies `LEASEEXPIRED` if the lease has expired: an expired lock cannot be renewed."),
    lock_write_row("lock.downgrade", -2, FAST, Handler::Async(downgrade))
        .usage("<name> [TOKEN t] [SESSION id secret] [SYNC | NONE]")
        .summary("Converts an exclusive hold to a shared one without releasing the lock. Returns its token and hold count.")
        .details("Queued requests for a shared hold are granted immediately."),
    read_row("lock.info", 2, FAST, Handler::Async(info))
        .extra_keys(|request| vec![KeyRequirement::key(1, request.arg(1), KeyPermission::READ)])
        .usage("<name>")
        .complexity("O(N) where N is the number of holders and waiters shown")
        .summary("Returns the holders and waiters of a lock, or null if there are none.")
        .details("Each holder has its session, label, mode, token, count, age and remaining lease. Each waiter has its session, label, mode \
            and time waited. At most 1000 of each are listed, along with their totals. A crash can undo a grant that was shown here \
            before it was durable."),
    read_row("lock.list", -1, Flags::NOSCRIPT, Handler::Async(list))
        .usage("[COUNT n] [MATCH glob]")
        .complexity("O(N) where N is the number of locks that are held or waited for")
        .tips(&["nondeterministic_output"])
        .summary("Returns the first locks, in name order, that are held or waited for.")
        .details("`COUNT` defaults to 1000. Each lock is described as in `LOCK.INFO`."),
    read_row("lock.scan", -2, Flags::NOSCRIPT, Handler::Async(scan))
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
struct LockOptions {
    mode: Mode,
    wait: Wait,
    lease: Option<std::time::Duration>,
    token: Option<FencingToken>,
    session: SessionKey,
    durability: Durability,
}

/// The kind of command, which determines the options that it accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LockCommand {
    Acquire,
    Change,
    Renew,
}

fn parse_lock_options(
    session: &Session,
    request: Request<'_>,
    command: LockCommand,
) -> Result<LockOptions, CommandError> {
    let (mut mode, mut wait, mut lease, mut token, mut key, mut level) = (None, None, None, None, None, None);
    let (mut permits, mut units) = (None, None);
    let mut words = request.skip(2).iter();
    let is_acquire = command == LockCommand::Acquire;
    let takes_level = command != LockCommand::Renew;
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(CommandError::SYNTAX);
        let is_duplicate = match word.to_ascii_lowercase().as_slice() {
            b"shared" if is_acquire => mode.replace(Mode::Shared).is_some(),
            b"permits" if is_acquire => permits.replace(parse_u32(value()?)?).is_some(),
            b"units" if is_acquire => units.replace(parse_u32(value()?)?).is_some(),
            b"wait" if is_acquire => {
                let ms = parse_millis("the wait time", value()?)?.as_millis() as u64;
                wait.replace(if ms == 0 {
                    Wait::No
                } else {
                    Wait::Ms(ms.saturating_sub(session.attempt.waited_ms).max(1))
                })
                .is_some()
            }
            b"block" if is_acquire => wait.replace(Wait::AsLongAsTheSession).is_some(),
            b"lease" if is_acquire => lease.replace(parse_millis("the lease", value()?)?).is_some(),
            b"token" if !is_acquire => token.replace(parse_token(value()?)?).is_some(),
            b"session" => key.replace(sessions::parse_session_key(value()?, value()?)?).is_some(),
            b"sync" if takes_level => level.replace(Durability::Sync).is_some(),
            b"none" if takes_level => level.replace(Durability::None).is_some(),
            _ => return Err(CommandError::SYNTAX),
        };
        if is_duplicate {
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
    Ok(LockOptions { mode, wait: wait.unwrap_or(Wait::No), lease, token, session: key, durability })
}

fn parse_u32(text: &[u8]) -> Result<u32, CommandError> {
    u32::try_from(integer(text)?).map_err(|_| CommandError::NOT_AN_INTEGER)
}

pub fn parse_token(text: &[u8]) -> Result<FencingToken, CommandError> {
    match parse_i64(text).map(u64::try_from) {
        Some(Ok(token)) => Ok(FencingToken(token)),
        _ => Err(CommandError::fixed("ERR invalid token: expected a number returned by LOCK.ACQUIRE")),
    }
}

pub fn reply_released(session: &mut Session, released: Released) {
    session.reply().integer(if released.expired { -1 } else { i64::from(released.count) });
}

pub fn reply_grant(session: &mut Session, grant: Grant) {
    let mut reply = session.reply();
    reply.array(2);
    reply.integer(token_to_i64(grant.token));
    reply.integer(i64::from(grant.count));
}

fn acquire<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let LockOptions { mode, wait, lease, session: key, durability, .. } =
            parse_lock_options(session, request, LockCommand::Acquire)?;
        let name = request.arg(1);
        let params = Acquire { session: key, mode, wait, lease, durability: Some(durability) };
        let id = session.lock_sessions().next_request_id();
        let client = session.client().clone();
        let mut pending = client.acquire_for(session.receipt_request(), id, name, params);
        let result = match wait {
            Wait::No => Some((&mut pending).await),
            Wait::Ms(_) | Wait::AsLongAsTheSession => session.wait_blocked(&mut pending).await,
        };
        let Some(result) = result else {
            // The client has disconnected. Cancel the wait, and release the lock if it was granted
            // in the meantime. After a failover, the next attempt replies with that grant instead.
            retry_while_busy(session, || client.cancel(id, name, key.id)).await?;
            if let Ok(grant) = pending.await
                && !session.attempt.is_lost()
            {
                let lock = LockHandle { name, session: key, token: Some(grant.token) };
                retry_while_busy(session, || client.release(lock, Some(Durability::None))).await?;
            }
            return Ok(());
        };
        reply_grant(session, result?);
        Ok(())
    })
}

/// Retries a request for as long as the shard is busy.
async fn retry_while_busy<T>(session: &Session, submit: impl Fn() -> Pending<T>) -> corering_engine::Result<T> {
    loop {
        match submit().await {
            Err(Error::Busy { .. }) => session.sleep(BUSY_RETRY_DELAY).await,
            other => return other,
        }
    }
}

fn release<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let LockOptions { token, session: key, durability, .. } =
            parse_lock_options(session, request, LockCommand::Change)?;
        let lock = LockHandle { name: request.arg(1), session: key, token };
        let released = session.client().release_for(session.receipt_request(), lock, Some(durability)).await?;
        reply_released(session, released);
        Ok(())
    })
}

fn renew<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let LockOptions { token, session: key, .. } = parse_lock_options(session, request, LockCommand::Renew)?;
        let token = session.client().renew(LockHandle { name: request.arg(1), session: key, token }).await?;
        session.reply().integer(token_to_i64(token));
        Ok(())
    })
}

fn downgrade<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let LockOptions { token, session: key, durability, .. } =
            parse_lock_options(session, request, LockCommand::Change)?;
        let lock = LockHandle { name: request.arg(1), session: key, token };
        let grant = session.client().downgrade_for(session.receipt_request(), lock, Some(durability)).await?;
        reply_grant(session, grant);
        Ok(())
    })
}

fn info<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        match session.client().lock_info(request.arg(1)).await? {
            None => session.reply().null(),
            Some(info) => {
                let client = session.client().clone();
                LockWriter::new(client.clone()).write_lock(&mut session.reply(), &info);
            }
        }
        Ok(())
    })
}

struct ListOptions {
    count: usize,
    matches: NameFilter,
}

fn parse_list_options(words: Request<'_>, skip: usize, count: usize) -> Result<ListOptions, CommandError> {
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

fn list<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let ListOptions { count, matches } = parse_list_options(request, 1, LIST_DEFAULT)?;
        let client = session.client().clone();
        // Find the first `count` names without holding more than the reply needs.
        let mut names = BTreeSet::new();
        let mut from = Some(LockCursor::default());
        while let Some(cursor) = from {
            let filter = LockFilter { matches: Arc::clone(&matches), at_most: usize::MAX, shown_max: 0 };
            let (found, next) = client.locks(cursor, filter).await?;
            names.extend(found.into_iter().map(|info| info.name));
            while names.len() > count {
                names.pop_last();
            }
            from = next;
        }
        // The reply starts with the number of locks, and some may have been released by now.
        let limits = session.ctx().reply_limits();
        let (mut found, mut count) = (Vec::new(), 0);
        for name in names {
            if let Some(info) = client.lock_info(&name).await? {
                LockWriter::new(client.clone()).write_lock(&mut Reply::new(&mut found, session.protocol()), &info);
                count += 1;
            }
            limits.check(found.len(), "use LOCK.SCAN")?;
        }
        session.reply().array(count);
        for chunk in found.chunks(1 << 20) {
            session.reply().raw(chunk);
            session.flush_and_yield().await?;
        }
        Ok(())
    })
}

fn scan<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let cursor = corering_types::args::parse_cursor(request.arg(1)).ok_or(CommandError::INVALID_CURSOR)?;
        let ListOptions { count, matches } = parse_list_options(request, 2, SCAN_DEFAULT)?;
        let filter = LockFilter { matches, at_most: count.min(SCAN_MAX), shown_max: SCAN_SHOWN_MAX };
        let client = session.client().clone();
        let (found, next) = client.locks(LockCursor(cursor), filter).await?;
        let mut reply = session.reply();
        reply.array(2);
        reply.bulk(next.map_or(0, |next| next.0).to_string().as_bytes());
        reply.array(found.len());
        for info in found {
            LockWriter::new(client.clone()).write_lock(&mut session.reply(), &info);
            session.send_if_full().await?;
        }
        Ok(())
    })
}
