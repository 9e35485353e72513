//! The test harness: runs a scenario with a crash at every crash point, and runs many seeds in
//! parallel.

mod deaths;
mod enumerate;
mod seeds;

pub use deaths::{Death, Failure, REPLAY_VARIABLE};
pub use enumerate::{Life, Plan, Summary, enumerate, replay};
pub use seeds::{SEEDS_VARIABLE, SeedFailure, parse_seeds, run_seeds, seeds_asked};
