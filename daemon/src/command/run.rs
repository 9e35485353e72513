//! Runs commands through their handlers and records their statistics.

use std::sync::atomic::Ordering;

use corering_exec::cell::Answer;
use corering_exec::desk::Ran;
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::work::{Program, Wanted, Work};
use corering_resp::Request;

use super::key_audit::audit;
use super::rights;
use super::secrets::{REDACTED, secrets};
use super::table::{self, Entry};
use crate::command::spec::{Flags, Handler};
use crate::connection::session::Session;
use crate::connection::stats::command_times::{Busy, HELD_UP_NS, SLOW_ARG_BYTES_MAX, SLOW_ARGS_MAX, Slow};

/// The result of starting a request.
pub enum Started<'a> {
    Ended(Outcome),
    /// The request is not a key command, has to wait, or has to yield. [`finish`] completes it.
    Waits(Left<'a>),
}

/// The remaining work of a request.
pub enum Left<'a> {
    All,
    /// It must be ordered after an operation that has not finished.
    Work(Box<Work<'a>>, Option<usize>),
    /// It has started, and has used this much of the thread's time.
    Rest(Box<Work<'a>>, Busy),
}

/// Runs a top-level request as far as possible without waiting, batched with others if it can be.
#[inline(always)]
pub fn start<'a>(session: &mut Session, entry: &Entry, request: Request<'a>) -> Started<'a> {
    let Some(wants) = entry.command.handler.wants() else { return Started::Waits(Left::All) };
    let began_ns = begin(session);
    // The result stays where the handler put it, because moving it costs as much as inspecting it.
    let mut wanted = wants(session.asker(), request);
    audit(entry, request, &mut wanted);
    let Ok(work) = &mut wanted else {
        let busy = end(session, began_ns);
        count(session, entry, request, busy, true);
        return Started::Ended(wanted.map(drop));
    };
    let is_short = matches!(entry.command.handler, Handler::Short(_));
    let joins = session.desk.joins(work, request, is_short);
    if !session.comes_behind_at_once(joins) {
        return waits(wanted, |work| Left::Work(work, joins));
    }
    match run_work(session, entry, request, work, joins, began_ns) {
        (Ok(Ran::Whole), _) => {
            if work.only_borrows() {
                std::mem::forget(wanted);
            }
            Started::Ended(Ok(()))
        }
        (Ok(Ran::Begun), busy) => waits(wanted, |work| Left::Rest(work, busy)),
        (Err(error), _) => Started::Ended(Err(error)),
    }
}

fn waits<'a>(wanted: Wanted<'a>, left: impl FnOnce(Box<Work<'a>>) -> Left<'a>) -> Started<'a> {
    wanted.map_or_else(|error| Started::Ended(Err(error)), |work| Started::Waits(left(Box::new(work))))
}

/// Runs the remaining work of a request.
pub async fn finish(session: &mut Session, entry: &Entry, request: Request<'_>, left: Left<'_>) -> Outcome {
    let may_block = rights::begin_wait(session, entry, request);
    let outcome = run_rest(session, entry, request, left).await;
    if may_block {
        rights::end_wait(session, entry, request)?;
    }
    outcome
}

async fn run_rest(session: &mut Session, entry: &Entry, request: Request<'_>, left: Left<'_>) -> Outcome {
    let (rest, busy) = match left {
        Left::All => {
            session.come_behind_joined(None).await;
            // A message must not be delivered before the effects of earlier requests are visible.
            if matches!(entry.command.handler, Handler::Later(_)) || entry.command.flags.has(Flags::PUBSUB) {
                session.settle().await;
            }
            return run_here(session, entry, request).await;
        }
        Left::Work(mut work, joins) => {
            session.come_behind_joined(joins).await;
            let began_ns = begin(session);
            let (ran, busy) = run_work(session, entry, request, &mut work, joins, began_ns);
            if ran? == Ran::Whole {
                return Ok(());
            }
            (work, busy)
        }
        Left::Rest(rest, busy) => (rest, busy),
    };
    session.settle().await;
    let (outcome, more) = Busy::of(session.go_on(*rest)).await;
    session.interrupt_timing();
    count(session, entry, request, busy.and(more), outcome.is_err());
    outcome
}

fn begin(session: &Session) -> u64 {
    session.shard_stats().map_or(0, |stats| stats.commands_by_name.begin())
}

fn end(session: &Session, began_ns: u64) -> Busy {
    session.shard_stats().map_or(Busy::default(), |stats| stats.commands_by_name.end(began_ns))
}

/// Runs work, and records its statistics unless part of it remains.
#[inline(always)]
fn run_work(
    session: &mut Session,
    entry: &Entry,
    request: Request<'_>,
    work: &mut Work<'_>,
    joins: Option<usize>,
    began_ns: u64,
) -> (Result<Ran, CommandError>, Busy) {
    let ran = session.desk.run(work, joins);
    let busy = end(session, began_ns);
    if !matches!(ran, Ok(Ran::Begun)) {
        count(session, entry, request, busy, ran.is_err());
    }
    (ran, busy)
}

fn run_now(
    session: &mut Session,
    entry: &Entry,
    request: Request<'_>,
    run: for<'a> fn(&'a mut Session, Request<'a>) -> Outcome,
) -> Outcome {
    let began_ns = begin(session);
    let outcome = run(session, request);
    if let Some(stats) = session.shard_stats() {
        let busy = stats.commands_by_name.end(began_ns);
        count(session, entry, request, busy, outcome.is_err());
    }
    outcome
}

/// Runs a command that does not operate on keys.
pub async fn run_here(session: &mut Session, entry: &Entry, request: Request<'_>) -> Outcome {
    match entry.command.handler {
        Handler::Now(run) => run_now(session, entry, request, run),
        Handler::Help => run_now(session, entry, request, super::help::reply_help),
        Handler::Later(run) => {
            let (outcome, busy) = Busy::of(run(session, request)).await;
            session.interrupt_timing();
            count(session, entry, request, busy, outcome.is_err());
            outcome
        }
        Handler::Keys(_) | Handler::Short(_) | Handler::Container => Err(CommandError::arity(&entry.full_name)),
    }
}

/// Prepares a command as part of an atomic operation. A command that does not operate on keys runs
/// immediately, and the result holds its reply.
pub async fn program_of(session: &mut Session, entry: &Entry, request: Request<'_>) -> Result<Program, CommandError> {
    if let Some(wants) = entry.command.handler.wants() {
        let began_ns = begin(session);
        let mut wanted = wants(session.asker(), request);
        audit(entry, request, &mut wanted);
        let program = wanted.map(|work| work.into_program(session.asker()));
        if let Some(stats) = session.shard_stats() {
            let busy = stats.commands_by_name.end(began_ns);
            count(session, entry, request, busy, program.is_err());
        }
        return program;
    }
    session.desk.capture();
    let outcome = run_here(session, entry, request).await;
    let said = Answer::Raw(session.desk.take_captured());
    outcome.map(|()| Program::said(said))
}

/// Counts a request that was rejected before it ran.
pub fn count_rejected(session: &Session, request: Request<'_>) {
    let command = table::find(request.arg(0));
    let sub = command.filter(|_| request.len() > 1).and_then(|command| table::find_sub(command, request.arg(1)));
    if let (Some(entry), Some(stats)) = (sub.or(command), session.shard_stats()) {
        stats.commands_by_name.rejected(entry.index);
    }
}

/// Returns the arguments for a slow log entry: truncated, and with secrets redacted.
fn kept(entry: &Entry, request: Request<'_>) -> Vec<Vec<u8>> {
    let hidden = secrets(entry, request);
    let cut = |(place, arg): (usize, &[u8])| match arg.get(..SLOW_ARG_BYTES_MAX) {
        _ if hidden.binary_search(&place).is_ok() => REDACTED.to_vec(),
        Some(begin) if arg.len() > SLOW_ARG_BYTES_MAX => {
            [begin, format!("... ({} more bytes)", arg.len() - SLOW_ARG_BYTES_MAX).as_bytes()].concat()
        }
        _ => arg.to_vec(),
    };
    if request.len() <= SLOW_ARGS_MAX {
        return request.iter().enumerate().map(cut).collect();
    }
    let mut args: Vec<Vec<u8>> = request.iter().enumerate().take(SLOW_ARGS_MAX - 1).map(cut).collect();
    args.push(format!("... ({} more arguments)", request.len() - SLOW_ARGS_MAX + 1).into_bytes());
    args
}

/// Records the statistics of a command that has run.
#[inline(always)]
fn count(session: &Session, entry: &Entry, request: Request<'_>, busy: Busy, failed: bool) {
    if let Some(stats) = session.shard_stats() {
        stats.commands_by_name.ran(entry.index, busy.all_ns, failed);
    }
    if busy.all_ns >= session.notable_ns() {
        note_slow(session, entry, request, busy);
    }
}

#[cold]
fn note_slow(session: &Session, entry: &Entry, request: Request<'_>, busy: Busy) {
    let threshold_ms = session.settings().latency_monitor_threshold_ms;
    if threshold_ms > 0 && busy.all_ns / 1_000_000 >= threshold_ms {
        let event = if entry.command.flags.has(Flags::FAST) { "fast-command" } else { "command" };
        session.stats().latency.add(event, session.wall_us() / 1_000_000, busy.all_ns / 1_000_000);
    }
    let limit = session.settings().slowlog_log_slower_than_us;
    if limit >= 0 && busy.all_ns >= (limit as u64).saturating_mul(1000) && !entry.command.flags.has(Flags::SKIP_SLOWLOG)
    {
        session.stats().slow_commands.fetch_add(1, Ordering::Relaxed);
        let slow = Slow {
            id: 0,
            unix_s: session.wall_us() / 1_000_000,
            us: busy.all_ns / 1000,
            args: kept(entry, request),
            address: session.info().addr.clone(),
            name: session.info().name(),
        };
        session.stats().slow_log.push(slow, session.settings().slowlog_max_len as usize);
    }
    if busy.longest_ns >= HELD_UP_NS {
        session.stats().held_up.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(
            command = %entry.full_name,
            client.address = %session.info().addr,
            "a command blocked other clients for {} ms",
            busy.longest_ns / 1_000_000
        );
    }
}
