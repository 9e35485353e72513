//! A minimal group commit, as a baseline: one waiting thread leads and writes for all, while the
//! others sleep.
//!
//! Guards: a call returns only after a write that started after its arrival has finished. A thread
//! is woken only to return or to become the leader.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use rustix::thread::futex::{self, Flags};

use crate::store::Outcome;

/// Batches threads into groups. One group is written while the next one forms.
pub struct GroupCommit<W> {
    open_group: Mutex<OpenGroup>,
    /// The futex words for even and odd groups.
    words: [AtomicU32; 2],
    /// Makes the given number of bytes durable.
    write: W,
}

struct OpenGroup {
    group: u32,
    bytes: usize,
    /// A leader is writing, or has been requested.
    has_leader: bool,
}

/// The futex value that marks a group as written.
fn written(group: u32) -> u32 {
    group << 1
}

/// The futex value that asks one member of a group to become the leader.
fn needs_leader(group: u32) -> u32 {
    group << 1 | 1
}

impl<W: Fn(usize) -> Outcome<()>> GroupCommit<W> {
    pub fn new(write: W) -> GroupCommit<W> {
        // The first groups are 2 and 3, so that each has a predecessor on its futex word.
        let open_group = OpenGroup { group: 2, bytes: 0, has_leader: false };
        let words = [written(0), written(1)].map(AtomicU32::new);
        GroupCommit { open_group: Mutex::new(open_group), words, write }
    }

    fn open_group(&self) -> std::sync::MutexGuard<'_, OpenGroup> {
        self.open_group.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn word(&self, group: u32) -> &AtomicU32 {
        &self.words[group as usize % 2]
    }

    /// Returns once `bytes` more bytes are durable.
    pub fn put(&self, bytes: usize) -> Outcome<()> {
        let mut open_group = self.open_group();
        open_group.bytes += bytes;
        let (group, leads) = (open_group.group, !std::mem::replace(&mut open_group.has_leader, true));
        drop(open_group);
        if leads {
            return self.lead(group);
        }
        let word = self.word(group);
        loop {
            let seen = word.load(Ordering::Acquire);
            if seen < written(group) {
                // The loop checks again after any wakeup or error.
                let _ = futex::wait(word, Flags::PRIVATE, seen, None);
            } else if seen != needs_leader(group) {
                // The group is written, or a later group already uses the word.
                return Ok(());
            } else if word.compare_exchange(seen, written(group - 2), Ordering::AcqRel, Ordering::Relaxed).is_ok() {
                return self.lead(group);
            }
        }
    }

    fn lead(&self, group: u32) -> Outcome<()> {
        let mut open_group = self.open_group();
        let bytes = std::mem::take(&mut open_group.bytes);
        open_group.group += 1;
        drop(open_group);
        (self.write)(bytes)?;
        let mut open_group = self.open_group();
        open_group.has_leader = open_group.bytes > 0;
        let next = open_group.has_leader.then_some(open_group.group);
        drop(open_group);
        if let Some(next) = next {
            self.word(next).store(needs_leader(next), Ordering::Release);
            wake(self.word(next), 1);
        }
        self.word(group).store(written(group), Ordering::Release);
        wake(self.word(group), i32::MAX as u32);
        Ok(())
    }
}

fn wake(word: &AtomicU32, threads: u32) {
    // This cannot fail for a valid address.
    let _ = futex::wake(word, Flags::PRIVATE, threads);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[test]
    fn everything_is_written_before_its_thread_returns() {
        let (sum, groups) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let committer = GroupCommit::new(|bytes| {
            std::thread::sleep(std::time::Duration::from_micros(100));
            groups.fetch_add(1, Ordering::SeqCst);
            sum.fetch_add(bytes, Ordering::SeqCst);
            Ok(())
        });
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for own in 1..=200 {
                        committer.put(1).unwrap();
                        assert!(sum.load(Ordering::SeqCst) >= own);
                    }
                });
            }
        });
        assert_eq!(sum.into_inner(), 1600);
        assert!(groups.into_inner() < 1600, "some writes were grouped");
    }
}
