//! Counts an attempt for each message or task that a failed script has received.
//!
//! The failure undoes the receive too, so a message on which a script always fails would stay first
//! in its queue for ever. The receives are therefore repeated alone, as by a consumer that crashes.
//!
//! Guards: they commit only if they return the same messages, so no other message loses an attempt.

use corering_exec::attempt::{AttemptResult, ScriptAttempt};
use corering_exec::errors::CommandError;
use corering_resp::{OwnedRequest, Request, Value};

use super::script::{self, Body};
use super::script_scheduler::ScriptScheduler;
use crate::connection::session::Session;

/// The receives and claims of one attempt, each with the ids that it returned.
#[derive(Default)]
pub struct Receives(Vec<(OwnedRequest, Vec<Value>)>);

impl Receives {
    #[inline]
    pub fn record(&mut self, request: Request<'_>, reply: &Value) {
        if let Some(ids) = received_ids(request, reply).filter(|ids| !ids.is_empty()) {
            self.0.push((OwnedRequest::new(request), ids));
        }
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) async fn repeat(
        &self,
        session: &mut Session,
        attempt: &mut ScriptAttempt,
        scheduler: &mut ScriptScheduler,
    ) -> AttemptResult<Vec<u8>> {
        for (request, ids) in &self.0 {
            let request = request.request();
            match script::call_command(session, attempt, scheduler, request, false, &mut false).await {
                Ok(AttemptResult::Done(reply)) if received_ids(request, &reply).as_ref() == Some(ids) => {}
                Ok(AttemptResult::Done(_)) => return AttemptResult::Failed(CommandError::fixed("ERR other messages")),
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
    let receives = std::mem::take(&mut failed.receives);
    drop(failed);
    if receives.0.is_empty() {
        return;
    }
    // The command has still had no effect of its own, so it may be sent again after a failover.
    let (receipt, mut scheduler) = (session.executor.ctx.receipt.take(), ScriptScheduler::start(session));
    // If this fails, the script's next failure counts.
    let _ = script::commit(session, &mut scheduler, Body::Receives(&receives)).await;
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
