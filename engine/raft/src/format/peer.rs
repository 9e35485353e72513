//! The wire format of a Raft message: one frame from one replica to another.
//!
//! ```text
//!  0     4         5      6   8         16     24   32     40  48  56  64       72         80      84
//!  | crc | version | kind | 0 | cluster | from | to | term | a | b | c | own_ms | group_ms | count | entries (`entry.rs`) ...
//! ```
//!
//! `crc` covers everything after it. The meaning of `a`, `b` and `c` depends on the kind; see
//! [`Frame::encode`]. Unused fields are zero. In a heartbeat reply, release 2d3b80d sends zero for
//! `b` and `c` and ignores both.

use std::ops::Range;

use corering_format::damage::Damage;
use corering_format::le::{Reader, u32_at};

use super::entry::{entry_len, put_entry, read_entry};
use crate::protocol::{Entry, Message};
use crate::{CopyId, Index, Place, Term};

const CRC: Range<usize> = 0..4;
const VERSION: u8 = 1;
const HEADER_LEN: usize = 84;
const KIND_AT: usize = 5;

/// Whether a frame may be sent ahead of earlier ones. Log replication messages may not, because the
/// log would seem to have gaps.
pub fn may_overtake(frame: &[u8]) -> bool {
    // Election messages, heartbeats and heartbeat replies.
    frame.get(KIND_AT).is_some_and(|kind| (1..=7).contains(kind))
}

/// The sender's wall-clock readings, in heartbeats and their replies. Unix milliseconds; zero: not
/// reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Clocks {
    /// The sender's own clock.
    pub own_ms: u64,
    /// The group time, as the sender knows it.
    pub group_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    pub cluster: u64,
    pub from: CopyId,
    pub to: CopyId,
    pub message: Message,
    pub clocks: Clocks,
    /// Only in a heartbeat reply: how long a write to the sender's log takes. Zero: not reported.
    pub write_ns: u64,
}

impl Frame {
    pub fn encode(&self) -> Vec<u8> {
        let (kind, term, a, b, c, entries): (u8, Term, u64, u64, u64, &[Entry]) = match &self.message {
            Message::Canvass { term, last } => (1, *term, last.term.0, last.index.0, 0, &[]),
            Message::Stand { term, last, ordered } => (2, *term, last.term.0, last.index.0, u64::from(*ordered), &[]),
            Message::Would { term } => (3, *term, 0, 0, 0, &[]),
            Message::Vote { term } => (4, *term, 0, 0, 0, &[]),
            Message::Behind { term } => (5, *term, 0, 0, 0, &[]),
            Message::Beat { term, asked, agreed, needed } => (6, *term, *asked, agreed.0, needed.0, &[]),
            Message::Follow { term, asked, silence } => (7, *term, *asked, *silence, self.write_ns, &[]),
            Message::Append { term, before, agreed, entries } => {
                (8, *term, before.term.0, before.index.0, agreed.0, entries)
            }
            Message::Have { term, through } => (9, *term, through.0, 0, 0, &[]),
            Message::Lack { term, refused, hint } => (10, *term, hint.term.0, hint.index.0, refused.0, &[]),
            Message::TakeOver { term } => (11, *term, 0, 0, 0, &[]),
            Message::Gone { term, before } => (12, *term, before.term.0, before.index.0, 0, &[]),
        };
        let mut out = Vec::with_capacity(HEADER_LEN + entries.iter().map(entry_len).sum::<usize>());
        out.extend_from_slice(&[0, 0, 0, 0, VERSION, kind, 0, 0]);
        for number in [self.cluster, self.from.0, self.to.0, term.0, a, b, c, self.clocks.own_ms, self.clocks.group_ms]
        {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&(entries.len() as u32).to_le_bytes());
        entries.iter().for_each(|entry| put_entry(&mut out, entry));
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
        let [version, kind, ..] = *reader.take(4, "version and kind")? else { unreachable!("four bytes") };
        if version != VERSION {
            return Err(Damage::new(4, format!("unknown frame version {version}")));
        }
        let cluster = reader.u64("the cluster")?;
        let (from, to) = (CopyId(reader.u64("a sender")?), CopyId(reader.u64("a receiver")?));
        let term = Term(reader.u64("a term")?);
        let (a, b, c) = (reader.u64("a number")?, reader.u64("a number")?, reader.u64("a number")?);
        let clocks = Clocks { own_ms: reader.u64("a time")?, group_ms: reader.u64("a time")? };
        let place = Place { term: Term(a), index: Index(b) };
        let count = reader.u32("the entry count")?;
        let mut entries = Vec::new();
        for _ in 0..count {
            entries.push(read_entry(&mut reader)?);
        }
        let message = match kind {
            1 => Message::Canvass { term, last: place },
            2 => Message::Stand { term, last: place, ordered: c != 0 },
            3 => Message::Would { term },
            4 => Message::Vote { term },
            5 => Message::Behind { term },
            6 => Message::Beat { term, asked: a, agreed: Index(b), needed: Index(c) },
            7 => Message::Follow { term, asked: a, silence: b },
            8 => Message::Append { term, before: place, agreed: Index(c), entries },
            9 => Message::Have { term, through: Index(a) },
            10 => Message::Lack { term, refused: Index(c), hint: place },
            11 => Message::TakeOver { term },
            12 => Message::Gone { term, before: place },
            _ => return Err(Damage::new(5, format!("unknown frame kind {kind}"))),
        };
        let write_ns = if matches!(message, Message::Follow { .. }) { c } else { 0 };
        Ok(Frame { cluster, from, to, message, clocks, write_ns })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Payload;

    #[test]
    fn golden_bytes_of_a_frame_and_every_bit_flip() {
        let entries = vec![Entry { term: Term(7), payload: Payload::Data(b"hi".as_slice().into()) }];
        let before = Place { term: Term(5), index: Index(6) };
        let message = Message::Append { term: Term(7), before, agreed: Index(4), entries };
        let frame = Frame {
            cluster: 1,
            from: CopyId(2),
            to: CopyId(3),
            message,
            clocks: Clocks { own_ms: 8, group_ms: 9 },
            write_ns: 0,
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
    fn every_message_is_read_as_it_was_written() {
        let (term, place) = (Term(1), Place { term: Term(2), index: Index(3) });
        let messages = [
            Message::Canvass { term, last: place },
            Message::Stand { term, last: place, ordered: true },
            Message::Stand { term, last: place, ordered: false },
            Message::Would { term },
            Message::Vote { term },
            Message::Behind { term },
            Message::Beat { term, asked: 4, agreed: Index(5), needed: Index(6) },
            Message::Follow { term, asked: 4, silence: 5 },
            Message::Append { term, before: place, agreed: Index(5), entries: Vec::new() },
            Message::Have { term, through: Index(5) },
            Message::Lack { term, refused: Index(5), hint: place },
            Message::TakeOver { term },
            Message::Gone { term, before: place },
        ];
        for message in messages {
            let frame = Frame {
                cluster: 1,
                from: CopyId(2),
                to: CopyId(3),
                write_ns: if matches!(message, Message::Follow { .. }) { 10 } else { 0 },
                message,
                clocks: Clocks { own_ms: 8, group_ms: 9 },
            };
            let of_log = matches!(
                frame.message,
                Message::Append { .. }
                    | Message::Have { .. }
                    | Message::Lack { .. }
                    | Message::TakeOver { .. }
                    | Message::Gone { .. }
            );
            assert_eq!(may_overtake(&frame.encode()), !of_log);
            assert_eq!(Frame::decode(&frame.encode()), Ok(frame));
        }
    }
}
