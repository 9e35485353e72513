//! SESSION.*: lock sessions, the owners of locks (docs/locks.md).
//!
//! A session is independent of its connection. It outlives the connection by its TTL, and another
//! connection that knows its secret can take it over. A session that is bound to a connection ends
//! with it.

use std::time::Duration;

use corering_engine::runtime::LocalFuture;
use corering_engine::{Error, LockError, NewSession, SessionId, SessionInfo, SessionKey};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Reply, Request, parse_i64};

use crate::command::spanning::interactive::reply_to_failure;
use crate::command::spanning::library::group_of;
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

const FAST: Flags = Flags::NOSCRIPT.or(Flags::FAST);
const TTL_DEFAULT: Duration = Duration::from_secs(30);
/// Minimum TTL of a bound session. The server's periodic task needs enough time to keep it alive.
const BOUND_TTL_MIN: Duration = Duration::from_secs(2);

pub const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Lock, "0.1.0", handler).flags(flags).categories(Categories::LOCK)
}

/// A command that changes locks or sessions. It is in `@write` but lacks the write flag, because
/// CLIENT PAUSE WRITE must not let leases expire.
pub const fn write_row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    row(name, arity, flags, handler).categories(Categories::LOCK.or(Categories::WRITE))
}

/// A command that reads locks or sessions.
pub const fn read_row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    row(name, arity, flags, handler).categories(Categories::LOCK.or(Categories::READ))
}

pub const COMMANDS: &[Command] = &[
    write_row("session.open", -1, FAST, Handler::Async(open)).usage("[TTL ms] [LABEL text] [BIND grace-ms]").summary(
        "Creates a session that can hold locks, and uses it on this connection. Returns its ID and secret.",
    )
        .details("The ID has 16 hexadecimal digits and the secret 32; any client that knows both can act for the session. `TTL`: the session \
            expires after this time without a keepalive (default 30 s). `LABEL`: a text that is shown with its locks. `BIND`: the \
            server keeps the session alive while this connection is open, and ends it this long after the connection closes, unless \
            `SESSION.USE` or `SESSION.KEEPALIVE` arrives first. A bound session needs a TTL of at least 2 s, which limits that time, and \
            replaces it after a restart, or if the leader changes after the close."),
    write_row("session.use", -3, FAST, Handler::Async(use_session))
        .usage("<id> <secret> [BIND grace-ms]")
        .summary("Keeps a session alive and uses it for the lock commands of this connection.")
        .details("Lets a connection continue the session of another one, for example after a reconnect. `BIND` works as in \
            `SESSION.OPEN`. A session that is bound to several connections lasts until all have closed."),
    write_row("session.keepalive", 3, FAST, Handler::Async(keepalive))
        .usage("<id> <secret>")
        .summary("Restarts the TTL of a session.")
        .details("It must be called within each TTL, unless the session is bound to a connection."),
    write_row("session.close", 3, FAST, Handler::Async(close))
        .usage("<id> <secret>")
        .complexity("O(N) where N is the number of its locks and waits")
        .summary("Ends a session, releases its locks and cancels its waits.")
        .details("Its locks pass to the next waiters, and its ephemeral keys (`KEY.PUT`) are deleted."),
    write_row("session.kill", 2, Flags::ADMIN.or(Flags::NOSCRIPT), Handler::Async(kill))
        .usage("<id>")
        .complexity("O(N) where N is the number of its locks and waits")
        .summary("Ends any session, releases its locks and cancels its waits.")
        .details("Works like `SESSION.CLOSE` but needs no secret. It is intended for operators."),
    read_row("session.info", 2, FAST, Handler::Async(info)).usage("<id>").summary("Returns information about a live session.")
        .details("The reply has its ID, label, TTL and remaining time. Times are in milliseconds."),
    read_row("session.list", 1, Flags::NOSCRIPT, Handler::Async(list))
        .complexity("O(N) where N is the number of sessions")
        .tips(&["nondeterministic_output"])
        .summary("Returns information about all live sessions.")
        .details("Each session is described as in `SESSION.INFO`."),
];

/// Parses an option value in milliseconds. `subject` names the option in the error.
pub fn parse_millis(subject: &str, text: &[u8]) -> Result<Duration, CommandError> {
    match parse_i64(text).map(u64::try_from) {
        Some(Ok(ms)) => Ok(Duration::from_millis(ms)),
        _ => Err(CommandError::text(format!("ERR {subject} must be a non-negative integer number of milliseconds"))),
    }
}

fn parse_session_id(text: &[u8]) -> Result<SessionId, CommandError> {
    const INVALID_ID: CommandError = CommandError::fixed("ERR a session ID must have 16 hexadecimal digits");
    parse_hex(text, 16).and_then(|id| u64::try_from(id).ok()).map(SessionId).ok_or(INVALID_ID)
}

/// Parses a session ID and its secret.
pub fn parse_session_key(id_text: &[u8], secret: &[u8]) -> Result<SessionKey, CommandError> {
    const INVALID_SECRET: CommandError = CommandError::fixed("ERR a session secret must have 32 hexadecimal digits");
    Ok(SessionKey { id: parse_session_id(id_text)?, secret: parse_hex(secret, 32).ok_or(INVALID_SECRET)? })
}

pub fn parse_hex(text: &[u8], digits: usize) -> Option<u128> {
    let all_digits = text.len() == digits && text.iter().all(u8::is_ascii_hexdigit);
    std::str::from_utf8(text).ok().filter(|_| all_digits).and_then(|text| u128::from_str_radix(text, 16).ok())
}

struct OpenOptions {
    new: NewSession,
    grace: Option<Duration>,
}

fn parse_open_options(request: Request<'_>) -> Result<OpenOptions, CommandError> {
    let new = NewSession { ttl: TTL_DEFAULT, label: Vec::new() };
    let mut options = OpenOptions { new, grace: None };
    let mut words = request.skip(1).iter();
    while let Some(word) = words.next() {
        let value = words.next().ok_or(CommandError::SYNTAX)?;
        match word.to_ascii_lowercase().as_slice() {
            b"ttl" => options.new.ttl = parse_millis("the time to live", value)?,
            b"label" => options.new.label = value.to_vec(),
            b"bind" => options.grace = Some(parse_millis("the grace period", value)?),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if options.grace.is_some() {
        check_bound_ttl(options.new.ttl)?;
    }
    Ok(options)
}

fn check_bound_ttl(ttl: Duration) -> CommandResult {
    if ttl >= BOUND_TTL_MIN {
        return Ok(());
    }
    let min_ms = BOUND_TTL_MIN.as_millis();
    Err(CommandError::text(format!("ERR a session that is bound to a connection needs a TTL of at least {min_ms} ms")))
}

fn open<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let OpenOptions { new, grace } = parse_open_options(request)?;
        let key = session.client().create_session(new).await?;
        session.use_lock_session(key);
        if let Some(grace) = grace {
            session.bind_new_lock_session(key, grace);
        }
        let mut reply = session.reply();
        reply.array(2);
        reply.bulk(key.id.to_string().as_bytes());
        reply.bulk(format!("{:032x}", key.secret).as_bytes());
        Ok(())
    })
}

fn use_session<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let key = parse_session_key(request.arg(1), request.arg(2))?;
        let grace = match (request.len(), request.get(3)) {
            (3, _) => None,
            (5, Some(word)) if word.eq_ignore_ascii_case(b"bind") => {
                Some(parse_millis("the grace period", request.arg(4))?)
            }
            _ => return Err(CommandError::SYNTAX),
        };
        session.client().keep_alive(key)?;
        if grace.is_some() {
            let info = session.client().session(key.id);
            check_bound_ttl(info.map_or(Duration::ZERO, |info| Duration::from_millis(info.ttl_ms)))?;
        }
        session.lock_sessions().owners.lock().adopt(key.id);
        session.use_lock_session(key);
        if let Some(grace) = grace {
            session.bind_lock_session(key, grace);
        }
        session.reply().ok();
        Ok(())
    })
}

fn keepalive<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let key = parse_session_key(request.arg(1), request.arg(2))?;
        session.client().keep_alive(key)?;
        session.lock_sessions().owners.lock().adopt(key.id);
        session.reply().ok();
        Ok(())
    })
}

/// A session may be missing because an earlier attempt of the same command has ended it.
fn ignore_repetition(session: &Session, ended: Result<(), Error>) -> Result<(), Error> {
    match ended {
        Err(Error::Lock(LockError::NoSession { .. })) if session.attempt.is_retry => Ok(()),
        ended => ended,
    }
}

fn close<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let key = parse_session_key(request.arg(1), request.arg(2))?;
        ignore_repetition(session, session.client().end_session(key).await)?;
        session.forget_lock_session(key.id);
        if let Some(group) = group_of(session.shared()) {
            group.await_session_end(key.id, &session.thread().executor).await;
        }
        session.reply().ok();
        Ok(())
    })
}

fn kill<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let id = parse_session_id(request.arg(1))?;
        let killed = session.client().kill_session(id).await;
        if matches!(killed, Ok(()) | Err(Error::Lock(LockError::NoSession { .. })))
            && session.client().slots().is_some()
        {
            let group = group_of(session.shared()).ok_or(Error::Closed)?;
            group.confirm_session_end(id, &session.thread().executor).await.map_err(reply_to_failure)?;
        }
        ignore_repetition(session, killed)?;
        session.reply().ok();
        Ok(())
    })
}

fn info<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let id = parse_session_id(request.arg(1))?;
        let found = session.client().session(id).ok_or(Error::Lock(LockError::NoSession { id }))?;
        describe(&mut session.reply(), &found);
        Ok(())
    })
}

fn list<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let all = session.client().sessions();
        session.reply().array(all.len());
        for info in all {
            describe(&mut session.reply(), &info);
            session.send_if_full().await?;
        }
        Ok(())
    })
}

fn describe(reply: &mut Reply<'_>, info: &SessionInfo) {
    reply.map(4);
    reply.bulk(b"id");
    reply.bulk(info.id.to_string().as_bytes());
    reply.bulk(b"label");
    reply.bulk(&info.label);
    reply.bulk(b"ttl-ms");
    reply.integer(info.ttl_ms as i64);
    reply.bulk(b"left-ms");
    reply.integer(info.left_ms as i64);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_and_secrets_must_be_full_length_hexadecimal() {
        let parsed = parse_session_key(b"00000000000000ff", b"000000000000000000000000000000Ab").unwrap();
        assert_eq!((parsed.id, parsed.secret), (SessionId(255), 0xab));
        assert!(parse_session_key(b"ff", &[b'0'; 32]).is_err());
        assert!(parse_session_key(&[b'0'; 16], &[b'0'; 31]).is_err());
        assert!(parse_session_key(b"+000000000000000", &[b'0'; 32]).is_err());
        assert!(parse_session_key(&[0xff; 16], &[b'0'; 32]).is_err());
    }

    #[test]
    fn durations_must_be_non_negative_integers() {
        assert_eq!(parse_millis("x", b"1500"), Ok(Duration::from_millis(1500)));
        for bad in [b"-1".as_slice(), b"1.5", b"", b"9223372036854775808"] {
            assert!(parse_millis("x", bad).is_err());
        }
    }
}
