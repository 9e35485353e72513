//! Runs commands through their handlers and records their statistics.

use std::sync::atomic::Ordering;

use corering_engine::{Keyspace, OnMiss};
use corering_exec::cell::Response;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::executor::Progress;
use corering_exec::work::{PreparedCommand, Work, WorkResult};
use corering_resp::Request;
use corering_types::args::parse_database;

use super::admin::pauses::wait_until_unpaused;
use super::admin::tracking::track_reads;
use super::admit::Origin;
use super::intents;
use super::key_audit::audit;
use super::lock::guard;
use super::permissions::{self, Admission};
use super::secrets::{REDACTED, secret_positions};
use super::table::{self, CommandEntry};
use crate::command::spec::{CommandGroup, Flags, Handler};
use crate::connection::session::Session;
use crate::connection::stats::command_times::{BusyTime, SLOW_ARG_BYTES_MAX, SLOW_ARGS_MAX, STALL_NS, SlowLogEntry};

/// The result of starting a request.
pub enum Started<'a> {
    Finished(CommandResult),
    /// The request is not a key command, has to wait, or has to yield. [`finish`] completes it.
    Pending(Remaining<'a>),
}

/// The remaining work of a request.
pub enum Remaining<'a> {
    All,
    /// It must be ordered after an operation that has not finished, or it needs data from the disk.
    Work(Box<Work<'a>>, Option<usize>),
    /// It has started, and has used this much of the thread's time.
    Rest(Box<Work<'a>>, BusyTime),
}

/// Runs a top-level request as far as possible without waiting, batched with others if it can be.
#[inline(always)]
pub fn start<'a>(session: &mut Session, entry: &CommandEntry, request: Request<'a>) -> Started<'a> {
    let Some(handler) = entry.command.handler.key_handler() else { return Started::Pending(Remaining::All) };
    let started_ns = start_timer(session);
    // The result stays where the handler put it, because moving it costs as much as inspecting it.
    let mut work_result = handler(session.ctx(), request);
    audit(entry, request, &mut work_result);
    let Ok(work) = &mut work_result else {
        let busy = stop_timer(session, started_ns);
        record_call(session, entry, request, busy, true);
        return Started::Finished(work_result.map(drop));
    };
    let is_batchable = matches!(entry.command.handler, Handler::Batchable(_));
    let batch_bytes = session.executor.batch_bytes(work, request, is_batchable);
    if !session.try_order_after_batches(batch_bytes) {
        return into_pending(work_result, |work| Remaining::Work(work, batch_bytes));
    }
    match run_work(session, entry, request, work, (batch_bytes, OnMiss::Fail), started_ns) {
        (Ok(Progress::Finished), _) => {
            if work.only_borrows() {
                std::mem::forget(work_result);
            }
            Started::Finished(Ok(()))
        }
        (Ok(Progress::Unfinished), busy) => into_pending(work_result, |work| Remaining::Rest(work, busy)),
        (Ok(Progress::Cold), _) => into_pending(work_result, |work| Remaining::Work(work, batch_bytes)),
        (Err(error), _) => Started::Finished(Err(error)),
    }
}

fn into_pending<'a>(
    work_result: WorkResult<'a>,
    remaining: impl FnOnce(Box<Work<'a>>) -> Remaining<'a>,
) -> Started<'a> {
    work_result.map_or_else(|error| Started::Finished(Err(error)), |work| Started::Pending(remaining(Box::new(work))))
}

/// Runs the remaining work of a request.
pub async fn finish(
    session: &mut Session,
    entry: &CommandEntry,
    request: Request<'_>,
    remaining: Remaining<'_>,
) -> CommandResult {
    let may_block = permissions::begin_wait(session, entry, request);
    let outcome = run_rest(session, entry, request, remaining).await;
    if may_block {
        permissions::end_wait(session, entry, request)?;
    }
    outcome
}

async fn run_rest(
    session: &mut Session,
    entry: &CommandEntry,
    request: Request<'_>,
    remaining: Remaining<'_>,
) -> CommandResult {
    let mut admission = Admission::of(session);
    let (rest, busy) = match remaining {
        Remaining::All => {
            session.order_after_batches(None).await;
            // A message must not be delivered before the effects of earlier requests are visible.
            if matches!(entry.command.handler, Handler::Async(_)) || entry.command.flags.has(Flags::PUBSUB) {
                session.settle().await;
            }
            if matches!(entry.command.group, CommandGroup::Scripting | CommandGroup::Transactions)
                && load_named_keys(session, entry, request).await
                && !wait_out_pause(session, entry, request).await
            {
                return Ok(());
            }
            admission.renew(session, entry, request)?;
            return run_on_connection(session, entry, request).await;
        }
        Remaining::Work(mut work, batch_bytes) => {
            let mut loads = 0;
            loop {
                let (is_cold, mut was_paused) = (!session.executor.cold.is_empty(), false);
                if is_cold {
                    // After an error the command reads for itself: it may not need the failing part.
                    loads = if session.load_cold_ranges().await.is_ok() { loads + 1 } else { usize::MAX };
                    if intents::must_wait(session, entry, request)
                        && !Box::pin(intents::wait(session, entry, request)).await?
                    {
                        return Ok(());
                    }
                    was_paused = session.shared().pauses.is_active();
                    if !wait_out_pause(session, entry, request).await {
                        return Ok(());
                    }
                    session.interrupt_timing();
                }
                session.order_after_batches(batch_bytes).await;
                admission.renew(session, entry, request)?;
                if is_cold && session.tracks() {
                    // An invalidation during the wait has ended the tracking of its key.
                    track_reads(session, entry, request, Origin::Queued);
                }
                if was_paused && entry.command.flags.has(Flags::WRITE) {
                    // The work may hold an expiry time that was computed before the pause.
                    return match start(session, entry, request) {
                        Started::Finished(outcome) => outcome,
                        Started::Pending(remaining) => Box::pin(run_rest(session, entry, request, remaining)).await,
                    };
                }
                let (how, started_ns) = ((batch_bytes, OnMiss::after(loads)), start_timer(session));
                let (progress, busy) = run_work(session, entry, request, &mut work, how, started_ns);
                match progress? {
                    Progress::Finished => return Ok(()),
                    Progress::Unfinished => break (work, busy),
                    Progress::Cold => {}
                }
            }
        }
        Remaining::Rest(rest, busy) => (rest, busy),
    };
    session.settle().await;
    admission.renew(session, entry, request)?;
    let (outcome, more_busy) = BusyTime::measure(session.continue_work(*rest)).await;
    session.interrupt_timing();
    record_call(session, entry, request, busy.plus(more_busy), outcome.is_err());
    outcome
}

/// Loads the keys of a command that will run inside an atomic operation or a transaction, whose reads
/// cannot be suspended. The value of a key that is only overwritten is not needed.
/// Returns whether it has waited for the disk.
async fn load_named_keys(session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    let positions = entry.command.keys.iter().flat_map(|keys| keys.positions(request));
    !matches!(entry.command.name, "set" | "mset" | "tx.set")
        && session.load_keys(positions.map(|position| request.arg(position))).await
}

/// Waits for the end of a CLIENT PAUSE that began while the command waited for the disk. Returns
/// false if its connection is closing.
async fn wait_out_pause(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    !session.shared().pauses.is_active() || Box::pin(wait_until_unpaused(session, entry, request)).await
}

#[inline(always)]
fn start_timer(session: &Session) -> u64 {
    session.shard_stats().map_or(0, |stats| stats.commands_by_name.begin())
}

#[inline(always)]
fn stop_timer(session: &Session, started_ns: u64) -> BusyTime {
    session.shard_stats().map_or(BusyTime::default(), |stats| stats.commands_by_name.end(started_ns))
}

/// Runs work, and records its statistics unless part of it remains.
#[inline(always)]
fn run_work(
    session: &mut Session,
    entry: &CommandEntry,
    request: Request<'_>,
    work: &mut Work<'_>,
    (batch_bytes, on_miss): (Option<usize>, OnMiss),
    started_ns: u64,
) -> (Result<Progress, CommandError>, BusyTime) {
    let progress = session.executor.run(work, batch_bytes, on_miss);
    let busy = stop_timer(session, started_ns);
    if !matches!(progress, Ok(Progress::Unfinished | Progress::Cold)) {
        record_call(session, entry, request, busy, progress.is_err());
    }
    (progress, busy)
}

fn run_immediate(
    session: &mut Session,
    entry: &CommandEntry,
    request: Request<'_>,
    run: for<'a> fn(&'a mut Session, Request<'a>) -> CommandResult,
) -> CommandResult {
    let started_ns = start_timer(session);
    let outcome = run(session, request);
    if let Some(stats) = session.shard_stats() {
        let busy = stats.commands_by_name.end(started_ns);
        record_call(session, entry, request, busy, outcome.is_err());
    }
    outcome
}

/// Runs a command that does not operate on keys.
pub async fn run_on_connection(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    match entry.command.handler {
        Handler::Immediate(run) => run_immediate(session, entry, request, run),
        Handler::Help => run_immediate(session, entry, request, super::help::reply_help),
        Handler::Async(run) => {
            let (outcome, busy) = BusyTime::measure(run(session, request)).await;
            session.interrupt_timing();
            record_call(session, entry, request, busy, outcome.is_err());
            outcome
        }
        Handler::Keys(_) | Handler::Batchable(_) | Handler::Container => Err(CommandError::arity(&entry.full_name)),
    }
}

/// Records the statistics of a command that `run` executes in place of its handler.
pub async fn record<T>(
    session: &mut Session,
    entry: &CommandEntry,
    request: Request<'_>,
    run: impl AsyncFnOnce(&mut Session) -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let (outcome, busy) = BusyTime::measure(run(session)).await;
    session.interrupt_timing();
    record_call(session, entry, request, busy, outcome.is_err());
    outcome
}

/// Prepares a command as part of an atomic operation. A command that does not operate on keys runs
/// immediately, and the result holds its reply.
pub async fn prepare_command(
    session: &mut Session,
    entry: &CommandEntry,
    request: Request<'_>,
) -> Result<PreparedCommand, CommandError> {
    if let Some(handler) = entry.command.handler.key_handler() {
        load_named_keys(session, entry, request).await;
        let started_ns = start_timer(session);
        let mut work_result = handler(session.ctx(), request);
        audit(entry, request, &mut work_result);
        let prepared = work_result
            .map(|work| PreparedCommand { destination: destination_of(entry, request), ..work.prepare(session.ctx()) });
        if let Some(stats) = session.shard_stats() {
            let busy = stats.commands_by_name.end(started_ns);
            record_call(session, entry, request, busy, prepared.is_err());
        }
        return prepared;
    }
    session.executor.capture();
    let outcome = run_on_connection(session, entry, request).await;
    let response = Response::Raw(session.executor.take_captured());
    outcome.map(|()| PreparedCommand::with_response(response))
}

/// The database that MOVE or COPY names.
pub fn destination_of(entry: &CommandEntry, request: Request<'_>) -> Option<Keyspace> {
    let position = match entry.command.name {
        "move" => 2,
        "copy" => (3..request.len()).rfind(|at| request.arg(*at).eq_ignore_ascii_case(b"db"))? + 1,
        _ => return guard::inner_command(entry, request).and_then(|(entry, inner)| destination_of(entry, inner)),
    };
    parse_database(request.arg(position)).ok()
}

/// Counts a request that was rejected before it ran.
pub fn count_rejected(session: &Session, request: Request<'_>) {
    let command = table::find(request.arg(0));
    let sub = command.filter(|_| request.len() > 1).and_then(|command| table::find_sub(command, request.arg(1)));
    if let (Some(entry), Some(stats)) = (sub.or(command), session.shard_stats()) {
        stats.commands_by_name.record_rejected(entry.index);
    }
}

/// Returns the arguments for a slow log entry: truncated, and with secrets redacted.
fn slow_log_args(entry: &CommandEntry, request: Request<'_>) -> Vec<Vec<u8>> {
    let hidden = secret_positions(entry, request);
    let shorten = |(position, arg): (usize, &[u8])| match arg.get(..SLOW_ARG_BYTES_MAX) {
        _ if hidden.binary_search(&position).is_ok() => REDACTED.to_vec(),
        Some(head) if arg.len() > SLOW_ARG_BYTES_MAX => {
            [head, format!("... ({} more bytes)", arg.len() - SLOW_ARG_BYTES_MAX).as_bytes()].concat()
        }
        _ => arg.to_vec(),
    };
    if request.len() <= SLOW_ARGS_MAX {
        return request.iter().enumerate().map(shorten).collect();
    }
    let mut args: Vec<Vec<u8>> = request.iter().enumerate().take(SLOW_ARGS_MAX - 1).map(shorten).collect();
    args.push(format!("... ({} more arguments)", request.len() - SLOW_ARGS_MAX + 1).into_bytes());
    args
}

/// Records the statistics of a command that has run.
#[inline(always)]
fn record_call(session: &Session, entry: &CommandEntry, request: Request<'_>, busy: BusyTime, failed: bool) {
    if let Some(stats) = session.shard_stats() {
        stats.commands_by_name.record_call(entry.index, busy.total_ns, failed);
    }
    if busy.total_ns >= session.slow_threshold_ns() {
        record_slow(session, entry, request, busy);
    }
}

#[cold]
fn record_slow(session: &Session, entry: &CommandEntry, request: Request<'_>, busy: BusyTime) {
    let threshold_ms = session.settings().latency_monitor_threshold_ms;
    if threshold_ms > 0 && busy.total_ns / 1_000_000 >= threshold_ms {
        let event = if entry.command.flags.has(Flags::FAST) { "fast-command" } else { "command" };
        session.stats().latency.add(event, session.wall_us() / 1_000_000, busy.total_ns / 1_000_000);
    }
    let limit = session.settings().slowlog_log_slower_than_us;
    if limit >= 0
        && busy.total_ns >= (limit as u64).saturating_mul(1000)
        && !entry.command.flags.has(Flags::SKIP_SLOWLOG)
    {
        session.stats().slow_commands.fetch_add(1, Ordering::Relaxed);
        let slow = SlowLogEntry {
            id: 0,
            unix_s: session.wall_us() / 1_000_000,
            us: busy.total_ns / 1000,
            args: slow_log_args(entry, request),
            address: session.info().addr.clone(),
            name: session.info().name(),
        };
        session.stats().slow_log.push(slow, session.settings().slowlog_max_len as usize);
    }
    if busy.longest_ns >= STALL_NS {
        session.stats().stalls.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(
            command = %entry.full_name,
            client.address = %session.info().addr,
            "a command blocked other clients for {} ms",
            busy.longest_ns / 1_000_000
        );
    }
}
