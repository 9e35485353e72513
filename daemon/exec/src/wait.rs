//! What takes something of keys, and waits for it where there is nothing.

use corering_engine::Tx;

use super::cell::Answer;
use super::errors::CommandError;
use super::found::{Found, Type};
use super::steps::{Done, Step, Told, whole};

/// What a look found, if anything, and its events. A look that finds nothing may still create a consumer.
pub type Popped = (Option<Answer>, Vec<Told>);

/// For a look that changes nothing unless it finds something.
pub fn popped(done: Option<Done>) -> Popped {
    done.map_or((None, Vec::new()), |(answer, told)| (Some(answer), told))
}

/// A waiter in a stream's consumer group. If one finds nothing, so do all with the same `group` and `claim_ms`.
pub struct Consumer {
    pub group: Box<[u8]>,
    /// It also takes pending entries that have been idle for so long.
    pub claim_ms: Option<u64>,
    /// When the stream will have such an entry, by the wall clock.
    pub claimable_ms: fn(&Found<'_>, &Consumer) -> Option<u64>,
}

/// What a look is about: all keys of the command, or the one that has something for who waits.
pub type Of<'k> = Option<&'k [u8]>;

/// Takes something, if it is there. The copies that look later know what the first one has learned.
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

/// Until when somebody waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Until {
    /// Not at all.
    Now,
    /// In milliseconds since the server's start.
    At(u64),
    Ever,
}

pub struct Wait {
    pub of: Type,
    /// Of the keys that are named, the last so many are not waited for, but may be changed, too.
    pub others: usize,
    /// A consumer's wait also ends when one of its keys is gone.
    pub consumer: Option<Consumer>,
    pub until: Until,
    /// The answer in a step, where nobody waits, as it is written.
    pub nothing: Vec<u8>,
    pub pop: Box<dyn Pop>,
}

impl Wait {
    /// As a part of a step, in which nobody waits.
    pub fn into_step(mut self) -> Step {
        Box::new(move |tx| {
            let found = self.pop.pop(tx, None);
            whole(found.map(|(answer, told)| (answer.unwrap_or_else(|| Answer::Raw(self.nothing.clone())), told)))
        })
    }
}
