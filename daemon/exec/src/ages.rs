//! Approximate time since a key was last written. The error is a fraction of that time.
//!
//! A value records the commit that wrote it, not the time. So the latest commit timestamp is
//! sampled periodically, and older samples are thinned out.

use corering_engine::CommitTs;
use parking_lot::Mutex;

/// Maximum number of samples. Above it, every second sample of the older half is dropped.
const SAMPLES_MAX: usize = 1024;

/// Samples of (seconds since server start, latest commit at that time), oldest first.
#[derive(Default)]
pub struct KeyAges(Mutex<Vec<(u64, CommitTs)>>);

impl KeyAges {
    /// Records a sample. Calls `last` at most once a second.
    pub fn sample(&self, now_s: u64, last: impl FnOnce() -> Option<CommitTs>) {
        let mut samples = self.0.lock();
        if samples.last().is_some_and(|(sampled_s, _)| *sampled_s >= now_s) {
            return;
        }
        samples.extend(last().map(|last| (now_s, last)));
        if samples.len() > SAMPLES_MAX {
            let mut position = 0;
            samples.retain(|_| {
                position += 1;
                position > SAMPLES_MAX / 2 || position % 2 == 1
            });
        }
    }

    /// Seconds since `commit`, at most the server's uptime.
    pub fn seconds_since(&self, commit: CommitTs, now_s: u64) -> u64 {
        let samples = self.0.lock();
        // The commit happened after the last sample that does not include it.
        let older_count = samples.partition_point(|(_, last)| *last < commit);
        let sampled_s =
            older_count.checked_sub(1).and_then(|at| samples.get(at)).map_or(0, |(sampled_s, _)| *sampled_s);
        now_s.saturating_sub(sampled_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_measured_from_the_preceding_sample() {
        let ages = KeyAges::default();
        for second in 1..=4000 {
            ages.sample(second, || Some(CommitTs(10 * second)));
            ages.sample(second, || unreachable!("once a second"));
        }
        assert!(ages.0.lock().len() <= SAMPLES_MAX);
        assert_eq!(ages.seconds_since(CommitTs(40_000), 4000), 1);
        assert_eq!(ages.seconds_since(CommitTs(39_995), 4000), 1);
        assert_eq!(ages.seconds_since(CommitTs(1), 4000), 4000, "older than all samples");
        let old = ages.seconds_since(CommitTs(20_000), 4000);
        assert!((2000..2200).contains(&old), "{old}");
    }
}
