//! What one thread has under way: operations in slots, asked for in batches, answers handed to those who wait.
//!
//! Guards: a slot keeps its operation, and with it the buffers and the descriptor, until every call made for it was answered; dropping a
//! ticket only says that nobody waits. The end waits for them all.
//! Leaves to the queue how the kernel is asked: through a ring (`kernel.rs`), or without one (`runtime/threads/`).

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
    /// Calls that were not answered yet.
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

/// How the kernel is asked.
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
    /// Slots that a look at the answers ended; empty between looks.
    ended: Vec<usize>,
    /// Room for the wakers of one look; empty between looks.
    wakers: Vec<Waker>,
}

/// A handle to what this thread has under way.
#[derive(Clone)]
pub struct Ring {
    state: Rc<RefCell<State>>,
}

impl Ring {
    /// For the calling thread, through a ring of io_uring.
    pub fn new() -> io::Result<Ring> {
        Ok(Ring::on(Queue::Ring(Box::new(KernelQueue::new()?))))
    }

    /// For the calling thread, by system calls.
    pub fn of_calls(queue: CallQueue) -> Ring {
        Ring::on(Queue::Calls(Box::new(queue)))
    }

    fn on(queue: Queue) -> Ring {
        let state = State { queue, slots: Slab::new(), ended: Vec::new(), wakers: Vec::new() };
        Ring { state: Rc::new(RefCell::new(state)) }
    }

    /// Start an operation at once; the kernel is asked for it with the others of this turn.
    pub fn start(&self, op: Op) -> Ticket {
        let mut state = self.state.borrow_mut();
        let key = state.slots.insert(Slot { op, unanswered: 0, waker: None, state: SlotState::InFlight });
        state.push_slot(key);
        Ticket { ring: self.clone(), key: Some(key) }
    }

    /// Whether the kernel has all that programs usually ask of a ring, and says so.
    pub fn knows_usual_operations(&self) -> bool {
        match &self.state.borrow().queue {
            Queue::Ring(ring) => ring.knows_usual_operations(),
            Queue::Calls(_) => false,
        }
    }

    /// Whether the kernel can go on receiving by itself, into buffers of the ring.
    pub fn can_go_on(&self) -> bool {
        match &self.state.borrow().queue {
            Queue::Ring(ring) => ring.can_go_on(),
            Queue::Calls(_) => false,
        }
    }

    /// This thread serves a socket from now on. One that `listens` may be served by others as well.
    pub fn begin_socket(&self, socket: &Socket, listens: bool) {
        if let Queue::Calls(queue) = &mut self.state.borrow_mut().queue {
            queue.begin_socket(socket, listens);
        }
    }

    /// Another thread is to serve a socket, which is at rest.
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

    /// Ask for what was started and take what was answered. `awake` is called once the thread does not sleep any more, before anybody is woken.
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
    /// Make the slot's next calls.
    fn push_slot(&mut self, key: usize) {
        let slot = &mut self.slots[key];
        let calls = slot.op.calls();
        slot.unanswered = 1 + u32::from(calls.1.is_some());
        self.queue.push(key, calls);
    }

    /// Nobody waits for the slot's operation any more. What may be dropped now is handed out.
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

    /// Give every answer to its slot; short transfers go on.
    fn take_answers(&mut self, wakers: &mut Vec<Waker>) {
        let mut ended = std::mem::take(&mut self.ended);
        // Slots that go on receiving what nobody takes: seldom one.
        let mut too_much = Vec::new();
        let slots = &mut self.slots;
        self.queue.answers(|answer| {
            let key = answer.key;
            let Some(slot) = slots.get_mut(key) else {
                tracing::error!(key, "an answer for an operation that does not exist");
                return;
            };
            slot.op.completed(answer.part, answer.result);
            if let Some(bytes) = answer.bytes {
                if slot.op.received(bytes) {
                    too_much.push(key);
                }
                // Also where it ends with this, to be started again.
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
    /// The kernel must have given back everything before its buffers are freed.
    fn drop(&mut self) {
        while self.slots.iter().any(|(_, slot)| slot.state != SlotState::Complete) {
            if let Err(e) = self.enter(Wait::Sleep, &mut Vec::new()) {
                tracing::error!(error = %e, "cannot wait for what is under way; its buffers are leaked");
                std::mem::forget(std::mem::take(&mut self.slots));
                if let Queue::Ring(ring) = &mut self.queue {
                    ring.leak_buffers();
                }
            }
        }
    }
}

/// The right to one operation's outcome. Dropped, the operation ends by itself and its outcome is dropped too.
pub struct Ticket {
    ring: Ring,
    /// None once the outcome was taken.
    key: Option<usize>,
}

impl Ticket {
    /// Take something from an operation that goes on; waits until it has something. `None`: it has ended, and has no more.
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

    /// Waits for the operation's end, and gives what `take` makes of it.
    #[inline(always)]
    pub fn poll_outcome<T>(&mut self, context: &mut Context<'_>, take: impl FnOnce(&mut Op) -> T) -> Poll<T> {
        let mut slot = std::task::ready!(self.poll_slot(context));
        Poll::Ready(take(&mut slot.op))
    }

    /// Waits for the operation's end, and takes its slot out of the ring.
    #[inline(always)]
    fn poll_slot(&mut self, context: &mut Context<'_>) -> Poll<Slot> {
        let key = self.key.expect("an outcome is taken once");
        let mut state = self.ring.state.borrow_mut();
        let slot = &mut state.slots[key];
        if slot.state != SlotState::Complete {
            slot.register(context);
            return Poll::Pending;
        }
        self.key = None;
        Poll::Ready(state.slots.remove(key))
    }

    /// Have an operation that goes on end soon.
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
    /// Have the task woken at the next news.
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
        // Outside the borrow: to drop a waker may drop a task, and with it another ticket.
        drop(unwanted);
    }
}
