//! A replica's health report to the other replicas: its free space, and whether its tables are
//! damaged.
//!
//! ```text
//!  0     4      5      6       7   8      16        24         32       40
//!  | crc | 0x80 | kind | flags | 0 | from | applied | headroom | resume | rebuild |
//! ```
//!
//! Reports share the connections of Raft frames (`peer.rs`). Byte 4 is the version there, so a node
//! that does not know reports drops them. `crc` covers everything after it. `kind` is 1, which lets
//! a report overtake log entries. Bit 0 of `flags`: a table is damaged. Bit 1: the tables are not open.
//! `rebuild` is zero for none. A decoder ignores other flags and further bytes.

use std::ops::Range;

use corering_format::le::{fixed_u32, fixed_u64};
use corering_raft::{LogIndex, ReplicaId};

const CRC: Range<usize> = 0..4;
const TAG: Range<usize> = CRC.end..CRC.end + 2;
const FLAGS: usize = TAG.end;
const FROM: Range<usize> = FLAGS + 2..FLAGS + 10;
const APPLIED: Range<usize> = FROM.end..FROM.end + 8;
const HEADROOM: Range<usize> = APPLIED.end..APPLIED.end + 8;
const RESUME: Range<usize> = HEADROOM.end..HEADROOM.end + 8;
const REBUILD: Range<usize> = RESUME.end..RESUME.end + 8;
const LEN: usize = REBUILD.end;
const _: () = assert!(LEN == 48);

const TAG_BYTES: [u8; 2] = [0x80, 1];
const DAMAGED: u8 = 1;
const OPENING: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HealthReport {
    pub from: ReplicaId,
    pub applied: LogIndex,
    /// Bytes of writes after `applied` that the replica has space for.
    pub headroom: u64,
    /// Once writes are rejected, they resume at this headroom.
    pub resume: u64,
    pub is_damaged: bool,
    /// Its tables are not open, as after a start or a lost leadership, so it may have to apply entries again.
    pub is_opening: bool,
    /// From the leader: this damaged replica is now a learner, and may discard its data to be
    /// rebuilt from a snapshot.
    pub rebuild: Option<ReplicaId>,
}

impl HealthReport {
    pub fn encode(&self) -> [u8; LEN] {
        let mut out = [0; LEN];
        out[TAG].copy_from_slice(&TAG_BYTES);
        out[FLAGS] = if self.is_damaged { DAMAGED } else { 0 } | if self.is_opening { OPENING } else { 0 };
        let numbers = [self.from.0, self.applied.0, self.headroom, self.resume, self.rebuild.map_or(0, |id| id.0)];
        for (range, number) in [FROM, APPLIED, HEADROOM, RESUME, REBUILD].into_iter().zip(numbers) {
            out[range].copy_from_slice(&number.to_le_bytes());
        }
        let crc = crc32fast::hash(&out[CRC.end..]);
        out[CRC].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Returns `None` if the frame is not a report.
    pub fn decode(frame: &[u8]) -> Option<HealthReport> {
        let is_report = frame.len() >= LEN
            && frame[TAG] == TAG_BYTES
            && fixed_u32(frame, CRC) == crc32fast::hash(&frame[CRC.end..]);
        is_report.then(|| HealthReport {
            from: ReplicaId(fixed_u64(frame, FROM)),
            applied: LogIndex(fixed_u64(frame, APPLIED)),
            headroom: fixed_u64(frame, HEADROOM),
            resume: fixed_u64(frame, RESUME),
            is_damaged: frame[FLAGS] & DAMAGED != 0,
            is_opening: frame[FLAGS] & OPENING != 0,
            rebuild: Some(ReplicaId(fixed_u64(frame, REBUILD))).filter(|id| id.0 != 0),
        })
    }
}

#[cfg(test)]
mod tests {
    use corering_raft::format::peer::{Frame, may_overtake};

    use super::*;

    #[test]
    fn golden_bytes_and_every_bit_flip() {
        let (from, rebuild) = (ReplicaId(2), Some(ReplicaId(6)));
        let report = HealthReport {
            from,
            applied: LogIndex(3),
            headroom: 4,
            resume: 5,
            is_damaged: true,
            is_opening: false,
            rebuild,
        };
        let bytes = report.encode();
        assert_eq!(bytes[4..24], [0x80, 1, 1, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[24..], [4, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(HealthReport::decode(&bytes), Some(report));
        let opening = HealthReport { is_opening: true, ..report };
        assert_eq!((opening.encode()[FLAGS], HealthReport::decode(&opening.encode())), (3, Some(opening)));
        assert!(may_overtake(&bytes) && Frame::decode(&bytes).is_err());
        assert!((0..LEN).all(|len| HealthReport::decode(&bytes[..len]).is_none()));
        for bit in 0..LEN * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(HealthReport::decode(&flipped), None, "bit {bit}");
        }
    }
}
