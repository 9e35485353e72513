//! SAGA.*: the coordinator of sagas and TCC, and the participants' barrier (docs/sagas.md).

use corering_engine::Client;
use corering_engine::runtime::LocalFuture;
use corering_engine::services::COUNT_MAX;
use corering_engine::services::barrier::{Barrier, Verdict};
use corering_engine::services::saga::{
    Failure, Phase, Plan, Resume, Run, RunFilter, Saga, SagaStats, Started, Step, Task, Unfinished,
};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::service_call::CallKind;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, Request};

use super::options::{self, parse_number};
use super::replies::Field::{Bytes, Number, Pairs};
use super::replies::{self, encoder, integer, ok, write};
use super::{ALONE, READ_NAME, READ_WRITE_NAME, READS, WRITE_NAME, WRITES};
use crate::command::lock::sessions::parse_millis;
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

const RUNS_DEFAULT: usize = 100;
const BLOCKING: Categories = Categories::SAGA.or(Categories::BLOCKING);

const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    let row = Command::new(name, arity, CommandGroup::Saga, "0.2.0", handler);
    row.flags(flags).categories(Categories::SAGA).keys(WRITE_NAME)
}

pub const COMMANDS: &[Command] = &[
    row("saga.start", -5, WRITES, Handler::Batchable(start))
        .usage("<saga> <input> [ID <run-id>] [NX] [TCC] [TIMEOUT <milliseconds>] [BACKOFF <milliseconds>] [MAXBACKOFF <milliseconds>] \
            [PARKAFTER <count>] [RETENTION <milliseconds>] STEP <name> [STEPTIMEOUT <milliseconds>] [ATTEMPTS <count>] \
            [STEP <name> [STEPTIMEOUT <milliseconds>] [ATTEMPTS <count>] ...]")
        .complexity("O(N) where N is the number of steps")
        .summary("Starts a run and returns its id. If a run with the given `ID` exists, nothing is started.")
        .details("With `NX`, the reply is then null, so that a repeated id can be told from a new run."),
    row("saga.claim", -2, Flags::WRITE.or(Flags::BLOCKING), Handler::Keys(claim))
        .categories(BLOCKING)
        .keys(READ_WRITE_NAME)
        .usage("<saga> [COUNT <count>] [BLOCK <milliseconds>]")
        .complexity("O(N) where N is the number of tasks")
        .summary("Claims up to `COUNT` tasks (default 1), each for the timeout of its step.")
        .details("Each is a map of `id`, `token`, `step`, `phase`, `attempt`, `timeout-ms`, `barrier-id`, `input` and `results`. \
            The phase is `action`, `confirm` or `compensate`. `BLOCK`: waits this long for a task, or without limit for 0."),
    row("saga.complete", -4, WRITES, Handler::Keys(complete))
        .usage("<saga> <run-id> <token> [<result>]")
        .summary("Reports that a task has succeeded. Later tasks get the result of an action.")
        .details("If the task has timed out or ended, the reply is `STALE`, and neither this command nor its `EXEC` or script has any effect."),
    row("saga.fail", -4, WRITES, Handler::Keys(fail))
        .usage("<saga> <run-id> <token> [PERMANENT] [REASON <text>]")
        .summary("Reports that a task has failed. It is retried after the backoff, unless it has no attempts left or the failure is permanent."),
    row("saga.extend", -4, WRITES, Handler::Keys(extend))
        .usage("<saga> <run-id> <token> [<milliseconds>]")
        .summary("Restarts the timeout of a claimed task, by default with that of its step."),
    row("saga.abort", -3, WRITES, Handler::Keys(abort))
        .usage("<saga> <run-id> [REASON <text>]")
        .summary("Makes a run compensate. The reply is `WRONGSTATE` once all its actions have succeeded."),
    row("saga.resume", -3, WRITES, Handler::Keys(resume))
        .usage("<saga> <run-id> [SKIP]")
        .summary("Continues a parked run: its task gets new attempts, or with `SKIP` counts as done."),
    row("saga.status", -3, Flags::READONLY.or(Flags::BLOCKING), Handler::Keys(status))
        .categories(BLOCKING)
        .keys(READ_NAME)
        .usage("<saga> <run-id> [BLOCK <milliseconds>]")
        .tips(&["nondeterministic_output"])
        .summary("Returns a run, or null if it does not exist.")
        .details("It is a map of `id`, `state`, `step`, `phase`, `attempt`, `started-unix-ms`, `cause`, `last-error`, `input` and \
            `results`. `BLOCK`: waits this long for the run to end or be parked, or without limit for 0."),
    row("saga.runs", -2, Flags::READONLY, Handler::Keys(runs))
        .keys(READ_NAME)
        .usage("<saga> [PARKED] [AFTER <run-id>] [COUNT <count>]")
        .complexity("O(N) where N is the number of runs returned")
        .summary("Lists the runs that have not ended, or only the parked ones, in the order of their ids; 100 by default."),
    row("saga.info", 2, READS, Handler::Keys(info))
        .keys(READ_NAME)
        .usage("<saga>")
        .tips(&["nondeterministic_output"])
        .summary("Returns a map with the number of runs in each state and the totals, or null if the saga does not exist."),
    row("saga.list", -1, Flags::READONLY.or(ALONE), Handler::Async(list))
        .keys(&[])
        .usage("[AFTER <saga>] [COUNT <count>]")
        .complexity("O(N) where N is the number of names returned")
        .summary("Returns the names of the first 1,000 sagas, in order. Like `KEYS`, it needs no permission for them."),
    row("saga.delete", -2, Flags::WRITE.or(ALONE), Handler::Async(delete))
        .categories(Categories::SAGA.or(Categories::DANGEROUS))
        .usage("<saga> [FORCE]")
        .summary("Deletes a saga with all its runs. Returns 1 if it existed, else 0.")
        .details("If some runs have not ended, the reply is `WRONGSTATE`; `FORCE` deletes them without compensation."),
    row("saga.barrier", -3, WRITES, Handler::Keys(barrier))
        .keys(READ_WRITE_NAME)
        .usage("<barrier-id> ACTION | CONFIRM | COMPENSATE [RETENTION <milliseconds>]")
        .summary("Returns 1 if a participant must do its work, and 0 if it must skip it.")
        .details("Use it in the `EXEC`, script or transaction that has the work. After a 0, the remaining commands of an `EXEC` do not \
            run, and reply null. `TRY` and `CANCEL` are aliases of `ACTION` and `COMPENSATE`."),
    row("saga.barriers", -1, Flags::READONLY.or(ALONE), Handler::Async(barriers))
        .keys(&[])
        .usage("[AFTER <barrier-id>] [COUNT <count>]")
        .complexity("O(N) where N is the number of ids returned")
        .summary("Returns the ids of the first 1,000 barriers, in order. Like `KEYS`, it needs no permission for them."),
    row("saga.forget", 2, WRITES, Handler::Keys(forget))
        .categories(Categories::SAGA.or(Categories::DANGEROUS))
        .usage("<barrier-id>")
        .summary("Deletes a barrier's state. Returns 1 if it existed, else 0.")
        .details("A later call with this id counts as the first, so its run must have ended."),
];

fn saga(request: Request<'_>) -> Result<Saga, CommandError> {
    Ok(Saga::named(request.arg(1))?)
}

fn token(request: Request<'_>) -> Result<u64, CommandError> {
    parse_number("the token", request.arg(3))
}

fn start<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (mut rest, default) = (request.skip(3), Plan::default());
    let names = ["ID", "TIMEOUT", "BACKOFF", "MAXBACKOFF", "PARKAFTER", "RETENTION"];
    let ([id, timeout, backoff, backoff_max, park_after, retention], [is_tcc, must_be_new]) =
        options::parse_front(&mut rest, names, ["TCC", "NX"])?;
    let plan = Plan {
        is_tcc,
        steps: parse_steps(rest)?,
        backoff: backoff.time()?.unwrap_or(default.backoff),
        backoff_max: backoff_max.time()?.unwrap_or(default.backoff_max),
        park_after: park_after.number()?.unwrap_or(default.park_after),
        timeout: timeout.time()?,
        retention: retention.time()?.unwrap_or(default.retention),
    };
    let respond: fn(Started) -> Response = match must_be_new {
        true => |started| if started.is_duplicate { Response::Null } else { Response::Bulk(started.id) },
        false => |started| Response::Bulk(started.id),
    };
    write(request, saga(request)?.start(id.value, &plan, request.arg(2))?, respond)
}

fn parse_steps(mut rest: Request<'_>) -> Result<Vec<Step>, CommandError> {
    const NOT_A_STEP: CommandError =
        CommandError::fixed("ERR syntax error: expected STEP and a name; the run's options come before its steps");
    let mut steps = Vec::new();
    while let Some(word) = rest.get(0) {
        let step = Step::named(rest.get(1).filter(|_| word.eq_ignore_ascii_case(b"step")).ok_or(NOT_A_STEP)?);
        rest = rest.skip(2);
        let ([timeout, attempts], []) = options::parse_front(&mut rest, ["STEPTIMEOUT", "ATTEMPTS"], [])?;
        let timeout = timeout.time()?.unwrap_or(step.timeout);
        steps.push(Step { timeout, max_attempts: attempts.number()?.unwrap_or(step.max_attempts), ..step });
    }
    Ok(steps)
}

fn claim<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([count, block], []) = options::parse(request.skip(2), ["COUNT", "BLOCK"], [])?;
    let encode = encoder(ctx, |reply, tasks| replies::list(reply, tasks, write_task));
    replies::poll(request, saga(request)?.claim(count.number()?.unwrap_or(1))?.map(encode), block.timeout()?)
}

fn write_task(reply: &mut Reply<'_>, Task { run, token, timeout_ms, barrier_id, .. }: Task) {
    let fields = [
        ("id", Bytes(&run.id)),
        ("token", Number(token)),
        ("step", Bytes(&run.step)),
        ("phase", Bytes(run.phase.as_str().as_bytes())),
        ("attempt", Number(run.attempt.into())),
        ("timeout-ms", Number(timeout_ms)),
        ("barrier-id", Bytes(&barrier_id)),
        ("input", Bytes(&run.input)),
        ("results", Pairs(&run.results)),
    ];
    replies::map(reply, &fields);
}

fn complete<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    if request.len() > 5 {
        return Err(CommandError::arity("saga.complete"));
    }
    write(request, saga(request)?.complete(request.arg(2), token(request)?, request.arg(4))?, ok)
}

fn fail<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([reason], [is_permanent]) = options::parse(request.skip(4), ["REASON"], ["PERMANENT"])?;
    let failure = if is_permanent { Failure::Permanent } else { Failure::Transient };
    write(request, saga(request)?.fail(request.arg(2), token(request)?, failure, reason.value.unwrap_or_default())?, ok)
}

fn extend<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    if request.len() > 5 {
        return Err(CommandError::arity("saga.extend"));
    }
    let timeout = request.get(4).map(|text| parse_millis("the timeout", text)).transpose()?;
    write(request, saga(request)?.extend(request.arg(2), token(request)?, timeout)?, ok)
}

fn abort<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([reason], []) = options::parse(request.skip(3), ["REASON"], [])?;
    write(request, saga(request)?.abort(request.arg(2), reason.value.unwrap_or_default())?, ok)
}

fn resume<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([], [skips]) = options::parse(request.skip(3), [], ["SKIP"])?;
    write(request, saga(request)?.resume(request.arg(2), if skips { Resume::Skip } else { Resume::Retry })?, ok)
}

fn status<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([block], []) = options::parse(request.skip(3), ["BLOCK"], [])?;
    let encode = encoder(ctx, |reply, run| match run {
        Some(run) => write_run(reply, run),
        None => reply.null(),
    });
    replies::poll(request, saga(request)?.outcome(request.arg(2))?.map(encode), block.timeout()?)
}

fn runs<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([after, count], [parked]) = options::parse(request.skip(2), ["AFTER", "COUNT"], ["PARKED"])?;
    let filter = if parked { RunFilter::Parked } else { RunFilter::Unfinished };
    let call = saga(request)?.runs(filter, after.value.unwrap_or_default(), count.number()?.unwrap_or(RUNS_DEFAULT))?;
    replies::fetch(request, call.map(encoder(ctx, |reply, runs| replies::list(reply, runs, write_run))))
}

fn write_run(reply: &mut Reply<'_>, run: Run) {
    let fields = [
        ("id", Bytes(&run.id)),
        ("state", Bytes(run.state.as_str().as_bytes())),
        ("step", Bytes(&run.step)),
        ("phase", Bytes(run.phase.as_str().as_bytes())),
        ("attempt", Number(run.attempt.into())),
        ("started-unix-ms", Number(run.started_ms)),
        ("cause", Bytes(&run.cause)),
        ("last-error", Bytes(&run.last_error)),
        ("input", Bytes(&run.input)),
        ("results", Pairs(&run.results)),
    ];
    replies::map(reply, &fields);
}

fn info<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    replies::fetch(request, saga(request)?.stats().map(encoder(ctx, write_stats)))
}

fn write_stats(reply: &mut Reply<'_>, stats: Option<SagaStats>) {
    let Some(stats) = stats else { return reply.null() };
    let numbers = [
        ("active", stats.active),
        ("ready", stats.ready),
        ("claimed", stats.claimed),
        ("parked", stats.parked),
        ("lag-ms", stats.lag_ms),
        ("started", stats.started),
        ("completed", stats.completed),
        ("compensated", stats.compensated),
        ("failed-attempts", stats.failed_attempts),
    ];
    replies::map(reply, &numbers.map(|(name, number)| (name, Number(number))));
}

fn list<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(replies::names(session, request, Client::sagas))
}

fn delete<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let ([], [is_forced]) = options::parse(request.skip(2), [], ["FORCE"])?;
        let unfinished = if is_forced { Unfinished::Abandon } else { Unfinished::Refuse };
        integer(session.client().delete_saga(&saga(request)?, unfinished).await?).write(&mut session.reply())
    })
}

fn barrier<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let phase = match request.arg(2).to_ascii_lowercase().as_slice() {
        b"action" | b"try" => Phase::Action,
        b"confirm" => Phase::Confirm,
        b"compensate" | b"cancel" => Phase::Compensate,
        _ => return Err(CommandError::fixed("ERR the phase must be ACTION, CONFIRM or COMPENSATE")),
    };
    let ([retention], []) = options::parse(request.skip(3), ["RETENTION"], [])?;
    let barrier = Barrier::new(request.arg(1), phase, retention.time()?)?;
    let call = barrier.clone().into_call().map(|verdict| (integer(verdict == Verdict::Proceed), Vec::new()));
    Work::call(request.arg(1), call, CallKind::Barrier(barrier))
}

fn barriers<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let ([after, count], []) = options::parse(request.skip(1), ["AFTER", "COUNT"], [])?;
        let count = count.number()?.unwrap_or(COUNT_MAX);
        replies::await_commits_over_groups(session).await;
        let ids = session.client().barriers(after.value.unwrap_or_default(), count).await?;
        replies::list(&mut session.reply(), ids, |reply, id| reply.bulk(&id));
        Ok(())
    })
}

fn forget<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    write(request, Barrier::forget(request.arg(1))?, integer)
}
