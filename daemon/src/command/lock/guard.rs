//! GUARD: a fenced write, which takes effect only while a lock is held.
//!
//! Guards: the fencing token is checked atomically with the write, so a stale holder cannot write.
//! Between MULTI and EXEC, guards apply to the whole transaction.

use corering_acl as acl;
use corering_acl::KeyPermission;
use corering_engine::Guard;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::work::{Work, WorkResult};
use corering_resp::Request;

use super::locks::parse_token;
use super::sessions::row;
use crate::command::spec::{Command, Flags, Handler};
use crate::command::table;
use crate::command::table::CommandEntry;

/// Maximum number of guards on one command.
const GUARDS_MAX: usize = 16;

pub const COMMANDS: &[Command] = &[row("guard", -3, Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(guard))
    .extra_keys(lock_names)
    .usage("<name> <token> [GUARD <name> <token> ...] <write command>, or <name> <token> after MULTI")
    .complexity("Depends on the guarded command.")
    .summary("Runs a write command only if the fencing token still holds its lock when the write takes effect.")
        .details("If the token does not hold its lock at that moment, the reply is `FENCED` and nothing is written. A command can have up to \
            16 guards. Inside `MULTI`, with or without a command, it guards the whole transaction. In a script, without a command, \
            it guards the whole script.")];

fn guard<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (guards, rest) = parse_guards(request)?;
    if rest.is_empty() {
        return Work::guards(guards);
    }
    let entry = resolve_guarded(rest)?;
    let work = entry.command.handler.key_handler().ok_or(NOT_A_WRITE)?(ctx, rest)?;
    if work.may_block() {
        return Err(NOT_A_WRITE);
    }
    Ok(Work { guards, ..work })
}

fn lock_names(request: Request<'_>) -> Vec<acl::KeyRequirement<'_>> {
    let count = parse_guards(request).map_or(0, |(guards, _)| guards.len());
    (1..3 * count)
        .step_by(3)
        .map(|position| acl::KeyRequirement::key(position, request.arg(position), KeyPermission::READ))
        .collect()
}

/// Returns the command that a GUARD request wraps, or `None` if the request is not a GUARD or wraps
/// no valid command.
pub fn inner_command<'a>(entry: &CommandEntry, request: Request<'a>) -> Option<(&'static CommandEntry, Request<'a>)> {
    if entry.command.name != "guard" {
        return None;
    }
    let (_, rest) = parse_guards(request).ok()?;
    Some((resolve_guarded(rest).ok()?, rest))
}

/// The guards of a request, which apply to its transaction even if the command after them fails or is
/// skipped, and the request without that command. `None` if it is no GUARD.
pub fn guards_of<'a>(
    entry: &CommandEntry,
    request: Request<'a>,
) -> Result<Option<(Vec<Guard>, Request<'a>)>, CommandError> {
    let parsed = (entry.command.name == "guard").then(|| parse_guards(request)).transpose()?;
    Ok(parsed.map(|(guards, rest)| (guards, request.take(request.len() - rest.len()))))
}

/// Fails if a GUARD would, before its token is checked.
pub fn check_arguments(ctx: &CommandContext, request: Request<'_>) -> Result<(), CommandError> {
    guard(ctx, request).map(drop)
}

/// Splits a request into its guards and the arguments that follow them.
fn parse_guards(request: Request<'_>) -> Result<(Vec<Guard>, Request<'_>), CommandError> {
    let (mut rest, mut guards) = (request, Vec::new());
    while rest.arg(0).eq_ignore_ascii_case(b"guard") {
        if guards.len() >= GUARDS_MAX {
            return Err(CommandError::text(format!("ERR a write can have at most {GUARDS_MAX} guards")));
        }
        if rest.len() < 3 {
            return Err(CommandError::arity("guard"));
        }
        guards.push(Guard { name: rest.arg(1).to_vec(), token: parse_token(rest.arg(2))? });
        rest = rest.skip(3);
    }
    Ok((guards, rest))
}

/// Resolves the command that follows the guards. It must write keys.
fn resolve_guarded(rest: Request<'_>) -> Result<&'static CommandEntry, CommandError> {
    let mut entry = table::find(rest.arg(0)).ok_or(NOT_A_WRITE)?;
    if !entry.subcommands.is_empty() {
        entry = table::find_sub(entry, rest.arg(1)).ok_or(NOT_A_WRITE)?;
    }
    if !entry.command.accepts_argc(rest.len()) {
        return Err(CommandError::arity(&entry.full_name));
    }
    let writes_keys = entry.command.flags.has(Flags::WRITE) && !entry.command.keys.is_empty();
    if writes_keys && !entry.command.flags.has(Flags::NO_MULTI) { Ok(entry) } else { Err(NOT_A_WRITE) }
}

const NOT_A_WRITE: CommandError = CommandError::fixed(
    "ERR GUARD must precede a non-blocking command that writes keys, or be used between MULTI and EXEC",
);
