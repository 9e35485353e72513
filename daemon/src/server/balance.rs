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
pub struct Load {
    /// The fraction of time that the thread was busy.
    pub busy: f64,
    /// How often per second it went to sleep for lack of work.
    pub sleeps_per_s: f64,
    /// The number of connections that sent a request.
    pub active: usize,
}

impl Load {
    /// The busy fraction without the cost of sleeping.
    fn work(&self) -> f64 {
        (self.busy - self.sleeps_per_s * SLEEP_S).max(0.0)
    }
}

/// What a thread must do with its connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    Keep,
    /// Move `count` active connections to another thread.
    Give {
        to: usize,
        count: usize,
    },
    /// Move all connections to another thread, including future ones.
    GiveAll {
        to: usize,
    },
}

/// Above this busy fraction a thread counts as saturated. It spends the rest waiting for a disk or
/// preempted by the host.
const FULL: f64 = 0.8;
/// Two threads are consolidated if their combined work is below this.
const ONE: f64 = 0.95;
/// The cost of one sleep, including cold caches afterwards. With 4 connections a request took 16 us
/// on two threads that slept 25,000 times a second, and 10 us on one that never slept.
const SLEEP_S: f64 = 10e-6;
/// The idle processor capacity that is needed to spread connections.
const SPARE: f64 = 0.25;
/// Two threads whose busy fractions differ by less are left alone.
const UNEVEN: f64 = 0.25;
/// Rounds to skip after each change, because its effect shows only then.
const REST: u32 = 1;
/// The maximum number of rounds before spreading is retried after it did not help.
const PATIENCE_MAX: u32 = 512;

pub struct Balance {
    /// Threads that move all their connections away.
    retired: Vec<bool>,
    rest: u32,
    /// Consecutive rounds in which a thread was saturated and another could have helped.
    overfull: u32,
    /// Connections are spread after this many such rounds.
    patience: u32,
    /// Rounds since connections were last spread.
    since_spread: u32,
}

impl Balance {
    pub fn new(threads: usize) -> Balance {
        Balance { retired: vec![false; threads], rest: 0, overfull: 0, patience: 2, since_spread: u32::MAX }
    }

    /// Runs one round and returns new directives for some threads. `idle_cpus` is the number of
    /// processors that were idle.
    pub fn look(&mut self, loads: &[Load], spare: f64) -> Vec<(usize, Order)> {
        self.since_spread = self.since_spread.saturating_add(1);
        if self.rest > 0 {
            self.rest -= 1;
            return Vec::new();
        }
        let mut loads = loads.to_vec();
        let mut orders = self.spread(&mut loads, spare);
        if orders.is_empty() {
            orders = self.gather(&mut loads);
        }
        if !orders.is_empty() {
            self.rest = REST;
        }
        orders
    }

    /// Moves connections from saturated threads to less busy ones.
    fn spread(&mut self, loads: &mut [Load], mut spare: f64) -> Vec<(usize, Order)> {
        let mut orders = Vec::new();
        let full: Vec<usize> = (0..loads.len())
            .filter(|&at| !self.retired[at] && loads[at].busy >= FULL && loads[at].active > 1)
            .collect();
        if full.is_empty() || spare < SPARE {
            self.overfull = 0;
            return orders;
        }
        self.overfull += 1;
        if self.overfull < self.patience {
            return orders;
        }
        for from in full {
            let Some(to) = least_busy(loads, |at| at != from) else { break };
            let more = loads[from].busy - loads[to].busy;
            if spare < SPARE || more < UNEVEN {
                break;
            }
            let moved = more / 2.0;
            let count = (loads[from].active as f64 * moved / loads[from].busy).round() as usize;
            orders.push((to, Order::Keep));
            orders.push((from, Order::Give { to, count: count.max(1) }));
            self.retired[to] = false;
            loads[from].busy -= moved;
            loads[to].busy += moved;
            spare -= moved;
        }
        if !orders.is_empty() {
            (self.overfull, self.since_spread) = (0, 0);
        }
        orders
    }

    /// Moves connections onto fewer threads where one can do the work of two.
    fn gather(&mut self, loads: &mut [Load]) -> Vec<(usize, Order)> {
        let mut orders = Vec::new();
        while let Some(from) = least_busy(loads, |at| !self.retired[at]) {
            let Some(to) = least_busy(loads, |at| at != from && !self.retired[at]) else { break };
            let work = loads[from].work() + loads[to].work();
            if work >= ONE {
                break;
            }
            orders.push((from, Order::GiveAll { to }));
            self.retired[from] = true;
            loads[to] = Load { busy: work, sleeps_per_s: 0.0, ..loads[to] };
        }
        if !orders.is_empty() {
            let in_vain = self.since_spread < 5 * (REST + 1);
            self.patience = if in_vain { (self.patience * 2).min(PATIENCE_MAX) } else { 2 };
        }
        orders
    }
}

/// The first of the least busy candidate threads.
fn least_busy(loads: &[Load], those: impl Fn(usize) -> bool) -> Option<usize> {
    (0..loads.len()).filter(|&at| those(at)).min_by(|&a, &b| loads[a].busy.total_cmp(&loads[b].busy))
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Balance {
        fn serving(&self) -> usize {
            self.retired.iter().filter(|retired| !**retired).count()
        }
    }

    const IDLE: Load = Load { busy: 0.0, sleeps_per_s: 10.0, active: 0 };

    fn load(busy: f64, active: usize) -> Load {
        Load { busy, sleeps_per_s: 0.0, active }
    }

    /// The directives from `count` rounds with constant loads.
    fn looks(balance: &mut Balance, count: u32, loads: &[Load], spare: f64) -> Vec<(usize, Order)> {
        (0..count).flat_map(|_| balance.look(loads, spare)).collect()
    }

    #[test]
    fn idle_threads_leave_it_to_one_of_them() {
        let mut balance = Balance::new(4);
        let orders = balance.look(&[IDLE; 4], 4.0);
        assert_eq!((orders.len(), balance.serving()), (3, 1));
        // No thread moves connections to a retired thread.
        let mut retired: Vec<usize> = Vec::new();
        for (from, order) in orders {
            let Order::GiveAll { to } = order else { panic!("{order:?}") };
            assert!(!retired.contains(&to) && to != from);
            retired.push(from);
        }
        assert_eq!(looks(&mut balance, 20, &[IDLE; 4], 4.0), []);
    }

    #[test]
    fn one_that_is_always_busy_is_helped_where_a_processor_is_idle() {
        let mut balance = Balance::new(2);
        balance.look(&[IDLE; 2], 2.0);
        let loads = [IDLE, load(1.0, 50)];
        assert_eq!(looks(&mut balance, 20, &loads, 0.1), [], "no idle processor");
        let orders = looks(&mut balance, 2, &loads, 0.9);
        assert_eq!(orders, [(0, Order::Keep), (1, Order::Give { to: 0, count: 25 })]);
        assert_eq!(balance.serving(), 2);
        assert_eq!(looks(&mut balance, 20, &[load(0.7, 25), load(0.6, 25)], 0.5), [], "too much work for one thread");
    }

    #[test]
    fn one_connection_cannot_be_shared() {
        let mut balance = Balance::new(2);
        balance.look(&[IDLE; 2], 2.0);
        assert_eq!(looks(&mut balance, 20, &[IDLE, load(1.0, 1)], 1.0), []);
    }

    #[test]
    fn threads_that_mostly_wake_up_need_be_only_one() {
        let mut balance = Balance::new(2);
        let sleepy = Load { busy: 0.47, sleeps_per_s: 12_500.0, active: 2 };
        assert_eq!(balance.look(&[sleepy; 2], 0.1).len(), 1);
        let mut balance = Balance::new(2);
        assert_eq!(
            looks(&mut balance, 9, &[Load { sleeps_per_s: 700.0, ..sleepy }; 2], 0.1),
            [(0, Order::GiveAll { to: 1 })]
        );
        let mut balance = Balance::new(2);
        assert_eq!(looks(&mut balance, 9, &[Load { busy: 0.67, ..sleepy }; 2], 0.1), []);
    }

    #[test]
    fn what_does_not_help_is_tried_less_and_less() {
        let mut balance = Balance::new(2);
        let (mut at, mut spreads) = (0, Vec::new());
        for look in 0..5000 {
            // One thread alone is saturated, but two together have less than one thread's load.
            let alone = balance.serving() == 1;
            let loads = [0, 1].map(|at| match alone {
                true if balance.retired[at] => IDLE,
                true => load(1.0, 9),
                false => load(0.4, 5),
            });
            let orders = balance.look(&loads, 1.0);
            if orders.iter().any(|(_, order)| matches!(order, Order::Give { .. })) {
                spreads.push(look - at);
                at = look;
            }
        }
        assert!(spreads.len() < 20 && spreads.is_sorted() && spreads.last() > Some(&500), "{spreads:?}");
    }
}
