//! The stored form of a prepared transaction and of its outcome. Both are keyed by its name.
//!
//! A record is `| version: 2 | the fields of Record |`, in the encoding of `wire/`. An outcome is one
//! byte.

use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Keyspace};
use corering_format::block::Op;
use corering_format::range_tombstone::RangeTombstone;
use corering_format::record::OpRef;

use super::PreparedInfo;
use crate::wire::Wire;
use crate::{wire_enums, wire_structs};

pub const PREPARED: Keyspace = Keyspace(0xff13);
pub const PREPARED_OUTCOMES: Keyspace = Keyspace(0xff14);
const VERSION: u16 = 1;

#[derive(Clone, PartialEq, Debug)]
pub struct Record<'a> {
    pub(crate) info: PreparedInfo,
    /// The names of the guards' locks.
    pub(crate) locks: Vec<Vec<u8>>,
    pub(crate) reads: Vec<KeyExpiry>,
    pub(crate) read_ranges: Vec<RangeTombstone>,
    pub(crate) ranges_expire: Expiry,
    /// The expiries that the prepare has postponed, and that a rollback restores.
    pub(crate) postponed: Vec<KeyExpiry>,
    /// They apply before `writes`.
    pub(crate) deleted_ranges: Vec<RangeTombstone>,
    /// What an ordinary commit would have logged.
    pub(crate) writes: Vec<OpRef<'a>>,
}

#[derive(Clone, PartialEq, Debug)]
pub(crate) struct KeyExpiry {
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    pub expiry: Expiry,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Committed,
    RolledBack,
    /// A rollback found no record. This refuses a prepare that is still on its way.
    Fenced,
}

wire_structs! {
    Record<'a> { info, locks, reads, read_ranges, ranges_expire, postponed, deleted_ranges, writes }
    PreparedInfo { name, coordinator, transaction, prepared_ms, writes }
    KeyExpiry { keyspace, key, expiry }
    RangeTombstone { keyspace, lower, upper }
}

wire_enums! {
    Outcome { 0 => Committed, 1 => RolledBack, 2 => Fenced }
}

impl<'a> Wire<'a> for OpRef<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        let put = match self.change {
            Op::Put { value, kind, expiry } => Some(((kind, expiry), value)),
            Op::Delete => None,
        };
        ((self.keyspace, self.key), put).encode(out);
    }

    fn decode(input: &mut &'a [u8]) -> Option<Self> {
        let ((keyspace, key), put): (_, Option<_>) = Wire::decode(input)?;
        let change = put.map_or(Op::Delete, |((kind, expiry), value)| Op::Put { value, kind, expiry });
        Some(OpRef { keyspace, key, change })
    }
}

impl<'a> Record<'a> {
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = VERSION.to_wire();
        self.encode(&mut out);
        out
    }

    /// Adds the part that another group has of the same transaction.
    pub(crate) fn absorb(&mut self, part: Record<'a>) {
        let Record { info: _, locks, reads, read_ranges, ranges_expire, postponed, deleted_ranges, writes } = part;
        self.locks.extend(locks);
        self.reads.extend(reads);
        self.read_ranges.extend(read_ranges);
        let expiries = [self.ranges_expire, ranges_expire].into_iter().filter_map(Expiry::unix_ms);
        self.ranges_expire = expiries.min().map_or(Expiry::NEVER, Expiry::at_ms);
        self.postponed.extend(postponed);
        self.deleted_ranges.extend(deleted_ranges);
        self.writes.extend(writes);
    }

    pub fn parse(bytes: &'a [u8]) -> Result<Record<'a>> {
        bytes.strip_prefix(&VERSION.to_le_bytes()).and_then(Record::from_wire).ok_or_else(malformed)
    }
}

pub fn malformed() -> Error {
    Error::corrupt("a prepared transaction", 0, "its record is malformed, or of a later version")
}
