//! A shard: one core's write-ahead log, memtables and SSTables, with its inbox, request dispatch,
//! life cycle and background tasks.

pub mod background;
mod collections;
pub mod core;
mod counting;
mod conditional;
pub(crate) mod edits;
pub mod proposals;
pub mod ephemeral;
pub(crate) mod follower;
mod gate;
mod group_commit;
mod growth;
pub mod handle;
mod inbox;
mod internal;
pub mod cross_shard;
pub mod journal;
pub mod table_manager;
mod commit_queue;
pub mod lock_counts;
mod lock_fast_path;
mod lock_request;
pub mod locking;
mod long_values;
pub(crate) mod read_view;
mod watermark;
mod memtables;
mod compactor;
pub(crate) mod pace;
pub mod recover;
pub mod replay;
pub mod request;
pub mod service;
mod preallocation;
pub mod stages;
mod scan_cost;
mod combiner;
pub mod tx;
pub mod view;
pub mod waits;
mod write_set;

pub use collections::After;
pub use core::{Counters, ShardCore};
pub use conditional::Refused;
pub use handle::ShardHandle;
pub use lock_fast_path::FastPath;
pub use lock_request::{LockRequest, NameFilter, Released, Wait};
pub use request::Request;
pub use stages::{StageTimes, Stages};
pub use tx::{Draft, Tx};
pub use view::ShardView;

// For the files that `corering-models` compiles against loom's primitives.
use corering_base::{event, queue, sync};
