//! The time of a script: others of its thread have their turns, and whoever it holds up is told so.

use std::sync::Arc;

use corering_exec::errors::{CommandError, Outcome};
use corering_lua::{Called, Run};
use corering_resp::KeptRequest;

use super::table::Entry;
use crate::command::spec::{Flags, Group};
use crate::connection::session::Session;

/// Milliseconds that a script may have its thread for itself.
const TURN_MS: u64 = 1;
/// A script that others' writes undid for so long, or so often, has its next try alone.
const UNDONE_MS_MAX: u64 = 100;
const UNDONE_MAX: u32 = 32;

/// The time of a script, from its first try on.
pub struct Turns {
    began_ms: u64,
    last_ms: u64,
    undone: u32,
    pub wrote: bool,
    /// The function that runs, and the command that runs it.
    pub called: Option<(Vec<u8>, KeptRequest)>,
    /// Once it has run for longer than one turn.
    run: Option<Run>,
}

impl Turns {
    pub fn begin(session: &Session) -> Turns {
        let now = session.monotonic_ms();
        Turns { began_ms: now, last_ms: now, undone: 0, wrote: false, called: None, run: None }
    }

    /// Let others have their turn, if it is time. An error: the script has to end.
    pub async fn take(&mut self, session: &mut Session) -> Result<(), &'static str> {
        let now = session.monotonic_ms();
        if now < self.last_ms + TURN_MS {
            return Ok(());
        }
        let run = self.run.get_or_insert_with(|| begin(session, self.called.as_ref(), self.began_ms));
        if self.wrote {
            run.note_write();
        }
        let threshold = session.settings().busy_reply_threshold_ms;
        if threshold > 0 && now >= self.began_ms + threshold {
            run.be_long();
        }
        session.yield_now().await;
        self.last_ms = session.monotonic_ms();
        if session.shared().hub.is_stopping() {
            return Err("ERR the server stops; nothing of the script was done.");
        }
        match self.called {
            _ if !run.is_killed() => Ok(()),
            None => Err("ERR Script killed by user with SCRIPT KILL..."),
            Some(_) => Err("ERR Script killed by user with FUNCTION KILL..."),
        }
    }

    /// Others changed what it had looked at.
    pub async fn undone(&mut self, session: &mut Session) {
        self.undone += 1;
        let lost_ms = session.monotonic_ms() - self.began_ms;
        if self.undone > UNDONE_MAX || lost_ms > UNDONE_MS_MAX {
            self.run.get_or_insert_with(|| begin(session, self.called.as_ref(), self.began_ms)).be_alone();
        }
        self.wrote = false;
        self.run.iter().for_each(Run::begin_again);
        session.yield_now().await;
    }
}

fn begin(session: &Session, called: Option<&(Vec<u8>, KeptRequest)>, began_ms: u64) -> Run {
    let called = called.map(|(name, kept)| {
        let words = kept.request().iter().map(<[u8]>::to_vec).collect();
        Called { name: name.clone(), words, began_ms }
    });
    session.scripts().busy.begin(called)
}

/// Whether a client may run a command now, with a script at work that needs the others to wait. Locks can always be kept.
pub async fn wait_for_scripts(session: &mut Session, entry: &Entry) -> Outcome {
    let busy = Arc::clone(&session.scripts().busy);
    let goes_on = entry.command.flags.has(Flags::ALLOW_BUSY)
        || entry.command.group == Group::Lock
        || !session.transactions().is_empty();
    if busy.is_open() || goes_on {
        return Ok(());
    }
    session.settle().await;
    session.send().await;
    if busy.opened().await { Ok(()) } else { Err(busy_with(busy.function().is_some())) }
}

/// A script, or a function, runs for too long.
pub fn busy_with(function: bool) -> CommandError {
    CommandError::fixed(if function {
        "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
    } else {
        "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
    })
}
