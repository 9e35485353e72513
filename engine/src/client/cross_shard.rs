//! Cross-shard atomic operations: which shards they hold, and how they retry when a shard's log has
//! no space.

use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, ShardId};
use corering_base::pending::{Completer, Helper, Pending, pending};
use corering_txn::lock::{Guard, check_name};

use super::write::submit;
use super::{Client, WriteOptions};
use crate::shard::cross_shard::{CrossShardOp, CrossShardProgram, ReadScope, shards_of};
use crate::shard::tx::check_sizes;
use crate::shard::{Request, ShardHandle, Tx};

/// The keys that a cross-shard atomic operation may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keys<'a> {
    /// Exactly these keys.
    Of(&'a [&'a [u8]]),
    /// Any key on these shards.
    ///
    /// The operation is ordered after this thread's earlier requests to these shards, even on a
    /// shard to which it writes nothing. It does not become visible before them, and it does not
    /// survive a crash without those that are durable at their level.
    On(&'a [ShardId]),
    /// Any key.
    All,
}

impl Client {
    /// Runs `f` as one atomic operation on keys of any shards. Its writes become visible together
    /// or not at all. The result is ready once its writes, and all writes that it read, are
    /// durable.
    ///
    /// `f` may use only the declared `keys`. It must be quick and must not block. It may be called
    /// again if the log had no space for its writes.
    pub fn run_over<T: Send + 'static>(
        &self,
        keys: Keys<'_>,
        guards: Vec<Guard>,
        options: WriteOptions,
        f: impl FnMut(&mut Tx<'_>) -> Result<T> + Send + 'static,
    ) -> Pending<T> {
        self.run_over_commit(keys, guards, options, f, |value, _| value)
    }

    /// Like [`Client::run_over`], and passes the commit number to `finish`. It is zero if nothing
    /// was written.
    pub fn run_over_commit<T: Send + 'static, U: Send + 'static>(
        &self,
        keys: Keys<'_>,
        guards: Vec<Guard>,
        options: WriteOptions,
        f: impl FnMut(&mut Tx<'_>) -> Result<T> + Send + 'static,
        finish: impl FnOnce(T, CommitTs) -> U + Send + 'static,
    ) -> Pending<U> {
        match self.check_open().and_then(|()| self.shards_of_keys(keys)) {
            Ok(key_shards) => self.run_on_shards(key_shards, guards, options, f, finish),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Like [`Client::run_over_commit`], given the keys' shards in ascending order.
    pub(super) fn run_on_shards<T: Send + 'static, U: Send + 'static>(
        &self,
        key_shards: Vec<ShardId>,
        guards: Vec<Guard>,
        options: WriteOptions,
        f: impl FnMut(&mut Tx<'_>) -> Result<T> + Send + 'static,
        finish: impl FnOnce(T, CommitTs) -> U + Send + 'static,
    ) -> Pending<U> {
        let guards = match self.check_session(options).and_then(|()| self.route_guards(guards)) {
            Ok(guards) => guards,
            Err(error) => return Pending::ready(Err(error)),
        };
        let (writer_tag, mut f) = (self.writer_tag, f);
        let f = move |tx: &mut Tx<'_>| {
            tx.set_writer_tag(writer_tag);
            f(tx)
        };
        let (completer, mut result) = self.cross_shard_pending(&key_shards, &guards);
        let program = Box::new(ClosureProgram { f, finish, value: None, completer });
        let level = self.level_of(options.durability);
        result.will_retry = !self.try_execute(CrossShardOp {
            key_shards,
            guards,
            program,
            level,
            reads: ReadScope::Latest,
            releases_locks_of: None,
        });
        result
    }

    /// Returns the shards of `keys` in ascending order.
    pub(super) fn shards_of_keys(&self, keys: Keys<'_>) -> Result<Vec<ShardId>> {
        match keys {
            Keys::All => Ok((0..self.shard_count()).map(ShardId).collect()),
            Keys::Of([]) => Err(Error::invalid("an atomic operation needs at least one key")),
            Keys::On(shards) => {
                if shards.is_empty() || shards.iter().any(|shard| shard.0 >= self.shard_count()) {
                    return Err(Error::invalid(
                        "an atomic operation needs at least one shard, and all its shards must exist",
                    ));
                }
                let mut key_shards = shards.to_vec();
                key_shards.sort_unstable();
                key_shards.dedup();
                Ok(key_shards)
            }
            Keys::Of(keys) => {
                keys.iter().try_for_each(|key| check_sizes(key, 0))?;
                let mut key_shards: Vec<ShardId> = keys.iter().map(|key| self.shard_of(key)).collect();
                key_shards.sort_unstable();
                key_shards.dedup();
                Ok(key_shards)
            }
        }
    }

    pub(super) fn route_guards(&self, guards: Vec<Guard>) -> Result<Vec<(ShardId, Guard)>> {
        guards.iter().try_for_each(|guard| check_name(&guard.name))?;
        Ok(guards.into_iter().map(|guard| (self.shard_of_lock(&guard.name), guard)).collect())
    }

    /// Creates a pending result whose waiter can help by flushing the shards involved. That
    /// includes shards where it only checks a guard: it is ordered after other writes there, and
    /// may be their only waiter.
    pub(super) fn cross_shard_pending<T>(
        &self,
        key_shards: &[ShardId],
        guards: &[(ShardId, Guard)],
    ) -> (Completer<T>, Pending<T>) {
        let shards = shards_of(key_shards, guards);
        let shards: Vec<_> = shards.iter().map(|shard| Arc::clone(&self.shared.shards[shard.index()])).collect();
        pending(Some(Arc::new(Participants(shards)) as Arc<dyn Helper>))
    }

    /// Locks the operation's shards in ascending order and executes it. No thread waits for a shard
    /// while it holds a higher one. Returns false if a log had no space and the operation will be
    /// retried.
    pub(super) fn try_execute(&self, op: CrossShardOp) -> bool {
        let held = op.shards();
        let shards: Vec<&Arc<ShardHandle>> = held.iter().map(|shard| &self.shared.shards[shard.index()]).collect();
        let Err((op, shard)) = op.attempt(&shards) else { return true };
        // The shard is waiting for log space. Retry after the requests that it has already
        // accepted.
        let (completer, fence) = pending(None::<Arc<dyn Helper>>);
        submit(&self.shared.shards[shard.index()], Request::Fence { reply: completer });
        let client = self.clone();
        fence.on_ready(move |done| match done {
            Ok(()) => {
                client.try_execute(op);
                // The waiter has already looked for work to flush, so wake the shards.
                held.iter().for_each(|shard| client.shared.shards[shard.index()].kick());
            }
            // This callback may run while a shard is held, so it must not lock one. The operation's
            // key locks are free for new requests at once, and for existing waiters after its
            // deadline.
            Err(error) => op.program.done(Err(error)),
        });
        false
    }
}

/// The shards that a cross-shard commit waits for.
struct Participants(Vec<Arc<ShardHandle>>);

impl Helper for Participants {
    fn help(&self, ready: &dyn Fn() -> bool) {
        help_flush(&self.0, ready);
    }

    fn kick(&self) {
        self.0.iter().for_each(|shard| shard.kick());
    }

    fn pass_on(&self) {
        self.0.iter().for_each(|shard| shard.pass_on());
    }
}

/// Writes one of the logs that need flushing on this thread, and leaves each other to its own core.
pub(super) fn help_flush(shards: &[Arc<ShardHandle>], ready: &dyn Fn() -> bool) {
    // One journal record covers all of them.
    if let Some(shard) = shards.iter().find(|shard| shard.wants_journal()) {
        shard.help(ready);
    }
    let mut unflushed = shards.iter().filter(|shard| shard.wants_flush());
    let Some(own) = unflushed.next_back() else { return };
    unflushed.for_each(|shard| shard.kick());
    own.help(ready);
}

/// Adapts a closure to a cross-shard program.
struct ClosureProgram<F, G, T, U> {
    f: F,
    finish: G,
    value: Option<T>,
    completer: Completer<U>,
}

impl<F, G, T, U> CrossShardProgram for ClosureProgram<F, G, T, U>
where
    F: FnMut(&mut Tx<'_>) -> Result<T> + Send + 'static,
    G: FnOnce(T, CommitTs) -> U + Send + 'static,
    T: Send + 'static,
    U: Send + 'static,
{
    fn run(&mut self, tx: &mut Tx<'_>) -> Result<()> {
        // Drop the result of an attempt that found no space before running again.
        self.value = None;
        self.value = Some((self.f)(tx)?);
        Ok(())
    }

    fn done(self: Box<Self>, result: Result<CommitTs>) {
        let ClosureProgram { finish, value, completer, .. } = *self;
        completer.complete(result.map(|commit| finish(value.expect("the closure has run"), commit)));
    }
}
