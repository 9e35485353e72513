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

use crate::protocol::{Config, Entry, Payload};
use crate::{CopyId, Member, Members, Term};

const ENTRY_HEADER_LEN: usize = 16;
const KIND_BEGIN: u8 = 0;
const KIND_DATA: u8 = 1;
const KIND_MEMBERS: u8 = 2;
const NO_CHANGE: u16 = u16::MAX;

/// The encoded length of the entry.
pub fn entry_len(entry: &Entry) -> usize {
    ENTRY_HEADER_LEN
        + match &entry.payload {
            Payload::Begin => 0,
            Payload::Data(bytes) => bytes.len(),
            Payload::Members(config) => {
                4 + config
                    .members
                    .iter()
                    .chain(config.before.iter().flatten())
                    .map(|m| 16 + m.about.len())
                    .sum::<usize>()
            }
        }
}

pub fn put_entry(out: &mut Vec<u8>, entry: &Entry) {
    let kind = match &entry.payload {
        Payload::Begin => KIND_BEGIN,
        Payload::Data(_) => KIND_DATA,
        Payload::Members(_) => KIND_MEMBERS,
    };
    out.extend_from_slice(&entry.term.0.to_le_bytes());
    out.extend_from_slice(&[kind, 0, 0, 0]);
    out.extend_from_slice(&((entry_len(entry) - ENTRY_HEADER_LEN) as u32).to_le_bytes());
    match &entry.payload {
        Payload::Begin => {}
        Payload::Data(bytes) => out.extend_from_slice(bytes),
        Payload::Members(config) => put_config(out, config),
    }
}

pub fn read_entry(reader: &mut Reader<'_>) -> Result<Entry, Damage> {
    let at = reader.at();
    let term = Term(reader.u64("the term of an entry")?);
    let kind = reader.take(4, "the kind of an entry")?[0];
    let len = reader.u32("the length of an entry")? as usize;
    let bytes = reader.take(len, "an entry")?;
    let payload = match kind {
        KIND_BEGIN if len == 0 => Payload::Begin,
        KIND_DATA => Payload::Data(bytes.into()),
        KIND_MEMBERS => Payload::Members(read_config(&mut Reader::new(bytes))?),
        _ => return Err(Damage::new(at, format!("an entry of kind {kind} with {len} bytes"))),
    };
    Ok(Entry { term, payload })
}

pub fn put_config(out: &mut Vec<u8>, config: &Config) {
    let count = |members: &Members| u16::try_from(members.len()).expect("a group has only a few members");
    out.extend_from_slice(&count(&config.members).to_le_bytes());
    out.extend_from_slice(&config.before.as_ref().map_or(NO_CHANGE, count).to_le_bytes());
    for member in config.members.iter().chain(config.before.iter().flatten()) {
        out.extend_from_slice(&member.id.0.to_le_bytes());
        out.extend_from_slice(&member.node.0.to_le_bytes());
        out.extend_from_slice(&[u8::from(member.votes), 0]);
        out.extend_from_slice(&(member.about.len() as u32).to_le_bytes());
        out.extend_from_slice(&member.about);
    }
}

pub fn read_config(reader: &mut Reader<'_>) -> Result<Config, Damage> {
    let (count, before) = (reader.u16("the member count")?, reader.u16("the outgoing member count")?);
    let members = read_members(reader, count)?;
    let before = if before == NO_CHANGE { None } else { Some(read_members(reader, before)?) };
    Ok(Config { members, before })
}

fn read_members(reader: &mut Reader<'_>, count: u16) -> Result<Members, Damage> {
    let mut members = Members::new();
    for _ in 0..count {
        let (id, node) = (CopyId(reader.u64("a member's id")?), NodeId(reader.u16("a member's node")?));
        let votes = reader.take(2, "a member's voter flag")?[0] != 0;
        let len = reader.u32("the length of a member's metadata")? as usize;
        members.push(Member { id, node, votes, about: reader.take(len, "a member's metadata")?.into() });
    }
    Ok(members)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn some_config() -> Config {
        let member = |id, votes| Member { id: CopyId(id), node: NodeId(3), votes, about: b"b:1".as_slice().into() };
        Config { members: vec![member(7, true)], before: Some(vec![member(9, false)]) }
    }

    #[test]
    fn golden_bytes_of_entries() {
        let entries = [
            Entry { term: Term(5), payload: Payload::Begin },
            Entry { term: Term(6), payload: Payload::Data(b"hi".as_slice().into()) },
            Entry { term: Term(6), payload: Payload::Members(some_config()) },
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
