//! I/O requests and completions, independent of the backend (io_uring or plain system calls).

use std::os::fd::RawFd;
use std::time::Duration;

use io_uring::types::Timespec;

/// One request to the kernel. The issuing operation owns the memory and keeps it valid and
/// untouched until completion.
#[derive(Clone, Copy, Debug)]
pub enum Request {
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
    /// Makes a file's data durable (`fdatasync`).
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
    /// A multishot receive into provided buffers.
    ReceiveMultishot {
        fd: RawFd,
    },
    /// Sends all bytes, as far as the kernel can continue by itself.
    Send {
        fd: RawFd,
        memory: *const u8,
        len: u32,
    },
    /// Completes when `after` has elapsed.
    Timer {
        after: Duration,
        kernel_time: *const Timespec,
    },
    /// Reads an eventfd once it has been signalled.
    ReadEventfd {
        fd: RawFd,
        memory: *mut u8,
    },
}

/// A request and an optional linked one. The second starts if the first fully succeeds, and is
/// cancelled otherwise.
pub type LinkedRequests = (Request, Option<Request>);

/// Which request of a linked pair a completion belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestPart {
    Transfer = 0,
    Sync = 1,
}

/// The completion of a request: the system call's result, with an error as a negative errno.
pub struct Completion<'a> {
    /// The operation that issued the request.
    pub key: usize,
    pub part: RequestPart,
    pub result: i32,
    /// The data delivered by a multishot receive.
    pub bytes: Option<&'a [u8]>,
    /// More completions will follow for this request.
    pub has_more: bool,
}

/// Whether a reactor turn may sleep until a completion arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    Sleep,
    No,
}
