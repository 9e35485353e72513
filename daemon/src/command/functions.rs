//! FUNCTION and FCALL: Lua function libraries that are stored in the database, and calls to their
//! functions.
//!
//! Guards: a library is durable before it is acknowledged, and RESTORE is atomic.
//! Crash leaves: the libraries as they were before a change, or after it.

use std::sync::Arc;

use corering_acl::glob;
use corering_cluster::catalog::{Edits, LIBRARY, key};
use corering_engine::runtime::LocalFuture;
use corering_engine::{Client, Error, Expiry, ScanRange, WriteBatch};
use corering_exec::METADATA;
use corering_exec::errors::{CommandError, CommandResult};
use corering_lua::functions::{Function, Functions, Library, LibraryMap, LoadPolicy, UpdateGuard, parse_library_name};
use corering_lua::{
    HostRequest, HostResponse, Script, ScriptError, ScriptInput, ScriptStatus, Sha, SourceKind, shebang,
};
use corering_rdb as rdb;
use corering_rdb::RestoreFunctionsError;
use corering_resp::{Protocol, Reply, Request, Value};
use corering_types::args::integer;
use futures_lite::future;

use super::catalog::{self, Scope};
use super::script::{EVAL, EVAL_RO, KEYS, KEYS_RO, PreparedScript, WhenFull, execute, row, setup};
use crate::command::spec::{Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

const WRITE: Flags = Flags::WRITE.or(Flags::NOSCRIPT);
const ON_ALL: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];

pub const COMMANDS: &[Command] = &[
    row("fcall", -3, "7.0.0", EVAL, Handler::Async(fcall))
        .keys(KEYS)
        .usage("<function> <numkeys> [<key> ...] [<arg> ...]")
        .complexity("Depends on the function.")
        .summary("Runs a library function atomically.")
        .differs("A library's variables do not keep their values between calls."),
    row("fcall_ro", -3, "7.0.0", EVAL_RO, Handler::Async(fcall_ro))
        .keys(KEYS_RO)
        .usage("<function> <numkeys> [<key> ...] [<arg> ...]")
        .complexity("Depends on the function.")
        .summary("Runs a read-only function."),
    Command::new("function", -2, CommandGroup::Scripting, "7.0.0", Handler::Container)
        .complexity("Depends on subcommand.")
        .summary("Groups the subcommands for function libraries.")
        .subcommands(SUBCOMMANDS),
];

const SUBCOMMANDS: &[Command] = &[
    row("delete", 3, "7.0.0", WRITE, Handler::Async(delete))
        .usage("<library-name>")
        .tips(ON_ALL)
        .summary("Deletes a library and its functions.")
        .differs("Not allowed inside `MULTI`."),
    row("dump", 2, "7.0.0", Flags::NOSCRIPT, Handler::Immediate(dump))
        .complexity("O(N) where N is the number of functions")
        .differs("The payload has the format of Redis 7.0, which later servers read too.")
        .summary("Returns all libraries as a payload for FUNCTION RESTORE, here or in Redis."),
    row("flush", -2, "7.0.0", WRITE, Handler::Async(flush))
        .usage("[ASYNC | SYNC]")
        .tips(ON_ALL)
        .complexity("O(N) where N is the number of functions deleted")
        .summary("Deletes all libraries.")
        .differs("Not allowed inside `MULTI`."),
    row("help", 2, "7.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help."),
    row("kill", 2, "7.0.0", Flags::NOSCRIPT.or(Flags::ALLOW_BUSY), Handler::Immediate(kill))
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .summary("Stops the longest-running function, if it has not written anything."),
    row("list", -2, "7.0.0", Flags::NOSCRIPT, Handler::Immediate(list))
        .usage("[LIBRARYNAME <library-name-pattern>] [WITHCODE]")
        .tips(&["nondeterministic_output_order"])
        .complexity("O(N) where N is the number of functions")
        .summary("Returns the libraries and their functions."),
    row("load", -3, "7.0.0", WRITE.or(Flags::DENYOOM), Handler::Async(load))
        .usage("[REPLACE] <function-code>")
        .tips(ON_ALL)
        .complexity("O(1), not counting compilation")
        .summary("Stores a function library and returns its name.")
        .differs("Not allowed inside `MULTI`."),
    row("restore", -3, "7.0.0", WRITE.or(Flags::DENYOOM), Handler::Async(restore))
        .usage("<serialized-value> [FLUSH | APPEND | REPLACE]")
        .tips(ON_ALL)
        .complexity("O(N) where N is the number of functions in the value")
        .summary("Restores the libraries in a FUNCTION DUMP payload from this server or from Redis.")
        .differs("Not allowed inside `MULTI`."),
    row("stats", 2, "7.0.0", Flags::NOSCRIPT.or(Flags::ALLOW_BUSY), Handler::Immediate(stats))
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .summary("Returns the running function, and the number of libraries and functions."),
];

fn command_error(reason: impl Into<String>) -> CommandError {
    CommandError::text(format!("ERR {}", reason.into()))
}

// -- Storage

/// Loads the libraries that an earlier run of the server stored.
pub fn load_stored_libraries(client: &Client, functions: &Functions) -> Result<(), Error> {
    future::block_on(async {
        let snapshot = client.snapshot_async().await?;
        let mut records = client.scan_once(&snapshot, ScanRange::prefix(METADATA, LIBRARY)).await?;
        let mut found = Vec::new();
        while let Some((key, value)) = records.next_ref()? {
            match Library::decode(value.bytes) {
                Some(library) => found.push(library),
                None => tracing::error!(key = %key.escape_ascii(), "cannot decode a stored function library"),
            }
        }
        match functions.merged_with(found, LoadPolicy::Flush) {
            Ok(all) => functions.try_begin_update().iter().for_each(|change| change.set(all.clone())),
            Err(why) => tracing::error!(why, "the stored function libraries conflict with each other"),
        }
        Ok(())
    })
}

/// Waits for exclusive access to change the libraries.
async fn begin_change<'f>(session: &Session, functions: &'f Functions) -> UpdateGuard<'f> {
    loop {
        match functions.try_begin_update() {
            Some(change) => return change,
            None => session.yield_now().await,
        }
    }
}

/// Replaces the current libraries with those that `build` returns, first in the database and then
/// in memory.
async fn replace_libraries(
    session: &mut Session,
    request: Request<'_>,
    build: impl Fn(&Functions) -> Result<LibraryMap, String>,
) -> CommandResult {
    catalog::await_functions(session).await;
    let plan = |session: &Session| {
        let (before, after) = catalog::read_functions(session, |functions| (functions.libraries(), build(functions)))?;
        let after = after.map_err(command_error)?;
        let deleted = before.keys().filter(|name| !after.contains_key(*name)).map(|name| (key(LIBRARY, name), None));
        let written = after.iter().filter(|(name, library)| before.get(*name) != Some(library));
        let written = written.map(|(name, library)| (key(LIBRARY, name), Some(library.encode().into())));
        Ok((deleted.chain(written).collect::<Edits>(), after))
    };
    let _permit = match catalog::scope(session) {
        Scope::Process(permit) => permit,
        Scope::Cluster(catalog) => return catalog::commit(session, request, &catalog, plan).await.map(drop),
    };
    let change = begin_change(session, &session.scripts().functions).await;
    let ((edits, after), mut batch) = (plan(session)?, WriteBatch::new());
    for (key, value) in edits {
        match value {
            Some(value) => batch.put(METADATA, &key, &value),
            None => batch.delete(METADATA, &key),
        };
    }
    if !batch.is_empty() {
        session.client().write_batch(batch, session.ctx().write_options(Expiry::NEVER)).await?;
    }
    change.set(after);
    Ok(())
}

// -- Loading

/// Maximum time that a library may take to register its functions, in milliseconds.
const LOAD_MS_MAX: u64 = 500;

async fn run_library(session: &Session, source: &[u8]) -> Result<Library, CommandError> {
    parse_library_name(source).map_err(command_error)?;
    let input = ScriptInput {
        sha: Sha::of(source),
        source: shebang::body(source).into(),
        keys: Vec::new(),
        args: Vec::new(),
        protocol: Protocol::Resp2,
        kind: SourceKind::Library,
    };
    let registration_error =
        |reason: &[u8]| CommandError::bytes([b"ERR Error registering functions: ", reason].concat());
    let to_error = |failure| match failure {
        ScriptError::Error(text) if text.starts_with(b"ERR Error compiling") => CommandError::bytes(text),
        ScriptError::Error(text) => registration_error(&text),
        ScriptError::Aborted => registration_error(b"ERR FUNCTION LOAD timeout"),
        ScriptError::OutOfMemory => registration_error(b"ERR not enough memory"),
    };
    let mut script = Script::new(input, &setup(session)).map_err(to_error)?;
    let (deadline_ms, mut response) = (session.monotonic_ms() + LOAD_MS_MAX, HostResponse::Continue);
    let registration = loop {
        response = match script.resume(response) {
            ScriptStatus::Finished(result) => break result.map_err(to_error)?,
            ScriptStatus::Yielded(HostRequest::Yield) if session.monotonic_ms() > deadline_ms => HostResponse::Abort,
            ScriptStatus::Yielded(HostRequest::Yield) => {
                session.yield_now().await;
                HostResponse::Continue
            }
            // A library cannot call commands while it is loading.
            ScriptStatus::Yielded(HostRequest::Call { .. } | HostRequest::AclCheck { .. }) => {
                HostResponse::Reply(Value::Error(b"ERR commands cannot be called while a library is loading".to_vec()))
            }
        };
    };
    let library = Library::new(source, &registration)
        .ok_or_else(|| command_error("cannot read the functions that the library registered"))?;
    if library.functions.is_empty() {
        return Err(command_error("No functions registered"));
    }
    Ok(library)
}

fn load<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let source = request.arg(request.len() - 1);
        let mut policy = LoadPolicy::Append;
        for option in request.iter().take(request.len() - 1).skip(2) {
            if !option.eq_ignore_ascii_case(b"replace") {
                return Err(CommandError::bytes([b"ERR Unknown option given: ", option].concat()));
            }
            policy = LoadPolicy::Replace;
        }
        let name = parse_library_name(source).map_err(command_error)?;
        // Redis quotes the name here, but not in FUNCTION RESTORE.
        let already_exists = || command_error(format!("Library '{}' already exists", String::from_utf8_lossy(&name)));
        if policy == LoadPolicy::Append && session.scripts().functions.libraries().contains_key(&name) {
            return Err(already_exists());
        }
        let library = run_library(session, source).await?;
        replace_libraries(session, request, |functions| functions.merged_with(vec![library.clone()], policy)).await?;
        session.reply().bulk(&name);
        Ok(())
    })
}

fn restore<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let policy = match request.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
            _ if request.len() > 4 => return Err(CommandError::subcommand(request)),
            None | Some(b"append") => LoadPolicy::Append,
            Some(b"replace") => LoadPolicy::Replace,
            Some(b"flush") => LoadPolicy::Flush,
            Some(_) => {
                return Err(command_error(
                    "Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
                ));
            }
        };
        let max = session.settings().value_len_max() as usize;
        let sources = rdb::restore_functions(request.arg(2), max).map_err(|refusal| match refusal {
            RestoreFunctionsError::Checksum => command_error("DUMP payload version or checksum are wrong"),
            RestoreFunctionsError::OtherType => command_error("given type is not a function"),
            RestoreFunctionsError::Damaged => command_error("failed loading functions payload"),
        })?;
        let mut libraries = Vec::with_capacity(sources.len());
        for source in sources {
            libraries.push(run_library(session, &source).await?);
        }
        replace_libraries(session, request, |functions| functions.merged_with(libraries.clone(), policy)).await?;
        session.reply().ok();
        Ok(())
    })
}

fn delete<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        replace_libraries(session, request, |functions| {
            let mut all = (*functions.libraries()).clone();
            all.remove(request.arg(2)).map(|_| all).ok_or_else(|| "Library not found".to_owned())
        })
        .await?;
        session.reply().ok();
        Ok(())
    })
}

fn flush<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let mode = request.get(2).unwrap_or(b"SYNC");
        if request.len() > 3 {
            return Err(CommandError::subcommand(request));
        }
        if !(mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async")) {
            return Err(command_error("FUNCTION FLUSH only supports SYNC|ASYNC option"));
        }
        replace_libraries(session, request, |functions| functions.merged_with(Vec::new(), LoadPolicy::Flush)).await?;
        session.reply().ok();
        Ok(())
    })
}

// -- Inspection

fn dump(session: &mut Session, _: Request<'_>) -> CommandResult {
    let all = catalog::read_functions(session, Functions::libraries)?;
    let dump = rdb::dump_functions(all.values().map(|library| library.source.as_slice()));
    session.reply().bulk(&dump);
    Ok(())
}

fn list(session: &mut Session, request: Request<'_>) -> CommandResult {
    let (mut with_code, mut pattern, mut words) = (false, None, request.skip(2).iter());
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"withcode") && !with_code {
            with_code = true;
        } else if word.eq_ignore_ascii_case(b"libraryname") && pattern.is_none() {
            pattern = Some(words.next().ok_or_else(|| command_error("library name argument was not given"))?);
        } else {
            return Err(CommandError::bytes([b"ERR Unknown argument ", word].concat()));
        }
    }
    let all = catalog::read_functions(session, Functions::libraries)?;
    let is_match = |name: &[u8]| pattern.is_none_or(|pattern| glob::matches_ignoring_case(pattern, name));
    let libraries: Vec<&Library> =
        all.values().map(|library| &**library).filter(|library| is_match(&library.name)).collect();
    let mut reply = session.reply();
    reply.array(libraries.len());
    for library in libraries {
        reply.map(if with_code { 4 } else { 3 });
        reply.bulk(b"library_name");
        reply.bulk(&library.name);
        reply.bulk(b"engine");
        reply.bulk(b"LUA");
        reply.bulk(b"functions");
        reply.array(library.functions.len());
        library.functions.iter().for_each(|function| describe(function, &mut reply));
        if with_code {
            reply.bulk(b"library_code");
            reply.bulk(&library.source);
        }
    }
    Ok(())
}

fn describe(function: &Function, reply: &mut Reply<'_>) {
    reply.map(3);
    reply.bulk(b"name");
    reply.bulk(&function.name);
    reply.bulk(b"description");
    match &function.description {
        Some(description) => reply.bulk(description),
        None => reply.null(),
    }
    reply.bulk(b"flags");
    reply.set(function.flags.len());
    function.flags.iter().for_each(|flag| reply.simple(&String::from_utf8_lossy(flag)));
}

// -- Running

fn fcall<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(run(session, request, false))
}

fn fcall_ro<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(run(session, request, true))
}

async fn run(session: &mut Session, request: Request<'_>, read_only: bool) -> CommandResult {
    let prepared = prepare(session, request, read_only)?;
    execute(session, request, &prepared).await
}

/// Looks up the function that a request names and checks the request's arguments.
pub(super) fn prepare(
    session: &Session,
    request: Request<'_>,
    read_only: bool,
) -> Result<PreparedScript, CommandError> {
    let (library, function) = catalog::read_functions(session, |functions| functions.find(request.arg(1)))?
        .ok_or_else(|| command_error("Function not found"))?;
    let key_count = parse_key_count(request)?;
    if read_only && !function.is_read_only() {
        return Err(command_error("Can not execute a script with write flag using *_ro command."));
    }
    Ok(PreparedScript {
        sha: library.sha.clone(),
        source: Arc::clone(&library.body),
        key_count,
        read_only: function.is_read_only(),
        when_full: if function.flags.iter().any(|flag| flag == b"allow-oom") {
            WhenFull::Allow
        } else {
            WhenFull::RefuseScript
        },
        kind: SourceKind::Function(function.name),
    })
}

fn parse_key_count(request: Request<'_>) -> Result<usize, CommandError> {
    let count = integer(request.arg(2)).map_err(|_| command_error("Bad number of keys provided"))?;
    match usize::try_from(count) {
        Err(_) => Err(command_error("Number of keys can't be negative")),
        Ok(count) if count > request.len() - 3 => {
            Err(command_error("Number of keys can't be greater than number of args"))
        }
        Ok(count) => Ok(count),
    }
}

fn kill(session: &mut Session, _: Request<'_>) -> CommandResult {
    super::admin::scripts::kill_longest_running(session, true)
}

fn stats(session: &mut Session, _: Request<'_>) -> CommandResult {
    let (all, called, now_ms) =
        (session.scripts().functions.libraries(), session.scripts().busy.running_function(), session.monotonic_ms());
    let mut reply = session.reply();
    reply.map(2);
    reply.bulk(b"running_script");
    match called {
        None => reply.null(),
        Some(called) => {
            reply.map(3);
            reply.bulk(b"name");
            reply.bulk(&called.name);
            reply.bulk(b"command");
            reply.array(called.command.len());
            called.command.iter().for_each(|word| reply.bulk(word));
            reply.bulk(b"duration_ms");
            reply.integer(now_ms.saturating_sub(called.started_ms) as i64);
        }
    }
    reply.bulk(b"engines");
    reply.map(1);
    reply.bulk(b"LUA");
    reply.map(2);
    reply.bulk(b"libraries_count");
    reply.integer(all.len() as i64);
    reply.bulk(b"functions_count");
    reply.integer(all.values().map(|library| library.functions.len() as i64).sum());
    Ok(())
}
