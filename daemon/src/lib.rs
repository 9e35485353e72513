//! The program `corering`: a server that speaks the Redis protocol over the engine, and its tools.
//!
//! The modules build on each other in this order: `connection` (the state of client connections),
//! `command` (the command table, and commands that act on a connection or the server), `server`
//! (threads, sockets, start and stop) and `cli` (the subcommands). ARCHITECTURE.md describes the
//! crates below this one.

#![deny(unsafe_code)]

pub mod cli;
pub mod command;
pub mod connection;
mod directories;
mod lock_replies;
mod log_output;
pub mod logging;
mod mount;
pub mod process;
pub mod server;
pub mod timestamp;
