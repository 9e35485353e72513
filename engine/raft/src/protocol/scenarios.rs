//! Schedules that random walks rarely reach. By default, messages and writes take no time.

use std::collections::VecDeque;

use corering_base::canary::plant;

use super::random_walk::members;
use super::timeouts::MS;
use super::*;
use crate::RaftError;

struct Group {
    replicas: Vec<Consensus>,
    now: u64,
    /// The other replicas neither tick nor receive.
    up: &'static [u64],
    /// If set, only this replica's timers run.
    ticking: Option<u64>,
    slow_link: Option<SlowLink>,
}

/// Delays the entries from replica 1 to replica 3.
struct SlowLink {
    entry_time: u64,
    /// With their times of arrival.
    queue: VecDeque<(u64, Message)>,
}

impl SlowLink {
    fn carry(&mut self, now: u64, messages: &mut Vec<(ReplicaId, u64, Message)>) {
        messages.retain(|(_, to, message)| {
            let (3, Message::AppendEntries { entries, .. }) = (to, message) else { return true };
            let free_at = self.queue.back().map_or(now, |(at, _)| *at);
            self.queue.push_back((free_at + entries.len() as u64 * self.entry_time, message.clone()));
            false
        });
        let arrived = self.queue.partition_point(|(at, _)| *at <= now);
        messages.extend(self.queue.drain(..arrived).map(|(_, message)| (ReplicaId(1), 3, message)));
    }
}

fn timeouts() -> Timeouts {
    Timeouts::from_failover(std::time::Duration::from_millis(700))
}

fn data(len: usize) -> Payload {
    Payload::Data(vec![7; len].into())
}

/// A replica of the voters 1, 2, 3 and the learners 4, 5. All draw the same election timeouts.
fn initial(algorithm: Algorithm, id: u64) -> InitialState {
    InitialState {
        id: ReplicaId(id),
        algorithm,
        feature_level: FeatureLevel::CURRENT,
        hard_state: HardState::default(),
        config: (LogIndex::ZERO, Membership::new(members(&[1, 2, 3], &[4, 5]))),
        log: RaftLog::starting_after(LogId::default()),
        commit_index: LogIndex::ZERO,
        timeouts: timeouts(),
        seed: 7,
        retained_bytes_max: 0,
    }
}

impl Group {
    fn new(up: &'static [u64], initial: impl Fn(u64) -> InitialState) -> Group {
        Group {
            replicas: (1..=5).map(|id| Consensus::new(initial(id), 0).unwrap()).collect(),
            now: 0,
            up,
            ticking: None,
            slow_link: None,
        }
    }

    /// Replica 1 is the leader, and all have its first entry.
    fn elected(algorithm: Algorithm) -> Group {
        let mut group = Group::new(&[1, 2, 3, 4, 5], |id| initial(algorithm, id));
        group.ticking = Some(1);
        group.run_for(1_000 * MS);
        assert_eq!(group.leader(), Some(1));
        group
    }

    fn at(&mut self, id: u64) -> &mut Consensus {
        &mut self.replicas[id as usize - 1]
    }

    /// Runs until the condition holds, and returns the elapsed time.
    fn run_until(&mut self, condition: impl Fn(&mut Group) -> bool) -> u64 {
        let started_at = self.now;
        while !condition(self) {
            assert!(self.now - started_at < 10_000 * MS, "the condition does not hold within 10 s");
            self.now += MS;
            let (now, ticking) = (self.now, self.ticking);
            self.up.iter().filter(|id| ticking.is_none_or(|only| only == **id)).for_each(|id| self.at(*id).tick(now));
            while self.exchange() > 0 {}
        }
        self.now - started_at
    }

    fn run_for(&mut self, time: u64) {
        let until = self.now + time;
        self.run_until(|group| group.now >= until);
    }

    /// All replicas write, then all messages are delivered. Returns their number.
    fn exchange(&mut self) -> usize {
        let (mut messages, now, up) = (Vec::new(), self.now, self.up);
        for id in up {
            let replica = self.at(*id);
            while replica.take_write().is_some() {
                replica.on_write_durable(now);
            }
            messages.extend(replica.take_messages().into_iter().map(|(to, message)| (ReplicaId(*id), to.0, message)));
        }
        messages.retain(|(_, to, _)| up.contains(to));
        self.slow_link.iter_mut().for_each(|link| link.carry(now, &mut messages));
        let count = messages.len();
        messages.into_iter().for_each(|(from, to, message)| self.at(to).step(now, from, message));
        count
    }

    fn leader(&mut self) -> Option<u64> {
        self.up.iter().copied().find(|id| self.at(*id).leader_term().is_some())
    }

    fn commit(&mut self, payload: Payload) -> LogId {
        let now = self.now;
        let log_id = self.at(1).propose(now, Term(1), payload).unwrap();
        self.run_until(|group| group.at(1).commit_index() >= log_id.index);
        log_id
    }

    fn change(&mut self, voters: &[u64], learners: &[u64]) -> std::result::Result<LogId, RaftError> {
        let now = self.now;
        self.at(1).change_members(now, Term(1), members(voters, learners))
    }
}

#[test]
fn a_split_vote_costs_one_heartbeat_interval() {
    for algorithm in Algorithm::ALL {
        let mut group = Group::new(&[1, 2], |id| initial(algorithm, id));
        group.run_until(|group| group.replicas[..2].iter().all(|replica| replica.term() == Term(1)));
        assert_eq!(group.leader(), None, "both campaigned at the same time");
        assert!(group.run_until(|group| group.leader().is_some()) <= timeouts().heartbeat_interval, "{algorithm}");
    }
}

/// A Paxos candidate fetches what it lacks, unless that is much. Otherwise its pre-vote prompts the
/// replica with the better log.
#[test]
fn the_first_timeout_elects_a_leader_even_if_that_replica_lacks_entries() {
    for (algorithm, megabytes, winner) in [(Algorithm::Raft, 1, 2), (Algorithm::Paxos, 3, 3), (Algorithm::Paxos, 5, 2)]
    {
        let mut group = Group::elected(algorithm);
        group.up = &[1, 2];
        let entries: Vec<LogId> = (0..megabytes).map(|_| group.commit(data(1 << 20))).collect();
        (group.up, group.ticking) = (&[2, 3], Some(3));
        assert!(group.run_until(|group| group.leader().is_some()) <= timeouts().election_max);
        assert_eq!(group.leader(), Some(winner), "{algorithm}, {megabytes} MiB");
        assert!(entries.iter().all(|entry| group.at(winner).log().contains(*entry)));
    }
}

#[test]
fn a_follower_catches_up_however_much_was_sent_while_it_was_down() {
    for algorithm in Algorithm::ALL {
        for (count, len) in [(3, 10), (300, 10), (600, 20_000), (50, 200_000), (9, 1 << 20), (3, 5 << 20)] {
            let mut group = Group::elected(algorithm);
            // The second outage starts with the limits that the first has left.
            for _ in 0..2 {
                group.up = &[1, 2];
                let last = (0..count).map(|_| group.commit(data(len))).max().unwrap();
                group.up = &[1, 3];
                let took = group.run_until(|group| group.at(3).log().contains(last));
                assert!(took <= timeouts().resend + timeouts().heartbeat_interval, "{algorithm}: {count} of {len}");
            }
        }
    }
}

#[test]
fn a_slow_link_carries_few_copies_of_entries() {
    const ENTRIES: u64 = 600;
    for (algorithm, entry_time) in Algorithm::ALL.into_iter().flat_map(|it| [(it, 2 * MS), (it, 6 * MS)]) {
        let mut group = Group::elected(algorithm);
        group.up = &[1, 2];
        let last = (0..ENTRIES).map(|_| group.commit(data(20_000))).max().unwrap();
        let deadline = group.now + ENTRIES * entry_time * 3 / 2;
        (group.up, group.slow_link) = (&[1, 2, 3], Some(SlowLink { entry_time, queue: VecDeque::new() }));
        group.run_until(|group| group.at(3).log().contains(last));
        assert!(group.now <= deadline, "{algorithm}: {} ms late", (group.now - deadline) / MS);
    }
}

#[test]
fn a_returning_replica_catches_up_within_one_heartbeat_interval() {
    for algorithm in Algorithm::ALL {
        for down_ms in [4_000, 4_500] {
            let mut group = Group::new(&[1, 2], |id| initial(algorithm, id));
            group.run_for(down_ms * MS);
            assert!(group.leader().is_some());
            group.up = &[1, 2, 3];
            let time = group.run_until(|group| group.at(3).durable_index() > LogIndex::ZERO);
            assert!(time <= timeouts().heartbeat_interval, "{algorithm}, {down_ms} ms");
        }
    }
}

#[test]
fn a_replica_that_catches_up_has_a_few_megabytes_in_flight() {
    for algorithm in Algorithm::ALL {
        let mut group = Group::elected(algorithm);
        group.up = &[1, 2];
        let payload = data(1 << 20);
        (0..200).for_each(|_| _ = group.commit(payload.clone()));
        group.up = &[1, 2, 3];
        for _ in 0..1_000 {
            group.now += MS;
            let (now, before) = (group.now, group.at(3).log().last_index());
            group.at(1).tick(now);
            group.exchange();
            assert!(group.at(3).log().last_index().0 - before.0 <= 5, "{algorithm}");
        }
        assert_eq!(group.at(3).durable_index(), LogIndex(201), "{algorithm}");
    }
}

#[test]
fn a_commit_takes_one_message_to_each_follower_and_one_back() {
    for algorithm in Algorithm::ALL {
        let mut group = Group::elected(algorithm);
        let now = group.now;
        let log_id = group.at(1).propose(now, Term(1), data(1)).unwrap();
        assert_eq!([(); 3].map(|()| group.exchange()), [4, 4, 0], "{algorithm}");
        assert_eq!(group.at(1).commit_index(), log_id.index);
    }
}

#[test]
fn a_sole_voter_leads_and_sends_only_once_its_term_is_durable() {
    for algorithm in Algorithm::ALL {
        let config = (LogIndex::ZERO, Membership::new(members(&[1], &[2])));
        let mut replica = Consensus::new(InitialState { config, ..initial(algorithm, 1) }, 0).unwrap();
        replica.tick(0);
        assert!(
            replica.take_write().is_some() && replica.leader_term().is_none() && replica.take_messages().is_empty()
        );
        replica.on_write_durable(0);
        assert_eq!(replica.leader_term(), Some(Term(1)));
    }
}

/// Replicas 2 and 3 are a quorum of the members that 3 knows, but not of those in the log of 2.
#[test]
fn a_paxos_candidate_needs_a_quorum_of_the_members_that_it_adopts() {
    let leads_without_entry = |canary| {
        let mut group = Group::elected(Algorithm::Paxos);
        group.up = &[1, 2, 4, 5];
        group.change(&[1, 2, 3, 4, 5], &[]).unwrap();
        group.run_for(MS);
        group.up = &[1, 4, 5];
        let entry = group.commit(data(1));
        plant(canary);
        (group.up, group.ticking) = (&[2, 3], Some(3));
        group.run_until(|group| group.at(3).term() > Term(1));
        plant(None);
        group.up = &[2, 3, 4];
        group.run_until(|group| group.leader() == Some(3));
        !group.at(3).log().contains(entry)
    };
    assert_eq!(
        [None, Some(Canary::CountOldMembers), Some(Canary::KeepOwnLog)].map(leads_without_entry),
        [false, true, true]
    );
}

#[test]
fn during_an_upgrade_a_member_can_be_removed_but_no_vote_moves() {
    let mut group = Group::elected(Algorithm::Raft);
    group.at(1).feature_level = FeatureLevel::RELEASE_0_1;
    let refused = Err(RaftError::InvalidMembership { reason: UPGRADE_IN_PROGRESS });
    assert_eq!(group.change(&[1, 2, 4], &[3, 5]), refused);
    assert_eq!(group.change(&[1, 2, 3], &[4, 5, 6]), refused);
    assert_eq!(group.change(&[1], &[4, 5]), refused);
    group.change(&[1, 2], &[4, 5]).unwrap();
    group.run_for(MS);
    group.at(1).raise_feature_level(FeatureLevel::RAFT_RS);
    group.change(&[1, 2, 4], &[5]).unwrap();
}

/// The old leader 1 may have left joint consensus, and be committing with replica 4 alone.
#[test]
fn upgraded_replicas_do_not_campaign_by_the_voters_that_an_old_leader_is_replacing() {
    for (feature_level, is_blocked) in [(FeatureLevel::RELEASE_0_1, true), (FeatureLevel::RAFT_RS, false)] {
        let mut group = Group::new(&[2, 3], |id| {
            let mut initial = InitialState { feature_level, ..initial(Algorithm::Raft, id) };
            let joint = initial.config.1.transition_to(members(&[1, 2, 4], &[3, 5]));
            initial.log.push(Entry { term: Term(1), payload: Payload::Membership(joint) });
            initial
        });
        assert_eq!(group.at(2).has_change_that_blocks_upgrade(), is_blocked);
        group.run_for(3_000 * MS);
        assert_eq!(group.at(2).term() == Term(1), is_blocked);
    }
}

/// Its successor may restart as the sole voter, and then leads at once.
#[test]
fn a_leader_has_no_lease_once_its_demotion_is_in_its_log() {
    for algorithm in Algorithm::ALL {
        let mut group = Group::elected(algorithm);
        let (now, joint) = (group.now, group.change(&[2], &[1]).unwrap());
        assert!(group.at(1).lease_until(now) > now);
        while group.at(1).log().last_index() == joint.index {
            assert!(group.exchange() > 0);
        }
        assert_eq!((group.leader(), group.at(1).lease_until(now)), (Some(1), 0), "{algorithm}");
    }
}

#[test]
fn a_replica_that_has_accepted_a_recovery_is_no_part_of_the_earlier_quorum() {
    for algorithm in Algorithm::ALL {
        for (up, accepted, has_leader) in
            [(&[1, 2, 3][..], &[1, 2, 3][..], false), (&[1, 2], &[1], false), (&[1, 2, 3], &[1], true)]
        {
            let mut group = Group::new(up, |id| {
                let term = Term(if accepted.contains(&id) { TERM_GAP + 1 } else { 0 });
                InitialState { hard_state: HardState { term, vote: None }, ..initial(algorithm, id) }
            });
            group.run_for(5_000 * MS);
            assert_eq!(group.leader().is_some(), has_leader, "{algorithm}, {up:?}, {accepted:?}");
            for id in up {
                assert_eq!(group.at(*id).term().0 >= TERM_GAP, accepted.contains(id), "{algorithm}, {id}");
            }
        }
    }
}

#[test]
fn a_replica_asks_for_the_snapshot_of_a_recovery_only_once_its_term_is_durable() {
    for algorithm in Algorithm::ALL {
        let (mut replica, term) = (Consensus::new(initial(algorithm, 2), 0).unwrap(), Term(TERM_GAP + 1));
        replica.step(0, ReplicaId(1), Message::LogCompacted { term, compacted: LogId { term, index: LogIndex(9) } });
        assert!(replica.take_write().is_some());
        assert_eq!((replica.is_storing_acceptance(), replica.needs_snapshot()), (true, false), "{algorithm}");
        replica.on_write_durable(0);
        assert_eq!((replica.is_storing_acceptance(), replica.needs_snapshot()), (false, true), "{algorithm}");
    }
}
