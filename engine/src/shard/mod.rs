//! The owner of one core's log, memtable and tables: inbox, dispatch, life cycle, background work.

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

// For the files that stand on loom's in `corering-models`.
use corering_base::{event, queue, sync};
