//! Prepares and resolves inside an atomic operation that holds all shards, and the checks that
//! other operations make for intents (docs/internals/prepared.md).
//!
//! Guards: a name is prepared once (law 24). A record can be applied by any replica, with any number
//! of shards, at any later time (law 26).
//! Crash leaves: the record, or its writes and its outcome. Each step is one commit.

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
use corering_base::refusal::Refusal;
use corering_base::ring::Ring;
use corering_base::value::ValueRef;
use corering_format::block::Op;
use corering_format::edits::EDITS;
use corering_format::ephemeral::{EPHEMERALS, decode_entry, parse_entry_key};
use corering_format::page::{Stub, parse_page_key};
use corering_format::placement::routing_key;
use corering_format::range_tombstone::{RANGE_TOMBSTONES, RangeTombstone};
use corering_format::record::OpRef;
use corering_lsm::Lookup;
use corering_lsm::collection::WorkingCopy;
use corering_lsm::range::Range;
use corering_txn::TxError;
use corering_txn::lock::Guard;

use super::dropped_keyspaces::DroppedKeyspaces;
use super::edits::plain_put;
use super::range_deletes::range_tombstones;
use super::recover::OfflineShard;
use super::tx::{Tx, check_sizes};
use crate::prepared::record::{KeyExpiry, Outcome, PREPARED, PREPARED_OUTCOMES, Record, malformed};
use crate::prepared::{Decision, INTENT_CONFLICT, Intents, OUTCOME_TTL_MS, PREPARED_MAX, PreparedInfo, ReadSet};
use crate::wire::Wire;
use crate::write_batch::{Destination, RoutedOps};

/// The commit of either phase logs a part on every shard. A record then survives a crash only with
/// the unsynced writes that it builds on, and a write to a released key only with the resolve.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Prepare,
    Resolve,
}

/// What a resolve found.
#[derive(Clone, Copy)]
pub(crate) enum Resolution {
    Now,
    Earlier(CommitTs),
    UnknownName,
}

fn refuse<T>(refusal: Refusal, name: &[u8], why: &str) -> Result<T> {
    Err(refusal.error(format_args!("the transaction \"{}\" {why}", name.escape_ascii())))
}

/// Checks for intents.
impl Tx<'_> {
    #[cold]
    fn intent_conflict(&self, key: &[u8]) -> Error {
        if self.is_transaction { Error::Tx(TxError::Kept { key: key.into() }) } else { INTENT_CONFLICT }
    }

    #[inline(always)]
    pub(super) fn check_read_intents(&self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        if !self.intents.is_empty()
            && self.intents.holds_read(keyspace, key, self.shards[0].read_ts, self.context.clock)
        {
            return Err(self.intent_conflict(key));
        }
        Ok(())
    }

    /// The append checks again. Failing here spares the other commands that share the operation.
    #[inline(always)]
    pub(super) fn check_write_intents(&self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        if !self.intents.is_empty() && self.intents.holds_write(keyspace, key) {
            return Err(self.intent_conflict(key));
        }
        Ok(())
    }

    pub(super) fn check_scan_intents(&self, range: &Range) -> Result<()> {
        if self.intents.is_empty() {
            return Ok(());
        }
        RangeTombstone::new(range.keyspace, range.lower.as_ref(), range.upper.as_ref())
            .and_then(|range| self.intents.held_against_scan(&range, self.shards[0].read_ts, self.context.clock))
            .map_or(Ok(()), |key| Err(self.intent_conflict(&key)))
    }

    pub(super) fn check_delete_intents(&self, range: &RangeTombstone) -> Result<()> {
        self.intents.held_against_delete(range).map_or(Ok(()), |key| Err(self.intent_conflict(&key)))
    }
}

/// The two phases.
impl Tx<'_> {
    /// Replaces the writes so far by a prepared record.
    pub(crate) fn prepare(
        &mut self,
        info: PreparedInfo,
        guards: &[Guard],
        read_set: ReadSet,
        dropped: &DroppedKeyspaces,
    ) -> Result<()> {
        let name = &info.name[..];
        self.close_collection();
        let draft = self.take_writes();
        self.discard();
        if self.has(PREPARED, name)? || self.has(PREPARED_OUTCOMES, name)? && !planted(Canary::PrepareTwice) {
            return refuse(Refusal::WrongState, name, "is prepared, or was resolved recently; use a new name");
        }
        if self.intents.list().count() >= PREPARED_MAX {
            return Err(Error::Busy { queue: "list of prepared transactions", limit: PREPARED_MAX as u64 });
        }
        // Pages that are not logged are built again from the edits, because replicas split them differently.
        let logged = draft.iter().flat_map(|writes| writes.bound().logged());
        let writes: Vec<OpRef<'_>> = logged.filter(|op| op.keyspace != RANGE_TOMBSTONES).collect();
        let deleted_ranges = range_tombstones(draft[0].ops());
        dropped.check_writes(writes.iter().copied())?;
        writes.iter().try_for_each(|op| self.check_write_intents(op.keyspace, op.key))?;
        deleted_ranges.iter().try_for_each(|range| self.check_delete_intents(range))?;
        read_set.ranges.iter().try_for_each(|range| self.check_scan_intents(&range.clone().into()))?;
        let with_expiry = |(keyspace, key): (Keyspace, Vec<u8>)| {
            let expiry = self.stored(keyspace, &key)?.map_or(Expiry::NEVER, |value| value.expiry);
            Ok(KeyExpiry { keyspace, key, expiry })
        };
        let reads = read_set.keys.into_iter().map(with_expiry).collect::<Result<_>>()?;
        let own_keys = writes.iter().filter(|op| op.keyspace < Keyspace::FIRST_INTERNAL).count();
        let record = Record {
            info: PreparedInfo {
                prepared_ms: self.now_ms(),
                writes: (own_keys + deleted_ranges.len()) as u64,
                ..info.clone()
            },
            locks: guards.iter().map(|guard| guard.name.clone()).collect(),
            reads,
            read_ranges: read_set.ranges.iter().filter_map(|range| range.bounds()).collect(),
            ranges_expire: read_set.ranges_expire,
            postponed: writes.iter().filter_map(|op| self.postpone_expiry(*op).transpose()).collect::<Result<_>>()?,
            deleted_ranges,
            writes,
        };
        self.phase = Some(Phase::Prepare);
        let bytes = record.to_bytes();
        check_sizes(name, bytes.len())?;
        self.write_unchecked(PREPARED, name, plain_put(&bytes))
    }

    /// A write that extends a collection's life needs its stored pages, which any flush, compaction
    /// or backup drops once it has expired. So the stored value gets the new expiry at once, hidden
    /// by the intent. Returns the former one.
    fn postpone_expiry(&mut self, OpRef { keyspace, key, change }: OpRef<'_>) -> Result<Option<KeyExpiry>> {
        let Op::Put { kind, expiry, .. } = change else { return Ok(None) };
        if kind < Kind::FIRST_COLLECTION || planted(Canary::ExpireUnderPrepare) {
            return Ok(None);
        }
        let Some(old) = self.stored(keyspace, key)?.filter(|old| old.kind == kind) else { return Ok(None) };
        let is_extended = !old.expiry.is_never() && (expiry.is_never() || expiry.0 > old.expiry.0);
        let has_pages =
            || Stub::decode(old.bytes).is_some() || WorkingCopy::open(old.bytes).is_ok_and(|it| it.has_pages());
        if !is_extended || !has_pages() {
            return Ok(None);
        }
        let old = old.to_value();
        self.update(keyspace, key, &old.bytes, kind, expiry)?;
        Ok(Some(KeyExpiry { keyspace, key: key.to_vec(), expiry: old.expiry }))
    }

    /// Fails if the transaction is prepared with a [coordinator](PreparedInfo::coordinator).
    pub fn check_outside_coordinator(&self, name: &[u8]) -> Result<()> {
        if self.shards[0].intents.current().list().any(|info| info.name == name && !info.coordinator.is_empty()) {
            return refuse(Refusal::WrongState, name, "can be resolved only by its own coordinator");
        }
        Ok(())
    }

    /// Applies or discards a prepared record, and replaces it by its outcome.
    pub(crate) fn resolve(&mut self, name: &[u8], decision: Decision) -> Result<Resolution> {
        let Lookup::Found(stored) = self.shard_for(name)?.state.get(PREPARED, name, CommitTs::MAX)? else {
            return self.resolve_without_record(name, decision);
        };
        let record = Record::parse(stored.bytes)?;
        self.intents = self.intents.without(name);
        self.phase = Some(Phase::Resolve);
        // The prepare has checked the size.
        self.bytes_max = usize::MAX / 2;
        let outcome = match decision {
            Decision::Commit => self.apply_record(&record).map(|()| Outcome::Committed)?,
            Decision::Rollback => self.restore_expiries(&record).map(|()| Outcome::RolledBack)?,
        };
        self.write_unchecked(PREPARED, name, Op::Delete)?;
        self.put_outcome(name, outcome).map(|()| Resolution::Now)
    }

    fn resolve_without_record(&mut self, name: &[u8], decision: Decision) -> Result<Resolution> {
        let parse = |it: ValueRef<'_>| Outcome::from_wire(it.bytes).zip(Some(it.version)).ok_or_else(malformed);
        match (self.stored(PREPARED_OUTCOMES, name)?.map(parse).transpose()?, decision) {
            (Some((Outcome::Committed, at)), Decision::Commit)
            | (Some((Outcome::RolledBack, at)), Decision::Rollback) => Ok(Resolution::Earlier(at)),
            (Some((Outcome::Committed, _)), Decision::Rollback) => refuse(Refusal::WrongState, name, "was committed"),
            (Some((Outcome::RolledBack, _)), Decision::Commit) => refuse(Refusal::WrongState, name, "was rolled back"),
            (Some((Outcome::Fenced, _)) | None, Decision::Commit) => refuse(Refusal::NotFound, name, "is not prepared"),
            (Some((Outcome::Fenced, _)) | None, Decision::Rollback) => {
                self.put_outcome(name, Outcome::Fenced).map(|()| Resolution::UnknownName)
            }
        }
    }

    fn put_outcome(&mut self, name: &[u8], outcome: Outcome) -> Result<()> {
        let expiry = Expiry::at_ms(self.now_ms() + OUTCOME_TTL_MS);
        self.write_unchecked(PREPARED_OUTCOMES, name, Op::Put { value: &outcome.to_wire(), kind: Kind::BYTES, expiry })
    }

    fn restore_expiries(&mut self, record: &Record<'_>) -> Result<()> {
        for KeyExpiry { keyspace, key, expiry } in &record.postponed {
            if let Some(value) = self.stored(*keyspace, key)?.map(ValueRef::to_value) {
                self.update(*keyspace, key, &value.bytes, value.kind, *expiry)?;
            }
        }
        Ok(())
    }

    fn apply_record(&mut self, record: &Record<'_>) -> Result<()> {
        record.deleted_ranges.iter().try_for_each(|range| self.write_tombstone(range))?;
        self.wrote_pages = true;
        for op in record.writes.iter().filter(|op| op.keyspace != EDITS) {
            // The pages of an expired collection may be gone.
            let has_expired = matches!(op.change, Op::Put { expiry, .. } if expiry.is_past(self.now_ms()));
            self.write_unchecked(op.keyspace, op.key, if has_expired { Op::Delete } else { op.change })?;
        }
        for op in record.writes.iter().filter(|op| op.keyspace == EPHEMERALS && op.change != Op::Delete) {
            let (keyspace, key) = parse_entry_key(op.key).map_err(|_| malformed())?;
            let session = decode_entry(op.change.value()).map_err(|_| malformed())?;
            self.set_owner(keyspace, key, session)?;
            // The session's keys may have been removed already.
            if !self.context.sessions.is_live(session, self.monotonic_ms()) || !self.has(keyspace, key)? {
                self.delete(keyspace, key)?;
            }
        }
        self.apply_edits(record.writes.iter().filter(|op| op.keyspace == EDITS))
    }

    /// Logs the edits of the collections that still exist, and builds their pages.
    fn apply_edits<'r>(&mut self, edits: impl Iterator<Item = &'r OpRef<'r>>) -> Result<()> {
        let mut edited = Vec::new();
        for op in edits {
            let (keyspace, key, generation) = parse_page_key(op.key).ok_or_else(malformed)?;
            let collection = self.stored(keyspace, key)?.filter(|value| value.kind >= Kind::FIRST_COLLECTION);
            if let Some(stub) =
                collection.and_then(|it| Stub::decode(it.bytes)).filter(|it| it.generation == generation)
            {
                self.write_log_only(self.shard_index(key)?, *op);
                edited.push((keyspace, key, stub, op));
            }
        }
        for (keyspace, key, stub, op) in edited {
            let working = self.load_collection(keyspace, key, stub)?;
            if working.edits() < Some(stub.edits) {
                self.redo((keyspace, key), working, stub, usize::MAX)?;
            }
            // The database has become a Raft group since the prepare, so the pages were logged instead.
            if stub.edits < self.first_edit() {
                self.write_to(self.shard_index(key)?, OpRef { change: Op::Delete, ..*op }, Destination::MemoryOnly);
            }
        }
        Ok(())
    }

    fn write_unchecked(&mut self, keyspace: Keyspace, key: &[u8], change: Op<'_>) -> Result<()> {
        self.raise_format_for(keyspace)?;
        let at = self.shard_index(routing_key(keyspace, key))?;
        self.write_to(at, OpRef { keyspace, key, change }, Destination::LogAndMemory);
        Ok(())
    }
}

impl OfflineShard {
    /// Adds the intents of the records that this shard stores.
    pub(super) fn load_intents(&self, ring: &Ring, intents: &Intents) -> Result<()> {
        for entry in self.internal_entries(PREPARED, ring)?.values() {
            let mut record = Record::parse(&entry.value)?;
            if planted(Canary::ForgetReadIntents) {
                record.reads.clear();
            }
            intents.add(record);
        }
        Ok(())
    }
}
