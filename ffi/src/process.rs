//! Fork detection.
//!
//! Guards: a forked child never touches its parent's engine. The engine's threads do not exist in
//! the child, and the files still belong to the parent. A page that the kernel wipes on fork makes
//! the check one load, whereas `getpid` is a system call. `getpid` is the fallback if the kernel
//! refuses such a page.

#![allow(unsafe_code)]

use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

const PAGE_LEN: usize = 4096;
const MARK: u32 = 0x0ca5_ca1e;

/// Identifies the process that created it. Never freed: it belongs to a registry, which lives as
/// long as its process.
pub(crate) struct ForkDetector {
    mark: Option<&'static AtomicU32>,
    pid: u32,
}

impl ForkDetector {
    pub(crate) fn new() -> ForkDetector {
        let mark = wiped_page();
        if let Some(mark) = mark {
            mark.store(MARK, Ordering::Relaxed);
        }
        ForkDetector { mark, pid: std::process::id() }
    }

    /// Whether this is still the process that called `new`.
    pub(crate) fn is_same_process(&self) -> bool {
        match self.mark {
            Some(mark) => mark.load(Ordering::Relaxed) == MARK,
            None => std::process::id() == self.pid,
        }
    }
}

/// Maps a zeroed page that the kernel zeroes again in a forked child.
fn wiped_page() -> Option<&'static AtomicU32> {
    // SAFETY: an anonymous mapping at an address of the kernel's choice touches no other memory.
    let page = unsafe {
        mmap_anonymous(ptr::null_mut(), PAGE_LEN, ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE).ok()?
    };
    // SAFETY: the range is the mapping made above; the advice changes only what a child finds there.
    if unsafe { madvise(page, PAGE_LEN, Advice::LinuxWipeOnFork) }.is_err() {
        // SAFETY: there is no other reference to the mapping.
        let _ = unsafe { munmap(page, PAGE_LEN) };
        return None;
    }
    // SAFETY: the page is aligned, zeroed (a valid AtomicU32), readable, writable, and never unmapped.
    Some(unsafe { &*page.cast::<AtomicU32>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_creating_process_is_recognised() {
        let detector = ForkDetector::new();
        assert!(detector.mark.is_some(), "the kernel has had MADV_WIPEONFORK since 4.14");
        assert!(detector.is_same_process());
    }
}
