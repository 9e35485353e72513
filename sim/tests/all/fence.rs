//! Races lease expiry against guarded writes. `CORERING_TEST_FENCE_RACES` sets the number of races.
//! To run a million:
//! `cargo run --release -p corering-sim -- run 0..50000 --only fence`.

use corering_sim::fence::RACES_PER_SEED;
use corering_sim::scenario::{find, run_range};

#[test]
fn no_write_of_a_stale_holder_succeeds() {
    let races: u64 =
        std::env::var("CORERING_TEST_FENCE_RACES").ok().and_then(|text| text.parse().ok()).unwrap_or(4_000);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let fence = find("fence").expect("the scenario exists");
    let seeds = 0..races.div_ceil(RACES_PER_SEED) * fence.one_in;
    let (stats, failures) = run_range(&[fence], seeds, threads, 1, |_, _| ());
    if let Some(failure) = failures.first() {
        panic!("{}", failure.message);
    }
    println!("{stats}");
    let count = |name: &str| stats.ops.get(name).copied().unwrap_or_default();
    assert!(count("races of an expiry against a guarded write") >= races);
    assert!(count("writes in time") > races && count("writes refused as fenced") > races, "{stats}");
    assert!(count("renewed at the last moment") > races / 50, "{stats}");
}
