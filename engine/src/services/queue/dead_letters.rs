//! A queue's dead-letter queue.
//!
//! Guards: a dead letter stays until it is sent again or discarded.

use corering_base::canary::{Canary, planted};
use corering_base::error::Result;

use super::QueueStore;
use super::bundles::StoredMessage;
use super::delivery::non_empty;
use super::format::{Content, DEAD, Death, Delivery, Outgoing};
use super::types::{DeadLetter, DeadLetters};
use crate::services::codec::Record;
use crate::services::limits::REPLY_BYTES;

impl QueueStore<'_, '_> {
    /// Adds a message that has left the index.
    pub(super) fn add_dead_letter(&mut self, id: u64, delivery: &Delivery, reason: &[u8]) -> Result<()> {
        self.release_key(id, delivery)?;
        self.record_death(id, &Death { attempts: delivery.attempts, reason: reason.to_vec() })
    }

    pub(super) fn record_death(&mut self, id: u64, death: &Death) -> Result<()> {
        self.header.dead_lettered += 1;
        if planted(Canary::DropDeadLetter) {
            return Ok(());
        }
        self.schedule(DEAD, 0, &id.to_be_bytes(), &death.encode())
    }

    pub(super) fn dead_letters(&self, after: u64, count: usize) -> Result<Vec<DeadLetter>> {
        let (mut letters, mut bytes) = (Vec::new(), 0);
        for rank in (self.rank_after(DEAD, 0, &after.to_be_bytes())?..).take(count) {
            let Some(entry) = self.entry_at(DEAD, rank)?.filter(|_| bytes < REPLY_BYTES) else { break };
            let (id, Death { attempts, reason }) = (self.parse_id(entry.id)?, self.namespace.decode(entry.value)?);
            let StoredMessage { sent_ms, ordering_key, body, .. } = self.message(id)?.unwrap_or_default();
            bytes += body.len();
            let (body, ordering_key) = (body.to_vec(), non_empty(ordering_key));
            letters.push(DeadLetter { id, body, ordering_key, attempts, sent_ms, reason });
        }
        Ok(letters)
    }

    /// Removes dead letters, calling `f` for each first. Returns their number.
    pub(super) fn remove_dead_letters(
        &mut self,
        selection: &DeadLetters,
        f: impl Fn(&mut Self, u64) -> Result<()>,
    ) -> Result<u64> {
        let ids = match selection {
            DeadLetters::Oldest(count) => &self.dead_letters(0, *count)?.iter().map(|letter| letter.id).collect(),
            DeadLetters::Ids(ids) => ids,
        };
        let mut removed = 0;
        for id in ids {
            if self.unschedule(DEAD, 0, &id.to_be_bytes())?.is_some() {
                f(self, *id)?;
                self.delete_messages(*id..id + 1)?;
                removed += 1;
            }
        }
        Ok(removed)
    }

    pub(super) fn send_again(&mut self, id: u64) -> Result<()> {
        let Some(message) = self.message(id)? else {
            return Err(self.namespace.damaged(&format!("the body of dead letter {id} is lost; discard it")));
        };
        let content = Content { ordering_key: message.ordering_key.to_vec(), body: message.body.to_vec() };
        self.send(&Outgoing { content, ..Outgoing::default() })?;
        self.check_size()
    }
}
