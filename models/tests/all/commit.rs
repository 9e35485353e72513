//! A stateright model of the cross-shard commit protocol. It explores every order of steps and
//! crashes for small instances, with the engine's own recovery decision (`corering_txn`), and
//! checks that each planted bug is found.
//!
//! A shard is a log, of which a crash keeps the durable part and any prefix of the rest. Flushes,
//! trims, crashes and recovery steps can happen at any time. A commit that was once visible must
//! survive, and each commit must be on all of its shards or on none.

use std::collections::BTreeSet;

use corering_base::ids::{CommitTs, ShardId};
use corering_txn::outcome::{CommitPart, UnsettledShard, resolve};
use stateright::{Checker, Model, Property};

const INVARIANT: &str = "commits are atomic, each shard keeps a prefix, and visible commits survive";

/// A bug planted in the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    None,
    /// A batch marks a commit as settled once it is durable on its own shard only.
    SettledIsDurable,
    /// A shard makes a commit visible as soon as its own part is durable.
    NoGate,
    /// The abort record is not written.
    NoAbortRecord,
    /// A shard serves as soon as its own abort record is durable.
    ServeEarly,
    /// Records after an aborted part are kept.
    NoCascade,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Record {
    /// A commit, with a bit mask of the shards that have a part of it.
    Commit {
        number: u8,
        shards: u8,
    },
    Abort {
        from: u8,
    },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Shard {
    /// The records that have not been trimmed.
    log: Vec<Record>,
    durable: usize,
    /// The number of records of `log` that readers see.
    visible: usize,
    /// The highest commit number that a durable batch or the manifest marks as settled.
    settled: u8,
    /// The abort record that must be written before serving starts.
    pending_abort: Option<u8>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct CommitState {
    shards: Vec<Shard>,
    next: u8,
    commits: u8,
    crashes: u8,
    recovering: bool,
    /// The commits in each log before the crash.
    before_crash: Option<Vec<Vec<u8>>>,
    /// Commits that have been visible, with their shards.
    seen: BTreeSet<(u8, u8)>,
    /// The invariant is violated: a commit is on only some of its shards, was lost after being
    /// visible, or survived without its predecessors.
    violated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Commit(u8),
    Flush(usize),
    Trim(usize),
    Crash(Vec<usize>),
    WriteAbort(usize),
    Serve,
}

struct Protocol {
    shards: usize,
    commits: u8,
    crashes: u8,
    bug: Bug,
}

fn has(bits: u8, shard: usize) -> bool {
    bits >> shard & 1 == 1
}

/// The commits of a log, without the aborted ones.
fn surviving_commits(log: &[Record]) -> Vec<(u8, u8)> {
    let mut commits: Vec<(u8, u8)> = Vec::new();
    for record in log {
        match record {
            Record::Commit { number, shards } => commits.push((*number, *shards)),
            Record::Abort { from } => commits.retain(|(number, _)| number < from),
        }
    }
    commits
}

fn numbers(log: &[Record]) -> Vec<u8> {
    surviving_commits(log).into_iter().map(|(number, _)| number).collect()
}

impl Protocol {
    /// Advances each shard's visible watermark as far as possible.
    fn advance(&self, state: &mut CommitState) {
        loop {
            let mut moved = false;
            for at in 0..self.shards {
                let shard = &state.shards[at];
                let Some(record) = shard.log.get(shard.visible) else { continue };
                if shard.visible >= shard.durable {
                    continue;
                }
                let Record::Commit { number, shards } = record.clone() else {
                    state.shards[at].visible += 1;
                    moved = true;
                    continue;
                };
                let has_arrived = |other: usize| {
                    let shard = &state.shards[other];
                    !has(shards, other)
                        || (shard.visible < shard.durable
                            && shard.log[shard.visible] == (Record::Commit { number, shards }))
                };
                let open = self.bug == Bug::NoGate || (0..self.shards).all(has_arrived);
                if open {
                    for (other, shard) in state.shards.iter_mut().enumerate().take(self.shards) {
                        let opens = has(shards, other) && (self.bug != Bug::NoGate || other == at);
                        if opens {
                            shard.visible += 1;
                        }
                    }
                    state.seen.insert((number, shards));
                    moved = true;
                }
            }
            if !moved {
                return;
            }
        }
    }

    fn settled_of(&self, shard: &Shard) -> u8 {
        let upto = if self.bug == Bug::SettledIsDurable { shard.durable } else { shard.visible };
        let known = shard.log[..upto].iter().map(|record| match record {
            Record::Commit { number, .. } => *number,
            Record::Abort { .. } => 0,
        });
        known.max().unwrap_or(0).max(shard.settled)
    }

    /// Runs the recovery decision on the logs that the crash left.
    fn recover(&self, state: &mut CommitState) {
        let unsettled: Vec<UnsettledShard> = state
            .shards
            .iter()
            .enumerate()
            .map(|(at, shard)| {
                let waiting = surviving_commits(&shard.log).into_iter().filter(|(number, _)| *number > shard.settled);
                let parts = waiting.filter(|(_, shards)| shards.count_ones() > 1).map(|(number, shards)| CommitPart {
                    commit: CommitTs(number.into()),
                    shards: (0..self.shards).filter(|i| has(shards, *i)).map(|i| ShardId(i as u16)).collect(),
                });
                let last = surviving_commits(&shard.log).last().map_or(0, |(number, _)| *number).max(shard.settled);
                UnsettledShard {
                    shard: ShardId(at as u16),
                    settled: CommitTs(shard.settled.into()),
                    last: CommitTs(last.into()),
                    parts: parts.collect(),
                }
            })
            .collect();
        let aborts = resolve(&unsettled).expect("the logs are consistent");
        for (shard, from) in state.shards.iter_mut().zip(aborts) {
            shard.pending_abort = from.map(|commit| commit.0 as u8);
        }
        state.recovering = true;
        for shard in &mut state.shards {
            match self.bug {
                // Only in memory: the log keeps the commit.
                Bug::NoAbortRecord => shard.pending_abort = None,
                Bug::NoCascade => {
                    let Some(from) = shard.pending_abort.take() else { continue };
                    shard.log.retain(|record| !matches!(record, Record::Commit { number, .. } if *number == from));
                    shard.durable = shard.log.len();
                }
                _ => {}
            }
        }
    }

    /// Finishes recovery: every surviving commit becomes visible.
    fn serve(&self, state: &mut CommitState) {
        state.recovering = false;
        for shard in &mut state.shards {
            shard.durable = shard.log.len();
            shard.visible = shard.log.len();
            shard.pending_abort = None;
        }
        let on: Vec<Vec<u8>> = state.shards.iter().map(|shard| numbers(&shard.log)).collect();
        let is_on = |number: u8, at: usize| on[at].contains(&number) || number <= state.shards[at].settled;
        let before_crash = state.before_crash.take().unwrap_or_default();
        state.violated |= before_crash.iter().zip(&on).any(|(before_crash, kept)| !before_crash.starts_with(kept));
        let all: BTreeSet<(u8, u8)> = state.shards.iter().flat_map(|shard| surviving_commits(&shard.log)).collect();
        let is_atomic = |(number, shards): (u8, u8)| (0..self.shards).all(|at| !has(shards, at) || is_on(number, at));
        state.violated |= !all.iter().chain(&state.seen).all(|commit| is_atomic(*commit));
        state.seen.extend(all);
        // New commits get higher numbers than any recovered one.
        state.next += 1;
    }
}

impl Model for Protocol {
    type State = CommitState;
    type Action = Action;

    fn init_states(&self) -> Vec<CommitState> {
        vec![CommitState {
            shards: vec![Shard::default(); self.shards],
            next: 1,
            commits: 0,
            crashes: 0,
            recovering: false,
            before_crash: None,
            seen: BTreeSet::new(),
            violated: false,
        }]
    }

    fn actions(&self, state: &CommitState, actions: &mut Vec<Action>) {
        if state.violated {
            return;
        }
        if state.recovering {
            let left: Vec<usize> = (0..self.shards).filter(|at| state.shards[*at].pending_abort.is_some()).collect();
            actions.extend(left.iter().map(|at| Action::WriteAbort(*at)));
            if left.is_empty() || self.bug == Bug::ServeEarly {
                actions.push(Action::Serve);
            }
            if state.crashes < self.crashes {
                actions.push(Action::Crash(state.shards.iter().map(|shard| shard.durable).collect()));
            }
            return;
        }
        if state.commits < self.commits {
            actions.extend((1..1u8 << self.shards).map(Action::Commit));
        }
        for (at, shard) in state.shards.iter().enumerate() {
            if shard.durable < shard.log.len() {
                actions.push(Action::Flush(at));
            }
            if shard.visible > 0 {
                actions.push(Action::Trim(at));
            }
        }
        if state.crashes < self.crashes {
            let mut kept: Vec<Vec<usize>> = vec![Vec::new()];
            for shard in &state.shards {
                kept = kept
                    .into_iter()
                    .flat_map(|so_far| {
                        (shard.durable..=shard.log.len()).map(move |n| {
                            let mut more = so_far.clone();
                            more.push(n);
                            more
                        })
                    })
                    .collect();
            }
            actions.extend(kept.into_iter().map(Action::Crash));
        }
    }

    fn next_state(&self, last: &CommitState, action: Action) -> Option<CommitState> {
        let mut state = last.clone();
        match action {
            Action::Commit(shards) => {
                for at in (0..self.shards).filter(|at| has(shards, *at)) {
                    state.shards[at].log.push(Record::Commit { number: state.next, shards });
                }
                state.next += 1;
                state.commits += 1;
            }
            Action::Flush(at) => {
                let mut flushed = state.shards[at].clone();
                flushed.settled = self.settled_of(&flushed);
                flushed.durable = flushed.log.len();
                if self.bug == Bug::SettledIsDurable {
                    flushed.settled = self.settled_of(&flushed);
                }
                state.shards[at] = flushed;
            }
            Action::Trim(at) => {
                let settled = self.settled_of(&state.shards[at]);
                let shard = &mut state.shards[at];
                shard.log.drain(..shard.visible);
                (shard.durable, shard.visible, shard.settled) = (shard.durable - shard.visible, 0, settled);
            }
            Action::Crash(kept) => {
                state.crashes += 1;
                let before_crash = || state.shards.iter().map(|shard| numbers(&shard.log)).collect();
                state.before_crash = Some(state.before_crash.clone().unwrap_or_else(before_crash));
                for (shard, kept) in state.shards.iter_mut().zip(kept) {
                    shard.log.truncate(kept);
                    (shard.durable, shard.visible, shard.pending_abort) = (kept, 0, None);
                }
                self.recover(&mut state);
                return Some(state);
            }
            Action::WriteAbort(at) => {
                let shard = &mut state.shards[at];
                let from = shard.pending_abort.take()?;
                shard.log.push(Record::Abort { from });
                shard.durable = shard.log.len();
                return Some(state);
            }
            Action::Serve => {
                if self.bug == Bug::ServeEarly {
                    // Shards that have not written their abort record drop it in memory.
                    for shard in &mut state.shards {
                        shard.pending_abort = None;
                    }
                }
                self.serve(&mut state);
                return Some(state);
            }
        }
        self.advance(&mut state);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(INVARIANT, |_, state: &CommitState| !state.violated),
            Property::sometimes("a commit is aborted", |_, state: &CommitState| {
                state.shards.iter().any(|shard| shard.log.iter().any(|record| matches!(record, Record::Abort { .. })))
            }),
            Property::sometimes(
                "a commit over all shards is seen after a crash",
                |protocol: &Protocol, state: &CommitState| {
                    let all = (1u8 << protocol.shards) - 1;
                    state.crashes > 0 && !state.recovering && state.seen.iter().any(|(_, shards)| *shards == all)
                },
            ),
        ]
    }
}

fn explore(shards: usize, commits: u8, crashes: u8, bug: Bug) -> (usize, bool) {
    let checker = Protocol { shards, commits, crashes, bug }.checker().threads(2).spawn_bfs().join();
    let found = checker.discovery(INVARIANT).is_some();
    if bug == Bug::None {
        checker.assert_properties();
    }
    (checker.unique_state_count(), found)
}

#[test]
fn commits_are_atomic_in_every_order_of_steps_and_crashes() {
    // The largest instances take minutes.
    let all = std::env::var_os("CORERING_TEST_MODELS").is_some_and(|size| size == "full");
    let large: &[_] = if all { &[(3, 4, 2)] } else { &[] };
    for (shards, commits, crashes) in [(2, 4, 2), (3, 3, 2)].iter().chain(large).copied() {
        let (states, found) = explore(shards, commits, crashes, Bug::None);
        println!("{shards} shards, {commits} commits, {crashes} crashes: {states} states");
        assert!(!found && states > 1_000, "{states}");
    }
}

#[test]
fn planted_bugs_are_found() {
    for bug in [Bug::SettledIsDurable, Bug::NoGate, Bug::NoAbortRecord, Bug::ServeEarly, Bug::NoCascade] {
        let (states, found) = explore(2, 4, 2, bug);
        assert!(found, "{bug:?} in {states} states");
    }
}
