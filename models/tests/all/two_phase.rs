//! A stateright model of one commit over a coordinating group and two participants (laws 18 and 23
//! to 25 of `docs/internals/groups.md`).
//!
//! A group is its committed state plus its leader's write in flight, which a failover keeps or
//! loses. Messages are never removed, so each may arrive late, twice or never. Any number of
//! failovers may happen. A deposed leader has some earlier state, and acts only through a bug.

use stateright::{Checker, Model, Property};

const ATOMIC: &str = "each participant applies its draft once, exactly if the decision is committed";
const ISOLATED: &str = "no reader sees a participant's old state after the decision";
const RECOVERS: &str = "without further failures, all records are removed";
const COMMITS: &str = "the transaction can commit";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    None,
    DecidesAfterOnePrepare,
    ReportsPrepareEarly,
    AbortsWhileRunning,
    AbortsWhileDeciding,
    DeposedCoordinatorAborts,
    ForgetsDecisionAfterOneResolve,
    ReportsResolveEarly,
    DeposedParticipantReportsResolve,
    DuplicatePreparesAgain,
    FailoverForgetsIntents,
    SplitsWhilePrepared,
    NeverAsks,
}

/// The messages between the coordinator and one participant, as bits. `Prepare` is always there.
const PREPARED: u8 = 1;
const ASK: u8 = 2;
const COMMIT: u8 = 4;
const ABORT: u8 = 8;
const RESOLVED: u8 = 16;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Write {
    Prepare,
    Apply,
    Discard,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Participant {
    has_draft: bool,
    in_flight: Option<Write>,
    has_record: bool,
    has_intents: bool,
    applied: u8,
    messages: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    is_running: bool,
    /// The coordinator is writing (true) or deleting (false) its decision.
    in_flight: Option<bool>,
    has_decision: bool,
    has_committed: bool,
    participants: [Participant; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Decide,
    End,
    Forget,
    CoordinatorWrites,
    CoordinatorFails,
    Deliver,
    Answer,
    Prepare,
    Report,
    Ask,
    Apply,
    Discard,
    ParticipantWrites,
    ParticipantFails,
    Split,
}

use Step::*;

const PROTOCOL: [Step; 12] =
    [Decide, End, Forget, CoordinatorWrites, Deliver, Answer, Prepare, Report, Ask, Apply, Discard, ParticipantWrites];
const FAULTS: [Step; 3] = [CoordinatorFails, ParticipantFails, Split];

struct TwoPhase(Bug);

impl TwoPhase {
    fn step(&self, mut state: State, step: Step, at: usize) -> Option<State> {
        let bug = |bug| self.0 == bug;
        let from_all = |message, or_one| {
            state.participants.iter().filter(|it| it.messages & message != 0).count() + usize::from(bug(or_one)) >= 2
        };
        let (may_decide, may_forget) =
            (from_all(PREPARED, Bug::DecidesAfterOnePrepare), from_all(RESOLVED, Bug::ForgetsDecisionAfterOneResolve));
        let may_still_commit = state.is_running && !bug(Bug::AbortsWhileRunning)
            || state.in_flight.is_some() && !bug(Bug::AbortsWhileDeciding);
        let it = &mut state.participants[at];
        let (messages, is_idle) = (it.messages, it.in_flight.is_none());
        let has = |message| messages & message != 0;
        match step {
            Decide if state.is_running && may_decide && !state.has_committed => state.in_flight = Some(true),
            End => state.is_running = false,
            Forget if state.has_decision && may_forget => state.in_flight = Some(false),
            CoordinatorWrites => {
                state.has_decision = state.in_flight.take()?;
                state.has_committed |= state.has_decision;
            }
            // A failover that keeps the write is that write, followed by this.
            CoordinatorFails => (state.is_running, state.in_flight) = (false, None),
            Deliver if state.has_decision => it.messages |= COMMIT,
            Answer if has(ASK) && (!state.has_decision && !may_still_commit || bug(Bug::DeposedCoordinatorAborts)) => {
                it.messages |= ABORT
            }
            Prepare if is_idle && !it.has_record && (it.has_draft || bug(Bug::DuplicatePreparesAgain)) => {
                (it.has_draft, it.has_intents, it.in_flight) = (false, true, Some(Write::Prepare));
            }
            Report => {
                let is_early = |write, early| it.in_flight == Some(write) && bug(early);
                let is_prepared = it.has_record || is_early(Write::Prepare, Bug::ReportsPrepareEarly);
                let is_resolved = !it.has_record
                    || is_early(Write::Apply, Bug::ReportsResolveEarly)
                    || bug(Bug::DeposedParticipantReportsResolve);
                it.messages |=
                    if is_prepared { PREPARED } else { 0 } | if is_resolved && has(COMMIT) { RESOLVED } else { 0 };
            }
            Ask if it.has_intents && !bug(Bug::NeverAsks) => it.messages |= ASK,
            Apply if is_idle && it.has_record && has(COMMIT) => it.in_flight = Some(Write::Apply),
            Discard if is_idle && it.has_record && has(ABORT) => it.in_flight = Some(Write::Discard),
            ParticipantWrites => {
                let write = it.in_flight.take()?;
                (it.has_record, it.has_intents) = (write == Write::Prepare, write == Write::Prepare);
                it.applied = (it.applied + u8::from(write == Write::Apply)).min(2);
            }
            ParticipantFails => {
                (it.has_draft, it.in_flight, it.has_intents) =
                    (false, None, it.has_record && !bug(Bug::FailoverForgetsIntents))
            }
            // The keys go to the child, which gets no messages for this transaction.
            Split if !it.has_intents || bug(Bug::SplitsWhilePrepared) => {
                *it = Participant { applied: it.applied, messages, ..Participant::default() }
            }
            _ => return None,
        }
        Some(state)
    }

    fn recovers(&self, mut state: State) -> bool {
        for _ in 0..8 {
            for (step, at) in PROTOCOL.into_iter().flat_map(|step| [(step, 0), (step, 1)]) {
                state = self.step(state, step, at).unwrap_or(state);
            }
        }
        !state.has_decision && state.participants.iter().all(|it| !it.has_record && !it.has_intents)
    }
}

impl Model for TwoPhase {
    type State = State;
    type Action = (Step, usize);

    fn init_states(&self) -> Vec<State> {
        vec![State {
            is_running: true,
            participants: [Participant { has_draft: true, ..Participant::default() }; 2],
            ..State::default()
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<(Step, usize)>) {
        actions.extend(PROTOCOL.into_iter().chain(FAULTS).flat_map(|step| [(step, 0), (step, 1)]));
    }

    fn next_state(&self, state: &State, (step, at): (Step, usize)) -> Option<State> {
        self.step(*state, step, at)
    }

    fn properties(&self) -> Vec<Property<TwoPhase>> {
        vec![
            Property::always(ATOMIC, |_, state: &State| {
                state.participants.iter().all(|it| {
                    if state.has_committed {
                        it.applied == 1 || it.applied == 0 && it.has_record
                    } else {
                        it.applied == 0
                    }
                })
            }),
            Property::always(ISOLATED, |_, state: &State| {
                !state.has_committed || state.participants.iter().all(|it| it.applied > 0 || it.has_intents)
            }),
            Property::always(RECOVERS, |model: &TwoPhase, state: &State| model.recovers(*state)),
            Property::sometimes(COMMITS, |_, state: &State| state.participants.iter().all(|it| it.applied == 1)),
        ]
    }
}

#[test]
fn a_commit_over_groups_is_atomic_and_isolated_and_recovers() {
    let checker = TwoPhase(Bug::None).checker().spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn each_planted_bug_of_two_phase_commit_is_found() {
    use Bug::*;
    let deciding = [
        DecidesAfterOnePrepare,
        ReportsPrepareEarly,
        AbortsWhileRunning,
        AbortsWhileDeciding,
        DeposedCoordinatorAborts,
    ];
    let resolving = [
        ForgetsDecisionAfterOneResolve,
        ReportsResolveEarly,
        DeposedParticipantReportsResolve,
        DuplicatePreparesAgain,
        SplitsWhilePrepared,
    ];
    let tearing = deciding.into_iter().chain(resolving).map(|bug| (bug, ATOMIC));
    for (bug, property) in tearing.chain([(FailoverForgetsIntents, ISOLATED), (NeverAsks, RECOVERS)]) {
        assert!(TwoPhase(bug).checker().spawn_bfs().join().discovery(property).is_some(), "{bug:?}");
    }
}
