//! The per-thread reactor: tracks in-flight operations in slots, submits them in batches, and wakes
//! their tasks on completion.
//!
//! Guards: a slot keeps its operation, with its buffers and descriptor, until all of its requests
//! have completed. Dropping an [`OpHandle`] only marks the operation as abandoned. Dropping the
//! reactor waits for all operations.
//! Leaves to the backend: how requests reach the kernel, through io_uring (`kernel.rs`) or plain
//! system calls (`threads/`).

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use slab::Slab;
use socket2::Socket;

use super::kernel::UringQueue;
use super::op::Op;
use super::request::{Completion, LinkedRequests, Wait};
use crate::threads::SyscallQueue;

struct Slot {
    op: Op,
    /// The number of requests that have not completed.
    outstanding: u32,
    waker: Option<Waker>,
    state: SlotState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotState {
    InFlight,
    /// Its future was dropped.
    Abandoned,
    Complete,
}

/// How requests reach the kernel.
enum Backend {
    Uring(Box<UringQueue>),
    Syscalls(Box<SyscallQueue>),
}

impl Backend {
    fn push(&mut self, key: usize, requests: LinkedRequests) {
        match self {
            Backend::Uring(ring) => ring.push(key, requests),
            Backend::Syscalls(queue) => queue.push(key, requests),
        }
    }

    fn cancel(&mut self, key: usize) {
        match self {
            Backend::Uring(ring) => ring.cancel(key),
            Backend::Syscalls(queue) => queue.cancel(key),
        }
    }

    fn enter(&mut self, wait: Wait) -> io::Result<()> {
        match self {
            Backend::Uring(ring) => ring.enter(wait),
            Backend::Syscalls(queue) => queue.enter(wait),
        }
    }

    fn drain_completions(&mut self, take: impl FnMut(Completion<'_>)) {
        match self {
            Backend::Uring(ring) => ring.drain_completions(take),
            Backend::Syscalls(queue) => queue.drain_completions(take),
        }
    }
}

struct ReactorState {
    backend: Backend,
    slots: Slab<Slot>,
    /// Scratch list of the slots that finished in one pass over the completions. Empty between
    /// passes.
    finished: Vec<usize>,
    /// Scratch list of the wakers for one pass. Empty between passes.
    wakers: Vec<Waker>,
}

/// A handle to this thread's in-flight operations.
#[derive(Clone)]
pub struct Reactor {
    state: Rc<RefCell<ReactorState>>,
}

impl Reactor {
    /// Creates an io_uring reactor for the calling thread.
    pub fn new() -> io::Result<Reactor> {
        Ok(Reactor::with_backend(Backend::Uring(Box::new(UringQueue::new()?))))
    }

    /// Creates a reactor for the calling thread that uses plain system calls.
    pub fn with_syscalls(queue: SyscallQueue) -> Reactor {
        Reactor::with_backend(Backend::Syscalls(Box::new(queue)))
    }

    fn with_backend(backend: Backend) -> Reactor {
        let state = ReactorState { backend, slots: Slab::new(), finished: Vec::new(), wakers: Vec::new() };
        Reactor { state: Rc::new(RefCell::new(state)) }
    }

    /// Queues an operation immediately. It is submitted with the others of this turn.
    pub fn start(&self, op: Op) -> OpHandle {
        let mut state = self.state.borrow_mut();
        let key = state.slots.insert(Slot { op, outstanding: 0, waker: None, state: SlotState::InFlight });
        state.submit_slot(key);
        OpHandle { reactor: self.clone(), key: Some(key) }
    }

    /// Calls `FileOp::check_read` for each read in flight. Returns whether there are any.
    pub fn check_reads(&self) -> bool {
        let mut has_reads = false;
        for (_, slot) in &mut self.state.borrow_mut().slots {
            if let Op::File(op) = &mut slot.op
                && op.is_unfinished_read()
            {
                op.check_read();
                has_reads = true;
            }
        }
        has_reads
    }

    /// Whether the kernel reports support for all commonly used io_uring opcodes.
    pub fn supports_common_opcodes(&self) -> bool {
        match &self.state.borrow().backend {
            Backend::Uring(ring) => ring.supports_common_opcodes(),
            Backend::Syscalls(_) => false,
        }
    }

    /// Whether the kernel supports multishot receives into provided buffers.
    #[inline]
    pub fn supports_multishot_recv(&self) -> bool {
        match &self.state.borrow().backend {
            Backend::Uring(ring) => ring.supports_multishot_recv(),
            Backend::Syscalls(_) => false,
        }
    }

    /// Registers a socket with this thread. Other threads may also serve a listener.
    pub fn register_socket(&self, socket: &Socket, is_listener: bool) {
        if let Backend::Syscalls(queue) = &mut self.state.borrow_mut().backend {
            queue.register_socket(socket, is_listener);
        }
    }

    /// Deregisters an idle socket so that another thread can serve it.
    pub fn deregister_socket(&self, socket: &Socket) {
        if let Backend::Syscalls(queue) = &mut self.state.borrow_mut().backend {
            queue.deregister_socket(socket);
        }
    }

    /// Whether `turn` would find something to do.
    pub fn has_work(&self) -> bool {
        match &mut self.state.borrow_mut().backend {
            Backend::Uring(ring) => ring.has_work(),
            Backend::Syscalls(queue) => queue.has_work(),
        }
    }

    /// Submits started operations and reaps completions. Calls `awake` after the sleep ends and
    /// before any task is woken.
    pub fn turn(&self, wait: Wait, awake: impl FnOnce()) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        let mut wakers = std::mem::take(&mut state.wakers);
        let done = state.enter(wait, &mut wakers);
        drop(state);
        awake();
        // Outside the borrow: a waker may start the next operation.
        for waker in wakers.drain(..) {
            waker.wake();
        }
        self.state.borrow_mut().wakers = wakers;
        done
    }
}

impl ReactorState {
    /// Queues the slot's next requests.
    fn submit_slot(&mut self, key: usize) {
        let slot = &mut self.slots[key];
        let requests = slot.op.requests();
        slot.outstanding = 1 + u32::from(requests.1.is_some());
        self.backend.push(key, requests);
    }

    /// Marks the slot's operation as abandoned. Returns what the caller may now drop.
    fn abandon(&mut self, key: usize) -> (Option<Slot>, Option<Waker>) {
        let slot = &mut self.slots[key];
        if slot.state == SlotState::Complete {
            return (self.slots.try_remove(key), None);
        }
        slot.state = SlotState::Abandoned;
        let waker = slot.waker.take();
        if slot.op.is_cancelled_when_abandoned() {
            self.backend.cancel(key);
        }
        (None, waker)
    }

    fn enter(&mut self, wait: Wait, wakers: &mut Vec<Waker>) -> io::Result<()> {
        self.backend.enter(wait)?;
        self.process_completions(wakers);
        Ok(())
    }

    /// Delivers each completion to its slot, and resubmits short transfers.
    fn process_completions(&mut self, wakers: &mut Vec<Waker>) {
        let mut finished = std::mem::take(&mut self.finished);
        // Multishot receives with too much unread data. This is rare.
        let mut overflowed = Vec::new();
        let slots = &mut self.slots;
        self.backend.drain_completions(|completion| {
            let key = completion.key;
            let Some(slot) = slots.get_mut(key) else {
                tracing::error!(key, "received a completion for an unknown operation");
                return;
            };
            slot.op.on_completion(completion.part, completion.result);
            if let Some(bytes) = completion.bytes {
                if slot.op.on_data(bytes) {
                    overflowed.push(key);
                }
                // Wake even if this is the final completion and the operation will be resubmitted.
                wakers.extend(slot.waker.take());
            }
            if completion.has_more {
                return;
            }
            slot.outstanding -= 1;
            if slot.outstanding == 0 {
                finished.push(key);
            }
        });
        overflowed.into_iter().for_each(|key| self.backend.cancel(key));
        for key in finished.drain(..) {
            let slot = &mut self.slots[key];
            if slot.op.needs_resubmit()
                && !(slot.state == SlotState::Abandoned && slot.op.is_cancelled_when_abandoned())
            {
                self.submit_slot(key);
            } else if slot.state == SlotState::Abandoned {
                self.slots.remove(key);
            } else {
                slot.state = SlotState::Complete;
                wakers.extend(slot.waker.take());
            }
        }
        self.finished = finished;
    }
}

impl Drop for ReactorState {
    /// Waits for all in-flight operations, because the kernel may use their buffers until then.
    fn drop(&mut self) {
        while self.slots.iter().any(|(_, slot)| slot.state != SlotState::Complete) {
            if let Err(e) = self.enter(Wait::Sleep, &mut Vec::new()) {
                tracing::error!(error = %e, "cannot wait for in-flight I/O; leaking its buffers");
                std::mem::forget(std::mem::take(&mut self.slots));
                if let Backend::Uring(ring) = &mut self.backend {
                    ring.leak_buffers();
                }
            }
        }
    }
}

/// A future for one operation's result. If it is dropped, the operation finishes on its own and the
/// result is discarded.
pub struct OpHandle {
    reactor: Reactor,
    /// `None` once the result was taken.
    key: Option<usize>,
}

impl OpHandle {
    /// Polls a multishot operation for data. Returns `None` once it has finished and has no data
    /// left.
    pub fn poll_multishot<T>(
        &self,
        context: &mut Context<'_>,
        take: impl FnOnce(&mut Op) -> Option<T>,
    ) -> Poll<Option<T>> {
        let Some(key) = self.key else { return Poll::Ready(None) };
        let mut state = self.reactor.state.borrow_mut();
        let slot = &mut state.slots[key];
        match take(&mut slot.op) {
            None if slot.state != SlotState::Complete => {
                slot.register(context);
                Poll::Pending
            }
            item => Poll::Ready(item),
        }
    }

    /// Polls for completion and returns the result of applying `take` to the operation.
    #[inline(always)]
    pub fn poll_result<T>(&mut self, context: &mut Context<'_>, take: impl FnOnce(&mut Op) -> T) -> Poll<T> {
        let mut slot = std::task::ready!(self.poll_slot(context));
        Poll::Ready(take(&mut slot.op))
    }

    /// Polls for completion and removes the slot from the reactor.
    #[inline(always)]
    fn poll_slot(&mut self, context: &mut Context<'_>) -> Poll<Slot> {
        let key = self.key.expect("a result is taken only once");
        let mut state = self.reactor.state.borrow_mut();
        let slot = &mut state.slots[key];
        if slot.state != SlotState::Complete {
            slot.register(context);
            return Poll::Pending;
        }
        self.key = None;
        Poll::Ready(state.slots.remove(key))
    }

    /// Asks a multishot operation to stop.
    pub fn stop(&self) {
        let Some(key) = self.key else { return };
        let mut state = self.reactor.state.borrow_mut();
        let slot = &mut state.slots[key];
        if slot.op.stop() && slot.state == SlotState::InFlight {
            state.backend.cancel(key);
        }
    }
}

impl Slot {
    /// Registers the task's waker for the next event.
    #[inline]
    fn register(&mut self, context: &mut Context<'_>) {
        match &mut self.waker {
            Some(waker) => waker.clone_from(context.waker()),
            none => *none = Some(context.waker().clone()),
        }
    }
}

impl Future for OpHandle {
    type Output = Op;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Op> {
        self.poll_slot(context).map(|slot| slot.op)
    }
}

impl Drop for OpHandle {
    #[inline]
    fn drop(&mut self) {
        let Some(key) = self.key else { return };
        let unwanted = self.reactor.state.borrow_mut().abandon(key);
        // Outside the borrow: dropping a waker may drop a task, and with it another handle.
        drop(unwanted);
    }
}
