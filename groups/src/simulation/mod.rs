//! Whole nodes of this crate, with real engines and Raft, on simulated machines. `SIM_SEEDS` selects
//! the seeds, and with them the long variant of each test.

mod backup;
mod cluster;
mod commits;
mod costs;
mod drafts;
mod faults;
mod health;
mod links;
mod liveness;
mod moves;
mod nemesis;
mod operations;
mod outside;
mod repairs;
mod sessions;
mod snapshots;
mod snapshots_of_all;
mod splits;
mod workload;

use std::ops::Range;
use std::panic::RefUnwindSafe;

use corering_base::canary::{Canary as EngineCanary, plant};
use corering_simulator::harness::{run_seeds, seeds_from_env};

use crate::canary::{Canary, PLANTED};

/// The simulation spends much of its time allocating.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn is_soak() -> bool {
    !seeds_from_env(0..0).is_empty()
}

fn for_each_seed<T: Send>(seeds: Range<u64>, run: impl Fn(u64) -> T + Sync + RefUnwindSafe) -> Vec<T> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let (results, failures) = run_seeds(seeds_from_env(seeds), threads, 5, |seed| Ok(run(seed)), |_, _| ());
    let failures = Vec::from_iter(failures.iter().map(|it| format!("seed {}: {:.3000}", it.seed, it.message)));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    results.into_values().collect()
}

#[derive(Clone, Copy, Debug)]
enum Bug {
    Own(Canary),
    Engine(EngineCanary),
}

/// Asserts that one of the seeds fails with the bug, and with this in its message.
fn finds<T>(bug: Bug, symptom: &str, seeds: Range<u64>, run: fn(u64) -> T) {
    let planted = |seed| {
        match bug {
            Bug::Own(canary) => PLANTED.set(Some(canary)),
            Bug::Engine(canary) => plant(Some(canary)),
        }
        run(seed);
        Ok(())
    };
    let (_, failures) = run_seeds(seeds, 1, 1, planted, |_, _| ());
    assert!(failures.iter().any(|failure| failure.message.contains(symptom)), "{bug:?} was not found: {failures:?}");
}
