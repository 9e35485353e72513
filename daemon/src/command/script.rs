//! EVAL and related commands: Redis-compatible Lua scripts.
//!
//! Guards: a script is one atomic operation on whatever keys it uses. It is as durable as any other
//! write before it is acknowledged. If keys that it read change while it runs, it is retried, and
//! only the last attempt takes effect. However long it runs, it yields to the other clients of its
//! thread.

use std::sync::Arc;

use corering_engine::runtime::LocalFuture;
use corering_exec::attempt::{Attempt, Tried};
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::hub::Audience;
use corering_lua as script;
use corering_lua::{Answer, Ask, Failure, Given, Next, Of, Script, Setup, Sha, shebang};
use corering_resp::{KeptRequest, Request, Value};
use corering_types::args::integer;

use super::admit::{Way, admit};
use super::rights;
use super::table::Entry;
use super::turns::Turns;
use super::{functions, run, table};
use crate::command::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};
use crate::connection::registry::ClientFlags;
use crate::connection::session::Session;

pub(super) const EVAL: Flags =
    Flags::NOSCRIPT.or(Flags::STALE).or(Flags::SKIP_MONITOR).or(Flags::NO_MANDATORY_KEYS).or(Flags::MOVABLEKEYS);
pub(super) const EVAL_RO: Flags = EVAL.or(Flags::READONLY);
const CHANGED: Keys = Keys::counted(2, Access::RW.or(Access::ACCESS).or(Access::UPDATE));
const READ: Keys = Keys::counted(2, Access::RO.or(Access::ACCESS));
pub(super) const KEYS: &[Keys] =
    &[CHANGED.noted("We cannot tell how the keys will be used so we assume the worst, RW and UPDATE")];
pub(super) const KEYS_RO: &[Keys] =
    &[READ.noted("We cannot tell how the keys will be used so we assume the worst, RO and ACCESS")];
/// Maximum attempts of one script before the client gets an error because other clients keep
/// changing its keys.
pub const ATTEMPTS_MAX: u32 = 1000;
pub const ALWAYS_CHANGED: CommandError =
    CommandError::fixed("TRYAGAIN other clients keep changing the script's keys; try again");

pub(super) const fn row(
    name: &'static str,
    arity: i32,
    since: &'static str,
    flags: Flags,
    handler: Handler,
) -> Command {
    Command::new(name, arity, Group::Scripting, since, handler).flags(flags).categories(Categories::SCRIPTING)
}

pub const COMMANDS: &[Command] = &[
    row("eval", -3, "2.6.0", EVAL, Handler::Later(eval))
        .keys(KEYS)
        .complexity("Depends on the script.")
        .summary("Runs a Lua script atomically.")
        .differs("Other clients are served while it runs ([scripts](scripts-and-channels.md))."),
    row("evalsha", -3, "2.6.0", EVAL, Handler::Later(evalsha))
        .keys(&[CHANGED])
        .complexity("Depends on the script.")
        .summary("Runs a cached script, given its SHA-1."),
    row("eval_ro", -3, "7.0.0", EVAL_RO, Handler::Later(eval_ro))
        .keys(KEYS_RO)
        .complexity("Depends on the script.")
        .summary("Runs a read-only script."),
    row("evalsha_ro", -3, "7.0.0", EVAL_RO, Handler::Later(evalsha_ro))
        .keys(&[READ])
        .complexity("Depends on the script.")
        .summary("Runs a cached read-only script, given its SHA-1."),
];

const NO_SCRIPT: CommandError = CommandError::fixed("NOSCRIPT No matching script. Please use EVAL.");

fn eval<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(run_source(session, request, false))
}

fn eval_ro<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(run_source(session, request, true))
}

fn evalsha<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(run_known(session, request, false))
}

fn evalsha_ro<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(run_known(session, request, true))
}

/// `redis-cli --ldb` ignores the error from SCRIPT DEBUG and sends its script, whose writes the
/// user expects to be rolled back.
fn refuse_if_debugging(session: &Session) -> Outcome {
    if !session.info().has(ClientFlags::WANTS_DEBUGGER) {
        return Ok(());
    }
    session.info().set(ClientFlags::WANTS_DEBUGGER, false);
    Err(CommandError::fixed("ERR the script was not run: this connection requested script debugging, which is not supported"))
}

async fn run_source(session: &mut Session, request: Request<'_>, reads_only: bool) -> Outcome {
    refuse_if_debugging(session)?;
    let ready = Ready::of_source(session, request, reads_only)?;
    execute(session, request, &ready).await
}

async fn run_known(session: &mut Session, request: Request<'_>, reads_only: bool) -> Outcome {
    refuse_if_debugging(session)?;
    let ready = Ready::of_known(session, request, reads_only)?;
    execute(session, request, &ready).await
}

/// A script or function that has been validated and is ready to run.
pub(super) struct Ready {
    pub of: Of,
    pub sha: Sha,
    pub source: Arc<[u8]>,
    pub key_count: usize,
    pub reads_only: bool,
}

impl Ready {
    fn of_source(session: &Session, request: Request<'_>, reads_only: bool) -> Result<Ready, CommandError> {
        let sha = Sha::of(request.arg(1));
        check_keys(request)?;
        compile(session, &sha, body(request.arg(1))?.0)?;
        let source = session.scripts().remember(&sha, request.arg(1));
        Ready::new(request, sha, &source, reads_only)
    }

    fn of_known(session: &Session, request: Request<'_>, reads_only: bool) -> Result<Ready, CommandError> {
        let sha = Sha::parse(request.arg(1)).ok_or(NO_SCRIPT)?;
        let source = session.scripts().get(&sha).ok_or(NO_SCRIPT)?;
        Ready::new(request, sha, &source, reads_only)
    }

    fn new(request: Request<'_>, sha: Sha, source: &[u8], reads_only: bool) -> Result<Ready, CommandError> {
        let key_count = check_keys(request)?;
        let (source, says_reads_only) = body(source)?;
        Ok(Ready { of: Of::Script, sha, source: source.into(), key_count, reads_only: reads_only || says_reads_only })
    }

    /// Runs the script within an uncommitted attempt and returns its reply. As in Redis, writes
    /// made before a script error are kept. The writes of an aborted script are discarded.
    async fn run(
        &self,
        session: &mut Session,
        request: Request<'_>,
        attempt: &mut Attempt,
        turns: &mut Turns,
    ) -> Tried<Vec<u8>> {
        let mut words = request.iter().skip(3).map(<[u8]>::to_vec);
        let given = Given {
            of: self.of.clone(),
            sha: self.sha.clone(),
            source: Arc::clone(&self.source),
            keys: words.by_ref().take(self.key_count).collect(),
            args: words.collect(),
            protocol: session.protocol(),
        };
        let mut script = match Script::new(given, &setup(session)) {
            Ok(script) => script,
            Err(failure) => return failed(failure),
        };
        let (before, protocol) = (session.keyspace(), session.protocol());
        let mut answer = Answer::GoOn;
        let ended = loop {
            let asked = match script.go_on(answer) {
                Next::Ended(Ok(reply)) => break Tried::Answered(reply),
                Next::Ended(Err(failure)) => break failed(failure),
                Next::Asks(asked) => asked,
            };
            answer = match asked {
                Ask::Pause => Answer::GoOn,
                Ask::Check { words } => Answer::Reply(match check(session, KeptRequest::of(&words).request()) {
                    Ok(may) => Value::Integer(i64::from(may)),
                    Err(error) => Value::Error(error.as_bytes().to_vec()),
                }),
                Ask::Call { words, protocol } => {
                    session.speak(protocol);
                    match call(session, attempt, turns, &words, self.reads_only).await {
                        Ok(Tried::Answered(value)) => Answer::Reply(value),
                        // The script can handle a command's error. Backpressure or an engine
                        // failure ends the attempt.
                        Err(refusal) => Answer::Reply(Value::Error(refusal.as_bytes().to_vec())),
                        Ok(Tried::NotNow(pending)) => break Tried::NotNow(pending),
                        Ok(Tried::Failed(error)) => break Tried::Failed(error),
                    }
                }
            };
            if let Err(why) = turns.take(session).await {
                let place = format!(" script: {}, on @user_script:1.", self.sha.hex());
                break Tried::Failed(CommandError::text(format!("{why}{place}")));
            }
        };
        // Dropping the script ends it if it has not finished.
        drop(script);
        session.select(before);
        session.speak(protocol);
        ended
    }
}

/// An error raised by the script is its reply. After any other failure, its writes are discarded.
fn failed(failure: Failure) -> Tried<Vec<u8>> {
    match failure {
        Failure::Error(text) => Tried::Answered([b"-", &text[..], b"\r\n"].concat()),
        Failure::Stopped => Tried::Failed(CommandError::fixed("ERR the script was aborted")),
        Failure::NoMemory => Tried::Failed(CommandError::fixed(
            "ERR the script exceeded script-memory-max; none of its writes were applied",
        )),
    }
}

pub(super) fn setup(session: &Session) -> Setup<'_> {
    let settings = session.settings();
    Setup { memory_max: settings.script_memory_max as usize, redis_version: &settings.redis_version }
}

pub(super) fn compile(session: &Session, sha: &Sha, source: &[u8]) -> Result<(), CommandError> {
    script::check(sha, source, &setup(session)).map_err(|failure| match failure {
        Failure::Error(text) => CommandError::bytes(text),
        Failure::Stopped | Failure::NoMemory => CommandError::fixed("ERR not enough memory to compile the script"),
    })
}

/// Returns whether a script declares that it does not write, in its shebang line or in its library.
pub fn says_it_only_reads(session: &Session, entry: &Entry, request: Request<'_>) -> bool {
    let ready = match entry.command.name {
        "fcall" | "fcall_ro" => functions::ready(session, request, false),
        name if name.starts_with("evalsha") => Ready::of_known(session, request, false),
        _ => check_keys(request).and_then(|_| Ready::new(request, Sha::of(request.arg(1)), request.arg(1), false)),
    };
    ready.is_ok_and(|ready| ready.reads_only)
}

/// Whether a command runs a script.
pub fn runs_script(entry: &Entry) -> bool {
    entry.command.group == Group::Scripting && !entry.command.keys.is_empty()
}

/// Runs a script as part of an EXEC and returns its reply.
pub async fn try_within(
    session: &mut Session,
    entry: &Entry,
    request: Request<'_>,
    attempt: &mut Attempt,
    turns: &mut Turns,
) -> Tried<Vec<u8>> {
    let reads_only = entry.command.flags.has(Flags::READONLY);
    let ready = if entry.command.name.starts_with("fcall") {
        functions::ready(session, request, reads_only)
    } else if entry.command.name.starts_with("evalsha") {
        refuse_if_debugging(session).and_then(|()| Ready::of_known(session, request, reads_only))
    } else {
        refuse_if_debugging(session).and_then(|()| Ready::of_source(session, request, reads_only))
    };
    match ready {
        Ok(ready) => ready.run(session, request, attempt, turns).await,
        Err(error) => failed(Failure::Error(error.as_bytes().to_vec())),
    }
}

/// Parses and validates the `numkeys` argument.
fn check_keys(request: Request<'_>) -> Result<usize, CommandError> {
    let count = integer(request.arg(2))?;
    match usize::try_from(count) {
        Err(_) => Err(CommandError::fixed("ERR Number of keys can't be negative")),
        Ok(count) if count > request.len() - 3 => {
            Err(CommandError::fixed("ERR Number of keys can't be greater than number of args"))
        }
        Ok(count) => Ok(count),
    }
}

/// Returns the script without its shebang line (`#!lua flags=no-writes`), if it has one, and
/// whether the script is read-only.
pub(super) fn body(source: &[u8]) -> Result<(&[u8], bool), CommandError> {
    let Some(rest) = source.strip_prefix(b"#!") else { return Ok((source, false)) };
    if !rest.contains(&b'\n') {
        return Err(CommandError::fixed("ERR Invalid script shebang"));
    }
    let words = shebang::words(rest).ok_or(CommandError::fixed("ERR Invalid engine in script shebang"))?;
    let mut words = words.iter().map(|word| String::from_utf8_lossy(word));
    let engine = words.next().unwrap_or_default();
    if engine != "lua" {
        return Err(CommandError::text(format!("ERR Unexpected engine in script shebang: #!{engine}")));
    }
    let mut reads_only = false;
    for word in words {
        let Some(flags) = word.strip_prefix("flags=") else {
            return Err(CommandError::text(format!("ERR Unknown lua shebang option: {word}")));
        };
        for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
            match flag {
                "no-writes" => reads_only = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                other => return Err(CommandError::text(format!("ERR Unexpected flag in script shebang: {other}"))),
            }
        }
    }
    Ok((shebang::body(source), reads_only))
}

pub(super) async fn execute(session: &mut Session, request: Request<'_>, ready: &Ready) -> Outcome {
    let mut turns = Turns::begin(session);
    if let Of::Function(name) = &ready.of {
        turns.called = Some((name.clone(), KeptRequest::new(request)));
    }
    for _ in 0..ATTEMPTS_MAX {
        let mut attempt = Attempt::default();
        let reply = match ready.run(session, request, &mut attempt, &mut turns).await {
            Tried::Answered(reply) => reply,
            Tried::NotNow(pending) => {
                pending.await?;
                continue;
            }
            Tried::Failed(error) => return Err(error),
        };
        if !session.asker().commit_script(attempt).await? {
            turns.undone(session).await;
            continue;
        }
        // The reply is already encoded, but an error is returned as one so that it is counted.
        if let Some(error) = reply.strip_prefix(b"-") {
            return Err(CommandError::bytes(error.trim_ascii_end().to_vec()));
        }
        session.reply().raw(&reply);
        return Ok(());
    }
    Err(ALWAYS_CHANGED)
}

/// Resolves a command that a script calls.
fn find(request: &Request<'_>) -> Result<&'static Entry, CommandError> {
    const UNKNOWN: CommandError = CommandError::fixed("ERR Unknown Redis command called from script");
    let entry = table::find(request.arg(0)).ok_or(UNKNOWN)?;
    if !entry.subcommands.is_empty() && request.len() > 1 {
        return table::find_sub(entry, request.arg(1)).ok_or(UNKNOWN);
    }
    Ok(entry)
}

/// Returns whether the script's caller may run a command.
fn check(session: &Session, request: Request<'_>) -> Result<bool, CommandError> {
    let (entry, login) = (find(&request)?, session.login());
    Ok(rights::judge(login.user(), login.catalog(), entry, request).is_ok())
}

/// Runs one command of a script.
async fn call(
    session: &mut Session,
    attempt: &mut Attempt,
    turns: &mut Turns,
    words: &[Vec<u8>],
    reads_only: bool,
) -> Result<Tried, CommandError> {
    let kept = KeptRequest::of(words);
    let request = kept.request();
    let entry = find(&request)?;
    if !entry.command.takes(request.len()) {
        return Err(CommandError::fixed("ERR Wrong number of args calling Redis command from script"));
    }
    admit(session, entry, request, Way::Script { reads_only })?;
    if let "publish" | "spublish" = entry.command.name {
        let to = if entry.command.name == "publish" { Audience::All } else { Audience::Shard };
        let heard = attempt.publish(session.asker(), to, request.arg(1), request.arg(2));
        return Ok(Tried::Answered(Value::Integer(heard as i64)));
    }
    // A command on keys is only prepared here, and does not run yet.
    session.desk.asker.is_script = true;
    let program = run::program_of(session, entry, request).await;
    session.desk.asker.is_script = false;
    let program = program?;
    turns.wrote |= entry.command.flags.has(Flags::WRITE);
    Ok(session.asker().try_step(attempt, program).await)
}
