//! Tests of the whole engine in the deterministic simulation. They form one binary, because linking
//! the engine ten times costs more than the tests. The modules share only `support`.

mod absent_deletes;
mod backup;
mod bulk_load;
mod cold_reads;
mod collections;
mod compaction_parts;
mod consensus;
mod consensus_faults;
mod destroy;
mod edits;
mod encryption;
mod engine;
mod eviction;
mod expiry;
mod expiry_delay;
mod faults;
mod follower_reads;
mod growth;
mod history;
mod idle;
mod joining;
mod large_values;
mod lock_deadlines;
mod lock_history;
mod locks;
mod log_archive;
mod logged_load;
mod lost_segment;
mod order;
mod planted;
mod prepared;
mod promotion;
mod range_deletes;
mod receipts;
#[path = "../support/register.rs"]
mod register;
mod replica_faults;
mod replication;
mod reshard;
mod scans;
mod services;
mod session_reaper;
mod silent_faults;
mod sole_leader;
mod space;
mod stall;
mod steady_state;
#[path = "../support/mod.rs"]
mod support;
mod txn;
mod txn_history;
mod wal;
mod watch;
mod watch_expiry;
#[path = "../support/workload.rs"]
mod workload;

/// The simulation clones disks and models at each crash point, which takes a third of the run time
/// with glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
