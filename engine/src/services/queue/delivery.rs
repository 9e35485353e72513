//! The life of a message, from its send to its acknowledgement (docs/internals/services.md).
//!
//! Guards: each message is fresh, waiting, blocked, in flight or dead, and at most one receipt for
//! it is valid. Of the messages of an ordering key, all but the first are blocked.

use std::ops::Range;

use corering_base::canary::{Canary, planted};
use corering_base::error::Result;

use super::QueueStore;
use super::bundles::{NewBundle, StoredMessage};
use super::format::*;
use super::index::IndexEntry;
use super::types::{Message, Receipt, Sent};
use crate::services::Refusal;
use crate::services::limits::{COUNT_MAX, REPLY_BYTES, backoff_ms};

const TIMED_OUT: &[u8] = b"the visibility timeout ended";
const LOST: &[u8] = b"the message is lost, because its data is damaged";

pub(super) fn non_empty(bytes: &[u8]) -> Option<Vec<u8>> {
    (!bytes.is_empty()).then(|| bytes.to_vec())
}

impl QueueStore<'_, '_> {
    pub(super) fn send(&mut self, message: &Outgoing) -> Result<Sent> {
        let mut bundle = NewBundle::default();
        self.send_in(&mut bundle, message).inspect(|_| self.store_bundle(&mut bundle))
    }

    pub(super) fn send_many(&mut self, messages: &[Outgoing]) -> Result<Vec<Sent>> {
        let (mut bundle, mut sent) = (NewBundle::default(), Vec::with_capacity(messages.len()));
        for message in messages {
            self.check_size()?;
            sent.push(self.send_in(&mut bundle, message)?);
            // Such a message may stay long after its neighbours.
            if message.delay_ms > 0 || !message.content.ordering_key.is_empty() {
                self.store_bundle(&mut bundle);
            }
        }
        self.store_bundle(&mut bundle);
        Ok(sent)
    }

    fn send_in(&mut self, bundle: &mut NewBundle, Outgoing { delay_ms, dedup_id, content }: &Outgoing) -> Result<Sent> {
        let id = self.header.last_id + 1;
        if !dedup_id.is_empty() && !planted(Canary::IgnoreDeduplication) {
            if let Some(id) = self.get(DEDUPLICATION, dedup_id)? {
                return Ok(Sent { id, is_duplicate: true });
            }
            self.put_for(self.header.settings.dedup_window_ms, DEDUPLICATION, dedup_id, &id);
        }
        self.header.last_id = id;
        self.add_to_bundle(bundle, id, content);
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
        self.insert(id, &Delivery { stage, due_ms: self.now_ms + delay_ms, attempts, token: 0, is_ordered, earlier: 0 })
    }

    /// Delivers up to `count` messages. Of the first due message of each kind, the oldest is next,
    /// so a retry does not wait for the backlog.
    pub(super) fn receive(&mut self, count: usize, visibility_ms: u64, token: u64) -> Result<Vec<Message>> {
        let (mut messages, mut bytes, mut group) = (Vec::new(), 0, 0..0);
        let due_ms = self.now_ms + visibility_ms;
        let first = Delivery { stage: Stage::InFlight, due_ms, attempts: 1, token, is_ordered: false, earlier: 0 };
        let mut first_due = self.first_due_id()?;
        // The bound limits the dead letters that one call makes.
        for _ in 0..count + COUNT_MAX {
            if messages.len() == count || bytes >= REPLY_BYTES {
                break;
            }
            let fresh = self.first_fresh()?.filter(|fresh| first_due.is_none_or(|due| fresh.start < due));
            let before = messages.len();
            match (fresh, first_due) {
                (Some(fresh), _) => {
                    if fresh.start != group.end {
                        self.insert_group(std::mem::replace(&mut group, fresh.start..fresh.start), &first)?;
                    }
                    let end = fresh.end.min(fresh.start + (count - before) as u64);
                    let delivered = self.deliver(fresh.start..end, &first, &mut messages)?;
                    self.pop_fresh(&fresh, delivered.max(1))?;
                    group.end += delivered;
                }
                (None, Some(id)) => {
                    self.deliver_indexed(id, &first, &mut messages)?;
                    first_due = self.first_due_id()?;
                }
                (None, None) => break,
            }
            bytes += messages[before..].iter().map(|message| message.body.len()).sum::<usize>();
        }
        self.insert_group(group, &first).map(|()| messages)
    }

    /// Starts the next attempt of a message that is due, or makes it a dead letter.
    fn deliver_indexed(&mut self, id: u64, first: &Delivery, out: &mut Vec<Message>) -> Result<()> {
        let entry = self.find(id)?.ok_or_else(|| self.namespace.damaged("its indexes differ"))?;
        let last = self.remove(id..id + 1, entry)?;
        if self.is_exhausted(&last) {
            return self.add_dead_letter(id, &last, TIMED_OUT);
        }
        let next = Delivery { attempts: last.attempts.saturating_add(1), is_ordered: last.is_ordered, ..*first };
        let delivered = self.deliver(id..id + 1, &next, out)?;
        self.insert_group(id..id + delivered, &next)
    }

    /// Reads messages for their consumer, as far as they share a bundle, and returns their number. If
    /// the first is lost, it becomes a dead letter.
    fn deliver(&mut self, ids: Range<u64>, delivery: &Delivery, out: &mut Vec<Message>) -> Result<u64> {
        let (before, wanted) = (out.len(), (ids.end - ids.start) as usize);
        out.reserve(wanted);
        for StoredMessage { id, sent_ms, ordering_key, body } in self.messages_from(ids.start)?.take(wanted) {
            let (receipt, ordering_key) = (Receipt { id, token: delivery.token }, non_empty(ordering_key));
            out.push(Message { receipt, body: body.to_vec(), ordering_key, attempt: delivery.attempts, sent_ms });
        }
        let delivered = (out.len() - before) as u64;
        if delivered == 0 {
            self.add_dead_letter(ids.start, delivery, LOST)?;
        }
        self.header.delivered += delivered;
        Ok(delivered)
    }

    pub(super) fn ack(&mut self, mut receipts: &[Receipt]) -> Result<()> {
        while let Some(&Receipt { id: first, token }) = receipts.first() {
            let entry = match self.check_receipt(receipts[0]) {
                Err(_) if planted(Canary::AcceptStaleReceipt) => return Ok(()),
                entry => entry?,
            };
            let expected = (first..entry.ids.end).map(|id| Receipt { id, token });
            let count = expected.zip(receipts).take_while(|(expected, given)| expected == *given).count();
            let ids = first..first + count as u64;
            let delivery = self.remove(ids.clone(), entry)?;
            self.release_key(first, &delivery)?;
            self.delete_messages(ids)?;
            self.header.acknowledged += count as u64;
            receipts = &receipts[count..];
        }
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

    pub(super) fn release(&mut self, receipt: Receipt) -> Result<()> {
        let delivery = self.end_delivery(receipt)?;
        let attempts = delivery.attempts.saturating_sub(1);
        self.insert(receipt.id, &Delivery { stage: Stage::Waiting, due_ms: self.now_ms, attempts, ..delivery })
    }

    pub(super) fn extend(&mut self, receipt: Receipt, visibility_ms: u64) -> Result<()> {
        let delivery = self.end_delivery(receipt)?;
        self.insert(receipt.id, &Delivery { due_ms: self.now_ms + visibility_ms, ..delivery })
    }

    /// Removes a message from the index, if the receipt is valid.
    pub(super) fn end_delivery(&mut self, receipt: Receipt) -> Result<Delivery> {
        let entry = self.check_receipt(receipt)?;
        self.remove(receipt.id..receipt.id + 1, entry)
    }

    fn check_receipt(&self, receipt: Receipt) -> Result<IndexEntry> {
        let why = match self.find(receipt.id)? {
            None => "its message is not in flight in this queue",
            Some(entry) if entry.delivery.token != receipt.token => "it is not from the message's last delivery",
            Some(entry) if entry.delivery.stage != Stage::InFlight => "its message was rejected",
            Some(entry) if entry.delivery.due_ms <= self.now_ms => "its visibility timeout has ended",
            Some(entry) => return Ok(entry),
        };
        Err(Refusal::Stale.error(format_args!("the receipt {receipt} is not valid: {why}")))
    }

    fn is_exhausted(&self, delivery: &Delivery) -> bool {
        (1..=delivery.attempts).contains(&self.header.settings.max_attempts)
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
        } else if let Some(key) = self.message(id)?.map(|message| message.ordering_key.to_vec()) {
            self.delete(TAILS, &key);
        }
        Ok(())
    }
}
