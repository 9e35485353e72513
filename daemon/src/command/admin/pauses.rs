//! CLIENT PAUSE and CLIENT UNPAUSE, and which commands a pause delays.

use std::time::Duration;

use corering_exec::errors::{CommandError, Outcome};
use corering_resp::{KeptRequest, Request};
use corering_types::args::integer;
use futures_lite::future;

use crate::command::script;
use crate::command::spec::{Flags, Group};
use crate::command::table::{self, Entry};
use crate::connection::pauses::Held;
use crate::connection::session::Session;

pub fn pause(session: &mut Session, request: Request<'_>) -> Outcome {
    let held = match request.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
        None | Some(b"all") => Held::All,
        Some(b"write") => Held::Writes,
        Some(_) => return Err(CommandError::fixed("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let out_of_range = CommandError::fixed("ERR timeout is not an integer or out of range");
    let ms = integer(request.arg(2)).map_err(|_| out_of_range.clone())?;
    let ms = u64::try_from(ms).map_err(|_| CommandError::fixed("ERR timeout is negative"))?;
    let until_ms = session.monotonic_ms().checked_add(ms).filter(|until_ms| i64::try_from(*until_ms).is_ok());
    session.shared().pauses.begin(held, until_ms.ok_or(out_of_range)?);
    session.reply().ok();
    Ok(())
}

pub fn unpause(session: &mut Session, _: Request<'_>) -> Outcome {
    session.shared().pauses.end();
    session.reply().ok();
    Ok(())
}

/// Returns whether a command may change keys or publish a message.
fn writes(session: &Session, entry: &Entry, request: Request<'_>) -> bool {
    if matches!(entry.command.name, "publish" | "spublish" | "pfcount") {
        return true;
    }
    if entry.command.name == "exec" {
        let may_write =
            |index, kept: &KeptRequest| table::at(index).is_some_and(|entry| writes(session, entry, kept.request()));
        return session.queued().iter().any(|(index, kept)| may_write(*index, kept));
    }
    if script::runs_script(entry) {
        return !only_reads(entry) && !script::says_it_only_reads(session, entry, request);
    }
    let commits = entry.command.group == Group::Transactions && entry.command.name == "tx.commit";
    entry.command.flags.has(Flags::WRITE) || commits
}

fn only_reads(entry: &Entry) -> bool {
    entry.command.flags.has(Flags::READONLY)
}

/// Waits until no pause applies to this command. Returns false if the client disconnected.
pub async fn pass(session: &mut Session, entry: &Entry, request: Request<'_>) -> bool {
    let writes = writes(session, entry, request);
    session.settle().await;
    while let Some((ended, left_ms)) = session.shared().pauses.wait(writes, session.monotonic_ms()) {
        let over = session.sleeper(Some(Duration::from_millis(left_ms)));
        let ended = async {
            let _ = ended.await;
        };
        if session.wait_watching(&mut Box::pin(future::or(ended, over))).await.is_none() {
            return false;
        }
    }
    true
}
