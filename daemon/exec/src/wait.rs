//! Blocking commands: work that pops from keys, and waits if nothing is available.

use corering_engine::Tx;

use super::cell::Answer;
use super::errors::CommandError;
use super::found::{Found, Type};
use super::steps::{Done, Step, Told, whole};

/// The response of a pop attempt, if it found anything, and its notifications. An attempt that
/// finds nothing may still create a consumer.
pub type Popped = (Option<Answer>, Vec<Told>);

/// Converts the result of a pop that has no effect unless it finds something.
pub fn popped(done: Option<Done>) -> Popped {
    done.map_or((None, Vec::new()), |(answer, told)| (Some(answer), told))
}

/// A waiter in a stream's consumer group. If one finds nothing, so do all with the same `group` and `claim_ms`.
pub struct Consumer {
    pub group: Box<[u8]>,
    /// The consumer also claims pending entries that have been idle for this long.
    pub claim_ms: Option<u64>,
    /// Returns the wall-clock time at which the stream will have such an entry.
    pub claimable_ms: fn(&Found<'_>, &Consumer) -> Option<u64>,
}

/// The keys to pop from: `None` for all keys of the command, or the one key that became ready.
pub type Of<'k> = Option<&'k [u8]>;

/// Pops something if it is available. Clones, which retry later, share what the first attempt has
/// learned.
pub trait Pop: Send {
    fn pop(&mut self, tx: &mut Tx<'_>, of: Of<'_>) -> Result<Popped, CommandError>;
    fn copy(&self) -> Box<dyn Pop>;
}

impl<F: FnMut(&mut Tx<'_>, Of<'_>) -> Result<Popped, CommandError> + Clone + Send + 'static> Pop for F {
    fn pop(&mut self, tx: &mut Tx<'_>, of: Of<'_>) -> Result<Popped, CommandError> {
        self(tx, of)
    }

    fn copy(&self) -> Box<dyn Pop> {
        Box::new(self.clone())
    }
}

/// The deadline of a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Until {
    /// Do not wait.
    Now,
    /// In milliseconds since the server's start.
    At(u64),
    Ever,
}

pub struct Wait {
    pub of: Type,
    /// Number of trailing keys that are not waited for, but may be modified.
    pub others: usize,
    /// A consumer's wait also ends when one of its keys is deleted.
    pub consumer: Option<Consumer>,
    pub until: Until,
    /// The encoded reply if nothing is available and the command cannot block, as in EXEC or a
    /// script.
    pub nothing: Vec<u8>,
    pub pop: Box<dyn Pop>,
}

impl Wait {
    /// Converts the wait into an operation that never blocks.
    pub fn into_step(mut self) -> Step {
        Box::new(move |tx| {
            let found = self.pop.pop(tx, None);
            whole(found.map(|(answer, told)| (answer.unwrap_or_else(|| Answer::Raw(self.nothing.clone())), told)))
        })
    }
}
