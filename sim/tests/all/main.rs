//! The part of the simulation scenarios that `make test` runs.

mod canaries;
mod crashes;
mod fence;
mod rot;
mod swarm;

/// The simulation clones disks and models at each crash point, which takes a third of the run time
/// with glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
