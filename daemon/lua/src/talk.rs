//! How a running script speaks with the task that runs it.
//!
//! Guards: a script runs on a stack of its own and leaves it whenever it wants something, or has run for a while; so its thread goes on with
//! others. One that is told to end is asked nothing more, and every look at [`Talk::goes_on`] says so.

use std::cell::Cell;
use std::ptr;

use corering_resp::{Protocol, Value};
use corosensei::Yielder;

/// What a script wants.
#[derive(Debug)]
pub enum Ask {
    /// Run a command, and answer in this protocol.
    Call { words: Vec<Vec<u8>>, protocol: Protocol },
    /// Whether the client may run a command: answered by a number, or an error if there is none.
    Check { words: Vec<Vec<u8>> },
    /// Only a moment for others.
    Pause,
}

#[derive(Debug)]
pub enum Answer {
    GoOn,
    Reply(Value),
    /// The script has to end; nothing that it does counts.
    End,
}

pub type Side = Yielder<Answer, Ask>;

/// The script's end.
pub struct Talk {
    /// Null while no script runs.
    side: Cell<*const Side>,
    ended: Cell<bool>,
}

impl Talk {
    pub fn new() -> Talk {
        Talk { side: Cell::new(ptr::null()), ended: Cell::new(false) }
    }

    /// Run `f`, which may ask.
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
        // SAFETY: set by `with`, which clears it before what it points to is gone.
        let side = unsafe { self.side.get().as_ref() }?;
        match side.suspend(ask) {
            Answer::End => {
                self.ended.set(true);
                None
            }
            answer => Some(answer),
        }
    }

    /// `None`: the script has to end.
    pub fn call(&self, words: Vec<Vec<u8>>, protocol: Protocol) -> Option<Value> {
        self.reply(Ask::Call { words, protocol })
    }

    /// As [`Talk::call`].
    pub fn check(&self, words: Vec<Vec<u8>>) -> Option<Value> {
        self.reply(Ask::Check { words })
    }

    fn reply(&self, ask: Ask) -> Option<Value> {
        match self.ask(ask)? {
            Answer::Reply(value) => Some(value),
            Answer::GoOn | Answer::End => None,
        }
    }

    /// Let others have their turn. False: the script has to end.
    pub fn goes_on(&self) -> bool {
        self.side.get().is_null() || self.ask(Ask::Pause).is_some()
    }

    pub fn has_ended(&self) -> bool {
        self.ended.get()
    }
}
