//! Scripts in Lua 5.1, in a box: what EVAL runs.
//!
//! Guards: a script runs to its end, however long that takes, and its thread goes on with others meanwhile; it can be ended wherever it
//! is, also within a pattern; its memory and its depth are bounded.
//! Does not: know what a command is, or a database. Whoever runs a script is asked for both.

#![deny(unsafe_code)]

mod arguments;
mod bits;
mod cache;
mod convert;
pub mod functions;
mod json;
mod library;
mod machine;
mod msgpack;
#[allow(unsafe_code)]
mod native;
mod numbers;
mod pattern;
#[allow(unsafe_code)]
mod plain;
mod running;
pub mod shebang;
mod strings;
mod structs;
#[allow(unsafe_code)]
mod talk;

use std::cell::RefCell;
use std::sync::Arc;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult};

pub use self::cache::{Scripts, Sha};
pub use self::running::{Called, Kill, Run};
pub use self::talk::{Answer, Ask};

use corering_resp::Protocol;

use self::machine::Machine;

/// Tables within tables, where data are read or written.
const DEPTH_MAX: usize = 1000;
/// Bytes of one text that a script makes, and of a script.
const TEXT_LEN_MAX: usize = 512 << 20;
/// Bytes of a script's own stack. Only what is used of it takes memory.
const STACK_LEN: usize = 8 << 20;
/// Machines that a thread keeps for the next scripts.
const KEPT_MAX: usize = 2;

/// Why a script has no answer.
#[derive(Clone, PartialEq, Debug)]
pub enum Failure {
    /// What the client is told, from the error's code on. What the script did stays, as in Redis.
    Error(Vec<u8>),
    /// It was told to end.
    Stopped,
    /// It wanted more memory than there is for it.
    NoMemory,
}

/// What all machines have in common.
#[derive(Clone, Copy, Debug)]
pub struct Setup<'a> {
    pub memory_max: usize,
    pub redis_version: &'a str,
}

/// What a source is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Of {
    /// It is run, and what it returns is its reply.
    Script,
    /// A library of functions. Its reply tells which they are: for each its name, its description and its flags.
    Library,
    /// A library, of which one function is run. Each call finds the library's variables as they were after loading.
    Function(Vec<u8>),
}

/// What is run, on what.
pub struct Given {
    pub of: Of,
    pub sha: Sha,
    pub source: Arc<[u8]>,
    pub keys: Vec<Vec<u8>>,
    pub args: Vec<Vec<u8>>,
    /// How its reply is written.
    pub protocol: Protocol,
}

/// A machine, and the stack that scripts run on in it.
struct Place {
    machine: Machine,
    stack: DefaultStack,
}

thread_local! {
    static KEPT: RefCell<Vec<Place>> = const { RefCell::new(Vec::new()) };
}

type Ended = (Machine, Result<Vec<u8>, Failure>);

/// A script on its way.
pub struct Script {
    /// `None` once it has ended.
    side: Option<Coroutine<Answer, Ask, Ended, DefaultStack>>,
    memory_max: usize,
}

/// What comes next.
#[derive(Debug)]
pub enum Next {
    Asks(Ask),
    Ended(Result<Vec<u8>, Failure>),
}

impl Script {
    pub fn new(given: Given, setup: &Setup<'_>) -> Result<Script, Failure> {
        let Place { machine, stack } = place(setup)?;
        let side = Coroutine::with_stack(stack, move |side, _: Answer| {
            let ran = machine.run(given, side);
            (machine, ran)
        });
        Ok(Script { side: Some(side), memory_max: setup.memory_max })
    }

    /// Run it until it asks for something; first with [`Answer::GoOn`].
    pub fn go_on(&mut self, answer: Answer) -> Next {
        let Some(side) = &mut self.side else { return Next::Ended(Err(Failure::Stopped)) };
        match side.resume(answer) {
            CoroutineResult::Yield(ask) => Next::Asks(ask),
            CoroutineResult::Return((machine, ended)) => {
                if let Some(side) = self.side.take()
                    && machine.can_be_used_again(self.memory_max)
                {
                    keep(Place { machine, stack: side.into_stack() });
                }
                Next::Ended(ended)
            }
        }
    }
}

/// One that nobody waits for any more ends here: its stack cannot be given up while Lua is on it.
impl Drop for Script {
    fn drop(&mut self) {
        while self.side.as_ref().is_some_and(Coroutine::started) {
            self.go_on(Answer::End);
        }
    }
}

fn place(setup: &Setup<'_>) -> Result<Place, Failure> {
    let kept = KEPT.with_borrow_mut(Vec::pop);
    if let Some(kept) = kept.filter(|kept| kept.machine.can_be_used_again(setup.memory_max)) {
        return Ok(kept);
    }
    let failed = |why: String| Failure::Error(format!("ERR no script can run: {why}").into_bytes());
    let stack = DefaultStack::new(STACK_LEN).map_err(|error| failed(error.to_string()))?;
    Ok(Place { machine: Machine::new(setup).map_err(|error| failed(error.to_string()))?, stack })
}

fn keep(place: Place) {
    KEPT.with_borrow_mut(|kept| {
        if kept.len() < KEPT_MAX {
            kept.push(place);
        }
    });
}

/// Whether a script can be compiled; what the client is told if not.
pub fn check(sha: &Sha, source: &[u8], setup: &Setup<'_>) -> Result<(), Failure> {
    let place = place(setup)?;
    let compiled = place.machine.compile(sha, source, &Of::Script).map(drop);
    keep(place);
    compiled
}

/// Compiled scripts are forgotten, by this thread.
pub fn forget() {
    KEPT.take();
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
