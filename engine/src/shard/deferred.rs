//! Deferred operations: writes of a batch or a transaction whose effect depends on the state at
//! commit.
//!
//! Guards: they are resolved in order, with their shards locked, into ordinary puts and deletes.
//! The log, replicas, watches and backups never see them. If one fails, the commit writes nothing.
//! Does not: decide how they conflict with other transactions (`client/commit.rs`).

use std::collections::BTreeSet;
use std::ops::Bound;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind, SessionId, ShardId};
use corering_base::ring::Ring;
use corering_base::value::{Condition, Value};
use corering_format::block::Op;
use corering_format::record::OpRef;
use corering_lsm::range::Range;

use super::call::{Call, Deferrable};
use super::conditional::{incremented, not_appendable};
use super::ephemeral::SEQUENCE_DIGITS;
use super::range_deletes::{check_deletable, tombstone_of};
use super::tx::{Tx, TxWrite, check_sizes};
use crate::write_batch::WriteBatch;

/// What an update counts towards the size limits beyond its key and operand: the longest counter or
/// sequence number.
const UPDATE_BYTES: usize = SEQUENCE_DIGITS;

/// A blind update: a change to a key that is computed at commit, so that the writer need not read
/// the key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Update {
    /// Adds `by` to a decimal integer. A missing key counts as zero and gets `expiry`; an existing
    /// key keeps its own. Fails with [`Error::NotAnInteger`] or [`Error::Overflow`].
    Incr { by: i64, expiry: Expiry },
    /// Appends to a value. A missing key counts as empty and gets `expiry`; an existing key keeps
    /// its own. Fails with [`Error::InvalidArgument`] unless the value is plain bytes.
    Append { bytes: Vec<u8>, expiry: Expiry },
    /// Deletes the key. Fails unless the condition holds; see [`Error::is_condition_failed`].
    DeleteIf(Condition),
    /// Stores `value` under a new key: the given key followed by an increasing 20-digit number.
    PutSequential { value: Vec<u8>, expiry: Expiry },
    /// Sets the expiry of a value of any type. [`Expiry::NEVER`] removes the expiry, and a time in
    /// the past deletes the key. A missing key stays missing.
    Expire(Expiry),
}

/// The result of an [`Update`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum UpdateResult {
    /// The counter's value after an increment, or the result of a call.
    Number(i64),
    /// The value's length after an append.
    Length(usize),
    /// The generated key of a sequential put.
    Key(Vec<u8>),
    /// Whether a conditional delete or an expiry change found the key.
    Existed(bool),
}

impl UpdateResult {
    /// Returns the result as an integer: the counter, the length, the key's sequence number, or 1
    /// if the key existed.
    pub fn to_integer(&self) -> i64 {
        match self {
            UpdateResult::Number(number) => *number,
            UpdateResult::Length(len) => *len as i64,
            UpdateResult::Key(key) => key[key.len().saturating_sub(SEQUENCE_DIGITS)..]
                .iter()
                .fold(0, |number: i64, digit| number.wrapping_mul(10).wrapping_add(i64::from(digit & 0xf))),
            UpdateResult::Existed(existed) => i64::from(*existed),
        }
    }
}

impl Update {
    /// Returns the bytes that this update of `key` counts towards the size limit of a batch or a
    /// transaction: its key, its operand and 20 more.
    pub fn bytes(&self, key: &[u8]) -> usize {
        key.len() + self.operand().len() + UPDATE_BYTES
    }

    /// Checks the size limits that do not depend on the current value.
    pub fn check_sizes(&self, key: &[u8]) -> Result<()> {
        if let Update::PutSequential { .. } = self {
            check_sizes(&[key, &[0; SEQUENCE_DIGITS]].concat(), 0)?;
        }
        check_sizes(key, self.operand().len())
    }

    fn operand(&self) -> &[u8] {
        match self {
            Update::Append { bytes, .. }
            | Update::PutSequential { value: bytes, .. }
            | Update::DeleteIf(Condition::Equal(bytes)) => bytes,
            Update::Incr { .. } | Update::DeleteIf(_) | Update::Expire(_) => &[],
        }
    }

    /// Returns the value that [`Tx::apply_update`] would leave in place of `current`.
    fn preview(&self, key: &[u8], current: Option<Value>) -> Result<Option<Value>> {
        let version = CommitTs::MAX;
        let plain = |bytes, expiry| Some(Value { bytes, kind: Kind::BYTES, expiry, version });
        Ok(match (self, current) {
            (Update::Incr { by, expiry }, current) => {
                let (sum, expiry) = incremented(current.as_ref().map(Value::lend), *by, *expiry)?;
                plain(sum.to_string().into_bytes(), expiry)
            }
            (Update::Append { bytes, expiry }, None) => plain(bytes.clone(), *expiry),
            (Update::Append { bytes, .. }, Some(mut value)) if value.kind == Kind::BYTES => {
                check_sizes(key, value.bytes.len() + bytes.len())?;
                value.bytes.extend_from_slice(bytes);
                plain(value.bytes, value.expiry)
            }
            (Update::Append { .. }, Some(_)) => return Err(not_appendable(key)),
            (Update::DeleteIf(condition), current) => {
                if !condition.holds(current.as_ref().map(|value| (&value.bytes[..], value.version))) {
                    return Err(Error::condition_failed(key));
                }
                None
            }
            (Update::PutSequential { .. }, current) => current,
            (Update::Expire(expiry), current) => current.map(|value| Value { expiry: *expiry, version, ..value }),
        })
    }
}

/// Returns the bytes that a range delete counts towards the size limits: its bounds and 20 more.
fn range_bytes(range: &Range) -> usize {
    let len = |bound: &Bound<Vec<u8>>| match bound {
        Bound::Included(key) | Bound::Excluded(key) => key.len(),
        Bound::Unbounded => 0,
    };
    len(&range.lower) + len(&range.upper) + UPDATE_BYTES
}

/// One entry in the ordered list of a batch's or a transaction's deferred operations.
#[derive(Clone, Debug)]
pub(crate) enum Deferred {
    Update {
        keyspace: Keyspace,
        key: Vec<u8>,
        update: Update,
        owner: Option<SessionId>,
        /// It sees the commit's earlier writes as of this Unix time, or of the commit if that is earlier.
        issued_ms: u64,
    },
    /// A transaction's put or delete that precedes an update of the same key.
    Write {
        keyspace: Keyspace,
        key: Vec<u8>,
        write: TxWrite,
    },
    DeleteRange(Range),
    Call(Call<UpdateResult>),
    /// A call without a result.
    Effect(Call<()>),
}

impl Deferred {
    pub fn call<T: Deferrable>(call: Call<T>) -> Deferred {
        Deferred::Call(call.map(|result| UpdateResult::Number(result.to_number())))
    }

    /// Returns the one key that the operation changes, if that is known before the commit.
    pub fn key(&self) -> Option<(Keyspace, &[u8])> {
        match self {
            Deferred::Update { update: Update::PutSequential { .. }, .. }
            | Deferred::DeleteRange(_)
            | Deferred::Call(_)
            | Deferred::Effect(_) => None,
            Deferred::Update { keyspace, key, .. } | Deferred::Write { keyspace, key, .. } => Some((*keyspace, key)),
        }
    }

    /// Like [`Deferred::key`], but for a call the key that it is routed by. The calls of a cache work on that key.
    pub fn named_key(&self) -> Option<(Keyspace, &[u8])> {
        let is_users = |keyspace| keyspace < Keyspace::FIRST_INTERNAL && !Keyspace::OF_DAEMON.contains(&keyspace);
        match self {
            Deferred::Call(call) => Some(call.key()),
            Deferred::Effect(call) => Some(call.key()).filter(|(keyspace, _)| is_users(*keyspace)),
            op => op.key(),
        }
    }

    /// Adds the shards that must be locked to resolve the operation.
    pub fn add_shards(&self, ring: &Ring, shards: &mut BTreeSet<ShardId>) {
        match self {
            Deferred::Update { key, .. } | Deferred::Write { key, .. } => _ = shards.insert(ring.owner_of_key(key)),
            Deferred::Effect(call) => _ = shards.insert(ring.owner_of_key(call.key().1)),
            Deferred::Call(call) => _ = shards.insert(ring.owner_of_key(call.key().1)),
            Deferred::DeleteRange(_) if shards.len() == usize::from(ring.shards()) => {}
            Deferred::DeleteRange(_) => shards.extend((0..ring.shards()).map(ShardId)),
        }
    }

    /// Returns the bytes that it counts towards the size limit.
    pub fn bytes(&self) -> usize {
        match self {
            Deferred::Update { key, update, .. } => update.bytes(key),
            Deferred::Write { key, write, .. } => write.bytes(key),
            Deferred::DeleteRange(range) => range_bytes(range),
            Deferred::Call(call) => call.bytes(),
            Deferred::Effect(call) => call.bytes(),
        }
    }

    pub fn check_sizes(&self) -> Result<()> {
        match self {
            Deferred::Update { key, update, .. } => update.check_sizes(key),
            Deferred::Write { key, write, .. } => check_sizes(key, write.op().value_len()),
            Deferred::DeleteRange(range) => check_deletable(range.keyspace).and(tombstone_of(range)).map(drop),
            Deferred::Call(_) | Deferred::Effect(_) => Ok(()),
        }
    }

    /// Whether it replaces its key's value, whatever that was.
    pub fn overwrites(&self) -> bool {
        matches!(self, Deferred::Write { .. })
    }

    /// Whether resolving it yields an [`UpdateResult`].
    pub fn has_result(&self) -> bool {
        matches!(self, Deferred::Update { .. } | Deferred::Call(_))
    }

    /// Returns the value that resolving it would leave in place of `current`. It may have expired.
    pub fn preview(&self, current: Option<Value>) -> Result<Option<Value>> {
        Ok(match self {
            Deferred::Update { key, update, issued_ms, .. } => update
                .preview(key, current.filter(|it| it.version != CommitTs::MAX || !it.expiry.is_past(*issued_ms)))?,
            Deferred::Write { write, .. } => write.to_value(),
            Deferred::DeleteRange(_) => None,
            Deferred::Call(_) | Deferred::Effect(_) => current,
        })
    }

    /// Turns the operation into writes of `tx`. `default_owner` applies if it names no owner.
    pub fn resolve(&self, tx: &mut Tx<'_>, default_owner: Option<SessionId>) -> Result<Option<UpdateResult>> {
        match self {
            Deferred::Update { keyspace, key, update, owner, issued_ms } => tx
                .issued_at(*issued_ms, |tx| tx.apply_update(*keyspace, key, update, owner.or(default_owner)))
                .map(Some),
            Deferred::Write { keyspace, key, write } => tx.apply_buffered(*keyspace, key, write).map(|()| None),
            Deferred::DeleteRange(range) => tx.delete_range(range.clone()).map(|()| None),
            Deferred::Call(call) => call.run(tx).map(Some),
            Deferred::Effect(call) => call.run(tx).map(|()| None),
        }
    }
}

impl Tx<'_> {
    fn apply_update(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        update: &Update,
        owner: Option<SessionId>,
    ) -> Result<UpdateResult> {
        self.check_writable(keyspace)?;
        match update {
            Update::Incr { by, expiry } => self.incr(keyspace, key, *by, *expiry, owner).map(UpdateResult::Number),
            Update::Append { bytes, expiry } => {
                self.append(keyspace, key, bytes, *expiry, owner).map(UpdateResult::Length)
            }
            Update::DeleteIf(condition) => self
                .delete_if(keyspace, key, condition)?
                .map(UpdateResult::Existed)
                .map_err(|_| Error::condition_failed(key)),
            Update::PutSequential { value, expiry } => {
                self.put_sequential(keyspace, key, value, Kind::BYTES, *expiry, owner).map(UpdateResult::Key)
            }
            Update::Expire(expiry) => self.expire(keyspace, key, *expiry).map(UpdateResult::Existed),
        }
    }

    /// Applies a batch's writes and deferred operations in the order in which they were added, and
    /// returns the results of its updates. `owner_at` maps a position in the batch to the owner of
    /// the key that is written there.
    pub(crate) fn write_in_order(
        &mut self,
        batch: &WriteBatch,
        owner_at: impl Fn(usize) -> Option<SessionId>,
    ) -> Result<Vec<UpdateResult>> {
        let (mut plain, mut deferred) = (batch.ops(), batch.deferred().iter().peekable());
        let mut results = Vec::new();
        for at in 0..batch.len() {
            if let Some((_, op)) = deferred.next_if(|(position, _)| *position == at) {
                results.extend(op.resolve(self, owner_at(at))?);
                continue;
            }
            let OpRef { keyspace, key, change } = plain.next().expect("each position has a write");
            match change {
                Op::Put { value, kind, expiry } => self.put_as(keyspace, key, value, kind, expiry, owner_at(at))?,
                Op::Delete => self.delete(keyspace, key)?,
            }
        }
        Ok(results)
    }
}
