//! A node's part in its cluster: its key, the connections to other nodes, joining, and the copy that follows or leads.
//!
//! Guards: only members talk to each other, known by their keys or by a proof of membership; others may only join or give orders, with an
//! invitation or the shared secret. All of it is encrypted (TLS 1.3).
//! Leaves to `server/`: to serve clients, from the copy that leads or by passing them on.

#![deny(unsafe_code)]

pub mod about;
pub mod access;
pub mod bell;
pub mod book;
pub mod chaos;
mod chunks;
pub mod control;
pub mod door;
pub mod drain;
pub mod hand_over;
mod handshakes;
mod health;
pub mod identity;
pub mod invitation;
pub mod join;
pub mod members;
pub mod monitor;
pub mod node;
pub mod orders;
mod removals;
mod remove;
mod secure;
pub mod shared_secret;
mod shutdown;
pub mod status;
pub mod transfer;
mod words;
