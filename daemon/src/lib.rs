//! The program `corering`: a server that speaks Redis's protocol over the engine, and its tools.
//!
//! Rooms, each of which uses only those before it: `resp` (bytes to requests and replies to bytes), `config`, `rdb` (values as Redis's files have them), `script` (Lua, in a box), `acl` (users and
//! their rights), `step` (what commands do with keys), `client` (connections as the server knows them), `command` (what each request means), `cluster` (a node and the others) and `server`.
//!
//! - `cli`, `logging`, `exit`, `process`, `glob`: command line, log lines, statuses, this process, patterns as Redis has them.
//! - `offline`: check and stat of a database that nobody has open.
//! - `backup_cli`: images of one moment, and databases made of them; `moment` reads and prints times.
//! - `salvage_cli`: what is whole of a damaged database.
//! - `live`: what a running server does.
//! - `cluster_cli`, `chaos_cli`: the nodes of a running cluster, and faults on purpose.
//! - `locks_cli`: who holds and who waits in a running server.
//! - `bench`: loads for an engine in this process or a server behind a socket.

#![deny(unsafe_code)]

pub mod acl;
pub mod backup_cli;
pub mod bench;
pub mod chaos_cli;
pub mod cli;
pub mod client;
pub mod cluster;
pub mod cluster_cli;
pub mod command;
pub mod config;
pub mod counter;
mod directories;
pub mod exit;
pub mod glob;
mod last_entry;
pub mod live;
pub mod locks_cli;
pub mod logging;
pub mod moment;
pub mod offline;
pub mod process;
pub mod rdb;
pub mod salvage_cli;
pub mod script;
pub mod server;
pub mod step;

pub use corering_resp as resp;
