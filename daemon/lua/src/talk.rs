//! The channel between a running script and its host, the task that runs it.
//!
//! Guards: a script runs as a coroutine on its own stack. It yields for each request and at
//! intervals, so its thread keeps serving other clients. An aborted script makes no further
//! requests, and [`HostChannel::should_continue`] keeps returning false.

use std::cell::Cell;
use std::ptr;

use corering_resp::{Protocol, Value};
use corosensei::Yielder;

/// A script's request to its host.
#[derive(Debug)]
pub enum Ask {
    /// Run a command and reply in this protocol.
    Call { words: Vec<Vec<u8>>, protocol: Protocol },
    /// Check whether the ACL permits a command. The reply is an integer, or an error for an unknown
    /// command.
    Check { words: Vec<Vec<u8>> },
    /// Let other tasks run.
    Pause,
}

#[derive(Debug)]
pub enum Answer {
    GoOn,
    Reply(Value),
    /// Abort the script. Nothing that it does takes effect.
    End,
}

pub type Side = Yielder<Answer, Ask>;

/// The script's end of the channel.
pub struct Talk {
    /// Null while no script runs.
    side: Cell<*const Side>,
    ended: Cell<bool>,
}

impl Talk {
    pub fn new() -> Talk {
        Talk { side: Cell::new(ptr::null()), ended: Cell::new(false) }
    }

    /// Runs `f`, during which requests go through `yielder`.
    pub fn with<T>(&self, side: &Side, f: impl FnOnce() -> T) -> T {
        struct Over<'a>(&'a Cell<*const Side>);
        impl Drop for Over<'_> {
            fn drop(&mut self) {
                self.0.set(ptr::null());
            }
        }
        self.side.set(side);
        self.ended.set(false);
        let _over = Over(&self.side);
        f()
    }

    fn ask(&self, ask: Ask) -> Option<Answer> {
        if self.ended.get() {
            return None;
        }
        // SAFETY: `with_yielder` sets the pointer and clears it before the yielder's borrow ends.
        let side = unsafe { self.side.get().as_ref() }?;
        match side.suspend(ask) {
            Answer::End => {
                self.ended.set(true);
                None
            }
            answer => Some(answer),
        }
    }

    /// Runs a command. Returns `None` if the script was aborted.
    pub fn call(&self, words: Vec<Vec<u8>>, protocol: Protocol) -> Option<Value> {
        self.reply(Ask::Call { words, protocol })
    }

    /// Checks a command against the ACL. Returns `None` if the script was aborted.
    pub fn check(&self, words: Vec<Vec<u8>>) -> Option<Value> {
        self.reply(Ask::Check { words })
    }

    fn reply(&self, ask: Ask) -> Option<Value> {
        match self.ask(ask)? {
            Answer::Reply(value) => Some(value),
            Answer::GoOn | Answer::End => None,
        }
    }

    /// Yields to other tasks. Returns false if the script was aborted.
    pub fn goes_on(&self) -> bool {
        self.side.get().is_null() || self.ask(Ask::Pause).is_some()
    }

    pub fn has_ended(&self) -> bool {
        self.ended.get()
    }
}
