//! The wire format of a snapshot transfer between a new replica and the leader.
//!
//! ```text
//!  a request of the new replica:
//!  0         1      2       4   8
//!  | version | kind | shard | 0 | number | ...
//!
//!  kind 1: start a transfer. The requester follows, as a membership of one (`entry.rs`)
//!       2: send the table with that number of that shard
//!       3: all tables of the plan have arrived
//!       4: that table arrived as it was sent, but is damaged.
//!          A leader that does not know this kind closes the connection
//!
//!  a reply of the leader:
//!  0         1      2   8
//!  | version | kind | 0 | len |
//!
//!  kind 1: a plan of `len` bytes follows in the next chunks
//!       3: the snapshot is complete
//!       4: the leader's own file of that table is damaged; `len` is the leader's node
//!       5: the leader's own file is intact
//!
//!  a plan:
//!  0      8       16
//!  | term | index | members (`entry.rs`) | the list of tables, in the format of a backup
//! ```
//!
//! A table is sent byte for byte as it is on disk, in chunks, followed by its checksum. The
//! connection verifies the integrity of the chunks.

use corering_base::error::Result;
use corering_base::ids::ShardId;
use corering_format::backup::BackupRoot;
use corering_format::damage::Damage;
use corering_format::le::Reader;
use corering_raft::format::entry::{put_config, read_config};
use corering_raft::protocol::Membership;
use corering_raft::{LogId, LogIndex, Member, Members, Term};
use corering_runtime::peers::NodeId;

const VERSION: u8 = 1;
const HEADER_LEN: usize = 16;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotRequest {
    Start(Member),
    Table { shard: ShardId, id: u64 },
    Done,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotReply {
    Plan { len: u64 },
    Complete,
}

/// The receiver's request that the leader verify its own file of a table. It ends the transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VerifyRequest {
    pub shard: ShardId,
    pub id: u64,
}

/// The reply to [`VerifyRequest`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VerifyReply {
    Damaged { at: NodeId },
    Intact,
}

/// What a snapshot consists of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotPlan {
    /// The new replica continues after this entry.
    pub log_id: LogId,
    /// The membership as of that entry.
    pub members: Members,
    pub image: BackupRoot,
}

fn header(kind: u8, shard: u16, number: u64) -> Vec<u8> {
    let mut out = vec![VERSION, kind];
    out.extend_from_slice(&shard.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&number.to_le_bytes());
    out
}

/// Returns kind, shard and number.
fn read_header(reader: &mut Reader<'_>) -> std::result::Result<(u8, u16, u64), Damage> {
    let [version, kind] = *reader.take(2, "version and kind")? else { unreachable!("two bytes") };
    if version != VERSION {
        return Err(Damage::new(
            0,
            format!("the peer uses version {version} of the snapshot protocol; this build uses {VERSION}"),
        ));
    }
    let shard = reader.u16("a shard")?;
    reader.take(4, "zeros")?;
    Ok((kind, shard, reader.u64("a number")?))
}

fn check_end(reader: &Reader<'_>) -> std::result::Result<(), Damage> {
    if reader.remaining() == 0 { Ok(()) } else { Err(Damage::new(reader.at(), "unexpected bytes after the message")) }
}

impl SnapshotRequest {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            SnapshotRequest::Start(member) => {
                let mut out = header(1, 0, 0);
                put_config(&mut out, &Membership::new(vec![member.clone()]));
                out
            }
            SnapshotRequest::Table { shard, id } => header(2, shard.0, *id),
            SnapshotRequest::Done => header(3, 0, 0),
        }
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<SnapshotRequest, Damage> {
        let mut reader = Reader::new(bytes);
        let request = match read_header(&mut reader)? {
            (1, _, _) => match <[Member; 1]>::try_from(read_config(&mut reader)?.members) {
                Ok([member]) => SnapshotRequest::Start(member),
                Err(_) => return Err(Damage::new(HEADER_LEN, "a snapshot request must name exactly one replica")),
            },
            (2, shard, id) => SnapshotRequest::Table { shard: ShardId(shard), id },
            (3, _, _) => SnapshotRequest::Done,
            (kind, ..) => return Err(Damage::new(1, format!("unknown request kind {kind}"))),
        };
        check_end(&reader).map(|()| request)
    }
}

impl SnapshotReply {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            SnapshotReply::Plan { len } => header(1, 0, *len),
            SnapshotReply::Complete => header(3, 0, 0),
        }
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<SnapshotReply, Damage> {
        let mut reader = Reader::new(bytes);
        let reply = match read_header(&mut reader)? {
            (1, _, len) => SnapshotReply::Plan { len },
            (3, _, _) => SnapshotReply::Complete,
            (kind, ..) => return Err(Damage::new(1, format!("unknown reply kind {kind}"))),
        };
        check_end(&reader).map(|()| reply)
    }
}

impl VerifyRequest {
    pub fn encode(self) -> Vec<u8> {
        header(4, self.shard.0, self.id)
    }

    /// Returns `None` for any other message.
    pub fn decode(bytes: &[u8]) -> Option<VerifyRequest> {
        let (kind, shard, id) = read_header(&mut Reader::new(bytes)).ok()?;
        (kind == 4 && bytes.len() == HEADER_LEN).then_some(VerifyRequest { shard: ShardId(shard), id })
    }
}

impl VerifyReply {
    pub fn encode(self) -> Vec<u8> {
        match self {
            VerifyReply::Damaged { at } => header(4, 0, at.0.into()),
            VerifyReply::Intact => header(5, 0, 0),
        }
    }

    /// Returns `None` for any other message.
    pub fn decode(bytes: &[u8]) -> Option<VerifyReply> {
        match read_header(&mut Reader::new(bytes)).ok().filter(|_| bytes.len() == HEADER_LEN)? {
            (4, _, node) => Some(VerifyReply::Damaged { at: NodeId(node.try_into().ok()?) }),
            (5, ..) => Some(VerifyReply::Intact),
            _ => None,
        }
    }
}

impl SnapshotPlan {
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        out.extend_from_slice(&self.log_id.term.0.to_le_bytes());
        out.extend_from_slice(&self.log_id.index.0.to_le_bytes());
        put_config(&mut out, &Membership::new(self.members.clone()));
        out.extend(self.image.encode()?);
        Ok(out)
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<SnapshotPlan, Damage> {
        let mut reader = Reader::new(bytes);
        let log_id = LogId { term: Term(reader.u64("a term")?), index: LogIndex(reader.u64("an index")?) };
        let members = read_config(&mut reader)?.members;
        let at = reader.at();
        let image = BackupRoot::decode(reader.take(reader.remaining(), "the list of tables")?);
        Ok(SnapshotPlan {
            log_id,
            members,
            image: image.map_err(|damage| Damage::new(at + damage.at as usize, damage.what))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{CommitTs, Epoch, Lsn, ShardId};
    use corering_base::now::SetBacks;
    use corering_format::backup::BackupShard;
    use corering_format::manifest::Manifest;
    use corering_format::superblock::Superblock;
    use corering_raft::ReplicaId;

    use super::*;

    /// A backup of one empty shard.
    fn sample() -> BackupRoot {
        let superblock = Superblock {
            db_id: 7,
            epoch: Epoch(3),
            ring_version: 1,
            vnodes: 512,
            shards: 1,
            reserved_commits: CommitTs(90),
            unsynced_lease_ms: 0,
            boot: 6,
            history_after: CommitTs(0),
            sessions_lost: CommitTs(0),
            sessions_lost_boot: 0,
            journal_salt: 0,
            file_identity: 0,
            latest_ms: 0,
            set_backs: SetBacks::default(),
            has_segment_markers: true,
            needs_0_2: false,
            is_replica: false,
            slots: None,
        };
        let manifest = Manifest {
            db_id: 7,
            shard: ShardId(0),
            ring_version: 1,
            next_file: 5,
            replay_from: Lsn::ZERO,
            max_ts: CommitTs(9),
            runs: Vec::new(),
            writers: Vec::new(),
        };
        BackupRoot {
            cluster: 0,
            at: CommitTs(9),
            wall_ms: 1,
            superblock,
            shards: vec![BackupShard { manifest, fingerprints: Vec::new() }],
        }
    }

    fn member() -> Member {
        Member { id: ReplicaId(7), node: NodeId(3), is_voter: false, metadata: b"b:1".as_slice().into() }
    }

    #[test]
    fn golden_bytes_of_requests_and_replies() {
        let table = SnapshotRequest::Table { shard: ShardId(5), id: 6 };
        assert_eq!(table.encode(), [1, 2, 5, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(SnapshotReply::Plan { len: 9 }.encode(), [1, 1, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
        for request in [SnapshotRequest::Start(member()), table, SnapshotRequest::Done] {
            let bytes = request.encode();
            assert_eq!(SnapshotRequest::decode(&bytes), Ok(request));
            assert!((0..bytes.len()).all(|len| SnapshotRequest::decode(&bytes[..len]).is_err()));
        }
        for reply in [SnapshotReply::Plan { len: 9 }, SnapshotReply::Complete] {
            let bytes = reply.encode();
            assert_eq!(SnapshotReply::decode(&bytes), Ok(reply));
            assert!((0..bytes.len()).all(|len| SnapshotReply::decode(&bytes[..len]).is_err()));
        }
    }

    #[test]
    fn golden_bytes_of_a_verification() {
        let (verify, damaged) = (VerifyRequest { shard: ShardId(5), id: 6 }, VerifyReply::Damaged { at: NodeId(2) });
        assert_eq!(verify.encode(), [1, 4, 5, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(damaged.encode(), [1, 4, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(VerifyRequest::decode(&verify.encode()), Some(verify));
        assert_eq!(VerifyRequest::decode(&SnapshotRequest::Done.encode()), None);
        for reply in [damaged, VerifyReply::Intact] {
            assert_eq!(VerifyReply::decode(&reply.encode()), Some(reply));
        }
    }

    #[test]
    fn a_plan_round_trips_and_a_truncated_one_is_rejected() {
        let log_id = LogId { term: Term(2), index: LogIndex(3) };
        let plan = SnapshotPlan { log_id, members: vec![member()], image: sample() };
        let bytes = plan.encode().unwrap();
        assert_eq!(bytes[..20], [2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 255, 255]);
        assert_eq!(SnapshotPlan::decode(&bytes), Ok(plan));
        assert!((0..bytes.len()).all(|len| SnapshotPlan::decode(&bytes[..len]).is_err()));
    }
}
