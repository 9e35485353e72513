//! A follower's request for a read index, and the leader's notices.
//!
//! ```text
//!           0     4      5      6       7   8        16         24     32      40      48           56
//!  request: | crc | 0x81 | 1    | flags | 0 | reader | asked_ns |
//!  notice:  | crc | 0x81 | 0x20 | 0     | 0 | reader | asked_ns | term | index | shown | read_index | unix_ms |
//! ```
//!
//! They share the connections of Raft frames, like health reports (`health.rs`). A request may
//! overtake log entries, but a notice follows the entry that it names. Bit 0 of `flags`: subscribe.
//! A notice that answers no request has zero in `asked_ns`. A decoder ignores other flags and
//! further bytes.

use std::ops::Range;

use corering_base::ids::CommitTs;
use corering_format::le::{fixed_u32, fixed_u64};
use corering_raft::{LogId, LogIndex, Term};

const CRC: Range<usize> = 0..4;
const TAG: Range<usize> = CRC.end..CRC.end + 2;
const FLAGS: usize = TAG.end;
const HEADER_LEN: usize = FLAGS + 2;

const REQUEST: [u8; 2] = [0x81, 1];
const NOTICE: [u8; 2] = [0x81, 0x20];
const SUBSCRIBE: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadFrame {
    Request(ReadIndexRequest),
    Notice(CommitNotice),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadIndexRequest {
    /// Random for each opening of a replica. Notices repeat it.
    pub reader: u64,
    /// By the follower's boot clock. Never zero.
    pub asked_ns: u64,
    /// The follower has readers, and wants a notice of each commit.
    pub subscribe: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommitNotice {
    pub reader: u64,
    /// The last entry of the last committed proposal.
    pub committed: LogId,
    /// All commits up to this one are visible at the leader, and in the log up to `committed`.
    pub shown: CommitTs,
    pub reply: Option<ReadIndex>,
}

/// The leader's state at a moment after `asked_ns`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadIndex {
    pub asked_ns: u64,
    /// Its highest visible commit.
    pub commit: CommitTs,
    /// The time by which it evaluated the expiry of the commits up to that one.
    pub unix_ms: u64,
}

impl ReadFrame {
    pub fn encode(&self) -> Vec<u8> {
        match *self {
            ReadFrame::Request(ReadIndexRequest { reader, asked_ns, subscribe }) => {
                encode_frame(REQUEST, if subscribe { SUBSCRIBE } else { 0 }, &[reader, asked_ns])
            }
            ReadFrame::Notice(CommitNotice { reader, committed: LogId { term, index }, shown, reply }) => {
                let [asked_ns, commit, unix_ms] = reply.map_or([0; 3], |it| [it.asked_ns, it.commit.0, it.unix_ms]);
                encode_frame(NOTICE, 0, &[reader, asked_ns, term.0, index.0, shown.0, commit, unix_ms])
            }
        }
    }

    /// Returns `None` for any other frame.
    pub fn decode(frame: &[u8]) -> Option<ReadFrame> {
        if let Some([reader, asked_ns]) = decode_frame(REQUEST, frame) {
            let subscribe = frame[FLAGS] & SUBSCRIBE != 0;
            return Some(ReadFrame::Request(ReadIndexRequest { reader, asked_ns, subscribe }));
        }
        let [reader, asked_ns, term, index, shown, commit, unix_ms] = decode_frame(NOTICE, frame)?;
        Some(ReadFrame::Notice(CommitNotice {
            reader,
            committed: LogId { term: Term(term), index: LogIndex(index) },
            shown: CommitTs(shown),
            reply: (asked_ns != 0).then_some(ReadIndex { asked_ns, commit: CommitTs(commit), unix_ms }),
        }))
    }
}

fn encode_frame(tag: [u8; 2], flags: u8, numbers: &[u64]) -> Vec<u8> {
    let mut out = vec![0; HEADER_LEN];
    out[TAG].copy_from_slice(&tag);
    out[FLAGS] = flags;
    out.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
    let crc = crc32fast::hash(&out[CRC.end..]);
    out[CRC].copy_from_slice(&crc.to_le_bytes());
    out
}

fn decode_frame<const N: usize>(tag: [u8; 2], frame: &[u8]) -> Option<[u64; N]> {
    let offset = |nth: usize| HEADER_LEN + nth * size_of::<u64>();
    let is_valid =
        frame.len() >= offset(N) && frame[TAG] == tag && fixed_u32(frame, CRC) == crc32fast::hash(&frame[CRC.end..]);
    is_valid.then(|| std::array::from_fn(|nth| fixed_u64(frame, offset(nth)..offset(nth + 1))))
}

#[cfg(test)]
mod tests {
    use corering_raft::format::peer::{Frame, may_overtake};

    use super::*;

    #[test]
    fn golden_bytes_and_every_bit_flip() {
        let request = ReadFrame::Request(ReadIndexRequest { reader: 1, asked_ns: 2, subscribe: true });
        let notice = ReadFrame::Notice(CommitNotice {
            reader: 1,
            committed: LogId { term: Term(3), index: LogIndex(4) },
            shown: CommitTs(5),
            reply: Some(ReadIndex { asked_ns: 2, commit: CommitTs(6), unix_ms: 7 }),
        });
        for (frame, header, numbers) in [(request, [0x81, 1, 1, 0], 2), (notice, [0x81, 0x20, 0, 0], 7)] {
            let bytes = frame.encode();
            assert_eq!(bytes[4..8], header);
            assert_eq!(bytes[8..], (1..=numbers).flat_map(|n| [n, 0, 0, 0, 0, 0, 0, 0]).collect::<Vec<u8>>());
            assert_eq!(ReadFrame::decode(&bytes), Some(frame));
            assert!(may_overtake(&bytes) == (frame == request) && Frame::decode(&bytes).is_err());
            assert!((0..bytes.len()).all(|len| ReadFrame::decode(&bytes[..len]).is_none()));
            for bit in 0..bytes.len() * 8 {
                let mut flipped = bytes.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(ReadFrame::decode(&flipped), None, "bit {bit}");
            }
        }
    }
}
