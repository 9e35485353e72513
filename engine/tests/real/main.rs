//! Tests of the engine on the real disk, clock and threads, and of its formats. They form one
//! binary, because linking the engine per module costs more than the tests. Each test has its own
//! directory, and none changes process-wide state.

mod architecture;
mod basics;
mod blind_updates;
mod bulk_load;
mod check;
mod compaction;
mod compression;
mod copy_detector;
mod copy_on_write;
mod counts;
mod cursors;
mod destroy;
mod disk;
mod disk_commits;
mod embedding;
mod encryption;
mod ephemeral;
mod estimates;
mod forked;
mod format_version;
mod formats;
mod hermitage;
mod history;
mod large_values;
mod load_memory;
mod lock_races;
mod locks;
mod long_values;
mod messages;
mod pending;
mod pinned;
mod range_deletes;
mod read_only;
#[path = "../support/register.rs"]
mod register;
mod salvage;
mod salvaged_services;
mod tombstones;
mod transactions;
mod tuple;
mod txn_history;
mod watch;
mod watch_expiry;
mod watch_selection;
#[path = "../support/workload.rs"]
mod workload;
