//! The stored records of a queue (`../codec.rs` has the encoding). Message ids in keys take 8 bytes
//! and are big-endian.
//!
//! ```text
//!  table             id                  record
//!  'm' MESSAGES      first message id    1 to 32 times: Unix milliseconds of the send, Content
//!  'd' DEDUPLICATION deduplication id    message id; expires
//!  't' TAILS         ordering key        id of its last message
//!  'n' SUCCESSORS    message id          id of the next message of its ordering key
//!  'p' PREPARED      transaction id      Prepared
//!  'x' DECISIONS     transaction id      message id, or 0 after a rollback; expires
//!
//!  index by id       message id          Delivery, for each message that is neither fresh nor dead
//!
//!  class by time     time                id               value
//!  0 IN_FLIGHT       end of visibility   message id
//!  1 WAITING         deliverable from    message id
//!  2 FRESH           0                   end of a range   its first message id
//!  3 UNDECIDED       next check          transaction id
//!  4 DEAD            0                   message id       Death
//!  5 PARTLY_DELETED  0                   first message id a bit for each deleted message of the bundle
//! ```

use super::super::codec::record;

pub const MESSAGES: u8 = b'm';
pub const DEDUPLICATION: u8 = b'd';
pub const TAILS: u8 = b't';
pub const SUCCESSORS: u8 = b'n';
pub const PREPARED: u8 = b'p';
pub const DECISIONS: u8 = b'x';

pub const IN_FLIGHT: u8 = 0;
pub const WAITING: u8 = 1;
pub const FRESH: u8 = 2;
pub const UNDECIDED: u8 = 3;
pub const DEAD: u8 = 4;
pub const PARTLY_DELETED: u8 = 5;

record! {
    /// The settings of a queue.
    pub struct QueueSettings {
        /// How long a received message stays invisible. Default: 30 s.
        pub visibility_ms: u64,
        /// Deliveries before a message becomes a dead letter, or 0 for no limit. Default: 10.
        pub max_attempts: u32,
        /// The pause after the first rejection. It doubles with each attempt. Default: 1 s.
        pub backoff_ms: u64,
        /// The longest such pause. Default: 5 minutes.
        pub backoff_max_ms: u64,
        /// How long a deduplication id is remembered. Default: 5 minutes.
        pub dedup_window_ms: u64,
    }
}

impl Default for QueueSettings {
    fn default() -> QueueSettings {
        QueueSettings {
            visibility_ms: 30_000,
            max_attempts: 10,
            backoff_ms: 1000,
            backoff_max_ms: 300_000,
            dedup_window_ms: 300_000,
        }
    }
}

record! {
    /// A *fresh* message was deliverable when it was sent, and has not been delivered. Only the
    /// ranges of their ids are stored, so a backlog of them needs no index entries.
    #[derive(Default)]
    pub struct QueueHeader {
        pub settings: QueueSettings,
        /// The id of the last message, and so the number of messages sent.
        pub last_id: u64,
        /// The last range of fresh messages. The index has the earlier ones.
        pub fresh_start: u64,
        pub fresh_end: u64,
        /// The number of fresh messages in all ranges.
        pub fresh: u64,
        pub delivered: u64,
        pub acknowledged: u64,
        pub dead_lettered: u64,
        /// The sum of all [`Delivery::earlier`].
        pub grouped: u64,
    }
}

record! {
    #[derive(Default)]
    pub struct Content {
        /// Empty if the message has none.
        pub ordering_key: Vec<u8>,
        pub body: Vec<u8>,
    }
}

record! {
    /// A message with the options of its send.
    #[derive(Default)]
    pub struct Outgoing {
        pub delay_ms: u64,
        /// Empty if the message has none.
        pub dedup_id: Vec<u8>,
        pub content: Content,
    }
}

record! {
    pub enum Stage {
        InFlight = 0,
        Waiting = 1,
        /// An earlier message of its ordering key is still in the queue.
        Blocked = 2,
    }
}

record! {
    /// The state of a message, or of a *group*: consecutive fresh messages that one receive has
    /// delivered. A group has one index entry, under its last id.
    pub struct Delivery {
        pub stage: Stage,
        /// When the message is deliverable, unless it is blocked.
        pub due_ms: u64,
        pub attempts: u32,
        /// The token in the receipt of its last delivery.
        pub token: u64,
        pub is_ordered: bool,
        /// The number of messages before this one in its group.
        pub earlier: u64,
    }
}

record! {
    pub struct Death {
        pub attempts: u32,
        pub reason: Vec<u8>,
    }
}

record! {
    pub struct Prepared {
        pub prepared_ms: u64,
        pub check_at_ms: u64,
        pub checks: u32,
        pub message: Outgoing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::codec::Record;
    use crate::services::store::Timeline;

    #[test]
    fn golden_bytes() {
        let header = QueueHeader {
            settings: QueueSettings::default(),
            last_id: 1,
            fresh_start: 2,
            fresh_end: 3,
            fresh: 4,
            delivered: 5,
            acknowledged: 6,
            dead_lettered: 7,
            grouped: 8,
        };
        assert_eq!(
            (Timeline { latest_ms: 9, offset_ms: 8 }, header).encode(),
            b"\x09\x08\xb0\xea\x01\x0a\xe8\x07\xe0\xa7\x12\xe0\xa7\x12\x01\x02\x03\x04\x05\x06\x07\x08"
        );
        let content = Content { ordering_key: b"k".into(), body: b"hi".into() };
        let message = Outgoing { delay_ms: 4, dedup_id: b"z".into(), content };
        let prepared = Prepared { prepared_ms: 1, check_at_ms: 2, checks: 3, message };
        assert_eq!(Prepared::decode(b"\x01\x02\x03\x04\x01z\x01k\x02hi"), Some(prepared));
        let delivery =
            Delivery { stage: Stage::Blocked, due_ms: 128, attempts: 3, token: 4, is_ordered: true, earlier: 5 };
        assert_eq!(delivery.encode(), b"\x02\x80\x01\x03\x04\x01\x05");
        assert_eq!(Death { attempts: 3, reason: b"no".into() }.encode(), b"\x03\x02no");
    }
}
