//! The C types of message queues.

#![allow(non_camel_case_types)]

use crate::engine::services::queue::{DeadLetter, Message, QueueStats, Sent, Undecided};
use crate::op::corering_bytes;
use crate::raw::c_struct;
use crate::reply::Arena;

/// What a `corering_mq_op` does. Each kind names the fields that it uses besides `queue`, and those
/// of its reply. A "write" can also be part of a transaction or batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_mq_kind {
    /// Write. Sends `count` `messages` atomically. Reply: `sent`; `number` is the first id.
    CORERING_MQ_SEND = 1,
    /// Waits up to `wait_ms`, receives up to `count` messages, and hides them for `visibility_ms`.
    /// Reply: `messages`, none after the timeout.
    CORERING_MQ_RECEIVE = 2,
    /// Write. Deletes the messages of `count` `receipts`: all, or none if one is STALE.
    CORERING_MQ_ACK = 3,
    /// Write. Ends the delivery `receipt` as failed, with `retry` and `reason`; or STALE. Reply:
    /// `number` is 1 if it will be delivered again, and 0 if it became a dead letter.
    CORERING_MQ_REJECT = 4,
    /// Write. Restarts the visibility timeout of `receipt` with `visibility_ms`; or STALE.
    CORERING_MQ_EXTEND = 5,
    /// Write. Stores the one message at `messages` under `transaction_id`; `count` is 1. If it is
    /// undecided after `visibility_ms`, CHECK returns it. WRONG_STATE after a rollback. Reply:
    /// `number` is 0 if it was prepared or committed already.
    CORERING_MQ_PREPARE = 6,
    /// Write. Sends the prepared message `transaction_id`, once; or UNKNOWN_ID, or WRONG_STATE
    /// after a rollback. Reply: as for SEND.
    CORERING_MQ_COMMIT = 7,
    /// Write. Discards the prepared message `transaction_id`; or WRONG_STATE after a commit. Reply:
    /// `number` is 1 if there was one.
    CORERING_MQ_ROLLBACK = 8,
    /// Like RECEIVE, for prepared messages whose decision is overdue.
    CORERING_MQ_CHECK = 9,
    /// Lists up to `count` dead letters with ids above `after`. Reply: `messages`.
    CORERING_MQ_DEAD_LETTERS = 10,
    /// Write. Sends `count` dead letters again: `ids`, or the oldest if that is null. Reply: their
    /// `number`.
    CORERING_MQ_REDRIVE = 11,
    /// Write. Like REDRIVE, but deletes them.
    CORERING_MQ_DISCARD = 12,
    /// Write. Changes those `settings` that `changes` selects.
    CORERING_MQ_CONFIGURE = 13,
    /// Reply: `mq_stats`; or NOT_FOUND.
    CORERING_MQ_STATS = 14,
    /// Deletes all messages, including dead and prepared ones. Reply: their `number`.
    CORERING_MQ_PURGE = 15,
    /// Deletes the queue with its messages and settings. Reply: `number` is 1 if it existed.
    CORERING_MQ_DELETE = 16,
    /// Lists up to `count` names that follow `queue`, which is empty at first. Reply: `names`.
    CORERING_MQ_LIST = 17,
    /// Write. Gives back the delivery `receipt`, which nobody has looked at, for example after a
    /// cancelled wait; or STALE. It does not count as an attempt.
    CORERING_MQ_RELEASE = 18,
}

/// When a rejected message is delivered again, if it has attempts left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_mq_retry {
    /// After the queue's exponential backoff.
    CORERING_MQ_RETRY_BACKOFF = 0,
    /// After the operation's `delay_ms`.
    CORERING_MQ_RETRY_AFTER = 1,
    /// It becomes a dead letter at once.
    CORERING_MQ_RETRY_NEVER = 2,
}

/// Flags that select fields of `corering_mq_settings`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_mq_changes {
    CORERING_MQ_SET_VISIBILITY = 1,
    CORERING_MQ_SET_MAX_ATTEMPTS = 2,
    CORERING_MQ_SET_BACKOFF = 4,
    CORERING_MQ_SET_BACKOFF_MAX = 8,
    CORERING_MQ_SET_DEDUP_WINDOW = 16,
}

/// The settings of a message queue.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_mq_settings {
    /// How long a received message stays invisible. Default: 30 s.
    pub visibility_ms: u64,
    /// Deliveries before a message becomes a dead letter; 0: no limit. Default: 10.
    pub max_attempts: u32,
    /// The pause after the first rejection. It doubles with each attempt. Default: 1 s.
    pub backoff_ms: u64,
    /// The longest such pause. Default: 5 minutes.
    pub backoff_max_ms: u64,
    /// How long a deduplication id is remembered. Default: 5 minutes.
    pub dedup_window_ms: u64,
}

/// A message to send.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_mq_new_message {
    /// Up to 16 MiB.
    pub body: corering_bytes,
    /// It is not delivered before this time has passed.
    pub delay_ms: u64,
    /// A later send with this id, within the deduplication window, sends nothing. Null: none.
    pub dedup_id: corering_bytes,
    /// Messages with the same key are delivered in order, one at a time. Null: none.
    pub ordering_key: corering_bytes,
    /// Zero.
    pub reserved: [u64; 2],
}

/// Identifies one delivery of a message, until its visibility timeout ends.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_mq_receipt {
    /// The message's id.
    pub id: u64,
    pub token: u64,
}

/// An operation on a message queue (docs/queues.md). Fields that its kind does not use must be zero.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_mq_op {
    /// The size of this struct as the program was compiled: sizeof(corering_mq_op).
    pub struct_size: usize,
    /// A `corering_mq_kind`.
    pub kind: u32,
    /// For writes, RECEIVE and CHECK: a `corering_durability`.
    pub durability: u32,
    /// For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
    pub interval_ms: u32,
    /// A `corering_mq_retry`.
    pub retry: u32,
    /// The queue's name: 1 to 255 bytes. The first write creates the queue.
    pub queue: corering_bytes,
    /// 1 to 1000.
    pub count: usize,
    pub messages: *const corering_mq_new_message,
    pub receipts: *const corering_mq_receipt,
    pub ids: *const u64,
    pub receipt: corering_mq_receipt,
    /// 1 to 255 bytes.
    pub transaction_id: corering_bytes,
    /// Truncated to 1024 bytes.
    pub reason: corering_bytes,
    /// 0 does not wait; CORERING_WAIT_FOREVER has no timeout.
    pub wait_ms: u64,
    /// 0: the queue's setting.
    pub visibility_ms: u64,
    /// For CORERING_MQ_RETRY_AFTER.
    pub delay_ms: u64,
    pub after: u64,
    /// Any of `corering_mq_changes`.
    pub changes: u32,
    pub settings: corering_mq_settings,
}

/// The result of sending one message.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_mq_sent {
    /// A queue numbers its messages from 1.
    pub id: u64,
    /// Nothing was sent, and `id` is that of the earlier message.
    pub is_duplicate: bool,
}

/// A received message, a dead letter or an undecided prepared message.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_mq_message {
    /// A dead letter has only the id, and a prepared message has zeroes.
    pub receipt: corering_mq_receipt,
    pub body: corering_bytes,
    /// Null if it has none.
    pub ordering_key: corering_bytes,
    /// The number of deliveries or checks, including this one.
    pub attempt: u32,
    /// When it was sent or prepared, in milliseconds since 1970.
    pub sent_ms: u64,
    /// For a dead letter: why its last attempt failed.
    pub reason: corering_bytes,
    /// For a prepared message.
    pub transaction_id: corering_bytes,
    /// Zero.
    pub reserved: [u64; 2],
}

/// The state of a message queue. Later versions may append fields.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_mq_stats {
    /// The sum of `ready`, `in_flight`, `delayed` and `blocked`.
    pub depth: u64,
    pub ready: u64,
    pub in_flight: u64,
    /// Messages that wait for their delay or backoff.
    pub delayed: u64,
    /// Messages that wait for an earlier one of their ordering key.
    pub blocked: u64,
    pub prepared: u64,
    pub dead: u64,
    /// The time since the oldest message in `depth` was sent.
    pub oldest_age_ms: u64,
    /// The longest time for which a ready message has been deliverable.
    pub lag_ms: u64,
    /// This and the following counts are totals since the queue was created.
    pub sent: u64,
    pub delivered: u64,
    pub acknowledged: u64,
    pub dead_lettered: u64,
    pub settings: corering_mq_settings,
}

c_struct!(plain corering_mq_new_message, corering_mq_receipt);
c_struct!(growing corering_mq_op, first_len 200);

impl From<Sent> for corering_mq_sent {
    fn from(Sent { id, is_duplicate }: Sent) -> Self {
        Self { id, is_duplicate }
    }
}

impl corering_mq_message {
    pub(crate) fn received(arena: &mut Arena, message: Message) -> Self {
        Self {
            receipt: corering_mq_receipt { id: message.receipt.id, token: message.receipt.token },
            body: arena.bytes(message.body),
            ordering_key: arena.optional(message.ordering_key),
            attempt: message.attempt,
            sent_ms: message.sent_ms,
            ..Self::default()
        }
    }

    pub(crate) fn dead(arena: &mut Arena, letter: DeadLetter) -> Self {
        Self {
            receipt: corering_mq_receipt { id: letter.id, token: 0 },
            body: arena.bytes(letter.body),
            ordering_key: arena.optional(letter.ordering_key),
            attempt: letter.attempts,
            sent_ms: letter.sent_ms,
            reason: arena.bytes(letter.reason),
            ..Self::default()
        }
    }

    pub(crate) fn undecided(arena: &mut Arena, message: Undecided) -> Self {
        Self {
            body: arena.bytes(message.body),
            attempt: message.check,
            sent_ms: message.prepared_ms,
            transaction_id: arena.bytes(message.transaction_id),
            ..Self::default()
        }
    }
}

impl From<QueueStats> for corering_mq_stats {
    fn from(stats: QueueStats) -> Self {
        Self {
            depth: stats.depth,
            ready: stats.ready,
            in_flight: stats.in_flight,
            delayed: stats.delayed,
            blocked: stats.blocked,
            prepared: stats.prepared,
            dead: stats.dead,
            oldest_age_ms: stats.oldest_age_ms,
            lag_ms: stats.lag_ms,
            sent: stats.sent,
            delivered: stats.delivered,
            acknowledged: stats.acknowledged,
            dead_lettered: stats.dead_lettered,
            settings: corering_mq_settings {
                visibility_ms: stats.settings.visibility_ms,
                max_attempts: stats.settings.max_attempts,
                backoff_ms: stats.settings.backoff_ms,
                backoff_max_ms: stats.settings.backoff_max_ms,
                dedup_window_ms: stats.settings.dedup_window_ms,
            },
        }
    }
}
