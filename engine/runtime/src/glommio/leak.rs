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

use std::collections::BTreeMap;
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
    let mut samples = vec![counters()?];
    for count in wakes {
        wake(waker, count);
        samples.push(counters()?);
    }
    let grew = |fd: &RawFd| {
        samples.windows(2).zip(wakes).all(|(pair, count)| match (pair[0].get(fd), pair[1].get(fd)) {
            (Some(before), Some(after)) => after.checked_sub(*before) == Some(count),
            _ => false,
        })
    };
    let mut found = samples[0].keys().copied().filter(grew);
    let (Some(fd), None) = (found.next(), found.next()) else { return None };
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
fn counters() -> Option<BTreeMap<RawFd, u64>> {
    let mut counters = BTreeMap::new();
    for entry in fs::read_dir("/proc/self/fdinfo").ok()? {
        let entry = entry.ok()?;
        // Other threads may open and close descriptors concurrently.
        let Ok(info) = fs::read_to_string(entry.path()) else { continue };
        let count = info.lines().find_map(|line| line.strip_prefix("eventfd-count:"));
        if let Some(count) = count.and_then(|text| u64::from_str_radix(text.trim(), 16).ok())
            && let Some(fd) = entry.file_name().to_str().and_then(|name| name.parse().ok())
        {
            counters.insert(fd, count);
        }
    }
    Some(counters)
}
