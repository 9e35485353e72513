//! The wire format of a Raft message: one frame from one replica to another.
//!
//! ```text
//!  0     4         5      6       7       8         16     24   32     40  48  56  64       72         80      84
//!  | crc | version | kind | build | group | cluster | from | to | term | a | b | c | own_ms | group_ms | count | entries (`entry.rs`) ...
//! ```
//!
//! `crc` covers everything after it. The meaning of `a`, `b` and `c` depends on the kind; see
//! [`Frame::encode`]. Unused fields are zero. In a heartbeat reply, release 2d3b80d sends zero for
//! `b` and `c` and ignores both.
//!
//! `version` is 1 for Raft and 2 for Paxos. `build` and `group` are feature levels. A request for a
//! vote or pre-vote ends with the term and index of the last committed entry. Release 2d3b80d
//! neither sends nor reads these three, and takes `VoteRejected` for `StaleTerm`. It also ignores
//! the watermark with which a heartbeat may end.

use std::ops::Range;

use corering_format::damage::Damage;
use corering_format::le::{Reader, u32_at};

use super::entry::{entry_len, put_entry, read_entry};
use super::{algorithm_of, version_of};
use crate::protocol::{Entry, Message};
use crate::{Algorithm, FeatureLevel, LogId, LogIndex, ReplicaId, Term};

const CRC: Range<usize> = 0..4;
const HEADER_LEN: usize = 84;
const KIND_AT: usize = 5;
const APPEND_ENTRIES: u8 = 8;
const LOG_COMPACTED: u8 = 12;

/// Whether a frame may be sent ahead of earlier ones. Log replication messages may not, because the
/// log would seem to have gaps.
pub fn may_overtake(frame: &[u8]) -> bool {
    // Election messages, heartbeats and heartbeat replies.
    frame.get(KIND_AT).is_some_and(|kind| matches!(kind, 1..=7 | 13..=15))
}

/// Whether a frame is a heartbeat or the reply to one.
pub fn is_heartbeat(frame: &[u8]) -> bool {
    frame.get(KIND_AT).is_some_and(|kind| matches!(kind, 6 | 7))
}

/// Whether a frame brings a follower log entries.
pub fn appends_entries(frame: &[u8]) -> bool {
    frame.len() > HEADER_LEN && frame[KIND_AT] == APPEND_ENTRIES
}

/// Whether a frame tells a follower that it needs a snapshot.
pub fn demands_snapshot(frame: &[u8]) -> bool {
    frame.get(KIND_AT) == Some(&LOG_COMPACTED)
}

/// The sender's wall-clock readings, in heartbeats and their replies. Unix milliseconds; zero: not
/// reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClockReadings {
    /// The sender's own clock.
    pub own_ms: u64,
    /// The group time, as the sender knows it.
    pub group_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    pub algorithm: Algorithm,
    /// The level of the sender's build.
    pub build_level: FeatureLevel,
    /// The group's level, as the sender knows it.
    pub group_level: FeatureLevel,
    pub cluster: u64,
    pub from: ReplicaId,
    pub to: ReplicaId,
    pub message: Message,
    pub clocks: ClockReadings,
    /// Only in a heartbeat reply: how long a write to the sender's log takes. Zero: not reported.
    pub write_ns: u64,
    /// Only in a heartbeat: see [`RaftGroup::announce_watermark`](crate::RaftGroup::announce_watermark).
    pub watermark: u64,
}

impl Frame {
    pub fn encode(&self) -> Vec<u8> {
        let (kind, term, a, b, c, entries): (u8, Term, u64, u64, u64, &[Entry]) = match &self.message {
            Message::PreVote { term, last, .. } => (1, *term, last.term.0, last.index.0, 0, &[]),
            Message::RequestVote { term, last, is_transfer, .. } => {
                (2, *term, last.term.0, last.index.0, u64::from(*is_transfer), &[])
            }
            Message::PreVoteGranted { term } => (3, *term, 0, 0, 0, &[]),
            Message::VoteGranted { term } => (4, *term, 0, 0, 0, &[]),
            Message::StaleTerm { term } => (5, *term, 0, 0, 0, &[]),
            Message::Heartbeat { term, sent_at, commit_index, needed_after } => {
                (6, *term, *sent_at, commit_index.0, needed_after.0, &[])
            }
            Message::HeartbeatReply { term, sent_at, no_vote } => (7, *term, *sent_at, *no_vote, self.write_ns, &[]),
            Message::AppendEntries { term, prev, commit_index, entries } => {
                (APPEND_ENTRIES, *term, prev.term.0, prev.index.0, commit_index.0, entries)
            }
            Message::AppendAccepted { term, through } => (9, *term, through.0, 0, 0, &[]),
            Message::AppendRejected { term, rejected, hint } => (10, *term, hint.term.0, hint.index.0, rejected.0, &[]),
            Message::TimeoutNow { term } => (11, *term, 0, 0, 0, &[]),
            Message::LogCompacted { term, compacted } => {
                (LOG_COMPACTED, *term, compacted.term.0, compacted.index.0, 0, &[])
            }
            Message::VoteRejected { term, committed, is_pre_vote } => {
                (5, *term, committed.term.0, committed.index.0, 1 + u64::from(*is_pre_vote), &[])
            }
            Message::Prepare { term, is_transfer } => (13, *term, 0, 0, u64::from(*is_transfer), &[]),
            Message::Promise { term, last } => (14, *term, last.term.0, last.index.0, 0, &[]),
            Message::Fetch { term, last, after } => (15, *term, last.term.0, last.index.0, after.0, &[]),
            Message::Suffix { term, prev, commit_index, entries } => {
                (16, *term, prev.term.0, prev.index.0, commit_index.0, entries)
            }
        };
        let mut out = Vec::with_capacity(HEADER_LEN + entries.iter().map(entry_len).sum::<usize>());
        out.extend_from_slice(&[0, 0, 0, 0, version_of(self.algorithm), kind, self.build_level.0, self.group_level.0]);
        for number in [self.cluster, self.from.0, self.to.0, term.0, a, b, c, self.clocks.own_ms, self.clocks.group_ms]
        {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&(entries.len() as u32).to_le_bytes());
        entries.iter().for_each(|entry| put_entry(&mut out, entry));
        if let Message::PreVote { committed, .. } | Message::RequestVote { committed, .. } = &self.message {
            out.extend([committed.term.0, committed.index.0].into_iter().flat_map(u64::to_le_bytes));
        }
        if matches!(self.message, Message::Heartbeat { .. }) && self.watermark > 0 {
            out.extend(self.watermark.to_le_bytes());
        }
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Frame, Damage> {
        if u32_at(bytes, CRC) != bytes.get(CRC.end..).map(crc32fast::hash) {
            return Err(Damage::new(0, "the frame has a wrong checksum"));
        }
        let mut reader = Reader::new(bytes);
        reader.take(CRC.end, "a checksum")?;
        let [version, kind, build, group] = *reader.take(4, "version and kind")? else { unreachable!("four bytes") };
        let algorithm =
            algorithm_of(version.into()).ok_or_else(|| Damage::new(4, format!("unknown frame version {version}")))?;
        let (build_level, group_level) = (FeatureLevel(build), FeatureLevel(group));
        let cluster = reader.u64("the cluster")?;
        let (from, to) = (ReplicaId(reader.u64("a sender")?), ReplicaId(reader.u64("a receiver")?));
        let term = Term(reader.u64("a term")?);
        let (a, b, c) = (reader.u64("a number")?, reader.u64("a number")?, reader.u64("a number")?);
        let clocks = ClockReadings { own_ms: reader.u64("a time")?, group_ms: reader.u64("a time")? };
        let log_id = LogId { term: Term(a), index: LogIndex(b) };
        let count = reader.u32("the entry count")?;
        let mut entries = Vec::new();
        for _ in 0..count {
            entries.push(read_entry(&mut reader)?);
        }
        let committed = if matches!(kind, 1 | 2) && reader.remaining() > 0 {
            LogId { term: Term(reader.u64("a term")?), index: LogIndex(reader.u64("an index")?) }
        } else {
            LogId::default()
        };
        let watermark = if kind == 6 && reader.remaining() > 0 { reader.u64("a watermark")? } else { 0 };
        let message = match kind {
            1 => Message::PreVote { term, last: log_id, committed },
            2 => Message::RequestVote { term, last: log_id, committed, is_transfer: c != 0 },
            3 => Message::PreVoteGranted { term },
            4 => Message::VoteGranted { term },
            5 if c == 0 => Message::StaleTerm { term },
            5 => Message::VoteRejected { term, committed: log_id, is_pre_vote: c == 2 },
            6 => Message::Heartbeat { term, sent_at: a, commit_index: LogIndex(b), needed_after: LogIndex(c) },
            7 => Message::HeartbeatReply { term, sent_at: a, no_vote: b },
            APPEND_ENTRIES => Message::AppendEntries { term, prev: log_id, commit_index: LogIndex(c), entries },
            9 => Message::AppendAccepted { term, through: LogIndex(a) },
            10 => Message::AppendRejected { term, rejected: LogIndex(c), hint: log_id },
            11 => Message::TimeoutNow { term },
            LOG_COMPACTED => Message::LogCompacted { term, compacted: log_id },
            13 => Message::Prepare { term, is_transfer: c != 0 },
            14 => Message::Promise { term, last: log_id },
            15 => Message::Fetch { term, last: log_id, after: LogIndex(c) },
            16 => Message::Suffix { term, prev: log_id, commit_index: LogIndex(c), entries },
            _ => return Err(Damage::new(5, format!("unknown frame kind {kind}"))),
        };
        let write_ns = if matches!(message, Message::HeartbeatReply { .. }) { c } else { 0 };
        Ok(Frame { algorithm, build_level, group_level, cluster, from, to, message, clocks, write_ns, watermark })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Payload;

    #[test]
    fn golden_bytes_of_a_frame_and_every_bit_flip() {
        let entries = vec![Entry { term: Term(7), payload: Payload::Data(b"hi".as_slice().into()) }];
        let prev = LogId { term: Term(5), index: LogIndex(6) };
        let message = Message::AppendEntries { term: Term(7), prev, commit_index: LogIndex(4), entries };
        let frame = Frame {
            algorithm: Algorithm::Raft,
            build_level: FeatureLevel(0),
            group_level: FeatureLevel(0),
            cluster: 1,
            from: ReplicaId(2),
            to: ReplicaId(3),
            message,
            clocks: ClockReadings { own_ms: 8, group_ms: 9 },
            write_ns: 0,
            watermark: 0,
        };
        let bytes = frame.encode();
        assert_eq!(bytes[4..24], [1, 8, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[24..48], [3, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[48..64], [6, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[64..84], [8, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(bytes[84..], [7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, b'h', b'i']);
        assert_eq!(Frame::decode(&bytes), Ok(frame));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Frame::decode(&flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn every_message_round_trips() {
        let (term, log_id) = (Term(1), LogId { term: Term(2), index: LogIndex(3) });
        let committed = LogId { term: Term(7), index: LogIndex(8) };
        let messages = [
            Message::VoteRejected { term, committed, is_pre_vote: true },
            Message::VoteRejected { term, committed, is_pre_vote: false },
            Message::Prepare { term, is_transfer: true },
            Message::Promise { term, last: log_id },
            Message::Fetch { term, last: log_id, after: LogIndex(4) },
            Message::Suffix { term, prev: log_id, commit_index: LogIndex(5), entries: Vec::new() },
            Message::PreVote { term, last: log_id, committed },
            Message::RequestVote { term, last: log_id, committed, is_transfer: true },
            Message::RequestVote { term, last: log_id, committed, is_transfer: false },
            Message::PreVoteGranted { term },
            Message::VoteGranted { term },
            Message::StaleTerm { term },
            Message::Heartbeat { term, sent_at: 4, commit_index: LogIndex(5), needed_after: LogIndex(6) },
            Message::HeartbeatReply { term, sent_at: 4, no_vote: 5 },
            Message::AppendEntries { term, prev: log_id, commit_index: LogIndex(5), entries: Vec::new() },
            Message::AppendAccepted { term, through: LogIndex(5) },
            Message::AppendRejected { term, rejected: LogIndex(5), hint: log_id },
            Message::TimeoutNow { term },
            Message::LogCompacted { term, compacted: log_id },
        ];
        for message in messages {
            let frame = Frame {
                algorithm: Algorithm::Paxos,
                build_level: FeatureLevel(4),
                group_level: FeatureLevel(3),
                cluster: 1,
                from: ReplicaId(2),
                to: ReplicaId(3),
                write_ns: if matches!(message, Message::HeartbeatReply { .. }) { 10 } else { 0 },
                watermark: if matches!(message, Message::Heartbeat { .. }) { 11 } else { 0 },
                message,
                clocks: ClockReadings { own_ms: 8, group_ms: 9 },
            };
            let is_replication = matches!(
                frame.message,
                Message::AppendEntries { .. }
                    | Message::AppendAccepted { .. }
                    | Message::AppendRejected { .. }
                    | Message::TimeoutNow { .. }
                    | Message::Suffix { .. }
                    | Message::LogCompacted { .. }
            );
            assert_eq!([4, 6, 7].map(|at| frame.encode()[at]), [2, 4, 3]);
            assert_eq!(may_overtake(&frame.encode()), !is_replication);
            let expected = matches!(frame.message, Message::Heartbeat { .. } | Message::HeartbeatReply { .. });
            assert_eq!(is_heartbeat(&frame.encode()), expected);
            assert_eq!(Frame::decode(&frame.encode()), Ok(frame));
        }
    }
}
