//! Shared helpers of the engine's simulation tests, such as the integrity check before and after
//! each recovery.

// Not every helper is used in every build.
#![allow(dead_code)]

pub mod clocks;
pub mod connection;
pub mod group;
pub mod users;

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use corering_engine::Error;
use corering_engine::check::check_on;
use corering_engine::runtime::Host;
use corering_simulator::harness::{SEEDS_VARIABLE, Summary, run_seeds, seeds_from_env};

/// Checks that the integrity check, like recovery, does not treat a crash state as corruption. The
/// exception is a torn copy of a superblock or manifest, which cannot be distinguished from a
/// corrupt one.
pub async fn check_crash_state(host: &Arc<dyn Host>) -> Result<(), String> {
    let report = match check_on(Arc::clone(host), &mut |_| ()).await {
        Ok(report) => report,
        // Nothing was created yet.
        Err(Error::InvalidArgument { .. }) => return Ok(()),
        Err(error) => return Err(format!("checking the state after a crash: {error}")),
    };
    let torn = |what: &str| what.starts_with("copy ") && what.ends_with("torn or damaged");
    match report.damages.iter().find(|damage| !torn(&damage.what)) {
        None => Ok(()),
        Some(damage) => Err(format!("a crash state is reported as corruption: {damage}\n{report}")),
    }
}

/// Checks that a cleanly closed database is intact.
pub async fn check_closed(host: &Arc<dyn Host>) -> Result<(), String> {
    let report = check_on(Arc::clone(host), &mut |_| ()).await.map_err(|e| format!("checking: {e}"))?;
    if report.is_clean() { Ok(()) } else { Err(format!("corruption after a clean close:\n{report}")) }
}

/// Runs the default seeds, or those set in the environment, and returns their results. Panics at
/// the first failure, with instructions to reproduce it.
pub fn for_each_seed<T: Send>(
    default_seeds: Range<u64>,
    run: impl Fn(u64) -> Result<T, String> + Sync + RefUnwindSafe,
) -> BTreeMap<u64, T> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let (results, failures) = run_seeds(seeds_from_env(default_seeds), threads, 1, run, |_, _| ());
    if let Some(failure) = failures.first() {
        panic!("seed {0}: {1}; run it again with {SEEDS_VARIABLE}={0}", failure.seed, failure.message);
    }
    results
}

/// Like [`for_each_seed`], for a test that crashes at every point of a scenario and recovers.
pub fn recovers_for_each_seed(
    default_seeds: Range<u64>,
    run: impl Fn(u64) -> Result<Summary, String> + Sync + RefUnwindSafe,
) {
    let summaries = for_each_seed(default_seeds, run);
    let mut total = Summary::default();
    summaries.values().for_each(|summary| total.merge(summary));
    println!("{} seeds: {total}", summaries.len());
    assert!(total.recoveries[0] > 0, "{total}");
}
