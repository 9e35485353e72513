//! The parameters of a write call: keyspace, durability level and guards.

use crate::backend::Backend::{Local, Remote};
use crate::db::Db;
use crate::engine::{Client, Error, Guard, Keys, Keyspace, Pending, Tx, WriteOptions};
use crate::failure::Failure;
use crate::op::corering_op_kind::*;
use crate::op::{Action, Applied, Op, Outcome, corering_op};

/// A call's parsed `corering_write_options`.
#[derive(Clone)]
pub(crate) struct WriteParams {
    pub keyspace: Keyspace,
    pub options: WriteOptions,
    pub guards: Vec<Guard>,
}

impl WriteParams {
    pub(crate) fn plain() -> WriteParams {
        WriteParams { keyspace: Keyspace::DEFAULT, options: WriteOptions::default(), guards: Vec::new() }
    }

    /// Rejects guards, for calls whose writes are buffered. Guards belong on the commit.
    pub(crate) fn without_guards(self) -> Result<WriteParams, Failure> {
        if self.guards.is_empty() {
            return Ok(self);
        }
        Err(Failure::argument("guards apply to a commit; pass them to corering_batch_commit or corering_tx_guard"))
    }

    /// Checks a call whose writes each have their own keyspace and expiry. Programs may use one
    /// struct for both the writes and the call. So the call's keyspace or expiry is rejected only
    /// if no write has it, in which case it would be silently ignored.
    pub(crate) fn check_applied(
        &self,
        lacks_keyspace: impl FnOnce(Keyspace) -> bool,
        lacks_expiry: impl FnOnce() -> bool,
    ) -> Result<(), Failure> {
        if self.keyspace != Keyspace::DEFAULT && lacks_keyspace(self.keyspace) {
            return Err(Failure::argument(format!(
                "keyspace {} is set for the whole call, where it has no effect; set it for each operation",
                self.keyspace.0
            )));
        }
        if !self.options.expiry.is_never() && lacks_expiry() {
            return Err(Failure::argument(
                "an expiry is set for the whole call, where it has no effect; set it for each put",
            ));
        }
        Ok(())
    }

    /// Like [`WriteParams::check_applied`], for an array of operations.
    #[inline]
    pub(crate) fn check_applied_to(&self, ops: &[corering_op]) -> Result<(), Failure> {
        let storing = [
            CORERING_OP_PUT as u32,
            CORERING_OP_PUT_IF as u32,
            CORERING_OP_INCR as u32,
            CORERING_OP_APPEND as u32,
            CORERING_OP_PUT_SEQUENTIAL as u32,
            CORERING_OP_EXPIRE as u32,
        ];
        let keyed = || ops.iter().filter(|op| op.kind != CORERING_OP_SYNC as u32);
        let puts = || ops.iter().filter(|op| storing.contains(&op.kind));
        self.check_applied(
            |keyspace| keyed().next().is_some() && keyed().all(|op| op.keyspace != u32::from(keyspace.0)),
            || puts().next().is_some() && puts().all(|op| op.ttl_ms == 0 && op.expires_at_ms == 0),
        )
    }

    pub(crate) fn is_guarded(&self) -> bool {
        !self.guards.is_empty()
    }

    /// Runs one operation, under the guards if there are any, and waits for its outcome.
    pub(crate) fn guarded(self, db: &Db, key: &[u8], action: Action) -> Result<Outcome, Failure> {
        let op = Op { keyspace: self.keyspace, key: key.to_vec(), action };
        let client = match db.client() {
            Local(client) => client,
            Remote(remote) => return Ok(remote.apply(op, self.guards, self.options).wait()?.into()),
        };
        match start(client, vec![op], self.guards, self.options).wait()?.pop() {
            Some(Outcome::Failed(failure)) => Err(failure),
            Some(outcome) => Ok(outcome),
            None => Err(Failure::Panic("an operation has no outcome".into())),
        }
    }
}

/// Executes operations on one shard in a single commit, under the guards, if any.
pub(crate) fn start(client: &Client, ops: Vec<Op>, guards: Vec<Guard>, options: WriteOptions) -> Pending<Vec<Outcome>> {
    let key = ops.first().map(|op| op.key.clone()).unwrap_or_default();
    let owner = options.owner();
    ops.iter().filter_map(Op::key_read).for_each(|read| client.preload(read));
    // An error is the outcome of its own operation, so that the others are not rolled back.
    let all = move |tx: &mut Tx<'_>| Ok(ops.iter().map(|op| op.run(tx, owner)).collect::<Vec<_>>());
    let committed = |results: Vec<Result<Applied, Error>>, commit| {
        let outcome = |result: Result<Applied, Error>| match result {
            Ok(applied) => applied.committed(commit).into(),
            Err(error) => Outcome::Failed(error.into()),
        };
        results.into_iter().map(outcome).collect()
    };
    if guards.is_empty() {
        return client.run_commit(&key, options, all, committed);
    }
    client.run_over_commit(Keys::Of(&[&key]), guards, options, all, committed)
}
