//! Makes a command wait while a prepared transaction holds its keys.
//!
//! Leaves to the engine: refusing a command that meets an intent all the same, because it does not
//! name the key, or because the prepare came after this check.

use std::time::Duration;

use corering_engine::prepared::{INTENT_CONFLICT, IntentSet};
use corering_engine::{Keyspace, ScanRange};
use corering_exec::config::DATABASES;
use corering_exec::errors::CommandError;
use corering_resp::Request;

use super::admin::read_levels::unwrap_read;
use super::lock::guard;
use super::spec::{Access, CommandGroup};
use super::table::{self, CommandEntry};
use crate::connection::forwarding::execution::HALF_CLOSE_MAX;
use crate::connection::session::Session;

const WAIT_MS_MAX: u64 = 5000;
const POLL_FIRST: Duration = Duration::from_micros(200);
const POLL_MAX: Duration = Duration::from_millis(10);

#[inline(always)]
pub fn must_wait(session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    session.client().has_intents() && is_blocked(&session.client().intents(), session, entry, request)
}

/// Returns false if the client disconnected. A follower fails at once, which forwards the read.
pub async fn wait(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> Result<bool, CommandError> {
    session.settle().await;
    let (started_ms, mut pause) = (session.monotonic_ms(), POLL_FIRST);
    let (mut intents, mut is_half_closed) = (session.client().intents(), None);
    while is_blocked(&intents, session, entry, request) {
        let waited_ms = session.monotonic_ms().saturating_sub(started_ms);
        if session.shared().is_follower() || waited_ms >= WAIT_MS_MAX {
            return Err(INTENT_CONFLICT.into());
        }
        let mut timer = session.timer(Some(pause));
        if Duration::from_millis(waited_ms) < HALF_CLOSE_MAX {
            timer.await;
        } else {
            let is_half_closed = *is_half_closed.get_or_insert_with(|| session.is_half_closed());
            if session.wait_blocked_for(is_half_closed, &mut timer).await.is_none() {
                return Ok(false);
            }
        }
        pause = POLL_MAX.min(2 * pause);
        // A listing would starve otherwise. It reads past the prepares that began after it.
        if !lists_keys(entry) {
            intents = session.client().intents();
        }
    }
    Ok(true)
}

fn lists_keys(entry: &CommandEntry) -> bool {
    matches!(entry.full_name.as_str(), "scan" | "keys" | "randomkey" | "dbsize" | "sync")
}

#[cold]
fn is_blocked(intents: &IntentSet, session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    let (keyspace, clock) = (session.keyspace(), &**session.client().clock());
    let blocks = |entry, request| is_blocked(intents, session, entry, request);
    match entry.full_name.as_str() {
        "exec" => {
            let mut queued = session.queued().iter();
            queued.any(|(index, queued)| table::entry_at(*index).is_some_and(|entry| blocks(entry, queued.request())))
                || session.watched.iter().any(|watched| intents.blocks_read(watched.keyspace, watched.key(), clock))
        }
        "guard" => guard::inner_command(entry, request).is_some_and(|(entry, inner)| blocks(entry, inner)),
        "read" => unwrap_read(request).is_ok_and(|(_, entry, inner)| blocks(entry, inner)),
        "flushdb" => intents.blocks_writes_in(&ScanRange::all(keyspace)),
        "flushall" => (0..DATABASES).any(|database| intents.blocks_writes_in(&ScanRange::all(Keyspace(database)))),
        "sync" => (0..DATABASES).any(|database| intents.blocks_scan(&ScanRange::all(Keyspace(database)), clock)),
        _ if lists_keys(entry) => intents.blocks_scan(&ScanRange::all(keyspace), clock),
        // A transaction conflicts instead. The names of locks, queues and sagas are not keys.
        name if name.starts_with("tx.") || name.starts_with("lock.") => false,
        _ if matches!(entry.command.group, CommandGroup::Queue | CommandGroup::Saga) => false,
        _ => entry.command.keys.iter().filter(|keys| !keys.access.has(Access::NOT_KEY)).any(|keys| {
            keys.positions(request).any(|position| match keys.access.has(Access::RO) {
                true => intents.blocks_read(keyspace, request.arg(position), clock),
                false => intents.blocks_write(keyspace, request.arg(position)),
            })
        }),
    }
}
