//! Calls: operations of queues, sagas and caches, built first and run later.
//!
//! Guards: a call uses one shard, and writes nothing if it fails. It can therefore run alone, share
//! an atomic operation with unrelated calls, or be part of a commit.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::Keyspace;

use super::tx::Tx;

type Body<T> = dyn Fn(&mut Tx<'_>) -> Result<T> + Send + Sync;

/// An operation with the result `T` that has not run yet. Pass it to
/// [`Client::call`](crate::Client::call), [`Transaction::call`](crate::Transaction::call) or
/// [`WriteBatch::call`](crate::WriteBatch::call). It is cheap to clone.
#[must_use = "a call does nothing until a client, transaction or batch runs it"]
pub struct Call<T> {
    keyspace: Keyspace,
    key: Arc<[u8]>,
    bytes: usize,
    body: Arc<Body<T>>,
}

impl<T: 'static> Call<T> {
    #[doc(hidden)]
    pub fn new(
        (keyspace, key): (Keyspace, Arc<[u8]>),
        bytes: usize,
        body: impl Fn(&mut Tx<'_>) -> Result<T> + Send + Sync + 'static,
    ) -> Call<T> {
        Call { keyspace, key, bytes, body: Arc::new(body) }
    }

    /// Returns the key whose shard the call uses. Any call that could change this call's result
    /// writes that key.
    pub fn key(&self) -> (Keyspace, &[u8]) {
        (self.keyspace, &self.key)
    }

    /// Returns the approximate number of bytes that the call carries.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.bytes
    }

    /// Runs the call in an atomic operation that holds the shard of [`Call::key`].
    pub fn run(&self, tx: &mut Tx<'_>) -> Result<T> {
        (self.body)(tx)
    }

    /// Converts the result. `f` runs while the shard is held, so it must be quick.
    pub fn map<U: 'static>(self, f: impl Fn(T) -> U + Send + Sync + 'static) -> Call<U> {
        self.and_read(move |_, result| Ok(f(result)))
    }

    /// Like [`Call::map`], and lets `f` read the state after the call. If `f` fails, the atomic
    /// operation must be discarded.
    pub fn and_read<U: 'static>(self, f: impl Fn(&Tx<'_>, T) -> Result<U> + Send + Sync + 'static) -> Call<U> {
        let Call { keyspace, key, bytes, body } = self;
        Call::new((keyspace, key), bytes, move |tx| body(tx).and_then(|result| f(tx, result)))
    }
}

impl<T> Clone for Call<T> {
    fn clone(&self) -> Call<T> {
        Call { keyspace: self.keyspace, key: Arc::clone(&self.key), bytes: self.bytes, body: Arc::clone(&self.body) }
    }
}

impl<T> fmt::Debug for Call<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Call({})", self.key.escape_ascii())
    }
}

// A call is immutable, and batches that hold one must stay unwind safe.
impl<T> UnwindSafe for Call<T> {}
impl<T> RefUnwindSafe for Call<T> {}

/// The result of a call that can be deferred to the commit of a transaction or batch.
pub trait Deferrable: 'static {
    /// Returns the number that the commit reports for the call.
    fn to_number(&self) -> i64;
}

impl Deferrable for () {
    fn to_number(&self) -> i64 {
        0
    }
}

impl Deferrable for bool {
    fn to_number(&self) -> i64 {
        i64::from(*self)
    }
}

/// Whether a poll found what it waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Readiness {
    Ready,
    /// It may succeed after a write of the awaited key, or after this time.
    NotYet {
        retry_in_ms: Option<u64>,
    },
}

/// What a poll waits for. If one poll finds nothing, so do all others with the same topic.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Topic {
    pub keyspace: Keyspace,
    pub key: Arc<[u8]>,
    /// Distinguishes the kinds of poll that wait for the same key.
    pub kind: &'static str,
}

/// A call that may find nothing yet, such as a receive. [`Client::poll`](crate::Client::poll) can
/// wait until it does.
#[must_use = "a poll does nothing until a client runs it"]
#[derive(Debug)]
pub struct Poll<T> {
    pub(crate) call: Call<(T, Readiness)>,
    pub(crate) topic: Topic,
}

impl<T: 'static> Poll<T> {
    /// A poll that waits for writes of its call's key.
    pub(crate) fn new(kind: &'static str, call: Call<(T, Readiness)>) -> Poll<T> {
        Poll { topic: Topic { keyspace: call.keyspace, key: Arc::clone(&call.key), kind }, call }
    }

    /// Returns the call that tries once.
    pub fn once(self) -> Call<T> {
        self.call.map(|(found, _)| found)
    }

    /// Runs `f` in the atomic operation that finds something.
    pub fn when_found(self, f: impl Fn(&mut Tx<'_>, &T) + Send + Sync + 'static) -> Poll<T> {
        let Call { keyspace, key, bytes, body } = self.call;
        let call = Call::new((keyspace, key), bytes, move |tx| {
            let (found, readiness) = body(tx)?;
            if readiness == Readiness::Ready {
                f(tx, &found);
            }
            Ok((found, readiness))
        });
        Poll { call, topic: self.topic }
    }

    /// Like [`Call::map`].
    pub fn map<U: 'static>(self, f: impl Fn(T) -> U + Send + Sync + 'static) -> Poll<U> {
        Poll { call: self.call.map(move |(found, readiness)| (f(found), readiness)), topic: self.topic }
    }
}

impl<T> Clone for Poll<T> {
    fn clone(&self) -> Poll<T> {
        Poll { call: self.call.clone(), topic: self.topic.clone() }
    }
}

/// What calls need of their atomic operation.
impl Tx<'_> {
    /// Returns a number that the database never issues again, even after a crash.
    pub(crate) fn unique_number(&self) -> u64 {
        self.context.timestamps.allocate_number()
    }

    pub(crate) fn monotonic_ms(&self) -> u64 {
        self.context.clock.monotonic_ms()
    }

    pub(crate) fn has_written(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.writes.iter().any(|writes| writes.get(keyspace, key).is_some()) || self.is_range_deleted(keyspace, key)
    }
}
