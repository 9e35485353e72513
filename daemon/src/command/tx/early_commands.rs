//! The queued commands without keys that EXEC runs before its atomic part, instead of after it.
//!
//! Guards: a user who is locked out in a transaction never sees its writes. A mere grant still
//! follows the atomic part, so that its user never sees what the transaction has deleted.

use std::collections::{BTreeMap, BTreeSet};

use corering_exec::attempt::{AttemptResult, ScriptAttempt};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::watched::WatchedKey;
use corering_resp::Request;

use super::multi::queued_commands;
use crate::command::admit::{Origin, admit};
use crate::command::script::runs_script;
use crate::command::script_scheduler::ScriptScheduler;
use crate::command::services::is_barrier;
use crate::command::spec::Flags;
use crate::command::table::CommandEntry;
use crate::command::{run, spanning};
use crate::connection::Session;
use crate::connection::multi::MultiQueue;

/// Runs the early commands, and stores their replies in the queue. Returns false, and runs none, if
/// a watched key has changed.
pub async fn run(session: &mut Session, queue: &mut MultiQueue, watched: &[WatchedKey]) -> Result<bool, CommandError> {
    let positions = positions(session, queue);
    if positions.is_empty() {
        return Ok(true);
    }
    // The receipt belongs to the atomic part.
    let receipt = session.executor.ctx.receipt.take();
    let is_changed = has_changed(session, watched).await;
    let mut replies = BTreeMap::new();
    let is_due = |at: &usize| matches!(is_changed, Ok(false)) && positions.contains(at);
    for (at, (entry, request)) in queued_commands(queue).enumerate().filter(|(at, _)| is_due(at)) {
        session.executor.capture();
        let outcome = run_one(session, entry, request).await;
        let reply = session.executor.take_captured();
        replies.insert(at, outcome.map(|()| reply));
    }
    (session.executor.ctx.receipt, queue.early_replies) = (receipt, replies);
    Ok(!is_changed?)
}

async fn run_one(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    admit(session, entry, request, Origin::Queued)?;
    run::run_on_connection(session, entry, request).await
}

async fn has_changed(session: &mut Session, watched: &[WatchedKey]) -> Result<bool, CommandError> {
    if watched.is_empty() || session.client().slots().is_none() {
        return session.ctx().any_changed(watched).await;
    }
    let nothing = async |_: &mut Session, _: &mut ScriptAttempt, _: &mut ScriptScheduler| AttemptResult::Done(());
    let mut scheduler = ScriptScheduler::start(session);
    Ok(spanning::commit(session, &mut scheduler, watched, nothing, |(), _| Vec::new()).await?.is_none())
}

/// The revocations in a transaction that writes, the earlier commands on their users, and the commands
/// on the script cache that precede the first script. A barrier may skip all that follows it.
fn positions(session: &Session, queue: &MultiQueue) -> BTreeSet<usize> {
    let all = Vec::from_iter(queued_commands(queue));
    let writes = |entry: &CommandEntry| entry.command.flags.has(Flags::WRITE) || runs_script(entry);
    let Some(last_write) = all.iter().rposition(|(entry, _)| writes(entry)) else { return BTreeSet::new() };
    let first_script = all.iter().position(|(entry, _)| runs_script(entry)).unwrap_or(0);
    let end = all.iter().position(|(entry, request)| is_barrier(entry, *request)).unwrap_or(all.len());
    let (mut early, mut users, mut has_load) = (BTreeSet::new(), BTreeSet::new(), false);
    for (at, &(entry, request)) in all[..end].iter().enumerate().rev() {
        let name = entry.full_name.as_str();
        let named = || users_of(name, request);
        if revokes(session, name, request, at < last_write)
            || named().any(|user| users.contains(user))
            || has_load && name.starts_with("acl|")
            || at < first_script && name.starts_with("script|")
        {
            early.insert(at);
            users.extend(named());
            has_load |= name == "acl|load";
        }
    }
    early
}

fn users_of<'a>(command: &str, request: Request<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let end = match command {
        "acl|deluser" => request.len(),
        "acl|setuser" | "acl|getuser" | "acl|dryrun" => 3,
        _ => 0,
    };
    (2..end).map(move |at| request.arg(at))
}

/// Whether a command may take access away from another user. One that may also give access counts
/// only if it precedes a write.
fn revokes(session: &Session, command: &str, request: Request<'_>, precedes_write: bool) -> bool {
    let is_other = |name| name != session.login().user().name() && session.accounts().users().get(name).is_some();
    let takes_away = |rule: &[u8]| {
        let starts = ["-", "<", "!", "off", "reset", "nocommands", "clearselectors"];
        starts.iter().any(|start| rule.get(..start.len()).is_some_and(|it| it.eq_ignore_ascii_case(start.as_bytes())))
    };
    let rules = || request.iter().skip(3);
    match command {
        "acl|deluser" => users_of(command, request).any(is_other),
        "acl|setuser" => {
            is_other(request.arg(2)) && rules().any(takes_away) && (precedes_write || rules().all(takes_away))
        }
        "acl|load" => precedes_write,
        "client|kill" => true,
        "config|set" => {
            precedes_write && request.iter().skip(2).step_by(2).any(|it| it.eq_ignore_ascii_case(b"requirepass"))
        }
        _ => false,
    }
}
