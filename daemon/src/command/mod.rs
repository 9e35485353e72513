//! The command table, dispatch, and the command handlers by family.
//!
//! A handler receives the whole request, with the command name first and the subcommand name, if
//! any, second.

pub mod admin;
pub mod admit;
pub mod cache_rules;
pub mod calls;
mod catalog;
pub mod dispatch;
pub mod families;
mod foreign;
pub mod functions;
pub mod help;
pub mod intents;
mod key_audit;
pub mod lock;
pub mod migrate;
mod own_thread;
pub mod permissions;
pub mod reach;
pub mod route;
pub mod run;
pub mod script;
mod script_receives;
pub mod script_scheduler;
mod secrets;
mod services;
pub mod spanning;
pub mod spec;
pub mod table;
pub mod transfer;
pub mod tx;
