//! Builds the pages of collections on a follower, from the edits that its leader replicates
//! (docs/internals/collections.md).
//!
//! Guards: edits are redone before their memtable is sealed, before readers see them, and before the
//! shard serves. Until then they are buffered, so that a page that many of them change is written
//! once. Edits that cannot be redone are stored as keys, as after a crash.
//! Crash leaves: nothing of the buffer. The Raft log has all commits that are not flushed.

use std::collections::BTreeMap;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Kind};
use corering_format::edits::EDITS;
use corering_format::page::{Stub, parse_page_key, set_number};
use corering_format::record::OpRef;
use corering_lsm::collection::{Edit, PagesOf, View, WorkingCopy, edit_mismatch_error, read_top};
use corering_lsm::read_state::ReadState;
use corering_lsm::{Lookup, NewVersion};

use super::edits::{drain_changed_pages, plain_put};
use super::read_view::Look;
use super::recover::OfflineShard;

/// Edits are redone at this interval, which bounds the work that a failover finds.
const REDO_INTERVAL_NS: u64 = 100_000_000;
/// A follower that is catching up redoes them sooner, at this size.
const BUFFERED_BYTES_MAX: usize = 2 << 20;

/// The edits of one generation of a collection, by their keys.
type Edits = BTreeMap<Vec<u8>, (CommitTs, Vec<u8>)>;

/// Edits that the pages lack.
#[derive(Default)]
pub(super) struct EditBuffer {
    /// By the common prefix of the edit keys.
    collections: BTreeMap<Vec<u8>, Edits>,
    bytes: usize,
    due_ns: u64,
}

impl EditBuffer {
    pub fn push(&mut self, op: OpRef<'_>, commit: CommitTs) {
        let prefix = &op.key[..op.key.len().saturating_sub(size_of::<u64>())];
        let edits = self.collections.entry(prefix.to_vec()).or_default();
        edits.insert(op.key.to_vec(), (commit, op.change.value().to_vec()));
        self.bytes += op.byte_len();
    }

    pub fn is_due(&self, now_ns: u64) -> bool {
        self.bytes >= BUFFERED_BYTES_MAX || now_ns >= self.due_ns
    }
}

impl OfflineShard {
    /// Redoes all buffered edits.
    pub(crate) async fn redo_buffered_edits(&mut self) {
        for edits in std::mem::take(&mut self.replay.edits).collections.into_values() {
            let Err(error) = self.redo_collection(&edits).await else { continue };
            tracing::debug!(shard = self.shard.0, %error, "cannot apply the edits of a collection; storing them");
            for (key, (commit, ops)) in &edits {
                let change = plain_put(ops);
                self.replay.internal_keys.record(OpRef { keyspace: EDITS, key, change }, *commit);
                self.replay.memory.insert(EDITS, key, NewVersion { ts: *commit, op: change });
            }
        }
        self.replay.edits.due_ns = self.clock.monotonic_ns() + REDO_INTERVAL_NS;
    }

    async fn redo_collection(&mut self, edits: &Edits) -> Result<()> {
        let Some((last_key, &(commit, _))) = edits.last_key_value() else { return Ok(()) };
        let Some((keyspace, key, generation)) = parse_page_key(last_key) else { return Ok(()) };
        let state = ReadState {
            active: Arc::clone(self.replay.memory.table()),
            sealed: self.replay.full.iter().rev().cloned().collect(),
            tables: self.table_manager.tables(),
            // A range delete that follows these edits leaves the pages to a later compaction.
            range_tombstones: Default::default(),
        };
        let stub = match state.get(keyspace, key, CommitTs::MAX)? {
            Lookup::Found(value) if value.kind >= Kind::FIRST_COLLECTION => Stub::decode(value.bytes),
            Lookup::Found(_) | Lookup::Deleted { .. } | Lookup::Missing => None,
        };
        let Some(stub) = stub.filter(|stub| stub.generation == generation) else { return Ok(()) };
        let look = Look::new(self.shard, &state, CommitTs::MAX, &*self.clock);
        let pages = PagesOf::with_generation(&look, keyspace, key, generation);
        let top = read_top(&pages, stub)?;
        let (mut working, mut edit_key) = (WorkingCopy::from_top(&top), last_key.clone());
        for number in top.edits + 1..=stub.edits {
            set_number(&mut edit_key, number);
            let ops = match edits.get(&edit_key) {
                Some((_, ops)) => ops,
                None => {
                    look.value(EDITS, &edit_key)?.ok_or_else(|| edit_mismatch_error(&pages, stub, top.edits))?.bytes
                }
            };
            working = Edit::redo(working, &pages, ops)?;
            self.executor.yield_now().await;
        }
        working.set_edits(Some(stub.edits));
        drain_changed_pages(keyspace, key, &mut working, |op| {
            self.replay.memory.insert(op.keyspace, op.key, NewVersion { ts: commit, op: op.change });
        });
        Ok(())
    }
}
