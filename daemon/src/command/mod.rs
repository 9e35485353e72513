//! What requests mean: the table of commands, and their handlers by family.
//!
//! A handler gets the whole request, with the command's name first (and the subcommand's second).

pub mod admin;
pub mod admit;
pub mod args;
pub mod blocking;
pub mod collection;
pub mod dispatch;
pub mod families;
mod foreign;
pub mod functions;
pub mod hash;
pub mod help;
pub mod key;
mod key_audit;
pub mod list;
pub mod lock;
pub mod rights;
pub mod run;
pub mod script;
mod secrets;
pub mod set;
pub mod spec;
pub mod stream;
pub mod string;
pub mod table;
pub mod turns;
pub mod tx;
pub mod zset;
