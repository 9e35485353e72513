//! Checks the history of one counter that clients increment, and read at several levels.
//!
//! The counter's values order all states, so each level comes down to a lower bound on what a read
//! may return, and no search is needed.

use std::collections::BTreeMap;

/// What a read must see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// Everything that was returned before, except by reads at `Since` and `Any`.
    Strong,
    /// What a strong read would have seen this much earlier.
    Stale(u64),
    /// The same as `Strong`, but only what was returned to this client.
    Own,
    /// This value of the counter.
    Since(u64),
    /// Any value that the counter has had.
    Any,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Adds one, and returns the new value.
    Increment,
    Read(Level),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CounterCall {
    pub client: u64,
    pub action: Action,
    pub invoked: u64,
    /// The time of the reply, and its value. `None`: the outcome is unknown.
    pub returned: Option<(u64, u64)>,
}

/// The highest value that was returned up to each time.
#[derive(Default)]
struct Observed(Vec<(u64, u64)>);

impl Observed {
    fn push(&mut self, time: u64, value: u64) {
        self.0.push((time, self.before(u64::MAX).max(value)));
    }

    fn before(&self, time: u64) -> u64 {
        self.0[..self.0.partition_point(|(at, _)| *at < time)].last().map_or(0, |(_, value)| *value)
    }
}

/// Returns the first violation. The counter starts at zero, and a client has one call at a time.
pub fn check_levels(history: &[CounterCall]) -> Result<(), String> {
    let increments = history.iter().filter(|call| call.action == Action::Increment);
    let mut attempts: Vec<u64> = increments.map(|call| call.invoked).collect();
    attempts.sort_unstable();
    let mut completed: Vec<_> = history.iter().filter_map(|call| Some((call.returned?, call))).collect();
    completed.sort_by_key(|((returned, _), call)| (*returned, call.invoked));
    let (mut binding, mut all) = (Observed::default(), Observed::default());
    let (mut own, mut written) = (BTreeMap::new(), BTreeMap::new());
    for ((returned, value), call) in completed {
        let own = own.entry(call.client).or_insert(0);
        let (least, what) = match call.action {
            // This also finds the read of a value that was never committed.
            Action::Increment => (all.before(call.invoked) + 1, "an increment repeats an earlier value"),
            Action::Read(Level::Strong) => (binding.before(call.invoked), "a strong read is stale"),
            Action::Read(Level::Stale(bound)) => {
                (binding.before(call.invoked.saturating_sub(bound)), "a read exceeds its staleness bound")
            }
            Action::Read(Level::Own) => (*own, "a read misses what its own client has seen"),
            Action::Read(Level::Since(least)) => (least, "a read is older than its version"),
            Action::Read(Level::Any) => (0, ""),
        };
        if value < least {
            return Err(format!("{what}: expected at least {least} in {call:?}"));
        }
        if value > attempts.partition_point(|invoked| *invoked <= returned) as u64 {
            return Err(format!("a value exceeds the number of increments: {call:?}"));
        }
        if call.action == Action::Increment
            && let Some(other) = written.insert(value, call)
        {
            return Err(format!("two increments return the same value: {other:?} and {call:?}"));
        }
        all.push(returned, value);
        if !matches!(call.action, Action::Read(Level::Since(_) | Level::Any)) {
            binding.push(returned, value);
            *own = value.max(*own);
        }
    }
    Ok(())
}
