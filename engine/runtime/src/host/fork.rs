//! Fork detection.
//!
//! A page that the kernel wipes on fork makes the check one load, whereas `getpid` is a system call.
//! `getpid` is the fallback if the kernel refuses such a page.

#![allow(unsafe_code)]

use std::ptr::{self, NonNull};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

const PAGE_LEN: usize = 4096;
const MARK: u32 = 0x0ca5_ca1e;

/// Identifies the process that created it.
pub struct ForkDetector {
    mark: Option<NonNull<u32>>,
    pid: u32,
}

// SAFETY: the detector owns its page, which is only read after its creation.
unsafe impl Send for ForkDetector {}
// SAFETY: as above.
unsafe impl Sync for ForkDetector {}

impl Default for ForkDetector {
    fn default() -> ForkDetector {
        // SAFETY: the page is aligned and writable, and nothing else refers to it.
        let mark = wiped_page().inspect(|mark| unsafe { mark.write(MARK) });
        ForkDetector { mark, pid: std::process::id() }
    }
}

impl ForkDetector {
    /// Whether this is still the process that created the detector.
    #[inline]
    pub fn is_same_process(&self) -> bool {
        match self.mark {
            // SAFETY: the page stays mapped until the drop. The read is volatile, because a fork changes it.
            Some(mark) => MARK == unsafe { mark.read_volatile() },
            None => std::process::id() == self.pid,
        }
    }
}

impl Drop for ForkDetector {
    fn drop(&mut self) {
        if let Some(mark) = self.mark {
            // SAFETY: there is no other reference to the mapping.
            let _ = unsafe { munmap(mark.as_ptr().cast(), PAGE_LEN) };
        }
    }
}

/// Maps a zeroed page that the kernel zeroes again in a forked child.
fn wiped_page() -> Option<NonNull<u32>> {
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
    NonNull::new(page.cast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_creating_process_is_recognised() {
        let detector = ForkDetector::default();
        assert!(detector.mark.is_some(), "the kernel has had MADV_WIPEONFORK since 4.14");
        assert!(detector.is_same_process());
    }
}
