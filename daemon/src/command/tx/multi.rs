//! MULTI, EXEC, DISCARD, WATCH and UNWATCH.
//!
//! Guards: the key operations of an EXEC, on any shards, form one atomic operation together with
//! the check of the watched keys. Commands that do not operate on keys run after it and reply in
//! their queued positions, so a PUBLISH announces what has already happened.

use corering_engine::Keyspace;
use corering_engine::runtime::LocalFuture;
use corering_exec::attempt::{Attempt, Tried};
use corering_exec::batch::{Batch, Part};
use corering_exec::cell::Answer;
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::watched::Watched;
use corering_resp::Request;

use crate::command::admit::{Way, admit};
use crate::command::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};
use crate::command::table::{self, Entry};
use crate::command::{run, script, turns};
use crate::connection::queue::Queue;
use crate::connection::session::Session;

const EARLY: Flags = Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE);
const FAST: Flags = EARLY.or(Flags::FAST).or(Flags::ALLOW_BUSY);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::Transactions, since, handler).flags(flags).categories(Categories::TRANSACTION)
}

pub const COMMANDS: &[Command] = &[
    row("multi", 1, "1.2.0", FAST, Handler::Now(multi)).summary("Starts a transaction. The following commands are queued until EXEC."),
    row("exec", 1, "1.2.0", EARLY.or(Flags::SKIP_SLOWLOG), Handler::Later(exec))
        .complexity("Depends on the queued commands.")
        .summary("Runs the queued commands atomically."),
    row("discard", 1, "2.0.0", FAST, Handler::Now(discard))
        .complexity("O(N) where N is the number of queued commands")
        .summary("Discards the queued commands and ends the transaction."),
    row("watch", -2, "2.2.0", FAST, Handler::Later(watch))
        .keys(&[Keys::all(1, Access::RO)])
        .complexity("O(1) per key")
        .summary("Makes the next EXEC abort if one of the keys changes before it."),
    row("unwatch", 1, "2.2.0", FAST, Handler::Now(unwatch)).summary("Stops watching all keys."),
];

const EXEC_ABORT: CommandError = CommandError::fixed("EXECABORT Transaction discarded because of previous errors.");
const NOT_INSIDE: CommandError = CommandError::fixed("ERR Command not allowed inside a transaction");

fn multi(session: &mut Session, _: Request<'_>) -> Outcome {
    if session.is_queueing() {
        return Err(CommandError::fixed("ERR MULTI calls can not be nested"));
    }
    session.begin_queue();
    session.reply().ok();
    Ok(())
}

fn discard(session: &mut Session, _: Request<'_>) -> Outcome {
    session.end_queue().ok_or(CommandError::fixed("ERR DISCARD without MULTI"))?;
    session.reply().ok();
    Ok(())
}

fn unwatch(session: &mut Session, _: Request<'_>) -> Outcome {
    session.unwatch();
    session.reply().ok();
    Ok(())
}

fn watch<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        if session.is_queueing() {
            return Err(CommandError::fixed("ERR WATCH inside MULTI is not allowed"));
        }
        session.watch(request, corering_types::stream::identity::summary).await?;
        session.reply().ok();
        Ok(())
    })
}

/// Returns whether a command is queued for EXEC instead of running now.
#[inline]
pub fn waits_for_exec(session: &Session, entry: &Entry) -> bool {
    let at_once = ["exec", "discard", "multi", "watch", "quit", "reset"];
    session.is_queueing() && !at_once.contains(&entry.full_name.as_str())
}

/// Queues a command for EXEC.
pub fn queue(session: &mut Session, entry: &'static Entry, request: Request<'_>) -> Outcome {
    let command = entry.command;
    let is_lock = command.group == Group::Lock && command.name != "guard";
    let is_watch = entry.full_name.starts_with("key.") && entry.full_name != "key.put";
    if command.flags.has(Flags::NO_MULTI) || is_lock || is_watch {
        return Err(NOT_INSIDE);
    }
    if !is_part_of_step(entry) && (command.flags.has(Flags::WRITE) || command.flags.has(Flags::READONLY)) {
        return Err(CommandError::text(format!("ERR '{}' is not allowed inside a transaction", entry.full_name)));
    }
    session.enqueue(entry.index, request)?;
    session.reply().simple("QUEUED");
    Ok(())
}

/// Replies to a request that was rejected before it ran. A following EXEC fails too.
pub fn reject(session: &mut Session, request: Request<'_>, error: CommandError) {
    let mut error = error;
    if request.arg(0).eq_ignore_ascii_case(b"exec") {
        session.end_queue();
        session.unwatch();
        let why = error.as_bytes().strip_prefix(b"ERR ").unwrap_or(error.as_bytes());
        error = CommandError::bytes([b"EXECABORT Transaction discarded because of: ", why].concat());
    }
    spoil(session);
    run::count_rejected(session, request);
    session.fail(&error);
}

/// Marks the open transaction, if there is one, so that EXEC fails.
pub fn spoil(session: &mut Session) {
    if let Some(queue) = session.queue() {
        queue.refused = true;
    }
}

/// Returns whether a command belongs to the atomic operation: it operates on keys, or sets state
/// such as the database for those that do.
fn is_part_of_step(entry: &Entry) -> bool {
    entry.command.handler.wants().is_some()
        || script::runs_script(entry)
        || matches!(entry.full_name.as_str(), "select" | "unwatch" | "client|caching")
}

/// Returns the queued commands.
fn commands(queue: &Queue) -> impl Iterator<Item = (&'static Entry, Request<'_>)> {
    queue.requests.iter().filter_map(|(index, request)| Some((table::at(*index)?, request.request())))
}

fn exec<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let (queue, watched) = session.end_queue().ok_or(CommandError::fixed("ERR EXEC without MULTI"))?;
        if queue.refused {
            return Err(EXEC_ABORT);
        }
        if commands(&queue).any(|(entry, _)| script::runs_script(entry)) {
            return exec_with_scripts(session, &queue, &watched).await;
        }
        let before = session.keyspace();
        let mut batch = Batch::default();
        for (entry, request) in commands(&queue).filter(|(entry, _)| is_part_of_step(entry)) {
            batch.add(match admit(session, entry, request, Way::Queued) {
                Ok(()) => run::program_of(session, entry, request).await,
                Err(error) => Err(error),
            });
        }
        match session.asker().run_batch(batch, watched).await {
            Ok(parts) => reply_parts(session, &queue, before, parts).await,
            Err(error) => {
                session.select(before);
                Err(error)
            }
        }
    })
}

/// Replies to EXEC with the results of its commands. `None` means that a watched key changed.
async fn reply_parts(session: &mut Session, queue: &Queue, before: Keyspace, parts: Option<Vec<Part>>) -> Outcome {
    if let Some(stats) = session.shard_stats() {
        if parts.is_some() { stats.exec_committed.add(1) } else { stats.exec_watched.add(1) }
    }
    let Some(parts) = parts else {
        session.select(before);
        session.reply().null_array();
        return Ok(());
    };
    session.reply().array(queue.requests.len());
    let mut parts = parts.into_iter();
    for (entry, request) in commands(queue) {
        let outcome = match is_part_of_step(entry).then(|| parts.next()).flatten() {
            None => match admit(session, entry, request, Way::Queued) {
                Ok(()) => run::run_here(session, entry, request).await,
                Err(error) => Err(error),
            },
            Some(Part::Said(Answer::Failed(error)) | Part::Failed(error)) => Err(error),
            Some(Part::Said(answer)) => answer.write(&mut session.reply()),
        };
        if let Err(error) = outcome {
            session.fail(&error);
        }
        session.relieve_if_full().await?;
    }
    Ok(())
}

/// Runs an EXEC that contains scripts. Its commands run one by one in a single attempt, like those
/// of a script, and commit together.
async fn exec_with_scripts(session: &mut Session, queue: &Queue, watched: &[Watched]) -> Outcome {
    let before = session.keyspace();
    let mut turns = turns::Turns::begin(session);
    for _ in 0..script::ATTEMPTS_MAX {
        session.select(before);
        let mut attempt = session.asker().attempt_if(watched);
        let mut parts = Vec::new();
        let mut not_now = None;
        for (entry, request) in commands(queue).filter(|(entry, _)| is_part_of_step(entry)) {
            match try_part(session, entry, request, &mut attempt, &mut turns).await {
                Tried::Answered(part) => parts.push(part),
                Tried::NotNow(pending) => {
                    not_now = Some(pending);
                    break;
                }
                Tried::Failed(error) => {
                    session.select(before);
                    return Err(error);
                }
            }
        }
        if let Some(pending) = not_now {
            pending.await?;
        } else if session.asker().commit_script(attempt).await? {
            return reply_parts(session, queue, before, Some(parts)).await;
        } else if session.asker().have_changed(watched).await? {
            return reply_parts(session, queue, before, None).await;
        } else {
            turns.undone(session).await;
        }
    }
    session.select(before);
    Err(script::ALWAYS_CHANGED)
}

/// Runs one queued command within the attempt.
async fn try_part(
    session: &mut Session,
    entry: &Entry,
    request: Request<'_>,
    attempt: &mut Attempt,
    turns: &mut turns::Turns,
) -> Tried<Part> {
    if let Err(error) = admit(session, entry, request, Way::Queued) {
        return Tried::Answered(Part::Failed(error));
    }
    if script::runs_script(entry) {
        let reply = script::try_within(session, entry, request, attempt, turns).await;
        return reply.map(|bytes| Part::Said(Answer::Raw(bytes)));
    }
    match run::program_of(session, entry, request).await {
        Err(error) => Tried::Answered(Part::Failed(error)),
        Ok(program) => session.asker().try_answer(attempt, program).await.map(Part::Said),
    }
}
