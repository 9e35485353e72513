//! The linearizability checker: is there an order of a key's calls, each between its invocation and
//! its completion, that explains all results?
//!
//! Uses the search of Wing and Gong ("Testing and verifying concurrent objects", 1993) with the
//! memoization of Lowe ("Testing for linearizability", 2017): depth first over the sets of
//! linearized calls, visiting each pair of set and state once. Keys are independent, so each is
//! checked alone (Herlihy and Wing's locality; P-compositionality of Horn and Kroening, 2015).
//!
//! An indeterminate call may be linearized anywhere after its invocation, or omitted. Calls are
//! tried in order of completion, indeterminate ones last, so a valid history needs little
//! backtracking.

use std::collections::{BTreeMap, HashSet};
use std::fmt;

use crate::history::{Call, Completion, History};
use crate::register::{Op, RegisterState, Ret};

type RegisterCall = Call<Op, Ret>;

/// The search of one key gives up after visiting this many sets of calls. A valid history needs
/// about one per call.
const SETS_MAX: usize = 4_000_000;

/// Why a history was not accepted.
#[derive(Debug)]
pub struct Violation {
    pub key: u64,
    /// The search gave up without a verdict.
    pub undecided: bool,
    /// The number of the key's calls, and the most that could be linearized.
    pub calls: usize,
    pub linearized: usize,
    /// The key's value after those calls. None of the calls in `stuck` can come next.
    pub state: RegisterState,
    pub stuck: Vec<RegisterCall>,
    /// The last calls that were linearized.
    pub before: Vec<RegisterCall>,
}

/// Statistics of an accepted history.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Accepted {
    pub keys: usize,
    pub calls: usize,
    pub indeterminate: usize,
    /// The number of sets of calls that the searches visited.
    pub sets: usize,
}

/// Checks every key of a history that starts with no keys present.
pub fn check(history: History<Op, Ret>) -> Result<Accepted, Box<Violation>> {
    check_within(history, SETS_MAX)
}

/// Like [`check`], but gives up after `sets_max` sets for one key.
pub fn check_within(history: History<Op, Ret>, sets_max: usize) -> Result<Accepted, Box<Violation>> {
    let mut by_key: BTreeMap<u64, Vec<RegisterCall>> = BTreeMap::new();
    for call in history {
        by_key.entry(call.key).or_default().push(call);
    }
    let mut accepted = Accepted { keys: by_key.len(), ..Accepted::default() };
    for (key, calls) in by_key {
        accepted.calls += calls.len();
        accepted.indeterminate += calls.iter().filter(|call| call.completion == Completion::Unknown).count();
        accepted.sets += Search::new(calls, sets_max).run(key)?;
    }
    Ok(accepted)
}

/// The set of linearized calls: all completed calls before `first`, plus `others`.
#[derive(Clone, PartialEq, Eq, Hash)]
struct LinearizedSet {
    first: u32,
    /// In ascending order: completed calls after `first`, then indeterminate ones, which are
    /// numbered last.
    others: Vec<u32>,
}

/// One level of the search: a state and the calls that may come next.
struct Level {
    chosen: LinearizedSet,
    state: RegisterState,
    /// Tried from last to first.
    candidates: Vec<u32>,
    /// The call that led here.
    by: Option<u32>,
}

struct Search {
    /// Completed calls in order of invocation, then indeterminate ones.
    calls: Vec<RegisterCall>,
    completed: u32,
    sets_max: usize,
}

impl Search {
    fn new(mut calls: Vec<RegisterCall>, sets_max: usize) -> Search {
        // A read without a result adds no constraint.
        calls.retain(|call| call.completion != Completion::Unknown || !call.op.is_read_only());
        calls.sort_by_key(|call| (call.completion == Completion::Unknown, call.invoked));
        let completed = calls.iter().take_while(|call| call.completion != Completion::Unknown).count() as u32;
        Search { calls, completed, sets_max }
    }

    /// Returns the number of sets visited.
    fn run(&self, key: u64) -> Result<usize, Box<Violation>> {
        let mut seen: HashSet<(LinearizedSet, RegisterState)> = HashSet::new();
        let begin = LinearizedSet { first: 0, others: Vec::new() };
        let mut levels = vec![self.level(begin, None, None)];
        let mut best: Option<Violation> = None;
        while let Some(level) = levels.last_mut() {
            if level.chosen.first == self.completed {
                return Ok(seen.len());
            }
            let Some(next) = level.candidates.pop() else {
                let depth = levels.len() - 1;
                if best.as_ref().is_none_or(|best| best.linearized < depth) {
                    best = Some(self.violation(key, &levels));
                }
                levels.pop();
                continue;
            };
            let call = &self.calls[next as usize];
            let (state, ret) = call.op.apply(level.state);
            if matches!(&call.completion, Completion::Returned { ret: returned, .. } if *returned != ret) {
                continue;
            }
            // An indeterminate call that changes nothing here can be omitted instead.
            if call.completion == Completion::Unknown && state == level.state {
                continue;
            }
            let chosen = self.with(&level.chosen, next);
            if !seen.insert((chosen.clone(), state)) {
                continue;
            }
            if seen.len() > self.sets_max {
                let violation = best.unwrap_or_else(|| self.violation(key, &levels));
                return Err(Box::new(Violation { undecided: true, ..violation }));
            }
            let level = self.level(chosen, state, Some(next));
            levels.push(level);
        }
        Err(Box::new(best.expect("the first level ran out of candidates")))
    }

    fn with(&self, chosen: &LinearizedSet, next: u32) -> LinearizedSet {
        let mut chosen = chosen.clone();
        let at = chosen.others.partition_point(|other| *other < next);
        chosen.others.insert(at, next);
        let contiguous =
            chosen.others.iter().zip(chosen.first..self.completed).take_while(|(other, at)| *other == at).count();
        chosen.others.drain(..contiguous);
        chosen.first += contiguous as u32;
        chosen
    }

    /// Finds the candidates: the calls invoked no later than the earliest completion among the
    /// remaining calls.
    fn level(&self, chosen: LinearizedSet, state: RegisterState, by: Option<u32>) -> Level {
        let left = |n: &u32| chosen.others.binary_search(n).is_err();
        let mut first_completion = u64::MAX;
        let mut candidates = Vec::new();
        for n in (chosen.first..self.completed).filter(left) {
            let call = &self.calls[n as usize];
            if call.invoked > first_completion {
                break;
            }
            let Completion::Returned { at, .. } = call.completion else { unreachable!("these calls have completed") };
            first_completion = first_completion.min(at);
            candidates.push((at, n));
        }
        // A call later in the list may have completed before an earlier one was invoked.
        candidates.retain(|(_, n)| self.calls[*n as usize].invoked <= first_completion);
        for n in (self.completed..self.calls.len() as u32).filter(left) {
            if self.calls[n as usize].invoked <= first_completion {
                candidates.push((u64::MAX, n));
            }
        }
        candidates.sort_unstable_by(|a, b| b.cmp(a));
        let mut candidates: Vec<u32> = candidates.into_iter().map(|(_, n)| n).collect();
        // Take a candidate whose result matches and shows that it changed nothing. Any valid order
        // stays valid with that call moved here, so no other candidate needs to be tried.
        if let Some(free) = candidates.iter().copied().find(|n| self.is_matching_read(*n, state)) {
            candidates = vec![free];
        }
        Level { candidates, chosen, state, by }
    }

    fn is_matching_read(&self, n: u32, state: RegisterState) -> bool {
        let call = &self.calls[n as usize];
        let (_, ret) = call.op.apply(state);
        matches!(ret, Ret::Value(_) | Ret::Existed(false) | Ret::Applied(false))
            && matches!(&call.completion, Completion::Returned { ret: returned, .. } if *returned == ret)
    }

    fn violation(&self, key: u64, levels: &[Level]) -> Violation {
        let last = levels.last().expect("the search starts with one level");
        let fresh = self.level(last.chosen.clone(), last.state, None);
        let shown = levels.len().saturating_sub(12);
        Violation {
            key,
            undecided: false,
            calls: self.calls.len(),
            linearized: levels.len() - 1,
            state: last.state,
            stuck: fresh.candidates.iter().rev().map(|n| self.calls[*n as usize].clone()).collect(),
            before: levels[shown..].iter().filter_map(|l| l.by).map(|n| self.calls[n as usize].clone()).collect(),
        }
    }
}

impl fmt::Display for Call<Op, Ret> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { client, key, op, invoked, completion } = self;
        write!(f, "client {client:>3}, key {key}: {op:<24} [{invoked}, ")?;
        match completion {
            Completion::Returned { at, ret } => write!(f, "{at}] {ret}"),
            Completion::Unknown => f.write_str("...) no reply"),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { key, undecided, calls, linearized, state, .. } = self;
        let verdict = if *undecided { "could not be decided" } else { "is not linearizable" };
        writeln!(f, "key {key} {verdict}: at most {linearized} of {calls} calls can be linearized; the last of them:")?;
        for call in &self.before {
            writeln!(f, "    {call}")?;
        }
        writeln!(f, "  then its value is {}, and none of these can be next:", Ret::Value(*state))?;
        for call in &self.stuck {
            writeln!(f, "    {call}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Violation {}
