//! The encoding of a Raft log entry and of a membership, on disk and on the wire.
//!
//! ```text
//!  an entry:
//!  0      8      9   12    16
//!  | term | kind | 0 | len | bytes: len ...
//!
//!  a membership (the bytes of an entry of kind 2):
//!  0       2          4
//!  | count | outgoing | `count` members, then the `outgoing` members of a joint configuration ...
//!
//!  a member:
//!  0    8      10      11  12    16
//!  | id | node | voter | 0 | len | metadata: len ...
//! ```
//!
//! The checksum is in the container: a log batch (`entry_log.rs`), a frame (`peer.rs`) or a
//! mirrored record (`member.rs`). `outgoing` is 0xffff if no change is in progress.

use corering_format::damage::Damage;
use corering_format::le::Reader;
use corering_runtime::peers::NodeId;

use crate::protocol::{Entry, Membership, Payload};
use crate::{Member, Members, ReplicaId, Term};

const ENTRY_HEADER_LEN: usize = 16;
const KIND_NOOP: u8 = 0;
const KIND_DATA: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;
const NOT_JOINT: u16 = u16::MAX;

/// The encoded length of the entry.
pub fn entry_len(entry: &Entry) -> usize {
    ENTRY_HEADER_LEN
        + match &entry.payload {
            Payload::Noop => 0,
            Payload::Data(bytes) => bytes.len(),
            Payload::Membership(config) => {
                4 + config
                    .members
                    .iter()
                    .chain(config.outgoing.iter().flatten())
                    .map(|m| 16 + m.metadata.len())
                    .sum::<usize>()
            }
        }
}

pub fn put_entry(out: &mut Vec<u8>, entry: &Entry) {
    let kind = match &entry.payload {
        Payload::Noop => KIND_NOOP,
        Payload::Data(_) => KIND_DATA,
        Payload::Membership(_) => KIND_MEMBERSHIP,
    };
    out.extend_from_slice(&entry.term.0.to_le_bytes());
    out.extend_from_slice(&[kind, 0, 0, 0]);
    out.extend_from_slice(&((entry_len(entry) - ENTRY_HEADER_LEN) as u32).to_le_bytes());
    match &entry.payload {
        Payload::Noop => {}
        Payload::Data(bytes) => out.extend_from_slice(bytes),
        Payload::Membership(config) => put_config(out, config),
    }
}

pub fn read_entry(reader: &mut Reader<'_>) -> Result<Entry, Damage> {
    let at = reader.at();
    let term = Term(reader.u64("the term of an entry")?);
    let kind = reader.take(4, "the kind of an entry")?[0];
    let len = reader.u32("the length of an entry")? as usize;
    let bytes = reader.take(len, "an entry")?;
    let payload = match kind {
        KIND_NOOP if len == 0 => Payload::Noop,
        KIND_DATA => Payload::Data(bytes.into()),
        KIND_MEMBERSHIP => Payload::Membership(read_config(&mut Reader::new(bytes))?),
        _ => return Err(Damage::new(at, format!("an entry of kind {kind} with {len} bytes"))),
    };
    Ok(Entry { term, payload })
}

pub fn put_config(out: &mut Vec<u8>, config: &Membership) {
    let count = |members: &Members| u16::try_from(members.len()).expect("a group has only a few members");
    out.extend_from_slice(&count(&config.members).to_le_bytes());
    out.extend_from_slice(&config.outgoing.as_ref().map_or(NOT_JOINT, count).to_le_bytes());
    for member in config.members.iter().chain(config.outgoing.iter().flatten()) {
        out.extend_from_slice(&member.id.0.to_le_bytes());
        out.extend_from_slice(&member.node.0.to_le_bytes());
        out.extend_from_slice(&[u8::from(member.is_voter), 0]);
        out.extend_from_slice(&(member.metadata.len() as u32).to_le_bytes());
        out.extend_from_slice(&member.metadata);
    }
}

pub fn read_config(reader: &mut Reader<'_>) -> Result<Membership, Damage> {
    let (count, outgoing) = (reader.u16("the member count")?, reader.u16("the outgoing member count")?);
    let members = read_members(reader, count)?;
    let outgoing = if outgoing == NOT_JOINT { None } else { Some(read_members(reader, outgoing)?) };
    Ok(Membership { members, outgoing })
}

fn read_members(reader: &mut Reader<'_>, count: u16) -> Result<Members, Damage> {
    let mut members = Members::new();
    for _ in 0..count {
        let (id, node) = (ReplicaId(reader.u64("a member's id")?), NodeId(reader.u16("a member's node")?));
        let is_voter = reader.take(2, "a member's voter flag")?[0] != 0;
        let len = reader.u32("the length of a member's metadata")? as usize;
        members.push(Member { id, node, is_voter, metadata: reader.take(len, "a member's metadata")?.into() });
    }
    Ok(members)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn some_config() -> Membership {
        let member =
            |id, is_voter| Member { id: ReplicaId(id), node: NodeId(3), is_voter, metadata: b"b:1".as_slice().into() };
        Membership { members: vec![member(7, true)], outgoing: Some(vec![member(9, false)]) }
    }

    #[test]
    fn golden_bytes_of_entries() {
        let entries = [
            Entry { term: Term(5), payload: Payload::Noop },
            Entry { term: Term(6), payload: Payload::Data(b"hi".as_slice().into()) },
            Entry { term: Term(6), payload: Payload::Membership(some_config()) },
        ];
        let golden: [&[u8]; 3] = [
            &[5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[6, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, b'h', b'i'],
            &[
                6, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 42, 0, 0, 0, // 42 bytes of members
                1, 0, 1, 0, // one member, one outgoing member
                7, 0, 0, 0, 0, 0, 0, 0, 3, 0, 1, 0, 3, 0, 0, 0, b'b', b':', b'1', // a voter
                9, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 3, 0, 0, 0, b'b', b':', b'1', // a learner
            ],
        ];
        for (entry, golden) in entries.iter().zip(golden) {
            let mut out = Vec::new();
            put_entry(&mut out, entry);
            assert_eq!((out.as_slice(), out.len()), (golden, entry_len(entry)));
            assert_eq!(read_entry(&mut Reader::new(&out)).as_ref(), Ok(entry));
            for len in 0..out.len() {
                assert!(read_entry(&mut Reader::new(&out[..len])).is_err(), "truncated to {len}");
            }
        }
    }
}
