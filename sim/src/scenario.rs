//! The list of scenarios, and the driver that runs ranges of seeds through them.

use std::ops::Range;

use corering_simulator::harness::{SeedFailure, run_seeds};

use crate::stats::RunStats;
use crate::{Storage, crashes, fence, rot, swarm};

/// A seeded test. Given a replay string (the seed, plus the crashes for an enumeration), it runs
/// only that case and prints every event.
pub struct Scenario {
    pub name: &'static str,
    /// The property that a passing seed demonstrates.
    pub property: &'static str,
    /// The scenario runs for one in this many seeds of a range.
    pub one_in: u64,
    pub run: fn(seed: u64, replay: Option<&str>) -> Result<RunStats, String>,
}

pub const ALL: [Scenario; 8] = [
    Scenario {
        name: "swarm",
        property: "under any mix of operations and faults, every result matches the model, in every epoch",
        one_in: 1,
        run: swarm::run,
    },
    Scenario { name: "twice", property: "a seed is deterministic: two runs are identical", one_in: 20, run: run_twice },
    Scenario {
        name: "crashes",
        property: "a script survives a crash at each crash point, and two more during recovery",
        one_in: 50,
        run: crashes::run_seed,
    },
    Scenario {
        name: "fence",
        property: "no guarded write succeeds after its lease expires or after the next holder's write; 50000 consecutive seeds run a million races",
        one_in: 20,
        run: fence::run,
    },
    Scenario {
        name: "bits",
        property: "every bit flip in a closed database is harmless or reported with its location; 2000 consecutive seeds flip all bits, plain and encrypted",
        one_in: 1,
        run: rot::run_bit_flips,
    },
    Scenario {
        name: "blocks",
        property: "every swap of two blocks is harmless or reported with its location; 2000 consecutive seeds try all swaps, plain and encrypted",
        one_in: 1,
        run: rot::run_block_swaps,
    },
    Scenario {
        name: "encrypted-swarm",
        property: "as `swarm`, with encryption at rest",
        one_in: 4,
        run: |seed, replay| swarm::run_on(Storage::Encrypted, seed, replay),
    },
    Scenario {
        name: "encrypted-crashes",
        property: "as `crashes`, with encryption at rest",
        one_in: 200,
        run: crashes::run_encrypted_seed,
    },
];

/// Runs a swarm seed twice and compares the statistics and traces.
fn run_twice(seed: u64, replay: Option<&str>) -> Result<RunStats, String> {
    let (first, second) = (swarm::run(seed, replay)?, swarm::run(seed, replay)?);
    if first == second { Ok(second) } else { Err(format!("the seed is not deterministic:\n{first}\n{second}")) }
}

/// Finds a scenario by name.
pub fn find(name: &str) -> Option<&'static Scenario> {
    ALL.iter().find(|scenario| scenario.name == name)
}

/// All scenarios.
pub fn all() -> Vec<&'static Scenario> {
    ALL.iter().collect()
}

/// Runs one seed through each scenario whose `one_in` selects it.
pub fn run_seed(scenarios: &[&Scenario], seed: u64) -> Result<RunStats, String> {
    let mut stats = RunStats { seeds: 1, ..RunStats::default() };
    for scenario in scenarios.iter().filter(|scenario| seed.is_multiple_of(scenario.one_in)) {
        stats.merge(&(scenario.run)(seed, None).map_err(|e| format_failure(scenario, seed, &e))?);
    }
    Ok(stats)
}

/// Runs a range of seeds on `threads` threads. `progress` receives the numbers of finished and of
/// failed seeds.
pub fn run_range(
    scenarios: &[&Scenario],
    seeds: Range<u64>,
    threads: usize,
    failures_max: usize,
    progress: impl Fn(u64, usize) + Sync,
) -> (RunStats, Vec<SeedFailure>) {
    let run = |seed: u64| run_seed(scenarios, seed);
    let (per_seed, failures) = run_seeds(seeds, threads, failures_max, run, progress);
    let mut total = RunStats::default();
    per_seed.values().for_each(|stats| total.merge(stats));
    (total, failures)
}

/// Formats a failure with the command that replays it. An enumeration appends its own replay string
/// to its message.
fn format_failure(scenario: &Scenario, seed: u64, message: &str) -> String {
    let (message, replay) = match message.rsplit_once(REPLAY_SEPARATOR) {
        Some((message, replay)) => (message, replay.to_owned()),
        None => (message, seed.to_string()),
    };
    format!(
        "{}, seed {seed}: {message}\nreplay: cargo run --release -p corering-sim -- replay {} {replay}",
        scenario.name, scenario.name
    )
}

/// Separates an enumeration's message from its replay string.
pub const REPLAY_SEPARATOR: &str = "\u{0}replay ";

/// Swarm seeds with their trace hashes. Every build must produce the same hashes: the tests check
/// them in debug mode, the program in release mode. A change in the engine's behaviour changes
/// them; a change in how it is built must not.
pub const PINNED: [(u64, u64); 3] =
    [(0, 0xb183_f04c_941d_8954), (7, 0x8a2b_8964_1ed1_ca93), (11, 0x9bec_43bf_ed70_c9d2)];

/// Checks that the pinned seeds still produce their trace hashes.
pub fn check_pinned_seeds() -> Result<(), String> {
    let now = PINNED.map(|(seed, _)| swarm::run(seed, None).map(|stats| (seed, stats.trace_hash)));
    let now = now.into_iter().collect::<Result<Vec<_>, _>>()?;
    if now == PINNED {
        return Ok(());
    }
    Err(format!(
        "the trace hashes of the pinned seeds changed: {now:#018x?}. If the engine's behaviour changed, pin these values; \
         otherwise it depends on the build"
    ))
}
