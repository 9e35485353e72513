//! Canaries: planted bugs that prove that the simulation tests can fail. They cover the log,
//! backups, watches, pipelines, lock queues, collections, replication and Raft. Examples are a log
//! that accepts frames of an earlier epoch, a watch that ignores commits in flight on other shards,
//! a commit that survives without its predecessor, a queue served from its tail, a compaction that
//! drops live pages, a leader that acknowledges without a quorum, and a forgotten vote. Each is
//! found within the seeds of `make test`.

use corering_engine::canary::{Canary, plant};
use corering_engine::raft::Algorithm;
use corering_simulator::harness::run_seeds;

use crate::consensus_faults::{damage, demotion, slow_disks, timeouts, votes};
use crate::{
    backup, collections, consensus, edits, faults, joining, lock_history, lost_segment, order, replication, wal, watch,
};

/// Asserts that with the bug planted, some seed fails with a message that contains one of
/// `expected`, and that this seed passes without it.
///
/// `seeds` is the number of seeds, from 0, that the scenario's own test runs.
pub fn assert_detected<T: Send>(canary: Canary, seeds: u64, run: fn(u64) -> Result<T, String>, expected: &[&str]) {
    let seeds = 0..seeds;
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

fn assert_detected_with_both_algorithms(canary: Canary, expected: &[&str]) {
    assert_detected(canary, 24, |seed| consensus::run(Algorithm::Raft, seed), expected);
    assert_detected(canary, 24, |seed| consensus::run(Algorithm::Paxos, seed), expected);
}

#[test]
fn a_range_delete_that_compaction_forgets_is_detected() {
    assert_detected(Canary::ForgetRangeDelete, 12, crate::range_deletes::run, &["but the map has"]);
}

#[test]
fn retrying_a_failed_sync_is_detected() {
    assert_detected(Canary::RetryFailedSync, 16, faults::failing::run_log_failure, &["no shard stopped"]);
}

#[test]
fn early_watch_delivery_is_detected() {
    assert_detected(Canary::DeliverEventsEarly, 4, watch::run, &["the watcher received"]);
}

#[test]
fn a_commit_that_survives_without_its_predecessor_is_detected() {
    assert_detected(Canary::OutliveDependency, 4, order::run, &["but the earlier write"]);
}

#[test]
fn a_compaction_that_drops_live_pages_is_detected() {
    assert_detected(Canary::DropLivePages, 4, collections::run, &["the collection under"]);
}

#[test]
fn dropping_edits_before_their_pages_are_flushed_is_detected() {
    assert_detected(Canary::ForgetEdits, 12, edits::run, &["its pages have"]);
}

#[test]
fn a_wait_queue_served_from_its_tail_is_detected() {
    assert_detected(Canary::ServeLastWaiterFirst, 48, lock_history::run, &["granted out of order"]);
}

#[test]
fn a_log_that_does_not_record_its_segments_is_detected() {
    assert_detected(Canary::SkipSegmentMarker, 2, lost_segment::run, &["and without key"]);
}

#[test]
fn a_backup_published_early_is_detected() {
    assert_detected(Canary::PublishBackupEarly, 4, backup::run, &["entity not found", "is missing"]);
}

#[test]
fn an_inconsistent_backup_is_detected() {
    assert_detected(Canary::BackUpShardByShard, 4, backup::run, &["inconsistent state"]);
}

#[test]
fn an_acknowledgement_before_the_raft_commit_is_detected() {
    assert_detected(Canary::AcknowledgeBeforeQuorum, 8, replication::run_with_many_failovers, &[" was acknowledged, "]);
}

#[test]
fn an_inconsistent_proposal_is_detected() {
    assert_detected(Canary::ProposeWithoutBound, 8, replication::run_with_many_failovers, &["is partially applied"]);
}

#[test]
fn reads_from_a_deposed_leader_are_detected() {
    assert_detected(Canary::ServeWithoutLease, 8, replication::run_with_many_failovers, &["stale read: "]);
}

#[test]
fn a_new_replica_that_resumes_from_too_late_an_index_is_detected() {
    assert_detected(Canary::PinLogLate, 11, joining::run, &["the collection under", " was acknowledged, "]);
}

#[test]
fn tables_with_uncommitted_entries_are_detected() {
    assert_detected(Canary::FlushBeforeQuorum, 16, replication::run, &["watermarks out of order"]);
}

#[test]
fn a_leader_that_forgets_reserved_commit_numbers_is_detected() {
    assert_detected(Canary::ForgetReserved, 8, replication::run_with_wrong_clocks, &["numbers were assigned twice"]);
}

#[test]
fn a_restored_replica_that_keeps_its_id_is_detected() {
    assert_detected(Canary::KeepIdAfterRollback, 3, joining::run_with_rollback, &["the replicas do not converge"]);
}

#[test]
fn a_former_leader_that_keeps_its_in_memory_state_is_detected() {
    assert_detected(Canary::KeepLeaderMemory, 8, replication::run_with_wrong_clocks, &["two pushes both reported"]);
}

#[test]
fn a_leader_that_forgets_the_group_clock_is_detected() {
    assert_detected(
        Canary::ForgetGroupClock,
        8,
        replication::run_with_wrong_clocks,
        &["expired early", "reappeared after it expired"],
    );
}

#[test]
fn a_follower_that_flushes_by_the_time_before_a_set_back_is_detected() {
    assert_detected(Canary::FlushByTimeBeforeSetBack, 32, replication::run_with_long_set_backs, &["lasting:"]);
}

#[test]
fn a_leader_that_trusts_its_own_clock_is_detected() {
    assert_detected(Canary::TrustOwnClock, 4, replication::run_with_one_wrong_clock, &["serves with the time"]);
}

#[test]
fn accepting_a_frame_of_an_earlier_epoch_is_detected() {
    assert_detected(Canary::AcceptEarlierEpoch, 8, wal::run, &["unexpected payload in record"]);
}

#[test]
fn a_leader_that_counts_itself_in_the_quorum_early_is_detected() {
    assert_detected_with_both_algorithms(Canary::CountSelfEarly, &["which was acknowledged"]);
}

#[test]
fn a_replica_that_acknowledges_before_its_sync_is_detected() {
    assert_detected_with_both_algorithms(
        Canary::AcceptAppendBeforeDisk,
        &["which was acknowledged", "needs a snapshot"],
    );
}

#[test]
fn a_vote_sent_before_it_is_durable_is_detected() {
    let expected = ["were both elected"];
    assert_detected(Canary::VoteBeforeDisk, votes::SEEDS, |seed| votes::run(Algorithm::Raft, seed), &expected);
    assert_detected(Canary::VoteBeforeDisk, votes::SEEDS, |seed| votes::run(Algorithm::Paxos, seed), &expected);
}

#[test]
fn a_restarted_replica_that_votes_immediately_is_detected() {
    assert_detected_with_both_algorithms(Canary::VoteRightAfterRestart, &["as it had a lease"]);
}

#[test]
fn a_lease_counted_from_the_reply_is_detected() {
    assert_detected_with_both_algorithms(Canary::LeaseFromReply, &["as it had a lease"]);
}

#[test]
fn a_lease_kept_during_leadership_transfer_is_detected() {
    assert_detected_with_both_algorithms(Canary::LeaseDuringTransfer, &["as it had a lease"]);
}

#[test]
fn an_untruncated_log_conflict_is_detected() {
    assert_detected_with_both_algorithms(Canary::KeepConflict, &["was committed"]);
}

#[test]
fn a_replica_that_trusts_a_short_log_is_detected() {
    assert_detected(Canary::TrustShortLog, damage::SEEDS, damage::run, &[", which was acknowledged"]);
}

#[test]
fn a_lease_that_ignores_follower_timeouts_is_detected() {
    assert_detected(
        Canary::LeaseByOwnTimeout,
        timeouts::SEEDS,
        timeouts::run_with_long_timeout_leader,
        &["as it had a lease"],
    );
}

#[test]
fn a_lease_too_long_for_followers_of_an_old_release_is_detected() {
    assert_detected(
        Canary::LeaseByOwnTimeout,
        timeouts::SEEDS,
        timeouts::run_with_released_followers,
        &["as it had a lease"],
    );
}

#[test]
fn a_restart_that_forgets_a_longer_timeout_is_detected() {
    assert_detected(
        Canary::ForgetLongerTimeout,
        timeouts::SEEDS,
        timeouts::run_with_shortened_timeout,
        &["as it had a lease"],
    );
}

#[test]
fn a_leadership_transfer_to_an_equally_slow_disk_is_detected() {
    assert_detected(Canary::TransferToSlowDisk, slow_disks::SEEDS, slow_disks::run, &["the leader changed"]);
}

#[test]
fn an_election_that_times_out_while_votes_are_written_is_detected() {
    assert_detected(Canary::TimeOutDuringVote, slow_disks::SEEDS, slow_disks::run, &["no new leader commits"]);
}

#[test]
fn a_voter_that_retires_before_its_demotion_is_committed_is_detected() {
    assert_detected(Canary::RetireBeforeCommit, demotion::SEEDS, demotion::run, &["no leader is elected"]);
}

#[test]
fn a_paxos_leader_that_keeps_its_own_log_is_detected() {
    let expected = ["which was acknowledged", "was committed"];
    assert_detected(Canary::KeepOwnLog, 24, |seed| consensus::run(Algorithm::Paxos, seed), &expected);
}
