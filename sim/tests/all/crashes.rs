//! Crashes each script at a sample of its crash points. `make sim` covers all of them.

use corering_sim::Storage;
use corering_sim::crashes::{SCRIPTS, run_on};
use corering_sim::stats::RunStats;
use corering_simulator::harness::run_seeds;

#[test]
fn every_script_survives_every_crash() {
    crash_every_script(Storage::Plain);
}

#[test]
fn every_script_survives_every_crash_when_encrypted() {
    crash_every_script(Storage::Encrypted);
}

fn crash_every_script(storage: Storage) {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let one = |at: u64| run_on(storage, &SCRIPTS[at as usize], at, Some(10), None);
    let (per_script, failures) = run_seeds(0..SCRIPTS.len() as u64, threads, 1, one, |_, _| ());
    if let Some(failure) = failures.first() {
        panic!("{}", failure.message);
    }
    let mut total = RunStats::default();
    per_script.values().for_each(|stats| total.merge(stats));
    println!("{total}");
    assert!(total.epochs > 300, "{total}");
}
