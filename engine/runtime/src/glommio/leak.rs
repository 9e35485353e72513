//! Closes the eventfd that glommio leaks.
//!
//! glommio 0.9 frees a task without dropping its header, which holds a reference to the executor's
//! notifier. Once an executor has run anything, the notifier and its eventfd leak, one per shard
//! start. A program that keeps opening and closing databases would run out of descriptors.
//!
//! Guards: only that eventfd is closed. It is identified by its counter, which must grow by exactly
//! the number of wakes, twice. If no eventfd or several match, nothing is closed. Its owner is
//! leaked, so it is never closed again. It is never written again either, because no glommio waker
//! leaves the shard thread.

#![allow(unsafe_code)]

use std::fs;
use std::future::poll_fn;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::task::{Poll, Waker};
use std::time::Duration;

use glommio::{Latency, Shares};

use crate::host::sys;

/// The number of wakes between counter samples. Random, because another shard may be exiting at the
/// same time.
fn random_wake_counts() -> Option<[u64; 2]> {
    let random = sys::random_u64().ok()?;
    Some([3 + random % 50, 3 + (random >> 32) % 50])
}

/// Returns a waker of the running executor. Each use from another thread increments the executor's
/// eventfd.
pub async fn notifying_waker() -> Option<Waker> {
    let latency = Latency::Matters(Duration::from_millis(1));
    let queue = glommio::executor().create_task_queue(Shares::Static(1), latency, "notifying");
    let task = poll_fn(|context| Poll::Ready(context.waker().clone()));
    Some(glommio::spawn_local_into(task, queue).ok()?.await)
}

/// Finds the eventfd behind `waker`, to be closed once the executor is dropped. Call it on the
/// executor's thread after the last run, when glommio treats that thread as foreign.
pub fn find_leaked_eventfd(waker: &Waker) -> Option<OwnedFd> {
    // A read that the executor left pending in the kernel consumes the first increments.
    wake(waker, 2);
    let wakes = random_wake_counts()?;
    let mut candidates = counters()?;
    for count in wakes {
        wake(waker, count);
        candidates.retain_mut(|(fd, expected)| {
            *expected = expected.wrapping_add(count);
            counter(*fd) == Some(*expected)
        });
    }
    let [(fd, _)] = candidates[..] else { return None };
    // SAFETY: the descriptor is open and its owner is leaked (see the module header), so this is
    // its only live owner.
    Some(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn wake(waker: &Waker, count: u64) {
    for _ in 0..count {
        waker.wake_by_ref();
    }
}

/// The counters of the process's eventfds.
fn counters() -> Option<Vec<(RawFd, u64)>> {
    let mut counters = Vec::new();
    for entry in fs::read_dir("/proc/self/fdinfo").ok()? {
        let fd = entry.ok()?.file_name().to_str().and_then(|name| name.parse().ok());
        counters.extend(fd.and_then(|fd| Some((fd, counter(fd)?))));
    }
    Some(counters)
}

/// `None` if the descriptor is no eventfd, or another thread has closed it.
fn counter(fd: RawFd) -> Option<u64> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{fd}")).ok()?;
    let count = info.lines().find_map(|line| line.strip_prefix("eventfd-count:"))?;
    u64::from_str_radix(count.trim(), 16).ok()
}
