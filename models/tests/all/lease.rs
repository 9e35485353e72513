//! A stateright model of leader leases and read index (laws 7 and 8 of `docs/internals/replication.md`).
//! It explores every order of heartbeats, votes, leadership transfers and restarts of three
//! replicas. An admitted request must see every write that was acknowledged before it arrived.
//!
//! The log is omitted: a leader acknowledges a write as soon as a quorum knows no later term, which
//! is the worst case for the previous leader. Messages may be lost or delayed arbitrarily. Here a
//! lease lasts as long as a follower withholds its vote; in the real system the latter is longer,
//! to allow for clock drift.

use stateright::{Checker, Model, Property};

const REPLICAS: u8 = 3;
const INVARIANT: &str = "an admitted request sees every write that was acknowledged before it arrived";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    None,
    VotesAtOnceAfterRestart,
    VotesDuringLease,
    CampaignsDuringLease,
    NewTermEndsVoteDelay,
    LeaseFromAck,
    ClockStopsInSuspend,
    LeaseDuringTransfer,
    AdmitBeforeArrival,
    EarlierHeartbeatCounts,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Role {
    #[default]
    Follower,
    Candidate {
        is_transfer: bool,
    },
    Leader(LeaderState),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct LeaderState {
    /// Remaining ticks of the lease, and of the lease that the latest heartbeat would give.
    lease: u8,
    pending_lease: u8,
    /// The replicas that have acknowledged that heartbeat, as a bit mask.
    followers: u8,
    has_transferred: bool,
    /// Set only by [`Bug::AdmitBeforeArrival`].
    is_admitted: bool,
    request: Option<Request>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Request {
    /// A later leader had acknowledged a write when the request arrived.
    is_stale: bool,
    /// The latest heartbeat was sent after the request arrived.
    has_heartbeat: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Member {
    role: Role,
    term: u8,
    has_voted: bool,
    /// Ticks until the replica may vote.
    vote_delay: u8,
    /// A leadership transfer to this replica is in flight, from the leader of this term.
    transfer_term: Option<u8>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct ClusterState {
    replicas: [Member; REPLICAS as usize],
    /// The latest term in which a write was acknowledged.
    written: u8,
    violated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    Tick,
    /// A tick during which the replica's machine is suspended.
    Suspend,
    Restart,
    Campaign,
    AcceptTransfer,
    Heartbeat,
    Renew,
    RequestArrives,
    Admit,
    Write,
    // These involve a second replica.
    Follow(u8),
    LearnTerm(u8),
    Elect(u8),
    TransferLeadership(u8),
}

struct Leases {
    terms: u8,
    ticks: u8,
    bug: Bug,
}

impl Member {
    fn become_follower(&mut self, term: u8) {
        *self = Member { role: Role::Follower, term, has_voted: self.has_voted && term == self.term, ..*self };
    }

    fn leader(&mut self) -> Option<&mut LeaderState> {
        if let Role::Leader(leader) = &mut self.role { Some(leader) } else { None }
    }

    fn tick(&mut self) {
        self.vote_delay = self.vote_delay.saturating_sub(1);
        if let Some(leader) = self.leader() {
            (leader.lease, leader.pending_lease) =
                (leader.lease.saturating_sub(1), leader.pending_lease.saturating_sub(1));
        }
    }
}

impl Leases {
    fn has_bug(&self, bug: Bug) -> bool {
        self.bug == bug
    }

    fn campaign(&self, replica: &mut Member, is_transfer: bool) -> Option<()> {
        (replica.term < self.terms && replica.leader().is_none()).then(|| {
            *replica =
                Member { role: Role::Candidate { is_transfer }, term: replica.term + 1, has_voted: true, ..*replica };
        })
    }

    /// Applies an action of a single replica. Returns `None` if it is not enabled.
    fn apply_local(&self, state: &mut ClusterState, at: usize, action: Action) -> Option<()> {
        let has_quorum = state.replicas.iter().filter(|other| other.term <= state.replicas[at].term).count() >= 2;
        let replica = &mut state.replicas[at];
        let term = replica.term;
        match action {
            Action::Restart => {
                replica.become_follower(term);
                replica.vote_delay = if self.has_bug(Bug::VotesAtOnceAfterRestart) { 0 } else { self.ticks };
            }
            Action::Campaign if replica.vote_delay == 0 || self.has_bug(Bug::CampaignsDuringLease) => {
                self.campaign(replica, false)?
            }
            Action::AcceptTransfer if replica.transfer_term == Some(term) => self.campaign(replica, true)?,
            Action::Heartbeat => {
                let leader = replica.leader()?;
                (leader.pending_lease, leader.followers) = (self.ticks, 0);
                leader.request.iter_mut().for_each(|request| request.has_heartbeat = true);
            }
            Action::Renew => {
                let leader = replica.leader().filter(|leader| leader.followers != 0 && !leader.has_transferred)?;
                leader.lease = if self.has_bug(Bug::LeaseFromAck) { self.ticks } else { leader.pending_lease };
            }
            Action::RequestArrives => {
                let leader = replica.leader().filter(|leader| leader.request.is_none())?;
                leader.request = Some(Request { is_stale: state.written > term, has_heartbeat: false });
            }
            Action::Admit => {
                let leader = replica.leader()?;
                let Some(request) = leader.request.take() else {
                    return self.has_bug(Bug::AdmitBeforeArrival).then(|| leader.is_admitted = leader.lease > 0);
                };
                let has_heartbeat = request.has_heartbeat || self.has_bug(Bug::EarlierHeartbeatCounts);
                let is_admitted = leader.lease > 0 || leader.is_admitted || (has_heartbeat && leader.followers != 0);
                state.violated = is_admitted.then_some(request.is_stale)?;
            }
            Action::Write if has_quorum && replica.leader().is_some() => state.written = state.written.max(term),
            _ => return None,
        }
        Some(())
    }

    /// Applies an action between two replicas.
    fn apply_pair(&self, [replica, other]: [&mut Member; 2], at: usize, action: Action) -> Option<()> {
        match action {
            Action::Follow(_) if replica.term <= other.term => {
                other.leader()?.followers |= 1 << at;
                replica.become_follower(other.term);
                replica.vote_delay = self.ticks;
            }
            Action::LearnTerm(_) if replica.term < other.term => {
                replica.become_follower(other.term);
                replica.vote_delay *= u8::from(!self.has_bug(Bug::NewTermEndsVoteDelay));
            }
            // Together with the candidate's own vote, one vote is a quorum.
            Action::Elect(_) if replica.term < other.term || (replica.term == other.term && !replica.has_voted) => {
                let Role::Candidate { is_transfer } = other.role else { return None };
                let withholds_vote =
                    (replica.vote_delay > 0 || replica.leader().is_some()) && !self.has_bug(Bug::VotesDuringLease);
                (is_transfer || !withholds_vote).then(|| replica.become_follower(other.term))?;
                (replica.has_voted, other.role) = (true, Role::Leader(LeaderState::default()));
            }
            Action::TransferLeadership(_) if replica.term < self.terms => {
                other.transfer_term = Some(replica.term);
                let leader = replica.leader()?;
                if !self.has_bug(Bug::LeaseDuringTransfer) {
                    (leader.has_transferred, leader.lease) = (true, 0);
                }
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for Leases {
    type State = ClusterState;
    type Action = (u8, Action);

    fn init_states(&self) -> Vec<ClusterState> {
        let mut replicas = [Member { has_voted: true, ..Member::default() }; REPLICAS as usize];
        replicas[0].role = Role::Leader(LeaderState::default());
        vec![ClusterState { replicas, written: 0, violated: false }]
    }

    fn actions(&self, _: &ClusterState, actions: &mut Vec<(u8, Action)>) {
        use Action::*;
        actions.push((0, Tick));
        for at in 0..REPLICAS {
            actions.extend(
                [Suspend, Restart, Campaign, AcceptTransfer, Heartbeat, Renew, RequestArrives, Admit, Write]
                    .map(|own| (at, own)),
            );
            for other in (0..REPLICAS).filter(|other| *other != at) {
                actions.extend([Follow, LearnTerm, Elect, TransferLeadership].map(|with| (at, with(other))));
            }
        }
    }

    fn next_state(&self, before: &ClusterState, (at, action): (u8, Action)) -> Option<ClusterState> {
        let (mut state, at) = (before.clone(), usize::from(at));
        match action {
            Action::Tick => state.replicas.iter_mut().for_each(Member::tick),
            Action::Suspend if self.has_bug(Bug::ClockStopsInSuspend) => {
                state.replicas.iter_mut().for_each(Member::tick);
                state.replicas[at] = before.replicas[at];
            }
            Action::Follow(other)
            | Action::LearnTerm(other)
            | Action::Elect(other)
            | Action::TransferLeadership(other) => {
                self.apply_pair(state.replicas.get_disjoint_mut([at, other.into()]).ok()?, at, action)?;
            }
            _ => self.apply_local(&mut state, at, action)?,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Leases>> {
        vec![Property::always(INVARIANT, |_, state: &ClusterState| !state.violated)]
    }
}

/// Whether some order of steps violates the invariant.
fn finds_violation(terms: u8, ticks: u8, bug: Bug) -> bool {
    let checker = Leases { terms, ticks, bug }.checker().threads(2).spawn_bfs().join();
    println!("{terms} more terms, {ticks} ticks, {bug:?}: {} states", checker.unique_state_count());
    checker.discovery(INVARIANT).is_some()
}

#[test]
fn a_deposed_leader_never_admits_a_request() {
    let all = std::env::var_os("CORERING_TEST_MODELS").is_some_and(|size| size == "full");
    assert!(!finds_violation(1, 2, Bug::None));
    assert!(!(all && finds_violation(2, 2, Bug::None)));
}

#[test]
fn each_planted_lease_bug_is_found() {
    use Bug::*;
    let vote_bugs = [VotesAtOnceAfterRestart, VotesDuringLease, CampaignsDuringLease, NewTermEndsVoteDelay];
    let lease_bugs =
        [LeaseFromAck, ClockStopsInSuspend, LeaseDuringTransfer, AdmitBeforeArrival, EarlierHeartbeatCounts];
    for bug in vote_bugs.into_iter().chain(lease_bugs) {
        assert!(finds_violation(1, 1, bug), "{bug:?}");
    }
}
