//! What `make test` runs of the scenarios.

mod canaries;
mod crashes;
mod fence;
mod rot;
mod swarm;

/// The simulation copies disks and models at each point, which is a third of the time with glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
