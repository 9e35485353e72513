//! The engine on this machine's disk, clock and threads, and its formats. One program, because linking the engine for each
//! module costs more than the tests; each test has a directory of its own, and none changes what the process has.

mod basics;
mod check;
mod compression;
mod copy_on_write;
mod counts;
#[path = "../support/course.rs"]
mod course;
mod deleted;
mod disk;
mod disk_commits;
mod embedding;
mod ephemeral;
mod forked;
mod formats;
mod hermitage;
mod history;
mod lock_races;
mod locks;
mod long_values;
mod map;
mod merged;
mod pending;
mod pulse;
mod read_only;
#[path = "../support/register.rs"]
mod register;
mod salvage;
mod transactions;
mod txn_history;
mod watch;
mod watch_expiry;
