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
mod busy;
mod cache;
#[allow(unsafe_code)]
mod call;
mod convert;
pub mod functions;
#[allow(unsafe_code)]
mod host;
mod json;
mod library;
mod msgpack;
#[allow(unsafe_code)]
mod native;
mod numbers;
#[allow(unsafe_code)]
mod owned_value;
mod pattern;
pub mod shebang;
mod strings;
mod structs;
mod vm;

use std::cell::RefCell;
use std::sync::Arc;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult};

pub use self::busy::{FunctionCall, KillResult, RunGuard};
pub use self::cache::{Scripts, Sha};
pub use self::host::{HostRequest, HostResponse};

use corering_resp::Protocol;

use self::vm::Vm;

/// Maximum nesting of tables when values are read or written.
const DEPTH_MAX: usize = 1000;
/// Maximum length in bytes of a script, and of a string that it builds.
const TEXT_LEN_MAX: usize = 512 << 20;
/// Size in bytes of a script's coroutine stack. Only the used part takes memory.
const STACK_LEN: usize = 8 << 20;
/// Maximum number of idle VMs that a thread keeps for reuse.
const POOL_MAX: usize = 2;

/// Why a script produced no reply.
#[derive(Clone, PartialEq, Debug)]
pub enum ScriptError {
    /// The error reply, starting with its code. As in Redis, the script's writes are not rolled
    /// back.
    Error(Vec<u8>),
    /// The host aborted the script.
    Aborted,
    /// The script exceeded its memory limit.
    OutOfMemory,
}

/// Settings shared by all VMs.
#[derive(Clone, Copy, Debug)]
pub struct VmConfig<'a> {
    pub memory_max: usize,
    pub redis_version: &'a str,
}

/// How a piece of Lua source is run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SourceKind {
    /// A script. Its return value is the reply.
    Script,
    /// A function library. The reply lists the name, description and flags of each function.
    Library,
    /// One function of a library. Each call sees the library's variables as they were after
    /// loading.
    Function(Vec<u8>),
}

/// The source to run, with its keys and arguments.
pub struct ScriptInput {
    pub kind: SourceKind,
    pub sha: Sha,
    pub source: Arc<[u8]>,
    pub keys: Vec<Vec<u8>>,
    pub args: Vec<Vec<u8>>,
    /// The protocol of the reply.
    pub protocol: Protocol,
}

/// A VM and the coroutine stack that its scripts run on.
struct VmSlot {
    vm: Vm,
    stack: DefaultStack,
}

thread_local! {
    static POOL: RefCell<Vec<VmSlot>> = const { RefCell::new(Vec::new()) };
}

type RunOutput = (Vm, Result<Vec<u8>, ScriptError>);

/// A running script.
pub struct Script {
    /// `None` once the script has finished.
    coroutine: Option<Coroutine<HostResponse, HostRequest, RunOutput, DefaultStack>>,
    memory_max: usize,
}

/// The result of resuming a script.
#[derive(Debug)]
pub enum ScriptStatus {
    Yielded(HostRequest),
    Finished(Result<Vec<u8>, ScriptError>),
}

impl Script {
    pub fn new(input: ScriptInput, config: &VmConfig<'_>) -> Result<Script, ScriptError> {
        let VmSlot { vm, stack } = acquire_vm(config)?;
        let coroutine = Coroutine::with_stack(stack, move |coroutine, _: HostResponse| {
            let result = vm.run(input, coroutine);
            (vm, result)
        });
        Ok(Script { coroutine: Some(coroutine), memory_max: config.memory_max })
    }

    /// Runs the script until it yields or finishes. The first call passes
    /// [`HostResponse::Continue`].
    pub fn resume(&mut self, response: HostResponse) -> ScriptStatus {
        let Some(coroutine) = &mut self.coroutine else { return ScriptStatus::Finished(Err(ScriptError::Aborted)) };
        match coroutine.resume(response) {
            CoroutineResult::Yield(request) => ScriptStatus::Yielded(request),
            CoroutineResult::Return((vm, result)) => {
                if let Some(coroutine) = self.coroutine.take()
                    && vm.is_reusable(self.memory_max)
                {
                    release_vm(VmSlot { vm, stack: coroutine.into_stack() });
                }
                ScriptStatus::Finished(result)
            }
        }
    }
}

/// Aborts an unfinished script, because its stack cannot be freed while it holds Lua frames.
impl Drop for Script {
    fn drop(&mut self) {
        while self.coroutine.as_ref().is_some_and(Coroutine::started) {
            self.resume(HostResponse::Abort);
        }
    }
}

fn acquire_vm(config: &VmConfig<'_>) -> Result<VmSlot, ScriptError> {
    let pooled = POOL.with_borrow_mut(Vec::pop);
    if let Some(pooled) = pooled.filter(|pooled| pooled.vm.is_reusable(config.memory_max)) {
        return Ok(pooled);
    }
    let startup_error =
        |reason: String| ScriptError::Error(format!("ERR cannot create a Lua VM: {reason}").into_bytes());
    let stack = DefaultStack::new(STACK_LEN).map_err(|error| startup_error(error.to_string()))?;
    Ok(VmSlot { vm: Vm::new(config).map_err(|error| startup_error(error.to_string()))?, stack })
}

fn release_vm(slot: VmSlot) {
    POOL.with_borrow_mut(|pool| {
        if pool.len() < POOL_MAX {
            pool.push(slot);
        }
    });
}

/// Checks that a script compiles. The error holds the reply for the client.
pub fn check_syntax(sha: &Sha, source: &[u8], config: &VmConfig<'_>) -> Result<(), ScriptError> {
    let slot = acquire_vm(config)?;
    let compiled = slot.vm.compile(sha, source, &SourceKind::Script).map(drop);
    release_vm(slot);
    compiled
}

/// Drops this thread's idle VMs and their compiled scripts.
pub fn clear_vm_pool() {
    POOL.take();
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
