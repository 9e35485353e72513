//! GUARD: a write that takes effect only while a lock is held.
//!
//! Guards: the token is checked in the same step as the write, so that no stale holder's write gets in between. Between MULTI and
//! EXEC they are those of the whole transaction.

use corering_acl as acl;
use corering_acl::Need;
use corering_engine::Guard;
use corering_exec::asker::Asker;
use corering_exec::errors::CommandError;
use corering_exec::work::{Kind, Wanted, Work};
use corering_resp::Request;

use super::locks::parse_token;
use super::sessions::row;
use crate::command::spec::{Command, Flags, Handler};
use crate::command::table;
use crate::command::table::Entry;

/// Guards before one command.
const GUARDS_MAX: usize = 16;

pub const COMMANDS: &[Command] = &[row("guard", -3, Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(guard))
    .extra_keys(lock_names)
    .usage("<name> <token> [GUARD <name> <token> ...] <write command>, or <name> <token> after MULTI")
    .complexity("that of the command")
    .summary("Runs a command that writes keys, only if the token holds its lock at the moment at which the write takes effect.")
        .details("If the token does not hold its lock at that moment, the answer is `FENCED` and nothing is written. Up to 16 guards may \
            stand before a command. Inside `MULTI`, before a command or alone, it guards the whole transaction; in a script alone, \
            the whole script.")];

fn guard<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (guards, rest) = parse(request)?;
    if rest.is_empty() {
        return Work::guards(guards);
    }
    let entry = guarded(rest)?;
    let work = entry.command.handler.wants().ok_or(NOT_A_WRITE)?(asker, rest)?;
    if matches!(work.kind, Kind::Wait(_)) {
        return Err(NOT_A_WRITE);
    }
    Ok(Work { guards, ..work })
}

fn lock_names(request: Request<'_>) -> Vec<acl::Wanted<'_>> {
    let count = parse(request).map_or(0, |(guards, _)| guards.len());
    (1..3 * count).step_by(3).map(|place| acl::Wanted::key(place, request.arg(place), Need::READ)).collect()
}

/// The command behind the guards of a request, if it is such a request and there is one.
pub fn guarded_by<'a>(entry: &Entry, request: Request<'a>) -> Option<(&'static Entry, Request<'a>)> {
    if entry.command.name != "guard" {
        return None;
    }
    let (_, rest) = parse(request).ok()?;
    Some((guarded(rest).ok()?, rest))
}

/// The guards of a request, and what stands behind them.
fn parse(request: Request<'_>) -> Result<(Vec<Guard>, Request<'_>), CommandError> {
    let (mut rest, mut guards) = (request, Vec::new());
    while rest.arg(0).eq_ignore_ascii_case(b"guard") {
        if guards.len() >= GUARDS_MAX {
            return Err(CommandError::text(format!("ERR a write has at most {GUARDS_MAX} guards")));
        }
        if rest.len() < 3 {
            return Err(CommandError::arity("guard"));
        }
        guards.push(Guard { name: rest.arg(1).to_vec(), token: parse_token(rest.arg(2))? });
        rest = rest.skip(3);
    }
    Ok((guards, rest))
}

/// The command behind the guards.
fn guarded(rest: Request<'_>) -> Result<&'static Entry, CommandError> {
    let mut entry = table::find(rest.arg(0)).ok_or(NOT_A_WRITE)?;
    if !entry.subcommands.is_empty() {
        entry = table::find_sub(entry, rest.arg(1)).ok_or(NOT_A_WRITE)?;
    }
    if !entry.command.takes(rest.len()) {
        return Err(CommandError::arity(&entry.full_name));
    }
    let writes_keys = entry.command.flags.has(Flags::WRITE) && !entry.command.keys.is_empty();
    if writes_keys { Ok(entry) } else { Err(NOT_A_WRITE) }
}

const NOT_A_WRITE: CommandError = CommandError::fixed(
    "ERR GUARD goes before a command that writes keys and waits for none, or between MULTI and EXEC",
);
