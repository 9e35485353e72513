//! The LSM tree of a shard: an active memtable, sealed memtables, and SSTables on disk.
//!
//! Guards: a reader holds one immutable `ReadState` and never waits for a writer.
//! Does not: know the write-ahead log, or decide when to seal, flush or compact; `shard/` does.

#![deny(unsafe_code)]

mod arena;
pub mod block_cache;
mod block_reads;
pub mod block_sample;
mod buffered_writer;
mod chunk_checksums;
pub mod collection;
pub mod compaction;
mod compaction_picker;
pub mod deleted_ranges;
pub mod estimate;
mod fence;
pub mod file;
pub mod gap;
pub mod garbage_estimate;
mod hash_index;
mod index_lookup;
pub mod inserts;
pub mod key_counter;
pub mod lost_keys;
mod lost_pages;
#[cfg(test)]
mod measure;
pub mod mem_cursor;
pub mod memtable;
pub mod merge;
pub mod merged_scan;
pub mod multi_get;
mod node;
mod point_lookup;
mod position;
pub mod range;
pub mod range_tombstones;
mod read_back;
pub mod read_state;
mod reindex;
mod row_index;
pub mod run_builder;
pub mod sample;
mod scan_values;
mod scan_window;
mod scratch;
mod sections;
mod skiplist;
mod skiplist_index;
mod sorted;
pub mod source;
mod table_cursor;
pub mod table_set;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod value_gc;
pub mod value_tables;
pub mod verify;
mod write_verifier;
pub mod writer;

use corering_base::ids::CommitTs;
use corering_base::value::ValueRef;

pub use arena::ChunkPool;
pub use compaction::{Progress, ProgressCallback};
pub use inserts::{Inserts, insert_all};
pub use key_counter::{KeyCount, KeyCounter};
pub use mem_cursor::MemCursor;
pub use memtable::{KeyOrder, MemWriter, Memtable};
pub use multi_get::TOGETHER;
pub use node::NewVersion;
pub use scratch::{MissPolicy, Scratch};
pub use sorted::SortStep;

/// The result of looking up a key at some version. The reader must check the value's expiry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lookup<'a> {
    /// This source has no version of the key.
    Missing,
    Deleted {
        version: CommitTs,
    },
    Found(ValueRef<'a>),
}

impl<'a> Lookup<'a> {
    pub(crate) fn from_op(ts: CommitTs, op: corering_format::block::Op<'a>) -> Lookup<'a> {
        match op {
            corering_format::block::Op::Delete => Lookup::Deleted { version: ts },
            corering_format::block::Op::Put { kind, expiry, value } => {
                Lookup::Found(ValueRef { bytes: value, kind, expiry, version: ts })
            }
        }
    }

    /// The commit that wrote the value or tombstone.
    pub fn version(&self) -> Option<CommitTs> {
        match self {
            Lookup::Missing => None,
            Lookup::Deleted { version } => Some(*version),
            Lookup::Found(value) => Some(value.version),
        }
    }
}
