//! A transaction's writes, which are buffered until it commits.

use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Keyspace, Kind};
use corering_base::value::Condition;
use corering_txn::TxError;
use corering_txn::lock::SessionKey;

use super::savepoints::undo_bytes;
use super::{Transaction, WRITE_BYTES_MAX, check_limit};
use crate::shard::tx::{TxWrite, check_sizes};

impl Transaction {
    /// Buffers a put of plain bytes that do not expire.
    ///
    /// Like all writes of a transaction, it fails with [`TxError::ReadOnly`] in a read-only
    /// transaction, and with [`TxError::TooLarge`] beyond
    /// [`Usage::write_bytes_max`](super::Usage::write_bytes_max).
    pub fn put(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        self.put_full(keyspace, key, value, Kind::BYTES, Expiry::NEVER)
    }

    /// Like [`Transaction::put`], with a kind and an expiry.
    pub fn put_full(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], kind: Kind, expiry: Expiry) -> Result<()> {
        self.check_writable()?;
        check_sizes(key, value.len())?;
        self.write(keyspace, key, TxWrite::Put { value: value.to_vec(), kind, expiry, owner: None })
    }

    /// Buffers a put of an ephemeral key, which is deleted when `session` ends. The commit fails if
    /// the session has ended by then.
    pub fn put_ephemeral(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        expiry: Expiry,
        session: SessionKey,
    ) -> Result<()> {
        self.check_writable()?;
        check_sizes(key, value.len())?;
        self.client.check_session_key(session)?;
        let write = TxWrite::Put { value: value.to_vec(), kind: Kind::BYTES, expiry, owner: Some(session.id) };
        self.write(keyspace, key, write)
    }

    /// Buffers a delete.
    pub fn delete(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        self.check_writable()?;
        check_sizes(key, 0)?;
        self.write(keyspace, key, TxWrite::Delete)
    }

    /// Buffers a put if the key's current value meets `condition`, and returns whether it does. The
    /// condition counts as a read, which the commit validates.
    pub fn put_if(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], condition: &Condition) -> Result<bool> {
        self.put_if_full(keyspace, key, value, condition, Expiry::NEVER)
    }

    /// Like [`Transaction::put_if`], with an expiry.
    pub fn put_if_full(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        condition: &Condition,
        expiry: Expiry,
    ) -> Result<bool> {
        check_sizes(key, value.len())?;
        let holds = self.may_put(keyspace, key, condition)?;
        if holds {
            self.put_full(keyspace, key, value, Kind::BYTES, expiry)?;
        }
        Ok(holds)
    }

    /// The first half of [`Transaction::put_if`]: returns whether the key's current value meets
    /// `condition`. This counts as a read of the key.
    pub fn may_put(&mut self, keyspace: Keyspace, key: &[u8], condition: &Condition) -> Result<bool> {
        self.check_writable()?;
        let current = match condition {
            Condition::Always => None,
            _ => self.get(keyspace, key)?,
        };
        Ok(condition.holds(current.as_ref().map(|value| (&value.bytes[..], value.version))))
    }

    fn write(&mut self, keyspace: Keyspace, key: &[u8], write: TxWrite) -> Result<()> {
        let full_key = (keyspace, key.to_vec());
        if !self.deferred.is_empty() {
            self.take_preview(&full_key);
        }
        if matches!(write, TxWrite::Put { .. }) {
            self.emptied.note_put(keyspace, key);
        }
        let before = self.writes.get(&full_key);
        let used = self.write_bytes - before.map_or(0, |before| before.bytes(key)) + write.bytes(key);
        // The replaced write is saved once per savepoint.
        let replaced = match self.savepoints.last() {
            Some((_, undo)) if !undo.contains_key(&full_key) => undo_bytes(&full_key, before),
            Some(_) | None => 0,
        };
        check_limit("bytes of writes", used + self.deferred.bytes + self.undo_bytes + replaced, WRITE_BYTES_MAX)?;
        (self.write_bytes, self.undo_bytes) = (used, self.undo_bytes + replaced);
        match self.savepoints.last_mut() {
            Some((_, undo)) => {
                let before = self.writes.insert(full_key.clone(), write);
                undo.entry(full_key).or_insert(before);
            }
            None => drop(self.writes.insert(full_key, write)),
        }
        Ok(())
    }

    /// For writes to the engine's own keyspaces, which the commit does not refuse.
    pub(crate) fn check_database_writable(&self) -> Result<()> {
        self.client.shared.check_writable()
    }

    pub(super) fn check_writable(&mut self) -> Result<()> {
        self.check()?;
        if self.options.read_only { Err(Error::Tx(TxError::ReadOnly)) } else { Ok(()) }
    }
}
