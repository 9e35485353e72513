//! A ring of io_uring: what one thread asks of the kernel, in batches, and the answers.
//!
//! Guards: calls that belong together are handed over together; memory that the kernel may write to outlives the ring.

#![allow(unsafe_code)]

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::{IoUring, Probe, cqueue, opcode, squeue, types};

use super::call::{Answer, Call, Calls, Part, Wait};
use super::pool::{GROUP, Pool};
use crate::host::sys;

/// Entries that wait for one `io_uring_enter`; more wait behind them in memory.
const SUBMISSIONS: u32 = 256;
const COMPLETIONS: u32 = 4096;

/// The longest sleep in a `poll`.
const POLL_MS_MAX: u16 = 10;

/// Completions carry the operation in the low bits and the part of it above.
const PART_SHIFT: u32 = 56;

/// `IORING_ENTER_GETEVENTS`: also run what the kernel has put off until we are ready for it.
const ENTER_GETEVENTS: u32 = 1;

/// Marks the answer to a request to cancel, in which nobody is interested: the cancelled operation has its own.
const CANCEL: u64 = u64::MAX;

/// Where a thread sleeps until something completes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bed {
    /// In the call that hands over what was started.
    Enter,
    /// In a `poll` of the ring, one call more. valgrind runs one thread at a time and does not let another run while one is in
    /// `io_uring_enter` (3.19), which it takes for a call that does not block.
    Poll,
}

/// An entry alone, or a linked pair.
type Entries = (squeue::Entry, Option<squeue::Entry>);

pub struct KernelQueue {
    io: IoUring,
    bed: Bed,
    /// For receives that go on by themselves; made for the first.
    pool: OnceCell<Option<Pool>>,
    /// Entries for which the submission queue has had no room yet.
    backlog: VecDeque<Entries>,
    /// Entries that the kernel has not seen.
    unsubmitted: usize,
}

fn build(bed: Bed) -> io::Result<IoUring> {
    let plain = || IoUring::builder().setup_cqsize(COMPLETIONS).build(SUBMISSIONS);
    if bed == Bed::Poll {
        // A ring that puts its work off until it is entered does not end a poll of it.
        return plain();
    }
    // Completions then cost no interrupt of the running thread, only a look when it is ready for them.
    let best = IoUring::builder()
        .setup_single_issuer()
        .setup_coop_taskrun()
        .setup_taskrun_flag()
        .setup_defer_taskrun()
        .setup_cqsize(COMPLETIONS)
        .build(SUBMISSIONS);
    match best {
        // A kernel before 6.1 does not know these flags.
        Err(e) if e.raw_os_error() == Some(libc::EINVAL) => plain(),
        other => other,
    }
}

/// A ring may be allowed, and its use not.
fn try_out(io: &mut IoUring) -> io::Result<()> {
    // SAFETY: it has no pointers.
    unsafe { io.submission().push(&opcode::Nop::new().build()) }.expect("an empty queue has room");
    io.submit_and_wait(1)?;
    let done = io.completion().next().map_or(0, |done| done.result());
    if done < 0 { Err(io::Error::from_raw_os_error(-done)) } else { Ok(()) }
}

fn entry(call: Call) -> squeue::Entry {
    match call {
        Call::Read { fd, memory, len, at } => opcode::Read::new(types::Fd(fd), memory, len).offset(at).build(),
        Call::Write { fd, memory, len, at, is_durable } => {
            let flags = if is_durable { libc::RWF_DSYNC } else { 0 };
            opcode::Write::new(types::Fd(fd), memory, len).offset(at).rw_flags(flags).build()
        }
        Call::Sync { fd } => opcode::Fsync::new(types::Fd(fd)).flags(types::FsyncFlags::DATASYNC).build(),
        Call::Accept { fd } => opcode::Accept::new(types::Fd(fd), std::ptr::null_mut(), std::ptr::null_mut())
            .flags(libc::SOCK_CLOEXEC)
            .build(),
        Call::AwaitReadable { fd } => opcode::PollAdd::new(types::Fd(fd), libc::POLLIN as u32).build(),
        Call::Receive { fd, memory, len } => opcode::Recv::new(types::Fd(fd), memory, len).build(),
        Call::Receives { fd } => opcode::RecvMulti::new(types::Fd(fd), GROUP).build(),
        Call::Send { fd, memory, len } => {
            // With MSG_WAITALL the kernel itself goes on after a short send.
            opcode::Send::new(types::Fd(fd), memory, len).flags(libc::MSG_NOSIGNAL | libc::MSG_WAITALL).build()
        }
        Call::Timer { kernel_time, .. } => opcode::Timeout::new(kernel_time).build(),
        Call::Bell { fd, memory } => opcode::Read::new(types::Fd(fd), memory, 8).build(),
    }
}

impl KernelQueue {
    /// A ring for the calling thread.
    pub fn new() -> io::Result<KernelQueue> {
        let bed = if sys::under_valgrind() { Bed::Poll } else { Bed::Enter };
        let mut io = build(bed)?;
        try_out(&mut io)?;
        Ok(KernelQueue { io, bed, pool: OnceCell::new(), backlog: VecDeque::new(), unsubmitted: 0 })
    }

    pub fn knows_usual_operations(&self) -> bool {
        let mut probe = Probe::new();
        let told = self.io.submitter().register_probe(&mut probe);
        told.is_ok() && (0..=opcode::Recv::CODE).all(|code| probe.is_supported(code))
    }

    /// Whether the kernel can go on receiving by itself, into buffers of the ring.
    pub fn can_go_on(&self) -> bool {
        // valgrind does not know of memory that the kernel writes so.
        let make = || if self.bed == Bed::Poll { None } else { Pool::new(&self.io).ok() };
        self.pool.get_or_init(make).is_some()
    }

    /// Whether `enter` would find something to do.
    pub fn has_work(&mut self) -> bool {
        self.unsubmitted > 0 || self.has_answers()
    }

    fn kernel_has_work(&mut self) -> bool {
        let queue = self.io.submission();
        queue.taskrun() || queue.cq_overflow()
    }

    fn has_answers(&mut self) -> bool {
        !self.io.completion().is_empty() || self.kernel_has_work()
    }

    /// Queue the calls of the operation `key`.
    pub fn push(&mut self, key: usize, calls: Calls) {
        let (first, second) = calls;
        let first = entry(first).user_data(user_data(key, Part::Transfer));
        // SAFETY: as in `fill_queue`.
        if second.is_none() && self.backlog.is_empty() && unsafe { self.io.submission().push(&first) }.is_ok() {
            self.unsubmitted += 1;
            return;
        }
        let second = second.map(|call| entry(call).user_data(user_data(key, Part::Sync)));
        let first = if second.is_some() { first.flags(squeue::Flags::IO_LINK) } else { first };
        self.unsubmitted += 1 + usize::from(second.is_some());
        self.backlog.push_back((first, second));
        self.fill_queue();
    }

    /// Ask for an early end of the operation's first call.
    pub fn cancel(&mut self, key: usize) {
        let target = user_data(key, Part::Transfer);
        self.backlog.push_back((opcode::AsyncCancel::new(target).build().user_data(CANCEL), None));
        self.unsubmitted += 1;
        self.fill_queue();
    }

    /// Move entries from the backlog into the submission queue, never one half of a linked pair.
    fn fill_queue(&mut self) {
        let mut queue = self.io.submission();
        while let Some((first, second)) = self.backlog.front() {
            let room = queue.capacity() - queue.len();
            if room < 1 + usize::from(second.is_some()) {
                break;
            }
            for entry in [Some(first), second.as_ref()].into_iter().flatten() {
                // SAFETY: the entry's pointers are into memory that its operation neither frees nor touches before it was answered.
                unsafe { queue.push(entry) }.expect("there is room, as was just checked");
            }
            self.backlog.pop_front();
        }
    }

    /// Hand over what was queued, and wait for an answer if wished: one system call, or none if there is nothing to hand over, to take or to
    /// wait for.
    pub fn enter(&mut self, wait: Wait) -> io::Result<()> {
        let wait_for = match (wait, self.bed) {
            // What is there already must be taken before the thread sleeps.
            (Wait::Sleep, Bed::Enter) if self.io.completion().is_empty() => 1,
            (Wait::Sleep, Bed::Poll) => {
                self.submit(0)?;
                if !self.has_answers() {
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

    /// One `io_uring_enter`, more only where the backlog is longer than the queue.
    fn submit(&mut self, wait_for: u32) -> io::Result<()> {
        loop {
            self.fill_queue();
            let count = self.io.submission().len();
            let wait_for = if self.backlog.is_empty() { wait_for } else { 0 };
            // SAFETY: no argument is passed; the entries submitted are valid as said in `fill_queue`.
            let entered =
                unsafe { self.io.submitter().enter::<libc::sigset_t>(count as u32, wait_for, ENTER_GETEVENTS, None) };
            if let Ok(taken) = entered {
                self.unsubmitted -= taken;
            }
            match entered {
                Ok(_) if self.backlog.is_empty() => return Ok(()),
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                // The kernel wants its completions taken, or is short of memory for now: the entries stay queued.
                Err(e) if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::EAGAIN)) => return Ok(()),
                Err(e) => return Err(e),
            }
        }
    }

    /// Take what was answered.
    pub fn answers(&mut self, mut take: impl FnMut(Answer<'_>)) {
        let mut pool = self.pool.get_mut().and_then(Option::as_mut);
        for done in self.io.completion() {
            if done.user_data() == CANCEL {
                continue;
            }
            let (key, part) = split(done.user_data());
            let (result, has_more) = (done.result(), cqueue::more(done.flags()));
            match (cqueue::buffer_select(done.flags()), &mut pool) {
                (Some(id), Some(pool)) => {
                    let len = usize::try_from(result).unwrap_or(0);
                    pool.look(id, len, |bytes| take(Answer { key, part, result, bytes: Some(bytes), has_more }));
                }
                _ => take(Answer { key, part, result, bytes: None, has_more }),
            }
        }
    }

    /// The kernel may go on writing to the ring's buffers: they stay.
    pub fn leak_buffers(&mut self) {
        std::mem::forget(self.pool.take());
    }
}

impl Drop for KernelQueue {
    fn drop(&mut self) {
        if let Some(Some(_)) = self.pool.get() {
            // Else the ring's end, which comes next, lets go of them.
            let _ = self.io.submitter().unregister_buf_ring(GROUP);
        }
    }
}

fn user_data(key: usize, part: Part) -> u64 {
    key as u64 | (part as u64) << PART_SHIFT
}

fn split(user_data: u64) -> (usize, Part) {
    let part = if user_data >> PART_SHIFT == Part::Sync as u64 { Part::Sync } else { Part::Transfer };
    ((user_data & ((1 << PART_SHIFT) - 1)) as usize, part)
}
