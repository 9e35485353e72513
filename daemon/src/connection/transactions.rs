//! Interactive transactions of connections, and the set of those open on this server.
//!
//! Guards: a transaction ends with its connection or at its timeout, whatever its client does. A
//! reported commit outcome is final, because an open transaction is doomed to roll back before its
//! outcome is reported to another connection.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use corering_engine::{
    Client, CommitTs, Expiry, Keyspace, Kind, Pending, Savepoint, Transaction, TransactionId, TransactionOptions,
    TxNumber, Usage,
};
use corering_exec::errors::CommandError;
use corering_exec::events::{Event as KeyEvent, KeyEvents};
use corering_exec::steps::Told;
use parking_lot::Mutex;

use super::shared::Shared;

/// Maximum number of open transactions per connection.
const OPEN_MAX: usize = 100;
/// Number of ended transactions whose outcome and age a connection remembers.
const ENDED_MAX: usize = 32;

const UNKNOWN: CommandError =
    CommandError::fixed("NOTX this connection has no such transaction: start one with TX.BEGIN, or check its outcome with TX.FATE");
const ASKED_ABOUT: CommandError =
    CommandError::fixed("NOTX the transaction has ended: another connection ran TX.FATE on it; begin another");

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The commit is in progress.
    Ending,
    /// A client was told that the transaction did not commit.
    Refused,
}

/// The server's status of a transaction whose commit outcome is requested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// The transaction is not open, or can no longer commit. The database knows its outcome.
    Over,
    Ending,
}

/// The open transactions of all connections.
#[derive(Default)]
pub struct OpenTransactions(Mutex<HashMap<TransactionId, State>>);

impl OpenTransactions {
    /// Makes a transaction's outcome final before it is reported. An open transaction can no longer
    /// commit afterwards.
    pub fn settle(&self, id: TransactionId) -> Standing {
        let mut states = self.0.lock();
        match states.get_mut(&id) {
            None => Standing::Over,
            Some(State::Ending) => Standing::Ending,
            Some(state) => {
                *state = State::Refused;
                Standing::Over
            }
        }
    }

    fn is_refused(&self, id: TransactionId) -> bool {
        self.0.lock().get(&id) == Some(&State::Refused)
    }

    /// Returns whether the transaction may commit. If so, it can no longer be aborted by an outcome
    /// query.
    fn begin_end(&self, id: TransactionId) -> bool {
        let mut states = self.0.lock();
        match states.get_mut(&id) {
            Some(state @ State::Open) => {
                *state = State::Ending;
                true
            }
            Some(State::Ending | State::Refused) | None => false,
        }
    }
}

/// Keeps a transaction in the set of open ones until it is dropped.
struct Listed {
    shared: Arc<Shared>,
    id: TransactionId,
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.shared.transactions.0.lock().remove(&self.id);
    }
}

/// One transaction of a connection.
pub struct Interactive {
    transaction: Transaction,
    pub isolation: &'static str,
    pub read_only: bool,
    listed: Option<Listed>,
    /// The notifications to publish after the commit.
    told: Vec<Told>,
    savepoints: Vec<(Savepoint, usize)>,
}

impl Interactive {
    pub fn id(&self) -> TransactionId {
        self.transaction.id()
    }

    pub fn usage(&self) -> Usage {
        self.transaction.usage()
    }

    /// The engine's transaction. Fails if it has ended or must be rolled back.
    pub fn open(&mut self) -> Result<&mut Transaction, CommandError> {
        if let Some(listed) = &self.listed
            && listed.shared.transactions.is_refused(listed.id)
        {
            // It may have ended already.
            let _ = self.transaction.rollback();
            return Err(ASKED_ABOUT);
        }
        self.transaction.check_open()?;
        Ok(&mut self.transaction)
    }

    fn tell(&mut self, tells: bool, told: impl FnOnce() -> Told) {
        if tells {
            self.told.push(told());
        }
    }

    pub fn put(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        expiry: Expiry,
        tells: bool,
    ) -> Result<(), CommandError> {
        self.open()?.put_full(keyspace, key, value, Kind::BYTES, expiry)?;
        self.tell(tells, || {
            let mut events = vec![KeyEvent::Set];
            events.extend((!expiry.is_never()).then_some(KeyEvent::Expire));
            Told::Changed(keyspace, key.into(), KeyEvents { events, expiry })
        });
        Ok(())
    }

    /// Deletes a key and returns whether it existed.
    pub fn delete(&mut self, keyspace: Keyspace, key: &[u8], tells: bool) -> Result<bool, CommandError> {
        let transaction = self.open()?;
        if transaction.get(keyspace, key)?.is_none() {
            return Ok(false);
        }
        transaction.delete(keyspace, key)?;
        self.tell(tells, || Told::one(keyspace, key, KeyEvent::Del));
        Ok(true)
    }

    pub fn savepoint(&mut self) -> Result<Savepoint, CommandError> {
        let savepoint = self.open()?.savepoint()?;
        self.savepoints.push((savepoint, self.told.len()));
        Ok(savepoint)
    }

    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<(), CommandError> {
        self.open()?.rollback_to(savepoint)?;
        if let Some((_, told)) = self.savepoints.iter().find(|(own, _)| *own == savepoint) {
            self.told.truncate(*told);
        }
        Ok(())
    }

    pub fn rollback(&mut self) -> Result<(), CommandError> {
        self.open()?.rollback()?;
        Ok(())
    }

    /// Commits the transaction, and then publishes its notifications.
    pub fn commit(&mut self) -> Result<Pending<CommitTs>, CommandError> {
        self.open()?;
        if let Some(listed) = &self.listed
            && !listed.shared.transactions.begin_end(listed.id)
        {
            return Err(ASKED_ABOUT);
        }
        let told = std::mem::take(&mut self.told);
        let shared = self.listed.as_ref().map(|listed| Arc::clone(&listed.shared));
        Ok(self.transaction.commit().then(move |commit| {
            if let Some(shared) = shared {
                told.iter().for_each(|told| told.tell(&shared.hub));
                shared.hub.poppers.look_at_all();
            }
            Ok(commit)
        }))
    }
}

#[derive(Default)]
struct Held {
    open: Vec<Interactive>,
    /// Oldest first.
    ended: VecDeque<Interactive>,
}

/// The transactions of one connection.
#[derive(Default)]
pub struct Transactions(RefCell<Held>);

impl Transactions {
    pub fn begin(
        &self,
        client: &Client,
        shared: &Arc<Shared>,
        options: TransactionOptions,
        isolation: &'static str,
    ) -> Result<TransactionId, CommandError> {
        let mut held = self.0.borrow_mut();
        if held.open.len() >= OPEN_MAX {
            return Err(CommandError::text(format!(
                "TXTOOMANY a connection may have at most {OPEN_MAX} open transactions; commit or roll back one"
            )));
        }
        let read_only = options.read_only;
        let transaction = client.begin(options)?;
        let id = transaction.id();
        shared.transactions.0.lock().insert(id, State::Open);
        let listed = Some(Listed { shared: Arc::clone(shared), id });
        let (told, savepoints) = (Vec::new(), Vec::new());
        held.open.push(Interactive { transaction, isolation, read_only, listed, told, savepoints });
        Ok(id)
    }

    /// The age of one of this connection's transactions, open or ended.
    pub fn age_of(&self, id: TransactionId) -> Result<TxNumber, CommandError> {
        let held = self.0.borrow();
        let found = held.open.iter().chain(&held.ended).find(|own| own.id() == id);
        found.map(|own| own.transaction.number()).ok_or(UNKNOWN)
    }

    /// Calls `f` with a transaction.
    pub fn with<T>(
        &self,
        id: TransactionId,
        f: impl FnOnce(&mut Interactive) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let mut interactive = self.take(id)?;
        let done = f(&mut interactive);
        self.put_back(interactive);
        done
    }

    /// Takes a transaction out for use across awaits. Return it with [`Transactions::put_back`].
    pub fn take(&self, id: TransactionId) -> Result<Interactive, CommandError> {
        let mut held = self.0.borrow_mut();
        if let Some(at) = held.open.iter().position(|own| own.id() == id) {
            return Ok(held.open.swap_remove(at));
        }
        let at = held.ended.iter().position(|own| own.id() == id).ok_or(UNKNOWN)?;
        held.ended.remove(at).ok_or(UNKNOWN)
    }

    pub fn put_back(&self, mut interactive: Interactive) {
        let mut held = self.0.borrow_mut();
        if interactive.transaction.is_open() {
            held.open.push(interactive);
            return;
        }
        (interactive.listed, interactive.told, interactive.savepoints) = (None, Vec::new(), Vec::new());
        if held.ended.len() >= ENDED_MAX {
            held.ended.pop_front();
        }
        held.ended.push_back(interactive);
    }

    /// Drops a transaction whose id was never sent to the client.
    pub fn forget(&self, id: TransactionId) {
        drop(self.take(id));
    }

    /// Whether the connection has no open transaction and remembers no ended one.
    pub fn is_empty(&self) -> bool {
        let held = self.0.borrow();
        held.open.is_empty() && held.ended.is_empty()
    }

    /// Number of open transactions.
    pub fn open(&self) -> usize {
        self.0.borrow().open.len()
    }

    /// Whether the transaction is open on this connection.
    pub fn has_open(&self, id: TransactionId) -> bool {
        self.0.borrow().open.iter().any(|own| own.id() == id)
    }

    /// Ends the transactions that have timed out or were aborted by an outcome query.
    pub fn expire(&self) {
        let ids: Vec<TransactionId> = self.0.borrow().open.iter().map(Interactive::id).collect();
        for id in ids {
            // The client gets this error at its next command.
            let _ = self.with(id, |own| own.open().map(drop));
        }
    }

    /// Drops all transactions, when the connection closes or is reset.
    pub fn clear(&self) {
        let held = std::mem::take(&mut *self.0.borrow_mut());
        drop(held);
    }
}
