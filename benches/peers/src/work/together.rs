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
pub struct Together<W> {
    gathering: Mutex<Gathering>,
    /// The futex words for even and odd groups.
    words: [AtomicU32; 2],
    /// Makes the given number of bytes durable.
    write: W,
}

struct Gathering {
    group: u32,
    bytes: usize,
    /// A leader is writing, or has been requested.
    is_led: bool,
}

/// The futex value that marks a group as written.
fn written(group: u32) -> u32 {
    group << 1
}

/// The futex value that asks one member of a group to become the leader.
fn called(group: u32) -> u32 {
    group << 1 | 1
}

impl<W: Fn(usize) -> Outcome<()>> Together<W> {
    pub fn new(write: W) -> Together<W> {
        // The first groups are 2 and 3, so that each has a predecessor on its futex word.
        let gathering = Gathering { group: 2, bytes: 0, is_led: false };
        let words = [written(0), written(1)].map(AtomicU32::new);
        Together { gathering: Mutex::new(gathering), words, write }
    }

    fn gathering(&self) -> std::sync::MutexGuard<'_, Gathering> {
        self.gathering.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn word(&self, group: u32) -> &AtomicU32 {
        &self.words[group as usize % 2]
    }

    /// Returns once `bytes` more bytes are durable.
    pub fn put(&self, bytes: usize) -> Outcome<()> {
        let mut gathering = self.gathering();
        gathering.bytes += bytes;
        let (group, leads) = (gathering.group, !std::mem::replace(&mut gathering.is_led, true));
        drop(gathering);
        if leads {
            return self.lead(group);
        }
        let word = self.word(group);
        loop {
            let seen = word.load(Ordering::Acquire);
            if seen < written(group) {
                // The loop checks again after any wakeup or error.
                let _ = futex::wait(word, Flags::PRIVATE, seen, None);
            } else if seen != called(group) {
                // The group is written, or a later group already uses the word.
                return Ok(());
            } else if word.compare_exchange(seen, written(group - 2), Ordering::AcqRel, Ordering::Relaxed).is_ok() {
                return self.lead(group);
            }
        }
    }

    fn lead(&self, group: u32) -> Outcome<()> {
        let mut gathering = self.gathering();
        let bytes = std::mem::take(&mut gathering.bytes);
        gathering.group += 1;
        drop(gathering);
        (self.write)(bytes)?;
        let mut gathering = self.gathering();
        gathering.is_led = gathering.bytes > 0;
        let next = gathering.is_led.then_some(gathering.group);
        drop(gathering);
        if let Some(next) = next {
            self.word(next).store(called(next), Ordering::Release);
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
        let together = Together::new(|bytes| {
            std::thread::sleep(std::time::Duration::from_micros(100));
            groups.fetch_add(1, Ordering::SeqCst);
            sum.fetch_add(bytes, Ordering::SeqCst);
            Ok(())
        });
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for own in 1..=200 {
                        together.put(1).unwrap();
                        assert!(sum.load(Ordering::SeqCst) >= own);
                    }
                });
            }
        });
        assert_eq!(sum.into_inner(), 1600);
        assert!(groups.into_inner() < 1600, "some writes were grouped");
    }
}
