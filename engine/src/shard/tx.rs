//! One step of a shard: reads of its latest state, and writes that take effect together when the step ends.

use std::cell::{OnceCell, RefCell};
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
use corering_format::placement::placed_by;
use corering_format::record::OpRef;
use corering_lsm::collection::recent::{Opened, Recent};
use corering_lsm::merge::Direction;
use corering_lsm::merged_scan::{MergedScan, Owns, ScanPart};
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_lsm::{KeyCount, Lookup, Tally};
use corering_runtime::Clock;
use corering_txn::TxNumber;
use corering_txn::key_locks::KeyLocks;
use corering_txn::lock::sessions::Sessions;
use corering_txn::timestamps::Timestamps;

use super::edits::plain;
use super::ephemeral::Ephemerals;
use super::long_values::Joined;
use super::write_set::WriteSet;
use crate::write_batch::{Goes, WriteBatch};

/// What a program sees and changes.
pub struct Tx<'a> {
    /// The shards it holds, ascending.
    pub(super) parts: &'a [TxPart<'a>],
    pub(super) world: TxWorld<'a>,
    /// By which it judges expiries: read when it is needed first.
    now: OnceCell<Now>,
    /// Some of the writes say whose keys are.
    names_owners: bool,
    /// To each of its shards.
    pub(super) writes: Vec<WriteSet>,
    /// Some of them may be pages.
    pub(super) wrote_pages: bool,
    /// Of the last write of each key.
    bytes: usize,
    /// The limit of `bytes`: [`BATCH_BYTES_MAX`], unless the step writes a large collection whole.
    pub(super) bytes_max: usize,
    /// Of its edits of collections.
    pub(super) edit_bytes: usize,
    /// Of the client that writes.
    mark: u64,
    /// How often it wrote, those writes too that others replaced.
    written: u32,
    /// What must be visible on each shard before the step's refusal is told; none: all that stands in line.
    pub(super) behind: Option<Behind>,
    /// The collection that it changed last. An edit of it may be under way, whose pages are not written yet.
    pub(super) opened: Option<Opened>,
    /// Values in pieces that it has read whole since it wrote last.
    pub(super) joined: Joined,
}

/// A commit on each of some shards.
pub(super) type Behind = BTreeMap<ShardId, CommitTs>;

/// One of the shards that a step holds.
pub struct TxPart<'a> {
    pub shard: ShardId,
    pub state: &'a ReadState,
    pub locks: &'a KeyLocks,
    pub ephemerals: &'a Ephemerals,
    pub recent: &'a RefCell<Recent>,
    /// How many keys it has, if that is known.
    pub tally: Option<&'a Tally>,
}

/// What a step sees beside its shards.
#[derive(Clone, Copy)]
pub struct TxWorld<'a> {
    pub ring: &'a Ring,
    pub clock: &'a dyn Clock,
    pub sessions: &'a Sessions,
    pub timestamps: &'a Timestamps,
    pub read_only: bool,
    /// Watches are read back from the log, which has to have whole values for them.
    pub keeps_history: bool,
    /// Changes of large collections are logged as edits. In a group they are not: a copy that follows makes no pages.
    pub logs_edits: bool,
}

/// The last write of a key in a step.
#[derive(Clone, Debug)]
pub enum TxWrite {
    Put { value: Vec<u8>, kind: Kind, expiry: Expiry, owner: Option<SessionId> },
    Delete,
}

impl TxWrite {
    /// Bytes it takes under a key.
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
}

/// What a step reads of what it wrote itself.
fn own_value(op: Op<'_>) -> Option<ValueRef<'_>> {
    match op {
        Op::Put { value, kind, expiry } => Some(ValueRef { bytes: value, kind, expiry, version: CommitTs::MAX }),
        Op::Delete => None,
    }
}

/// What a step has written, kept to go on with in another: a program that asks for one thing after the other runs in many steps, and
/// only the last of them leaves anything behind.
#[derive(Clone, Debug, Default)]
pub struct Draft {
    writes: Vec<(ShardId, WriteSet)>,
    bytes: usize,
    bytes_max: usize,
    edit_bytes: usize,
    written: u32,
    names_owners: bool,
}

/// What became of a key that was thought to be over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Overdue {
    Removed,
    /// It is not over, or not there; with an expiry it will be.
    Not {
        until: Option<Expiry>,
    },
}

/// Refuse what no shard stores.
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
    pub(super) fn new(parts: &'a [TxPart<'a>], world: TxWorld<'a>) -> Tx<'a> {
        let writes = parts.iter().map(|part| WriteSet::new(part.state.active.hash_seed())).collect();
        Tx {
            parts,
            world,
            now: OnceCell::new(),
            names_owners: false,
            writes,
            wrote_pages: false,
            bytes: 0,
            bytes_max: BATCH_BYTES_MAX,
            edit_bytes: 0,
            written: 0,
            mark: 0,
            behind: None,
            opened: None,
            joined: Joined::default(),
        }
    }

    /// The value as it is now, this step's own writes included. What is read here may not be durable yet; the answer of
    /// the step waits for it.
    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>> {
        match self.stored(keyspace, key)? {
            Some(stored) if stored.kind == Kind::PIECES => self.whole(keyspace, key, stored).map(Some),
            found => Ok(found),
        }
    }

    /// As [`Tx::get`], with the value as it is stored: see [`Kind::PIECES`].
    pub fn stored(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>> {
        if keyspace == PAGES
            && let Some(page) = self.held_page(key)
        {
            return Ok(page.map(plain).and_then(own_value));
        }
        let at = self.place(placed_by(keyspace, key))?;
        if let Some(own) = self.writes[at].get(keyspace, key) {
            return Ok(own_value(own).filter(|own| !own.expiry.is_past(self.now().unix_ms)));
        }
        Ok(match self.parts[at].state.get(keyspace, key, CommitTs::MAX)? {
            Lookup::Found(value) if !self.now().is_past(value.expiry, value.version) => Some(value),
            Lookup::Found(_) | Lookup::Deleted { .. } | Lookup::Missing => None,
        })
    }

    /// Whether the key is there. One that cannot be read, because its block is damaged, counts as there: so it can be deleted.
    pub fn has(&self, keyspace: Keyspace, key: &[u8]) -> Result<bool> {
        match self.stored(keyspace, key) {
            Err(Error::Corrupt { .. }) => Ok(true),
            found => Ok(found?.is_some()),
        }
    }

    /// The keys of `range` on the shards that the step holds, in key order and as they are now, own writes included, as long as `f` wants
    /// more of them. Memory must be in order ([`Client::in_order`](crate::Client::in_order)). It takes as long as there are keys, and all
    /// these shards are held up so long.
    /// Values come as they are stored: see [`Kind::PIECES`].
    pub fn scan_stored(&self, range: impl Into<Range>, mut f: impl FnMut(&[u8], ValueRef<'_>) -> bool) -> Result<()> {
        let range = range.into();
        let ring = self.world.ring;
        let parts = self.parts.iter().map(|part| {
            let shard = part.shard;
            // What moved away may still lie in tables.
            let owns: Owns<'_> = Arc::new(move |key: &[u8]| ring.owner_of_key(key) == shard);
            ScanPart { state: part.state, at: CommitTs::MAX, owns: Some(owns) }
        });
        let mut own = own_in(self.writes.iter().flat_map(WriteSet::ops), &range).into_iter().peekable();
        let direction = range.direction;
        let comes_first = |a: &[u8], b: &[u8]| match direction {
            Direction::Forward => a <= b,
            Direction::Reverse => a >= b,
        };
        let mut stored = MergedScan::new(parts.collect(), range, *self.now())?;
        while let Some((key, value)) = stored.next()? {
            let mut replaced = false;
            while let Some((own_key, own_value)) = own.next_if(|(own_key, _)| comes_first(own_key, key)) {
                replaced |= own_key == key;
                if !self.gives(&own_key, own_value.as_ref(), &mut f) {
                    return Ok(());
                }
            }
            if !replaced && !f(key, value) {
                return Ok(());
            }
        }
        for (key, value) in own {
            if !self.gives(&key, value.as_ref(), &mut f) {
                break;
            }
        }
        Ok(())
    }

    /// How many keys a keyspace has, own writes included. `None` if that is not known, or the step does not hold all shards.
    pub fn key_count(&self, keyspace: Keyspace) -> Result<Option<u64>> {
        if self.parts.len() != usize::from(self.world.ring.shards()) {
            return Ok(None);
        }
        let (mut count, now) = (KeyCount::default(), *self.now());
        for part in self.parts {
            let Some(own) = part.tally.and_then(|tally| tally.count(keyspace, &now)) else { return Ok(None) };
            count += own;
        }
        let mut keys = count.keys;
        for (part, writes) in self.parts.iter().zip(&self.writes) {
            for OpRef { key, change, .. } in writes.ops().filter(|op| op.keyspace == keyspace) {
                let before = part.state.get(keyspace, key, CommitTs::MAX)?;
                let was_there = matches!(before, Lookup::Found(value) if !now.is_past(value.expiry, value.version));
                let is_there = matches!(change, Op::Put { expiry, .. } if !expiry.is_past(now.unix_ms));
                keys = (keys + u64::from(is_there)).saturating_sub(u64::from(was_there));
            }
        }
        Ok(Some(keys))
    }

    /// Whether `f` wants more, having been given what this step wrote, if that is a value.
    fn gives(&self, key: &[u8], value: Option<&Value>, f: &mut impl FnMut(&[u8], ValueRef<'_>) -> bool) -> bool {
        match value.filter(|value| !self.now().is_past(value.expiry, value.version)) {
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

    /// All writes of a batch; the keys that it puts are `owner`'s.
    pub fn write_all(&mut self, batch: &WriteBatch, owner: Option<SessionId>) -> Result<()> {
        // Most are spread evenly.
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

    /// Write that a key is gone whose expiry has passed, if so it is.
    pub(crate) fn remove_overdue(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Overdue> {
        match self.part(key)?.state.get(keyspace, key, CommitTs::MAX)? {
            Lookup::Found(value) if self.now().is_past(value.expiry, value.version) => {
                self.delete(keyspace, key)?;
                Ok(Overdue::Removed)
            }
            Lookup::Found(value) => Ok(Overdue::Not { until: (!value.expiry.is_never()).then_some(value.expiry) }),
            Lookup::Deleted { .. } | Lookup::Missing => Ok(Overdue::Not { until: None }),
        }
    }

    /// A write that a transaction kept until now.
    pub(crate) fn write_own(&mut self, keyspace: Keyspace, key: &[u8], write: &TxWrite) -> Result<()> {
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
        self.world.ring.owner_of_key(key)
    }

    /// Different for each that this step makes of a key's collection, and from all that were made before.
    pub(super) fn fresh_generation(&self) -> Generation {
        Generation { after: self.world.timestamps.last(), nth: self.written }
    }

    fn now(&self) -> &Now {
        self.now.get_or_init(|| self.world.clock.now())
    }

    /// Wall-clock milliseconds since 1970 that this step judges expiries by.
    pub fn now_ms(&self) -> u64 {
        self.now().unix_ms
    }

    /// Gives `f` each key that this step has written for the first time since `seen`, which is moved on. A step that begins has no `seen`.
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
        if self.opened.as_ref().is_some_and(|opened| opened.is(op.keyspace, op.key)) {
            self.close_collection();
        }
        // Was the clock set back, the commit must come behind that: the expiry may have been reckoned from it.
        if op.change.expires() {
            self.now();
        }
        let at = self.place(placed_by(op.keyspace, op.key))?;
        self.check_room([(op.keyspace, op.key, op.change.value_len())])?;
        if self.names_owners {
            let entry = entry_key(op.keyspace, op.key);
            if self.writes[at].get(EPHEMERALS, &entry).is_some() {
                // What was said of it before no longer holds.
                self.writes[at].write(OpRef { keyspace: EPHEMERALS, key: &entry, change: Op::Delete });
            }
        }
        self.write_to(at, op, Goes::Everywhere);
        Ok(())
    }

    /// Write to one of its shards what there is room for.
    pub(super) fn write_to(&mut self, at: usize, op: OpRef<'_>, goes: Goes) {
        self.joined.take();
        let replaced = self.writes[at].write_to(op, goes);
        self.bytes = self.bytes + op.byte_len() - replaced;
        self.written = self.written.wrapping_add(1);
    }

    /// Write an edit of a collection. Its bytes are counted apart, since its pages have them, too.
    pub(super) fn write_log_only(&mut self, at: usize, op: OpRef<'_>) {
        self.writes[at].write_to(op, Goes::ToLog);
        self.edit_bytes += op.byte_len();
    }

    /// Whether keys of this keyspace may be changed.
    pub(super) fn check_writable(&self, keyspace: Keyspace) -> Result<()> {
        if self.world.read_only && keyspace < Keyspace::FIRST_INTERNAL { Err(Error::read_only()) } else { Ok(()) }
    }

    /// Whether the step may write so many more bytes, whatever they replace.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.bytes + bytes <= self.bytes_max
    }

    /// Whether the step may write values of these lengths to these keys, in any order.
    pub(super) fn check_room<'k>(
        &self,
        writes: impl IntoIterator<Item = (Keyspace, &'k [u8], usize), IntoIter: Clone>,
    ) -> Result<()> {
        let writes = writes.into_iter();
        if self.has_room(writes.clone().map(|(_, key, value_len)| key.len() + value_len).sum()) {
            return Ok(());
        }
        let (mut bytes, mut keys) = (self.bytes, self.writes.iter().map(WriteSet::len).sum::<usize>());
        for (keyspace, key, value_len) in writes {
            let replaced = self.writes[self.place(placed_by(keyspace, key))?].get(keyspace, key);
            // What one write makes free may come after what another needs.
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

    /// Which of its shards a key lies on.
    pub(super) fn place(&self, key: &[u8]) -> Result<usize> {
        let owner = self.world.ring.owner_of_key(key);
        self.parts
            .iter()
            .position(|part| part.shard == owner)
            .ok_or_else(|| Error::CrossShard { first: self.parts[0].shard, other: owner })
    }

    pub(super) fn part(&self, key: &[u8]) -> Result<&'a TxPart<'a>> {
        Ok(&self.parts[self.place(key)?])
    }

    /// The last change of a key, be it a delete; own writes do not count.
    pub fn last_change(&self, keyspace: Keyspace, key: &[u8]) -> Result<CommitTs> {
        let last = self.part(key)?.state.get(keyspace, key, CommitTs::MAX)?;
        Ok(last.version().unwrap_or(CommitTs::ZERO))
    }

    /// The step is refused: it is answered as soon as readers see the last changes of these keys, and does not wait for more.
    pub(crate) fn refused_for<'k>(&mut self, keys: impl Iterator<Item = (Keyspace, &'k [u8])>) {
        let mut behind = Behind::new();
        for (keyspace, key) in keys {
            // What lies on a shard that the step does not hold was not in its way.
            let Ok(part) = self.part(key) else { continue };
            let upto = behind.entry(part.shard).or_default();
            *upto = (*upto).max(part.state.changed_in_memory(keyspace, key));
        }
        self.behind = Some(behind);
    }

    /// Whether a key of `range` was changed after the marks given, one for each shard of the database.
    pub(crate) fn has_changed(&self, range: &Range, since: impl Fn(ShardId) -> CommitTs) -> Result<bool> {
        for part in self.parts {
            if part.state.changed_since(range, since(part.shard))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The last commit of the database. On the shards that the step holds, all that comes after it has a later one.
    pub fn last_commit(&self) -> CommitTs {
        self.world.timestamps.last()
    }

    /// Whether a key of `range` was changed after a commit, on the shards that the step holds. Memory must be in order, as for
    /// [`Tx::scan`].
    pub fn has_changed_after(&self, range: impl Into<Range>, since: CommitTs) -> Result<bool> {
        self.has_changed(&range.into(), |_| since)
    }

    /// Whether another transaction keeps the key for itself.
    pub(crate) fn is_kept_by_other(&self, keyspace: Keyspace, key: &[u8], number: TxNumber) -> Result<bool> {
        Ok(self.part(key)?.locks.is_held_by_other(keyspace, key, number))
    }

    /// A key that this step writes is this session's.
    pub(super) fn say_owner(&mut self, keyspace: Keyspace, key: &[u8], session: SessionId) -> Result<()> {
        let at = self.place(key)?;
        let change = Op::Put { value: &encode_entry(session), kind: Kind::BYTES, expiry: Expiry::NEVER };
        self.writes[at].write(OpRef { keyspace: EPHEMERALS, key: &entry_key(keyspace, key), change });
        self.names_owners = true;
        Ok(())
    }

    /// Whether it makes any key a session's.
    pub(super) fn says_owners(&self) -> bool {
        self.names_owners
    }

    /// Whose this step makes a key; `None` if it does not write it.
    pub(super) fn said_owner(&self, keyspace: Keyspace, key: &[u8]) -> Option<Option<SessionId>> {
        let writes = &self.writes[self.place(key).ok()?];
        writes.get(keyspace, key)?;
        let entry = self.names_owners.then(|| writes.get(EPHEMERALS, &entry_key(keyspace, key))).flatten();
        Some(match entry {
            Some(Op::Put { value, .. }) => decode_entry(value).ok(),
            Some(Op::Delete) | None => None,
        })
    }

    /// Take out what was written so far; the step leaves nothing of it behind.
    pub fn take_draft(&mut self) -> Draft {
        self.close_collection();
        let edit_bytes = std::mem::take(&mut self.edit_bytes);
        let (bytes, names_owners) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.names_owners));
        let (written, bytes_max) = (self.written, self.bytes_max);
        let writes = self.parts.iter().zip(self.take_writes()).map(|(part, writes)| (part.shard, writes));
        Draft { writes: writes.collect(), bytes, bytes_max, edit_bytes, written, names_owners }
    }

    /// Go on from what another step wrote, before this one writes anything. Its keys are this step's, too.
    pub fn resume(&mut self, draft: Draft) {
        let Draft { writes, bytes, bytes_max, edit_bytes, written, names_owners } = draft;
        self.bytes_max = self.bytes_max.max(bytes_max);
        for (shard, writes) in writes.into_iter().filter(|(_, writes)| !writes.is_empty()) {
            let at = self.parts.iter().position(|part| part.shard == shard);
            self.writes[at.expect("the shards of a draft's keys are held")] = writes;
        }
        self.opened = None;
        self.joined.take();
        (self.bytes, self.edit_bytes) = (bytes, edit_bytes);
        (self.written, self.wrote_pages) = (written, true);
        self.names_owners = names_owners;
    }

    /// Whose it is, for who follows.
    pub(crate) fn set_mark(&mut self, mark: u64) {
        self.mark = mark;
    }

    /// Forget the writes so far.
    pub(crate) fn discard(&mut self) {
        self.opened = None;
        drop(self.take_writes());
        (self.bytes, self.edit_bytes) = (0, 0);
    }

    /// What it writes to each of its shards, which is forgotten here.
    pub(super) fn take_writes(&mut self) -> Vec<WriteSet> {
        let opened = self.close_last_collection();
        self.joined.take();
        let mut taken: Vec<WriteSet> = self.writes.iter_mut().map(|writes| writes.take(self.mark)).collect();
        if let Some(opened) = opened.filter(|opened| opened.held.is_worth_keeping())
            && let Ok(at) = self.place(&opened.key)
        {
            taken[at].leave(self.parts[at].recent.borrow_mut().leave(opened));
        }
        taken
    }
}

/// Own writes of a range, in its direction, whatever order they are given in.
fn own_in<'w>(writes: impl Iterator<Item = OpRef<'w>>, range: &Range) -> Vec<(Vec<u8>, Option<Value>)> {
    let bounds = (range.lower.as_ref().map(Vec::as_slice), range.upper.as_ref().map(Vec::as_slice));
    let mut own: Vec<(Vec<u8>, Option<Value>)> = writes
        .filter(|op| op.keyspace == range.keyspace && bounds.contains(op.key))
        .map(|op| (op.key.to_vec(), own_value(op.change).map(ValueRef::to_value)))
        .collect();
    own.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    if range.direction == Direction::Reverse {
        own.reverse();
    }
    own
}
