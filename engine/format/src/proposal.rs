//! The format of a proposal: everything that the leader's shards committed since the previous
//! proposal. It usually fits into one Raft log entry, and is otherwise split into fragments.
//!
//! ```text
//!  a log entry:
//!  0         1          2   8
//!  | version | fragment | 0 | bytes of the proposal ...
//!
//!  a proposal, reassembled:
//!  0         8          16         23      24
//!  | through | reserved | clock_ms | backs | clock set-backs: `backs` pairs (set_backs.rs) ... | commits ...
//!
//!  a commit:
//!  0     4          8           16
//!  | len | op_count | commit_ts | ops: len bytes (record.rs) ...
//! ```
//!
//! `fragment` is 1 for the first fragment, 2 for the last, and 3 for an unfragmented proposal. A
//! first fragment discards an earlier proposal that lacks its last fragment: its leader failed in
//! between, and none of it takes effect. If the log starts with a later fragment, that proposal is
//! already in tables.
//!
//! A proposal has every commit up to `through`, of all shards, that is in no earlier proposal. It
//! names neither shards nor log positions, so each replica can have its own number of shards. The
//! commits are grouped by shard, and in order within a shard. A cross-shard commit appears once per
//! shard, with the same timestamp.
//!
//! `version` is 1, or 2 if the proposal has the commit marker of a bulk load (staged_load.rs). A
//! build that would ignore the marker therefore stops instead.
//!
//! The next leader issues commit timestamps after `reserved`. `clock_ms` and the set-backs are the
//! time by which the leader judged expiry. There is no checksum, because the log has its own.

use std::ops::Range;
use std::sync::Arc;

use corering_base::ids::CommitTs;
use corering_base::now::Now;

use super::damage::Damage;
use super::le::{fixed_u32, fixed_u64, is_zero};
use super::record::{RecordKind, RecordRef};
use super::set_backs::{self, PAIR_LEN};

const VERSION: Range<usize> = 0..1;
const FRAGMENT: Range<usize> = VERSION.end..VERSION.end + 1;
const FRAGMENT_HEADER_LEN: usize = FRAGMENT.end + 6;

const THROUGH: Range<usize> = 0..8;
const RESERVED: Range<usize> = THROUGH.end..THROUGH.end + 8;
const CLOCK_MS: Range<usize> = RESERVED.end..RESERVED.end + 8;
/// The highest byte of `CLOCK_MS`.
const BACKS: usize = CLOCK_MS.end - 1;
const CLOCK_MS_MAX: u64 = u64::MAX >> 8;
const PROPOSAL_HEADER_LEN: usize = CLOCK_MS.end;

const LEN: Range<usize> = 0..4;
const OP_COUNT: Range<usize> = LEN.end..LEN.end + 4;
const COMMIT_TS: Range<usize> = OP_COUNT.end..OP_COUNT.end + 8;
const COMMIT_HEADER_LEN: usize = COMMIT_TS.end;

const _: () = assert!(FRAGMENT_HEADER_LEN == 8 && PROPOSAL_HEADER_LEN == 24 && COMMIT_HEADER_LEN == 16);

const BASE_VERSION: u8 = 1;
const CURRENT_VERSION: u8 = 2;
/// The header of a log entry that is not a proposal, but a step of a split.
pub const SPLIT_HEADER: [u8; FRAGMENT_HEADER_LEN] = [0x80, 0, 0, 0, 0, 0, 0, 0];
const FIRST: u8 = 1;
const LAST: u8 = 2;

/// The header of a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ProposalHeader {
    /// Every commit up to this one is in this proposal or in an earlier one.
    pub through: CommitTs,
    /// Commit timestamps up to this one may be issued before the next proposal is committed.
    pub reserved: CommitTs,
    /// The leader's time.
    pub now: Now,
}

/// Builds a proposal.
pub struct ProposalWriter {
    /// Starts with space for both headers.
    bytes: Vec<u8>,
    version: u8,
}

impl Default for ProposalWriter {
    fn default() -> ProposalWriter {
        ProposalWriter { bytes: vec![0; FRAGMENT_HEADER_LEN + PROPOSAL_HEADER_LEN], version: BASE_VERSION }
    }
}

impl ProposalWriter {
    /// Whether it has no commits.
    pub fn is_empty(&self) -> bool {
        self.bytes.len() == FRAGMENT_HEADER_LEN + PROPOSAL_HEADER_LEN
    }

    /// Records that it has the commit marker of a bulk load.
    pub fn note_load_marker(&mut self) {
        self.version = CURRENT_VERSION;
    }

    /// Appends one shard's record of a commit.
    pub fn push(&mut self, record: &RecordRef<'_>) {
        let mut header = [0; COMMIT_HEADER_LEN];
        let len = u32::try_from(record.ops.len()).expect("a record is far smaller than 4 GiB");
        header[LEN].copy_from_slice(&len.to_le_bytes());
        header[OP_COUNT].copy_from_slice(&record.op_count.to_le_bytes());
        header[COMMIT_TS].copy_from_slice(&record.commit_ts.0.to_le_bytes());
        self.bytes.extend_from_slice(&header);
        self.bytes.extend_from_slice(record.ops);
    }

    /// Returns the log entries, in order, each of at most `len_max` bytes.
    pub fn finish(mut self, head: ProposalHeader, len_max: usize) -> Vec<Arc<[u8]>> {
        let header = &mut self.bytes[FRAGMENT_HEADER_LEN..];
        header[THROUGH].copy_from_slice(&head.through.0.to_le_bytes());
        header[RESERVED].copy_from_slice(&head.reserved.0.to_le_bytes());
        header[CLOCK_MS].copy_from_slice(&head.now.unix_ms.min(CLOCK_MS_MAX).to_le_bytes());
        header[BACKS] = head.now.set_backs.iter().count() as u8;
        if header[BACKS] > 0 {
            let commits = FRAGMENT_HEADER_LEN + PROPOSAL_HEADER_LEN;
            self.bytes.splice(commits..commits, set_backs::encode(&head.now.set_backs));
        }
        if self.bytes.len() <= len_max {
            write_fragment_header(&mut self.bytes, self.version, FIRST | LAST);
            return vec![self.bytes.into()];
        }
        let chunks = self.bytes[FRAGMENT_HEADER_LEN..].chunks(len_max - FRAGMENT_HEADER_LEN);
        let last = chunks.len() - 1;
        let fragment = |(at, chunk): (usize, &[u8])| {
            let mut fragment = [&[0; FRAGMENT_HEADER_LEN], chunk].concat();
            write_fragment_header(
                &mut fragment,
                self.version,
                if at == 0 { FIRST } else { 0 } | if at == last { LAST } else { 0 },
            );
            Arc::from(fragment)
        };
        chunks.enumerate().map(fragment).collect()
    }
}

fn write_fragment_header(fragment: &mut [u8], version: u8, flags: u8) {
    fragment[VERSION][0] = version;
    fragment[FRAGMENT][0] = flags;
}

/// If this entry is the first fragment of a proposal, the proposal's last commit timestamp.
pub fn proposal_end(entry: &[u8]) -> Option<CommitTs> {
    proposal_header(entry).map(|head| head.through)
}

/// If this entry is the first fragment of a proposal, the proposal's header.
pub fn proposal_header(entry: &[u8]) -> Option<ProposalHeader> {
    let (header, proposal) = entry.split_at_checked(FRAGMENT_HEADER_LEN)?;
    let proposal = ProposalRef::decode(proposal).ok().filter(|_| header[FRAGMENT][0] & FIRST != 0)?;
    Some(proposal.head)
}

/// Whether this entry belongs to a proposal with the commit marker of a bulk load.
pub fn has_load_marker(entry: &[u8]) -> bool {
    entry.get(VERSION.start) == Some(&CURRENT_VERSION)
}

/// Reassembles proposals from their fragments, in log order.
#[derive(Default)]
pub struct ProposalAssembler {
    /// The bytes since the last first fragment, while that proposal is incomplete.
    partial: Option<Vec<u8>>,
}

impl ProposalAssembler {
    /// Adds the next log entry. Returns the proposal that it completes, if any.
    pub fn add(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, Damage> {
        let header = entry.get(..FRAGMENT_HEADER_LEN).ok_or_else(|| Damage::new(0, "the log entry has no header"))?;
        if header == SPLIT_HEADER {
            return Ok(None);
        }
        let (version, flags) = (header[VERSION][0], header[FRAGMENT][0]);
        if !(BASE_VERSION..=CURRENT_VERSION).contains(&version) {
            return Err(Damage::new(
                0,
                format!("the log entry has version {version}; this build reads up to version {CURRENT_VERSION}"),
            ));
        }
        if flags > FIRST | LAST || !is_zero(&header[FRAGMENT.end..]) {
            return Err(Damage::new(FRAGMENT.start, "the log entry sets header bytes that this version does not know"));
        }
        if flags & FIRST != 0 {
            self.partial = Some(Vec::new());
        }
        let Some(proposal) = &mut self.partial else { return Ok(None) };
        proposal.extend_from_slice(&entry[FRAGMENT_HEADER_LEN..]);
        Ok(if flags & LAST != 0 { self.partial.take() } else { None })
    }
}

/// A decoded proposal. Its commits are validated during iteration.
#[derive(Clone, Copy, Debug)]
pub struct ProposalRef<'a> {
    pub head: ProposalHeader,
    commits: &'a [u8],
    len: usize,
}

impl<'a> ProposalRef<'a> {
    pub fn decode(proposal: &'a [u8]) -> Result<ProposalRef<'a>, Damage> {
        let no_header = || Damage::new(0, "the proposal has no header");
        let (header, rest) = proposal.split_at_checked(PROPOSAL_HEADER_LEN).ok_or_else(no_header)?;
        let (backs, commits) = rest.split_at_checked(usize::from(header[BACKS]) * PAIR_LEN).ok_or_else(no_header)?;
        let set_backs = set_backs::decode(backs).ok_or_else(|| Damage::new(BACKS, "too many set-backs"))?;
        let head = ProposalHeader {
            through: CommitTs(fixed_u64(header, THROUGH)),
            reserved: CommitTs(fixed_u64(header, RESERVED)),
            now: Now { unix_ms: fixed_u64(header, CLOCK_MS) & CLOCK_MS_MAX, set_backs },
        };
        Ok(ProposalRef { head, commits, len: proposal.len() })
    }

    /// Calls `each` with every record, that is, one shard's part of one commit. Stops at the first
    /// that cannot be decoded.
    pub fn for_each(&self, mut each: impl FnMut(RecordRef<'a>) -> Result<(), Damage>) -> Result<(), Damage> {
        let mut left = self.commits;
        while !left.is_empty() {
            let at = self.len - left.len();
            let short = || Damage::new(at, "a commit is shorter than its length says");
            let (header, rest) = left.split_at_checked(COMMIT_HEADER_LEN).ok_or_else(short)?;
            let (ops, rest) = rest.split_at_checked(fixed_u32(header, LEN) as usize).ok_or_else(short)?;
            let commit_ts = CommitTs(fixed_u64(header, COMMIT_TS));
            if commit_ts > self.head.through {
                return Err(Damage::new(
                    at,
                    format!("commit {commit_ts} is in a proposal that ends at {}", self.head.through),
                ));
            }
            each(RecordRef { commit_ts, kind: RecordKind::Write, op_count: fixed_u32(header, OP_COUNT), ops })?;
            left = rest;
        }
        Ok(())
    }

    /// Checks that the whole proposal can be decoded.
    pub fn check(&self) -> Result<(), Damage> {
        self.for_each(|record| record.check().map_err(|bad| Damage::new(0, bad.to_string())))
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{Keyspace, ShardId};
    use corering_base::now::{SetBack, SetBacks};
    use proptest::prelude::*;

    use super::*;
    use crate::block::Op;
    use crate::record::{OpRef, encode, encoded_len};

    const NOW: Now = Now { unix_ms: 0x0506, set_backs: SetBacks::NONE };
    const HEAD: ProposalHeader = ProposalHeader { through: CommitTs(0x0102), reserved: CommitTs(0x0304), now: NOW };

    fn record(commit: u64, shards: &[ShardId], keys: &[&[u8]]) -> Vec<u8> {
        let ops = || keys.iter().map(|key| OpRef { keyspace: Keyspace::DEFAULT, key, change: Op::Delete });
        let mut out = vec![0; encoded_len(shards, ops())];
        encode(&mut out, CommitTs(commit), shards, ops());
        out
    }

    fn proposal(records: &[Vec<u8>]) -> ProposalWriter {
        let mut proposal = ProposalWriter::default();
        assert!(proposal.is_empty());
        records.iter().for_each(|record| proposal.push(&RecordRef::decode(record).unwrap()));
        proposal
    }

    type Commit = (u64, Vec<Vec<u8>>);

    fn commits(proposal: &[u8]) -> Result<Vec<Commit>, Damage> {
        let mut found = Vec::new();
        ProposalRef::decode(proposal)?.for_each(|record| {
            let mut keys = Vec::new();
            record.for_each(|op| keys.push(op.key.to_vec())).map_err(|bad| Damage::new(0, bad.to_string()))?;
            found.push((record.commit_ts.0, keys));
            Ok(())
        })?;
        Ok(found)
    }

    #[test]
    fn golden_bytes() {
        let part = record(0x0102, &[ShardId(1), ShardId(2)], &[b"k"]);
        let entries = proposal(&[part]).finish(HEAD, 1 << 20);
        let expected: &[u8] = &[
            1, 3, 0, 0, 0, 0, 0, 0, // version, fragment
            2, 1, 0, 0, 0, 0, 0, 0, 4, 3, 0, 0, 0, 0, 0, 0, 6, 5, 0, 0, 0, 0, 0, 0, // through, reserved, clock
            3, 0, 0, 0, 1, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 1, 1,
            b'k', // a delete, without the record's list of shards
        ];
        assert_eq!(entries.iter().map(|entry| &entry[..]).collect::<Vec<_>>(), [expected]);
        let assembled = ProposalAssembler::default().add(&entries[0]).unwrap().expect("the proposal is complete");
        assert_eq!(ProposalRef::decode(&assembled).unwrap().head, HEAD);
        assert_eq!(commits(&assembled).unwrap(), [(0x0102, vec![b"k".to_vec()])]);
    }

    #[test]
    fn set_backs_precede_the_commits() {
        let set_backs = SetBacks::from_iter([SetBack { up_to: CommitTs(7), latest_ms: 0x0908 }]);
        let head = ProposalHeader { now: Now { set_backs, ..NOW }, ..HEAD };
        let assembled = ProposalAssembler::default()
            .add(&proposal(&[record(9, &[], &[b"k"])]).finish(head, 1 << 20)[0])
            .unwrap()
            .unwrap();
        assert_eq!(assembled[16..40], [6, 5, 0, 0, 0, 0, 0, 1, 7, 0, 0, 0, 0, 0, 0, 0, 8, 9, 0, 0, 0, 0, 0, 0]);
        assert_eq!(ProposalRef::decode(&assembled).unwrap().head, head);
        assert_eq!(commits(&assembled).unwrap(), [(9, vec![b"k".to_vec()])]);
        assert!(ProposalRef::decode(&assembled[..39]).is_err());
    }

    #[test]
    fn a_proposal_without_its_last_fragment_is_discarded() {
        let long = proposal(&[record(1, &[], &[b"lost", b"with", b"its", b"leader"])]).finish(HEAD, 40);
        assert!(long.len() > 2, "{} fragments", long.len());
        let next = proposal(&[record(2, &[], &[b"next"])]).finish(HEAD, 1 << 20);
        let mut assembler = ProposalAssembler::default();
        for fragment in &long[..long.len() - 1] {
            assert_eq!(assembler.add(fragment).unwrap(), None);
        }
        let assembled = assembler.add(&next[0]).unwrap().expect("the proposal is complete");
        assert_eq!(commits(&assembled).unwrap(), [(2, vec![b"next".to_vec()])]);
        assert_eq!(assembler.add(long.last().unwrap()).unwrap(), None, "its first fragment was discarded");
    }

    #[test]
    fn malformed_proposals_are_rejected() {
        let whole = ProposalAssembler::default()
            .add(&proposal(&[record(7, &[], &[b"k"])]).finish(HEAD, 1 << 20)[0])
            .unwrap()
            .unwrap();
        for len in 1..whole.len() {
            // The header alone is an empty proposal.
            assert_eq!(commits(&whole[..len]).is_err(), len != PROPOSAL_HEADER_LEN, "{len} bytes");
        }
        let mut late = whole;
        late[THROUGH][0] = 6;
        late[THROUGH][1] = 0;
        assert!(commits(&late).is_err(), "a commit after the end of the proposal");
        for (at, byte) in [(0, 0), (0, 3), (1, 4), (2, 1)] {
            let mut entry = vec![1, 3, 0, 0, 0, 0, 0, 0];
            entry[at] = byte;
            assert!(ProposalAssembler::default().add(&entry).is_err(), "{entry:?}");
        }
    }

    proptest! {
        #[test]
        fn fragments_of_any_length_reassemble(
            keys in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..60), 0..20),
            len_max in 9usize..300,
        ) {
            let records: Vec<Vec<u8>> = keys.iter().enumerate().map(|(at, key)| record(at as u64, &[], &[key])).collect();
            let entries = proposal(&records).finish(HEAD, len_max);
            prop_assert!(entries.iter().all(|entry| entry.len() <= len_max));
            let mut assembler = ProposalAssembler::default();
            let (last, before) = entries.split_last().unwrap();
            for entry in before {
                prop_assert_eq!(assembler.add(entry).unwrap(), None);
            }
            let assembled = assembler.add(last).unwrap().expect("the proposal is complete");
            let expected: Vec<_> = keys.into_iter().enumerate().map(|(at, key)| (at as u64, vec![key])).collect();
            prop_assert_eq!(commits(&assembled).unwrap(), expected);
        }

        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = ProposalAssembler::default().add(&bytes);
            if let Ok(proposal) = ProposalRef::decode(&bytes) {
                let _ = proposal.check();
            }
        }
    }
}
