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
use corering_format::damage::Damage;
use corering_format::image::Image;
use corering_format::le::Reader;
use corering_raft::format::entry::{put_config, read_config};
use corering_raft::protocol::Config;
use corering_raft::{Index, Member, Members, Place, Term};
use corering_runtime::peers::NodeId;

const VERSION: u8 = 1;
const HEADER_LEN: usize = 16;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    Fill(Member),
    Table { shard: ShardId, id: u64 },
    Whole,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    Plan { len: u64 },
    Whole,
}

/// The receiver's request that the leader verify its own file of a table. It ends the transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verify {
    pub shard: ShardId,
    pub id: u64,
}

/// The reply to [`VerifyRequest`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verified {
    Damaged { at: NodeId },
    Sound,
}

/// What a snapshot consists of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The new replica continues after this entry.
    pub place: Place,
    /// The membership as of that entry.
    pub members: Members,
    pub image: Image,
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
    if reader.left() == 0 { Ok(()) } else { Err(Damage::new(reader.at(), "unexpected bytes after the message")) }
}

impl Request {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Request::Fill(member) => {
                let mut out = header(1, 0, 0);
                put_config(&mut out, &Config::of(vec![member.clone()]));
                out
            }
            Request::Table { shard, id } => header(2, shard.0, *id),
            Request::Whole => header(3, 0, 0),
        }
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<Request, Damage> {
        let mut reader = Reader::new(bytes);
        let request = match read_header(&mut reader)? {
            (1, _, _) => match <[Member; 1]>::try_from(read_config(&mut reader)?.members) {
                Ok([member]) => Request::Fill(member),
                Err(_) => return Err(Damage::new(HEADER_LEN, "a snapshot request must name exactly one replica")),
            },
            (2, shard, id) => Request::Table { shard: ShardId(shard), id },
            (3, _, _) => Request::Whole,
            (kind, ..) => return Err(Damage::new(1, format!("unknown request kind {kind}"))),
        };
        check_end(&reader).map(|()| request)
    }
}

impl Answer {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Answer::Plan { len } => header(1, 0, *len),
            Answer::Whole => header(3, 0, 0),
        }
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<Answer, Damage> {
        let mut reader = Reader::new(bytes);
        let answer = match read_header(&mut reader)? {
            (1, _, len) => Answer::Plan { len },
            (3, _, _) => Answer::Whole,
            (kind, ..) => return Err(Damage::new(1, format!("unknown reply kind {kind}"))),
        };
        check_end(&reader).map(|()| answer)
    }
}

impl Verify {
    pub fn encode(self) -> Vec<u8> {
        header(4, self.shard.0, self.id)
    }

    /// Returns `None` for any other message.
    pub fn decode(bytes: &[u8]) -> Option<Verify> {
        let (kind, shard, id) = read_header(&mut Reader::new(bytes)).ok()?;
        (kind == 4 && bytes.len() == HEADER_LEN).then_some(Verify { shard: ShardId(shard), id })
    }
}

impl Verified {
    pub fn encode(self) -> Vec<u8> {
        match self {
            Verified::Damaged { at } => header(4, 0, at.0.into()),
            Verified::Sound => header(5, 0, 0),
        }
    }

    /// Returns `None` for any other message.
    pub fn decode(bytes: &[u8]) -> Option<Verified> {
        match read_header(&mut Reader::new(bytes)).ok().filter(|_| bytes.len() == HEADER_LEN)? {
            (4, _, node) => Some(Verified::Damaged { at: NodeId(node.try_into().ok()?) }),
            (5, ..) => Some(Verified::Sound),
            _ => None,
        }
    }
}

impl Plan {
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        out.extend_from_slice(&self.place.term.0.to_le_bytes());
        out.extend_from_slice(&self.place.index.0.to_le_bytes());
        put_config(&mut out, &Config::of(self.members.clone()));
        out.extend(self.image.encode()?);
        Ok(out)
    }

    pub fn decode(bytes: &[u8]) -> std::result::Result<Plan, Damage> {
        let mut reader = Reader::new(bytes);
        let place = Place { term: Term(reader.u64("a term")?), index: Index(reader.u64("an index")?) };
        let members = read_config(&mut reader)?.members;
        let at = reader.at();
        let image = Image::decode(reader.take(reader.left(), "the list of tables")?);
        Ok(Plan { place, members, image: image.map_err(|damage| Damage::new(at + damage.at as usize, damage.what))? })
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{CommitTs, Life, Lsn, ShardId};
    use corering_base::now::SetBacks;
    use corering_format::image::ImageShard;
    use corering_format::manifest::Manifest;
    use corering_format::superblock::Superblock;
    use corering_raft::CopyId;

    use super::*;

    /// A backup of one empty shard.
    fn sample() -> Image {
        let superblock = Superblock {
            db_id: 7,
            life: Life(3),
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
            place: 0,
            latest_ms: 0,
            set_backs: SetBacks::default(),
            is_noted: true,
            is_copy_of_group: false,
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
        Image { at: CommitTs(9), wall_ms: 1, superblock, shards: vec![ImageShard { manifest, prints: Vec::new() }] }
    }

    fn member() -> Member {
        Member { id: CopyId(7), node: NodeId(3), votes: false, about: b"b:1".as_slice().into() }
    }

    #[test]
    fn golden_bytes_of_what_is_said() {
        let table = Request::Table { shard: ShardId(5), id: 6 };
        assert_eq!(table.encode(), [1, 2, 5, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Answer::Plan { len: 9 }.encode(), [1, 1, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
        for request in [Request::Fill(member()), table, Request::Whole] {
            let bytes = request.encode();
            assert_eq!(Request::decode(&bytes), Ok(request));
            assert!((0..bytes.len()).all(|len| Request::decode(&bytes[..len]).is_err()));
        }
        for answer in [Answer::Plan { len: 9 }, Answer::Whole] {
            let bytes = answer.encode();
            assert_eq!(Answer::decode(&bytes), Ok(answer));
            assert!((0..bytes.len()).all(|len| Answer::decode(&bytes[..len]).is_err()));
        }
    }

    #[test]
    fn golden_bytes_of_a_verification() {
        let (verify, damaged) = (Verify { shard: ShardId(5), id: 6 }, Verified::Damaged { at: NodeId(2) });
        assert_eq!(verify.encode(), [1, 4, 5, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(damaged.encode(), [1, 4, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Verify::decode(&verify.encode()), Some(verify));
        assert_eq!(Verify::decode(&Request::Whole.encode()), None);
        for answer in [damaged, Verified::Sound] {
            assert_eq!(Verified::decode(&answer.encode()), Some(answer));
        }
    }

    #[test]
    fn a_plan_is_read_whole_or_not_at_all() {
        let place = Place { term: Term(2), index: Index(3) };
        let plan = Plan { place, members: vec![member()], image: sample() };
        let bytes = plan.encode().unwrap();
        assert_eq!(bytes[..20], [2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 255, 255]);
        assert_eq!(Plan::decode(&bytes), Ok(plan));
        assert!((0..bytes.len()).all(|len| Plan::decode(&bytes[..len]).is_err()));
    }
}
