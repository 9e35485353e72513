//! Load balancing of connections over threads: use the fewest threads that keep up.
//!
//! A thread that sleeps before each request spends 50% more time on it than one that finds the next
//! request waiting (benches/results/CHOICES.md). So threads whose combined load is below one
//! thread's capacity move their connections to one of them. A saturated thread moves some
//! connections to another, if the machine has an idle processor.
//!
//! Guards: at least one thread always serves. A move that did not help is retried with exponential
//! backoff.
//! Does not: move the connections (`threads.rs`).

/// A thread's load since the last balancing round.
#[derive(Clone, Copy, Debug)]
pub struct ThreadLoad {
    /// The fraction of time that the thread was busy.
    pub busy: f64,
    /// How often per second it went to sleep for lack of work.
    pub sleeps_per_s: f64,
    /// The number of connections that sent a request.
    pub active: usize,
}

impl ThreadLoad {
    /// The busy fraction without the cost of sleeping.
    fn work(&self) -> f64 {
        (self.busy - self.sleeps_per_s * SLEEP_COST_S).max(0.0)
    }
}

/// What a thread must do with its connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Directive {
    Keep,
    /// Move `count` active connections to another thread.
    Move {
        to: usize,
        count: usize,
    },
    /// Move all connections to another thread, including future ones.
    MoveAll {
        to: usize,
    },
}

/// Above this busy fraction a thread counts as saturated. It spends the rest waiting for a disk or
/// preempted by the host.
const SATURATED: f64 = 0.8;
/// Two threads are consolidated if their combined work is below this.
const CONSOLIDATE_BELOW: f64 = 0.95;
/// The cost of one sleep, including cold caches afterwards. With 4 connections a request took 16 us
/// on two threads that slept 25,000 times a second, and 10 us on one that never slept.
const SLEEP_COST_S: f64 = 10e-6;
/// The idle processor capacity that is needed to spread connections.
const IDLE_CPUS_MIN: f64 = 0.25;
/// Two threads whose busy fractions differ by less are left alone.
const IMBALANCE_MIN: f64 = 0.25;
/// Rounds to skip after each change, because its effect shows only then.
const COOLDOWN_ROUNDS: u32 = 1;
/// The maximum number of rounds before spreading is retried after it did not help.
const BACKOFF_ROUNDS_MAX: u32 = 512;

pub struct Balancer {
    /// Threads that move all their connections away.
    retired: Vec<bool>,
    cooldown: u32,
    /// Consecutive rounds in which a thread was saturated and another could have helped.
    saturated_rounds: u32,
    /// Connections are spread after this many such rounds.
    spread_after_rounds: u32,
    /// Rounds since connections were last spread.
    since_spread: u32,
}

impl Balancer {
    pub fn new(threads: usize) -> Balancer {
        Balancer {
            retired: vec![false; threads],
            cooldown: 0,
            saturated_rounds: 0,
            spread_after_rounds: 2,
            since_spread: u32::MAX,
        }
    }

    /// Runs one round and returns new directives for some threads. `idle_cpus` is the number of
    /// processors that were idle.
    pub fn rebalance(&mut self, loads: &[ThreadLoad], idle_cpus: f64) -> Vec<(usize, Directive)> {
        self.since_spread = self.since_spread.saturating_add(1);
        if self.cooldown > 0 {
            self.cooldown -= 1;
            return Vec::new();
        }
        let mut loads = loads.to_vec();
        let mut directives = self.spread(&mut loads, idle_cpus);
        if directives.is_empty() {
            directives = self.consolidate(&mut loads);
        }
        if !directives.is_empty() {
            self.cooldown = COOLDOWN_ROUNDS;
        }
        directives
    }

    /// Moves connections from saturated threads to less busy ones.
    fn spread(&mut self, loads: &mut [ThreadLoad], mut idle_cpus: f64) -> Vec<(usize, Directive)> {
        let mut directives = Vec::new();
        let saturated: Vec<usize> = (0..loads.len())
            .filter(|&at| !self.retired[at] && loads[at].busy >= SATURATED && loads[at].active > 1)
            .collect();
        if saturated.is_empty() || idle_cpus < IDLE_CPUS_MIN {
            self.saturated_rounds = 0;
            return directives;
        }
        self.saturated_rounds += 1;
        if self.saturated_rounds < self.spread_after_rounds {
            return directives;
        }
        for from in saturated {
            let Some(to) = least_busy(loads, |at| at != from) else { break };
            let imbalance = loads[from].busy - loads[to].busy;
            if idle_cpus < IDLE_CPUS_MIN || imbalance < IMBALANCE_MIN {
                break;
            }
            let moved = imbalance / 2.0;
            let count = (loads[from].active as f64 * moved / loads[from].busy).round() as usize;
            directives.push((to, Directive::Keep));
            directives.push((from, Directive::Move { to, count: count.max(1) }));
            self.retired[to] = false;
            loads[from].busy -= moved;
            loads[to].busy += moved;
            idle_cpus -= moved;
        }
        if !directives.is_empty() {
            (self.saturated_rounds, self.since_spread) = (0, 0);
        }
        directives
    }

    /// Moves connections onto fewer threads where one can do the work of two.
    fn consolidate(&mut self, loads: &mut [ThreadLoad]) -> Vec<(usize, Directive)> {
        let mut directives = Vec::new();
        while let Some(from) = least_busy(loads, |at| !self.retired[at]) {
            let Some(to) = least_busy(loads, |at| at != from && !self.retired[at]) else { break };
            let work = loads[from].work() + loads[to].work();
            if work >= CONSOLIDATE_BELOW {
                break;
            }
            directives.push((from, Directive::MoveAll { to }));
            self.retired[from] = true;
            loads[to] = ThreadLoad { busy: work, sleeps_per_s: 0.0, ..loads[to] };
        }
        if !directives.is_empty() {
            let was_futile = self.since_spread < 5 * (COOLDOWN_ROUNDS + 1);
            self.spread_after_rounds =
                if was_futile { (self.spread_after_rounds * 2).min(BACKOFF_ROUNDS_MAX) } else { 2 };
        }
        directives
    }
}

/// The first of the least busy candidate threads.
fn least_busy(loads: &[ThreadLoad], is_candidate: impl Fn(usize) -> bool) -> Option<usize> {
    (0..loads.len()).filter(|&at| is_candidate(at)).min_by(|&a, &b| loads[a].busy.total_cmp(&loads[b].busy))
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Balancer {
        fn serving(&self) -> usize {
            self.retired.iter().filter(|retired| !**retired).count()
        }
    }

    const IDLE: ThreadLoad = ThreadLoad { busy: 0.0, sleeps_per_s: 10.0, active: 0 };

    fn load(busy: f64, active: usize) -> ThreadLoad {
        ThreadLoad { busy, sleeps_per_s: 0.0, active }
    }

    /// The directives from `count` rounds with constant loads.
    fn run_rounds(
        balancer: &mut Balancer,
        count: u32,
        loads: &[ThreadLoad],
        idle_cpus: f64,
    ) -> Vec<(usize, Directive)> {
        (0..count).flat_map(|_| balancer.rebalance(loads, idle_cpus)).collect()
    }

    #[test]
    fn idle_threads_are_consolidated_into_one() {
        let mut balancer = Balancer::new(4);
        let directives = balancer.rebalance(&[IDLE; 4], 4.0);
        assert_eq!((directives.len(), balancer.serving()), (3, 1));
        // No thread moves connections to a retired thread.
        let mut retired: Vec<usize> = Vec::new();
        for (from, directive) in directives {
            let Directive::MoveAll { to } = directive else { panic!("{directive:?}") };
            assert!(!retired.contains(&to) && to != from);
            retired.push(from);
        }
        assert_eq!(run_rounds(&mut balancer, 20, &[IDLE; 4], 4.0), []);
    }

    #[test]
    fn a_saturated_thread_is_relieved_if_a_processor_is_idle() {
        let mut balancer = Balancer::new(2);
        balancer.rebalance(&[IDLE; 2], 2.0);
        let loads = [IDLE, load(1.0, 50)];
        assert_eq!(run_rounds(&mut balancer, 20, &loads, 0.1), [], "no idle processor");
        let directives = run_rounds(&mut balancer, 2, &loads, 0.9);
        assert_eq!(directives, [(0, Directive::Keep), (1, Directive::Move { to: 0, count: 25 })]);
        assert_eq!(balancer.serving(), 2);
        assert_eq!(
            run_rounds(&mut balancer, 20, &[load(0.7, 25), load(0.6, 25)], 0.5),
            [],
            "too much work for one thread"
        );
    }

    #[test]
    fn one_connection_cannot_be_shared() {
        let mut balancer = Balancer::new(2);
        balancer.rebalance(&[IDLE; 2], 2.0);
        assert_eq!(run_rounds(&mut balancer, 20, &[IDLE, load(1.0, 1)], 1.0), []);
    }

    #[test]
    fn threads_dominated_by_wakeup_cost_are_consolidated() {
        let mut balancer = Balancer::new(2);
        let sleepy = ThreadLoad { busy: 0.47, sleeps_per_s: 12_500.0, active: 2 };
        assert_eq!(balancer.rebalance(&[sleepy; 2], 0.1).len(), 1);
        let mut balancer = Balancer::new(2);
        assert_eq!(
            run_rounds(&mut balancer, 9, &[ThreadLoad { sleeps_per_s: 700.0, ..sleepy }; 2], 0.1),
            [(0, Directive::MoveAll { to: 1 })]
        );
        let mut balancer = Balancer::new(2);
        assert_eq!(run_rounds(&mut balancer, 9, &[ThreadLoad { busy: 0.67, ..sleepy }; 2], 0.1), []);
    }

    #[test]
    fn futile_spreading_backs_off() {
        let mut balancer = Balancer::new(2);
        let (mut at, mut spreads) = (0, Vec::new());
        for round in 0..5000 {
            // One thread alone is saturated, but two together have less than one thread's load.
            let alone = balancer.serving() == 1;
            let loads = [0, 1].map(|at| match alone {
                true if balancer.retired[at] => IDLE,
                true => load(1.0, 9),
                false => load(0.4, 5),
            });
            let directives = balancer.rebalance(&loads, 1.0);
            if directives.iter().any(|(_, directive)| matches!(directive, Directive::Move { .. })) {
                spreads.push(round - at);
                at = round;
            }
        }
        assert!(spreads.len() < 20 && spreads.is_sorted() && spreads.last() > Some(&500), "{spreads:?}");
    }
}
