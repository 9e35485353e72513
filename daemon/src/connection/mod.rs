//! Client connections: their state, subscriptions and lock sessions, and the registry of all
//! connections.

pub mod caching;
pub mod handle;
mod holding;
mod known;
pub mod listening;
pub mod lockers;
pub mod mailbox;
pub mod migrations;
pub mod monitors;
pub mod names;
pub mod pauses;
pub mod pubsub;
pub mod queue;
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
pub mod wire;

pub use self::session::{Carried, ReplyMode, Session};
