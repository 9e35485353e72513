//! Counts an attempt for each message or task that a failed script has received.
//!
//! The failure undoes the receive too, so a message on which a script always fails would stay first
//! in its queue for ever. The receives are therefore repeated alone, as by a consumer that crashes.
//!
//! Guards: they commit only if they return the same messages, so no other message loses an attempt.

use std::cell::Cell;

use corering_exec::attempt::{AttemptResult, ScriptAttempt};
use corering_exec::errors::CommandError;
use corering_resp::{OwnedRequest, Request, Value};

use super::script::{self, Body};
use super::script_scheduler::ScriptScheduler;
use crate::connection::session::Session;

const OTHER_MESSAGES: CommandError = CommandError::fixed("ERR other messages");

/// The receives and claims of one attempt, each with the ids that it returned.
#[derive(Default)]
pub struct Receives {
    calls: Vec<(OwnedRequest, Vec<Value>)>,
    /// How many of the calls returned the same ids when they were last repeated.
    matched: Cell<usize>,
}

impl Receives {
    #[inline]
    pub fn record(&mut self, request: Request<'_>, reply: &Value) {
        if let Some(ids) = received_ids(request, reply).filter(|ids| !ids.is_empty()) {
            self.calls.push((OwnedRequest::new(request), ids));
        }
    }

    pub fn clear(&mut self) {
        self.calls.clear();
    }

    pub(super) async fn repeat(
        &self,
        session: &mut Session,
        attempt: &mut ScriptAttempt,
        scheduler: &mut ScriptScheduler,
    ) -> AttemptResult<Vec<u8>> {
        for (at, (request, ids)) in self.calls.iter().enumerate() {
            self.matched.set(at);
            let request = request.request();
            match script::call_command(session, attempt, scheduler, request, false, &mut false).await {
                Ok(AttemptResult::Done(reply)) if received_ids(request, &reply).as_ref() == Some(ids) => {}
                Ok(AttemptResult::Done(_)) => return AttemptResult::Failed(OTHER_MESSAGES),
                Ok(ended) => return ended.map(|_| Vec::new()),
                Err(error) => return AttemptResult::Failed(error),
            }
        }
        AttemptResult::Done(Vec::new())
    }
}

/// Call it when the last attempt of a script or `EXEC` has failed.
#[cold]
pub async fn count_attempts(session: &mut Session, mut failed: ScriptScheduler) {
    let mut receives = std::mem::take(&mut failed.receives);
    drop(failed);
    // The command has still had no effect of its own, so it may be sent again after a failover.
    let receipt = session.executor.ctx.receipt.take();
    while !receives.calls.is_empty() {
        let mut scheduler = ScriptScheduler::start(session);
        // After any other error, the script's next failure counts.
        if script::commit(session, &mut scheduler, Body::Receives(&receives)).await != Err(OTHER_MESSAGES) {
            break;
        }
        // The script may have made the later messages available itself, as by an acknowledgement.
        receives.calls.truncate(receives.matched.get());
    }
    session.executor.ctx.receipt = receipt;
}

/// `None` if the request is neither `MQ.RECEIVE` nor `SAGA.CLAIM`.
#[inline]
fn received_ids(request: Request<'_>, reply: &Value) -> Option<Vec<Value>> {
    let at = match request.arg(0) {
        name if name.eq_ignore_ascii_case(b"mq.receive") => 2,
        name if name.eq_ignore_ascii_case(b"saga.claim") => 1,
        _ => return None,
    };
    let id = |item: &Value| match item {
        Value::Map(fields) => fields.first().map(|(_, id)| id.clone()),
        fields => fields.as_array()?.get(at).cloned(),
    };
    reply.as_array()?.iter().map(id).collect()
}
