//! The calls of a transaction.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use super::open_transactions::{Registration, TxStatus};
use super::session::{Encoded, Session, encoded};
use crate::engine::services::barrier::Barrier;
use crate::engine::{Committed, Kind, Pending, Transaction, TransactionId, TransactionOptions};
use crate::protocol::{Header, TxOp, Write};
use crate::status::corering_status::*;
use crate::{Error, Result};

/// Returns the index of the write's result, if it has one.
pub fn write(tx: &mut Transaction, write: Write<'_>) -> Result<usize> {
    match write {
        Write::Put { keyspace, key, value, expiry, session: None } => {
            tx.put_full(keyspace, key, value, Kind::BYTES, expiry)?
        }
        Write::Put { keyspace, key, value, expiry, session: Some(session) } => {
            tx.put_ephemeral(keyspace, key, value, expiry, session)?
        }
        Write::Delete { keyspace, key } => tx.delete(keyspace, key)?,
        Write::DeleteRange { range } => tx.delete_range(range)?,
        Write::Update { keyspace, key, update, session } => return Ok(tx.update(keyspace, key, update, session)?),
        Write::Service { op } => return Ok(tx.call(op.deferred()?)?),
    }
    Ok(0)
}

pub fn lost() -> Error {
    Error::new(CORERING_ERROR_CONFLICT, "the transaction ended with its connection; run it again")
}

impl Session {
    pub fn begin(&self, header: Header, options: TransactionOptions) -> Encoded {
        let options = TransactionOptions { durability: self.level(options.durability), ..options };
        // The earlier attempt may have had its number from another engine.
        let as_new = TransactionOptions { again: None, ..options };
        let tx = self.client.begin(options).or_else(|_| self.client.begin(as_new))?;
        let identity = (tx.id(), tx.number());
        self.insert(header.id, RefCell::new(tx))?;
        if let Some(all) = self.host.open_transactions() {
            self.registrations.borrow_mut().insert(header.id, Registration::new(all, identity.0));
        }
        encoded(identity)
    }

    /// Keeps another connection's transaction from committing afterwards: its commit may be on its way.
    pub async fn fate(&self, header: Header, id: TransactionId) -> Encoded {
        let is_own = self.registrations.borrow().values().any(|open| open.id == id);
        let others = self.host.open_transactions().filter(|_| !is_own);
        let settled = async {
            while others.is_some_and(|all| all.finalize_outcome(id) == TxStatus::Committing) {
                self.executor.sleep(Duration::from_millis(2)).await;
            }
        };
        self.cancellable(header, settled).await?;
        encoded(self.client.fate(id).await?)
    }

    pub fn transaction(&self, object: u64) -> Result<Rc<RefCell<Transaction>>> {
        self.object(object).map_err(|_| lost())
    }

    async fn await_keys<T>(&self, header: Header, tx: &RefCell<Transaction>, granted: Pending<T>) -> Result<()> {
        let Err(error) = self.cancellable(header, granted).await? else { return Ok(()) };
        let mut tx = tx.borrow_mut();
        if !tx.is_open() {
            // Reports how it ended.
            tx.rollback()?;
        }
        Err(error.into())
    }

    pub async fn run_in_transaction(&self, header: Header, object: u64, op: TxOp<'_>) -> Encoded {
        let cell = match self.transaction(object) {
            Err(_) if matches!(op, TxOp::Rollback) => return encoded(()),
            found => found?,
        };
        let tx = || cell.borrow_mut();
        match op {
            TxOp::Write { write: op } => encoded(write(&mut tx(), op)?),
            TxOp::MayPut { keyspace, key, condition } => encoded(tx().may_put(keyspace, key, &condition)?),
            TxOp::Guard { guard } => encoded(tx().guard(guard)?),
            TxOp::Barrier { id, phase, retention } => encoded(tx().barrier(&Barrier::new(id, phase, retention)?)?),
            TxOp::Savepoint => encoded(tx().savepoint()?),
            TxOp::RollbackTo { savepoint } => encoded(tx().rollback_to(savepoint)?),
            TxOp::Release { savepoint } => encoded(tx().release(savepoint)?),
            TxOp::Usage => encoded(tx().usage()),
            TxOp::Rollback => encoded(tx().rollback()?),
            TxOp::GetForUpdate { keyspace, key } => {
                let granted = tx().keep(keyspace, key)?;
                self.await_keys(header, &cell, granted).await?;
                encoded(self.admit_value(key, tx().get_kept(keyspace, key)?)?)
            }
            TxOp::WaitTurn => {
                let granted = Pending::all(tx().turn()?);
                encoded(self.await_keys(header, &cell, granted).await?)
            }
            TxOp::Commit | TxOp::Prepare { .. } => {
                let registration = self.registrations.borrow_mut().remove(&object);
                // It may have ended already.
                registration.iter().try_for_each(Registration::start_commit).inspect_err(|_| _ = tx().rollback())?;
                let results = tx().update_results();
                let committed = match op {
                    TxOp::Prepare { name } => tx().prepare_for(name, Some(header.receipt())),
                    _ => tx().commit_for(Some(header.receipt())),
                };
                encoded(Committed { version: self.in_order(committed).await?, results: results.get().to_vec() })
            }
        }
    }
}
