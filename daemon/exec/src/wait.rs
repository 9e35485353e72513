//! Blocking commands: work that pops from keys, and waits if nothing is available.

use corering_engine::Tx;

use super::cell::Response;
use super::errors::CommandError;
use super::key_view::{CollectionType, KeyView};
use super::operation::{Notification, OpOutput, Operation, lift_engine_error};

/// The response of a pop attempt, if it found anything, and its notifications. An attempt that
/// finds nothing may still create a consumer.
pub type PopResult = (Option<Response>, Vec<Notification>);

/// Converts the result of a pop that has no effect unless it finds something.
pub fn pop_result(output: Option<OpOutput>) -> PopResult {
    output.map_or((None, Vec::new()), |(response, notifications)| (Some(response), notifications))
}

/// A waiter in a stream's consumer group. If one finds nothing, so do all with the same `group` and
/// `claim_ms`.
pub struct Consumer {
    pub group: Box<[u8]>,
    /// The consumer also claims pending entries that have been idle for this long.
    pub claim_ms: Option<u64>,
    /// Returns the wall-clock time at which the stream will have such an entry.
    pub claimable_ms: fn(&KeyView<'_>, &Consumer) -> Option<u64>,
}

/// The keys to pop from: `None` for all keys of the command, or the one key that became ready.
pub type ReadyKey<'k> = Option<&'k [u8]>;

/// Pops something if it is available. Clones, which retry later, share what the first attempt has
/// learned.
pub trait Pop: Send {
    fn pop(&mut self, tx: &mut Tx<'_>, ready_key: ReadyKey<'_>) -> Result<PopResult, CommandError>;
    fn clone_box(&self) -> Box<dyn Pop>;
}

impl<F: FnMut(&mut Tx<'_>, ReadyKey<'_>) -> Result<PopResult, CommandError> + Clone + Send + 'static> Pop for F {
    fn pop(&mut self, tx: &mut Tx<'_>, ready_key: ReadyKey<'_>) -> Result<PopResult, CommandError> {
        self(tx, ready_key)
    }

    fn clone_box(&self) -> Box<dyn Pop> {
        Box::new(self.clone())
    }
}

/// The deadline of a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitDeadline {
    /// Do not wait.
    Now,
    /// In milliseconds since the server's start.
    At(u64),
    Forever,
}

pub struct BlockingPop {
    pub value_type: CollectionType,
    /// Number of trailing keys that are not waited for, but may be modified.
    pub extra_key_count: usize,
    /// A consumer's wait also ends when one of its keys is deleted.
    pub consumer: Option<Consumer>,
    pub until: WaitDeadline,
    /// The encoded reply if nothing is available and the command cannot block, as in EXEC or a
    /// script.
    pub empty_reply: Vec<u8>,
    pub pop: Box<dyn Pop>,
}

impl BlockingPop {
    /// Converts the wait into an operation that never blocks.
    pub fn into_op(mut self) -> Operation {
        Box::new(move |tx| {
            let found = self.pop.pop(tx, None);
            lift_engine_error(found.map(|(response, notifications)| {
                (response.unwrap_or_else(|| Response::Raw(self.empty_reply.clone())), notifications)
            }))
        })
    }
}
