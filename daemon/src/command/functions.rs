//! FUNCTION and FCALL: Lua function libraries that are stored in the database, and calls to their
//! functions.
//!
//! Guards: a library is durable before it is acknowledged, and RESTORE is atomic.
//! Crash leaves: the libraries as they were before a change, or after it.

use std::sync::Arc;

use corering_acl::glob;
use corering_engine::runtime::LocalFuture;
use corering_engine::{Client, Error, Expiry, Keyspace, ScanRange, WriteBatch};
use corering_exec::errors::{CommandError, Outcome};
use corering_lua::functions::{All, Change, Function, Functions, Library, Policy, name_of};
use corering_lua::{Answer, Ask, Failure, Given, Next, Of, Script, Sha, shebang};
use corering_rdb as rdb;
use corering_rdb::Refusal;
use corering_resp::{Protocol, Reply, Request, Value};
use corering_types::args::integer;
use futures_lite::future;

use super::script::{EVAL, EVAL_RO, KEYS, KEYS_RO, Ready, execute, row, setup};
use crate::command::spec::{Command, Flags, Group, Handler};
use crate::connection::session::Session;

const WRITE: Flags = Flags::WRITE.or(Flags::NOSCRIPT);
const ON_ALL: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];

pub const COMMANDS: &[Command] = &[
    row("fcall", -3, "7.0.0", EVAL, Handler::Later(fcall))
        .keys(KEYS)
        .usage("<function> <numkeys> [<key> ...] [<arg> ...]")
        .complexity("Depends on the function.")
        .summary("Runs a library function atomically.")
        .differs("A library's variables do not keep their values between calls."),
    row("fcall_ro", -3, "7.0.0", EVAL_RO, Handler::Later(fcall_ro))
        .keys(KEYS_RO)
        .usage("<function> <numkeys> [<key> ...] [<arg> ...]")
        .complexity("Depends on the function.")
        .summary("Runs a read-only function."),
    Command::new("function", -2, Group::Scripting, "7.0.0", Handler::Container)
        .complexity("Depends on subcommand.")
        .summary("Groups the subcommands for function libraries.")
        .subcommands(SUBCOMMANDS),
];

const SUBCOMMANDS: &[Command] = &[
    row("delete", 3, "7.0.0", WRITE, Handler::Later(delete))
        .usage("<library-name>")
        .tips(ON_ALL)
        .summary("Deletes a library and its functions.")
        .differs("Not allowed inside `MULTI`."),
    row("dump", 2, "7.0.0", Flags::NOSCRIPT, Handler::Now(dump))
        .complexity("O(N) where N is the number of functions")
        .differs("The payload has the format of Redis 7.0, which later servers read too.")
        .summary("Returns all libraries as a payload for FUNCTION RESTORE, here or in Redis."),
    row("flush", -2, "7.0.0", WRITE, Handler::Later(flush))
        .usage("[ASYNC | SYNC]")
        .tips(ON_ALL)
        .complexity("O(N) where N is the number of functions deleted")
        .summary("Deletes all libraries.")
        .differs("Not allowed inside `MULTI`."),
    row("help", 2, "7.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help."),
    row("kill", 2, "7.0.0", Flags::NOSCRIPT.or(Flags::ALLOW_BUSY), Handler::Now(kill))
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .summary("Stops the longest-running function, if it has not written anything."),
    row("list", -2, "7.0.0", Flags::NOSCRIPT, Handler::Now(list))
        .usage("[LIBRARYNAME <library-name-pattern>] [WITHCODE]")
        .tips(&["nondeterministic_output_order"])
        .complexity("O(N) where N is the number of functions")
        .summary("Returns the libraries and their functions."),
    row("load", -3, "7.0.0", WRITE.or(Flags::DENYOOM), Handler::Later(load))
        .usage("[REPLACE] <function-code>")
        .tips(ON_ALL)
        .complexity("O(1), not counting compilation")
        .summary("Stores a function library and returns its name.")
        .differs("Not allowed inside `MULTI`."),
    row("restore", -3, "7.0.0", WRITE.or(Flags::DENYOOM), Handler::Later(restore))
        .usage("<serialized-value> [FLUSH | APPEND | REPLACE]")
        .tips(ON_ALL)
        .complexity("O(N) where N is the number of functions in the value")
        .summary("Restores the libraries in a FUNCTION DUMP payload from this server or from Redis.")
        .differs("Not allowed inside `MULTI`."),
    row("stats", 2, "7.0.0", Flags::NOSCRIPT.or(Flags::ALLOW_BUSY), Handler::Now(stats))
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .summary("Returns the running function, and the number of libraries and functions."),
];

fn refused(why: impl Into<String>) -> CommandError {
    CommandError::text(format!("ERR {}", why.into()))
}

// -- Storage

/// The keyspace for server metadata. Clients cannot access it.
const NOTES: Keyspace = Keyspace(0xfe00);
/// A library's key is this prefix and its name. Its value is: length of the registration: 4 |
/// registration of its functions | source.
const PREFIX: &[u8] = b"library/";

fn note(library: &Library) -> Vec<u8> {
    let mut told = Vec::new();
    library.tell(&mut Reply::new(&mut told, Protocol::Resp2));
    [&(told.len() as u32).to_le_bytes()[..], &told, &library.source].concat()
}

fn read_note(note: &[u8]) -> Option<Library> {
    let (len, rest) = note.split_first_chunk()?;
    let (told, source) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    Library::new(source, told)
}

/// Loads the libraries that an earlier run of the server stored.
pub fn find_kept(client: &Client, functions: &Functions) -> Result<(), Error> {
    future::block_on(async {
        let snapshot = client.snapshot_async().await?;
        let mut notes = client.scan_once(&snapshot, ScanRange::prefix(NOTES, PREFIX)).await?;
        let mut found = Vec::new();
        while let Some((key, value)) = notes.next_ref()? {
            match read_note(value.bytes) {
                Some(library) => found.push(library),
                None => tracing::error!(key = %key.escape_ascii(), "cannot decode a stored function library"),
            }
        }
        match functions.with(found, Policy::Flush) {
            Ok(all) => functions.begin_change().iter().for_each(|change| change.set(all.clone())),
            Err(why) => tracing::error!(why, "the stored function libraries conflict with each other"),
        }
        Ok(())
    })
}

/// Waits for exclusive access to change the libraries.
async fn begin_change<'f>(session: &Session, functions: &'f Functions) -> Change<'f> {
    loop {
        match functions.begin_change() {
            Some(change) => return change,
            None => session.yield_now().await,
        }
    }
}

/// Replaces the current libraries with those that `build` returns, first in the database and then
/// in memory.
async fn change(session: &Session, wanted: impl FnOnce(&Functions) -> Result<All, String>) -> Outcome {
    let functions = &session.scripts().functions;
    let change = begin_change(session, functions).await;
    let (before, after) = (functions.all(), wanted(functions).map_err(refused)?);
    let mut batch = WriteBatch::new();
    let key = |name: &[u8]| [PREFIX, name].concat();
    for name in before.keys().filter(|name| !after.contains_key(*name)) {
        batch.delete(NOTES, &key(name));
    }
    for (name, library) in after.iter().filter(|(name, library)| before.get(*name) != Some(library)) {
        batch.put(NOTES, &key(name), &note(library));
    }
    if !batch.is_empty() {
        session.client().write_batch(batch, session.asker().write_options(Expiry::NEVER)).await?;
    }
    change.set(after);
    Ok(())
}

// -- Loading

/// Maximum time that a library may take to register its functions, in milliseconds.
const LOAD_MS_MAX: u64 = 500;

async fn run_library(session: &Session, source: &[u8]) -> Result<Library, CommandError> {
    name_of(source).map_err(refused)?;
    let given = Given {
        sha: Sha::of(source),
        source: shebang::body(source).into(),
        keys: Vec::new(),
        args: Vec::new(),
        protocol: Protocol::Resp2,
        of: Of::Library,
    };
    let registering = |why: &[u8]| CommandError::bytes([b"ERR Error registering functions: ", why].concat());
    let failed = |failure| match failure {
        Failure::Error(text) if text.starts_with(b"ERR Error compiling") => CommandError::bytes(text),
        Failure::Error(text) => registering(&text),
        Failure::Stopped => registering(b"ERR FUNCTION LOAD timeout"),
        Failure::NoMemory => registering(b"ERR not enough memory"),
    };
    let mut script = Script::new(given, &setup(session)).map_err(failed)?;
    let (until_ms, mut answer) = (session.monotonic_ms() + LOAD_MS_MAX, Answer::GoOn);
    let told = loop {
        answer = match script.go_on(answer) {
            Next::Ended(ended) => break ended.map_err(failed)?,
            Next::Asks(Ask::Pause) if session.monotonic_ms() > until_ms => Answer::End,
            Next::Asks(Ask::Pause) => {
                session.yield_now().await;
                Answer::GoOn
            }
            // A library cannot call commands while it is loading.
            Next::Asks(Ask::Call { .. } | Ask::Check { .. }) => Answer::Reply(Value::Error(b"ERR commands cannot be called while a library is loading".to_vec())),
        };
    };
    let library = Library::new(source, &told).ok_or_else(|| refused("cannot read the functions that the library registered"))?;
    if library.functions.is_empty() {
        return Err(refused("No functions registered"));
    }
    Ok(library)
}

fn load<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let source = request.arg(request.len() - 1);
        let mut policy = Policy::Append;
        for option in request.iter().take(request.len() - 1).skip(2) {
            if !option.eq_ignore_ascii_case(b"replace") {
                return Err(CommandError::bytes([b"ERR Unknown option given: ", option].concat()));
            }
            policy = Policy::Replace;
        }
        let name = name_of(source).map_err(refused)?;
        // Redis quotes the name here, but not in FUNCTION RESTORE.
        let there = || refused(format!("Library '{}' already exists", String::from_utf8_lossy(&name)));
        if policy == Policy::Append && session.scripts().functions.all().contains_key(&name) {
            return Err(there());
        }
        let library = run_library(session, source).await?;
        change(session, |functions| functions.with(vec![library], policy)).await?;
        session.reply().bulk(&name);
        Ok(())
    })
}

fn restore<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let policy = match request.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
            _ if request.len() > 4 => return Err(CommandError::subcommand(request)),
            None | Some(b"append") => Policy::Append,
            Some(b"replace") => Policy::Replace,
            Some(b"flush") => Policy::Flush,
            Some(_) => {
                return Err(refused("Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE."));
            }
        };
        let max = session.settings().value_len_max() as usize;
        let sources = rdb::restore_functions(request.arg(2), max).map_err(|refusal| match refusal {
            Refusal::Foreign => refused("DUMP payload version or checksum are wrong"),
            Refusal::OtherType => refused("given type is not a function"),
            Refusal::Damaged => refused("failed loading functions payload"),
        })?;
        let mut libraries = Vec::with_capacity(sources.len());
        for source in sources {
            libraries.push(run_library(session, &source).await?);
        }
        change(session, |functions| functions.with(libraries, policy)).await?;
        session.reply().ok();
        Ok(())
    })
}

fn delete<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        change(session, |functions| {
            let mut all = (*functions.all()).clone();
            all.remove(request.arg(2)).map(|_| all).ok_or_else(|| "Library not found".to_owned())
        })
        .await?;
        session.reply().ok();
        Ok(())
    })
}

fn flush<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let how = request.get(2).unwrap_or(b"SYNC");
        if request.len() > 3 {
            return Err(CommandError::subcommand(request));
        }
        if !(how.eq_ignore_ascii_case(b"sync") || how.eq_ignore_ascii_case(b"async")) {
            return Err(refused("FUNCTION FLUSH only supports SYNC|ASYNC option"));
        }
        change(session, |functions| functions.with(Vec::new(), Policy::Flush)).await?;
        session.reply().ok();
        Ok(())
    })
}

// -- Inspection

fn dump(session: &mut Session, _: Request<'_>) -> Outcome {
    let all = session.scripts().functions.all();
    let dump = rdb::dump_functions(all.values().map(|library| library.source.as_slice()));
    session.reply().bulk(&dump);
    Ok(())
}

fn list(session: &mut Session, request: Request<'_>) -> Outcome {
    let (mut with_code, mut pattern, mut words) = (false, None, request.skip(2).iter());
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"withcode") && !with_code {
            with_code = true;
        } else if word.eq_ignore_ascii_case(b"libraryname") && pattern.is_none() {
            pattern = Some(words.next().ok_or_else(|| refused("library name argument was not given"))?);
        } else {
            return Err(CommandError::bytes([b"ERR Unknown argument ", word].concat()));
        }
    }
    let all = session.scripts().functions.all();
    let wanted = |name: &[u8]| pattern.is_none_or(|pattern| glob::matches_ignoring_case(pattern, name));
    let libraries: Vec<&Library> = all.values().map(|library| &**library).filter(|one| wanted(&one.name)).collect();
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

fn fcall<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(run(session, request, false))
}

fn fcall_ro<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(run(session, request, true))
}

async fn run(session: &mut Session, request: Request<'_>, reads_only: bool) -> Outcome {
    let ready = ready(session, request, reads_only)?;
    execute(session, request, &ready).await
}

/// Looks up the function that a request names and checks the request's arguments.
pub(super) fn ready(session: &Session, request: Request<'_>, reads_only: bool) -> Result<Ready, CommandError> {
    let (library, function) =
        session.scripts().functions.find(request.arg(1)).ok_or_else(|| refused("Function not found"))?;
    let key_count = key_count(request)?;
    if reads_only && !function.reads_only() {
        return Err(refused("Can not execute a script with write flag using *_ro command."));
    }
    Ok(Ready {
        sha: library.sha.clone(),
        source: Arc::clone(&library.body),
        key_count,
        reads_only: function.reads_only(),
        of: Of::Function(function.name),
    })
}

fn key_count(request: Request<'_>) -> Result<usize, CommandError> {
    let count = integer(request.arg(2)).map_err(|_| refused("Bad number of keys provided"))?;
    match usize::try_from(count) {
        Err(_) => Err(refused("Number of keys can't be negative")),
        Ok(count) if count > request.len() - 3 => Err(refused("Number of keys can't be greater than number of args")),
        Ok(count) => Ok(count),
    }
}

fn kill(session: &mut Session, _: Request<'_>) -> Outcome {
    super::admin::scripts::end_longest(session, true)
}

fn stats(session: &mut Session, _: Request<'_>) -> Outcome {
    let (all, called, now_ms) =
        (session.scripts().functions.all(), session.scripts().busy.function(), session.monotonic_ms());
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
            reply.array(called.words.len());
            called.words.iter().for_each(|word| reply.bulk(word));
            reply.bulk(b"duration_ms");
            reply.integer(now_ms.saturating_sub(called.began_ms) as i64);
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
