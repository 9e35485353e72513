//! An atomic operation on one or more shards: it reads their latest state, and its writes commit
//! together when it ends.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind, SessionId, ShardId};
use corering_base::now::Now;
use corering_base::options::{BATCH_BYTES_MAX, KEY_LEN_MAX, VALUE_LEN_MAX};
use corering_base::ring::Ring;
use corering_base::value::{Value, ValueRef};
use corering_format::block::Op;
use corering_format::ephemeral::{EPHEMERALS, decode_entry, encode_entry, entry_key};
use corering_format::page::{Generation, PAGES};
use corering_format::placement::is_in_group;
use corering_format::placement::routing_key;
use corering_format::record::OpRef;
use corering_format::superblock::is_misread_by_0_1;
use corering_lsm::collection::recent::{CollectionCache, OpenCollection};
use corering_lsm::merge::Direction;
use corering_lsm::merged_scan::{MergedScan, OwnershipFilter, ScanPart};
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_lsm::{KeyCount, KeyCounter, Lookup, Scratch};
use corering_runtime::{Clock, OnMiss};
use corering_txn::TxNumber;
use corering_txn::expiry_delay::ExpiryDelay;
use corering_txn::key_locks::KeyLocks;
use corering_txn::lock::sessions::Sessions;
use corering_txn::timestamps::Timestamps;

use super::edits::plain_put;
use super::ephemeral::Ephemerals;
use super::long_values::AssembledValues;
use super::prepared::Phase;
use super::range_deletes::OwnRangeDeletes;
use super::service_state::ServiceState;
use super::write_set::WriteSet;
use crate::prepared::{IntentSet, Intents};
use crate::receipts::Receipt;
use crate::root::Root;
use crate::write_batch::{Destination, WriteBatch};

/// The context in which a program reads and writes atomically.
pub struct Tx<'a> {
    /// The locked shards, in ascending order.
    pub(super) shards: &'a [TxShard<'a>],
    pub(super) context: TxContext<'a>,
    /// The time for expiry checks, read on first use.
    pub(super) now: OnceCell<Now>,
    /// False if its writes are always discarded.
    pub(super) may_commit: bool,
    /// See [`Tx::issued_at`]; otherwise `u64::MAX`.
    pub(super) issued_ms: u64,
    /// Some of the writes set the owner of a key.
    changes_owners: bool,
    /// A delete found nothing to delete, perhaps because of a write that is not durable yet.
    pub(super) skipped_delete: Cell<bool>,
    /// One write set for each shard.
    pub(super) writes: Vec<WriteSet>,
    /// Some of the writes may be collection pages.
    pub(super) wrote_pages: bool,
    /// Total size of the last write of each key.
    bytes: usize,
    /// The limit of `bytes`: [`BATCH_BYTES_MAX`], unless the operation writes a large collection in
    /// full.
    pub(super) bytes_max: usize,
    /// Total size of its collection edits.
    pub(super) edit_bytes: usize,
    /// The mark of the writing client, for the change listener.
    writer_tag: u64,
    /// Number of writes, including those that were overwritten.
    written: u32,
    /// The commit that must be visible on each shard before a refusal is reported. `None` waits for
    /// the whole commit queue.
    pub(super) wait_for: Option<ShardTimestamps>,
    /// The most recently changed collection. It may have an open edit whose pages are not written
    /// yet.
    pub(super) opened: Option<OpenCollection>,
    /// Values that were assembled from pieces since the last write.
    pub(super) assembled: AssembledValues,
    /// The ranges that it has deleted.
    pub(super) range_deletes: Option<Box<OwnRangeDeletes>>,
    /// The intents of other transactions. No prepare runs while a shard is locked.
    pub(crate) intents: IntentSet,
    /// It commits a transaction, for which an intent is a conflict.
    pub(crate) is_transaction: bool,
    /// Set if it writes or deletes a prepared record.
    pub(super) phase: Option<Phase>,
}

/// A commit timestamp for each of some shards.
pub(super) type ShardTimestamps = BTreeMap<ShardId, CommitTs>;

/// One of the shards that an operation has locked.
pub struct TxShard<'a> {
    pub shard: ShardId,
    pub state: &'a ReadState,
    pub(super) read_ts: CommitTs,
    pub locks: &'a KeyLocks,
    pub ephemerals: &'a Ephemerals,
    pub recent: &'a RefCell<CollectionCache>,
    pub(super) services: &'a ServiceState,
    pub(super) intents: &'a Intents,
    pub(super) expiry_delay: &'a ExpiryDelay,
    /// Its key counts, if they are known.
    pub tally: Option<&'a KeyCounter>,
}

/// Engine-wide state that an operation uses.
#[derive(Clone, Copy)]
pub struct TxContext<'a> {
    pub ring: &'a Ring,
    pub clock: &'a dyn Clock,
    pub sessions: &'a Sessions,
    pub timestamps: &'a Timestamps,
    /// `None` at a follower, which writes nothing.
    pub root: Option<&'a Root>,
    pub read_only: bool,
    pub skips_damage: bool,
    /// Watches catch up from the log, which must therefore contain full values.
    pub keeps_history: bool,
    /// Large collections get a stub, after which their changes are logged as edits. In a Raft group
    /// this is off until all members are known to redo edits.
    pub logs_edits: bool,
    /// The database is the leader of a Raft group.
    pub is_replicated: bool,
    /// Another voter may have what a damaged block has taken here.
    pub has_intact_peer: bool,
}

/// The last write of a key in an operation.
#[derive(Clone, Debug)]
pub enum TxWrite {
    Put { value: Vec<u8>, kind: Kind, expiry: Expiry, owner: Option<SessionId> },
    Delete,
}

impl TxWrite {
    /// The size of this write together with its key.
    pub fn bytes(&self, key: &[u8]) -> usize {
        key.len() + self.op().value_len()
    }

    pub fn op(&self) -> Op<'_> {
        match self {
            TxWrite::Put { value, kind, expiry, .. } => Op::Put { value, kind: *kind, expiry: *expiry },
            TxWrite::Delete => Op::Delete,
        }
    }

    /// The value as the writer itself reads it.
    pub fn to_value(&self) -> Option<Value> {
        own_value(self.op()).map(ValueRef::to_value)
    }

    /// Like [`TxWrite::to_value`], without a copy.
    pub(crate) fn into_value(self) -> Option<Value> {
        match self {
            TxWrite::Put { value, kind, expiry, .. } => {
                Some(Value { bytes: value, kind, expiry, version: CommitTs::MAX })
            }
            TxWrite::Delete => None,
        }
    }
}

/// Converts a buffered write into the value that its own operation reads.
fn own_value(op: Op<'_>) -> Option<ValueRef<'_>> {
    match op {
        Op::Put { value, kind, expiry } => Some(ValueRef { bytes: value, kind, expiry, version: CommitTs::MAX }),
        Op::Delete => None,
    }
}

/// An operation's write set, saved so that another operation can resume it. A program that issues
/// its commands one by one runs as many operations, and only the last one commits.
#[derive(Clone, Debug, Default)]
pub struct Draft {
    writes: Vec<(ShardId, WriteSet)>,
    bytes: usize,
    bytes_max: usize,
    edit_bytes: usize,
    written: u32,
    changes_owners: bool,
    range_deletes: Option<Box<OwnRangeDeletes>>,
}

/// A [`Draft`] that keeps its last collection open, so that a run of changes writes each page once.
#[derive(Default)]
pub struct OpenDraft {
    draft: Draft,
    opened: Option<OpenCollection>,
}

/// The result of trying to remove a key that was believed to have expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpiryCheck {
    Removed,
    /// The key has not expired or does not exist. `until` is its expiry, if it has one.
    NotExpired {
        until: Option<Expiry>,
    },
}

/// Checks the size limits of a key and a value.
pub fn check_sizes(key: &[u8], value_len: usize) -> Result<()> {
    if key.len() > KEY_LEN_MAX {
        return Err(Error::KeyTooLarge { len: key.len() as u64, max: KEY_LEN_MAX as u64 });
    }
    if value_len > VALUE_LEN_MAX {
        return Err(Error::ValueTooLarge { len: value_len as u64, max: VALUE_LEN_MAX as u64 });
    }
    Ok(())
}

impl<'a> Tx<'a> {
    pub(crate) fn new(shards: &'a [TxShard<'a>], context: TxContext<'a>) -> Tx<'a> {
        let writes = shards.iter().map(|part| WriteSet::new(part.state.active.hash_seed())).collect();
        Tx {
            shards,
            context,
            now: OnceCell::new(),
            may_commit: context.root.is_some(),
            issued_ms: u64::MAX,
            changes_owners: false,
            skipped_delete: Cell::new(false),
            writes,
            wrote_pages: false,
            bytes: 0,
            bytes_max: BATCH_BYTES_MAX,
            edit_bytes: 0,
            written: 0,
            writer_tag: 0,
            wait_for: None,
            opened: None,
            assembled: AssembledValues::default(),
            range_deletes: None,
            intents: shards[0].intents.current(),
            is_transaction: false,
            phase: None,
        }
    }

    pub(crate) fn uncommitted(shards: &'a [TxShard<'a>], context: TxContext<'a>) -> Tx<'a> {
        Tx { may_commit: false, ..Tx::new(shards, context) }
    }

    /// Returns the latest value, including this operation's own writes. The value may not be
    /// durable yet, and the operation's reply waits until it is.
    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>> {
        match self.stored(keyspace, key)? {
            Some(stored) if stored.kind == Kind::PIECES => self.assemble(keyspace, key, stored).map(Some),
            found => Ok(found),
        }
    }

    /// Like [`Tx::get`], but returns the value as it is stored: see [`Kind::PIECES`].
    pub fn stored(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>> {
        self.read(keyspace, key, |part| part.state.get(keyspace, key, part.read_ts))
    }

    /// Like [`Tx::get`]. It can fail with a miss only if the key is in no memtable.
    pub(crate) fn get_unless_cold(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        on_miss: OnMiss,
    ) -> Result<Option<ValueRef<'_>>> {
        match self.read(keyspace, key, |part| part.state.look_up(keyspace, key, part.read_ts, on_miss))? {
            Some(stored) if stored.kind == Kind::PIECES => self.assemble(keyspace, key, stored).map(Some),
            found => Ok(found),
        }
    }

    /// Returns this operation's own write of the key, or else what `look_up` finds in its shard.
    #[inline(always)]
    pub(super) fn read<'s>(
        &'s self,
        keyspace: Keyspace,
        key: &[u8],
        look_up: impl FnOnce(&'s TxShard<'a>) -> Result<Lookup<'s>>,
    ) -> Result<Option<ValueRef<'s>>> {
        if keyspace == PAGES
            && let Some(page) = self.modified_page(key)
        {
            return Ok(page.map(plain_put).and_then(own_value));
        }
        let at = self.shard_index(routing_key(keyspace, key))?;
        if let Some(own) = self.writes[at].get(keyspace, key) {
            return Ok(own_value(own).filter(|own| !own.expiry.is_past(self.issued_ms())));
        }
        if self.is_range_deleted(keyspace, key) {
            return Ok(None);
        }
        self.check_read_intents(keyspace, key)?;
        Ok(match look_up(&self.shards[at])? {
            Lookup::Found(value) if self.is_alive(&self.shards[at], keyspace, &value) => Some(value),
            Lookup::Found(_) | Lookup::Deleted { .. } | Lookup::Missing => None,
        })
    }

    /// Whether the key exists. A key in a corrupt block counts as existing, so that it can be
    /// deleted. Any other decision needs [`Tx::version`].
    pub fn has(&self, keyspace: Keyspace, key: &[u8]) -> Result<bool> {
        match self.version(keyspace, key) {
            Err(Error::Corrupt { .. }) => Ok(true),
            version => Ok(version?.is_some()),
        }
    }

    /// The version of the key's value, if it exists. It reads no large value.
    pub fn version(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<CommitTs>> {
        let scratch = Scratch::default();
        let found = self.read(keyspace, key, |part| {
            part.state.get_stored(keyspace, key, part.read_ts, scratch.policy(OnMiss::Wait))
        })?;
        Ok(found.map(|value| value.version))
    }

    /// Calls `f` for each key of `range` on the locked shards, in key order, until it returns
    /// `false`. It sees the latest state, including this operation's writes. The memtables must be
    /// ordered ([`Client::in_order`](crate::Client::in_order)). The time is proportional to the
    /// number of keys, and blocks all these shards.
    /// Values are passed as they are stored: see [`Kind::PIECES`].
    pub fn scan_stored(&self, range: impl Into<Range>, f: impl FnMut(&[u8], ValueRef<'_>) -> bool) -> Result<()> {
        self.scan_past_damage(range.into(), self.skips_damage(), f)
    }

    /// Like [`Tx::scan_stored`], but fails at a damaged block whatever the options say.
    pub fn scan_intact(&self, range: impl Into<Range>, f: impl FnMut(&[u8], ValueRef<'_>) -> bool) -> Result<()> {
        self.scan_past_damage(range.into(), false, f)
    }

    pub(crate) fn has_intact_peer(&self) -> bool {
        self.context.has_intact_peer
    }

    pub(crate) fn skips_damage(&self) -> bool {
        self.context.skips_damage
    }

    fn scan_past_damage(
        &self,
        range: Range,
        skips_damage: bool,
        mut f: impl FnMut(&[u8], ValueRef<'_>) -> bool,
    ) -> Result<()> {
        self.check_scan_intents(&range)?;
        let ring = self.context.ring;
        let parts = self.shards.iter().map(|part| {
            let (shard, keyspace) = (part.shard, range.keyspace);
            // SSTables may still contain keys that moved to another shard or group.
            let owns: OwnershipFilter<'_> =
                Arc::new(move |key: &[u8]| ring.owner_of_key(key) == shard && is_in_group(ring, keyspace, key));
            ScanPart { state: part.state, at: part.read_ts, owns: Some(owns) }
        });
        let mut own = own_writes_in(self.writes.iter().flat_map(WriteSet::ops), &range).into_iter().peekable();
        let (keyspace, direction) = (range.keyspace, range.direction);
        let comes_first = |a: &[u8], b: &[u8]| match direction {
            Direction::Forward => a <= b,
            Direction::Reverse => a >= b,
        };
        let mut stored = MergedScan::new(parts.collect(), range, *self.now())?;
        stored.set_skips_gaps(skips_damage);
        while let Some((key, value)) = stored.next()? {
            if keyspace < Keyspace::FIRST_INTERNAL {
                self.depend_on_expiry(Some(key), value.expiry);
            }
            let mut replaced = false;
            while let Some((own_key, own_value)) = own.next_if(|(own_key, _)| comes_first(own_key, key)) {
                replaced |= own_key == key;
                if !self.visit_own_write(&own_key, own_value.as_ref(), &mut f) {
                    return Ok(());
                }
            }
            if !replaced && !self.is_range_deleted(keyspace, key) && !f(key, value) {
                return Ok(());
            }
        }
        for (key, value) in own {
            if !self.visit_own_write(&key, value.as_ref(), &mut f) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the number of keys in a keyspace, including this operation's writes. Returns `None`
    /// if the count is unknown, or if the operation does not hold all shards.
    pub fn key_count(&self, keyspace: Keyspace) -> Result<Option<u64>> {
        if self.shards.len() != usize::from(self.context.ring.shards()) || self.range_deletes.is_some() {
            return Ok(None);
        }
        self.check_scan_intents(&Range::all(keyspace, Direction::Forward))?;
        let (mut count, now) = (KeyCount::default(), *self.now());
        for part in self.shards {
            let tally = part.tally.filter(|tally| !tally.may_count_lost_keys(&part.state.tables));
            let Some(own) = tally.and_then(|tally| tally.count(keyspace, &now)) else { return Ok(None) };
            count += own;
        }
        let mut keys = count.keys;
        for (part, writes) in self.shards.iter().zip(&self.writes) {
            for OpRef { key, change, .. } in writes.ops().filter(|op| op.keyspace == keyspace) {
                let before = part.state.get_stored(keyspace, key, CommitTs::MAX, OnMiss::Wait)?;
                let was_there = matches!(before, Lookup::Found(value) if !now.is_past(value.expiry, value.version));
                let is_there = matches!(change, Op::Put { expiry, .. } if !expiry.is_past(self.issued_ms()));
                keys = (keys + u64::from(is_there)).saturating_sub(u64::from(was_there));
            }
        }
        Ok(Some(keys))
    }

    /// Passes one of this operation's writes to `f` if it is a live value. Returns whether the scan
    /// continues.
    fn visit_own_write(
        &self,
        key: &[u8],
        value: Option<&Value>,
        f: &mut impl FnMut(&[u8], ValueRef<'_>) -> bool,
    ) -> bool {
        match value.filter(|value| !value.expiry.is_past(self.issued_ms())) {
            Some(value) => f(key, value.lend()),
            None => true,
        }
    }

    pub fn put(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], kind: Kind, expiry: Expiry) -> Result<()> {
        check_sizes(key, value.len())?;
        self.write(OpRef { keyspace, key, change: Op::Put { value, kind, expiry } })
    }

    pub fn delete(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        check_sizes(key, 0)?;
        self.write(OpRef { keyspace, key, change: Op::Delete })
    }

    /// Adds a receipt to this operation's commit. It does not count towards the size limit.
    pub fn put_receipt(&mut self, receipt: &Receipt) {
        let at = self.writes.iter().position(|writes| !writes.is_empty()).unwrap_or(0);
        let key = receipt.key(self.shards[at].services.receipt_tag(self.context.ring, self.shards[at].shard));
        let op = receipt.op(&key, self.now_ms());
        self.writes[at].write(op);
    }

    /// Returns false if this operation has certainly changed nothing so far.
    pub fn may_have_written(&self) -> bool {
        self.opened.is_some() || self.range_deletes.is_some() || self.writes.iter().any(|writes| !writes.is_empty())
    }

    /// Applies all writes of a batch. `owner` owns the keys that it puts.
    pub fn write_all(&mut self, batch: &WriteBatch, owner: Option<SessionId>) -> Result<()> {
        if batch.has_updates() {
            return self.write_in_order(batch, |_| owner).map(drop);
        }
        // Most batches are spread evenly over the shards.
        let (writes, bytes) = (batch.len().div_ceil(self.writes.len()), batch.byte_len().div_ceil(self.writes.len()));
        self.writes.iter_mut().for_each(|own| own.reserve(writes, bytes));
        for OpRef { keyspace, key, change } in batch.ops() {
            match change {
                Op::Put { value, kind, expiry } => self.put_as(keyspace, key, value, kind, expiry, owner)?,
                Op::Delete => self.delete(keyspace, key)?,
            }
        }
        Ok(())
    }

    /// Deletes a key if it has expired.
    pub(crate) fn remove_if_expired(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<ExpiryCheck> {
        let part = self.shard_for(key)?;
        match part.state.get_stored(keyspace, key, part.read_ts, OnMiss::Wait)? {
            Lookup::Found(value) if self.now().is_past(value.expiry, value.version) => {
                self.delete(keyspace, key)?;
                Ok(ExpiryCheck::Removed)
            }
            Lookup::Found(value) => {
                Ok(ExpiryCheck::NotExpired { until: (!value.expiry.is_never()).then_some(value.expiry) })
            }
            Lookup::Deleted { .. } | Lookup::Missing => Ok(ExpiryCheck::NotExpired { until: None }),
        }
    }

    /// Applies a write that a transaction has buffered until its commit.
    pub(crate) fn apply_buffered(&mut self, keyspace: Keyspace, key: &[u8], write: &TxWrite) -> Result<()> {
        match write {
            TxWrite::Put { value, kind, expiry, owner: owner @ Some(_) } => {
                self.put_as(keyspace, key, value, *kind, *expiry, *owner)
            }
            TxWrite::Put { owner: None, .. } | TxWrite::Delete => {
                self.write(OpRef { keyspace, key, change: write.op() })
            }
        }
    }

    pub(crate) fn shard_of(&self, key: &[u8]) -> ShardId {
        self.context.ring.owner_of_key(key)
    }

    /// Returns a generation that differs from all earlier ones of a key's collection, including
    /// those of this operation.
    #[inline]
    pub(super) fn fresh_generation(&self) -> Generation {
        Generation { after: self.context.timestamps.last(), nth: self.written }
    }

    /// Calls `f` for each key that this operation has first written since `seen`, and advances
    /// `seen`. Pass an empty `seen` for a new operation.
    pub fn each_written(&self, seen: &mut Vec<usize>, mut f: impl FnMut(Keyspace, &[u8])) {
        seen.resize(self.writes.len(), 0);
        for (writes, seen) in self.writes.iter().zip(seen) {
            for at in *seen..writes.len() {
                let (keyspace, key) = writes.key_at(at);
                if keyspace < Keyspace::FIRST_INTERNAL {
                    f(keyspace, key);
                }
            }
            *seen = writes.len();
        }
    }

    fn write(&mut self, op: OpRef<'_>) -> Result<()> {
        self.check_writable(op.keyspace)?;
        self.check_write_intents(op.keyspace, op.key)?;
        if self.opened.as_ref().is_some_and(|opened| opened.has_key(op.keyspace, op.key)) {
            self.close_collection();
        }
        // If the clock was set back, the commit must be ordered after that event, because the
        // expiry may be based on the new time.
        if op.change.expires() {
            self.now();
        }
        let at = self.shard_index(routing_key(op.keyspace, op.key))?;
        self.check_capacity([(op.keyspace, op.key, op.change.value_len())])?;
        if self.changes_owners {
            let entry = entry_key(op.keyspace, op.key);
            if self.writes[at].get(EPHEMERALS, &entry).is_some() {
                // The owner that was set earlier no longer applies.
                self.writes[at].write(OpRef { keyspace: EPHEMERALS, key: &entry, change: Op::Delete });
            }
        }
        self.write_to(at, op, Destination::LogAndMemory);
        Ok(())
    }

    /// Adds a write to one shard's write set. The caller has checked the size limit.
    pub(super) fn write_to(&mut self, at: usize, op: OpRef<'_>, destination: Destination) {
        self.assembled.take();
        if let Some(own) = &mut self.range_deletes {
            own.written.insert((op.keyspace, op.key.to_vec()));
        }
        let replaced = self.writes[at].write_to(op, destination);
        self.bytes = self.bytes + op.byte_len() - replaced;
        self.written = self.written.wrapping_add(1);
    }

    /// Writes a collection edit. Its size is counted separately, because its pages contain the same
    /// bytes.
    pub(super) fn write_log_only(&mut self, at: usize, op: OpRef<'_>) {
        self.writes[at].write_to(op, Destination::LogOnly);
        self.edit_bytes += op.byte_len();
    }

    /// Checks that keys of this keyspace may be changed.
    pub(crate) fn check_writable(&self, keyspace: Keyspace) -> Result<()> {
        if keyspace >= Keyspace::FIRST_INTERNAL {
            return self.raise_format_for(keyspace);
        }
        if self.context.read_only { Err(Error::read_only()) } else { Ok(()) }
    }

    /// Must precede a write to an internal keyspace.
    pub(crate) fn raise_format_for(&self, keyspace: Keyspace) -> Result<()> {
        self.context.root.filter(|_| is_misread_by_0_1(keyspace)).map_or(Ok(()), Root::raise_format)
    }

    /// Whether the operation can write `bytes` more bytes, even if they overwrite nothing.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.bytes + bytes <= self.bytes_max
    }

    /// Checks that the operation can write values of these lengths to these keys, in any order.
    pub(super) fn check_capacity<'k>(
        &self,
        writes: impl IntoIterator<Item = (Keyspace, &'k [u8], usize), IntoIter: Clone>,
    ) -> Result<()> {
        let writes = writes.into_iter();
        if self.has_capacity(writes.clone().map(|(_, key, value_len)| key.len() + value_len).sum()) {
            return Ok(());
        }
        let (mut bytes, mut keys) = (self.bytes, self.writes.iter().map(WriteSet::len).sum::<usize>());
        for (keyspace, key, value_len) in writes {
            let replaced = self.writes[self.shard_index(routing_key(keyspace, key))?].get(keyspace, key);
            // A write that frees capacity may come after one that needs it, so ignore shrinking
            // values.
            bytes += match replaced {
                Some(old) => value_len.saturating_sub(old.value_len()),
                None => {
                    keys += 1;
                    key.len() + value_len
                }
            };
        }
        if bytes > self.bytes_max && keys > 1 {
            return Err(Error::BatchTooLarge { bytes: bytes as u64, max: self.bytes_max as u64 });
        }
        Ok(())
    }

    /// Returns the index of a key's shard among the locked shards.
    #[inline(always)]
    pub(super) fn shard_index(&self, key: &[u8]) -> Result<usize> {
        let owner = self.context.ring.owner_of_key(key);
        self.shards
            .iter()
            .position(|part| part.shard == owner)
            .ok_or_else(|| Error::CrossShard { first: self.shards[0].shard, other: owner })
    }

    pub(crate) fn shard_for(&self, key: &[u8]) -> Result<&'a TxShard<'a>> {
        Ok(&self.shards[self.shard_index(key)?])
    }

    /// Returns the timestamp of a key's last change, which may be a delete. This operation's writes
    /// do not count.
    pub fn last_change(&self, keyspace: Keyspace, key: &[u8]) -> Result<CommitTs> {
        let part = self.shard_for(key)?;
        Ok(part.state.version(keyspace, key, part.read_ts)?.unwrap_or(CommitTs::ZERO))
    }

    /// Marks the operation as refused. Its reply waits only until the last changes of these keys
    /// are visible.
    pub(crate) fn set_conflicting_keys<'k>(&mut self, keys: impl Iterator<Item = (Keyspace, &'k [u8])>) {
        let mut wait_for = ShardTimestamps::new();
        for (keyspace, key) in keys {
            // A key on a shard that the operation does not hold did not cause the conflict.
            let Ok(part) = self.shard_for(key) else { continue };
            // Its expiry may be the change.
            let upto = wait_for.entry(part.shard).or_insert_with(|| part.expiry_delay.last_commit());
            *upto = (*upto).max(part.state.changed_in_memory(keyspace, key));
        }
        self.wait_for = Some(wait_for);
    }

    /// Whether a key of `range` changed after the timestamp that `since` returns for its shard.
    pub(crate) fn has_changed(&self, range: &Range, since: impl Fn(ShardId) -> CommitTs) -> Result<bool> {
        self.check_scan_intents(range)?;
        for part in self.shards {
            if part.state.changed_since(range, since(part.shard))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the database's last commit timestamp. All later commits on the locked shards have a
    /// larger one.
    #[inline]
    pub fn last_commit(&self) -> CommitTs {
        self.context.timestamps.last()
    }

    /// Whether a key of `range` changed after commit `since`, on the locked shards. The memtables
    /// must be ordered, as for [`Tx::scan`].
    pub fn has_changed_after(&self, range: impl Into<Range>, since: CommitTs) -> Result<bool> {
        self.has_changed(&range.into(), |_| since)
    }

    /// Whether another transaction holds a key lock on this key.
    pub(crate) fn is_locked_by_other(&self, keyspace: Keyspace, key: &[u8], number: TxNumber) -> Result<bool> {
        Ok(self.shard_for(key)?.locks.is_held_by_other(keyspace, key, number))
    }

    /// Whether an older transaction holds a key lock on this key.
    pub(crate) fn is_locked_by_older(&self, keyspace: Keyspace, key: &[u8], number: TxNumber) -> Result<bool> {
        Ok(self.shard_for(key)?.locks.is_held_by_older(keyspace, key, number))
    }

    /// Makes `session` the owner of a key that this operation writes.
    pub(super) fn set_owner(&mut self, keyspace: Keyspace, key: &[u8], session: SessionId) -> Result<()> {
        let at = self.shard_index(key)?;
        let change = Op::Put { value: &encode_entry(session), kind: Kind::BYTES, expiry: Expiry::NEVER };
        self.writes[at].write(OpRef { keyspace: EPHEMERALS, key: &entry_key(keyspace, key), change });
        self.changes_owners = true;
        Ok(())
    }

    /// Whether this operation sets the owner of any key.
    pub(super) fn sets_owners(&self) -> bool {
        self.changes_owners
    }

    /// Returns the owner that this operation gives a key, or `None` if it does not write the key.
    pub(super) fn pending_owner(&self, keyspace: Keyspace, key: &[u8]) -> Option<Option<SessionId>> {
        let writes = &self.writes[self.shard_index(key).ok()?];
        writes.get(keyspace, key)?;
        let entry = self.changes_owners.then(|| writes.get(EPHEMERALS, &entry_key(keyspace, key))).flatten();
        Some(match entry {
            Some(Op::Put { value, .. }) => decode_entry(value).ok(),
            Some(Op::Delete) | None => None,
        })
    }

    /// Takes the writes so far. The operation then commits none of them.
    pub fn take_draft(&mut self) -> Draft {
        self.close_collection();
        let edit_bytes = std::mem::take(&mut self.edit_bytes);
        let (bytes, changes_owners) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.changes_owners));
        let (written, bytes_max) = (self.written, self.bytes_max);
        let range_deletes = self.range_deletes.take();
        let writes = self.shards.iter().zip(self.take_writes()).map(|(part, writes)| (part.shard, writes));
        Draft { writes: writes.collect(), bytes, bytes_max, edit_bytes, written, changes_owners, range_deletes }
    }

    /// Resumes another operation's writes. Call this before any write. This operation must hold the
    /// shards of the draft's keys.
    pub fn resume(&mut self, draft: Draft) {
        let Draft { writes, bytes, bytes_max, edit_bytes, written, changes_owners, range_deletes } = draft;
        self.range_deletes = range_deletes;
        self.bytes_max = self.bytes_max.max(bytes_max);
        for (shard, writes) in writes.into_iter().filter(|(_, writes)| !writes.is_empty()) {
            let at = self.shards.iter().position(|part| part.shard == shard);
            self.writes[at.expect("the shards of a draft's keys are locked")] = writes;
        }
        self.opened = None;
        self.assembled.take();
        (self.bytes, self.edit_bytes) = (bytes, edit_bytes);
        (self.written, self.wrote_pages) = (written, true);
        self.changes_owners = changes_owners;
    }

    /// Runs `f` on top of a draft's writes, and adds its writes to the draft. This operation must
    /// hold all shards that the draft's earlier operations held.
    pub fn with_draft<T>(&mut self, draft: &mut OpenDraft, f: impl FnOnce(&mut Tx<'a>) -> T) -> T {
        draft.draft.bytes_max = draft.draft.bytes_max.max(self.bytes_max);
        self.swap_draft(draft);
        // Time has passed since the collection was opened.
        if self.opened.as_ref().is_some_and(|it| !it.expiry.is_never() && self.now().is_past(it.expiry, it.version)) {
            self.close_collection();
        }
        let result = f(self);
        self.swap_draft(draft);
        result
    }

    /// Like [`Tx::resume`]. The draft stays usable, because the operation may have to run again.
    pub fn resume_open(&mut self, draft: &mut OpenDraft) {
        let opened = self.with_draft(draft, Tx::close_collection);
        self.resume(draft.draft.clone());
        self.opened = opened.filter(|opened| opened.expiry.is_never());
    }

    fn swap_draft(&mut self, OpenDraft { draft, opened }: &mut OpenDraft) {
        use std::mem::swap;
        for (at, (part, own)) in self.shards.iter().zip(&mut self.writes).enumerate() {
            if draft.writes.get(at).is_none_or(|(shard, _)| *shard != part.shard) {
                draft.writes.insert(at, (part.shard, WriteSet::new(part.state.active.hash_seed())));
            }
            swap(own, &mut draft.writes[at].1);
        }
        assert!(draft.writes.len() == self.shards.len(), "the shards of a draft's keys are locked");
        swap(&mut self.bytes, &mut draft.bytes);
        swap(&mut self.bytes_max, &mut draft.bytes_max);
        swap(&mut self.edit_bytes, &mut draft.edit_bytes);
        swap(&mut self.written, &mut draft.written);
        swap(&mut self.changes_owners, &mut draft.changes_owners);
        swap(&mut self.range_deletes, &mut draft.range_deletes);
        swap(&mut self.opened, opened);
        self.wrote_pages = true;
        self.assembled.take();
    }

    /// Sets the mark of the writing client, for the change listener.
    #[doc(hidden)]
    pub fn set_writer_tag(&mut self, writer_tag: u64) {
        self.writer_tag = writer_tag;
    }

    /// Discards the writes so far.
    pub(crate) fn discard(&mut self) {
        (self.opened, self.range_deletes) = (None, None);
        drop(self.take_writes());
        (self.bytes, self.edit_bytes) = (0, 0);
    }

    /// Takes the write set of each shard.
    pub(super) fn take_writes(&mut self) -> Vec<WriteSet> {
        let opened = self.close_last_collection();
        self.assembled.take();
        let mut taken: Vec<WriteSet> = self.writes.iter_mut().map(|writes| writes.take(self.writer_tag)).collect();
        if let Some(opened) = opened.filter(|opened| opened.working_copy.is_worth_keeping())
            && let Ok(at) = self.shard_index(&opened.key)
        {
            taken[at].set_recent(self.shards[at].recent.borrow_mut().insert(opened));
        }
        taken
    }
}

/// Returns the operation's own writes within a range, sorted in the range's direction.
fn own_writes_in<'w>(writes: impl Iterator<Item = OpRef<'w>>, range: &Range) -> Vec<(Vec<u8>, Option<Value>)> {
    let bounds = (range.lower.as_ref().map(Vec::as_slice), range.upper.as_ref().map(Vec::as_slice));
    let mut own: Vec<(Vec<u8>, Option<Value>)> = writes
        .filter(|op| op.keyspace == range.keyspace && RangeBounds::<[u8]>::contains(&bounds, op.key))
        .map(|op| (op.key.to_vec(), own_value(op.change).map(ValueRef::to_value)))
        .collect();
    own.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    if range.direction == Direction::Reverse {
        own.reverse();
    }
    own
}

// Former name.
#[doc(hidden)]
pub use self::{ExpiryCheck as Overdue, TxContext as TxWorld, TxShard as TxPart};
