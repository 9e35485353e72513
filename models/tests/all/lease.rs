//! A stateright model of leader leases and read index (laws 7 and 8 of `docs/internals/copies.md`).
//! It explores every order of heartbeats, votes, leadership transfers and restarts of three
//! replicas. An admitted request must see every write that was acknowledged before it arrived.
//!
//! The log is omitted: a leader acknowledges a write as soon as a quorum knows no later term, which
//! is the worst case for the previous leader. Messages may be lost or delayed arbitrarily. Here a
//! lease lasts as long as a follower withholds its vote; in the real system the latter is longer,
//! to allow for clock drift.

use stateright::{Checker, Model, Property};

const COPIES: u8 = 3;
const SOUND: &str = "an admitted request sees every write that was acknowledged before it arrived";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mistake {
    None,
    VotesAtOnceAfterRestart,
    VotesWhileSilent,
    StandsWhileSilent,
    NewTermEndsSilence,
    LeaseFromAnswer,
    ClockStopsInSleep,
    LeaseWhileHandingOver,
    LetInBeforeItCame,
    EarlierQuestionCounts,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Role {
    #[default]
    Follower,
    Candidate {
        is_ordered: bool,
    },
    Leader(Lead),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Lead {
    /// Remaining ticks of the lease, and of the lease that the latest heartbeat would give.
    lease: u8,
    asked: u8,
    /// The replicas that have acknowledged that heartbeat, as a bit mask.
    followers: u8,
    has_handed: bool,
    /// Set only by [`Bug::AdmitBeforeArrival`].
    is_let_in: bool,
    request: Option<Request>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Request {
    /// A later leader had acknowledged a write when the request arrived.
    is_too_late: bool,
    /// The latest heartbeat was sent after the request arrived.
    is_asked_for: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Member {
    role: Role,
    term: u8,
    has_voted: bool,
    /// Ticks until the replica may vote.
    silent: u8,
    /// A leadership transfer to this replica is in flight, from the leader of this term.
    order: Option<u8>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    copies: [Member; COPIES as usize],
    /// The latest term in which a write was acknowledged.
    written: u8,
    is_wrong: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    Tick,
    /// A tick during which the replica's machine is suspended.
    Sleep,
    Restart,
    Stand,
    TakeOrder,
    Ask,
    Renew,
    Come,
    LetIn,
    Write,
    // These involve a second replica.
    Follow(u8),
    LearnTerm(u8),
    Elect(u8),
    HandOver(u8),
}

struct Leases {
    terms: u8,
    ticks: u8,
    mistake: Mistake,
}

impl Member {
    fn learn(&mut self, term: u8) {
        *self = Member { role: Role::Follower, term, has_voted: self.has_voted && term == self.term, ..*self };
    }

    fn lead(&mut self) -> Option<&mut Lead> {
        if let Role::Leader(lead) = &mut self.role { Some(lead) } else { None }
    }

    fn tick(&mut self) {
        self.silent = self.silent.saturating_sub(1);
        if let Some(lead) = self.lead() {
            (lead.lease, lead.asked) = (lead.lease.saturating_sub(1), lead.asked.saturating_sub(1));
        }
    }
}

impl Leases {
    fn makes(&self, mistake: Mistake) -> bool {
        self.mistake == mistake
    }

    fn stand(&self, copy: &mut Member, is_ordered: bool) -> Option<()> {
        (copy.term < self.terms && copy.lead().is_none()).then(|| {
            *copy = Member { role: Role::Candidate { is_ordered }, term: copy.term + 1, has_voted: true, ..*copy };
        })
    }

    /// Applies an action of a single replica. Returns `None` if it is not enabled.
    fn act(&self, state: &mut State, at: usize, action: Action) -> Option<()> {
        let has_majority = state.copies.iter().filter(|other| other.term <= state.copies[at].term).count() >= 2;
        let copy = &mut state.copies[at];
        let term = copy.term;
        match action {
            Action::Restart => {
                copy.learn(term);
                copy.silent = if self.makes(Mistake::VotesAtOnceAfterRestart) { 0 } else { self.ticks };
            }
            Action::Stand if copy.silent == 0 || self.makes(Mistake::StandsWhileSilent) => self.stand(copy, false)?,
            Action::TakeOrder if copy.order == Some(term) => self.stand(copy, true)?,
            Action::Ask => {
                let lead = copy.lead()?;
                (lead.asked, lead.followers) = (self.ticks, 0);
                lead.request.iter_mut().for_each(|request| request.is_asked_for = true);
            }
            Action::Renew => {
                let lead = copy.lead().filter(|lead| lead.followers != 0 && !lead.has_handed)?;
                lead.lease = if self.makes(Mistake::LeaseFromAnswer) { self.ticks } else { lead.asked };
            }
            Action::Come => {
                let lead = copy.lead().filter(|lead| lead.request.is_none())?;
                lead.request = Some(Request { is_too_late: state.written > term, is_asked_for: false });
            }
            Action::LetIn => {
                let lead = copy.lead()?;
                let Some(request) = lead.request.take() else {
                    return self.makes(Mistake::LetInBeforeItCame).then(|| lead.is_let_in = lead.lease > 0);
                };
                let is_asked_for = request.is_asked_for || self.makes(Mistake::EarlierQuestionCounts);
                let is_let_in = lead.lease > 0 || lead.is_let_in || (is_asked_for && lead.followers != 0);
                state.is_wrong = is_let_in.then_some(request.is_too_late)?;
            }
            Action::Write if has_majority && copy.lead().is_some() => state.written = state.written.max(term),
            _ => return None,
        }
        Some(())
    }

    /// Applies an action between two replicas.
    fn meet(&self, [copy, other]: [&mut Member; 2], at: usize, action: Action) -> Option<()> {
        match action {
            Action::Follow(_) if copy.term <= other.term => {
                other.lead()?.followers |= 1 << at;
                copy.learn(other.term);
                copy.silent = self.ticks;
            }
            Action::LearnTerm(_) if copy.term < other.term => {
                copy.learn(other.term);
                copy.silent *= u8::from(!self.makes(Mistake::NewTermEndsSilence));
            }
            // Together with the candidate's own vote, one vote is a quorum.
            Action::Elect(_) if copy.term < other.term || (copy.term == other.term && !copy.has_voted) => {
                let Role::Candidate { is_ordered } = other.role else { return None };
                let is_silent = (copy.silent > 0 || copy.lead().is_some()) && !self.makes(Mistake::VotesWhileSilent);
                (is_ordered || !is_silent).then(|| copy.learn(other.term))?;
                (copy.has_voted, other.role) = (true, Role::Leader(Lead::default()));
            }
            Action::HandOver(_) if copy.term < self.terms => {
                other.order = Some(copy.term);
                let lead = copy.lead()?;
                if !self.makes(Mistake::LeaseWhileHandingOver) {
                    (lead.has_handed, lead.lease) = (true, 0);
                }
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for Leases {
    type State = State;
    type Action = (u8, Action);

    fn init_states(&self) -> Vec<State> {
        let mut copies = [Member { has_voted: true, ..Member::default() }; COPIES as usize];
        copies[0].role = Role::Leader(Lead::default());
        vec![State { copies, written: 0, is_wrong: false }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<(u8, Action)>) {
        use Action::*;
        actions.push((0, Tick));
        for at in 0..COPIES {
            actions.extend([Sleep, Restart, Stand, TakeOrder, Ask, Renew, Come, LetIn, Write].map(|own| (at, own)));
            for other in (0..COPIES).filter(|other| *other != at) {
                actions.extend([Follow, LearnTerm, Elect, HandOver].map(|with| (at, with(other))));
            }
        }
    }

    fn next_state(&self, before: &State, (at, action): (u8, Action)) -> Option<State> {
        let (mut state, at) = (before.clone(), usize::from(at));
        match action {
            Action::Tick => state.copies.iter_mut().for_each(Member::tick),
            Action::Sleep if self.makes(Mistake::ClockStopsInSleep) => {
                state.copies.iter_mut().for_each(Member::tick);
                state.copies[at] = before.copies[at];
            }
            Action::Follow(other) | Action::LearnTerm(other) | Action::Elect(other) | Action::HandOver(other) => {
                self.meet(state.copies.get_disjoint_mut([at, other.into()]).ok()?, at, action)?;
            }
            _ => self.act(&mut state, at, action)?,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Leases>> {
        vec![Property::always(SOUND, |_, state: &State| !state.is_wrong)]
    }
}

/// Whether some order of steps violates the invariant.
fn goes_wrong(terms: u8, ticks: u8, mistake: Mistake) -> bool {
    let checker = Leases { terms, ticks, mistake }.checker().threads(2).spawn_bfs().join();
    println!("{terms} more terms, {ticks} ticks, {mistake:?}: {} states", checker.unique_state_count());
    checker.discovery(SOUND).is_some()
}

#[test]
fn no_order_of_steps_lets_a_request_in_at_a_leader_that_was_replaced() {
    let all = std::env::var_os("CORERING_TEST_MODELS").is_some_and(|size| size == "full");
    assert!(!goes_wrong(1, 2, Mistake::None));
    assert!(!(all && goes_wrong(2, 2, Mistake::None)));
}

#[test]
fn each_broken_rule_of_leases_is_found() {
    use Mistake::*;
    let of_votes = [VotesAtOnceAfterRestart, VotesWhileSilent, StandsWhileSilent, NewTermEndsSilence];
    let of_leases =
        [LeaseFromAnswer, ClockStopsInSleep, LeaseWhileHandingOver, LetInBeforeItCame, EarlierQuestionCounts];
    for mistake in of_votes.into_iter().chain(of_leases) {
        assert!(goes_wrong(1, 1, mistake), "{mistake:?}");
    }
}
