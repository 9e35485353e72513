//! Interactive transactions of connections.
//!
//! Guards: a transaction ends with its connection or at its timeout, whatever its client does.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use corering_engine::services::Call;
use corering_engine::{
    Client, CommitTs, Expiry, Keyspace, Kind, Pending, Savepoint, Transaction, TransactionId, TransactionOptions,
    TxNumber, Usage,
};
use corering_exec::errors::CommandError;
use corering_exec::events::{Event as KeyEvent, KeyEvents};
use corering_exec::operation::{Notification, OpOutput};
use parking_lot::Mutex;

use super::shared::Shared;

/// Maximum number of open transactions per connection.
const OPEN_MAX: usize = 100;
/// Number of ended transactions whose outcome and age a connection remembers.
const ENDED_MAX: usize = 32;

const UNKNOWN: CommandError = CommandError::fixed(
    "NOTX this connection has no such transaction: start one with TX.BEGIN, or check its outcome with TX.FATE",
);
pub const LOST: CommandError = CommandError::fixed("CONFLICT the transaction has ended with its leader; begin another");
const ABORTED_BY_QUERY: CommandError =
    CommandError::fixed("NOTX the transaction has ended: another connection ran TX.FATE on it; begin another");

/// Keeps a transaction in the set of open ones until it is dropped.
struct Registration {
    shared: Arc<Shared>,
    id: TransactionId,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.shared.transactions.remove(self.id);
    }
}

/// One transaction of a connection.
pub struct InteractiveTx {
    transaction: Transaction,
    pub isolation: &'static str,
    pub options: TransactionOptions,
    /// Its reads and writes, in a cluster with several groups.
    pub span: Option<Box<corering_connect::groups::Span>>,
    registration: Option<Registration>,
    /// The conflict that ended it between two commands. The next one reports it.
    conflict: Option<CommandError>,
    /// What each write publishes after the commit. For a deferred call, the commit fills it in.
    notifications: Vec<Arc<Mutex<Vec<Notification>>>>,
    savepoints: Vec<(Savepoint, usize)>,
}

impl InteractiveTx {
    pub fn id(&self) -> TransactionId {
        self.transaction.id()
    }

    pub fn usage(&self) -> Usage {
        self.transaction.usage()
    }

    /// The engine's transaction. Fails if it has ended or must be rolled back.
    pub fn check_open(&mut self) -> Result<&mut Transaction, CommandError> {
        self.conflict.take().map_or(Ok(()), Err)?;
        if let Some(registration) = &self.registration
            && registration.shared.transactions.is_aborted(registration.id)
        {
            // It may have ended already.
            let _ = self.transaction.rollback();
            return Err(ABORTED_BY_QUERY);
        }
        self.transaction.check_open()?;
        Ok(&mut self.transaction)
    }

    fn record_notification(&mut self, notifies: bool, build: impl FnOnce() -> Notification) {
        if notifies {
            self.notifications.push(Arc::new(Mutex::new(vec![build()])));
        }
    }

    pub fn put(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        expiry: Expiry,
        notifies: bool,
    ) -> Result<(), CommandError> {
        self.check_open()?.put_full(keyspace, key, value, Kind::BYTES, expiry)?;
        self.record_notification(notifies, || {
            let mut events = vec![KeyEvent::Set];
            events.extend((!expiry.is_never()).then_some(KeyEvent::Expire));
            Notification::Changed(keyspace, key.into(), KeyEvents { events, expiry })
        });
        Ok(())
    }

    /// Deletes a key and returns whether it existed.
    pub fn delete(&mut self, keyspace: Keyspace, key: &[u8], notifies: bool) -> Result<bool, CommandError> {
        let transaction = self.check_open()?;
        if transaction.get(keyspace, key)?.is_none() {
            return Ok(false);
        }
        transaction.delete(keyspace, key)?;
        self.record_notification(notifies, || Notification::single_event(keyspace, key, KeyEvent::Del));
        Ok(true)
    }

    /// Defers a call to the commit.
    pub fn call(&mut self, call: Call<OpOutput>) -> Result<(), CommandError> {
        let notifications = Arc::new(Mutex::new(Vec::new()));
        let slot = Arc::clone(&notifications);
        self.check_open()?.call(call.map(move |(_, notifications)| *slot.lock() = notifications))?;
        self.notifications.push(notifications);
        Ok(())
    }

    pub fn savepoint(&mut self) -> Result<Savepoint, CommandError> {
        let savepoint = self.check_open()?.savepoint()?;
        self.savepoints.push((savepoint, self.notifications.len()));
        Ok(savepoint)
    }

    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<(), CommandError> {
        self.check_open()?.rollback_to(savepoint)?;
        if let Some((_, len)) = self.savepoints.iter().find(|(other, _)| *other == savepoint) {
            self.notifications.truncate(*len);
        }
        Ok(())
    }

    pub fn rollback(&mut self) -> Result<(), CommandError> {
        self.check_open()?.rollback()?;
        Ok(())
    }

    pub fn start_commit(&mut self) -> Result<(), CommandError> {
        self.check_open()?;
        if let Some(registration) = &self.registration
            && !registration.shared.transactions.start_commit(registration.id)
        {
            return Err(ABORTED_BY_QUERY);
        }
        Ok(())
    }

    pub async fn prepare(&mut self, name: &[u8]) -> Result<(), CommandError> {
        self.start_commit()?;
        Ok(self.transaction.prepare(name).await?)
    }

    /// Commits the transaction, and then publishes its notifications.
    pub fn commit(&mut self) -> Result<Pending<CommitTs>, CommandError> {
        self.start_commit()?;
        let notifications = std::mem::take(&mut self.notifications);
        let shared = self.registration.as_ref().map(|registration| Arc::clone(&registration.shared));
        Ok(self.transaction.commit().then(move |commit| {
            if let Some(shared) = shared {
                let in_order = notifications.iter().flat_map(|slot| std::mem::take(&mut *slot.lock()));
                in_order.for_each(|notification| notification.publish(&shared.services));
                shared.services.blocked_clients.wake_all_consumers();
            }
            Ok(commit)
        }))
    }
}

#[derive(Default)]
struct TxLists {
    open: Vec<InteractiveTx>,
    /// Oldest first.
    ended: VecDeque<InteractiveTx>,
    /// The transactions that were begun at an earlier leader.
    lost: Vec<TransactionId>,
}

/// The transactions of one connection.
#[derive(Default)]
pub struct Transactions(RefCell<TxLists>);

impl Transactions {
    pub fn begin(
        &self,
        client: &Client,
        shared: &Arc<Shared>,
        options: TransactionOptions,
        isolation: &'static str,
    ) -> Result<TransactionId, CommandError> {
        let mut lists = self.0.borrow_mut();
        if lists.open.len() >= OPEN_MAX {
            return Err(CommandError::text(format!(
                "TXTOOMANY a connection may have at most {OPEN_MAX} open transactions; commit or roll back one"
            )));
        }
        let transaction = client.begin(options.clone())?;
        let id = transaction.id();
        shared.transactions.insert(id);
        let registration = Some(Registration { shared: Arc::clone(shared), id });
        let (notifications, savepoints) = (Vec::new(), Vec::new());
        lists.open.push(InteractiveTx {
            transaction,
            isolation,
            options,
            registration,
            conflict: None,
            notifications,
            span: None,
            savepoints,
        });
        Ok(id)
    }

    /// The age of one of this connection's transactions, open or ended.
    pub fn age_of(&self, id: TransactionId) -> Result<TxNumber, CommandError> {
        let lists = self.0.borrow();
        let found = lists.open.iter().chain(&lists.ended).find(|tx| tx.id() == id);
        found.map(|tx| tx.transaction.number()).ok_or(UNKNOWN)
    }

    /// Calls `f` with a transaction.
    pub fn with<T>(
        &self,
        id: TransactionId,
        f: impl FnOnce(&mut InteractiveTx) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let mut interactive = self.take(id)?;
        let result = f(&mut interactive);
        self.put_back(interactive);
        result
    }

    /// Takes a transaction out for use across awaits. Return it with [`Transactions::put_back`].
    pub fn take(&self, id: TransactionId) -> Result<InteractiveTx, CommandError> {
        let mut lists = self.0.borrow_mut();
        if let Some(at) = lists.open.iter().position(|tx| tx.id() == id) {
            return Ok(lists.open.swap_remove(at));
        }
        if lists.lost.contains(&id) {
            return Err(LOST);
        }
        let at = lists.ended.iter().position(|tx| tx.id() == id).ok_or(UNKNOWN)?;
        lists.ended.remove(at).ok_or(UNKNOWN)
    }

    pub fn put_back(&self, mut interactive: InteractiveTx) {
        let mut lists = self.0.borrow_mut();
        if interactive.transaction.is_open() {
            lists.open.push(interactive);
            return;
        }
        (interactive.registration, interactive.notifications, interactive.savepoints) = (None, Vec::new(), Vec::new());
        interactive.span = None;
        if lists.ended.len() >= ENDED_MAX {
            lists.ended.pop_front();
        }
        lists.ended.push_back(interactive);
    }

    /// Drops a transaction whose id was never sent to the client.
    pub fn forget(&self, id: TransactionId) {
        drop(self.take(id));
    }

    /// Whether the connection has no open transaction and remembers no ended one.
    pub fn is_empty(&self) -> bool {
        let lists = self.0.borrow();
        lists.open.is_empty() && lists.ended.is_empty()
    }

    /// The ids that the connection remembers: the open ones, then the latest others.
    pub fn ids(&self) -> Vec<TransactionId> {
        let lists = self.0.borrow();
        let known = lists.open.iter().chain(lists.ended.iter().rev()).map(InteractiveTx::id);
        known.chain(lists.lost.iter().copied()).take(OPEN_MAX + ENDED_MAX).collect()
    }

    pub fn set_lost(&self, ids: Vec<TransactionId>) {
        self.0.borrow_mut().lost = ids;
    }

    pub fn is_lost(&self, id: TransactionId) -> bool {
        self.0.borrow().lost.contains(&id)
    }

    /// Number of open transactions.
    pub fn open_count(&self) -> usize {
        self.0.borrow().open.len()
    }

    /// Whether the transaction is open on this connection.
    pub fn has_open(&self, id: TransactionId) -> bool {
        self.0.borrow().open.iter().any(|tx| tx.id() == id)
    }

    /// Ends the transactions that have timed out or were aborted by an outcome query.
    pub fn expire(&self) {
        let ids: Vec<TransactionId> = self.0.borrow().open.iter().map(InteractiveTx::id).collect();
        for id in ids {
            // Clients retry after a conflict. For the other causes, their next command gets NOTX.
            let _ = self.with(id, |tx| {
                tx.conflict = tx.check_open().err().filter(|error| error.as_bytes().starts_with(b"CONFLICT "));
                Ok(())
            });
        }
    }

    /// Drops all transactions, when the connection closes or is reset.
    pub fn clear(&self) {
        let lists = std::mem::take(&mut *self.0.borrow_mut());
        drop(lists);
    }
}
