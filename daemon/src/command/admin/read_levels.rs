//! The commands that choose a read level (docs/read-levels.md). A leader or a standalone server
//! satisfies every level, so a level takes effect only in `server/node/replica_reads.rs`.

use std::time::Duration;

use corering_engine::CommitTs;
use corering_engine::replication::ReadLevel;
use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Request, parse_i64};

use crate::command::admit::{Origin, admit};
use crate::command::dispatch::{Resolved, resolve};
use crate::command::run::{self, Started};
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::command::table::{CommandEntry, LastCommand};
use crate::connection::session::Session;

const ALONE: Flags = Flags::READONLY.or(Flags::NOSCRIPT).or(Flags::NO_MULTI);

const fn mode_row(name: &'static str, handler: Handler) -> Command {
    Command::new(name, 1, CommandGroup::Connection, "3.0.0", handler)
        .flags(Flags::LOADING.or(Flags::STALE).or(Flags::FAST))
        .categories(Categories::CONNECTION)
}

pub const COMMANDS: &[Command] = &[
    Command::new("read", -3, CommandGroup::Generic, "0.2.0", Handler::Async(read))
        .flags(ALONE.or(Flags::SKIP_MONITOR).or(Flags::SKIP_SLOWLOG))
        .usage("(STRONG | STALE <ms> | OWN | SINCE <version> | ANY) <command> [<arg> ...]")
        .complexity("Depends on the command.")
        .summary("Runs one command that reads keys at the given read level."),
    Command::new("read.version", 1, CommandGroup::Generic, "0.2.0", Handler::Async(version))
        .flags(ALONE.or(Flags::FAST))
        .summary("Returns a version that covers all acknowledged writes, for the read level `SINCE`."),
    mode_row("readonly", Handler::Immediate(|session, _| set_cluster_level(session, ReadLevel::Any)))
        .differs("The connection can still write.")
        .summary("On a cluster node, the same as `CLIENT READS ANY`."),
    mode_row("readwrite", Handler::Immediate(|session, _| set_cluster_level(session, ReadLevel::Strong)))
        .summary("On a cluster node, the same as `CLIENT READS STRONG`."),
];

const BAD_LEVEL: CommandError =
    CommandError::fixed("ERR the read level must be STRONG, STALE <ms>, OWN, SINCE <version> or ANY");
const NOT_A_READ: CommandError = CommandError::fixed("ERR READ must precede a command that only reads keys");

/// Returns the level at the start of `args`, and the arguments after it.
fn parse_level(args: Request<'_>) -> Result<(ReadLevel, Request<'_>), CommandError> {
    let number = || args.get(1).and_then(parse_i64).and_then(|number| u64::try_from(number).ok()).ok_or(BAD_LEVEL);
    Ok(match &args.arg(0).to_ascii_lowercase()[..] {
        b"strong" => (ReadLevel::Strong, args.skip(1)),
        b"stale" => (ReadLevel::Stale(Duration::from_millis(number()?)), args.skip(2)),
        b"own" => (ReadLevel::Own, args.skip(1)),
        b"since" => (ReadLevel::Since(CommitTs(number()?)), args.skip(2)),
        b"any" => (ReadLevel::Any, args.skip(1)),
        _ => return Err(BAD_LEVEL),
    })
}

/// Splits a `READ` request into its level and the command that it wraps.
pub fn unwrap_read(request: Request<'_>) -> Result<(ReadLevel, &'static CommandEntry, Request<'_>), CommandError> {
    let (level, inner) = parse_level(request.skip(1))?;
    let reads_keys = |command: &Command| command.flags.has(Flags::READONLY) && command.handler.key_handler().is_some();
    match (!inner.is_empty()).then(|| resolve(&LastCommand::default(), inner)).transpose()? {
        Some(Resolved::Run(entry)) if reads_keys(entry.command) => Ok((level, entry, inner)),
        _ => Err(NOT_A_READ),
    }
}

fn read<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (_, entry, inner) = unwrap_read(request)?;
        admit(session, entry, inner, Origin::Request).inspect_err(|_| session.set_next_caching(false))?;
        match run::start(session, entry, inner) {
            Started::Finished(outcome) => outcome,
            Started::Pending(remaining) => run::finish(session, entry, inner, remaining).await,
        }
    })
}

/// Asynchronous, so that it follows the connection's earlier writes.
fn version<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        // A follower that has missed the growth of the cluster can have the root group's last version.
        let version = session.client().view()?.version().0 + u64::from(session.client().slots().is_some());
        session.reply().integer(version.cast_signed());
        Ok(())
    })
}

/// `CLIENT READS`.
pub fn client_reads(session: &mut Session, request: Request<'_>) -> CommandResult {
    if request.len() == 2 {
        let level = match session.read_level {
            ReadLevel::Strong => "STRONG".to_owned(),
            ReadLevel::Stale(bound) => format!("STALE {}", bound.as_millis()),
            ReadLevel::Own => "OWN".to_owned(),
            ReadLevel::Since(version) => format!("SINCE {}", version.0),
            ReadLevel::Any => "ANY".to_owned(),
        };
        session.reply().bulk(level.as_bytes());
        return Ok(());
    }
    let (level, rest) = parse_level(request.skip(2))?;
    if rest.is_empty() { set_level(session, level) } else { Err(BAD_LEVEL) }
}

fn set_cluster_level(session: &mut Session, level: ReadLevel) -> CommandResult {
    session.cluster().ok_or(CommandError::fixed("ERR This instance has cluster support disabled"))?;
    set_level(session, level)
}

fn set_level(session: &mut Session, level: ReadLevel) -> CommandResult {
    // A transaction may run in a session at the leader, where the level would be lost.
    if session.info().is_running("exec") || session.ctx().is_script {
        return Err(CommandError::fixed("ERR the read level cannot be changed inside a transaction or script"));
    }
    session.read_level = level;
    session.reply().ok();
    Ok(())
}
