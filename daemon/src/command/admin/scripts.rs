//! SCRIPT and its subcommands: the script cache and running scripts.

use corering_cluster::catalog::{Edits, SCRIPT, SCRIPT_FLUSH, key};
use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_lua as script;
use corering_lua::{KillResult, Sha};
use corering_resp::Request;

use crate::command::catalog::{self, Scope};
use crate::command::script::{compile, parse_shebang, row};
use crate::command::script_scheduler::busy_error;
use crate::command::spec::{Command, CommandGroup, Flags, Handler};
use crate::connection::registry::ClientFlags;
use crate::connection::session::Session;

pub const COMMANDS: &[Command] = &[Command::new("script", -2, CommandGroup::Scripting, "2.6.0", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Groups the subcommands for Lua scripts.")
    .subcommands(SUBCOMMANDS)];

const SUBCOMMANDS: &[Command] = &[
    row("debug", 3, "3.2.0", Flags::NOSCRIPT, Handler::Immediate(debug))
        .usage("(YES|SYNC|NO)")
        .differs(
            "There is no debugger. `NO` is accepted. `YES` and `SYNC` are rejected, and so is the connection's next script.",
        )
        .summary("Reports that script debugging is not supported."),
    row("load", 3, "2.6.0", Flags::NOSCRIPT.or(Flags::STALE), Handler::Async(load))
        .usage("<script>")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .complexity("O(N) where N is the size of the script in bytes")
        .summary("Caches a script for EVALSHA and returns its SHA-1."),
    row("exists", -3, "2.6.0", Flags::NOSCRIPT, Handler::Immediate(exists))
        .usage("<sha1> [<sha1> ...]")
        .tips(&["request_policy:all_shards", "response_policy:agg_logical_and"])
        .complexity("O(N) where N is the number of hashes given")
        .summary("Returns, for each SHA-1, whether the script is cached."),
    row("flush", -2, "2.6.0", Flags::NOSCRIPT, Handler::Async(flush))
        .usage("[ASYNC|SYNC]")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .complexity("O(N) where N is the number of cached scripts")
        .summary("Clears the script cache."),
    row("kill", 2, "2.6.0", Flags::NOSCRIPT.or(Flags::ALLOW_BUSY), Handler::Immediate(kill))
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .summary("Stops the longest-running script, if it has not written anything.")
        .differs("Several scripts can run at once. The longest-running of those that have not written is stopped."),
    row("show", 3, "8.0.0", Flags::NOSCRIPT, Handler::Immediate(show))
        .usage("<sha1>")
        .differs("This command comes from Valkey.")
        .summary("Returns the source of a cached script."),
    row("help", 2, "5.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help."),
];

/// There is no debugger, so only `NO` succeeds.
fn debug(session: &mut Session, request: Request<'_>) -> CommandResult {
    match request.arg(2).to_ascii_lowercase().as_slice() {
        b"no" => {
            session.info().set(ClientFlags::WANTS_DEBUGGER, false);
            session.reply().ok();
            Ok(())
        }
        b"yes" | b"sync" => {
            session.info().set(ClientFlags::WANTS_DEBUGGER, true);
            Err(CommandError::fixed(
                "ERR script debugging is not supported; use redis.log(), or run the script on a redis-server with redis-cli --ldb",
            ))
        }
        _ => Err(CommandError::fixed("ERR Use SCRIPT DEBUG YES/SYNC/NO")),
    }
}

fn load<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let source = request.arg(2);
        let sha = Sha::of(source);
        compile(session, &sha, parse_shebang(source)?.0)?;
        match catalog::scope(session) {
            Scope::Process(_permit) => {
                if !session.scripts().load(&sha, source) {
                    return Err(CommandError::fixed("ERR the script cache is full; free it with SCRIPT FLUSH"));
                }
            }
            // Many clients load their scripts on each connection.
            Scope::Cluster(catalog) if catalog.current().entries.contains_key(&key(SCRIPT, &sha.bytes())) => {}
            Scope::Cluster(catalog) => {
                let edits = Edits::from([(key(SCRIPT, &sha.bytes()), Some(source.into()))]);
                catalog::commit(session, request, &catalog, |_| Ok((edits.clone(), ()))).await?;
            }
        }
        session.reply().bulk(sha.hex().as_bytes());
        Ok(())
    })
}

fn exists(session: &mut Session, request: Request<'_>) -> CommandResult {
    let is_cached = |hex: &[u8]| Sha::parse(hex).is_some_and(|sha| session.scripts().get(&sha).is_some());
    let found: Vec<bool> = request.iter().skip(2).map(is_cached).collect();
    let mut reply = session.reply();
    reply.array(found.len());
    found.into_iter().for_each(|found| reply.integer(i64::from(found)));
    Ok(())
}

fn show(session: &mut Session, request: Request<'_>) -> CommandResult {
    let source = Sha::parse(request.arg(2)).and_then(|sha| session.scripts().get(&sha));
    let source = source.ok_or(CommandError::fixed("NOSCRIPT No matching script."))?;
    session.reply().bulk(&source);
    Ok(())
}

fn flush<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let mode = request.get(2).unwrap_or(b"SYNC");
        let is_valid = mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async");
        if request.len() > 3 || !is_valid {
            return Err(CommandError::fixed("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
        }
        match catalog::scope(session) {
            Scope::Process(_permit) => session.scripts().flush(),
            Scope::Cluster(catalog) => {
                let edits = Edits::from([(SCRIPT_FLUSH.into(), Some([].into()))]);
                catalog::commit(session, request, &catalog, |_| Ok((edits.clone(), ()))).await?;
            }
        }
        script::clear_vm_pool();
        session.reply().ok();
        Ok(())
    })
}

fn kill(session: &mut Session, _: Request<'_>) -> CommandResult {
    kill_longest_running(session, false)
}

/// Kills the longest-running script or function that has not written.
pub fn kill_longest_running(session: &mut Session, is_function: bool) -> CommandResult {
    match session.scripts().busy.kill(is_function) {
        KillResult::Killed => {
            session.reply().ok();
            Ok(())
        }
        KillResult::OtherKind => Err(busy_error(!is_function)),
        KillResult::NotBusy => Err(CommandError::fixed("NOTBUSY No scripts in execution right now.")),
        KillResult::Unkillable if session.cluster().is_some() => Err(CommandError::fixed(
            "UNKILLABLE Sorry the script already executed write commands against the dataset. You can either wait the \
             script termination or stop the node that `corering cluster` names.",
        )),
        KillResult::Unkillable => Err(CommandError::fixed(
            "UNKILLABLE Sorry the script already executed write commands against the dataset. You can either wait the \
             script termination or kill the server in a hard way using the SHUTDOWN NOSAVE command.",
        )),
    }
}
