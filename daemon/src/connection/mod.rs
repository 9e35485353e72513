//! Client connections: their state, subscriptions and lock sessions, and the registry of all
//! connections.

pub mod caching;
pub mod catalog;
mod fences;
pub mod forwarding;
pub mod handle;
mod key_queries;
mod lock_binding;
mod lock_owners;
pub mod lock_sessions;
pub mod mailbox;
pub mod master_names;
pub mod migrations;
pub mod monitors;
pub mod multi;
pub mod names;
mod node_stats;
pub mod pauses;
pub mod pubsub;
pub mod registry;
pub mod replica;
mod replies;
mod run;
pub mod saves;
pub mod session;
pub mod shared;
pub mod stats;
pub mod subscriptions;
pub mod thread;
pub mod tracking;
pub mod transactions;
pub mod transport;
mod users;
pub mod wait_lines;
pub mod watches;

pub use self::replies::DISCONNECTED;
pub use self::session::{MigratedSession, ReplyMode, Session};
