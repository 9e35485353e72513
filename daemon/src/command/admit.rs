//! Admission control: the single check before any command runs, whatever its origin.

use corering_exec::errors::{CommandError, Outcome};
use corering_resp::{Protocol, Request};

use super::admin::monitor;
use super::admin::pubsub::allowed_while_listening;
use super::lock::guard;
use super::rights;
use super::table::Entry;
use crate::command::spec::{Flags, Group};
use crate::connection::session::Session;

/// Where a command comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    /// Sent by the client, to run now or to be queued for EXEC.
    Request,
    /// Run by the EXEC for which it was queued. Permissions may have changed since then.
    Queued,
    /// Called by a script.
    Script { reads_only: bool },
}

/// Checks whether a client may run a command, including a command wrapped in GUARD.
#[inline(always)]
pub fn admit(client: &Session, entry: &Entry, request: Request<'_>, way: Way) -> Outcome {
    // Fast path, taken by almost all requests.
    if entry.command.group != Group::Lock
        && way == Way::Request
        && !client.is_noted()
        && client.login().may_do_all()
        && !client.info().listens()
    {
        return Ok(());
    }
    admit_by_rules(client, entry, request, way)
}

#[inline(never)]
fn admit_by_rules(client: &Session, entry: &Entry, request: Request<'_>, way: Way) -> Outcome {
    admit_one(client, entry, request, way)?;
    if entry.command.group == Group::Lock
        && let Some((inner, rest)) = guard::guarded_by(entry, request)
    {
        admit_one(client, inner, rest, way)?;
    }
    if client.is_noted() {
        monitor::note(client, entry, request, way);
    }
    Ok(())
}

fn admit_one(client: &Session, entry: &Entry, request: Request<'_>, way: Way) -> Outcome {
    if !client.is_authenticated() && !entry.command.flags.has(Flags::NO_AUTH) {
        return Err(CommandError::NO_AUTH);
    }
    if let Way::Script { reads_only } = way {
        admit_to_script(entry, reads_only)?;
    }
    if !client.login().is_unbounded() {
        rights::admit(client, entry, request, way)?;
    }
    let listens = way == Way::Request && client.protocol() == Protocol::Resp2 && client.info().listens();
    if listens && !allowed_while_listening(entry.command.name) {
        return Err(CommandError::text(format!(
            "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
            entry.full_name
        )));
    }
    Ok(())
}

fn admit_to_script(entry: &Entry, reads_only: bool) -> Outcome {
    if !may_be_called(entry) {
        return Err(CommandError::fixed("ERR This Redis command is not allowed from script"));
    }
    let changes = entry.command.flags.has(Flags::WRITE) || matches!(entry.command.name, "publish" | "spublish");
    if reads_only && changes {
        return Err(CommandError::fixed("ERR Write commands are not allowed from read-only scripts."));
    }
    Ok(())
}

/// Scripts may call whatever Redis allows, and those Corering commands that operate on the keys
/// that they name.
fn may_be_called(entry: &Entry) -> bool {
    let command = entry.command;
    let watches = entry.full_name.starts_with("key.") && entry.full_name != "key.put";
    let of_redis = !command.flags.has(Flags::NOSCRIPT) && !command.flags.has(Flags::NO_MULTI);
    // A script is one atomic operation, and moving keys to another server cannot be part of one.
    let leaves = command.name == "migrate";
    command.name == "guard" || (of_redis && !watches && !leaves && command.group != Group::Lock)
}
