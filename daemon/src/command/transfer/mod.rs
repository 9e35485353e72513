//! Moves data in from Redis and Valkey, and out again (docs/internals/migration.md).

pub mod commands;
pub mod follow;
mod link;
pub mod loader;
mod replay;
mod skipping;
