//! The answer to a write that is under way: a future, a blocking wait, or a call when it is there.
//!
//! Guards: an answer is given exactly once; whoever gives up waiting leaves nothing behind but the write itself.
//! A thread that waits for its own write may perform the flush itself ([`Helper`]), which spares two wake-ups.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::crowd::{Crowd, Wakes};
use super::sync::{Condvar, Mutex};
use crate::error::{Error, Result};

/// What brings a pending answer nearer.
pub trait Helper: Send + Sync {
    /// Do, in the calling thread, what the answer waits for, if nobody else does; returns when there is nothing to do.
    fn help(&self, ready: &dyn Fn() -> bool);
    /// See to it that somebody else does.
    fn kick(&self);
    /// The thread was called to do what others wait for, too, and has its answer: somebody else is to do it.
    fn pass_on(&self);
}

/// A thread that sleeps until it has its answer.
pub trait Sleeper: Send + Sync {
    /// Have it sleep with others, if it does not sleep yet. It cannot be called then.
    fn join(&self, crowd: &Arc<Crowd>);
    /// Have it do what its answer waits for. False if it does not sleep, or was called already.
    fn call(&self) -> bool;
}

type OnReady<T> = Box<dyn FnOnce(Result<T>, &mut Wakes) + Send>;

enum State<T> {
    Empty,
    /// A thread that comes to sleep is to do so with others.
    Joined(Arc<Crowd>),
    Polled(Waker),
    /// A thread sleeps.
    Waiting,
    /// It does so with others.
    Among(Arc<Crowd>),
    /// It is to help before it sleeps on.
    Called,
    Callback(OnReady<T>),
    Ready(Result<T>),
    /// It has its answer, and was called before.
    Relieved(Result<T>),
    Done,
}

struct Slot<T> {
    /// Whoever waits has a [`Helper`].
    can_help: bool,
    state: Mutex<State<T>>,
    arrived: Condvar,
}

/// The giving end. Dropped without an answer it gives [`Error::Closed`].
pub struct Completer<T> {
    slot: Option<Arc<Slot<T>>>,
}

/// The waiting end.
#[must_use = "a write is answered through this; wait for it, or drop it on purpose"]
pub struct Pending<T> {
    source: Source<T>,
    helper: Option<Arc<dyn Helper>>,
    /// It found no room, and comes again.
    pub comes_again: bool,
}

/// Where an answer is.
enum Source<T> {
    /// There already: most are when nothing has to be durable, and cost no slot.
    Here(Result<T>),
    Slot(Arc<Slot<T>>),
    Given,
}

/// It is moved freely; nothing points into it.
impl<T> Unpin for Pending<T> {}

/// Both ends of an answer to come.
pub fn pending<T>(helper: Option<Arc<dyn Helper>>) -> (Completer<T>, Pending<T>) {
    let can_help = helper.is_some();
    let slot = Arc::new(Slot { can_help, state: Mutex::new(State::Empty), arrived: Condvar::new() });
    (Completer { slot: Some(Arc::clone(&slot)) }, Pending { source: Source::Slot(slot), helper, comes_again: false })
}

impl<T> Completer<T> {
    pub fn complete(self, result: Result<T>) {
        self.complete_with(result, &mut Wakes::default());
    }

    /// A thread that waits with others is woken with them.
    pub fn complete_with(mut self, result: Result<T>, wakes: &mut Wakes) {
        self.give(result, wakes);
    }

    fn give(&mut self, result: Result<T>, wakes: &mut Wakes) {
        let Some(slot) = self.slot.take() else { return };
        let mut state = slot.state.lock();
        match std::mem::replace(&mut *state, State::Done) {
            State::Empty | State::Joined(_) => *state = State::Ready(result),
            State::Among(crowd) => {
                *state = State::Ready(result);
                drop(state);
                wakes.add(&crowd);
            }
            State::Polled(waker) => {
                *state = State::Ready(result);
                drop(state);
                waker.wake();
            }
            State::Waiting => {
                *state = State::Ready(result);
                drop(state);
                slot.arrived.notify_one();
            }
            State::Called => {
                *state = State::Relieved(result);
                drop(state);
                slot.arrived.notify_one();
            }
            State::Callback(call) => {
                drop(state);
                call(result, wakes);
            }
            State::Ready(_) | State::Relieved(_) => unreachable!("an answer is given once"),
            // Nobody waits any more.
            State::Done => {}
        }
    }
}

impl<T: Send + 'static> Completer<T> {
    /// Who may sleep until this is completed, and could help meanwhile.
    pub fn sleeper(&self) -> Option<Arc<dyn Sleeper>> {
        let slot = self.slot.as_ref().filter(|slot| slot.can_help)?;
        Some(Arc::clone(slot) as Arc<dyn Sleeper>)
    }
}

impl<T> Slot<T> {
    fn is_ready(&self) -> bool {
        matches!(*self.state.lock(), State::Ready(_) | State::Relieved(_))
    }

    /// Have the waiting thread do what brings the answer.
    fn help(&self, helper: &dyn Helper) {
        if !self.is_ready() {
            helper.help(&|| self.is_ready());
        }
    }
}

impl<T: Send> Sleeper for Slot<T> {
    fn join(&self, crowd: &Arc<Crowd>) {
        let mut state = self.state.lock();
        if matches!(*state, State::Empty) {
            *state = State::Joined(Arc::clone(crowd));
        }
    }

    fn call(&self) -> bool {
        let mut state = self.state.lock();
        let sleeps = matches!(*state, State::Waiting);
        if sleeps {
            *state = State::Called;
            drop(state);
            self.arrived.notify_one();
        }
        sleeps
    }
}

impl<T> Drop for Completer<T> {
    fn drop(&mut self) {
        self.give(Err(Error::Closed), &mut Wakes::default());
    }
}

impl<T> Pending<T> {
    /// An answer that is there already.
    pub fn ready(result: Result<T>) -> Pending<T> {
        Pending { source: Source::Here(result), helper: None, comes_again: false }
    }

    pub fn is_ready(&self) -> bool {
        match &self.source {
            Source::Here(_) | Source::Given => true,
            Source::Slot(slot) => slot.is_ready(),
        }
    }

    /// The answer, if nothing had to be waited for; else this again.
    pub fn now(mut self) -> std::result::Result<Result<T>, Pending<T>> {
        match self.take() {
            Ok(result) => Ok(result),
            Err(slot) => {
                self.source = Source::Slot(slot);
                Err(self)
            }
        }
    }

    /// The answer, or where it will come to. Whoever does not wait there gives the slot back.
    fn take(&mut self) -> std::result::Result<Result<T>, Arc<Slot<T>>> {
        match std::mem::replace(&mut self.source, Source::Given) {
            Source::Here(result) => Ok(result),
            Source::Slot(slot) => Err(slot),
            Source::Given => panic!("an answer was asked for after it was given"),
        }
    }

    /// Whether what the calling thread asks for from now on comes behind this. If not, it may overtake it until there is an answer: a step
    /// over several shards that found no room in one of them.
    pub fn has_place(&self) -> bool {
        !self.comes_again
    }

    /// Do in this thread what the answer waits for, as far as nobody else does it: the flush of its batch, for one. Returns without
    /// waiting for anybody; the answer may be there then.
    pub fn help(&mut self) {
        if let (Some(helper), Source::Slot(slot)) = (self.helper.take(), &self.source) {
            slot.help(&*helper);
        }
    }

    /// Wait in this thread. Must not be called on a shard's own thread, which would wait for itself.
    pub fn wait(mut self) -> Result<T> {
        let slot = match self.take() {
            Ok(result) => return result,
            Err(slot) => slot,
        };
        let helper = self.helper.take();
        let help = || helper.iter().for_each(|helper| slot.help(&**helper));
        help();
        let mut state = slot.state.lock();
        loop {
            match std::mem::replace(&mut *state, State::Waiting) {
                State::Ready(result) => {
                    *state = State::Done;
                    return result;
                }
                State::Relieved(result) => {
                    *state = State::Done;
                    drop(state);
                    helper.iter().for_each(|helper| helper.pass_on());
                    return result;
                }
                State::Called => {
                    drop(state);
                    help();
                    state = slot.state.lock();
                }
                State::Empty | State::Waiting => slot.arrived.wait(&mut state),
                State::Joined(crowd) | State::Among(crowd) => {
                    let looked = crowd.look();
                    *state = State::Among(Arc::clone(&crowd));
                    drop(state);
                    crowd.sleep(looked);
                    state = slot.state.lock();
                }
                State::Polled(_) | State::Callback(_) | State::Done => {
                    unreachable!("an answer is awaited in one way")
                }
            }
        }
    }

    /// Have `call` called with the answer: at once in this thread if it is there, else in the thread that completes it.
    /// It must be quick and must not block.
    pub fn on_ready(self, call: impl FnOnce(Result<T>) + Send + 'static) {
        self.on_ready_among(move |result, _wakes| call(result));
    }

    /// As [`Pending::on_ready`], with a place for what is to be woken once the answers that come with this one are given, too.
    pub fn on_ready_among(mut self, call: impl FnOnce(Result<T>, &mut Wakes) + Send + 'static) {
        let helper = self.helper.take();
        if !self.call_when_ready(call)
            && let Some(helper) = helper
        {
            helper.kick();
        }
    }

    /// As [`Pending::on_ready_among`], for whoever asks for several answers: nobody is told to bring this one nearer. That is for
    /// `Client::help` or `Client::kick`, once all were asked for.
    pub fn on_ready_unhurried(self, call: impl FnOnce(Result<T>, &mut Wakes) + Send + 'static) {
        self.call_when_ready(call);
    }

    /// False if the answer is not there yet.
    fn call_when_ready(mut self, call: impl FnOnce(Result<T>, &mut Wakes) + Send + 'static) -> bool {
        let slot = match self.take() {
            Ok(result) => {
                call(result, &mut Wakes::default());
                return true;
            }
            Err(slot) => slot,
        };
        let mut state = slot.state.lock();
        match std::mem::replace(&mut *state, State::Done) {
            State::Ready(result) => {
                drop(state);
                call(result, &mut Wakes::default());
                true
            }
            State::Empty | State::Joined(_) | State::Polled(_) => {
                *state = State::Callback(Box::new(call));
                false
            }
            State::Waiting
            | State::Among(_)
            | State::Called
            | State::Relieved(_)
            | State::Callback(_)
            | State::Done => {
                unreachable!("an answer is awaited in one way")
            }
        }
    }
}

impl<T: Send + 'static> Pending<T> {
    /// The answer that `f` makes of this one.
    pub fn then<U: Send + 'static>(self, f: impl FnOnce(T) -> Result<U> + Send + 'static) -> Pending<U> {
        let comes_again = self.comes_again;
        let mut answer = match self.now() {
            Ok(result) => Pending::ready(result.and_then(f)),
            Err(mut to_come) => {
                let (completer, answer) = pending(to_come.helper.take());
                to_come.on_ready_among(move |result, wakes| completer.complete_with(result.and_then(f), wakes));
                answer
            }
        };
        answer.comes_again = comes_again;
        answer
    }

    /// All answers, in the order of `all`, or the first error of them.
    pub fn all(all: Vec<Pending<T>>) -> Pending<Vec<T>> {
        if all.is_empty() {
            return Pending::ready(Ok(Vec::new()));
        }
        let (completer, mut answer) = pending(None);
        answer.comes_again = all.iter().any(|each| each.comes_again);
        let answers: Vec<Option<Result<T>>> = all.iter().map(|_| None).collect();
        let left = Arc::new(Mutex::new((all.len(), answers, Some(completer))));
        for (at, each) in all.into_iter().enumerate() {
            let left = Arc::clone(&left);
            each.on_ready_among(move |result, wakes| {
                let mut left = left.lock();
                left.0 -= 1;
                left.1[at] = Some(result);
                if left.0 > 0 {
                    return;
                }
                let answers = std::mem::take(&mut left.1);
                let completer = left.2.take();
                drop(left);
                if let Some(completer) = completer {
                    completer.complete_with(answers.into_iter().flatten().collect(), wakes);
                }
            });
        }
        answer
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
        match std::mem::replace(&mut *state, State::Done) {
            State::Ready(result) => Poll::Ready(result),
            State::Empty | State::Joined(_) | State::Polled(_) => {
                *state = State::Polled(cx.waker().clone());
                drop(state);
                self.source = Source::Slot(slot);
                if let Some(helper) = self.helper.take() {
                    helper.kick();
                }
                Poll::Pending
            }
            State::Done => panic!("an answer was polled after it was given"),
            State::Waiting | State::Among(_) | State::Called | State::Relieved(_) | State::Callback(_) => {
                unreachable!("an answer is awaited in one way")
            }
        }
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        // Whoever drops an answer still wants the write.
        if let Some(helper) = self.helper.take()
            && !self.is_ready()
        {
            helper.kick();
        }
    }
}
