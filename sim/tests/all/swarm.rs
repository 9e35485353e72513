//! Runs a few hundred swarm seeds, and checks that a seed is deterministic across builds.

use corering_sim::scenario::{check_pinned_seeds, find, run_range};
use corering_simulator::harness::seeds_from_env;

#[test]
fn every_result_matches_the_model_in_every_epoch() {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let chosen = ["swarm", "twice", "encrypted-swarm"].map(|name| find(name).expect("the scenario exists"));
    let (stats, failures) = run_range(&chosen, seeds_from_env(0..400), threads, 1, |_, _| ());
    if let Some(failure) = failures.first() {
        panic!("{}", failure.message);
    }
    println!("{stats}");
}

#[test]
fn the_trace_of_a_seed_is_the_same_in_every_build() {
    check_pinned_seeds().unwrap();
}
