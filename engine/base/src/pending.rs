//! [`Pending`], the result of a request in flight. It can be awaited, blocked on, or delivered to a
//! callback.
//!
//! Guards: a result is delivered exactly once. A waiter that gives up leaves nothing behind but the
//! write itself.
//! A thread that waits for its own write may perform the flush itself ([`Helper`]), which saves two
//! wake-ups.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::sync::{Condvar, Mutex};
use super::wait_group::{WaitGroup, Wakes};
use crate::error::{Error, Result};

/// Drives the work that a pending result waits for.
pub trait Helper: Send + Sync {
    /// Does that work on the calling thread, unless another thread is doing it. Returns when there
    /// is nothing to do.
    fn help(&self, ready: &dyn Fn() -> bool);
    /// Ensures that another thread does the work.
    fn kick(&self);
    /// Hands the work to another thread. Called when this thread was asked to work for other
    /// waiters too, but already has its result.
    fn pass_on(&self);
    /// Like [`Helper::help`], for a thread that was asked to work for other waiters too. It must do
    /// their work or pass it on, even if its own result no longer depends on it.
    fn take_over(&self, ready: &dyn Fn() -> bool) {
        if !ready() {
            self.help(ready);
        }
        self.pass_on();
    }
}

/// A thread that blocks until its result is ready.
pub trait Sleeper: Send + Sync {
    /// Adds the thread to a wait group, unless it is already asleep. It cannot be asked to help
    /// afterwards.
    fn join(&self, group: &Arc<WaitGroup>);
    /// Wakes the thread to do the work that it waits for. Returns false if it is not asleep or was
    /// already asked.
    fn call(&self) -> bool;
}

type OnReady<T> = Box<dyn FnOnce(Result<T>, &mut Wakes) + Send>;

enum SlotState<T> {
    Empty,
    /// A thread that blocks later will sleep in this wait group.
    Joined(Arc<WaitGroup>),
    Polled(Waker),
    /// A thread sleeps on the slot's condition variable.
    Waiting,
    /// A thread sleeps in this wait group.
    WaitingInGroup(Arc<WaitGroup>),
    /// The sleeping thread was asked to help before it sleeps again.
    AskedToHelp,
    Callback(OnReady<T>),
    Ready(Result<T>),
    /// The result arrived after the thread was asked to help.
    ReadyAfterAsked(Result<T>),
    Done,
}

struct Slot<T> {
    /// The waiter has a [`Helper`].
    can_help: bool,
    state: Mutex<SlotState<T>>,
    arrived: Condvar,
}

/// The sending half of a [`Pending`]. Dropping it without a result delivers [`Error::Closed`].
pub struct Completer<T> {
    slot: Option<Arc<Slot<T>>>,
}

/// The result of a request that may still be in flight.
///
/// Await it, block with [`Pending::wait`], or register a callback with [`Pending::on_ready`].
/// Dropping it does not cancel the request.
#[must_use = "this carries the result of the request; wait for it, or drop it explicitly"]
pub struct Pending<T> {
    source: Source<T>,
    helper: Option<Arc<dyn Helper>>,
    /// The request found no log space and will be retried.
    pub will_retry: bool,
}

/// Where the result is stored.
enum Source<T> {
    /// The result was ready immediately and needs no slot. This is the usual case when nothing has
    /// to be durable.
    Ready(Result<T>),
    Slot(Arc<Slot<T>>),
    Taken,
}

/// Nothing points into a `Pending`, so it can be moved freely.
impl<T> Unpin for Pending<T> {}

/// Creates both halves of a pending result.
#[inline]
pub fn pending<T>(helper: Option<Arc<dyn Helper>>) -> (Completer<T>, Pending<T>) {
    let can_help = helper.is_some();
    let slot = Arc::new(Slot { can_help, state: Mutex::new(SlotState::Empty), arrived: Condvar::new() });
    (Completer { slot: Some(Arc::clone(&slot)) }, Pending { source: Source::Slot(slot), helper, will_retry: false })
}

impl<T> Completer<T> {
    /// Delivers the result and wakes the waiter.
    pub fn complete(self, result: Result<T>) {
        self.complete_with(result, &mut Wakes::default());
    }

    /// Delivers the result. A waiter in a wait group is woken when `wakes` is dropped.
    pub fn complete_with(mut self, result: Result<T>, wakes: &mut Wakes) {
        self.deliver(result, wakes);
    }

    fn deliver(&mut self, result: Result<T>, wakes: &mut Wakes) {
        let Some(slot) = self.slot.take() else { return };
        let mut state = slot.state.lock();
        match std::mem::replace(&mut *state, SlotState::Done) {
            SlotState::Empty | SlotState::Joined(_) => *state = SlotState::Ready(result),
            SlotState::WaitingInGroup(group) => {
                *state = SlotState::Ready(result);
                drop(state);
                wakes.add(&group);
            }
            SlotState::Polled(waker) => {
                *state = SlotState::Ready(result);
                drop(state);
                waker.wake();
            }
            SlotState::Waiting => {
                *state = SlotState::Ready(result);
                drop(state);
                slot.arrived.notify_one();
            }
            SlotState::AskedToHelp => {
                *state = SlotState::ReadyAfterAsked(result);
                drop(state);
                slot.arrived.notify_one();
            }
            SlotState::Callback(callback) => {
                drop(state);
                callback(result, wakes);
            }
            SlotState::Ready(_) | SlotState::ReadyAfterAsked(_) => unreachable!("a result is delivered only once"),
            // The waiter is gone.
            SlotState::Done => {}
        }
    }
}

impl<T: Send + 'static> Completer<T> {
    /// Returns the thread that may block on this result, if it can help with the work.
    pub fn sleeper(&self) -> Option<Arc<dyn Sleeper>> {
        let slot = self.slot.as_ref().filter(|slot| slot.can_help)?;
        Some(Arc::clone(slot) as Arc<dyn Sleeper>)
    }
}

impl<T> Slot<T> {
    fn is_ready(&self) -> bool {
        matches!(*self.state.lock(), SlotState::Ready(_) | SlotState::ReadyAfterAsked(_))
    }

    /// Does the outstanding work on the waiting thread.
    fn help(&self, helper: &dyn Helper) {
        if !self.is_ready() {
            helper.help(&|| self.is_ready());
        }
    }
}

impl<T: Send> Sleeper for Slot<T> {
    fn join(&self, group: &Arc<WaitGroup>) {
        let mut state = self.state.lock();
        if matches!(*state, SlotState::Empty) {
            *state = SlotState::Joined(Arc::clone(group));
        }
    }

    fn call(&self) -> bool {
        let mut state = self.state.lock();
        let sleeps = matches!(*state, SlotState::Waiting);
        if sleeps {
            *state = SlotState::AskedToHelp;
            drop(state);
            self.arrived.notify_one();
        }
        sleeps
    }
}

impl<T> Drop for Completer<T> {
    fn drop(&mut self) {
        self.deliver(Err(Error::Closed), &mut Wakes::default());
    }
}

impl<T> Pending<T> {
    /// Creates a `Pending` whose result is already available.
    pub fn ready(result: Result<T>) -> Pending<T> {
        Pending { source: Source::Ready(result), helper: None, will_retry: false }
    }

    /// Returns whether the result is available, without blocking.
    pub fn is_ready(&self) -> bool {
        match &self.source {
            Source::Ready(_) | Source::Taken => true,
            Source::Slot(slot) => slot.is_ready(),
        }
    }

    /// Returns the result if this `Pending` was created ready. Otherwise returns `Err(self)`, even
    /// if the result has arrived since.
    pub fn now(mut self) -> std::result::Result<Result<T>, Pending<T>> {
        match self.take() {
            Ok(result) => Ok(result),
            Err(slot) => {
                self.source = Source::Slot(slot);
                Err(self)
            }
        }
    }

    /// Takes the result, or the slot in which it will arrive. A caller that does not wait on the
    /// slot must put it back.
    fn take(&mut self) -> std::result::Result<Result<T>, Arc<Slot<T>>> {
        match std::mem::replace(&mut self.source, Source::Taken) {
            Source::Ready(result) => Ok(result),
            Source::Slot(slot) => Err(slot),
            Source::Taken => panic!("the result was already taken"),
        }
    }

    /// Returns whether later requests of the calling thread are ordered after this one.
    ///
    /// It is false for a cross-shard operation that found no log space on one of its shards. Later
    /// requests may overtake that operation until it completes.
    pub fn has_place(&self) -> bool {
        !self.will_retry
    }

    /// Does outstanding work for this result on the calling thread, such as flushing its batch,
    /// unless another thread is doing it. Does not wait for other threads. The result may be ready
    /// afterwards.
    pub fn help(&mut self) {
        if let (Some(helper), Source::Slot(slot)) = (self.helper.take(), &self.source) {
            slot.help(&*helper);
        }
    }

    /// Blocks until the result is ready. Must not be called on a shard thread, which would
    /// deadlock.
    pub fn wait(mut self) -> Result<T> {
        let slot = match self.take() {
            Ok(result) => return result,
            Err(slot) => slot,
        };
        let helper = self.helper.take();
        helper.iter().for_each(|helper| slot.help(&**helper));
        let mut state = slot.state.lock();
        loop {
            match std::mem::replace(&mut *state, SlotState::Waiting) {
                SlotState::Ready(result) => {
                    *state = SlotState::Done;
                    return result;
                }
                SlotState::ReadyAfterAsked(result) => {
                    *state = SlotState::Done;
                    drop(state);
                    helper.iter().for_each(|helper| helper.pass_on());
                    return result;
                }
                SlotState::AskedToHelp => {
                    drop(state);
                    helper.iter().for_each(|helper| helper.take_over(&|| slot.is_ready()));
                    state = slot.state.lock();
                }
                SlotState::Empty | SlotState::Waiting => slot.arrived.wait(&mut state),
                SlotState::Joined(group) | SlotState::WaitingInGroup(group) => {
                    let generation = group.look();
                    *state = SlotState::WaitingInGroup(Arc::clone(&group));
                    drop(state);
                    group.sleep(generation);
                    state = slot.state.lock();
                }
                SlotState::Polled(_) | SlotState::Callback(_) | SlotState::Done => {
                    unreachable!("a result is awaited in only one way")
                }
            }
        }
    }

    /// Calls `call` with the result: immediately on this thread if it is ready, otherwise on the
    /// thread that completes it. The callback must be quick and must not block.
    pub fn on_ready(self, call: impl FnOnce(Result<T>) + Send + 'static) {
        self.on_ready_among(move |result, _wakes| call(result));
    }

    /// Like [`Pending::on_ready`]. The callback can add waiters to a [`Wakes`], which wakes them
    /// once all results of the same batch are delivered.
    pub fn on_ready_among(mut self, call: impl FnOnce(Result<T>, &mut Wakes) + Send + 'static) {
        let helper = self.helper.take();
        if !self.call_when_ready(call)
            && let Some(helper) = helper
        {
            helper.kick();
        }
    }

    /// Like [`Pending::on_ready_among`], but does not trigger the outstanding work. Use it to
    /// submit several requests, then call `Client::help` or `Client::kick` once.
    pub fn on_ready_unhurried(self, call: impl FnOnce(Result<T>, &mut Wakes) + Send + 'static) {
        self.call_when_ready(call);
    }

    /// Registers the callback. Returns true if the result was ready and the callback has run.
    fn call_when_ready(mut self, call: impl FnOnce(Result<T>, &mut Wakes) + Send + 'static) -> bool {
        let slot = match self.take() {
            Ok(result) => {
                call(result, &mut Wakes::default());
                return true;
            }
            Err(slot) => slot,
        };
        let mut state = slot.state.lock();
        match std::mem::replace(&mut *state, SlotState::Done) {
            SlotState::Ready(result) => {
                drop(state);
                call(result, &mut Wakes::default());
                true
            }
            SlotState::Empty | SlotState::Joined(_) | SlotState::Polled(_) => {
                *state = SlotState::Callback(Box::new(call));
                false
            }
            SlotState::Waiting
            | SlotState::WaitingInGroup(_)
            | SlotState::AskedToHelp
            | SlotState::ReadyAfterAsked(_)
            | SlotState::Callback(_)
            | SlotState::Done => {
                unreachable!("a result is awaited in only one way")
            }
        }
    }
}

impl<T: Send + 'static> Pending<T> {
    /// Passes a successful result to `f`, which completes the returned `Pending`, possibly later.
    #[doc(hidden)]
    pub fn then_with<U: Send + 'static>(
        mut self,
        f: impl FnOnce(T, Completer<U>, &mut Wakes) + Send + 'static,
    ) -> Pending<U> {
        let (completer, mapped) = pending(self.helper.take());
        self.on_ready_among(move |result, wakes| match result {
            Ok(result) => f(result, completer, wakes),
            Err(error) => completer.complete_with(Err(error), wakes),
        });
        mapped
    }

    /// Maps a successful result with `f`. Errors pass through.
    pub fn then<U: Send + 'static>(self, f: impl FnOnce(T) -> Result<U> + Send + 'static) -> Pending<U> {
        let will_retry = self.will_retry;
        let mut mapped = match self.now() {
            Ok(result) => Pending::ready(result.and_then(f)),
            Err(mut source) => {
                let (completer, mapped) = pending(source.helper.take());
                source.on_ready_among(move |result, wakes| completer.complete_with(result.and_then(f), wakes));
                mapped
            }
        };
        mapped.will_retry = will_retry;
        mapped
    }

    /// Waits for all results. Yields their values in the order of `all`, or the first error in that
    /// order.
    pub fn all(all: Vec<Pending<T>>) -> Pending<Vec<T>> {
        if all.is_empty() {
            return Pending::ready(Ok(Vec::new()));
        }
        let (completer, mut combined) = pending(None);
        combined.will_retry = all.iter().any(|each| each.will_retry);
        let results: Vec<Option<Result<T>>> = all.iter().map(|_| None).collect();
        let progress = Arc::new(Mutex::new((all.len(), results, Some(completer))));
        for (at, each) in all.into_iter().enumerate() {
            let progress = Arc::clone(&progress);
            each.on_ready_among(move |result, wakes| {
                let mut progress = progress.lock();
                progress.0 -= 1;
                progress.1[at] = Some(result);
                if progress.0 > 0 {
                    return;
                }
                let results = std::mem::take(&mut progress.1);
                let completer = progress.2.take();
                drop(progress);
                if let Some(completer) = completer {
                    completer.complete_with(results.into_iter().flatten().collect(), wakes);
                }
            });
        }
        combined
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        let slot = match self.take() {
            Ok(result) => return Poll::Ready(result),
            Err(slot) => slot,
        };
        let mut state = slot.state.lock();
        match std::mem::replace(&mut *state, SlotState::Done) {
            SlotState::Ready(result) => Poll::Ready(result),
            SlotState::Empty | SlotState::Joined(_) | SlotState::Polled(_) => {
                *state = SlotState::Polled(cx.waker().clone());
                drop(state);
                self.source = Source::Slot(slot);
                if let Some(helper) = self.helper.take() {
                    helper.kick();
                }
                Poll::Pending
            }
            SlotState::Done => panic!("a Pending was polled after it completed"),
            SlotState::Waiting
            | SlotState::WaitingInGroup(_)
            | SlotState::AskedToHelp
            | SlotState::ReadyAfterAsked(_)
            | SlotState::Callback(_) => {
                unreachable!("a result is awaited in only one way")
            }
        }
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        // The write must still complete after its result is dropped.
        if let Some(helper) = self.helper.take()
            && !self.is_ready()
        {
            helper.kick();
        }
    }
}
