//! Proof that the simulations of the log, of backups, of watches, of pipelines, of lines at locks, of collections, of copies and of their consensus
//! can fail: a log that takes frames of an earlier life, a watch that does not wait for what other shards have under way, a commit that outlives what
//! it came behind, a line that is served from its end, a merge that takes too much, a leader that answers alone, a vote that is forgotten. Each within
//! the seeds of `make test`.

use corering_engine::canary::{Canary, plant};
use corering_engine::runtime::sim::harness::{run_seeds, seeds_asked};

use crate::{
    backup, collections, consensus, copies, edits, faults, joining, lock_history, lost_segment, order, wal, watch,
};

/// One of the seeds, or of those that were asked for, fails with the mistake planted.
fn find<T: Send>(canary: Canary, seeds: std::ops::Range<u64>, run: fn(u64) -> Result<T, String>) {
    let seeds = seeds_asked(seeds);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let planted = |seed| {
        plant(Some(canary));
        let ran = run(seed);
        plant(None);
        ran
    };
    let (_, failures) = run_seeds(seeds.clone(), threads, 1, planted, |_, _| ());
    match failures.first() {
        Some(failure) => println!("found by seed {}: {}", failure.seed, failure.message),
        None => panic!("no seed of {seeds:?} finds it"),
    }
}

#[test]
fn a_failed_sync_that_is_tried_again_is_found() {
    find(Canary::RetryFailedSync, 0..16, faults::failing::a_broken_log);
}

#[test]
fn watches_that_are_told_early_are_found() {
    find(Canary::HandOutEarly, 0..4, watch::run);
}

#[test]
fn a_commit_that_outlives_what_it_came_behind_is_found() {
    find(Canary::OutliveEarlier, 0..4, order::run);
}

#[test]
fn a_merge_that_takes_pages_of_what_is_there_is_found() {
    find(Canary::DropLivePages, 0..2, collections::run);
}

#[test]
fn an_opening_that_forgets_edits_before_tables_have_their_pages_is_found() {
    find(Canary::ForgetEdits, 0..4, edits::run);
}

#[test]
fn a_line_that_is_served_from_its_end_is_found() {
    find(Canary::ServeOutOfTurn, 0..48, lock_history::run);
}

#[test]
fn a_log_that_makes_no_note_of_its_segments_is_found() {
    find(Canary::ForgetSegment, 0..2, lost_segment::run);
}

#[test]
fn an_image_that_is_put_in_force_early_is_found() {
    find(Canary::PublishEarly, 0..4, backup::run);
}

#[test]
fn an_image_of_several_moments_is_found() {
    find(Canary::ShardByShard, 0..16, backup::run);
}

#[test]
fn an_answer_before_the_group_agreed_is_found() {
    find(Canary::AnswerBeforeAgreement, 0..16, copies::run);
}

#[test]
fn a_cut_of_several_moments_is_found() {
    find(Canary::CutAtWork, 0..16, copies::run);
}

#[test]
fn reads_of_a_leader_that_leads_no_more_are_found() {
    find(Canary::AnswerWithoutLease, 0..16, copies::run_elected);
}

#[test]
fn a_new_copy_that_goes_on_from_too_late_is_found() {
    find(Canary::HoldLate, 1..4, joining::run);
}

#[test]
fn tables_with_what_was_not_agreed_are_found() {
    find(Canary::TablesBeforeAgreement, 0..2, copies::run);
}

#[test]
fn a_leader_that_forgets_what_was_reserved_is_found() {
    find(Canary::ForgetReserved, 0..16, copies::run_with_wrong_clocks);
}

#[test]
fn a_copy_that_was_put_back_and_keeps_its_id_is_found() {
    find(Canary::KeepIdWhenPutBack, 0..2, joining::run_put_back);
}

#[test]
fn a_former_leader_that_keeps_its_memory_is_found() {
    find(Canary::KeepMemoryOfLead, 0..8, copies::run_with_wrong_clocks);
}

#[test]
fn a_leader_that_forgets_the_groups_clock_is_found() {
    find(Canary::ForgetGroupClock, 0..8, copies::run_with_wrong_clocks);
}

#[test]
fn a_leader_that_trusts_its_own_clock_is_found() {
    find(Canary::TrustOwnClock, 0..4, copies::run_with_one_wrong_clock);
}

#[test]
fn a_frame_of_an_earlier_life_is_found() {
    find(Canary::AcceptEarlierLife, 20..28, wal::run);
}

#[test]
fn a_leader_that_counts_itself_early_is_found() {
    find(Canary::CountSelfEarly, 0..24, consensus::run);
}

#[test]
fn a_copy_that_says_have_it_before_its_disk_is_found() {
    find(Canary::HaveBeforeDisk, 0..24, consensus::run);
}

#[test]
fn a_vote_before_the_disk_is_found() {
    find(Canary::VoteBeforeDisk, 0..24, consensus::run);
}

#[test]
fn a_restarted_copy_that_votes_at_once_is_found() {
    find(Canary::VoteAtOnce, 0..24, consensus::run);
}

#[test]
fn a_lease_from_the_answers_time_is_found() {
    find(Canary::LeaseFromAnswer, 0..24, consensus::run);
}

#[test]
fn a_lease_that_is_kept_while_handing_over_is_found() {
    find(Canary::LeaseWhileHandingOver, 0..24, consensus::run);
}

#[test]
fn a_conflict_that_is_not_cut_is_found() {
    find(Canary::KeepConflict, 0..24, consensus::run);
}
