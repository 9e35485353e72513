//! Deadlock detection on the waits-for graph of sessions.
//!
//! Guards: a victim is part of a cycle that existed at one instant, and that no session outside it
//! can break. The shards are sampled one after another, so only waits seen in two consecutive
//! rounds count: all of those existed between the two rounds.
//!
//! A session is stuck if one of its waits is. A wait is stuck if its blockers that are not stuck
//! cannot release enough for it. A semaphore's waiter is therefore not stuck while a holder of
//! enough permits is running.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use corering_base::ids::{SessionId, ShardId};

use super::names::LockId;
use super::wait_queue::Ticket;

/// Identifies a session's wait for a lock on some shard, by the ticket with which it started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WaitId {
    pub session: SessionId,
    pub lock: LockId,
    pub first_ticket: Ticket,
}

/// A wait, with the deadlock candidates that block it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BlockedWait {
    pub wait_id: WaitId,
    pub since_ms: u64,
    /// The total weight that the blockers must release.
    pub needs: u64,
    pub blockers: Vec<(SessionId, u64)>,
}

/// A wait together with its shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ShardWait {
    pub shard: ShardId,
    pub wait_id: WaitId,
}

/// A wait to abort, and the cycle that it is part of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Victim {
    pub wait: ShardWait,
    pub cycle: Vec<SessionId>,
}

/// The deadlock detector. It remembers the edges of the previous round.
#[derive(Default)]
pub struct DeadlockDetector {
    previous_edges: HashSet<(ShardWait, SessionId)>,
}

/// The waits-for graph of the stuck sessions.
type WaitsForGraph<'a> = BTreeMap<SessionId, BTreeMap<SessionId, &'a (ShardId, BlockedWait)>>;

impl DeadlockDetector {
    /// Records a round without deadlock candidates.
    pub fn reset(&mut self) {
        self.previous_edges.clear();
    }

    /// Whether the last round saw waits that may be part of a cycle.
    pub fn has_suspects(&self) -> bool {
        !self.previous_edges.is_empty()
    }

    /// Runs one round on the waits of all candidates. Returns one victim for each cycle: its
    /// youngest wait. Cycles that share a session are broken one at a time, in later rounds.
    pub fn detect(&mut self, blocked: &[(ShardId, BlockedWait)]) -> Vec<Victim> {
        let stuck = stuck(blocked);
        let locate = |shard: &ShardId, wait: &BlockedWait| ShardWait { shard: *shard, wait_id: wait.wait_id };
        let mut edges = WaitsForGraph::new();
        let mut now = HashSet::new();
        for each @ (shard, wait) in blocked.iter().filter(|(_, wait)| stuck.contains(&wait.wait_id.session)) {
            let from = edges.entry(wait.wait_id.session).or_default();
            for (blocker, _) in wait.blockers.iter().filter(|(blocker, _)| stuck.contains(blocker)) {
                let seen = (locate(shard, wait), *blocker);
                if self.previous_edges.contains(&seen) {
                    // If two waits are blocked by the same session, the older one counts.
                    let edge = from.entry(*blocker).or_insert(each);
                    if wait.since_ms < edge.1.since_ms {
                        *edge = each;
                    }
                }
                now.insert(seen);
            }
        }
        self.previous_edges = now;
        let victims = find_cycles(&edges).into_iter().filter_map(|cycle| {
            let waits = (0..cycle.len()).filter_map(|at| edges.get(&cycle[at])?.get(&cycle[(at + 1) % cycle.len()]));
            let (shard, last) = waits.max_by_key(|(shard, wait)| (wait.since_ms, locate(shard, wait)))?;
            Some(Victim { wait: locate(shard, last), cycle })
        });
        victims.collect()
    }
}

/// Returns the sessions with a wait that no session outside this set can end.
fn stuck(blocked: &[(ShardId, BlockedWait)]) -> BTreeSet<SessionId> {
    let mut waits: BTreeMap<SessionId, usize> = BTreeMap::new();
    let mut blocks: BTreeMap<SessionId, Vec<(usize, u64)>> = BTreeMap::new();
    for (at, (_, wait)) in blocked.iter().enumerate() {
        *waits.entry(wait.wait_id.session).or_default() += 1;
        wait.blockers.iter().for_each(|(blocker, weight)| blocks.entry(*blocker).or_default().push((at, *weight)));
    }
    let mut needs: Vec<u64> = blocked.iter().map(|(_, wait)| wait.needs).collect();
    let mut free: Vec<SessionId> = blocks.keys().filter(|session| !waits.contains_key(session)).copied().collect();
    while let Some(session) = free.pop() {
        for (at, weight) in blocks.get(&session).into_iter().flatten() {
            let was_stuck = needs[*at] > 0;
            needs[*at] = needs[*at].saturating_sub(*weight);
            if was_stuck && needs[*at] == 0 {
                let waiter = blocked[*at].1.wait_id.session;
                let left = waits.get_mut(&waiter).expect("counted above");
                *left -= 1;
                if *left == 0 {
                    waits.remove(&waiter);
                    free.push(waiter);
                }
            }
        }
    }
    waits.into_keys().collect()
}

/// Finds disjoint cycles. Each session waits for the next, and the last for the first.
fn find_cycles(edges: &WaitsForGraph<'_>) -> Vec<Vec<SessionId>> {
    let mut cycles = Vec::new();
    let mut done: HashSet<SessionId> = HashSet::new();
    let next_of = |session: &SessionId| edges.get(session).map(|next| next.keys().copied().collect::<Vec<_>>());
    for start in edges.keys() {
        if done.contains(start) {
            continue;
        }
        // Depth-first search: the path, each session's position in it, and the untried edges at
        // each depth.
        let (mut path, mut positions) = (vec![*start], BTreeMap::from([(*start, 0)]));
        let mut untried = vec![next_of(start).unwrap_or_default()];
        while let Some(next) = untried.last_mut() {
            let step = next.pop();
            match step {
                Some(session) if done.contains(&session) => {}
                Some(session) => match (positions.get(&session), next_of(&session)) {
                    (Some(at), _) => {
                        cycles.push(path[*at..].to_vec());
                        done.extend(path.drain(..));
                        break;
                    }
                    (None, Some(further)) => {
                        positions.insert(session, path.len());
                        path.push(session);
                        untried.push(further);
                    }
                    (None, None) => {}
                },
                None => {
                    untried.pop();
                    if let Some(session) = path.pop() {
                        positions.remove(&session);
                        done.insert(session);
                    }
                }
            }
        }
    }
    cycles
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(waiter: u64, blockers: &[u64], since_ms: u64) -> (ShardId, BlockedWait) {
        some_of(waiter, blockers, since_ms, blockers.len() as u64)
    }

    fn some_of(waiter: u64, blockers: &[u64], since_ms: u64, needs: u64) -> (ShardId, BlockedWait) {
        let lock = LockId((waiter * 100 + blockers[0]) as u32);
        let wait_id = WaitId { session: SessionId(waiter), lock, first_ticket: Ticket(waiter * 1000 + since_ms) };
        let blockers = blockers.iter().map(|blocker| (SessionId(*blocker), 1)).collect();
        (ShardId((waiter % 2) as u16), BlockedWait { wait_id, since_ms, needs, blockers })
    }

    fn sessions(victims: &[Victim]) -> Vec<u64> {
        victims.iter().map(|victim| victim.wait.wait_id.session.0).collect()
    }

    #[test]
    fn a_cycle_seen_twice_aborts_its_youngest_wait() {
        let waits = [wait(1, &[2], 10), wait(2, &[3], 30), wait(3, &[1], 20), wait(4, &[1], 50), wait(5, &[6], 60)];
        let mut detector = DeadlockDetector::default();
        assert_eq!(detector.detect(&waits), [], "seen once");
        let victims = detector.detect(&waits);
        assert_eq!(sessions(&victims), [2]);
        let mut cycle = victims[0].cycle.clone();
        cycle.sort_unstable();
        assert_eq!(cycle, [SessionId(1), SessionId(2), SessionId(3)]);
    }

    #[test]
    fn waits_that_did_not_coexist_are_no_cycle() {
        let mut detector = DeadlockDetector::default();
        detector.detect(&[wait(1, &[2], 10)]);
        assert_eq!(detector.detect(&[wait(2, &[1], 20)]), []);
        assert_eq!(detector.detect(&[wait(1, &[2], 30), wait(2, &[1], 20)]), [], "one of them is new");
        assert_eq!(detector.detect(&[wait(1, &[2], 30), wait(2, &[1], 20)]).len(), 1);
        detector.reset();
        assert_eq!(detector.detect(&[wait(1, &[2], 30), wait(2, &[1], 20)]), []);
    }

    #[test]
    fn each_of_two_cycles_has_one_victim() {
        let waits = [wait(1, &[2], 1), wait(2, &[1], 2), wait(3, &[4], 3), wait(4, &[3], 4), wait(1, &[3], 5)];
        let mut detector = DeadlockDetector::default();
        detector.detect(&waits);
        let mut ended = sessions(&detector.detect(&waits));
        // If the first cycle found shares a session with the other, the other is left to the next
        // round.
        let rest: Vec<_> = waits.iter().filter(|(_, w)| !ended.contains(&w.wait_id.session.0)).cloned().collect();
        ended.extend(sessions(&detector.detect(&rest)));
        ended.sort_unstable();
        assert_eq!(ended, [2, 4]);
    }

    #[test]
    fn a_semaphore_is_not_deadlocked_while_a_holder_of_enough_permits_runs() {
        // One of the two holders is enough, and the other is not waiting.
        let waits = [some_of(1, &[2, 3], 1, 1), wait(2, &[1], 2)];
        let mut detector = DeadlockDetector::default();
        detector.detect(&waits);
        assert_eq!(detector.detect(&waits), []);
        let all = [some_of(1, &[2, 3], 1, 1), wait(2, &[1], 2), wait(3, &[1], 3)];
        detector.detect(&all);
        assert_eq!(detector.detect(&all).len(), 1);
    }

    #[test]
    fn a_chain_or_cycle_of_a_hundred_thousand_is_checked_quickly() {
        let row: Vec<_> = (1..100_000).map(|n| wait(n, &[n + 1], n)).collect();
        let mut detector = DeadlockDetector::default();
        // In hundredths of a second. Wall time would depend on the machine's load.
        let user_time = || -> u64 {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            stat.rsplit_once(')').unwrap().1.split_whitespace().nth(11).unwrap().parse().unwrap()
        };
        let began = user_time();
        detector.detect(&row);
        assert_eq!(detector.detect(&row), []);
        let ring: Vec<_> = row.iter().cloned().chain([wait(100_000, &[1], 0)]).collect();
        detector.detect(&ring);
        let victims = detector.detect(&ring);
        assert_eq!((sessions(&victims), victims[0].cycle.len()), (vec![99_999], 100_000));
        assert!(user_time() - began < 2000, "{}", user_time() - began);
    }
}
