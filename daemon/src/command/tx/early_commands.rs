//! The queued commands without keys that EXEC runs before its atomic part, instead of after it.
//!
//! Guards: commands on permissions keep their order, and no grant overtakes a write, whose old value
//! it would expose. Within those limits, a revocation precedes the writes.

use std::collections::BTreeSet;

use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;

use super::multi::queued_commands;
use crate::command::admit::{Origin, admit};
use crate::command::run;
use crate::command::script::runs_script;
use crate::command::services::is_barrier;
use crate::command::spec::Flags;
use crate::command::table::CommandEntry;
use crate::connection::Session;
use crate::connection::multi::{EarlyReplies, MultiQueue};

/// Runs the early commands, and stores their replies in the queue.
pub async fn run(session: &mut Session, queue: &mut MultiQueue, is_watching: bool) -> CommandResult {
    // The receipt belongs to the atomic part.
    let receipt = session.executor.ctx.receipt.take();
    let replies = run_all(session, queue, positions(session, queue, is_watching)).await;
    session.executor.ctx.receipt = receipt;
    replies.map(|replies| queue.early_replies = replies)
}

async fn run_all(
    session: &mut Session,
    queue: &MultiQueue,
    positions: BTreeSet<usize>,
) -> Result<EarlyReplies, CommandError> {
    let mut replies = EarlyReplies::new();
    for (at, (entry, request)) in queued_commands(queue).enumerate().filter(|(at, _)| positions.contains(at)) {
        session.executor.capture();
        let outcome = run_one(session, entry, request).await;
        let reply = session.executor.take_captured();
        match outcome {
            // The writes must not commit without a valid revocation that a full disk or a lost quorum has stopped.
            Err(error) if ![&b"ERR"[..], b"NOPERM"].iter().any(|code| error.as_bytes().starts_with(code)) => {
                return Err(error);
            }
            outcome => replies.insert(at, outcome.map(|()| reply)),
        };
    }
    Ok(replies)
}

async fn run_one(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    admit(session, entry, request, Origin::Queued)?;
    run::run_on_connection(session, entry, request).await
}

/// The commands on the script cache that precede the first script, and either all commands on
/// permissions or none, so that those keep their order. A barrier may skip all that follows it, and a
/// watched key everything.
fn positions(session: &Session, queue: &MultiQueue, is_watching: bool) -> BTreeSet<usize> {
    let all = Vec::from_iter(queued_commands(queue));
    let writes =
        |(entry, _): &(&CommandEntry, Request<'_>)| entry.command.flags.has(Flags::WRITE) || runs_script(entry);
    let Some(first_write) = all.iter().position(writes) else { return BTreeSet::new() };
    let barrier = all.iter().position(|(entry, request)| is_barrier(entry, *request)).unwrap_or(all.len());
    let certain = if is_watching { 0 } else { barrier };
    let first_script = all.iter().position(|(entry, _)| runs_script(entry)).unwrap_or(0);
    let mut early =
        BTreeSet::from_iter((0..first_script.min(certain)).filter(|at| all[*at].0.full_name.starts_with("script|")));
    let effects =
        all.iter().enumerate().filter_map(|(at, (entry, request))| Some((at, effect_of(session, entry, *request)?)));
    let effects = Vec::from_iter(effects);
    let Some((revocation, _)) = effects.iter().find(|(_, effect)| effect.revokes) else { return early };
    if effects.iter().all(|(at, effect)| *at < certain && (*at < first_write || !effect.must_follow_writes)) {
        early.extend(effects.iter().map(|(at, _)| at));
    } else if all[*revocation..].iter().any(writes) {
        tracing::warn!(
            "a revocation in MULTI takes effect only after the writes that follow it; send it before the transaction"
        );
    }
    early
}

/// What a command on permissions may do.
#[derive(Default)]
struct Effect {
    /// It takes access away from other connections.
    revokes: bool,
    /// It grants access, or changes that of the transaction's own user.
    must_follow_writes: bool,
}

/// `None` if the command does not concern permissions.
fn effect_of(session: &Session, entry: &CommandEntry, request: Request<'_>) -> Option<Effect> {
    let starts_with = |word: &[u8], starts: &[&str]| {
        starts.iter().any(|start| word.get(..start.len()).is_some_and(|it| it.eq_ignore_ascii_case(start.as_bytes())))
    };
    let is_own = |name| name == session.login().user().name();
    Some(match entry.full_name.as_str() {
        "acl|setuser" => {
            let removes =
                |rule: &[u8]| starts_with(rule, &["-", "<", "!", "off", "reset", "nocommands", "clearselectors"]);
            let is_password = |rule: &[u8]| starts_with(rule, &[">", "#", "<", "!", "resetpass"]);
            let (rules, is_own) = (|| request.iter().skip(3), is_own(request.arg(2)));
            Effect {
                revokes: session.accounts().users().get(request.arg(2)).is_some() && rules().any(removes),
                must_follow_writes: rules().any(|rule| !is_password(rule) && (is_own || !removes(rule))),
            }
        }
        "acl|deluser" => Effect { revokes: true, must_follow_writes: request.iter().skip(2).any(is_own) },
        "acl|load" => Effect { revokes: true, must_follow_writes: true },
        "client|kill" => Effect { revokes: true, must_follow_writes: false },
        "config|set" => {
            let names = || (2..request.len()).step_by(2);
            names().find(|at| starts_with(request.arg(*at), &["requirepass", "acl"]))?;
            let password =
                names().rfind(|at| starts_with(request.arg(*at), &["requirepass"])).and_then(|at| request.get(at + 1));
            Effect { revokes: password.is_some(), must_follow_writes: password.is_some_and(<[u8]>::is_empty) }
        }
        name => name.starts_with("acl|").then(Effect::default)?,
    })
}
