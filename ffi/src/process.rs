//! Fork detection, and signal masking for the library's threads.
//!
//! Guards: a forked child never touches its parent's engine. The engine's threads do not exist in
//! the child, and the files still belong to the parent. A page that the kernel wipes on fork makes
//! the check one load, whereas `getpid` is a system call. `getpid` is the fallback if the kernel
//! refuses such a page.

#![allow(unsafe_code)]

use std::mem::MaybeUninit;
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

/// Runs `f` with all signals blocked except synchronous faults. Threads that it starts inherit the
/// mask, so the program's handlers never run on the library's threads.
pub(crate) fn without_signals<T>(f: impl FnOnce() -> T) -> T {
    struct Restore(libc::sigset_t);
    impl Drop for Restore {
        fn drop(&mut self) {
            // SAFETY: the set was filled by pthread_sigmask.
            unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &self.0, ptr::null_mut()) };
        }
    }
    let (mut blocked, mut before) = (MaybeUninit::uninit(), MaybeUninit::uninit());
    // SAFETY: sigfillset initializes the set, and the other calls use an initialized set.
    // pthread_sigmask fills `before`, and fails only for an invalid first argument.
    let _restore = unsafe {
        libc::sigfillset(blocked.as_mut_ptr());
        for fault in [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGTRAP, libc::SIGABRT] {
            libc::sigdelset(blocked.as_mut_ptr(), fault);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, blocked.as_ptr(), before.as_mut_ptr());
        Restore(before.assume_init())
    };
    f()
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

    fn is_blocked(signal: i32) -> bool {
        let mut now = MaybeUninit::uninit();
        // SAFETY: with no new set, pthread_sigmask only writes the present one.
        unsafe {
            libc::pthread_sigmask(libc::SIG_BLOCK, ptr::null(), now.as_mut_ptr());
            libc::sigismember(now.as_ptr(), signal) == 1
        }
    }

    #[test]
    fn threads_started_without_signals_get_none_and_the_caller_keeps_its_own() {
        let in_thread =
            without_signals(|| std::thread::spawn(|| (is_blocked(libc::SIGTERM), is_blocked(libc::SIGBUS))));
        assert_eq!(in_thread.join().expect("no panic"), (true, false));
        assert!(!is_blocked(libc::SIGTERM));
    }

    #[test]
    fn the_creating_process_is_recognised() {
        let detector = ForkDetector::new();
        assert!(detector.mark.is_some(), "the kernel has had MADV_WIPEONFORK since 4.14");
        assert!(detector.is_same_process());
    }
}
