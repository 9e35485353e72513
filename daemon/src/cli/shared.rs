//! The subcommands' access to a directory that programs have open as shared.

use std::collections::HashMap;
use std::path::Path;

use corering_connect::status::corering_status::*;
use corering_connect::{Connection, Error};
use corering_engine::layout::SHARED_FILE;
use corering_engine::{LockCursor, SessionId};
use corering_exec::exit::{self, Failure};
use corering_resp::{Protocol, Reply, ReplyReader, Value};
use serde_json::json;

use crate::lock_replies::LockWriter;

const PAGE_LEN: usize = 1000;

pub fn failure(error: Error) -> Failure {
    match error.status {
        CORERING_ERROR_INVALID_ARGUMENT | CORERING_ERROR_DENIED => Failure::usage(error.message),
        CORERING_ERROR_CORRUPT => Failure::new(exit::DAMAGED, error.message),
        _ => Failure::new(exit::DISK, error.message),
    }
}

/// Connects to the directory's owner, if it has one.
pub fn owner(dir: &Path) -> Result<Option<Connection>, Failure> {
    match dir.join(SHARED_FILE).exists().then(|| Connection::to_owner(dir)).transpose() {
        Err(error) if error.status == CORERING_ERROR_DISCONNECTED => Ok(None),
        result => result.map_err(failure),
    }
}

/// The owner's counters, for `corering stat`.
pub fn stat(owner: &Connection, dir: &Path, as_json: bool) -> Result<String, Failure> {
    let stats = owner.stats(None).map_err(failure)?;
    let rows = [
        ("shard_count", stats.shards),
        ("tables", stats.tables),
        ("table_bytes", stats.table_bytes),
        ("log_file_bytes", stats.log_file_bytes),
        ("replay_bytes", stats.replay_bytes),
        ("memory_bytes", stats.memory_bytes),
        ("writes", stats.writes),
        ("snapshots", stats.snapshots),
        ("tx_open", stats.tx_open),
        ("lock_sessions", stats.lock_sessions),
        ("lock_holds", stats.lock_holds),
        ("lock_waiters", stats.lock_waiters),
    ];
    if as_json {
        let mut object = json!({ "dir": dir.display().to_string(), "shared": true });
        rows.into_iter().for_each(|(name, number)| object[name] = number.into());
        return Ok(format!("{object}\n"));
    }
    let lines = rows.map(|(name, number)| format!("  {name:<16}{number}\n"));
    Ok(format!("{} is open as a shared directory\n{}", dir.display(), lines.concat()))
}

/// Returns what `LOCK.LIST` would reply.
pub fn locks(dir: &Path, pattern: &str, count: usize) -> Result<Value, Failure> {
    let owner = owner(dir)?
        .ok_or_else(|| Failure::usage(format!("no process serves {} as a shared directory", dir.display())))?;
    let (mut found, mut cursor) = (Vec::new(), Some(LockCursor::default()));
    while let Some(from) = cursor.filter(|_| found.len() < count) {
        let (page, next) = owner.locks(from, PAGE_LEN, PAGE_LEN).wait().map_err(failure)?;
        found.extend(page.into_iter().filter(|lock| corering_acl::glob::matches(pattern.as_bytes(), &lock.name)));
        cursor = next;
    }
    found.truncate(count);
    let labels: HashMap<_, _> = owner.sessions().map_err(failure)?.into_iter().map(|it| (it.id, it.label)).collect();
    let writer = LockWriter { label: Box::new(move |id: SessionId| labels.get(&id).cloned()), now_ms: 0 };
    let (mut bytes, mut reader) = (Vec::new(), ReplyReader::new());
    let mut reply = Reply::new(&mut bytes, Protocol::Resp3);
    reply.array(found.len());
    found.iter().for_each(|lock| writer.write_lock(&mut reply, lock));
    reader.feed(&bytes);
    reader.next_value().ok().flatten().ok_or_else(|| Failure::usage("the list is too long; lower --count"))
}
