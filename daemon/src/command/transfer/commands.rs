//! `REPLICAOF`, what a replica refuses, and the commands of `redis-cli --rdb`.

use std::sync::Arc;

use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::exit::Failure;
use corering_resp::{Request, parse_u64};
use corering_types::key::rdb_export::export;
use futures_channel::mpsc;
use futures_lite::{StreamExt as _, future};

use super::follow;
use crate::command::admin::multi_node::USE_CLUSTER_LEAD;
use crate::command::own_thread::on_own_thread;
use crate::command::spec::{CommandGroup, Flags};
use crate::command::table::CommandEntry;
use crate::connection::Session;
use crate::connection::registry::ClientFlags;

const NO_REPLICAS: CommandError = CommandError::fixed(
    "ERR this server does not support Redis replication to other servers; copy its keys with `redis-cli --rdb`",
);

/// Checks a client's command while the server follows a source.
pub fn admit_at_replica(session: &Session, entry: &CommandEntry) -> CommandResult {
    let command = entry.command;
    // A prepare that raced with `REPLICAOF` must stay resolvable.
    if matches!(command.name, "tx.prepared" | "tx.commitprepared" | "tx.rollbackprepared") {
        return Ok(());
    }
    if command.flags.has(Flags::WRITE)
        || matches!(entry.full_name.as_str(), "calls" | "cluster|start" | "tx.commit" | "tx.prepare")
    {
        return Err(CommandError::fixed("READONLY You can't write against a read only replica."));
    }
    let needs_no_data = command.flags.has(Flags::LOADING)
        || command.group == CommandGroup::Connection
        || matches!(command.name, "replicaof" | "slaveof");
    if session.shared().replica.is_incomplete() && !needs_no_data {
        return Err(CommandError::fixed("LOADING the snapshot of the source is not loaded yet"));
    }
    Ok(())
}

pub fn replicaof<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let shared = Arc::clone(session.shared());
        let to_error = |failure: Failure| CommandError::text(format!("ERR {failure}"));
        if request.arg(1).eq_ignore_ascii_case(b"no") && request.arg(2).eq_ignore_ascii_case(b"one") {
            if session.remote.is_some() {
                return Err(USE_CLUSTER_LEAD);
            }
            if shared.replica.is_active() {
                on_own_thread(move || follow::promote(&shared))
                    .await
                    .map_err(Failure::usage)
                    .flatten()
                    .map_err(to_error)?;
            }
            session.reply().ok();
            return Ok(());
        }
        let port = parse_u64(request.arg(2)).and_then(|port| u16::try_from(port).ok());
        let port = port.ok_or(CommandError::fixed("ERR Invalid master port"))?;
        if request.arg(1).is_empty() || !request.arg(1).iter().all(u8::is_ascii_graphic) {
            return Err(CommandError::fixed("ERR Invalid master host"));
        }
        if session.cluster().is_some() {
            return Err(CommandError::fixed(
                "ERR a cluster cannot follow Redis; move the data to a standalone server, then run `corering cluster start`",
            ));
        }
        let host = String::from_utf8_lossy(request.arg(1)).into_owned();
        let is_new = on_own_thread(move || follow::start(&shared, host, port))
            .await
            .map_err(Failure::usage)
            .flatten()
            .map_err(to_error)?;
        session.reply().simple(if is_new { "OK" } else { "OK Already connected to specified master" });
        Ok(())
    })
}

pub fn replconf(session: &mut Session, request: Request<'_>) -> CommandResult {
    if request.len().is_multiple_of(2) {
        return Err(CommandError::SYNTAX);
    }
    for (option, value) in request.skip(1).pairs() {
        match option.to_ascii_lowercase().as_slice() {
            b"capa" | b"version" => {}
            b"rdb-only" => session.info().set(ClientFlags::WANTS_SNAPSHOT, value == b"1"),
            b"rdb-filter-only" => {
                return Err(CommandError::fixed(
                    "ERR an export cannot be filtered; FUNCTION DUMP returns the functions",
                ));
            }
            _ => return Err(NO_REPLICAS),
        }
    }
    session.reply().ok();
    Ok(())
}

pub fn psync(_: &mut Session, _: Request<'_>) -> CommandResult {
    Err(NO_REPLICAS)
}

/// Sends an RDB file between two random marks. A real replica is refused, because it would take the
/// lack of later writes for an idle source.
pub fn sync<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        if !session.info().has(ClientFlags::WANTS_SNAPSHOT) {
            return Err(NO_REPLICAS);
        }
        let libraries: Vec<_> = session.scripts().functions.libraries().values().map(|it| it.source.clone()).collect();
        // The command has waited for the intents that stood when it arrived.
        let (client, is_for_valkey) = (session.client().ignoring_intents(), session.settings().exports_for_valkey);
        let (mut sender, mut chunks) = mpsc::channel(2);
        let exporting = on_own_thread(move || {
            export(&client, &libraries, is_for_valkey, &mut |chunk| {
                let ready = future::block_on(future::poll_fn(|context| sender.poll_ready(context)));
                ready.and_then(|()| sender.start_send(chunk)).map_err(|_| CommandError::fixed("ERR the client is gone"))
            })
        });
        let mark: String = std::iter::repeat_with(fastrand::alphanumeric).take(40).collect();
        let mut header = Some(format!("$EOF:{mark}\r\n"));
        let sending = async {
            while let Some(chunk) = chunks.next().await {
                session.reply().raw(header.take().unwrap_or_default().as_bytes());
                session.reply().raw(&chunk);
                if session.flush_and_yield().await.is_err() {
                    break;
                }
            }
            drop(chunks);
        };
        let (exported, ()) = future::zip(exporting, sending).await;
        match exported.unwrap_or_else(|failure| Err(CommandError::text(format!("ERR {failure}")))) {
            Ok(_) => session.reply().raw(mark.as_bytes()),
            Err(error) if header.is_some() => return Err(error),
            Err(error) => {
                tracing::warn!("an RDB export was cut off: {}", error.as_bytes().escape_ascii());
                session.abandon();
            }
        }
        Ok(())
    })
}
