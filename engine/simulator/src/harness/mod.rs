//! The test harness: runs a scenario with a crash at every crash point, and runs many seeds in
//! parallel.

mod crash_chain;
mod enumerate;
mod seeds;

pub use crash_chain::{Failure, InjectedCrash, REPLAY_VARIABLE};
pub use enumerate::{CrashPlan, RunContext, Summary, enumerate, replay};
pub use seeds::{SEEDS_VARIABLE, SeedFailure, parse_seeds, run_seeds, seeds_from_env};
