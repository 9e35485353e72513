//! Server-wide commands: time, checkpoints and backups, shutdown.

use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;

use super::info;
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::saves::{SaveKind, SaveStart};
use crate::connection::session::Session;

const ADMIN: Flags = Flags::ADMIN.or(Flags::NOSCRIPT);

pub const COMMANDS: &[Command] = &[
    Command::new("info", -1, CommandGroup::Server, "1.0.0", Handler::Async(info::info))
        .flags(Flags::LOADING.or(Flags::STALE))
        .categories(Categories::DANGEROUS)
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .summary("Returns server status and statistics, in sections.")
        .differs("Redis fields that do not apply to this server are omitted."),
    Command::new("time", 1, CommandGroup::Server, "2.6.0", Handler::Immediate(time))
        .flags(Flags::LOADING.or(Flags::STALE).or(Flags::FAST))
        .tips(&["nondeterministic_output"])
        .summary("Returns the current time as Unix seconds and microseconds."),
    Command::new("save", 1, CommandGroup::Server, "1.0.0", Handler::Async(save))
        .flags(ADMIN.or(Flags::NO_ASYNC_LOADING).or(Flags::NO_MULTI))
        .complexity("O(N) where N is the amount of data written since the last checkpoint")
        .summary("Writes a checkpoint and waits for it.")
        .differs("Flushes the memtables to SSTables and writes no RDB file. With the setting `save-to`, it writes [a backup](backup.md) \
            there."),
    Command::new("bgsave", -1, CommandGroup::Server, "1.0.0", Handler::Immediate(bgsave))
        .flags(ADMIN.or(Flags::NO_ASYNC_LOADING))
        .summary("Starts a checkpoint in the background.")
        .differs("See `SAVE`."),
    Command::new("bgrewriteaof", 1, CommandGroup::Server, "1.0.0", Handler::Immediate(rewrite))
        .flags(ADMIN.or(Flags::NO_ASYNC_LOADING))
        .complexity("O(N) where N is the size of the database")
        .summary("Starts a full compaction, which drops overwritten, deleted and expired data."),
    Command::new("lastsave", 1, CommandGroup::Server, "1.0.0", Handler::Immediate(lastsave))
        .flags(Flags::LOADING.or(Flags::STALE).or(Flags::FAST))
        .categories(Categories::ADMIN.or(Categories::DANGEROUS))
        .tips(&["nondeterministic_output"])
        .summary("Returns the time of the last requested checkpoint."),
    Command::new("shutdown", -1, CommandGroup::Server, "1.0.0", Handler::Async(shutdown))
        .flags(ADMIN.or(Flags::LOADING).or(Flags::STALE).or(Flags::NO_MULTI).or(Flags::ALLOW_BUSY))
        .complexity("O(N) where N is the amount of data written since the last checkpoint")
        .summary("Stops the server, with a checkpoint unless NOSAVE is given.")
        .differs("`NOW` and `FORCE` have no effect. A shutdown cannot be aborted."),
];

fn time(session: &mut Session, _: Request<'_>) -> CommandResult {
    let now_us = session.wall_us();
    let mut reply = session.reply();
    reply.array(2);
    reply.bulk(itoa::Buffer::new().format(now_us / 1_000_000).as_bytes());
    reply.bulk(itoa::Buffer::new().format(now_us % 1_000_000).as_bytes());
    Ok(())
}

const SAVING: CommandError = CommandError::fixed("ERR Background save already in progress");

fn save<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        match session.start_save(SaveKind::Checkpoint) {
            SaveStart::Running => return Err(SAVING),
            SaveStart::Started(done) => done.await.map_err(CommandError::text)?,
        }
        session.reply().ok();
        Ok(())
    })
}

fn bgsave(session: &mut Session, request: Request<'_>) -> CommandResult {
    match request.len() {
        1 => {}
        2 if request.arg(1).eq_ignore_ascii_case(b"schedule") => {}
        _ => return Err(CommandError::SYNTAX),
    }
    start_in_background(session, SaveKind::Checkpoint, "Background saving started")
}

fn rewrite(session: &mut Session, _: Request<'_>) -> CommandResult {
    start_in_background(session, SaveKind::Compaction, "Background append only file rewriting started")
}

fn start_in_background(session: &mut Session, kind: SaveKind, status: &str) -> CommandResult {
    match session.start_save(kind) {
        SaveStart::Running => Err(SAVING),
        SaveStart::Started(_) => {
            session.reply().simple(status);
            Ok(())
        }
    }
}

fn lastsave(session: &mut Session, _: Request<'_>) -> CommandResult {
    let seconds = session.last_save_unix_s();
    session.reply().integer(seconds as i64);
    Ok(())
}

fn shutdown<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let save = parse_shutdown_save(request)?;
        let is_relayed = match (session.cluster().cloned(), session.info().addr.parse()) {
            (Some(cluster), Ok(client)) => {
                let stopped = session.off_core(move || cluster.stop_relaying_node(client, save)).await;
                stopped.map_err(|reason| CommandError::text(format!("ERR {reason}")))?
            }
            _ => false,
        };
        if !is_relayed {
            session.stop_server(save);
        }
        session.close_after_reply();
        Ok(())
    })
}

/// Parses the arguments of `SHUTDOWN`. Returns whether a checkpoint is wanted.
pub fn parse_shutdown_save(request: Request<'_>) -> Result<bool, CommandError> {
    let mut save = None;
    let mut abort = false;
    for word in request.skip(1).iter() {
        match word.to_ascii_lowercase().as_slice() {
            b"nosave" if save != Some(true) => save = Some(false),
            b"save" if save != Some(false) => save = Some(true),
            b"now" | b"force" => {}
            b"abort" => abort = true,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if abort {
        if request.len() > 2 {
            return Err(CommandError::SYNTAX);
        }
        // A shutdown cannot be cancelled once it has started, and before that there is nothing to
        // abort.
        return Err(CommandError::fixed("ERR No shutdown in progress."));
    }
    Ok(save != Some(false))
}
