//! A shard: one core's write-ahead log, memtables and SSTables, with its inbox, request dispatch,
//! life cycle and background tasks.

pub mod background;
mod collections;
pub mod core;
mod counting;
mod dependent;
pub(crate) mod edits;
pub mod entries;
pub mod ephemeral;
pub(crate) mod following;
mod gate;
mod gather;
mod growth;
pub mod handle;
mod inbox;
mod internal;
pub mod joint;
pub mod journal;
pub mod keeper;
mod line;
pub mod lock_counts;
mod lock_in_place;
mod lock_request;
pub mod locking;
mod long_values;
pub(crate) mod look;
mod mark;
mod memtables;
mod merging;
pub(crate) mod pace;
pub mod recover;
pub mod replay;
pub mod request;
pub mod service;
mod spares;
pub mod stages;
mod toll;
mod turn;
pub mod tx;
pub mod view;
pub mod waits;
mod write_set;

pub use collections::After;
pub use core::{Counters, ShardCore};
pub use dependent::Refused;
pub use handle::ShardHandle;
pub use lock_in_place::InPlace;
pub use lock_request::{LockRequest, NameFilter, Released, Wait};
pub use request::Request;
pub use stages::{StageTimes, Stages};
pub use tx::{Draft, Tx};
pub use view::ShardView;

// For the files that `corering-models` compiles against loom's primitives.
use corering_base::{event, queue, sync};
