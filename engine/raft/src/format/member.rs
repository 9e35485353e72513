//! The file `member`: a replica's identity, its Raft hard state (term and vote) and the membership.
//!
//! ```text
//!  0         2       3       4   8         16   24      32        40     48     56           64
//!  | version | build | group | 0 | cluster | id | epoch | file_id | term | vote | members_at | members (`entry.rs`)
//!
//!  after the members:
//!  0            8               16             24                   32           40
//!  | no_vote_ns | first_segment | last_segment | last_segment_bytes | next_batch | latest members
//! ```
//!
//! `epoch` counts the opens. `vote` is the id of the replica that this one voted for in `term`, or
//! zero. `file_id` distinguishes this file from any copy of it. `members_at` is the index of the
//! membership's log entry. `engine/format/src/mirror.rs` stores and checksums the record. Release
//! 2d3b80d neither writes nor reads the part after the members, or the feature levels `build` and
//! `group`. `version` is 1 for Raft and 2 for Paxos.

use corering_format::damage::Damage;
use corering_format::le::Reader;

use super::entry::{put_config, read_config};
use super::{algorithm_of, version_of};
use crate::protocol::{HardState, Membership};
use crate::{Algorithm, FeatureLevel, LogIndex, ReplicaId, Term};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberRecord {
    pub algorithm: Algorithm,
    /// The level of the build that last ran this replica.
    pub build_level: FeatureLevel,
    pub group_level: FeatureLevel,
    pub cluster: u64,
    pub id: ReplicaId,
    pub epoch: u64,
    pub file_id: u64,
    pub hard_state: HardState,
    pub config: (LogIndex, Membership),
    /// The longest no-vote period that this replica may have promised a leader. Zero: unknown.
    pub no_vote_ns: u64,
    /// `None` in a record of release 2d3b80d.
    pub extent: Option<LogExtent>,
}

/// What the Raft log held durably when the record was saved. A log with less has lost data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogExtent {
    pub first_segment: u64,
    pub last_segment: u64,
    pub last_segment_bytes: u64,
    /// All batches with a lower number were durable.
    pub next_batch: u64,
    /// The latest membership written to the log: whom to ask for a snapshot if the log is lost.
    pub members: Membership,
}

impl LogExtent {
    fn put(&self, out: &mut Vec<u8>) {
        for number in [self.first_segment, self.last_segment, self.last_segment_bytes, self.next_batch] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        put_config(out, &self.members);
    }

    fn read(reader: &mut Reader<'_>) -> Result<LogExtent, Damage> {
        Ok(LogExtent {
            first_segment: reader.u64("the first segment")?,
            last_segment: reader.u64("the last segment")?,
            last_segment_bytes: reader.u64("the size of the last segment")?,
            next_batch: reader.u64("the next batch")?,
            members: read_config(reader)?,
        })
    }
}

impl MemberRecord {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![version_of(self.algorithm), 0, self.build_level.0, self.group_level.0, 0, 0, 0, 0];
        let vote = self.hard_state.vote.map_or(0, |vote| vote.0);
        for number in [self.cluster, self.id.0, self.epoch, self.file_id, self.hard_state.term.0, vote, self.config.0.0]
        {
            out.extend_from_slice(&number.to_le_bytes());
        }
        put_config(&mut out, &self.config.1);
        out.extend_from_slice(&self.no_vote_ns.to_le_bytes());
        if let Some(extent) = &self.extent {
            extent.put(&mut out);
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<MemberRecord, Damage> {
        let mut reader = Reader::new(bytes);
        let version = reader.u16("the version")?;
        let algorithm = algorithm_of(version).ok_or_else(|| {
            Damage::new(0, format!("the member record has version {version}; this build reads versions 1 and 2"))
        })?;
        let levels = reader.take(6, "the feature levels")?;
        let (build_level, group_level) = (FeatureLevel(levels[0]), FeatureLevel(levels[1]));
        let cluster = reader.u64("the cluster")?;
        let id = ReplicaId(reader.u64("the replica id")?);
        let epoch = reader.u64("the epoch")?;
        let file_id = reader.u64("the file id")?;
        let term = Term(reader.u64("the term")?);
        let vote = Some(reader.u64("the vote")?).filter(|vote| *vote != 0).map(ReplicaId);
        let at = LogIndex(reader.u64("the index of the membership")?);
        let config = (at, read_config(&mut reader)?);
        let no_vote_ns = if reader.remaining() > 0 { reader.u64("the no-vote period")? } else { 0 };
        let extent = (reader.remaining() > 0).then(|| LogExtent::read(&mut reader)).transpose()?;
        Ok(MemberRecord {
            algorithm,
            build_level,
            group_level,
            cluster,
            id,
            epoch,
            file_id,
            hard_state: HardState { term, vote },
            config,
            no_vote_ns,
            extent,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::entry::tests::some_config;

    #[test]
    fn golden_bytes_of_a_member() {
        let record = MemberRecord {
            algorithm: Algorithm::Raft,
            build_level: FeatureLevel(0),
            group_level: FeatureLevel(0),
            cluster: 0x0102,
            id: ReplicaId(7),
            epoch: 3,
            file_id: 8,
            hard_state: HardState { term: Term(5), vote: Some(ReplicaId(9)) },
            config: (LogIndex(4), some_config()),
            no_vote_ns: 10,
            extent: Some(LogExtent {
                first_segment: 11,
                last_segment: 12,
                last_segment_bytes: 13,
                next_batch: 14,
                members: Membership::default(),
            }),
        };
        let bytes = record.encode();
        assert_eq!(bytes[..24], [1, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[24..40], [3, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[40..64], [5, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[64..68], [1, 0, 1, 0]);
        let released_len = bytes.len() - 44;
        let added = &bytes[released_len..];
        assert_eq!(added[..24], [10, 0, 0, 0, 0, 0, 0, 0, 11, 0, 0, 0, 0, 0, 0, 0, 12, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(added[24..], [13, 0, 0, 0, 0, 0, 0, 0, 14, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255]);
        assert_eq!(MemberRecord::decode(&bytes).as_ref(), Ok(&record));
        let (build_level, group_level) = (FeatureLevel(4), FeatureLevel(3));
        let paxos = MemberRecord { algorithm: Algorithm::Paxos, build_level, group_level, ..record.clone() };
        assert_eq!(paxos.encode()[..8], [2, 0, 4, 3, 0, 0, 0, 0]);
        assert_eq!(MemberRecord::decode(&paxos.encode()), Ok(paxos));
        let released = MemberRecord { no_vote_ns: 0, extent: None, ..record };
        assert_eq!(MemberRecord::decode(&bytes[..released_len]), Ok(released));
        for len in (0..bytes.len()).filter(|len| ![released_len, released_len + 8].contains(len)) {
            assert!(MemberRecord::decode(&bytes[..len]).is_err(), "truncated to {len}");
        }
    }
}
