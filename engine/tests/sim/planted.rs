//! Canaries: planted bugs that prove that the simulation tests can fail. They cover the log,
//! backups, watches, pipelines, lock queues, collections, replication and Raft. Examples are a log
//! that accepts frames of an earlier epoch, a watch that ignores commits in flight on other shards,
//! a commit that survives without its predecessor, a queue served from its tail, a compaction that
//! drops live pages, a leader that acknowledges without a quorum, and a forgotten vote. Each is
//! found within the seeds of `make test`.

use corering_engine::canary::{Canary, plant};
use corering_simulator::harness::{run_seeds, seeds_asked};

use crate::consensus_faults::{damage, demotion, slow_disks, timeouts};
use crate::{
    backup, collections, consensus, copies, edits, faults, joining, lock_history, lost_segment, order, wal, watch,
};

/// Asserts that with the bug planted, some seed fails with a message that contains one of
/// `expected`, and that this seed passes without it.
///
/// `seeds` is the number of seeds, from 0, that the scenario's own test runs.
fn find<T: Send>(canary: Canary, seeds: u64, run: fn(u64) -> Result<T, String>, expected: &[&str]) {
    let seeds = seeds_asked(0..seeds);
    let failure_of = |seed: u64, canary| {
        let planted = |seed| {
            plant(canary);
            run(seed)
        };
        // The seed runs in its own thread, so the planted bug ends with that thread.
        run_seeds(seed..seed + 1, 1, 1, planted, |_, _| ()).1.pop().map(|failure| failure.message)
    };
    let mut others = Vec::new();
    for seed in seeds.clone() {
        match failure_of(seed, Some(canary)) {
            Some(message) if expected.iter().any(|text| message.contains(text)) => {
                println!("{canary:?} is detected by seed {seed}: {message}");
                return assert_eq!(failure_of(seed, None), None, "seed {seed} also fails without {canary:?}");
            }
            other => others.extend(other.map(|message| (seed, message))),
        }
    }
    panic!("no seed of {seeds:?} fails with {expected:?}; other failures: {others:#?}");
}

#[test]
fn a_failed_sync_that_is_tried_again_is_found() {
    find(Canary::RetryFailedSync, 16, faults::failing::a_broken_log, &["no shard stopped"]);
}

#[test]
fn watches_that_are_told_early_are_found() {
    find(Canary::HandOutEarly, 4, watch::run, &["the watcher received"]);
}

#[test]
fn a_commit_that_outlives_what_it_came_behind_is_found() {
    find(Canary::OutliveEarlier, 4, order::run, &["but the earlier write"]);
}

#[test]
fn a_merge_that_takes_pages_of_what_is_there_is_found() {
    find(Canary::DropLivePages, 4, collections::run, &["the collection under"]);
}

#[test]
fn an_opening_that_forgets_edits_before_tables_have_their_pages_is_found() {
    find(Canary::ForgetEdits, 12, edits::run, &["its pages have"]);
}

#[test]
fn a_line_that_is_served_from_its_end_is_found() {
    find(Canary::ServeOutOfTurn, 48, lock_history::run, &["granted out of order"]);
}

#[test]
fn a_log_that_makes_no_note_of_its_segments_is_found() {
    find(Canary::ForgetSegment, 2, lost_segment::run, &["and without key"]);
}

#[test]
fn an_image_that_is_put_in_force_early_is_found() {
    find(Canary::PublishEarly, 4, backup::run, &["entity not found", "is missing"]);
}

#[test]
fn an_image_of_several_moments_is_found() {
    find(Canary::ShardByShard, 4, backup::run, &["inconsistent state"]);
}

#[test]
fn an_answer_before_the_group_agreed_is_found() {
    find(Canary::AnswerBeforeAgreement, 8, copies::run_with_many_failovers, &[" was acknowledged, "]);
}

#[test]
fn a_cut_of_several_moments_is_found() {
    find(Canary::CutAtWork, 8, copies::run_with_many_failovers, &["is partially applied"]);
}

#[test]
fn reads_of_a_leader_that_leads_no_more_are_found() {
    find(Canary::AnswerWithoutLease, 8, copies::run_with_many_failovers, &["stale read: "]);
}

#[test]
fn a_new_copy_that_goes_on_from_too_late_is_found() {
    find(Canary::HoldLate, 11, joining::run, &["the collection under", " was acknowledged, "]);
}

#[test]
fn tables_with_what_was_not_agreed_are_found() {
    find(Canary::TablesBeforeAgreement, 16, copies::run, &["watermarks out of order"]);
}

#[test]
fn a_leader_that_forgets_what_was_reserved_is_found() {
    find(Canary::ForgetReserved, 8, copies::run_with_wrong_clocks, &["numbers were assigned twice"]);
}

#[test]
fn a_copy_that_was_put_back_and_keeps_its_id_is_found() {
    find(Canary::KeepIdWhenPutBack, 3, joining::run_put_back, &["the replicas do not converge"]);
}

#[test]
fn a_former_leader_that_keeps_its_memory_is_found() {
    find(Canary::KeepMemoryOfLead, 8, copies::run_with_wrong_clocks, &["two pushes both reported"]);
}

#[test]
fn a_leader_that_forgets_the_groups_clock_is_found() {
    find(
        Canary::ForgetGroupClock,
        8,
        copies::run_with_wrong_clocks,
        &["expired early", "reappeared after it expired"],
    );
}

#[test]
fn a_leader_that_trusts_its_own_clock_is_found() {
    find(Canary::TrustOwnClock, 4, copies::run_with_one_wrong_clock, &["serves with the time"]);
}

#[test]
fn a_frame_of_an_earlier_life_is_found() {
    find(Canary::AcceptEarlierLife, 8, wal::run, &["unexpected payload in record"]);
}

#[test]
fn a_leader_that_counts_itself_early_is_found() {
    find(Canary::CountSelfEarly, 24, consensus::run, &["which was acknowledged"]);
}

#[test]
fn a_copy_that_says_have_it_before_its_disk_is_found() {
    find(Canary::HaveBeforeDisk, 24, consensus::run, &["which was acknowledged", "needs a snapshot"]);
}

#[test]
fn a_vote_before_the_disk_is_found() {
    find(Canary::VoteBeforeDisk, 24, consensus::run, &["were both elected"]);
}

#[test]
fn a_restarted_copy_that_votes_at_once_is_found() {
    find(Canary::VoteAtOnce, 24, consensus::run, &["as it had a lease"]);
}

#[test]
fn a_lease_from_the_answers_time_is_found() {
    find(Canary::LeaseFromAnswer, 24, consensus::run, &["as it had a lease"]);
}

#[test]
fn a_lease_that_is_kept_while_handing_over_is_found() {
    find(Canary::LeaseWhileHandingOver, 24, consensus::run, &["as it had a lease"]);
}

#[test]
fn a_conflict_that_is_not_cut_is_found() {
    find(Canary::KeepConflict, 24, consensus::run, &["was committed"]);
}

#[test]
fn a_replica_that_trusts_a_short_log_is_found() {
    find(Canary::TrustShortLog, damage::SEEDS, damage::run, &[", which was acknowledged"]);
}

#[test]
fn a_lease_that_ignores_the_timeouts_of_followers_is_found() {
    find(Canary::LeaseByOwnTimeout, timeouts::SEEDS, timeouts::run_with_patient_leader, &["as it had a lease"]);
}

#[test]
fn a_lease_that_is_too_long_for_released_followers_is_found() {
    find(Canary::LeaseByOwnTimeout, timeouts::SEEDS, timeouts::run_with_released_followers, &["as it had a lease"]);
}

#[test]
fn a_restart_that_forgets_a_longer_timeout_is_found() {
    find(Canary::ForgetLongerTimeout, timeouts::SEEDS, timeouts::run_with_shortened_timeout, &["as it had a lease"]);
}

#[test]
fn a_transfer_to_a_disk_that_is_as_slow_is_found() {
    find(Canary::TransferToSlowDisk, slow_disks::SEEDS, slow_disks::run, &["the leader changed"]);
}

#[test]
fn an_election_that_times_out_while_votes_are_written_is_found() {
    find(Canary::TimeOutDuringVote, slow_disks::SEEDS, slow_disks::run, &["no new leader commits"]);
}

#[test]
fn a_voter_that_retires_before_its_demotion_is_committed_is_found() {
    find(Canary::RetireBeforeCommit, demotion::SEEDS, demotion::run, &["no leader is elected"]);
}
