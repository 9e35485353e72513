//! Time slicing for scripts: a script yields to the other clients of its thread, and clients that
//! it delays for too long get BUSY.

use std::sync::Arc;

use corering_exec::errors::{CommandError, Outcome};
use corering_lua::{Called, Run};
use corering_resp::KeptRequest;

use super::table::Entry;
use crate::command::spec::{Flags, Group};
use crate::connection::session::Session;

/// Time that a script may run before it yields its thread, in milliseconds.
const TURN_MS: u64 = 1;
/// After conflicts for this long, or this many conflicts, a script runs its next attempt
/// exclusively.
const UNDONE_MS_MAX: u64 = 100;
const UNDONE_MAX: u32 = 32;

/// The scheduling state of one script, across all its attempts.
pub struct Turns {
    began_ms: u64,
    last_ms: u64,
    undone: u32,
    pub wrote: bool,
    /// The name of the running function, and the request that called it.
    pub called: Option<(Vec<u8>, KeptRequest)>,
    /// Set once the script has outlasted one time slice or runs exclusively.
    run: Option<Run>,
}

impl Turns {
    pub fn begin(session: &Session) -> Turns {
        let now = session.monotonic_ms();
        Turns { began_ms: now, last_ms: now, undone: 0, wrote: false, called: None, run: None }
    }

    /// Yields if the time slice is used up. An error means that the script must be aborted.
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
            return Err("ERR the server is shutting down; none of the script's writes were applied.");
        }
        match self.called {
            _ if !run.is_killed() => Ok(()),
            None => Err("ERR Script killed by user with SCRIPT KILL..."),
            Some(_) => Err("ERR Script killed by user with FUNCTION KILL..."),
        }
    }

    /// Records that other clients changed keys that the attempt read, and prepares the retry.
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

/// Waits while a script needs other clients to hold off. Fails with BUSY if it runs too long. Lock
/// commands never wait, so locks can always be renewed.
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

/// Returns the error for a script or function that is running too long.
pub fn busy_with(function: bool) -> CommandError {
    CommandError::fixed(if function {
        "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
    } else {
        "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
    })
}
