//! Commands on streams and consumer groups.

pub mod counts;
pub mod delivery_order;
pub mod group_reads;
pub mod groups;
pub mod id;
pub mod idempotency;
pub mod identity;
pub mod info;
pub mod layout;
pub mod nack;
pub mod nodes;
pub mod references;
pub mod streams;
pub mod trim;
