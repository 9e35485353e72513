//! Prepared messages: the two-phase send of a producer whose data is in another database.
//!
//! Guards: a transaction id gets one decision. Repeating a call changes nothing, and contradicting
//! the decision is refused. An undecided message is handed to checkers until it has a decision.

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};

use super::QueueStore;
use super::format::{DECISIONS, Death, Outgoing, PREPARED, Prepared, UNDECIDED};
use super::types::{Sent, Undecided};
use crate::services::Refusal;
use crate::services::limits::REPLY_BYTES;

/// A decision is remembered for this long, or for the deduplication window if that is longer.
const DECISION_TTL_MS: u64 = 86_400_000;
/// The decision of a rollback. That of a commit is the message's id.
const ROLLED_BACK: u64 = 0;

fn refuse(refusal: Refusal, id: &[u8], why: &str) -> Error {
    refusal.error(format_args!("the transaction \"{}\" {why}", id.escape_ascii()))
}

impl QueueStore<'_, '_> {
    pub(super) fn prepare(&mut self, id: &[u8], message: &Outgoing, check_after_ms: u64) -> Result<bool> {
        match (self.get(DECISIONS, id)?, self.get_intact::<u64>(PREPARED, id)?) {
            (Some(ROLLED_BACK), _) => Err(refuse(Refusal::WrongState, id, "was rolled back")),
            (Some(_), _) | (None, Some(_)) => Ok(false),
            (None, None) => {
                let (prepared_ms, check_at_ms) = (self.wall_ms, self.now_ms + check_after_ms);
                self.put(PREPARED, id, &Prepared { prepared_ms, check_at_ms, checks: 0, message: message.clone() });
                self.schedule(UNDECIDED, check_at_ms, id, &[]).map(|()| true)
            }
        }
    }

    pub(super) fn commit(&mut self, id: &[u8]) -> Result<Sent> {
        match (self.get(DECISIONS, id)?, self.get::<Prepared>(PREPARED, id)?) {
            (Some(ROLLED_BACK), _) => Err(refuse(Refusal::WrongState, id, "was rolled back")),
            (Some(id), _) => Ok(Sent { id, is_duplicate: true }),
            (None, None) => Err(refuse(Refusal::NotFound, id, "has no prepared message")),
            (None, Some(prepared)) => {
                let sent = self.send(&prepared.message)?;
                self.decide(id, Some(&prepared), sent.id).map(|()| sent)
            }
        }
    }

    pub(super) fn rollback(&mut self, id: &[u8]) -> Result<bool> {
        match (self.get(DECISIONS, id)?, self.get_intact::<Prepared>(PREPARED, id)?) {
            (Some(ROLLED_BACK), _) => Ok(false),
            (Some(_), _) => Err(refuse(Refusal::WrongState, id, "was committed")),
            (None, prepared) => {
                if let Some(prepared) = prepared.as_ref().filter(|_| planted(Canary::SendRolledBack)) {
                    self.send(&prepared.message)?;
                }
                if !self.exists() {
                    tracing::warn!(queue = %self.namespace.name.escape_ascii(), "a rollback has created a queue; check its name");
                }
                // The decision also refuses a prepare that arrives late.
                self.decide(id, prepared.as_ref(), ROLLED_BACK).map(|()| prepared.is_some())
            }
        }
    }

    fn decide(&mut self, id: &[u8], prepared: Option<&Prepared>, decision: u64) -> Result<()> {
        if let Some(prepared) = prepared {
            self.unschedule(UNDECIDED, prepared.check_at_ms, id)?;
            self.delete(PREPARED, id);
        }
        self.put_for(DECISION_TTL_MS.max(self.header.settings.dedup_window_ms), DECISIONS, id, &decision);
        Ok(())
    }

    pub(super) fn check(&mut self, count: usize, visibility_ms: u64) -> Result<Vec<Undecided>> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        for _ in 0..count {
            let Some(due) = self.first_due(UNDECIDED)?.filter(|_| bytes < REPLY_BYTES) else { break };
            let (at_ms, id) = (due.at_ms, due.id.to_vec());
            self.unschedule(UNDECIDED, at_ms, &id)?;
            let Some(mut prepared) = self.get_intact::<Prepared>(PREPARED, &id)? else {
                let error = self.namespace.damaged("a prepared message is lost");
                tracing::error!(transaction = %id.escape_ascii(), "{error}");
                self.header.last_id += 1;
                let reason =
                    [b"the message is lost, because its data is damaged; it was prepared as ", &id[..]].concat();
                self.record_death(self.header.last_id, &Death { attempts: 0, reason })?;
                continue;
            };
            (prepared.check_at_ms, prepared.checks) = (self.now_ms + visibility_ms, prepared.checks.saturating_add(1));
            self.put(PREPARED, &id, &prepared);
            if !planted(Canary::ForgetPrepared) {
                self.schedule(UNDECIDED, prepared.check_at_ms, &id, &[])?;
            }
            let Prepared { prepared_ms, checks, message, .. } = prepared;
            bytes += message.content.body.len();
            found.push(Undecided { transaction_id: id, body: message.content.body, check: checks, prepared_ms });
        }
        Ok(found)
    }
}
