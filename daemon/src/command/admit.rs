//! Admission control: the single check before any command runs, whatever its origin.

use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Protocol, Request};

use super::admin::pubsub::allowed_while_subscribed;
use super::admin::{monitor, sentinel};
use super::lock::guard;
use super::table::CommandEntry;
use super::transfer::commands::admit_at_replica;
use super::{cache_rules, permissions};
use crate::command::spec::{CommandGroup, Flags};
use crate::connection::session::Session;

/// Where a command comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// Sent by the client, to run now or to be queued for EXEC.
    Request,
    /// Run by the EXEC for which it was queued. Permissions may have changed since then.
    Queued,
    /// Called by a script.
    Script { read_only: bool },
}

/// Checks whether a client may run a command, including a command wrapped in GUARD.
#[inline(always)]
pub fn admit(session: &Session, entry: &CommandEntry, request: Request<'_>, origin: Origin) -> CommandResult {
    // Fast path, taken by almost all requests.
    let group = entry.command.group;
    if (group != CommandGroup::Lock && (group != CommandGroup::Pubsub || !sentinel::is_own_event(request)))
        && origin == Origin::Request
        && !session.is_observed()
        && !session.shared().replica.is_active()
        && session.login().may_do_all()
        && !session.info().is_subscriber()
    {
        return cache_rules::apply(session, entry, request, origin);
    }
    admit_by_rules(session, entry, request, origin)
}

/// Checks a request before it is passed to the leader, which admits it again when it runs.
#[inline]
pub fn may_forward(session: &Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    if session.login().may_do_all() {
        return Ok(());
    }
    admit_one(session, entry, request, Origin::Request)?;
    guard::inner_command(entry, request)
        .map_or(Ok(()), |(inner, rest)| admit_one(session, inner, rest, Origin::Request))
}

#[inline(never)]
fn admit_by_rules(session: &Session, entry: &CommandEntry, request: Request<'_>, origin: Origin) -> CommandResult {
    // The source has checked its own users' permissions.
    if session.replayed.is_some() {
        return if let Origin::Script { read_only } = origin { admit_to_script(entry, read_only) } else { Ok(()) };
    }
    admit_one(session, entry, request, origin)?;
    if entry.command.group == CommandGroup::Lock
        && let Some((inner, rest)) = guard::inner_command(entry, request)
    {
        admit_one(session, inner, rest, origin)?;
    }
    cache_rules::apply(session, entry, request, origin)?;
    if session.is_observed() {
        monitor::before_command(session, entry, request, origin);
    }
    Ok(())
}

fn admit_one(session: &Session, entry: &CommandEntry, request: Request<'_>, origin: Origin) -> CommandResult {
    if !session.is_authenticated() && !entry.command.flags.has(Flags::NO_AUTH) {
        return Err(CommandError::NO_AUTH);
    }
    if let Origin::Script { read_only } = origin {
        admit_to_script(entry, read_only)?;
        super::reach::admit_to_script(session.client(), entry, request)?;
    }
    if !session.login().is_unrestricted() {
        permissions::admit(session, entry, request, origin)?;
    }
    sentinel::refuse_event(session, entry, request)?;
    if session.shared().replica.is_active() {
        admit_at_replica(session, entry)?;
    }
    let is_subscriber =
        origin == Origin::Request && session.protocol() == Protocol::Resp2 && session.info().is_subscriber();
    if is_subscriber && !allowed_while_subscribed(entry.command.name) {
        return Err(CommandError::text(format!(
            "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
            entry.full_name
        )));
    }
    Ok(())
}

fn admit_to_script(entry: &CommandEntry, read_only: bool) -> CommandResult {
    if !is_allowed_in_script(entry) {
        return Err(CommandError::fixed("ERR This Redis command is not allowed from script"));
    }
    let is_write = entry.command.flags.has(Flags::WRITE) || matches!(entry.command.name, "publish" | "spublish");
    if read_only && is_write {
        return Err(CommandError::fixed("ERR Write commands are not allowed from read-only scripts."));
    }
    Ok(())
}

/// Scripts may call whatever Redis allows, and those Corering commands that operate on the keys
/// that they name.
fn is_allowed_in_script(entry: &CommandEntry) -> bool {
    let command = entry.command;
    let is_watch = entry.full_name.starts_with("key.") && entry.full_name != "key.put";
    let redis_allows = !command.flags.has(Flags::NOSCRIPT) && !command.flags.has(Flags::NO_MULTI);
    // A script is one atomic operation, and moving keys to another server cannot be part of one.
    let is_migrate = command.name == "migrate";
    command.name == "guard" || (redis_allows && !is_watch && !is_migrate && command.group != CommandGroup::Lock)
}
