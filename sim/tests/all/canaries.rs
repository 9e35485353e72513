//! Canaries prove that the simulation can fail: the regular seeds must find each bug planted in the
//! engine.

use corering_engine::canary::{Canary, plant};
use corering_sim::scenario;
use corering_simulator::harness::run_seeds;

/// The seeds that `make test` runs anyway. All seeds run through one scenario before the next.
/// Lease races come first, for the bugs that need one. Crash enumeration comes last, because one
/// script takes as long as hundreds of swarm seeds. The bit rot scenarios target other bugs.
const SEEDS: std::ops::Range<u64> = 0..400;
const SCENARIOS: [&str; 3] = ["fence", "swarm", "crashes"];
const NEED_A_RACE: [Canary; 2] = [Canary::GuardOutlivesLease, Canary::GrantConflictingLock];

/// Returns the first seed that fails with the bug planted, and its message.
fn find(canary: Canary) -> Option<(u64, String)> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let scenarios: Vec<_> = SCENARIOS.iter().filter_map(|name| scenario::find(name)).collect();
    assert_eq!(scenarios.len(), SCENARIOS.len(), "a scenario was renamed");
    scenarios.into_iter().skip(usize::from(!NEED_A_RACE.contains(&canary))).find_map(|scenario| {
        let run = |seed| {
            plant(Some(canary));
            let ran = scenario::run_seed(&[scenario], seed);
            plant(None);
            ran
        };
        let (_, failures) = run_seeds(SEEDS, threads, 1, run, |_, _| ());
        let failure = failures.into_iter().next()?;
        // The canary caused the failure only if the same run passes without it.
        if let Err(message) = scenario::run_seed(&[scenario], failure.seed) {
            panic!("seed {} fails without the canary: {message}", failure.seed);
        }
        Some((failure.seed, failure.message))
    })
}

macro_rules! found {
    ($($test:ident: $canary:ident,)*) => {
        $(#[test]
        fn $test() {
            match find(Canary::$canary) {
                Some((seed, message)) => println!("found by seed {seed}: {message}"),
                None => panic!("no seed in {SEEDS:?} finds the bug"),
            }
        })*

        #[test]
        fn every_canary_has_its_test() {
            assert_eq!(vec![$(Canary::$canary),*], Canary::ALL);
        }
    };
}

found! {
    an_acknowledgement_before_the_sync_is_found: AcknowledgeBeforeSync,
    a_directory_sync_that_is_left_out_is_found: SkipDirectorySync,
    a_short_write_that_is_ignored_is_found: IgnoreShortWrite,
    an_end_at_damage_in_the_middle_of_the_log_is_found: StopAtDamage,
    a_log_cut_one_record_early_is_found: TruncateOneRecordEarly,
    a_forgotten_expiry_is_found: ForgetExpiry,
    a_read_of_what_is_not_durable_is_found: ServeNotDurable,
    a_guard_that_outlives_its_lease_is_found: GuardOutlivesLease,
    a_commit_over_shards_that_is_shown_in_part_is_found: PublishPartialCommit,
    a_part_of_a_commit_that_is_kept_without_the_others_is_found: KeepOrphanedPart,
    a_lock_that_is_granted_beside_its_holder_is_found: GrantConflictingLock,
    a_hold_that_an_opening_forgot_is_found: ForgetLockHolder,
    ephemeral_keys_that_outlive_their_session_are_found: KeepEphemeralKeys,
    a_delete_that_watches_are_not_told_of_is_found: OmitDeleteEvents,
    a_commit_that_does_not_look_at_what_it_read_is_found: SkipReadCheck,
}
