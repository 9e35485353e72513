//! The io_uring backend: one thread's submission queue and completion queue.
//!
//! Guards: linked requests are submitted together. Memory that the kernel may write to outlives the
//! ring.

#![allow(unsafe_code)]

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::{IoUring, Probe, cqueue, opcode, squeue, types};

use super::buffer_ring::{BUFFER_GROUP, BufferRing};
use super::request::{Completion, LinkedRequests, Request, RequestPart, Wait};
use crate::host::sys;

/// Submission queue size: the most entries per `io_uring_enter`. Further entries wait in the
/// backlog.
const SQ_ENTRIES: u32 = 256;
const CQ_ENTRIES: u32 = 4096;

/// The longest sleep in a `poll`.
const POLL_MS_MAX: u16 = 10;

/// `user_data` holds the operation key in the low bits and the [`RequestPart`] from this bit up.
const PART_SHIFT: u32 = 56;

/// `IORING_ENTER_GETEVENTS`: also runs the task work that the kernel has deferred.
const ENTER_GETEVENTS: u32 = 1;

/// The `user_data` of cancel requests. Their completions are ignored: the cancelled operation gets
/// its own.
const CANCEL: u64 = u64::MAX;

/// The system call in which a thread waits for completions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WaitMethod {
    /// The `io_uring_enter` that submits the queued entries.
    Enter,
    /// A `poll` on the ring, which costs one more call. valgrind (3.19) runs one thread at a time
    /// and treats `io_uring_enter` as non-blocking, so no other thread runs during it.
    Poll,
}

/// A single entry or a linked pair.
type Entries = (squeue::Entry, Option<squeue::Entry>);

pub struct UringQueue {
    io: IoUring,
    wait_method: WaitMethod,
    /// Provided buffers for multishot receives, created on first use.
    pool: OnceCell<Option<BufferRing>>,
    /// Entries that did not fit into the submission queue yet.
    backlog: VecDeque<Entries>,
    /// The number of entries not yet submitted to the kernel.
    unsubmitted: usize,
}

fn build(wait_method: WaitMethod) -> io::Result<IoUring> {
    let plain = || IoUring::builder().setup_cqsize(CQ_ENTRIES).build(SQ_ENTRIES);
    if wait_method == WaitMethod::Poll {
        // A ring with deferred task work does not wake a `poll` on it.
        return plain();
    }
    // With these flags, completions do not interrupt the running thread. It collects them when it
    // is ready.
    let best = IoUring::builder()
        .setup_single_issuer()
        .setup_coop_taskrun()
        .setup_taskrun_flag()
        .setup_defer_taskrun()
        .setup_cqsize(CQ_ENTRIES)
        .build(SQ_ENTRIES);
    match best {
        // Kernels before 6.1 do not support these flags.
        Err(e) if e.raw_os_error() == Some(libc::EINVAL) => plain(),
        other => other,
    }
}

/// Tests the ring with a no-op: a sandbox may allow creating a ring but not using it.
fn submit_nop(io: &mut IoUring) -> io::Result<()> {
    // SAFETY: a no-op entry has no pointers.
    unsafe { io.submission().push(&opcode::Nop::new().build()) }.expect("an empty submission queue has a free entry");
    io.submit_and_wait(1)?;
    let result = io.completion().next().map_or(0, |result| result.result());
    if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(()) }
}

fn entry(request: Request) -> squeue::Entry {
    match request {
        Request::Read { fd, memory, len, at } => opcode::Read::new(types::Fd(fd), memory, len).offset(at).build(),
        Request::Write { fd, memory, len, at, is_durable } => {
            let flags = if is_durable { libc::RWF_DSYNC } else { 0 };
            opcode::Write::new(types::Fd(fd), memory, len).offset(at).rw_flags(flags).build()
        }
        Request::Sync { fd } => opcode::Fsync::new(types::Fd(fd)).flags(types::FsyncFlags::DATASYNC).build(),
        Request::Accept { fd } => opcode::Accept::new(types::Fd(fd), std::ptr::null_mut(), std::ptr::null_mut())
            .flags(libc::SOCK_CLOEXEC)
            .build(),
        Request::AwaitReadable { fd } => opcode::PollAdd::new(types::Fd(fd), libc::POLLIN as u32).build(),
        Request::Receive { fd, memory, len } => opcode::Recv::new(types::Fd(fd), memory, len).build(),
        Request::ReceiveMultishot { fd } => opcode::RecvMulti::new(types::Fd(fd), BUFFER_GROUP).build(),
        Request::Send { fd, memory, len } => {
            // With MSG_WAITALL the kernel itself continues a short send.
            opcode::Send::new(types::Fd(fd), memory, len).flags(libc::MSG_NOSIGNAL | libc::MSG_WAITALL).build()
        }
        Request::Timer { kernel_time, .. } => opcode::Timeout::new(kernel_time).build(),
        Request::ReadEventfd { fd, memory } => opcode::Read::new(types::Fd(fd), memory, 8).build(),
    }
}

impl UringQueue {
    /// Creates a ring for the calling thread.
    pub fn new() -> io::Result<UringQueue> {
        let wait_method = if sys::under_valgrind() { WaitMethod::Poll } else { WaitMethod::Enter };
        let mut io = build(wait_method)?;
        submit_nop(&mut io)?;
        Ok(UringQueue { io, wait_method, pool: OnceCell::new(), backlog: VecDeque::new(), unsubmitted: 0 })
    }

    pub fn supports_common_opcodes(&self) -> bool {
        let mut probe = Probe::new();
        let probed = self.io.submitter().register_probe(&mut probe);
        probed.is_ok() && (0..=opcode::Recv::CODE).all(|code| probe.is_supported(code))
    }

    /// Whether the kernel supports multishot receives into provided buffers.
    #[inline]
    pub fn supports_multishot_recv(&self) -> bool {
        // valgrind does not see kernel writes to provided buffers.
        let make = || if self.wait_method == WaitMethod::Poll { None } else { BufferRing::new(&self.io).ok() };
        self.pool.get_or_init(make).is_some()
    }

    /// Whether `enter` would find something to do.
    pub fn has_work(&mut self) -> bool {
        self.unsubmitted > 0 || self.has_completions()
    }

    fn kernel_has_work(&mut self) -> bool {
        let queue = self.io.submission();
        queue.taskrun() || queue.cq_overflow()
    }

    fn has_completions(&mut self) -> bool {
        !self.io.completion().is_empty() || self.kernel_has_work()
    }

    /// Queues the requests of operation `key`.
    pub fn push(&mut self, key: usize, requests: LinkedRequests) {
        let (first, second) = requests;
        let first = entry(first).user_data(user_data(key, RequestPart::Transfer));
        // SAFETY: as in `fill_queue`.
        if second.is_none() && self.backlog.is_empty() && unsafe { self.io.submission().push(&first) }.is_ok() {
            self.unsubmitted += 1;
            return;
        }
        let second = second.map(|request| entry(request).user_data(user_data(key, RequestPart::Sync)));
        let first = if second.is_some() { first.flags(squeue::Flags::IO_LINK) } else { first };
        self.unsubmitted += 1 + usize::from(second.is_some());
        self.backlog.push_back((first, second));
        self.fill_queue();
    }

    /// Requests cancellation of the operation's first request.
    pub fn cancel(&mut self, key: usize) {
        let target = user_data(key, RequestPart::Transfer);
        self.backlog.push_back((opcode::AsyncCancel::new(target).build().user_data(CANCEL), None));
        self.unsubmitted += 1;
        self.fill_queue();
    }

    /// Moves entries from the backlog into the submission queue. Never splits a linked pair.
    fn fill_queue(&mut self) {
        let mut queue = self.io.submission();
        while let Some((first, second)) = self.backlog.front() {
            let free = queue.capacity() - queue.len();
            if free < 1 + usize::from(second.is_some()) {
                break;
            }
            for entry in [Some(first), second.as_ref()].into_iter().flatten() {
                // SAFETY: the entry points into memory that its operation neither frees nor touches
                // before completion.
                unsafe { queue.push(entry) }.expect("free space was just checked");
            }
            self.backlog.pop_front();
        }
    }

    /// Submits the queued entries and optionally waits for a completion. Makes one system call, or
    /// none if there is nothing to submit, reap or wait for.
    pub fn enter(&mut self, wait: Wait) -> io::Result<()> {
        let wait_for = match (wait, self.wait_method) {
            // Pending completions must be reaped before the thread sleeps.
            (Wait::Sleep, WaitMethod::Enter) if self.io.completion().is_empty() => 1,
            (Wait::Sleep, WaitMethod::Poll) => {
                self.submit(0)?;
                if !self.has_completions() {
                    sys::wait_readable(self.as_fd(), POLL_MS_MAX)?;
                }
                0
            }
            _ => 0,
        };
        if wait_for > 0 || self.unsubmitted > 0 || self.kernel_has_work() {
            self.submit(wait_for)?;
        }
        Ok(())
    }

    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the ring's descriptor is open as long as the ring is.
        unsafe { BorrowedFd::borrow_raw(self.io.as_raw_fd()) }
    }

    /// Calls `io_uring_enter` once, or repeatedly if the backlog exceeds the submission queue.
    fn submit(&mut self, wait_for: u32) -> io::Result<()> {
        loop {
            self.fill_queue();
            let count = self.io.submission().len();
            let wait_for = if self.backlog.is_empty() { wait_for } else { 0 };
            // SAFETY: no argument is passed. The submitted entries are valid, as explained in
            // `fill_queue`.
            let entered =
                unsafe { self.io.submitter().enter::<libc::sigset_t>(count as u32, wait_for, ENTER_GETEVENTS, None) };
            if let Ok(taken) = entered {
                self.unsubmitted -= taken;
            }
            match entered {
                Ok(_) if self.backlog.is_empty() => return Ok(()),
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                // The completion queue must be drained, or the kernel is temporarily short of
                // memory. The entries stay queued.
                Err(e) if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::EAGAIN)) => return Ok(()),
                Err(e) => return Err(e),
            }
        }
    }

    /// Passes every available completion to `on_completion`.
    pub fn drain_completions(&mut self, mut on_completion: impl FnMut(Completion<'_>)) {
        let mut pool = self.pool.get_mut().and_then(Option::as_mut);
        for cqe in self.io.completion() {
            if cqe.user_data() == CANCEL {
                continue;
            }
            let (key, part) = split(cqe.user_data());
            let (result, has_more) = (cqe.result(), cqueue::more(cqe.flags()));
            match (cqueue::buffer_select(cqe.flags()), &mut pool) {
                (Some(id), Some(pool)) => {
                    let len = usize::try_from(result).unwrap_or(0);
                    pool.with_buffer(id, len, |bytes| {
                        on_completion(Completion { key, part, result, bytes: Some(bytes), has_more })
                    });
                }
                _ => on_completion(Completion { key, part, result, bytes: None, has_more }),
            }
        }
    }

    /// Leaks the provided buffers, because the kernel may still write to them.
    pub fn leak_buffers(&mut self) {
        std::mem::forget(self.pool.take());
    }
}

impl Drop for UringQueue {
    fn drop(&mut self) {
        if let Some(Some(_)) = self.pool.get() {
            // If this fails, closing the ring, which happens next, releases them.
            let _ = self.io.submitter().unregister_buf_ring(BUFFER_GROUP);
        }
    }
}

fn user_data(key: usize, part: RequestPart) -> u64 {
    key as u64 | (part as u64) << PART_SHIFT
}

fn split(user_data: u64) -> (usize, RequestPart) {
    let part =
        if user_data >> PART_SHIFT == RequestPart::Sync as u64 { RequestPart::Sync } else { RequestPart::Transfer };
    ((user_data & ((1 << PART_SHIFT) - 1)) as usize, part)
}
