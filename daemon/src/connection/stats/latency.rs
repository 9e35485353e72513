//! The latency monitor (LATENCY): events that took longer than `latency-monitor-threshold`.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;

/// Maximum number of samples per event. A sample covers one second.
const SAMPLES_MAX: usize = 160;

/// The longest duration of an event within one second.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sample {
    pub unix_s: u64,
    pub ms: u64,
}

#[derive(Clone, Default, Debug)]
pub struct History {
    /// Oldest first.
    pub samples: VecDeque<Sample>,
    pub max_ms: u64,
}

/// The history of each event, by name.
#[derive(Default)]
pub struct LatencyMonitor(Mutex<BTreeMap<&'static str, History>>);

impl LatencyMonitor {
    pub fn add(&self, event: &'static str, unix_s: u64, ms: u64) {
        let mut events = self.0.lock();
        let history = events.entry(event).or_default();
        history.max_ms = history.max_ms.max(ms);
        match history.samples.back_mut() {
            Some(last) if last.unix_s == unix_s => last.ms = last.ms.max(ms),
            _ => history.samples.push_back(Sample { unix_s, ms }),
        }
        if history.samples.len() > SAMPLES_MAX {
            history.samples.pop_front();
        }
    }

    pub fn all(&self) -> BTreeMap<&'static str, History> {
        self.0.lock().clone()
    }

    /// Removes the events that `matches` selects and returns their number.
    pub fn remove(&self, matches: impl Fn(&str) -> bool) -> usize {
        let mut events = self.0.lock();
        let before = events.len();
        events.retain(|event, _| !matches(event));
        before - events.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_keeps_its_longest_time() {
        let latency = LatencyMonitor::default();
        for (unix_s, ms) in [(5, 10), (5, 30), (5, 20), (6, 7)] {
            latency.add("command", unix_s, ms);
        }
        let history = &latency.all()["command"];
        assert_eq!(history.samples, [Sample { unix_s: 5, ms: 30 }, Sample { unix_s: 6, ms: 7 }]);
        assert_eq!(history.max_ms, 30);
        (0..1000).for_each(|unix_s| latency.add("command", unix_s, 1));
        assert_eq!(latency.all()["command"].samples.len(), SAMPLES_MAX);
        assert_eq!((latency.remove(|event| event == "other"), latency.remove(|_| true)), (0, 1));
    }
}
