//! The arguments and results of a queue's calls.

use std::fmt;
use std::time::Duration;

use corering_base::error::{Error, Result};

use super::BODY_MAX;
use super::format::{Content, Outgoing, QueueSettings};
use crate::services::Deferrable;
use crate::services::limits::{check_name, millis};

/// A message to send.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NewMessage {
    /// Up to [`BODY_MAX`] bytes.
    pub body: Vec<u8>,
    /// The message is not delivered before this time has passed.
    pub delay: Duration,
    /// A later send with the same id, within the queue's deduplication window, sends nothing.
    pub dedup_id: Option<Vec<u8>>,
    /// Messages with the same key are delivered in the order of their sends, one at a time.
    pub ordering_key: Option<Vec<u8>>,
}

impl NewMessage {
    /// Returns a message without options.
    pub fn new(body: impl Into<Vec<u8>>) -> NewMessage {
        NewMessage { body: body.into(), ..NewMessage::default() }
    }

    pub(super) fn validate(self) -> Result<Outgoing> {
        let NewMessage { body, delay, dedup_id, ordering_key } = self;
        if body.len() > BODY_MAX {
            return Err(Error::ValueTooLarge { len: body.len() as u64, max: BODY_MAX as u64 });
        }
        dedup_id.iter().try_for_each(|id| check_name("a deduplication id", id))?;
        ordering_key.iter().try_for_each(|key| check_name("an ordering key", key))?;
        let content = Content { ordering_key: ordering_key.unwrap_or_default(), body };
        Ok(Outgoing { delay_ms: millis("the delay", delay)?, dedup_id: dedup_id.unwrap_or_default(), content })
    }
}

/// The result of a send. A transaction or batch reports the id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sent {
    /// The message's id. A queue numbers its messages from 1.
    pub id: u64,
    /// Nothing was sent, and `id` is that of the earlier message.
    pub is_duplicate: bool,
}

impl Deferrable for Sent {
    fn to_number(&self) -> i64 {
        self.id as i64
    }
}

/// Identifies one delivery of a message, until its visibility timeout ends. As text: `id-token`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Receipt {
    /// The message's id.
    pub id: u64,
    /// Differs between all receives of the database, and increases.
    pub token: u64,
}

impl Receipt {
    /// Parses the text form.
    pub fn parse(text: &[u8]) -> Result<Receipt> {
        let parse = || {
            let (id, token) = std::str::from_utf8(text).ok()?.split_once('-')?;
            Some(Receipt { id: id.parse().ok()?, token: token.parse().ok()? })
        };
        parse().ok_or_else(|| Error::invalid("a receipt has the form 7-1234; pass the one that the receive returned"))
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.id, self.token)
    }
}

/// A received message.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Message {
    /// Acknowledges, rejects or extends this delivery. It also holds the message's id.
    pub receipt: Receipt,
    pub body: Vec<u8>,
    pub ordering_key: Option<Vec<u8>>,
    /// The number of this delivery, from 1.
    pub attempt: u32,
    /// When it was sent, in Unix milliseconds.
    pub sent_ms: u64,
}

/// When a rejected message is delivered again, if it has attempts left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    /// After the queue's exponential backoff.
    Backoff,
    After(Duration),
    /// It becomes a dead letter at once.
    Never,
}

/// A message in a queue's dead-letter queue.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DeadLetter {
    pub id: u64,
    pub body: Vec<u8>,
    pub ordering_key: Option<Vec<u8>>,
    pub attempts: u32,
    /// When it was sent, in Unix milliseconds.
    pub sent_ms: u64,
    /// Why its last attempt failed.
    pub reason: Vec<u8>,
}

/// Selects dead letters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeadLetters {
    /// Up to this many with the lowest ids; fewer if their bodies exceed 4 MiB.
    Oldest(usize),
    /// Those with these ids. Other ids are ignored.
    Ids(Vec<u64>),
}

/// A prepared message that was neither committed nor rolled back in time.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Undecided {
    pub transaction_id: Vec<u8>,
    pub body: Vec<u8>,
    /// The number of this check, from 1.
    pub check: u32,
    /// When it was prepared, in Unix milliseconds.
    pub prepared_ms: u64,
}

/// Changes to the [`QueueSettings`]. `None` keeps a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QueueConfig {
    pub visibility: Option<Duration>,
    pub max_attempts: Option<u32>,
    pub backoff: Option<Duration>,
    pub backoff_max: Option<Duration>,
    pub dedup_window: Option<Duration>,
}

/// The state of a queue.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct QueueStats {
    /// The sum of `ready`, `in_flight`, `delayed` and `blocked`.
    pub depth: u64,
    /// Messages that a receive would find.
    pub ready: u64,
    /// Received messages whose visibility timeout has not ended. If over 1,000 receives have timed
    /// out, some of their messages still count here.
    pub in_flight: u64,
    /// Messages that wait for their delay or backoff.
    pub delayed: u64,
    /// Messages that wait for an earlier one of their ordering key.
    pub blocked: u64,
    /// Undecided prepared messages.
    pub prepared: u64,
    /// Messages in the dead-letter queue.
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
    pub settings: QueueSettings,
}
