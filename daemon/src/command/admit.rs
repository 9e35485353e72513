//! The one door before everything that runs, whichever way it comes.

use corering_exec::errors::{CommandError, Outcome};
use corering_resp::{Protocol, Request};

use super::admin::monitor;
use super::admin::pubsub::allowed_while_listening;
use super::lock::guard;
use super::rights;
use super::table::Entry;
use crate::command::spec::{Flags, Group};
use crate::connection::session::Session;

/// How a command comes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    /// From the client, to run now or in an EXEC.
    Request,
    /// In an EXEC, for which it was queued: rights may have changed since.
    Queued,
    /// Called by a script.
    Script { reads_only: bool },
}

/// Whether a client may run a command, with all that it brings along.
#[inline(always)]
pub fn admit(client: &Session, entry: &Entry, request: Request<'_>, way: Way) -> Outcome {
    // Nearly all that comes.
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

/// All that Redis lets scripts call; and of our own, what does something to the keys that it names.
fn may_be_called(entry: &Entry) -> bool {
    let command = entry.command;
    let watches = entry.full_name.starts_with("key.") && entry.full_name != "key.put";
    let of_redis = !command.flags.has(Flags::NOSCRIPT) && !command.flags.has(Flags::NO_MULTI);
    // What a script does is one step; keys on their way to another server are none.
    let leaves = command.name == "migrate";
    command.name == "guard" || (of_redis && !watches && !leaves && command.group != Group::Lock)
}
