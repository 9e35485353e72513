//! The work of a command on a queue, a saga or a refill lease: a call of the engine.

use std::time::Duration;

use corering_engine::services::barrier::Barrier;
use corering_engine::services::{Call, Poll};

use super::operation::OpOutput;

pub struct ServiceCall {
    /// Never waits.
    pub call: Call<OpOutput>,
    pub kind: CallKind,
}

pub enum CallKind {
    /// A write that is useful without its reply, so that it can be deferred to a commit.
    Write,
    /// Returns messages, tasks or state.
    Fetch,
    /// Like `Fetch`. Outside `EXEC` and scripts, it waits this long for something to return.
    Wait(Poll<OpOutput>, Duration),
    Barrier(Barrier),
}
