//! Connection commands: protocol version, database selection and authentication.

use corering_acl::{DEFAULT_USER, DenialReason};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Protocol, Request, parse_i64};
use corering_types::args::{parse_database, validate_name};

use super::pubsub;
use crate::command::permissions;
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

const BASE: Flags = Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE).or(Flags::FAST);
/// Flags of the commands that are allowed before authentication.
const BEFORE_AUTH: Flags = BASE.or(Flags::NO_AUTH).or(Flags::ALLOW_BUSY);
const PLAIN: Flags = Flags::LOADING.or(Flags::STALE).or(Flags::FAST);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Connection, since, handler).flags(flags).categories(Categories::CONNECTION)
}

pub const COMMANDS: &[Command] = &[
    row("auth", -2, "1.0.0", BEFORE_AUTH, Handler::Immediate(auth)).summary("Authenticates the connection."),
    row("hello", -1, "6.0.0", BEFORE_AUTH, Handler::Immediate(hello))
        .differs("The version reported is the setting `redis-version`.")
        .summary("Selects the protocol version, and optionally authenticates and names the connection."),
    row("ping", -1, "1.0.0", Flags::FAST, Handler::Immediate(ping))
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .summary("Returns PONG, or the given message."),
    row("echo", 2, "1.0.0", PLAIN, Handler::Immediate(echo)).summary("Returns the given message."),
    row("quit", -1, "1.0.0", BEFORE_AUTH, Handler::Immediate(quit)).summary("Closes the connection."),
    row("reset", 1, "6.2.0", BEFORE_AUTH, Handler::Immediate(reset))
        .summary("Resets the connection to its initial state."),
    row("select", 2, "1.0.0", PLAIN, Handler::Immediate(select)).summary("Selects the database for this connection."),
];

fn ping(session: &mut Session, request: Request<'_>) -> CommandResult {
    match request.len() {
        1 | 2 if pubsub::try_subscriber_pong(session, request) => {}
        1 => session.reply().simple("PONG"),
        2 => session.reply().bulk(request.arg(1)),
        _ => return Err(CommandError::arity("ping")),
    }
    Ok(())
}

fn echo(session: &mut Session, request: Request<'_>) -> CommandResult {
    session.reply().bulk(request.arg(1));
    Ok(())
}

fn quit(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.reply().ok();
    session.close_after_reply();
    Ok(())
}

fn reset(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.reset();
    session.reply().simple("RESET");
    Ok(())
}

fn select(session: &mut Session, request: Request<'_>) -> CommandResult {
    session.select(parse_database(request.arg(1))?);
    session.reply().ok();
    Ok(())
}

fn auth(session: &mut Session, request: Request<'_>) -> CommandResult {
    let (user, password) = match request.len() {
        2 if session.accounts().users().default_user().needs_no_password() => {
            return Err(CommandError::fixed(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            ));
        }
        2 => (DEFAULT_USER, request.arg(1)),
        3 => (request.arg(1), request.arg(2)),
        _ => return Err(CommandError::SYNTAX),
    };
    log_in(session, user, password, request.arg(0))?;
    session.reply().ok();
    Ok(())
}

/// Authenticates the connection as `user`. A failure is logged and recorded in ACL LOG.
fn log_in(session: &mut Session, user: &[u8], password: &[u8], command: &[u8]) -> CommandResult {
    if session.authenticate(user, password) {
        return Ok(());
    }
    tracing::warn!(client.address = %session.info().addr, "a client gave a wrong password");
    permissions::log_denial(session, DenialReason::Auth, permissions::log_context(session), command, user);
    Err(CommandError::WRONG_PASS)
}

fn hello(session: &mut Session, request: Request<'_>) -> CommandResult {
    let mut protocol = session.protocol();
    if let Some(version) = request.get(1) {
        protocol = match parse_i64(version) {
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            Some(_) => return Err(CommandError::fixed("NOPROTO unsupported protocol version")),
            None => {
                return Err(CommandError::fixed("ERR Protocol version is not an integer or out of range"));
            }
        };
    }
    let (mut credentials, mut name) = (None, None);
    let mut words = request.skip(2);
    while let Some(word) = words.get(0) {
        let consumed = if word.eq_ignore_ascii_case(b"auth") && words.len() > 2 {
            credentials = Some((words.arg(1), words.arg(2)));
            3
        } else if word.eq_ignore_ascii_case(b"setname") && words.len() > 1 {
            validate_name("Client names", words.arg(1))?;
            name = Some(words.arg(1));
            2
        } else {
            return Err(CommandError::bytes([b"ERR Syntax error in HELLO option '", word, b"'"].concat()));
        };
        words = words.skip(consumed);
    }
    if let Some((user, password)) = credentials {
        log_in(session, user, password, request.arg(0))?;
    }
    if !session.is_authenticated() {
        return Err(CommandError::fixed(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> \
             option can be used to authenticate the client and select the RESP protocol version at the same time",
        ));
    }
    if let Some(name) = name {
        session.info().set_name(name);
    }
    session.set_protocol(protocol);
    let (version, id) = (session.settings().redis_version.clone(), session.info().id);
    let mut reply = session.reply();
    reply.map(7);
    reply.bulk(b"server");
    reply.bulk(b"redis");
    reply.bulk(b"version");
    reply.bulk(version.as_bytes());
    reply.bulk(b"proto");
    reply.integer(protocol.number());
    reply.bulk(b"id");
    reply.integer(id as i64);
    reply.bulk(b"mode");
    reply.bulk(b"standalone");
    reply.bulk(b"role");
    reply.bulk(b"master");
    reply.bulk(b"modules");
    reply.array(0);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_must_be_printable_ascii_without_spaces() {
        assert!(validate_name("Client names", b"web-1").is_ok());
        assert!(validate_name("Client names", b"").is_ok());
        for name in [&b"a b"[..], b"a\n", b"\xff", b"\0"] {
            assert!(validate_name("Client names", name).is_err());
        }
    }
}
