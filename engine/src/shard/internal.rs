//! Recovery of a shard's internal keys: sessions, lock holds and the owners of ephemeral keys. It
//! does not need sorted memtables: log replay collects these keys separately, and the rest comes
//! from a scan of the SSTables.
//!
//! Guards: a shard does not serve with some of these keys lost to a damaged block, unless
//! `skip_damaged_blocks` is set. It would grant a held lock again, or ignore a prepared transaction.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, SessionId};
use corering_base::ring::Ring;
use corering_base::value::ValueRef;
use corering_format::block::Op;
use corering_format::damage::Damage;
use corering_format::edits::EDITS;
use corering_format::hold::{HOLDS, SESSIONS, StoredHold, StoredSession, parse_hold_key, parse_session_key};
use corering_format::page::{PAGES, parse_page_key};
use corering_format::placement::{is_in_group, routing_key};
use corering_format::record::OpRef;
use corering_format::services::{BARRIERS, SERVICE_DATA};
use corering_format::staged_load::{LOAD_COMMITS, STAGED};
use corering_lsm::merge::Direction;
use corering_lsm::merged_scan::MergedScan;
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_lsm::{KeyOrder, MemWriter};
use corering_txn::lock::sessions::Sessions;

use super::edits::PendingEdits;
use super::locking::LockManager;
use super::recover::OfflineShard;
use crate::prepared::record::PREPARED_OUTCOMES;
use crate::receipts::RECEIPTS;

/// The last change of each internal key in the log.
#[derive(Default)]
pub struct InternalKeys {
    last: BTreeMap<(Keyspace, Vec<u8>), Option<InternalValue>>,
    /// Collection edits are numerous, so only their numbers are kept.
    edits: EditNumbers,
    /// The commit number and the value of the last commit marker of a bulk load.
    pub(super) load_marker: Option<(CommitTs, Vec<u8>)>,
}

/// The range of edit numbers of each collection, by the common prefix of its edit keys. That includes
/// the highest byte of the number, because the numbers jump when a database becomes a Raft group.
#[derive(Clone, Default)]
struct EditNumbers(BTreeMap<Vec<u8>, RangeInclusive<u64>>);

impl EditNumbers {
    fn record(&mut self, key: &[u8]) {
        let Some((prefix, number)) = key.split_last_chunk() else { return };
        let (prefix, number) = (&key[..=prefix.len()], u64::from_be_bytes(*number));
        match self.0.get_mut(prefix) {
            Some(range) => *range = number.min(*range.start())..=number.max(*range.end()),
            None => drop(self.0.insert(prefix.to_vec(), number..=number)),
        }
    }
}

#[derive(Clone)]
pub(super) struct InternalValue {
    version: CommitTs,
    pub value: Vec<u8>,
}

impl InternalKeys {
    /// The values of a keyspace, with their commits.
    pub(super) fn values_of(&self, keyspace: Keyspace) -> impl Iterator<Item = (CommitTs, &[u8])> {
        let entries = self.last.iter().filter(move |((own, _), _)| *own == keyspace);
        entries.filter_map(|(_, entry)| entry.as_ref().map(|entry| (entry.version, &entry.value[..])))
    }

    /// Adds the changes of an earlier part of the log.
    pub(super) fn add_older(&mut self, mut older: InternalKeys) {
        older.last.append(&mut self.last);
        self.last = older.last;
        for (prefix, numbers) in older.edits.0 {
            let range = self.edits.0.entry(prefix).or_insert(numbers.clone());
            *range = *numbers.start().min(range.start())..=*numbers.end().max(range.end());
        }
    }

    pub fn record(&mut self, op: OpRef<'_>, version: CommitTs) {
        if op.keyspace < Keyspace::FIRST_INTERNAL
            || matches!(op.keyspace, PAGES | STAGED | SERVICE_DATA | BARRIERS | RECEIPTS | PREPARED_OUTCOMES)
        {
            return;
        }
        if op.keyspace == LOAD_COMMITS {
            self.load_marker = Some((version, op.change.value().to_vec()));
            return;
        }
        if op.keyspace == EDITS {
            if let Op::Put { .. } = op.change {
                self.edits.record(op.key);
            }
            return;
        }
        let entry = match op.change {
            Op::Put { value, .. } => Some(InternalValue { version, value: value.to_vec() }),
            Op::Delete => None,
        };
        self.last.insert((op.keyspace, op.key.to_vec()), entry);
    }
}

impl OfflineShard {
    /// Loads the sessions that this shard stores, with the commits that created them.
    pub fn sessions(&self, ring: &Ring) -> Result<Vec<(SessionId, CommitTs, StoredSession)>> {
        let mut sessions = Vec::new();
        for (key, entry) in self.internal_entries(SESSIONS, ring)? {
            let id = parse_session_key(&key).map_err(|damage| self.damaged(damage))?;
            let session = StoredSession::decode(&entry.value).map_err(|damage| self.damaged(damage))?;
            sessions.push((id, entry.version, session));
        }
        Ok(sessions)
    }

    /// Loads the shard's lock holds. Until `closed_until_ms`, other holds may exist that were never
    /// persisted.
    pub fn locks(&self, ring: &Ring, sessions: &Arc<Sessions>, closed_until_ms: u64) -> Result<LockManager> {
        let now_ms = self.clock.monotonic_ms();
        let mut locks = LockManager::new(Arc::clone(sessions), closed_until_ms, self.hash_seed);
        for (key, entry) in self.internal_entries(HOLDS, ring)? {
            let (name, session) = parse_hold_key(&key).map_err(|damage| self.damaged(damage))?;
            let hold = StoredHold::decode(&entry.value).map_err(|damage| self.damaged(damage))?;
            locks.restore(name, session, hold, entry.version, now_ms);
        }
        Ok(locks)
    }

    pub(super) fn damaged(&self, damage: Damage) -> Error {
        damage.in_file(&self.fs.root().join(&self.paths.dir), 0)
    }

    /// A replica with this error is rebuilt.
    pub(super) fn damaged_table(&self, what: &str) -> Error {
        Error::corrupt(self.fs.root().join(&self.paths.tables), 0, what)
    }

    /// Returns the collection edits that the log or the SSTables store as keys, and that `ring`
    /// assigns to this shard.
    pub(crate) fn pending_edits(&self, ring: &Ring) -> Result<Vec<PendingEdits>> {
        let mut found = self.replay.internal_keys.edits.clone();
        self.scan_tables(EDITS, &mut |key, _| found.record(key))?;
        let pending = found.0.into_iter().filter_map(|(prefix, numbers)| {
            let first = [&prefix[..], &numbers.start().to_be_bytes()[1..]].concat();
            let (keyspace, key, generation) = parse_page_key(&first)?;
            (ring.owner_of_key(key) == self.shard && is_in_group(ring, keyspace, key)).then(|| PendingEdits {
                keyspace,
                key: key.to_vec(),
                generation,
                numbers,
            })
        });
        Ok(pending.collect())
    }

    fn scan_tables(&self, keyspace: Keyspace, visit: &mut dyn FnMut(&[u8], ValueRef<'_>)) -> Result<()> {
        let state = ReadState {
            active: MemWriter::new(KeyOrder::Maintained, self.hash_seed).seal(),
            sealed: Vec::new(),
            tables: self.table_manager.tables(),
            range_tombstones: Default::default(),
        };
        let mut scan = MergedScan::single(&state, Range::all(keyspace, Direction::Forward), CommitTs::MAX)?;
        scan.set_skips_gaps(self.skips_damage);
        let explain = |error: Error| match error.of_lost_records() {
            Error::Corrupt { path, what, .. } if path.as_os_str().is_empty() => self.damaged_table(&what),
            error => error,
        };
        while let Some((key, value)) = scan.next().map_err(explain)? {
            visit(key, value);
        }
        Ok(())
    }

    /// Returns all entries of an internal keyspace that `ring` assigns to this shard.
    pub(super) fn internal_entries(&self, keyspace: Keyspace, ring: &Ring) -> Result<BTreeMap<Vec<u8>, InternalValue>> {
        let mut found = BTreeMap::new();
        self.scan_tables(keyspace, &mut |key, value| {
            found.insert(key.to_vec(), InternalValue { version: value.version, value: value.bytes.to_vec() });
        })?;
        for ((_, key), entry) in self.replay.internal_keys.last.iter().filter(|((own, _), _)| *own == keyspace) {
            match entry {
                Some(entry) => {
                    let newer = found.get(key).is_none_or(|other| other.version <= entry.version);
                    if newer {
                        found.insert(key.clone(), entry.clone());
                    }
                }
                None => {
                    found.remove(key);
                }
            }
        }
        found.retain(|key, _| {
            ring.owner_of_key(routing_key(keyspace, key)) == self.shard && is_in_group(ring, keyspace, key)
        });
        Ok(found)
    }
}
