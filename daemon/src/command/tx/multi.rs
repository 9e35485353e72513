//! MULTI, EXEC, DISCARD, WATCH and UNWATCH.
//!
//! Guards: the key operations of an EXEC, on any shards, form one atomic operation together with
//! the check of the watched keys. Commands that do not operate on keys run after it and reply in
//! their queued positions, so a PUBLISH announces what has already happened.

use std::sync::atomic::Ordering;

use corering_engine::Keyspace;
use corering_engine::runtime::LocalFuture;
use corering_exec::attempt::{AttemptResult, ScriptAttempt};
use corering_exec::cell::Response;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::exec_batch::{ExecBatch, ExecResult};
use corering_exec::receipts::{ReceiptOrder, join_exec_results, split_exec_results};
use corering_exec::watched::WatchedKey;
use corering_resp::{OwnedRequest, Request};

use super::restriction;
use crate::command::admin::pauses::wait_while_paused;
use crate::command::admit::{Origin, admit};
use crate::command::lock::guard::guards_of;
use crate::command::permissions::Admission;
use crate::command::reach::Reach;
use crate::command::script_receives::count_attempts;
use crate::command::services::{is_all_or_nothing, is_barrier};
use crate::command::spanning;
use crate::command::spanning::receivers::{Receivers, audience_of};
use crate::command::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::command::table::{self, CommandEntry};
use crate::command::transfer::commands::admit_at_replica;
use crate::command::{cache_rules, run, script, script_scheduler};
use crate::connection::multi::MultiQueue;
use crate::connection::{DISCONNECTED, Session};

const BASE: Flags = Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE);
const FAST: Flags = BASE.or(Flags::FAST).or(Flags::ALLOW_BUSY);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Transactions, since, handler)
        .flags(flags)
        .categories(Categories::TRANSACTION)
}

pub const COMMANDS: &[Command] = &[
    row("multi", 1, "1.2.0", FAST, Handler::Immediate(multi))
        .summary("Starts a transaction. The following commands are queued until EXEC."),
    row("exec", 1, "1.2.0", BASE.or(Flags::SKIP_SLOWLOG), Handler::Async(exec))
        .complexity("Depends on the queued commands.")
        .summary("Runs the queued commands atomically."),
    row("discard", 1, "2.0.0", FAST, Handler::Immediate(discard))
        .complexity("O(N) where N is the number of queued commands")
        .summary("Discards the queued commands and ends the transaction."),
    row("watch", -2, "2.2.0", FAST, Handler::Async(watch))
        .keys(&[KeySpec::all(1, Access::RO)])
        .complexity("O(1) per key")
        .summary("Makes the next EXEC abort if one of the keys changes before it."),
    row("unwatch", 1, "2.2.0", FAST, Handler::Immediate(unwatch)).summary("Stops watching all keys."),
];

const EXEC_ABORT: CommandError = CommandError::fixed("EXECABORT Transaction discarded because of previous errors.");
const NOT_ALLOWED_IN_MULTI: CommandError = CommandError::fixed("ERR Command not allowed inside a transaction");

fn multi(session: &mut Session, _: Request<'_>) -> CommandResult {
    if session.is_queueing() {
        return Err(CommandError::fixed("ERR MULTI calls can not be nested"));
    }
    session.begin_multi();
    session.reply().ok();
    Ok(())
}

fn discard(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.end_multi().ok_or(CommandError::fixed("ERR DISCARD without MULTI"))?;
    session.reply().ok();
    Ok(())
}

fn unwatch(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.unwatch();
    session.reply().ok();
    Ok(())
}

fn watch<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        if session.is_queueing() {
            return Err(CommandError::fixed("ERR WATCH inside MULTI is not allowed"));
        }
        session.watch(request, corering_types::stream::identity::fingerprint).await?;
        session.reply().ok();
        Ok(())
    })
}

/// Returns whether a command is queued for EXEC instead of running now.
#[inline]
pub fn should_queue(session: &Session, entry: &CommandEntry) -> bool {
    let never_queued = ["exec", "discard", "multi", "watch", "quit", "reset"];
    session.is_queueing() && !never_queued.contains(&entry.full_name.as_str())
}

/// Queues a command for EXEC.
pub fn enqueue(session: &mut Session, entry: &'static CommandEntry, request: Request<'_>) -> CommandResult {
    let command = entry.command;
    let is_lock = command.group == CommandGroup::Lock && command.name != "guard";
    let is_watch = entry.full_name.starts_with("key.") && entry.full_name != "key.put";
    if command.flags.has(Flags::NO_MULTI) || is_lock || is_watch {
        return Err(NOT_ALLOWED_IN_MULTI);
    }
    if !is_in_atomic_op(entry) && (command.flags.has(Flags::WRITE) || command.flags.has(Flags::READONLY)) {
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
        session.end_multi();
        session.unwatch();
        error = exec_abort(&error);
    }
    mark_failed(session);
    if !request.arg(0).eq_ignore_ascii_case(b"client") {
        session.set_next_caching(false);
    }
    run::count_rejected(session, request);
    session.fail(&error);
}

pub(super) fn exec_abort(cause: &CommandError) -> CommandError {
    let reason = cause.as_bytes().strip_prefix(b"ERR ").unwrap_or(cause.as_bytes());
    CommandError::bytes([b"EXECABORT Transaction discarded because of: ", reason].concat())
}

/// Marks the open transaction, if there is one, so that EXEC fails.
pub fn mark_failed(session: &mut Session) {
    if let Some(queue) = session.queue() {
        queue.refused = true;
    }
}

/// Returns whether a command belongs to the atomic operation: it operates on keys, or sets state
/// such as the database for those that do.
fn is_in_atomic_op(entry: &CommandEntry) -> bool {
    entry.command.handler.key_handler().is_some()
        || script::runs_script(entry)
        || matches!(entry.full_name.as_str(), "select" | "unwatch" | "client|caching")
}

/// Returns the queued commands.
pub(super) fn queued_commands(queue: &MultiQueue) -> impl Iterator<Item = (&'static CommandEntry, Request<'_>)> {
    queue.requests.iter().filter_map(|(index, request)| Some((table::entry_at(*index)?, request.request())))
}

fn has_writes(queue: &MultiQueue) -> bool {
    queued_commands(queue).any(|(entry, _)| entry.command.flags.has(Flags::WRITE))
}

/// The server may have begun to follow a source since the commands were queued.
fn refusal_of_replica(session: &Session) -> Option<CommandError> {
    let queue =
        session.queue.as_ref().filter(|_| session.shared().replica.is_active() && session.replayed.is_none())?;
    queued_commands(queue).find_map(|(entry, _)| admit_at_replica(session, entry).err())
}

fn exec<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    if let Some(error) = refusal_of_replica(session) {
        session.end_multi();
        return Box::pin(std::future::ready(Err(exec_abort(&error))));
    }
    // In a cluster, the client's node restricts the users, so that this outlasts a failover.
    if session.attempt.is_running || !restriction::is_needed(session) {
        return Box::pin(run_queue(session));
    }
    Box::pin(async move {
        // A transaction that is bound to abort must not disturb other clients.
        if session.ctx().any_changed(&session.watched).await == Ok(true) {
            return Box::pin(run_queue(session)).await;
        }
        let restriction = restriction::begin(session).await?;
        let outcome = Box::pin(run_queue(session)).await;
        restriction::lift(session, restriction).await;
        outcome
    })
}

async fn run_queue(session: &mut Session) -> CommandResult {
    let (queue, watched) = session.end_multi().ok_or(CommandError::fixed("ERR EXEC without MULTI"))?;
    if queue.refused {
        return Err(EXEC_ABORT);
    }
    if let Some(order) = &mut session.executor.ctx.receipt {
        order.is_required = queued_commands(&queue).any(|(entry, _)| entry.command.flags.has(Flags::PUBSUB));
    }
    cache_rules::check_space(session, queued_commands(&queue)).map_err(|error| exec_abort(&error))?;
    for (entry, request) in queued_commands(&queue) {
        guards_of(entry, request).map_err(|error| exec_abort(&error))?;
    }
    let has_scripts = queued_commands(&queue).any(|(entry, _)| script::runs_script(entry));
    if has_scripts {
        cache_loaded_scripts(session, &queue);
    }
    if let Some(slots) = session.client().slots()
        && (has_scripts || !Reach::of_exec(queued_commands(&queue).map(|(_, request)| request), &watched).fits(slots))
    {
        return Box::pin(exec_over_groups(session, &queue, &watched)).await;
    }
    if has_scripts {
        return exec_with_scripts(session, &queue, &watched).await;
    }
    let (selected, mut admission) = (session.keyspace(), Admission::of(session));
    let (issued_ms, batch) = loop {
        // This may wait for the disk.
        let prepared = (session.wall_ms(), prepare_batch(session, &queue).await?);
        let is_paused = session.pauses_writes() && has_writes(&queue);
        if admission.is_current(session)? && !is_paused {
            break prepared;
        }
        session.select(selected);
        if is_paused && !Box::pin(wait_while_paused(session, true)).await {
            return Err(DISCONNECTED);
        }
    };
    match session.ctx().run_exec_batch(batch, watched, issued_ms).await {
        Ok(results) => reply_exec(session, &queue, selected, results).await,
        Err(error) => {
            session.select(selected);
            Err(error)
        }
    }
}

/// `SCRIPT LOAD` runs after the atomic part, whose `EVALSHA` may already name its script.
fn cache_loaded_scripts(session: &Session, queue: &MultiQueue) {
    for (_, request) in queued_commands(queue).filter(|(entry, _)| entry.full_name == "script|load") {
        script::remember_source(session, request.arg(2));
    }
}

async fn prepare_batch(session: &mut Session, queue: &MultiQueue) -> Result<ExecBatch, CommandError> {
    let mut batch = ExecBatch::default();
    for (entry, request) in queued_commands(queue).filter(|(entry, _)| is_in_atomic_op(entry)) {
        batch.is_all_or_nothing |= is_all_or_nothing(entry, request);
        if is_barrier(entry, request) {
            batch.mark_barrier();
        }
        let prepared = match admit(session, entry, request, Origin::Queued) {
            Ok(()) => run::prepare_command(session, entry, request).await,
            Err(error) => {
                batch.is_all_or_nothing |= entry.command.name == "guard";
                Err(error)
            }
        };
        if prepared.is_err()
            && let Some((guards, _)) = guards_of(entry, request)?
        {
            batch.guards.extend(guards);
        }
        batch.add(prepared);
    }
    Ok(batch)
}

/// Queues the commands that the client's node has accepted for a forwarded EXEC.
pub fn restore_queue<'a>(session: &mut Session, requests: impl Iterator<Item = Request<'a>>) {
    // This stands for the MULTI, which ran at another node.
    session.caching().filter(|_| session.remote.is_some()).inspect(|caching| caching.advance(false));
    let queue = session.queue.insert(MultiQueue::default());
    for request in requests {
        match table::find_for_request(request) {
            Some(entry) => queue.requests.push((entry.index, OwnedRequest::new(request))),
            None => queue.refused = true,
        }
    }
}

/// Completes an EXEC whose atomic operation an earlier leader has committed, given its receipt.
pub async fn replay(session: &mut Session, stored: &[u8]) -> CommandResult {
    let (queue, _) = session.end_multi().ok_or(EXEC_ABORT)?;
    let (selected, results) = (session.keyspace(), split_exec_results(stored));
    for ((entry, request), result) in queued_commands(&queue).filter(|(entry, _)| is_in_atomic_op(entry)).zip(&results)
    {
        if entry.full_name == "select"
            && matches!(result, ExecResult::Replied(Response::Raw(reply)) if reply == b"+OK\r\n")
        {
            run::prepare_command(session, entry, request).await?;
        }
    }
    reply_exec(session, &queue, selected, Some(results)).await
}

/// Replies to EXEC with the results of its commands. `None` means that a watched key changed.
async fn reply_exec(
    session: &mut Session,
    queue: &MultiQueue,
    selected: Keyspace,
    results: Option<Vec<ExecResult>>,
) -> CommandResult {
    if let Some(stats) = session.shard_stats() {
        if results.is_some() { stats.exec_committed.add(1) } else { stats.exec_watched.add(1) }
    }
    if session.client().slots().is_some() {
        let stats = &session.shared().engine_stats;
        let count = if results.is_some() { &stats.exec_committed } else { &stats.exec_watched };
        count.fetch_add(1, Ordering::Relaxed);
    }
    let Some(results) = results else {
        session.select(selected);
        session.reply().null_array();
        return Ok(());
    };
    session.reply().array(queue.requests.len());
    let (mut results, mut is_skipped) = (results.into_iter(), false);
    let (mut receivers, leaves_gaps) = (Receivers::default(), may_leave_gaps(session, queue));
    for (at, (entry, request)) in queued_commands(queue).enumerate() {
        let result = is_in_atomic_op(entry).then(|| results.next()).flatten();
        if is_skipped && matches!(entry.command.name, "saga.complete" | "mq.ack") {
            let name = entry.command.name.to_ascii_uppercase();
            tracing::warn!(
                "SAGA.BARRIER replied 0 and skipped the {name} of its EXEC; queue {name} before the barrier"
            );
        }
        is_skipped |= result.as_ref().is_some_and(ExecResult::is_zero) && is_barrier(entry, request);
        let outcome = match result {
            None if is_skipped => Response::Null.write(&mut session.reply()),
            None if leaves_gaps && is_left_to_node(entry) => {
                session.leave_gap(at);
                Ok(())
            }
            None => match admit(session, entry, request, Origin::Queued) {
                Ok(()) if session.shared().group.is_some() => {
                    Box::pin(run_in_data_group(session, entry, request, &mut receivers)).await
                }
                Ok(()) => run::run_on_connection(session, entry, request).await,
                Err(error) => Err(error),
            },
            Some(ExecResult::Replied(Response::Failed(error)) | ExecResult::Failed(error)) => Err(error),
            Some(ExecResult::Replied(response)) => response.write(&mut session.reply()),
        };
        if let Err(error) = outcome {
            session.fail(&error);
        }
        session.send_if_full().await?;
    }
    Ok(())
}

/// Whether a command of a forwarded EXEC runs at the client's node. There it finds the right connections,
/// files and settings, and a failover does not repeat it.
fn is_left_to_node(entry: &CommandEntry) -> bool {
    let name = entry.full_name.as_str();
    name.starts_with("acl|") || matches!(name, "config|get" | "config|set" | "client|kill" | "client|list")
}

/// The node would run its commands with the user and the reply format from before the transaction.
fn may_leave_gaps(session: &Session, queue: &MultiQueue) -> bool {
    session.remote.is_some()
        && !queued_commands(queue).any(|(entry, _)| matches!(&*entry.full_name, "auth" | "hello" | "client|reply"))
        && session.cluster().is_some_and(|cluster| cluster.is_upgraded())
}

/// Runs a queued command that does not operate on keys.
async fn run_in_data_group(
    session: &mut Session,
    entry: &CommandEntry,
    request: Request<'_>,
    receivers: &mut Receivers,
) -> CommandResult {
    let Some(audience) = audience_of(entry).filter(|_| !session.attempt.skips_messages) else {
        return run::run_on_connection(session, entry, request).await;
    };
    let publish = async |session: &mut Session| {
        // A receiver may unsubscribe as soon as it has the message.
        let count = receivers.count(session, audience, request.arg(1)).await;
        session.publish(audience, request.arg(1), request.arg(2));
        session.reply().integer(count as i64);
        Ok(())
    };
    run::record(session, entry, request, publish).await
}

/// Runs an EXEC that contains scripts. Its commands run one by one in a single attempt, like those
/// of a script, and commit together.
async fn exec_with_scripts(session: &mut Session, queue: &MultiQueue, watched: &[WatchedKey]) -> CommandResult {
    let selected = session.keyspace();
    let mut scheduler = script_scheduler::ScriptScheduler::start(session);
    for _ in 0..script::ATTEMPTS_MAX {
        session.select(selected);
        scheduler.wait_out_pause(session).await?;
        let mut attempt = session.ctx().attempt_if(watched);
        let result = try_queued_commands(session, queue, &mut attempt, &mut scheduler).await;
        match result {
            _ if !scheduler.may_finish(session, has_writes(queue) || attempt.publishes)? => {}
            AttemptResult::Retry(pending) => {
                pending.await?;
                continue;
            }
            AttemptResult::Failed(error) if !session.ctx().is_outdated(&attempt, &error).await? => {
                session.select(selected);
                Box::pin(count_attempts(session, scheduler)).await;
                return Err(error);
            }
            AttemptResult::Failed(_) => {}
            AttemptResult::Done(results) => {
                let encode =
                    |order: ReceiptOrder| join_exec_results(results.iter().map(|it| order.encode_exec_result(it)));
                if session.ctx().commit_script(attempt, encode).await? {
                    return reply_exec(session, queue, selected, Some(results)).await;
                }
            }
        }
        if session.ctx().any_changed(watched).await? {
            return reply_exec(session, queue, selected, None).await;
        }
        scheduler.record_conflict(session).await;
    }
    session.select(selected);
    Err(script::TOO_MANY_CONFLICTS)
}

/// Like [`exec_with_scripts`], for keys that may be in any group.
async fn exec_over_groups(session: &mut Session, queue: &MultiQueue, watched: &[WatchedKey]) -> CommandResult {
    let (selected, mut scheduler) = (session.keyspace(), script_scheduler::ScriptScheduler::start(session));
    let body = async |session: &mut Session,
                      attempt: &mut ScriptAttempt,
                      scheduler: &mut script_scheduler::ScriptScheduler| {
        session.select(selected);
        if let Some(spanning) = &mut scheduler.spanning
            && let Err(error) = spanning.run_ahead(session, queued_commands(queue)).await
        {
            return AttemptResult::Failed(error);
        }
        try_queued_commands(session, queue, attempt, scheduler).await
    };
    let results = spanning::commit(session, &mut scheduler, watched, body, |results, order| {
        join_exec_results(results.iter().map(|it| order.encode_exec_result(it)))
    });
    match results.await {
        Ok(results) => reply_exec(session, queue, selected, results).await,
        Err(error) => {
            session.select(selected);
            Box::pin(count_attempts(session, scheduler)).await;
            Err(error)
        }
    }
}

/// Runs the commands of the atomic operation within the attempt.
async fn try_queued_commands(
    session: &mut Session,
    queue: &MultiQueue,
    attempt: &mut ScriptAttempt,
    scheduler: &mut script_scheduler::ScriptScheduler,
) -> AttemptResult<Vec<ExecResult>> {
    let (mut results, mut is_skipped) = (Vec::new(), false);
    let mut budget = session.ctx().reply_limits().budget();
    scheduler.receives.clear();
    for (entry, request) in queued_commands(queue).filter(|(entry, _)| is_in_atomic_op(entry)) {
        attempt.is_all_or_nothing |= is_all_or_nothing(entry, request);
        if is_skipped && (entry.command.handler.key_handler().is_some() || script::runs_script(entry)) {
            results.push(ExecResult::Replied(Response::Null));
            continue;
        }
        let result = match try_queued_command(session, entry, request, attempt, scheduler).await {
            AttemptResult::Done(result) => result,
            other => return other.map(|_| Vec::new()),
        };
        if let ExecResult::Replied(response) = &result
            && let Err(error) = budget.spend_on_exec(response)
        {
            return attempt.abort(error);
        }
        is_skipped |= result.is_zero() && is_barrier(entry, request);
        results.push(result);
    }
    for ((entry, request), result) in queued_commands(queue).filter(|(entry, _)| is_in_atomic_op(entry)).zip(&results) {
        if (is_skipped || result.error().is_some())
            && let Ok(Some((_, guards))) = guards_of(entry, request)
        {
            match Box::pin(try_queued_command(session, entry, guards, attempt, scheduler)).await {
                AttemptResult::Done(ExecResult::Failed(error) | ExecResult::Replied(Response::Failed(error))) => {
                    return attempt.abort(error);
                }
                AttemptResult::Done(_) => {}
                other => return other.map(|_| Vec::new()),
            }
        }
    }
    let error_of = |result: &ExecResult| match result {
        ExecResult::Replied(Response::Raw(reply)) => script::error_in(reply),
        other => other.error().cloned(),
    };
    match attempt.is_all_or_nothing.then(|| results.iter().find_map(error_of)).flatten() {
        Some(error) => attempt.abort(error),
        None => {
            scheduler.receives.clear();
            AttemptResult::Done(results)
        }
    }
}

/// Runs one queued command within the attempt.
async fn try_queued_command(
    session: &mut Session,
    entry: &CommandEntry,
    request: Request<'_>,
    attempt: &mut ScriptAttempt,
    scheduler: &mut script_scheduler::ScriptScheduler,
) -> AttemptResult<ExecResult> {
    if let Err(error) = admit(session, entry, request, Origin::Queued) {
        return AttemptResult::Done(ExecResult::Failed(error));
    }
    if script::runs_script(entry) {
        let reply = script::run_in_exec(session, entry, request, attempt, scheduler).await;
        return reply.map(|bytes| ExecResult::Replied(Response::Raw(bytes)));
    }
    if let Some(spanning) = &mut scheduler.spanning
        && spanning.takes(entry, request)
    {
        let run = async |session: &mut Session| spanning.run(session.ctx(), attempt, request).await;
        let response = Box::pin(run::record(session, entry, request, run)).await;
        return response.map(ExecResult::Replied).map_or_else(AttemptResult::Failed, AttemptResult::Done);
    }
    match run::prepare_command(session, entry, request).await {
        Err(error) => AttemptResult::Done(ExecResult::Failed(error)),
        Ok(prepared) => session.ctx().try_command_response(attempt, prepared).await.map(ExecResult::Replied),
    }
}
