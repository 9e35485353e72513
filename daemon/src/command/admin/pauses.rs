//! CLIENT PAUSE and CLIENT UNPAUSE, and which commands a pause delays.

use std::time::Duration;

use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{OwnedRequest, Request};
use corering_types::args::integer;
use futures_lite::future;

use crate::command::script;
use crate::command::spec::{CommandGroup, Flags};
use crate::command::table::{self, CommandEntry};
use crate::connection::pauses::PauseMode;
use crate::connection::session::Session;

pub fn pause<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        start_pause(session, request)?;
        session.shared().shards().for_each(|thread| session.shared().request_fence(thread));
        session.sleep_each(session.shared().pauses_for_earlier_requests()).await;
        session.reply().ok();
        Ok(())
    })
}

fn start_pause(session: &Session, request: Request<'_>) -> CommandResult {
    let mode = match request.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
        None | Some(b"all") => PauseMode::All,
        Some(b"write") => PauseMode::Writes,
        Some(_) => return Err(CommandError::fixed("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let out_of_range = CommandError::fixed("ERR timeout is not an integer or out of range");
    let ms = integer(request.arg(2)).map_err(|_| out_of_range.clone())?;
    let ms = u64::try_from(ms).map_err(|_| CommandError::fixed("ERR timeout is negative"))?;
    let until_ms = session.monotonic_ms().checked_add(ms).filter(|until_ms| i64::try_from(*until_ms).is_ok());
    session.shared().pauses.start(mode, until_ms.ok_or(out_of_range)?);
    Ok(())
}

pub fn unpause(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.shared().pauses.end();
    session.reply().ok();
    Ok(())
}

/// Returns whether a command may change keys or publish a message.
fn may_write_or_publish(session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    if matches!(entry.command.name, "publish" | "spublish" | "pfcount") {
        return true;
    }
    if entry.command.name == "exec" {
        let may_write = |index, queued: &OwnedRequest| {
            table::entry_at(index).is_some_and(|entry| may_write_or_publish(session, entry, queued.request()))
        };
        return session.queued().iter().any(|(index, queued)| may_write(*index, queued));
    }
    if script::runs_script(entry) {
        return !is_read_only(entry) && !script::declares_read_only(session, entry, request);
    }
    let commits = entry.command.group == CommandGroup::Transactions && entry.command.name == "tx.commit";
    entry.command.flags.has(Flags::WRITE) || commits
}

fn is_read_only(entry: &CommandEntry) -> bool {
    entry.command.flags.has(Flags::READONLY)
}

pub fn delays(session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    let pauses = &session.shared().pauses;
    pauses.is_active() && pauses.applies(may_write_or_publish(session, entry, request), session.monotonic_ms())
}

/// Waits until no pause applies to this command. Returns false if the client disconnected.
pub async fn wait_until_unpaused(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    let writes = may_write_or_publish(session, entry, request);
    session.settle().await;
    wait_while_paused(session, writes).await
}

/// Like [`wait_until_unpaused`], for a command that has already begun.
pub async fn wait_while_paused(session: &mut Session, writes: bool) -> bool {
    while let Some((ended, left_ms)) = session.shared().pauses.wait(writes, session.monotonic_ms()) {
        let timeout = session.timer(Some(Duration::from_millis(left_ms)));
        let ended = async {
            let _ = ended.await;
        };
        if session.wait_blocked(&mut Box::pin(future::or(ended, timeout))).await.is_none() {
            return false;
        }
    }
    true
}
