//! What `make test` runs of the scenarios.

#[cfg(feature = "canaries")]
mod canaries;
mod crashes;
mod fence;
mod rot;
mod swarm;
