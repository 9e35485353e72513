//! What the simulations of the whole engine share: a check of every byte before and after each recovery.

// Each test is a program of its own and uses some of it.
#![allow(dead_code)]

pub mod clocks;
pub mod group;
pub mod line;
pub mod users;

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use corering_engine::Error;
use corering_engine::check::check_on;
use corering_engine::runtime::Host;
use corering_simulator::harness::{SEEDS_VARIABLE, Summary, run_seeds, seeds_asked};

/// What a crash left must be no damage to the check, as it is none to an opening: but for a torn copy of a root record, which
/// cannot be told from a damaged one.
pub async fn check_what_a_crash_left(host: &Arc<dyn Host>) -> Result<(), String> {
    let report = match check_on(Arc::clone(host), &mut |_| ()).await {
        Ok(report) => report,
        // Nothing was created yet.
        Err(Error::InvalidArgument { .. }) => return Ok(()),
        Err(error) => return Err(format!("checking what a crash left: {error}")),
    };
    let torn = |what: &str| what.starts_with("copy ") && what.ends_with("torn or damaged");
    match report.damages.iter().find(|damage| !torn(&damage.what)) {
        None => Ok(()),
        Some(damage) => Err(format!("a crash is taken for damage: {damage}\n{report}")),
    }
}

/// A database that was closed in order is whole.
pub async fn check_closed(host: &Arc<dyn Host>) -> Result<(), String> {
    let report = check_on(Arc::clone(host), &mut |_| ()).await.map_err(|e| format!("checking: {e}"))?;
    if report.is_clean() { Ok(()) } else { Err(format!("damage after a close in order:\n{report}")) }
}

/// What a test's seeds give, or those that were asked for. Fails with the first that does, and says how to repeat it.
pub fn for_each_seed<T: Send>(
    usual: Range<u64>,
    run: impl Fn(u64) -> Result<T, String> + Sync + RefUnwindSafe,
) -> BTreeMap<u64, T> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let (made, failures) = run_seeds(seeds_asked(usual), threads, 1, run, |_, _| ());
    if let Some(failure) = failures.first() {
        panic!("seed {0}: {1}; run it again with {SEEDS_VARIABLE}={0}", failure.seed, failure.message);
    }
    made
}

/// As [`for_each_seed`], for a test that dies at every point of a scenario and recovers.
pub fn recovers_for_each_seed(usual: Range<u64>, run: impl Fn(u64) -> Result<Summary, String> + Sync + RefUnwindSafe) {
    let summaries = for_each_seed(usual, run);
    let mut total = Summary::default();
    summaries.values().for_each(|summary| total.absorb(summary));
    println!("{} seeds: {total}", summaries.len());
    assert!(total.recoveries[0] > 0, "{total}");
}
