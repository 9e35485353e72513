//! Client connections: their state, subscriptions and lock sessions, and the registry of all
//! connections.

pub mod caching;
pub mod handle;
mod lock_binding;
mod key_queries;
pub mod subscriptions;
pub mod lock_sessions;
pub mod mailbox;
pub mod migrations;
pub mod monitors;
pub mod names;
pub mod pauses;
pub mod pubsub;
pub mod multi;
pub mod registry;
mod replies;
mod run;
pub mod saves;
pub mod session;
pub mod shared;
pub mod stats;
pub mod thread;
pub mod tracking;
pub mod transactions;
mod users;
pub mod watches;
pub mod transport;

pub use self::session::{MigratedSession, ReplyMode, Session};
