//! A shard: one core's write-ahead log, memtables and SSTables, with its inbox, request dispatch,
//! life cycle and background tasks.

pub mod background;
pub(crate) mod bulk_load;
pub(crate) mod call;
mod collections;
mod combiner;
mod commit_queue;
mod compactor;
mod conditional;
pub mod core;
mod counting;
pub mod cross_shard;
pub(crate) mod deferred;
pub(crate) mod dropped_keyspaces;
pub(crate) mod edits;
pub mod ephemeral;
mod evicting;
pub(crate) mod follower;
mod follower_edits;
mod follower_tables;
pub(crate) mod follower_view;
mod gate;
mod group_commit;
mod growth;
pub mod handle;
mod inbox;
mod internal;
pub(crate) mod jobs;
pub mod journal;
pub mod lock_counts;
mod lock_fast_path;
mod lock_request;
pub mod locking;
mod long_values;
mod memtables;
pub(crate) mod pace;
mod preallocation;
pub(crate) mod prepared;
pub(crate) mod probing;
pub mod proposals;
pub(crate) mod range_deletes;
mod read_priority;
pub(crate) mod read_view;
pub mod recover;
pub(crate) mod refill_leases;
pub mod replay;
pub mod request;
mod scan_cost;
pub mod service;
pub(crate) mod service_state;
pub mod stages;
pub mod table_manager;
pub mod tx;
mod tx_time;
pub mod view;
pub mod waits;
mod watermark;
mod write_burst;
pub(crate) mod write_set;

pub use collections::{After, Prefetcher};
pub use conditional::Refused;
pub use core::{Counters, ShardCore};
pub use deferred::{Update, UpdateResult};
pub use handle::ShardHandle;
pub use lock_fast_path::FastPath;
pub use lock_request::{LockRequest, NameFilter, Released, Wait};
pub use request::Request;
pub use stages::{StageTimes, Stages};
pub use tx::{Draft, OpenDraft, Tx};
pub use view::ShardView;

// For the files that `corering-models` compiles against loom's primitives.
use corering_base::{event, queue, sync};

// Former name.
#[doc(hidden)]
pub use {FastPath as InPlace, cross_shard as joint, proposals as entries, table_manager as keeper};
