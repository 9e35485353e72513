//! Savepoints: partial rollback of a transaction's writes.

use corering_base::error::{Error, Result};
use corering_txn::TxError;

use super::{Key, SAVEPOINTS_MAX, Savepoint, Transaction, Undo, check_limit};
use crate::shard::tx::TxWrite;

pub(super) fn undo_bytes(key: &Key, before: Option<&TxWrite>) -> usize {
    key.1.len() + before.map_or(0, |before| before.bytes(&key.1))
}

impl Transaction {
    /// Creates a savepoint. A transaction can have up to 10,000.
    pub fn savepoint(&mut self) -> Result<Savepoint> {
        self.check()?;
        check_limit("savepoints", self.savepoints.len() + 1, SAVEPOINTS_MAX)?;
        let savepoint = Savepoint(self.next_savepoint);
        self.next_savepoint += 1;
        self.savepoints.push((savepoint, Undo::new()));
        Ok(savepoint)
    }

    /// Discards the writes and savepoints made after `savepoint`, which itself remains. Reads stay
    /// in the read set. Fails with [`TxError::NoSavepoint`] if it does not exist.
    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<()> {
        self.check()?;
        let at = self.savepoint_at(savepoint)?;
        self.drop_previews();
        self.emptied = Default::default();
        self.deferred.roll_back_to(savepoint);
        self.deleted_ranges.roll_back_to(savepoint.0);
        // Undo the newest first.
        for (_, undo) in self.savepoints.split_off(at).into_iter().rev() {
            for (key, before) in undo {
                self.undo_bytes -= undo_bytes(&key, before.as_ref());
                let now = match before {
                    Some(before) => {
                        self.write_bytes += before.bytes(&key.1);
                        self.writes.insert(key.clone(), before)
                    }
                    None => self.writes.remove(&key),
                };
                self.write_bytes -= now.map_or(0, |now| now.bytes(&key.1));
            }
        }
        self.savepoints.push((savepoint, Undo::new()));
        Ok(())
    }

    /// Removes `savepoint` and all later savepoints, and keeps the writes. Fails with
    /// [`TxError::NoSavepoint`] if it does not exist.
    pub fn release(&mut self, savepoint: Savepoint) -> Result<()> {
        self.check()?;
        let at = self.savepoint_at(savepoint)?;
        for (_, undo) in self.savepoints.split_off(at) {
            for (key, before) in undo {
                match self.savepoints.last_mut() {
                    // The previous savepoint may have to restore this write.
                    Some((_, older)) if !older.contains_key(&key) => drop(older.insert(key, before)),
                    Some(_) | None => self.undo_bytes -= undo_bytes(&key, before.as_ref()),
                }
            }
        }
        Ok(())
    }

    fn savepoint_at(&self, savepoint: Savepoint) -> Result<usize> {
        let at = self.savepoints.iter().position(|(own, _)| *own == savepoint);
        at.ok_or(Error::Tx(TxError::NoSavepoint { number: savepoint.0 }))
    }
}
