//! Approximate time since a key was last written. The error is a fraction of that time.
//!
//! A value records the commit that wrote it, not the time. So the latest commit timestamp is
//! sampled periodically, and older samples are thinned out.

use corering_engine::CommitTs;
use parking_lot::Mutex;

/// Maximum number of samples. Above it, every second sample of the older half is dropped.
const NOTES_MAX: usize = 1024;

/// Samples of (seconds since server start, latest commit at that time), oldest first.
#[derive(Default)]
pub struct Ages(Mutex<Vec<(u64, CommitTs)>>);

impl Ages {
    /// Records a sample. Calls `last` at most once a second.
    pub fn note(&self, now_s: u64, last: impl FnOnce() -> Option<CommitTs>) {
        let mut notes = self.0.lock();
        if notes.last().is_some_and(|(noted_s, _)| *noted_s >= now_s) {
            return;
        }
        notes.extend(last().map(|last| (now_s, last)));
        if notes.len() > NOTES_MAX {
            let mut place = 0;
            notes.retain(|_| {
                place += 1;
                place > NOTES_MAX / 2 || place % 2 == 1
            });
        }
    }

    /// Seconds since `commit`, at most the server's uptime.
    pub fn since(&self, commit: CommitTs, now_s: u64) -> u64 {
        let notes = self.0.lock();
        // The commit happened after the last sample that does not include it.
        let behind = notes.partition_point(|(_, last)| *last < commit);
        let noted_s = behind.checked_sub(1).and_then(|at| notes.get(at)).map_or(0, |(noted_s, _)| *noted_s);
        now_s.saturating_sub(noted_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_those_of_the_last_note_before() {
        let ages = Ages::default();
        for second in 1..=4000 {
            ages.note(second, || Some(CommitTs(10 * second)));
            ages.note(second, || unreachable!("once a second"));
        }
        assert!(ages.0.lock().len() <= NOTES_MAX);
        assert_eq!(ages.since(CommitTs(40_000), 4000), 1);
        assert_eq!(ages.since(CommitTs(39_995), 4000), 1);
        assert_eq!(ages.since(CommitTs(1), 4000), 4000, "older than all samples");
        let old = ages.since(CommitTs(20_000), 4000);
        assert!((2000..2200).contains(&old), "{old}");
    }
}
