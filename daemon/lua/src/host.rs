//! The channel between a running script and its host, the task that runs it.
//!
//! Guards: a script runs as a coroutine on its own stack. It yields for each request and at
//! intervals, so its thread keeps serving other clients. An aborted script makes no further
//! requests, and [`HostChannel::should_continue`] keeps returning false.

use std::cell::Cell;
use std::ptr;

use corering_resp::{OwnedRequest, Protocol, Value};
use corosensei::Yielder;

/// A script's request to its host.
#[derive(Debug)]
pub enum HostRequest {
    /// Run a command and reply in this protocol.
    Call { args: OwnedRequest, protocol: Protocol },
    /// Check whether the ACL permits a command. The reply is an integer, or an error for an unknown
    /// command.
    AclCheck { args: Vec<Vec<u8>> },
    /// Let other tasks run.
    Yield,
}

#[derive(Debug)]
pub enum HostResponse {
    Continue,
    Reply(Value),
    /// Abort the script. Nothing that it does takes effect.
    Abort,
}

pub type HostYielder = Yielder<HostResponse, HostRequest>;

/// The script's end of the channel.
pub struct HostChannel {
    /// Null while no script runs.
    yielder: Cell<*const HostYielder>,
    aborted: Cell<bool>,
}

impl HostChannel {
    pub fn new() -> HostChannel {
        HostChannel { yielder: Cell::new(ptr::null()), aborted: Cell::new(false) }
    }

    /// Runs `f`, during which requests go through `yielder`.
    pub fn with_yielder<T>(&self, yielder: &HostYielder, f: impl FnOnce() -> T) -> T {
        struct ClearOnDrop<'a>(&'a Cell<*const HostYielder>);
        impl Drop for ClearOnDrop<'_> {
            fn drop(&mut self) {
                self.0.set(ptr::null());
            }
        }
        self.yielder.set(yielder);
        self.aborted.set(false);
        let _guard = ClearOnDrop(&self.yielder);
        f()
    }

    fn request(&self, request: HostRequest) -> Option<HostResponse> {
        if self.aborted.get() {
            return None;
        }
        // SAFETY: `with_yielder` sets the pointer and clears it before the yielder's borrow ends.
        let yielder = unsafe { self.yielder.get().as_ref() }?;
        match yielder.suspend(request) {
            HostResponse::Abort => {
                self.aborted.set(true);
                None
            }
            response => Some(response),
        }
    }

    /// Runs a command. Returns `None` if the script was aborted.
    pub fn call(&self, args: OwnedRequest, protocol: Protocol) -> Option<Value> {
        self.request_reply(HostRequest::Call { args, protocol })
    }

    /// Checks a command against the ACL. Returns `None` if the script was aborted.
    pub fn acl_check(&self, args: Vec<Vec<u8>>) -> Option<Value> {
        self.request_reply(HostRequest::AclCheck { args })
    }

    fn request_reply(&self, request: HostRequest) -> Option<Value> {
        match self.request(request)? {
            HostResponse::Reply(value) => Some(value),
            HostResponse::Continue | HostResponse::Abort => None,
        }
    }

    /// Yields to other tasks. Returns false if the script was aborted.
    pub fn should_continue(&self) -> bool {
        self.yielder.get().is_null() || self.request(HostRequest::Yield).is_some()
    }

    pub fn is_aborted(&self) -> bool {
        self.aborted.get()
    }
}
