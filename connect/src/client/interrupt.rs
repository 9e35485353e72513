//! Lets a program end its thread's wait for a server, for example at Ctrl-C.
//!
//! Guards: the check runs without any lock of the connection, and only in a call that has waited.

use std::cell::Cell;

/// Says whether the calling thread should stop waiting.
pub type InterruptCheck = extern "C" fn() -> bool;

thread_local! {
    static CHECK: Cell<Option<InterruptCheck>> = const { Cell::new(None) };
}

/// Sets a function that this thread calls about ten times a second while it waits for a server.
/// When that returns true, the call ends as if the server had not answered in time.
pub fn set_interrupt_check(check: Option<InterruptCheck>) {
    CHECK.set(check);
}

pub(super) fn is_interrupted() -> bool {
    CHECK.get().is_some_and(|check| check())
}
