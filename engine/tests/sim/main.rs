//! The whole engine in the seeded simulation. One program, because linking the engine ten times costs more than the tests;
//! the modules share nothing but `support`.

mod backup;
mod collections;
mod consensus;
mod consensus_faults;
mod copies;
#[path = "../support/course.rs"]
mod course;
mod edits;
mod engine;
mod expiry;
mod faults;
mod growth;
mod history;
mod joining;
mod kept_log;
mod lies;
mod lock_history;
mod locks;
mod lost_segment;
mod order;
mod planted;
#[path = "../support/register.rs"]
mod register;
mod replica_faults;
mod reshard;
mod rest;
mod scans;
mod sole_leader;
mod space;
mod stall;
#[path = "../support/mod.rs"]
mod support;
mod txn;
mod txn_history;
mod wal;
mod warden;
mod watch;

/// The simulation copies disks and models at each point, which is a third of the time with glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
