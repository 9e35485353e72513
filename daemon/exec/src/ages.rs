//! When keys were last written, to within a part of the time since.
//!
//! A key's value names the commit that wrote it, not the time. So the last commit is noted now and then, more seldom the longer ago.

use corering_engine::CommitTs;
use parking_lot::Mutex;

/// Notes that are kept. Beyond them every other one of the older half goes.
const NOTES_MAX: usize = 1024;

/// A moment in seconds since the server's start, and the last commit then; the oldest first.
#[derive(Default)]
pub struct Ages(Mutex<Vec<(u64, CommitTs)>>);

impl Ages {
    /// `last` is asked for only once a second.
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

    /// Seconds since a commit, as far as the server was there.
    pub fn since(&self, commit: CommitTs, now_s: u64) -> u64 {
        let notes = self.0.lock();
        // It came after the last note that does not know of it.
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
        assert_eq!(ages.since(CommitTs(1), 4000), 4000, "before all notes");
        let old = ages.since(CommitTs(20_000), 4000);
        assert!((2000..2200).contains(&old), "{old}");
    }
}
