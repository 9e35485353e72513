//! Time slicing for scripts: a script yields to the other clients of its thread, and clients that
//! it delays for too long get BUSY.

use std::sync::Arc;

use corering_exec::errors::{CommandError, CommandResult};
use corering_lua::{FunctionCall, RunGuard};
use corering_resp::{OwnedRequest, Request};

use super::admin::pauses::wait_while_paused;
use super::permissions::{self, Admission};
use super::script_receives::Receives;
use super::table::{self, CommandEntry};
use crate::command::spec::{CommandGroup, Flags};
use crate::connection::{DISCONNECTED, Session};

/// Time that a script may run before it yields its thread, in milliseconds.
const TIME_SLICE_MS: u64 = 1;
/// A shutdown or a leadership transfer aborts only scripts that have run this long. It is well below
/// the default `failover`, for which a transfer waits.
const STOP_GRACE_MS: u64 = 250;
/// After conflicts for this long, or this many conflicts, a script runs its next attempt
/// exclusively.
const CONFLICT_MS_MAX: u64 = 100;
const CONFLICTS_MAX: u32 = 32;

/// The scheduling state of one script, across all its attempts.
pub struct ScriptScheduler {
    started_ms: u64,
    last_yield_ms: u64,
    conflicts: u32,
    /// The start of the time that counts as running: waits for other groups and retries for them do not.
    pub running_since_ms: u64,
    pub wrote: bool,
    /// Those of the current attempt, unless it has succeeded.
    pub(super) receives: Receives,
    /// In a cluster with several groups: the current attempt's part in the other groups.
    pub spanning: Option<super::spanning::Spanning>,
    pub receivers: super::spanning::receivers::Receivers,
    /// The name of the running function, and the request that called it.
    pub function: Option<(Vec<u8>, OwnedRequest)>,
    /// Set once the script has outlasted one time slice or runs exclusively.
    run: Option<RunGuard>,
    admission: Admission,
    /// The user's permissions have changed since the request was admitted.
    has_new_rules: bool,
    /// The last attempt was discarded because writes were paused.
    is_paused: bool,
}

impl ScriptScheduler {
    pub fn start(session: &Session) -> ScriptScheduler {
        let now = session.monotonic_ms();
        ScriptScheduler {
            started_ms: now,
            last_yield_ms: now,
            conflicts: 0,
            running_since_ms: now,
            wrote: false,
            receives: Receives::default(),
            spanning: None,
            receivers: Default::default(),
            function: None,
            run: None,
            admission: Admission::of(session),
            has_new_rules: false,
            is_paused: false,
        }
    }

    /// Call it after an attempt's last command. Returns false if the user's permissions have changed since the
    /// attempt began, or its writes are now paused. Its result must then be discarded, even an error, and it runs again.
    /// Fails if the connection was closed by CLIENT KILL or for its user.
    pub fn may_finish(&mut self, session: &mut Session, writes: bool) -> Result<bool, CommandError> {
        let is_current =
            if session.info().is_killed() { Err(DISCONNECTED) } else { self.admission.is_current(session) };
        let is_paused = self.note_pause(session, writes);
        if !matches!(is_current, Ok(true)) {
            self.has_new_rules = true;
            self.receives.clear();
        }
        Ok(is_current? && !is_paused)
    }

    /// Returns whether the attempt must be discarded, because its writes are now paused.
    pub fn note_pause(&mut self, session: &Session, writes: bool) -> bool {
        self.is_paused = (writes || self.wrote) && session.pauses_writes();
        if self.is_paused {
            self.receives.clear();
        }
        self.is_paused
    }

    /// Waits for the end of a pause that has discarded the last attempt. Returns whether there was one.
    pub async fn wait_out_pause(&mut self, session: &mut Session) -> Result<bool, CommandError> {
        if !std::mem::take(&mut self.is_paused) {
            return Ok(false);
        }
        // Other clients must not wait for it meanwhile.
        (self.run, self.wrote) = (None, false);
        if !Box::pin(wait_while_paused(session, true)).await {
            return Err(DISCONNECTED);
        }
        let now = session.monotonic_ms();
        (self.started_ms, self.running_since_ms) = (now, now);
        Ok(true)
    }

    /// Checks the client's request before an attempt, if the rules have changed since its admission.
    pub fn admit_again(&self, session: &Session, request: Request<'_>) -> CommandResult {
        let entry = self.has_new_rules.then(|| table::find_for_request(request)).flatten();
        entry.map_or(Ok(()), |entry| permissions::admit_again(session, entry, request))
    }

    /// A script that waits for another group delays no client.
    fn running_ms(&self, now: u64) -> u64 {
        let waited_ms = self.spanning.as_ref().map_or(0, |spanning| spanning.waited.as_millis() as u64);
        (now - self.running_since_ms).saturating_sub(waited_ms)
    }

    /// Yields if the time slice is used up. An error means that the script must be aborted.
    pub async fn maybe_yield(&mut self, session: &mut Session) -> Result<(), &'static str> {
        let now = session.monotonic_ms();
        if now < self.last_yield_ms + TIME_SLICE_MS {
            return Ok(());
        }
        let running_ms = self.running_ms(now);
        let run = self.run.get_or_insert_with(|| register_run(session, self.function.as_ref(), self.started_ms));
        if self.wrote {
            run.record_write();
        }
        let threshold = session.settings().busy_reply_threshold_ms;
        if threshold > 0 && running_ms >= threshold {
            // Otherwise stopping the leader would only move the outage to the next one.
            if session.attempt.is_retry && session.attempt.waited_ms >= threshold {
                return Err(
                    "ERR the script exceeded busy-reply-threshold after a failover; none of its writes were applied.",
                );
            }
            run.mark_over_threshold();
        }
        session.yield_now().await;
        self.last_yield_ms = session.monotonic_ms();
        if session.shared().services.is_stopping() && now > self.started_ms + STOP_GRACE_MS {
            return Err("ERR the server is shutting down; none of the script's writes were applied.");
        }
        match self.function {
            _ if !run.is_killed() => Ok(()),
            None => Err("ERR Script killed by user with SCRIPT KILL..."),
            Some(_) => Err("ERR Script killed by user with FUNCTION KILL..."),
        }
    }

    /// Records that other clients changed keys that the attempt read, and prepares the retry.
    pub async fn record_conflict(&mut self, session: &mut Session) {
        self.conflicts += 1;
        let elapsed_ms = self.running_ms(session.monotonic_ms());
        if self.conflicts > CONFLICTS_MAX || elapsed_ms > CONFLICT_MS_MAX {
            self.run
                .get_or_insert_with(|| register_run(session, self.function.as_ref(), self.started_ms))
                .make_exclusive();
        }
        self.wrote = false;
        self.run.iter().for_each(RunGuard::restart);
        session.yield_now().await;
    }
}

fn register_run(session: &Session, function: Option<&(Vec<u8>, OwnedRequest)>, started_ms: u64) -> RunGuard {
    let function = function.map(|(name, request)| {
        let words = request.request().iter().map(<[u8]>::to_vec).collect();
        FunctionCall { name: name.clone(), command: words, started_ms }
    });
    session.scripts().busy.register(function)
}

/// Waits while a script needs other clients to hold off. Fails with BUSY if it runs too long. Lock
/// commands never wait, so locks can always be renewed.
pub async fn wait_for_scripts(session: &mut Session, entry: &CommandEntry) -> CommandResult {
    let busy = Arc::clone(&session.scripts().busy);
    let is_exempt = entry.command.flags.has(Flags::ALLOW_BUSY)
        || entry.command.group == CommandGroup::Lock
        || !session.transactions().is_empty();
    if busy.is_unblocked() || is_exempt {
        return Ok(());
    }
    session.settle().await;
    session.send().await;
    if busy.wait_until_unblocked().await { Ok(()) } else { Err(busy_error(busy.running_function().is_some())) }
}

/// Returns the error for a script or function that is running too long.
pub fn busy_error(is_function: bool) -> CommandError {
    CommandError::fixed(if is_function {
        "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
    } else {
        "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
    })
}
