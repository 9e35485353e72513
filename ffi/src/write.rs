//! How one call writes: where, at which level, and under which guards.

use crate::db::Db;
use crate::engine::{Guard, Keys, Keyspace, Pending, Tx, WriteOptions};
use crate::failure::Failure;
use crate::op::corering_op_kind::*;
use crate::op::{Action, Answer, Op, corering_op};

/// A call's `corering_write_options`, understood.
pub(crate) struct Write {
    pub keyspace: Keyspace,
    pub options: WriteOptions,
    pub guards: Vec<Guard>,
}

impl Write {
    pub(crate) fn plain() -> Write {
        Write { keyspace: Keyspace::DEFAULT, options: WriteOptions::default(), guards: Vec::new() }
    }

    /// For calls that take effect only later: a guard is given where they do.
    pub(crate) fn without_guards(self) -> Result<Write, Failure> {
        if self.guards.is_empty() {
            return Ok(self);
        }
        Err(Failure::argument("guards belong to what commits: corering_batch_commit, corering_tx_guard"))
    }

    /// For calls whose writes each have their own keyspace and expiry. Programs may use one struct for the writes and for the call, so
    /// the call's keyspace or expiry is refused only if it reaches no write: it would be dropped without a word.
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

    /// As [`Write::check_applied`], for these operations.
    #[inline]
    pub(crate) fn check_applied_to(&self, ops: &[corering_op]) -> Result<(), Failure> {
        let storing = [CORERING_OP_PUT as u32, CORERING_OP_PUT_IF as u32, CORERING_OP_INCR as u32];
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

    /// Does one guarded operation, of which only the outcome is wanted.
    pub(crate) fn guarded(self, db: &Db, key: &[u8], action: Action) -> Result<Answer, Failure> {
        let op = Op { keyspace: self.keyspace, key: key.to_vec(), action };
        match start(db, vec![op], self.guards, self.options).wait()?.pop() {
            Some(Answer::Failed(failure)) => Err(failure),
            Some(answer) => Ok(answer),
            None => Err(Failure::Panic("an operation was left out".into())),
        }
    }
}

/// Executes operations of one shard in one step, under guards if there are some.
pub(crate) fn start(db: &Db, ops: Vec<Op>, guards: Vec<Guard>, options: WriteOptions) -> Pending<Vec<Answer>> {
    let key = ops.first().map(|op| op.key.clone()).unwrap_or_default();
    let owner = options.owner();
    let all = move |tx: &mut Tx<'_>| Ok(ops.iter().map(|op| op.run(tx, owner)).collect::<Vec<Answer>>());
    let committed = |answers: Vec<Answer>, commit| answers.into_iter().map(|answer| answer.committed(commit)).collect();
    if guards.is_empty() {
        return db.client.run_commit(&key, options, all, committed);
    }
    db.client.run_over_commit(Keys::Of(&[&key]), guards, options, all, committed)
}
