//! Message queues (docs/queues.md). The [parent module](super) has an example.

mod bundles;
mod dead_letters;
mod delivery;
#[doc(hidden)]
pub mod format;
mod index;
mod prepared;
mod rebuild;
mod types;

use std::time::Duration;

use corering_base::error::Result;
use corering_base::pending::Pending;
use corering_format::services::QUEUES;

pub use self::format::QueueSettings;
use self::format::{IN_FLIGHT, Outgoing, QueueHeader, UNDECIDED, WAITING};
pub use self::types::{
    DeadLetter, DeadLetters, Message, NewMessage, QueueConfig, QueueStats, Receipt, Retry, Sent, Undecided,
};
use super::limits::{check_count, check_name, millis, positive_millis, truncate_reason};
use super::namespace::{self, Namespace};
use super::rebuild::Rebuild;
use super::store::Store;
use super::{Call, Poll};
use crate::client::{Client, Keys, WriteOptions};

/// The maximum size of a message's body.
pub const BODY_MAX: usize = 16 << 20;
/// What a message counts towards the size of a commit, beyond its body.
const MESSAGE_BYTES: usize = 64;

type QueueStore<'s, 'e> = Store<'s, 'e, QueueHeader>;

/// The name of a queue. Its methods check their arguments and build calls. The first call that
/// stores something creates the queue.
///
/// A call with a receipt fails with [`Refusal::Stale`](super::Refusal::Stale) once the visibility
/// timeout has ended or the delivery was acknowledged or rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Queue(Namespace);

fn size_of_message(message: &Outgoing) -> usize {
    MESSAGE_BYTES + message.dedup_id.len() + message.content.ordering_key.len() + message.content.body.len()
}

fn visibility_ms(time: Option<Duration>) -> Result<Option<u64>> {
    time.map(|time| positive_millis("the visibility timeout", time)).transpose()
}

fn transaction_id(id: &[u8]) -> Result<Vec<u8>> {
    check_name("a transaction id", id).map(|()| id.to_vec())
}

impl QueueStore<'_, '_> {
    fn or_default_visibility(&self, ms: Option<u64>) -> u64 {
        ms.unwrap_or(self.header.settings.visibility_ms)
    }
}

impl DeadLetters {
    fn validate(&self) -> Result<()> {
        match self {
            DeadLetters::Oldest(count) => check_count("dead letters", *count),
            DeadLetters::Ids(ids) => check_count("dead letters", ids.len()),
        }
    }
}

impl Queue {
    /// Checks a name. The queue is on the shard of a key with that name.
    pub fn named(name: impl AsRef<[u8]>) -> Result<Queue> {
        Namespace::new(QUEUES, name.as_ref()).map(Queue)
    }

    pub fn name(&self) -> &[u8] {
        &self.0.name
    }

    /// Changes settings. Messages that are in flight or delayed keep their times.
    pub fn configure(&self, config: QueueConfig) -> Result<Call<()>> {
        let visibility_ms = visibility_ms(config.visibility)?;
        let backoff_ms = config.backoff.map(|time| millis("the backoff", time)).transpose()?;
        let backoff_max_ms = config.backoff_max.map(|time| millis("the maximum backoff", time)).transpose()?;
        let window = config.dedup_window.map(|time| positive_millis("the deduplication window", time)).transpose()?;
        Ok(self.0.call(0, move |store: &mut QueueStore<'_, '_>, _| {
            let old = &store.header.settings;
            store.header.settings = QueueSettings {
                visibility_ms: visibility_ms.unwrap_or(old.visibility_ms),
                max_attempts: config.max_attempts.unwrap_or(old.max_attempts),
                backoff_ms: backoff_ms.unwrap_or(old.backoff_ms),
                backoff_max_ms: backoff_max_ms.unwrap_or(old.backoff_max_ms),
                dedup_window_ms: window.unwrap_or(old.dedup_window_ms),
            };
            store.create();
            Ok(())
        }))
    }

    /// Sends a message.
    pub fn send(&self, message: NewMessage) -> Result<Call<Sent>> {
        let message = message.validate()?;
        Ok(self.0.call(size_of_message(&message), move |store: &mut QueueStore<'_, '_>, _| store.send(&message)))
    }

    /// Sends several messages, in order and atomically.
    pub fn send_many(&self, messages: Vec<NewMessage>) -> Result<Call<Vec<Sent>>> {
        check_count("messages", messages.len())?;
        let messages: Vec<_> = messages.into_iter().map(NewMessage::validate).collect::<Result<_>>()?;
        Ok(self.0.call(messages.iter().map(size_of_message).sum(), move |store: &mut QueueStore<'_, '_>, _| {
            store.send_many(&messages)
        }))
    }

    /// Receives up to `count` messages, and hides them for `visibility` or the queue's default. It
    /// stops early once it has 4 MiB.
    pub fn receive(&self, count: usize, visibility: Option<Duration>) -> Result<Poll<Vec<Message>>> {
        check_count("messages", count)?;
        let visibility_ms = visibility_ms(visibility)?;
        let call = self.0.call(count * MESSAGE_BYTES, move |store: &mut QueueStore<'_, '_>, tx| {
            let messages = store.receive(count, store.or_default_visibility(visibility_ms), tx.unique_number())?;
            store.polled(messages, &[IN_FLIGHT, WAITING])
        });
        Ok(Poll::new("receive", call))
    }

    /// Deletes received messages: all of them, or none if a receipt is stale.
    pub fn ack(&self, receipts: Vec<Receipt>) -> Result<Call<()>> {
        check_count("receipts", receipts.len())?;
        Ok(self.0.call(receipts.len() * MESSAGE_BYTES, move |store: &mut QueueStore<'_, '_>, _| store.ack(&receipts)))
    }

    /// Ends a delivery as failed. The result is true if the message will be delivered again, and
    /// false if it became a dead letter, which keeps `reason`.
    pub fn reject(&self, receipt: Receipt, retry: Retry, reason: &[u8]) -> Result<Call<bool>> {
        let delay_ms = if let Retry::After(delay) = retry { Some(millis("the delay", delay)?) } else { None };
        let reason = truncate_reason(reason);
        Ok(self.0.call(MESSAGE_BYTES + reason.len(), move |store: &mut QueueStore<'_, '_>, _| match retry {
            Retry::Backoff | Retry::After(_) => store.retry(receipt, delay_ms, &reason),
            Retry::Never => {
                let delivery = store.end_delivery(receipt)?;
                store.add_dead_letter(receipt.id, &delivery, &reason).map(|()| false)
            }
        }))
    }

    /// Gives back a message that its consumer has not looked at. It is due at once, and the delivery
    /// does not count as an attempt.
    pub fn release(&self, receipt: Receipt) -> Call<()> {
        self.0.call(MESSAGE_BYTES, move |store: &mut QueueStore<'_, '_>, _| store.release(receipt))
    }

    /// Restarts the visibility timeout of a delivery. The receipt stays the same.
    pub fn extend(&self, receipt: Receipt, visibility: Option<Duration>) -> Result<Call<()>> {
        let visibility_ms = visibility_ms(visibility)?;
        Ok(self.0.call(MESSAGE_BYTES, move |store: &mut QueueStore<'_, '_>, _| {
            store.extend(receipt, store.or_default_visibility(visibility_ms))
        }))
    }

    /// Stores a message that is sent only by [`Queue::commit`]. Without a decision after
    /// `check_after`, by default the visibility timeout, [`Queue::check`] returns it.
    ///
    /// The result is false if `id` is prepared or committed already. Refused if it was rolled back.
    pub fn prepare(&self, id: &[u8], message: NewMessage, check_after: Option<Duration>) -> Result<Call<bool>> {
        let (id, message) = (transaction_id(id)?, message.validate()?);
        let check_ms = check_after.map(|time| millis("the time until the check", time)).transpose()?;
        Ok(self.0.call(size_of_message(&message), move |store: &mut QueueStore<'_, '_>, _| {
            store.prepare(&id, &message, store.or_default_visibility(check_ms))
        }))
    }

    /// Sends a prepared message, unless that was done already. Refused if `id` was rolled back or
    /// is unknown. Decisions are remembered for a day.
    pub fn commit(&self, id: &[u8]) -> Result<Call<Sent>> {
        let id = transaction_id(id)?;
        Ok(self.0.call(MESSAGE_BYTES, move |store: &mut QueueStore<'_, '_>, _| store.commit(&id)))
    }

    /// Discards a prepared message. The result says whether there was one. Refused if `id` was
    /// committed.
    pub fn rollback(&self, id: &[u8]) -> Result<Call<bool>> {
        let id = transaction_id(id)?;
        Ok(self.0.call(MESSAGE_BYTES, move |store: &mut QueueStore<'_, '_>, _| store.rollback(&id)))
    }

    /// Returns up to `count` prepared messages whose decision is overdue, and hides them from other
    /// checkers for `visibility` or the queue's default.
    pub fn check(&self, count: usize, visibility: Option<Duration>) -> Result<Poll<Vec<Undecided>>> {
        check_count("messages", count)?;
        let visibility_ms = visibility_ms(visibility)?;
        let call = self.0.call(count * MESSAGE_BYTES, move |store: &mut QueueStore<'_, '_>, _| {
            let undecided = store.check(count, store.or_default_visibility(visibility_ms))?;
            store.polled(undecided, &[UNDECIDED])
        });
        Ok(Poll::new("check", call))
    }

    /// Lists up to `count` dead letters with ids above `after`. It stops early once it has 4 MiB.
    pub fn dead_letters(&self, after: u64, count: usize) -> Result<Call<Vec<DeadLetter>>> {
        check_count("dead letters", count)?;
        Ok(self.0.query(move |store: &QueueStore<'_, '_>| store.dead_letters(after, count)))
    }

    /// Sends dead letters again, as new messages. The result is their number.
    pub fn redrive(&self, selection: DeadLetters) -> Result<Call<u64>> {
        selection.validate()?;
        Ok(self.0.call(0, move |store: &mut QueueStore<'_, '_>, _| {
            store.remove_dead_letters(&selection, QueueStore::send_again)
        }))
    }

    /// Deletes dead letters. The result is their number.
    pub fn discard(&self, selection: DeadLetters) -> Result<Call<u64>> {
        selection.validate()?;
        Ok(self
            .0
            .call(0, move |store: &mut QueueStore<'_, '_>, _| store.remove_dead_letters(&selection, |_, _| Ok(()))))
    }

    /// Like [`Client::queue_stats`], as a call.
    pub fn stats(&self) -> Call<Option<QueueStats>> {
        self.0.query(|store: &QueueStore<'_, '_>| store.stats())
    }
}

impl Client {
    /// Lists the first `count` queue names that follow `after`, which is empty at first.
    pub fn queues(&self, after: &[u8], count: usize) -> Result<Vec<Vec<u8>>> {
        namespace::list(self, QUEUES, after, count)
    }

    /// Returns the state of a queue, if it exists. It visits no messages and does not wait.
    pub fn queue_stats(&self, queue: &Queue) -> Result<Option<QueueStats>> {
        self.look(queue.name(), |view| queue.0.read(view, |store: &QueueStore<'_, '_>| store.stats()))?
    }

    /// Deletes a queue with all its messages and settings, in constant time. The result says
    /// whether it existed.
    pub fn delete_queue(&self, queue: &Queue) -> Pending<bool> {
        let namespace = queue.0.clone();
        self.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| namespace.delete(tx))
    }

    /// Like [`Client::delete_queue`], but keeps the queue's settings and totals. The result is the
    /// number of deleted messages, including dead and prepared ones.
    pub fn purge_queue(&self, queue: &Queue) -> Pending<u64> {
        let namespace = queue.0.clone();
        self.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| {
            let deleted = namespace.update(tx, |store: &mut QueueStore<'_, '_>, _| {
                if !store.exists() {
                    return Ok(None);
                }
                let count = QueueHeader::count(store)?;
                store.header.reset();
                store.create();
                Ok(Some(count))
            })?;
            deleted.map_or(Ok(0), |deleted| tx.delete_range(namespace.data()).map(|()| deleted))
        })
    }
}
