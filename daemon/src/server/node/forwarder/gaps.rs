//! Runs the commands of a forwarded EXEC that the leader has left to the client's node.

use super::Forwarder;
use crate::command::admit::{Origin, admit};
use crate::command::{run, table};
use crate::connection::Session;
use crate::connection::forwarding::frames::Gap;

impl Forwarder {
    /// Returns the leader's output with the replies of those commands.
    pub(super) async fn fill_gaps(&self, session: &mut Session, output: &[u8], gaps: Vec<Gap>) -> Vec<u8> {
        let (mut filled, mut copied) = (Vec::new(), 0);
        for Gap { offset, position } in gaps {
            let request = self.batch.queued.as_ref().and_then(|queued| queued.try_get(position as usize));
            let command = request.and_then(|request| Some((table::find_for_request(request)?, request)));
            let (Some((entry, request)), Some(before)) = (command, output.get(copied..offset as usize)) else {
                session.abandon();
                break;
            };
            filled.extend_from_slice(before);
            copied += before.len();
            session.executor.capture();
            let outcome = match admit(session, entry, request, Origin::Queued) {
                Ok(()) => run::run_on_connection(session, entry, request).await,
                refused => refused,
            };
            if let Err(error) = outcome {
                session.fail(&error);
            }
            let reply = session.executor.take_captured();
            if !self.batch.is_muted {
                filled.extend(reply);
            }
        }
        filled.extend_from_slice(&output[copied..]);
        filled
    }
}
