//! EVAL and related commands: Redis-compatible Lua scripts.
//!
//! Guards: a script is one atomic operation on whatever keys it uses. It is as durable as any other
//! write before it is acknowledged. If keys that it read or its user's permissions change while it runs,
//! it is retried, and only the last attempt takes effect. However long it runs, it yields to the other clients of its
//! thread.

use std::sync::Arc;

use corering_engine::runtime::LocalFuture;
use corering_exec::attempt::{AttemptResult, ScriptAttempt};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::receipts::storable;
use corering_lua as script;
use corering_lua::{
    HostRequest, HostResponse, Script, ScriptError, ScriptInput, ScriptStatus, Sha, SourceKind, VmConfig, shebang,
};
use corering_resp::{OwnedRequest, Request, Value};
use corering_types::args::integer;

use super::admit::{Origin, admit};
use super::lock::guard;
use super::permissions;
use super::script_receives::{Receives, count_attempts};
use super::script_scheduler::ScriptScheduler;
use super::spanning;
use super::table::CommandEntry;
use super::{cache_rules, functions, run, services, table};
use crate::command::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::connection::registry::ClientFlags;
use crate::connection::session::Session;

pub(super) const EVAL: Flags =
    Flags::NOSCRIPT.or(Flags::STALE).or(Flags::SKIP_MONITOR).or(Flags::NO_MANDATORY_KEYS).or(Flags::MOVABLEKEYS);
pub(super) const EVAL_RO: Flags = EVAL.or(Flags::READONLY);
const WRITE_KEYS: KeySpec = KeySpec::counted(2, Access::RW.or(Access::ACCESS).or(Access::UPDATE));
const READ_KEYS: KeySpec = KeySpec::counted(2, Access::RO.or(Access::ACCESS));
pub(super) const KEYS: &[KeySpec] =
    &[WRITE_KEYS.noted("We cannot tell how the keys will be used so we assume the worst, RW and UPDATE")];
pub(super) const KEYS_RO: &[KeySpec] =
    &[READ_KEYS.noted("We cannot tell how the keys will be used so we assume the worst, RO and ACCESS")];
/// Maximum attempts of one script before the client gets an error because other clients keep
/// changing its keys.
pub const ATTEMPTS_MAX: u32 = 1000;
pub const TOO_MANY_CONFLICTS: CommandError =
    CommandError::fixed("TRYAGAIN other clients keep changing the script's keys; try again");

pub(super) const fn row(
    name: &'static str,
    arity: i32,
    since: &'static str,
    flags: Flags,
    handler: Handler,
) -> Command {
    Command::new(name, arity, CommandGroup::Scripting, since, handler).flags(flags).categories(Categories::SCRIPTING)
}

pub const COMMANDS: &[Command] = &[
    row("eval", -3, "2.6.0", EVAL, Handler::Async(eval))
        .keys(KEYS)
        .complexity("Depends on the script.")
        .summary("Runs a Lua script atomically.")
        .differs("Other clients are served while it runs ([scripts](scripts-and-channels.md))."),
    row("evalsha", -3, "2.6.0", EVAL, Handler::Async(evalsha))
        .keys(&[WRITE_KEYS])
        .complexity("Depends on the script.")
        .summary("Runs a cached script, given its SHA-1."),
    row("eval_ro", -3, "7.0.0", EVAL_RO, Handler::Async(eval_ro))
        .keys(KEYS_RO)
        .complexity("Depends on the script.")
        .summary("Runs a read-only script."),
    row("evalsha_ro", -3, "7.0.0", EVAL_RO, Handler::Async(evalsha_ro))
        .keys(&[READ_KEYS])
        .complexity("Depends on the script.")
        .summary("Runs a cached read-only script, given its SHA-1."),
];

const NO_SCRIPT: CommandError = CommandError::fixed("NOSCRIPT No matching script. Please use EVAL.");

fn eval<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(run_source(session, request, false))
}

fn eval_ro<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(run_source(session, request, true))
}

fn evalsha<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(run_cached(session, request, false))
}

fn evalsha_ro<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(run_cached(session, request, true))
}

/// `redis-cli --ldb` ignores the error from SCRIPT DEBUG and sends its script, whose writes the
/// user expects to be rolled back.
fn refuse_if_debugging(session: &Session) -> CommandResult {
    if !session.info().has(ClientFlags::WANTS_DEBUGGER) {
        return Ok(());
    }
    session.info().set(ClientFlags::WANTS_DEBUGGER, false);
    Err(CommandError::fixed(
        "ERR the script was not run: this connection requested script debugging, which is not supported",
    ))
}

async fn run_source(session: &mut Session, request: Request<'_>, read_only: bool) -> CommandResult {
    refuse_if_debugging(session)?;
    let prepared = PreparedScript::from_source(session, request, read_only)?;
    execute(session, request, &prepared).await
}

async fn run_cached(session: &mut Session, request: Request<'_>, read_only: bool) -> CommandResult {
    refuse_if_debugging(session)?;
    let prepared = PreparedScript::from_cache(session, request, read_only)?;
    execute(session, request, &prepared).await
}

/// What a script may do in a full database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenFull {
    /// It declares no flags. Commands that need space are refused until it has written.
    RefuseFirstWrite,
    /// It does not start, unless it is read-only.
    RefuseScript,
    /// It declares `allow-oom`.
    Allow,
}

/// A script or function that has been validated and is ready to run.
pub(super) struct PreparedScript {
    pub kind: SourceKind,
    pub sha: Sha,
    pub source: Arc<[u8]>,
    pub key_count: usize,
    pub read_only: bool,
    pub when_full: WhenFull,
}

impl PreparedScript {
    fn from_source(session: &Session, request: Request<'_>, read_only: bool) -> Result<PreparedScript, CommandError> {
        let sha = Sha::of(request.arg(1));
        parse_key_count(request)?;
        compile(session, &sha, parse_shebang(request.arg(1))?.0)?;
        let source = session.scripts().cache_evaluated(&sha, request.arg(1));
        PreparedScript::new(request, sha, &source, read_only)
    }

    fn from_cache(session: &Session, request: Request<'_>, read_only: bool) -> Result<PreparedScript, CommandError> {
        let sha = Sha::parse(request.arg(1)).ok_or(NO_SCRIPT)?;
        let source = session.scripts().get(&sha).ok_or(NO_SCRIPT)?;
        PreparedScript::new(request, sha, &source, read_only)
    }

    fn new(request: Request<'_>, sha: Sha, source: &[u8], read_only: bool) -> Result<PreparedScript, CommandError> {
        let key_count = parse_key_count(request)?;
        let (source, declares_no_writes, when_full) = parse_shebang(source)?;
        Ok(PreparedScript {
            kind: SourceKind::Script,
            sha,
            source: source.into(),
            key_count,
            read_only: read_only || declares_no_writes,
            when_full,
        })
    }

    /// Runs the script within an uncommitted attempt and returns its reply. As in Redis, writes
    /// made before a script error are kept, unless the script writes to a queue or saga. The
    /// writes of an aborted script are discarded.
    async fn run(
        &self,
        session: &mut Session,
        request: Request<'_>,
        attempt: &mut ScriptAttempt,
        scheduler: &mut ScriptScheduler,
    ) -> AttemptResult<Vec<u8>> {
        let mut words = request.iter().skip(3).map(<[u8]>::to_vec);
        let input = ScriptInput {
            kind: self.kind.clone(),
            sha: self.sha.clone(),
            source: Arc::clone(&self.source),
            keys: words.by_ref().take(self.key_count).collect(),
            args: words.collect(),
            protocol: session.protocol(),
        };
        let mut script = match Script::new(input, &setup(session)) {
            Ok(script) => script,
            Err(failure) => return failure_result(failure),
        };
        let (selected, protocol) = (session.keyspace(), session.protocol());
        let (mut response, mut last_error) = (HostResponse::Continue, None);
        let mut checks_space = self.when_full != WhenFull::Allow;
        scheduler.spanning.iter_mut().for_each(|spanning| spanning.options.allows_oom = !checks_space);
        let result = loop {
            let script_request = match script.resume(response) {
                ScriptStatus::Finished(Ok(reply)) => break AttemptResult::Done(reply),
                ScriptStatus::Finished(Err(failure)) => break failure_result(failure),
                ScriptStatus::Yielded(script_request) => script_request,
            };
            response = match script_request {
                HostRequest::Yield => HostResponse::Continue,
                HostRequest::AclCheck { args: words } => {
                    HostResponse::Reply(match is_permitted(session, OwnedRequest::from_args(&words).request()) {
                        Ok(is_allowed) => Value::Integer(i64::from(is_allowed)),
                        Err(error) => Value::Error(error.as_bytes().to_vec()),
                    })
                }
                HostRequest::Call { args: words, protocol } => {
                    session.swap_protocol(protocol);
                    match call_command(session, attempt, scheduler, words.request(), self.read_only, &mut checks_space)
                        .await
                    {
                        Ok(AttemptResult::Done(value)) => {
                            scheduler.receives.record(words.request(), &value);
                            HostResponse::Reply(value)
                        }
                        // The script can handle a command's error. Backpressure or an engine
                        // failure ends the attempt.
                        Err(error) => HostResponse::Reply(Value::Error(error.as_bytes().to_vec())),
                        Ok(AttemptResult::Retry(pending)) => break AttemptResult::Retry(pending),
                        Ok(AttemptResult::Failed(error)) => break AttemptResult::Failed(error),
                    }
                }
            };
            if let HostResponse::Reply(Value::Error(text)) = &response {
                last_error.replace(CommandError::bytes(text.clone())).inspect(|caught| session.count_error(caught));
            }
            if let Err(reason) = scheduler.maybe_yield(session).await {
                let location = format!(" script: {}, on @user_script:1.", self.sha.hex());
                break AttemptResult::Failed(CommandError::text(format!("{reason}{location}")));
            }
        };
        // Dropping the script ends it if it has not finished.
        drop(script);
        // An error that the script has passed on is counted as its reply.
        if let (AttemptResult::Done(reply), Some(error)) = (&result, last_error)
            && !reply.strip_prefix(b"-").is_some_and(|reply| reply.starts_with(error.as_bytes()))
        {
            session.count_error(&error);
        }
        scheduler.spanning.iter_mut().for_each(|spanning| spanning.options.allows_oom = false);
        session.select(selected);
        session.swap_protocol(protocol);
        if let AttemptResult::Done(reply) = &result
            && let Some(error) = error_in(reply)
            && (attempt.is_all_or_nothing || services::names_service_write(&self.source))
        {
            return attempt.abort(error);
        }
        result
    }
}

/// Returns the error of an encoded error reply.
pub fn error_in(reply: &[u8]) -> Option<CommandError> {
    reply.strip_prefix(b"-").map(|error| CommandError::bytes(error.trim_ascii_end().to_vec()))
}

/// An error raised by the script is its reply. After any other failure, its writes are discarded.
fn failure_result(failure: ScriptError) -> AttemptResult<Vec<u8>> {
    match failure {
        ScriptError::Error(text) => AttemptResult::Done([b"-", &text[..], b"\r\n"].concat()),
        ScriptError::Aborted => AttemptResult::Failed(CommandError::fixed("ERR the script was aborted")),
        ScriptError::OutOfMemory => AttemptResult::Failed(CommandError::fixed(
            "ERR the script exceeded script-memory-max; none of its writes were applied",
        )),
    }
}

pub(super) fn setup(session: &Session) -> VmConfig<'_> {
    let settings = session.settings();
    VmConfig { memory_max: settings.script_memory_max as usize, redis_version: &settings.redis_version }
}

pub(super) fn compile(session: &Session, sha: &Sha, source: &[u8]) -> Result<(), CommandError> {
    script::check_syntax(sha, source, &setup(session)).map_err(|failure| match failure {
        ScriptError::Error(text) => CommandError::bytes(text),
        ScriptError::Aborted | ScriptError::OutOfMemory => {
            CommandError::fixed("ERR not enough memory to compile the script")
        }
    })
}

/// Returns whether a script declares that it does not write, in its shebang line or in its library.
pub fn declares_read_only(session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    declared(session, entry, request).is_ok_and(|prepared| prepared.read_only)
}

/// Returns whether a script's flags forbid starting it in a full database.
pub fn declares_growth(session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    declared(session, entry, request)
        .is_ok_and(|prepared| !prepared.read_only && prepared.when_full == WhenFull::RefuseScript)
}

fn declared(session: &Session, entry: &CommandEntry, request: Request<'_>) -> Result<PreparedScript, CommandError> {
    match entry.command.name {
        "fcall" | "fcall_ro" => functions::prepare(session, request, false),
        name if name.starts_with("evalsha") => PreparedScript::from_cache(session, request, false),
        _ => parse_key_count(request)
            .and_then(|_| PreparedScript::new(request, Sha::of(request.arg(1)), request.arg(1), false)),
    }
}

/// Caches the script of an EVAL that another node will run.
pub fn remember(session: &Session, request: Request<'_>) {
    if parse_key_count(request).is_ok() {
        remember_source(session, request.arg(1));
    }
}

/// Caches a script as EVAL would, unless it has an error.
pub fn remember_source(session: &Session, source: &[u8]) {
    let sha = Sha::of(source);
    if session.scripts().get(&sha).is_none()
        && parse_shebang(source).is_ok_and(|(body, ..)| compile(session, &sha, body).is_ok())
    {
        session.scripts().cache_evaluated(&sha, source);
    }
}

/// Whether a command runs a script.
pub fn runs_script(entry: &CommandEntry) -> bool {
    entry.command.group == CommandGroup::Scripting && !entry.command.keys.is_empty()
}

/// Runs a script as part of an EXEC and returns its reply.
pub async fn run_in_exec(
    session: &mut Session,
    entry: &CommandEntry,
    request: Request<'_>,
    attempt: &mut ScriptAttempt,
    scheduler: &mut ScriptScheduler,
) -> AttemptResult<Vec<u8>> {
    let read_only = entry.command.flags.has(Flags::READONLY);
    let prepared = if entry.command.name.starts_with("fcall") {
        functions::prepare(session, request, read_only)
    } else if entry.command.name.starts_with("evalsha") {
        refuse_if_debugging(session).and_then(|()| PreparedScript::from_cache(session, request, read_only))
    } else {
        refuse_if_debugging(session).and_then(|()| PreparedScript::from_source(session, request, read_only))
    };
    match prepared {
        Ok(prepared) => prepared.run(session, request, attempt, scheduler).await,
        Err(error) => failure_result(ScriptError::Error(error.as_bytes().to_vec())),
    }
}

/// Parses and validates the `numkeys` argument.
fn parse_key_count(request: Request<'_>) -> Result<usize, CommandError> {
    let count = integer(request.arg(2))?;
    match usize::try_from(count) {
        Err(_) => Err(CommandError::fixed("ERR Number of keys can't be negative")),
        Ok(count) if count > request.len() - 3 => {
            Err(CommandError::fixed("ERR Number of keys can't be greater than number of args"))
        }
        Ok(count) => Ok(count),
    }
}

/// Returns the script without its shebang line (`#!lua flags=no-writes`), if it has one, whether
/// the script is read-only, and what it may do in a full database.
pub(super) fn parse_shebang(source: &[u8]) -> Result<(&[u8], bool, WhenFull), CommandError> {
    let Some(rest) = source.strip_prefix(b"#!") else { return Ok((source, false, WhenFull::RefuseFirstWrite)) };
    if !rest.contains(&b'\n') {
        return Err(CommandError::fixed("ERR Invalid script shebang"));
    }
    let words = shebang::words(rest).ok_or(CommandError::fixed("ERR Invalid engine in script shebang"))?;
    let mut words = words.iter().map(|word| String::from_utf8_lossy(word));
    let engine = words.next().unwrap_or_default();
    if engine != "lua" {
        return Err(CommandError::text(format!("ERR Unexpected engine in script shebang: #!{engine}")));
    }
    let (mut read_only, mut when_full) = (false, WhenFull::RefuseScript);
    for word in words {
        let Some(flags) = word.strip_prefix("flags=") else {
            return Err(CommandError::text(format!("ERR Unknown lua shebang option: {word}")));
        };
        for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
            match flag {
                "no-writes" => read_only = true,
                "allow-oom" => when_full = WhenFull::Allow,
                "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                other => return Err(CommandError::text(format!("ERR Unexpected flag in script shebang: {other}"))),
            }
        }
    }
    Ok((shebang::body(source), read_only, when_full))
}

pub(super) async fn execute(session: &mut Session, request: Request<'_>, prepared: &PreparedScript) -> CommandResult {
    let mut scheduler = ScriptScheduler::start(session);
    if let SourceKind::Function(name) = &prepared.kind {
        scheduler.function = Some((name.clone(), OwnedRequest::new(request)));
    }
    match commit(session, &mut scheduler, Body::Script(prepared, request)).await {
        // The reply is already encoded, but an error is returned as one so that it is counted.
        Ok(reply) => error_in(&reply).map_or(Ok(()), Err).map(|()| session.reply().raw(&reply)),
        Err(error) => {
            Box::pin(count_attempts(session, scheduler)).await;
            Err(error)
        }
    }
}

/// What each attempt runs.
#[derive(Clone, Copy)]
pub(super) enum Body<'a> {
    Script(&'a PreparedScript, Request<'a>),
    Receives(&'a Receives),
}

impl Body<'_> {
    async fn run(
        self,
        session: &mut Session,
        attempt: &mut ScriptAttempt,
        scheduler: &mut ScriptScheduler,
    ) -> AttemptResult<Vec<u8>> {
        scheduler.receives.clear();
        let result = match self {
            Body::Script(prepared, request) => match scheduler.admit_again(session, request) {
                Ok(()) => prepared.run(session, request, attempt, scheduler).await,
                Err(error) => AttemptResult::Failed(error),
            },
            Body::Receives(receives) => Box::pin(receives.repeat(session, attempt, scheduler)).await,
        };
        if !matches!(result, AttemptResult::Failed(_)) {
            scheduler.receives.clear();
        }
        result
    }
}

/// Runs `body` until it commits, and returns its reply.
pub(super) async fn commit(
    session: &mut Session,
    scheduler: &mut ScriptScheduler,
    body: Body<'_>,
) -> Result<Vec<u8>, CommandError> {
    if session.client().slots().is_some() {
        let body = async |session: &mut Session, attempt: &mut ScriptAttempt, scheduler: &mut ScriptScheduler| {
            body.run(session, attempt, scheduler).await
        };
        let reply = Box::pin(spanning::commit(session, scheduler, &[], body, |reply, _| storable(reply).to_vec()));
        return Ok(reply.await?.unwrap_or_default());
    }
    for _ in 0..ATTEMPTS_MAX {
        scheduler.wait_out_pause(session).await?;
        let mut attempt = ScriptAttempt::default();
        let result = body.run(session, &mut attempt, scheduler).await;
        if !scheduler.may_finish(session, attempt.publishes)? {
            scheduler.record_conflict(session).await;
            continue;
        }
        let reply = match result {
            AttemptResult::Done(reply) => reply,
            AttemptResult::Retry(pending) => {
                pending.await?;
                continue;
            }
            AttemptResult::Failed(error) if session.ctx().is_outdated(&attempt, &error).await? => {
                scheduler.record_conflict(session).await;
                continue;
            }
            AttemptResult::Failed(error) => return Err(error),
        };
        if session.ctx().commit_script(attempt, |_| storable(&reply).to_vec()).await? {
            return Ok(reply);
        }
        scheduler.record_conflict(session).await;
    }
    Err(TOO_MANY_CONFLICTS)
}

/// Resolves a command that a script calls.
fn resolve_command(request: &Request<'_>) -> Result<&'static CommandEntry, CommandError> {
    const UNKNOWN: CommandError = CommandError::fixed("ERR Unknown Redis command called from script");
    let entry = table::find(request.arg(0)).ok_or(UNKNOWN)?;
    if !entry.subcommands.is_empty() && request.len() > 1 {
        return table::find_sub(entry, request.arg(1)).ok_or(UNKNOWN);
    }
    Ok(entry)
}

/// Returns whether the script's caller may run a command.
fn is_permitted(session: &Session, request: Request<'_>) -> Result<bool, CommandError> {
    let (entry, login) = (resolve_command(&request)?, session.login());
    Ok(permissions::authorize(login.user(), login.catalog(), entry, request).is_ok())
}

/// Runs one command of a script.
pub(super) async fn call_command(
    session: &mut Session,
    attempt: &mut ScriptAttempt,
    scheduler: &mut ScriptScheduler,
    request: Request<'_>,
    read_only: bool,
    checks_space: &mut bool,
) -> Result<AttemptResult, CommandError> {
    let entry = resolve_command(&request)?;
    attempt.is_all_or_nothing |= services::is_all_or_nothing(entry, request);
    let is_guard = entry.command.name == "guard";
    let admitted = async {
        if !entry.command.accepts_argc(request.len()) {
            return Err(CommandError::fixed("ERR Wrong number of args calling Redis command from script"));
        }
        admit(session, entry, request, Origin::Script { read_only })?;
        if is_guard {
            guard::check_arguments(session.ctx(), request)?;
        }
        if session.shared().group.is_some() {
            session.admit_lock_sessions(super::reach::lock_sessions(entry, request, session.lock_session())).await?;
        }
        if *checks_space {
            cache_rules::check_space(session, [(entry, request)])?;
            *checks_space =
                !entry.command.flags.has(Flags::WRITE) || is_guard && guard::inner_command(entry, request).is_none();
        }
        Ok(())
    };
    match admitted.await {
        // Like a stale token, this cannot be caught: the script's writes would commit unguarded.
        Err(error) if is_guard => return Ok(attempt.abort(error)),
        admitted => admitted?,
    }
    if let Some(audience) = spanning::receivers::audience_of(entry) {
        let mut receivers = attempt.publish(session.ctx(), audience, request.arg(1), request.arg(2));
        if session.shared().group.is_some() {
            receivers = Box::pin(scheduler.receivers.count(session, audience, request.arg(1))).await;
        }
        return Ok(AttemptResult::Done(Value::Integer(receivers as i64)));
    }
    if let Some(spanning) = &mut scheduler.spanning
        && spanning.takes(entry, request)
    {
        let ctx = corering_exec::context::CommandContext { is_script: true, ..session.ctx().clone() };
        let run = async |_: &mut Session| spanning.run(&ctx, attempt, request).await;
        let response = Box::pin(run::record(session, entry, request, run)).await;
        scheduler.wrote |= entry.command.flags.has(Flags::WRITE);
        return Ok(response.map_or_else(AttemptResult::Failed, corering_exec::attempt::value_of));
    }
    // A command on keys is only prepared here, and does not run yet.
    session.executor.ctx.is_script = true;
    let command = run::prepare_command(session, entry, request).await;
    session.executor.ctx.is_script = false;
    let command = command?;
    scheduler.wrote |= entry.command.flags.has(Flags::WRITE);
    Ok(session.ctx().try_command(attempt, command).await)
}
