//! The Lua 5.1 sandbox that runs EVAL scripts and FCALL functions.
//!
//! Guards: a script runs to completion, however long it takes, while its thread keeps serving other
//! clients. It can be aborted at any point, even inside a pattern match. Its memory and recursion
//! depth are bounded.
//! Does not: know about commands or the database. The host (the task that runs the script) provides
//! both.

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

/// Maximum nesting of tables when values are read or written.
const DEPTH_MAX: usize = 1000;
/// Maximum length in bytes of a script, and of a string that it builds.
const TEXT_LEN_MAX: usize = 512 << 20;
/// Size in bytes of a script's coroutine stack. Only the used part takes memory.
const STACK_LEN: usize = 8 << 20;
/// Maximum number of idle VMs that a thread keeps for reuse.
const KEPT_MAX: usize = 2;

/// Why a script produced no reply.
#[derive(Clone, PartialEq, Debug)]
pub enum Failure {
    /// The error reply, starting with its code. As in Redis, the script's writes are not rolled
    /// back.
    Error(Vec<u8>),
    /// The host aborted the script.
    Stopped,
    /// The script exceeded its memory limit.
    NoMemory,
}

/// Settings shared by all VMs.
#[derive(Clone, Copy, Debug)]
pub struct Setup<'a> {
    pub memory_max: usize,
    pub redis_version: &'a str,
}

/// How a piece of Lua source is run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Of {
    /// A script. Its return value is the reply.
    Script,
    /// A function library. The reply lists the name, description and flags of each function.
    Library,
    /// One function of a library. Each call sees the library's variables as they were after
    /// loading.
    Function(Vec<u8>),
}

/// The source to run, with its keys and arguments.
pub struct Given {
    pub of: Of,
    pub sha: Sha,
    pub source: Arc<[u8]>,
    pub keys: Vec<Vec<u8>>,
    pub args: Vec<Vec<u8>>,
    /// The protocol of the reply.
    pub protocol: Protocol,
}

/// A VM and the coroutine stack that its scripts run on.
struct Place {
    machine: Machine,
    stack: DefaultStack,
}

thread_local! {
    static KEPT: RefCell<Vec<Place>> = const { RefCell::new(Vec::new()) };
}

type Ended = (Machine, Result<Vec<u8>, Failure>);

/// A running script.
pub struct Script {
    /// `None` once the script has finished.
    side: Option<Coroutine<Answer, Ask, Ended, DefaultStack>>,
    memory_max: usize,
}

/// The result of resuming a script.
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

    /// Runs the script until it yields or finishes. The first call passes
    /// [`HostResponse::Continue`].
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

/// Aborts an unfinished script, because its stack cannot be freed while it holds Lua frames.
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
    let failed = |why: String| Failure::Error(format!("ERR cannot create a Lua VM: {why}").into_bytes());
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

/// Checks that a script compiles. The error holds the reply for the client.
pub fn check(sha: &Sha, source: &[u8], setup: &Setup<'_>) -> Result<(), Failure> {
    let place = place(setup)?;
    let compiled = place.machine.compile(sha, source, &Of::Script).map(drop);
    keep(place);
    compiled
}

/// Drops this thread's idle VMs and their compiled scripts.
pub fn forget() {
    KEPT.take();
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
