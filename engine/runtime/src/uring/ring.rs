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

use super::call::{Answer, Calls, Wait};
use super::kernel::KernelQueue;
use super::op::Op;
use crate::threads::CallQueue;

struct Slot {
    op: Op,
    /// The number of requests that have not completed.
    unanswered: u32,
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
enum Queue {
    Ring(Box<KernelQueue>),
    Calls(Box<CallQueue>),
}

impl Queue {
    fn push(&mut self, key: usize, calls: Calls) {
        match self {
            Queue::Ring(ring) => ring.push(key, calls),
            Queue::Calls(queue) => queue.push(key, calls),
        }
    }

    fn cancel(&mut self, key: usize) {
        match self {
            Queue::Ring(ring) => ring.cancel(key),
            Queue::Calls(queue) => queue.cancel(key),
        }
    }

    fn enter(&mut self, wait: Wait) -> io::Result<()> {
        match self {
            Queue::Ring(ring) => ring.enter(wait),
            Queue::Calls(queue) => queue.enter(wait),
        }
    }

    fn answers(&mut self, take: impl FnMut(Answer<'_>)) {
        match self {
            Queue::Ring(ring) => ring.answers(take),
            Queue::Calls(queue) => queue.answers(take),
        }
    }
}

struct State {
    queue: Queue,
    slots: Slab<Slot>,
    /// Scratch list of the slots that finished in one pass over the completions. Empty between
    /// passes.
    ended: Vec<usize>,
    /// Scratch list of the wakers for one pass. Empty between passes.
    wakers: Vec<Waker>,
}

/// A handle to this thread's in-flight operations.
#[derive(Clone)]
pub struct Ring {
    state: Rc<RefCell<State>>,
}

impl Ring {
    /// Creates an io_uring reactor for the calling thread.
    pub fn new() -> io::Result<Ring> {
        Ok(Ring::on(Queue::Ring(Box::new(KernelQueue::new()?))))
    }

    /// Creates a reactor for the calling thread that uses plain system calls.
    pub fn of_calls(queue: CallQueue) -> Ring {
        Ring::on(Queue::Calls(Box::new(queue)))
    }

    fn on(queue: Queue) -> Ring {
        let state = State { queue, slots: Slab::new(), ended: Vec::new(), wakers: Vec::new() };
        Ring { state: Rc::new(RefCell::new(state)) }
    }

    /// Queues an operation immediately. It is submitted with the others of this turn.
    pub fn start(&self, op: Op) -> Ticket {
        let mut state = self.state.borrow_mut();
        let key = state.slots.insert(Slot { op, unanswered: 0, waker: None, state: SlotState::InFlight });
        state.push_slot(key);
        Ticket { ring: self.clone(), key: Some(key) }
    }

    /// Whether the kernel reports support for all commonly used io_uring opcodes.
    pub fn knows_usual_operations(&self) -> bool {
        match &self.state.borrow().queue {
            Queue::Ring(ring) => ring.knows_usual_operations(),
            Queue::Calls(_) => false,
        }
    }

    /// Whether the kernel supports multishot receives into provided buffers.
    pub fn can_go_on(&self) -> bool {
        match &self.state.borrow().queue {
            Queue::Ring(ring) => ring.can_go_on(),
            Queue::Calls(_) => false,
        }
    }

    /// Registers a socket with this thread. Other threads may also serve a listener.
    pub fn begin_socket(&self, socket: &Socket, listens: bool) {
        if let Queue::Calls(queue) = &mut self.state.borrow_mut().queue {
            queue.begin_socket(socket, listens);
        }
    }

    /// Deregisters an idle socket so that another thread can serve it.
    pub fn part_with_socket(&self, socket: &Socket) {
        if let Queue::Calls(queue) = &mut self.state.borrow_mut().queue {
            queue.part_with_socket(socket);
        }
    }

    /// Whether `turn` would find something to do.
    pub fn has_work(&self) -> bool {
        match &mut self.state.borrow_mut().queue {
            Queue::Ring(ring) => ring.has_work(),
            Queue::Calls(queue) => queue.has_work(),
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

impl State {
    /// Queues the slot's next requests.
    fn push_slot(&mut self, key: usize) {
        let slot = &mut self.slots[key];
        let calls = slot.op.calls();
        slot.unanswered = 1 + u32::from(calls.1.is_some());
        self.queue.push(key, calls);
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
            self.queue.cancel(key);
        }
        (None, waker)
    }

    fn enter(&mut self, wait: Wait, wakers: &mut Vec<Waker>) -> io::Result<()> {
        self.queue.enter(wait)?;
        self.take_answers(wakers);
        Ok(())
    }

    /// Delivers each completion to its slot, and resubmits short transfers.
    fn take_answers(&mut self, wakers: &mut Vec<Waker>) {
        let mut ended = std::mem::take(&mut self.ended);
        // Multishot receives with too much unread data. This is rare.
        let mut too_much = Vec::new();
        let slots = &mut self.slots;
        self.queue.answers(|answer| {
            let key = answer.key;
            let Some(slot) = slots.get_mut(key) else {
                tracing::error!(key, "received a completion for an unknown operation");
                return;
            };
            slot.op.completed(answer.part, answer.result);
            if let Some(bytes) = answer.bytes {
                if slot.op.received(bytes) {
                    too_much.push(key);
                }
                // Wake even if this is the final completion and the operation will be resubmitted.
                wakers.extend(slot.waker.take());
            }
            if answer.has_more {
                return;
            }
            slot.unanswered -= 1;
            if slot.unanswered == 0 {
                ended.push(key);
            }
        });
        too_much.into_iter().for_each(|key| self.queue.cancel(key));
        for key in ended.drain(..) {
            let slot = &mut self.slots[key];
            if slot.op.wants_more() && !(slot.state == SlotState::Abandoned && slot.op.is_cancelled_when_abandoned()) {
                self.push_slot(key);
            } else if slot.state == SlotState::Abandoned {
                self.slots.remove(key);
            } else {
                slot.state = SlotState::Complete;
                wakers.extend(slot.waker.take());
            }
        }
        self.ended = ended;
    }
}

impl Drop for State {
    /// Waits for all in-flight operations, because the kernel may use their buffers until then.
    fn drop(&mut self) {
        while self.slots.iter().any(|(_, slot)| slot.state != SlotState::Complete) {
            if let Err(e) = self.enter(Wait::Sleep, &mut Vec::new()) {
                tracing::error!(error = %e, "cannot wait for in-flight I/O; leaking its buffers");
                std::mem::forget(std::mem::take(&mut self.slots));
                if let Queue::Ring(ring) = &mut self.queue {
                    ring.leak_buffers();
                }
            }
        }
    }
}

/// A future for one operation's result. If it is dropped, the operation finishes on its own and the
/// result is discarded.
pub struct Ticket {
    ring: Ring,
    /// `None` once the result was taken.
    key: Option<usize>,
}

impl Ticket {
    /// Polls a multishot operation for data. Returns `None` once it has finished and has no data
    /// left.
    pub fn poll_news<T>(&self, context: &mut Context<'_>, take: impl FnOnce(&mut Op) -> Option<T>) -> Poll<Option<T>> {
        let Some(key) = self.key else { return Poll::Ready(None) };
        let mut state = self.ring.state.borrow_mut();
        let slot = &mut state.slots[key];
        match take(&mut slot.op) {
            None if slot.state != SlotState::Complete => {
                slot.register(context);
                Poll::Pending
            }
            news => Poll::Ready(news),
        }
    }

    /// Polls for completion and returns the result of applying `take` to the operation.
    #[inline(always)]
    pub fn poll_outcome<T>(&mut self, context: &mut Context<'_>, take: impl FnOnce(&mut Op) -> T) -> Poll<T> {
        let mut slot = std::task::ready!(self.poll_slot(context));
        Poll::Ready(take(&mut slot.op))
    }

    /// Polls for completion and removes the slot from the reactor.
    #[inline(always)]
    fn poll_slot(&mut self, context: &mut Context<'_>) -> Poll<Slot> {
        let key = self.key.expect("a result is taken only once");
        let mut state = self.ring.state.borrow_mut();
        let slot = &mut state.slots[key];
        if slot.state != SlotState::Complete {
            slot.register(context);
            return Poll::Pending;
        }
        self.key = None;
        Poll::Ready(state.slots.remove(key))
    }

    /// Asks a multishot operation to stop.
    pub fn end(&self) {
        let Some(key) = self.key else { return };
        let mut state = self.ring.state.borrow_mut();
        let slot = &mut state.slots[key];
        if slot.op.end() && slot.state == SlotState::InFlight {
            state.queue.cancel(key);
        }
    }
}

impl Slot {
    /// Registers the task's waker for the next event.
    fn register(&mut self, context: &mut Context<'_>) {
        match &mut self.waker {
            Some(waker) => waker.clone_from(context.waker()),
            none => *none = Some(context.waker().clone()),
        }
    }
}

impl Future for Ticket {
    type Output = Op;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Op> {
        self.poll_slot(context).map(|slot| slot.op)
    }
}

impl Drop for Ticket {
    #[inline]
    fn drop(&mut self) {
        let Some(key) = self.key else { return };
        let unwanted = self.ring.state.borrow_mut().abandon(key);
        // Outside the borrow: dropping a waker may drop a task, and with it another handle.
        drop(unwanted);
    }
}
