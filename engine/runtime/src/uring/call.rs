//! What operations ask of the kernel, however it is asked: through a ring, or by system calls.

use std::os::fd::RawFd;
use std::time::Duration;

use io_uring::types::Timespec;

/// One thing for the kernel to do. The memory belongs to the operation that asks, which keeps it whole and untouched until the call was
/// answered.
#[derive(Clone, Copy, Debug)]
pub enum Call {
    Read {
        fd: RawFd,
        memory: *mut u8,
        len: u32,
        at: u64,
    },
    Write {
        fd: RawFd,
        memory: *mut u8,
        len: u32,
        at: u64,
        is_durable: bool,
    },
    /// Make the data of a file durable.
    Sync {
        fd: RawFd,
    },
    Accept {
        fd: RawFd,
    },
    AwaitReadable {
        fd: RawFd,
    },
    Receive {
        fd: RawFd,
        memory: *mut u8,
        len: u32,
    },
    /// Receive again and again, into buffers of the ring.
    Receives {
        fd: RawFd,
    },
    /// All of it, as far as the kernel can go on by itself.
    Send {
        fd: RawFd,
        memory: *const u8,
        len: u32,
    },
    /// Answered when so much time has passed.
    Timer {
        after: Duration,
        kernel_time: *const Timespec,
    },
    /// Take what was added to an event counter, once there is something.
    Bell {
        fd: RawFd,
        memory: *mut u8,
    },
}

/// Calls to make together. The second begins when the first has done all that it should, or else is cancelled.
pub type Calls = (Call, Option<Call>);

/// Which of the calls made together an answer belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    Transfer = 0,
    Sync = 1,
}

/// An answer to a call: as the system call would give it, with an error as a negative number.
pub struct Answer<'a> {
    /// The operation that asked.
    pub key: usize,
    pub part: Part,
    pub result: i32,
    /// What a receive that goes on by itself has got.
    pub bytes: Option<&'a [u8]>,
    /// Others will follow it.
    pub has_more: bool,
}

/// Whether a turn may sleep until something is answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    Sleep,
    No,
}
