//! Command specifications whose handlers take this server's connections.

pub use corering_types::spec::{ALL_NODES, Access, Categories, CommandGroup, Flags, KeySpec};

use crate::connection::Session;

pub type Command = corering_types::spec::Command<Session>;
pub type Handler = corering_types::spec::Handler<Session>;
