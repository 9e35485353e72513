//! Records a history: each call's invocation and completion, with their times.
//!
//! Guards: the invocation time is read before the request is sent, and the completion time after
//! the reply arrives, so the call took effect between the two. A call without a reply may take
//! effect at any time after its invocation, even after its process is gone, or never.
//!
//! Each client appends to its own list. Recording takes no lock and does not synchronize threads,
//! so it cannot hide memory ordering bugs in the system under test.

use std::cell::Cell;
use std::time::Instant;

/// How a call completed, as seen by its client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Completion<R> {
    Returned {
        at: u64,
        ret: R,
    },
    /// No reply, or one that leaves the outcome indeterminate.
    Unknown,
}

/// What a client learned about its call (Jepsen's `ok`, `fail` and `info`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallResult<R> {
    Ok(R),
    /// The call had no effect and never will.
    Failed,
    /// The call may have taken effect, or may do so later.
    Indeterminate,
}

/// One call of one client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call<O, R> {
    pub client: u32,
    pub key: u64,
    pub op: O,
    pub invoked: u64,
    pub completion: Completion<R>,
}

/// The calls of all clients, in no particular order.
pub type History<O, R> = Vec<Call<O, R>>;

/// A monotonic time source. Events with equal times count as concurrent.
pub trait Clock {
    fn now(&self) -> u64;
}

/// The machine's monotonic clock, in nanoseconds since this value was created.
#[derive(Clone, Copy)]
pub struct Monotonic(Instant);

impl Monotonic {
    pub fn start() -> Monotonic {
        Monotonic(Instant::now())
    }
}

impl Clock for Monotonic {
    fn now(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_nanos()).expect("a test ends within 500 years")
    }
}

/// A logical clock that counts its readings. It orders events exactly when all clients share one
/// thread, as in a simulation.
#[derive(Default)]
pub struct Ticks(Cell<u64>);

impl Clock for Ticks {
    fn now(&self) -> u64 {
        self.0.set(self.0.get() + 1);
        self.0.get()
    }
}

/// Records the calls of one client.
pub struct Client<C, O, R> {
    clock: C,
    number: u32,
    calls: Vec<Call<O, R>>,
    /// The last call has not completed yet.
    open: bool,
}

impl<C: Clock, O, R> Client<C, O, R> {
    pub fn new(clock: C, number: u32) -> Client<C, O, R> {
        Client { clock, number, calls: Vec::new(), open: false }
    }

    /// Records an invocation. Call it before the request is sent.
    pub fn invoke(&mut self, key: u64, op: O) {
        assert!(!self.open, "a client has one call at a time");
        self.open = true;
        self.calls.push(Call {
            client: self.number,
            key,
            op,
            invoked: self.clock.now(),
            completion: Completion::Unknown,
        });
    }

    fn finish_last(&mut self) -> &mut Call<O, R> {
        assert!(std::mem::take(&mut self.open), "a call completes only once");
        self.calls.last_mut().expect("a call was invoked")
    }

    /// Records a completion. Call it after the reply has arrived.
    pub fn complete(&mut self, complete: CallResult<R>) {
        let at = self.clock.now();
        match complete {
            CallResult::Ok(ret) => self.finish_last().completion = Completion::Returned { at, ret },
            CallResult::Failed => {
                self.finish_last();
                self.calls.pop();
            }
            CallResult::Indeterminate => {
                self.finish_last();
            }
        }
    }

    /// Returns the recorded calls. The outcome of a call that has not completed is unknown.
    pub fn into_calls(self) -> Vec<Call<O, R>> {
        self.calls
    }

    pub fn calls(&self) -> &[Call<O, R>] {
        &self.calls
    }
}

impl<T: Clock + ?Sized> Clock for std::rc::Rc<T> {
    fn now(&self) -> u64 {
        (**self).now()
    }
}
