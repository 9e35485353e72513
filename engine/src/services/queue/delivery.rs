//! The life of a message, from its send to its acknowledgement (docs/internals/services.md).
//!
//! Guards: each message is fresh, waiting, blocked, in flight or dead, and at most one receipt for
//! it is valid. Of the messages of an ordering key, all but the first are blocked.

use std::ops::Range;

use corering_base::canary::{Canary, planted};
use corering_base::error::Result;
use corering_base::ids::Expiry;

use super::QueueStore;
use super::format::*;
use super::types::{Message, QueueStats, Receipt, Sent};
use crate::services::Refusal;
use crate::services::codec::Record;
use crate::services::limits::{COUNT_MAX, REPLY_BYTES, backoff_ms};
use crate::services::store::BY_ID;

const TIMED_OUT: &[u8] = b"the visibility timeout ended";
const LOST: &[u8] = b"the message is lost, because its data is damaged";

fn class_of(stage: Stage) -> Option<u8> {
    match stage {
        Stage::InFlight => Some(IN_FLIGHT),
        Stage::Waiting => Some(WAITING),
        Stage::Blocked => None,
    }
}

pub(super) fn non_empty(bytes: Vec<u8>) -> Option<Vec<u8>> {
    (!bytes.is_empty()).then_some(bytes)
}

impl QueueStore<'_, '_> {
    pub(super) fn send(&mut self, Outgoing { delay_ms, dedup_id, content }: &Outgoing) -> Result<Sent> {
        let id = self.header.last_id + 1;
        if !dedup_id.is_empty() && !planted(Canary::IgnoreDeduplication) {
            if let Some(id) = self.get(DEDUPLICATION, dedup_id)? {
                return Ok(Sent { id, is_duplicate: true });
            }
            self.put_for(self.header.settings.dedup_window_ms, DEDUPLICATION, dedup_id, &id);
        }
        self.header.last_id = id;
        let mut stored = Vec::with_capacity(content.body.len() + content.ordering_key.len() + 16);
        self.wall_ms.write(&mut stored);
        content.write(&mut stored);
        self.put_encoded(MESSAGES, &id.to_be_bytes(), &stored, Expiry::NEVER);
        self.enqueue(id, &content.ordering_key, if planted(Canary::IgnoreDelay) { 0 } else { *delay_ms }, 0)?;
        Ok(Sent { id, is_duplicate: false })
    }

    /// Adds a stored message whose id is above all others in the queue.
    pub(super) fn enqueue(&mut self, id: u64, ordering_key: &[u8], delay_ms: u64, attempts: u32) -> Result<()> {
        let is_ordered = !ordering_key.is_empty() && !planted(Canary::IgnoreOrderingKey);
        if !is_ordered && delay_ms == 0 && attempts == 0 {
            return self.push_fresh(id);
        }
        let stage = if is_ordered && self.append_to_key(ordering_key, id)? { Stage::Blocked } else { Stage::Waiting };
        self.insert(id, &Delivery { stage, due_ms: self.now_ms + delay_ms, attempts, token: 0, is_ordered })
    }

    /// Delivers up to `count` messages. Of the first due message of each kind, the oldest is next,
    /// so a retry does not wait for the backlog.
    pub(super) fn receive(&mut self, count: usize, visibility_ms: u64, token: u64) -> Result<Vec<Message>> {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        let mut first_due = self.first_due_id()?;
        // The bound limits the dead letters that one call makes.
        for _ in 0..count + COUNT_MAX {
            if messages.len() == count || bytes >= REPLY_BYTES {
                break;
            }
            let fresh = self.first_fresh()?.filter(|fresh| first_due.is_none_or(|due| fresh.start < due));
            let (id, attempts, is_ordered) = match (&fresh, first_due) {
                (Some(fresh), _) => (self.pop_fresh(fresh)?, 0, false),
                (None, Some(id)) => {
                    let delivery = self.remove(id)?.ok_or_else(|| self.namespace.damaged("its indexes differ"))?;
                    (id, delivery.attempts, delivery.is_ordered)
                }
                (None, None) => break,
            };
            let due_ms = self.now_ms + visibility_ms;
            let message = self.deliver(id, Delivery { stage: Stage::InFlight, due_ms, attempts, token, is_ordered })?;
            bytes += message.as_ref().map_or(0, |message| message.body.len());
            messages.extend(message);
            if fresh.is_none() {
                first_due = self.first_due_id()?;
            }
        }
        Ok(messages)
    }

    /// Starts the next attempt of a message, or makes it a dead letter.
    fn deliver(&mut self, id: u64, mut delivery: Delivery) -> Result<Option<Message>> {
        if self.is_exhausted(&delivery) {
            return self.add_dead_letter(id, &delivery, TIMED_OUT).map(|()| None);
        }
        let Some((sent_ms, Content { ordering_key, body })) = self.message(id)? else {
            return self.add_dead_letter(id, &delivery, LOST).map(|()| None);
        };
        delivery.attempts = delivery.attempts.saturating_add(1);
        self.insert(id, &delivery)?;
        self.header.delivered += 1;
        let (receipt, ordering_key) = (Receipt { id, token: delivery.token }, non_empty(ordering_key));
        Ok(Some(Message { receipt, body, ordering_key, attempt: delivery.attempts, sent_ms }))
    }

    pub(super) fn ack(&mut self, receipt: Receipt) -> Result<()> {
        let delivery = match self.end_delivery(receipt) {
            Err(_) if planted(Canary::AcceptStaleReceipt) => return Ok(()),
            delivery => delivery?,
        };
        self.release_key(receipt.id, &delivery)?;
        self.delete(MESSAGES, &receipt.id.to_be_bytes());
        self.header.acknowledged += 1;
        Ok(())
    }

    /// Schedules the next attempt, after the backoff unless `delay_ms` is given. Returns false if
    /// the message has none left.
    pub(super) fn retry(&mut self, receipt: Receipt, delay_ms: Option<u64>, reason: &[u8]) -> Result<bool> {
        let delivery = self.end_delivery(receipt)?;
        if self.is_exhausted(&delivery) {
            return self.add_dead_letter(receipt.id, &delivery, reason).map(|()| false);
        }
        let settings = &self.header.settings;
        let delay_ms = delay_ms.unwrap_or(backoff_ms(settings.backoff_ms, settings.backoff_max_ms, delivery.attempts));
        self.insert(receipt.id, &Delivery { stage: Stage::Waiting, due_ms: self.now_ms + delay_ms, ..delivery })?;
        Ok(true)
    }

    pub(super) fn extend(&mut self, receipt: Receipt, visibility_ms: u64) -> Result<()> {
        let delivery = self.end_delivery(receipt)?;
        self.insert(receipt.id, &Delivery { due_ms: self.now_ms + visibility_ms, ..delivery })
    }

    /// Removes a message from the index, if the receipt is valid.
    pub(super) fn end_delivery(&mut self, receipt: Receipt) -> Result<Delivery> {
        let why = match self.delivery(receipt.id)? {
            None => "its message is no longer in this queue",
            Some(delivery) if delivery.token != receipt.token => "it is not from the message's last delivery",
            Some(delivery) if delivery.stage != Stage::InFlight => "its message was rejected",
            Some(delivery) if delivery.due_ms <= self.now_ms => "its visibility timeout has ended",
            Some(delivery) => return self.unindex(receipt.id, delivery),
        };
        Err(Refusal::Stale.error(format_args!("the receipt {receipt} is not valid: {why}")))
    }

    fn is_exhausted(&self, delivery: &Delivery) -> bool {
        (1..=delivery.attempts).contains(&self.header.settings.max_attempts)
    }

    pub(super) fn message(&self, id: u64) -> Result<Option<StoredMessage>> {
        self.get_intact(MESSAGES, &id.to_be_bytes())
    }

    pub(super) fn stats(&self) -> Result<Option<QueueStats>> {
        if !self.exists() {
            return Ok(None);
        }
        let age_ms = |id: Option<u64>| -> Result<u64> {
            let sent_ms = id.map(|id| self.get_intact(MESSAGES, &id.to_be_bytes())).transpose()?.flatten();
            Ok(sent_ms.map_or(0, |sent_ms| self.wall_ms.saturating_sub(sent_ms)))
        };
        let indexed = self.index.tree(BY_ID);
        let first_indexed = indexed.at(0)?.map(|(id, _)| self.parse_id(id)).transpose()?;
        let fresh_age_ms = age_ms(self.first_fresh()?.map(|fresh| fresh.start))?;
        let (in_flight, timed_out) = (self.count(IN_FLIGHT)?, self.count_due(IN_FLIGHT)?);
        let (waiting, due) = (self.count(WAITING)?, self.count_due(WAITING)?);
        let QueueHeader { settings, last_id, fresh, delivered, acknowledged, dead_lettered, .. } = self.header.clone();
        Ok(Some(QueueStats {
            depth: fresh + indexed.len(),
            ready: fresh + timed_out + due,
            in_flight: in_flight - timed_out,
            delayed: waiting - due,
            blocked: indexed.len().saturating_sub(in_flight + waiting),
            prepared: self.count(UNDECIDED)?,
            dead: self.count(DEAD)?,
            oldest_age_ms: fresh_age_ms.max(age_ms(first_indexed)?),
            lag_ms: fresh_age_ms.max(self.overdue_ms(IN_FLIGHT)?).max(self.overdue_ms(WAITING)?),
            sent: last_id,
            delivered,
            acknowledged,
            dead_lettered,
            settings,
        }))
    }

    // -- the index

    pub(super) fn parse_id(&self, id: &[u8]) -> Result<u64> {
        id.try_into().map(u64::from_be_bytes).map_err(|_| self.namespace.damaged("its index has an invalid id"))
    }

    pub(super) fn delivery(&self, id: u64) -> Result<Option<Delivery>> {
        self.index.tree(BY_ID).get(&id.to_be_bytes())?.map(|bytes| self.namespace.decode(bytes)).transpose()
    }

    fn insert(&mut self, id: u64, delivery: &Delivery) -> Result<()> {
        self.index.put(BY_ID, &id.to_be_bytes(), &delivery.encode())?;
        class_of(delivery.stage).map_or(Ok(()), |class| self.schedule(class, delivery.due_ms, &id.to_be_bytes(), &[]))
    }

    fn remove(&mut self, id: u64) -> Result<Option<Delivery>> {
        self.delivery(id)?.map(|delivery| self.unindex(id, delivery)).transpose()
    }

    fn unindex(&mut self, id: u64, delivery: Delivery) -> Result<Delivery> {
        self.index.remove(BY_ID, &id.to_be_bytes())?;
        if let Some(class) = class_of(delivery.stage) {
            self.unschedule(class, delivery.due_ms, &id.to_be_bytes())?;
        }
        Ok(delivery)
    }

    fn first_due_id(&self) -> Result<Option<u64>> {
        let timed_out = self.first_due(IN_FLIGHT)?.filter(|_| !planted(Canary::ForgetRedelivery));
        let first = timed_out.into_iter().chain(self.first_due(WAITING)?).map(|due| due.id).min();
        first.map(|id| self.parse_id(id)).transpose()
    }

    // -- fresh messages

    fn push_fresh(&mut self, id: u64) -> Result<()> {
        let QueueHeader { fresh_start, fresh_end, .. } = self.header;
        if fresh_end != id {
            if fresh_start < fresh_end {
                self.schedule(FRESH, 0, &fresh_end.to_be_bytes(), &fresh_start.to_be_bytes())?;
            }
            self.header.fresh_start = id;
        }
        self.header.fresh_end = id + 1;
        self.header.fresh += 1;
        Ok(())
    }

    fn first_fresh(&self) -> Result<Option<Range<u64>>> {
        let last = self.header.fresh_start..self.header.fresh_end;
        if last.start + self.header.fresh > last.end
            && let Some(first) = self.first(FRESH)?
        {
            return Ok(Some(self.parse_id(first.value)?..self.parse_id(first.id)?));
        }
        Ok((!last.is_empty()).then_some(last))
    }

    fn pop_fresh(&mut self, first: &Range<u64>) -> Result<u64> {
        let (next, end) = (first.start + 1, first.end.to_be_bytes());
        if first.end == self.header.fresh_end {
            self.header.fresh_start = next;
        } else if next < first.end {
            self.schedule(FRESH, 0, &end, &next.to_be_bytes())?;
        } else {
            self.unschedule(FRESH, 0, &end)?;
        }
        self.header.fresh = self.header.fresh.saturating_sub(1);
        Ok(first.start)
    }

    // -- ordering keys

    /// Makes a message the last of its ordering key. Returns whether it has a predecessor.
    fn append_to_key(&mut self, key: &[u8], id: u64) -> Result<bool> {
        let tail: Option<u64> = self.get(TAILS, key)?;
        self.put(TAILS, key, &id);
        match tail {
            // A message whose data was lost could not remove its key's tail.
            Some(tail) if self.delivery(tail)?.is_some() => self.put(SUCCESSORS, &tail.to_be_bytes(), &id),
            Some(_) | None => return Ok(false),
        }
        Ok(true)
    }

    /// Unblocks the successor of a message that leaves the queue.
    pub(super) fn release_key(&mut self, id: u64, delivery: &Delivery) -> Result<()> {
        if !delivery.is_ordered {
            return Ok(());
        }
        if let Some(next) = self.get_intact(SUCCESSORS, &id.to_be_bytes())? {
            self.delete(SUCCESSORS, &id.to_be_bytes());
            if let Some(blocked) = self.delivery(next)? {
                let due_ms = blocked.due_ms.max(self.now_ms);
                self.insert(next, &Delivery { stage: Stage::Waiting, due_ms, ..blocked })?;
            }
        } else if let Some((_, key)) = self.get_intact::<(u64, Vec<u8>)>(MESSAGES, &id.to_be_bytes())? {
            self.delete(TAILS, &key);
        }
        Ok(())
    }
}
