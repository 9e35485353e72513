//! RocksDB's TransactionDB and OptimisticTransactionDB, through the C API of Debian's library.
//!
//! Guards: only this file calls the transaction API. Every object from the library is freed exactly
//! once.

#![allow(unsafe_code)]

use std::ffi::{CString, c_char, c_uchar};
use std::path::Path;
use std::ptr;

use super::{Access, Session, Store, Tx, TxError, TxResult};
use crate::store::Outcome;
use crate::store::rocksdb::{Object, chars, checked, options as database_options};

#[link(name = "rocksdb")]
unsafe extern "C" {
    fn rocksdb_options_destroy(options: Object);
    fn rocksdb_free(pointer: *mut std::ffi::c_void);
    fn rocksdb_writeoptions_create() -> Object;
    fn rocksdb_writeoptions_set_sync(options: Object, yes: c_uchar);
    fn rocksdb_writeoptions_destroy(options: Object);
    fn rocksdb_readoptions_create() -> Object;
    fn rocksdb_readoptions_set_snapshot(options: Object, snapshot: Object);
    fn rocksdb_readoptions_destroy(options: Object);
    fn rocksdb_transactiondb_options_create() -> Object;
    fn rocksdb_transactiondb_options_destroy(options: Object);
    fn rocksdb_transactiondb_open(options: Object, tx: Object, name: *const c_char, error: *mut *mut c_char) -> Object;
    fn rocksdb_transactiondb_close(db: Object);
    fn rocksdb_transaction_options_create() -> Object;
    fn rocksdb_transaction_options_destroy(options: Object);
    fn rocksdb_transaction_options_set_set_snapshot(options: Object, yes: c_uchar);
    fn rocksdb_transaction_options_set_deadlock_detect(options: Object, yes: c_uchar);
    fn rocksdb_transaction_begin(db: Object, write: Object, options: Object, old: Object) -> Object;
    fn rocksdb_optimistictransactiondb_open(options: Object, name: *const c_char, error: *mut *mut c_char) -> Object;
    fn rocksdb_optimistictransactiondb_close(db: Object);
    fn rocksdb_optimistictransaction_options_create() -> Object;
    fn rocksdb_optimistictransaction_options_destroy(options: Object);
    fn rocksdb_optimistictransaction_options_set_set_snapshot(options: Object, yes: c_uchar);
    fn rocksdb_optimistictransaction_begin(db: Object, write: Object, options: Object, old: Object) -> Object;
    fn rocksdb_transaction_get_snapshot(tx: Object) -> Object;
    fn rocksdb_transaction_get(
        tx: Object,
        options: Object,
        key: *const c_char,
        key_len: usize,
        value_len: *mut usize,
        error: *mut *mut c_char,
    ) -> *mut c_char;
    fn rocksdb_transaction_get_for_update(
        tx: Object,
        options: Object,
        key: *const c_char,
        key_len: usize,
        value_len: *mut usize,
        exclusive: c_uchar,
        error: *mut *mut c_char,
    ) -> *mut c_char;
    fn rocksdb_transaction_put(
        tx: Object,
        key: *const c_char,
        key_len: usize,
        value: *const c_char,
        value_len: usize,
        error: *mut *mut c_char,
    );
    fn rocksdb_transaction_commit(tx: Object, error: *mut *mut c_char);
    fn rocksdb_transaction_rollback(tx: Object, error: *mut *mut c_char);
    fn rocksdb_transaction_destroy(tx: Object);
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Concurrency {
    /// TransactionDB: reads take locks.
    Pessimistic,
    /// OptimisticTransactionDB: reads are validated at commit.
    Optimistic,
}

pub struct RocksDb {
    db: Object,
    concurrency: Concurrency,
    write: Object,
    read: Object,
    /// Options for read-write transactions.
    tx: Object,
    /// Options for read-only transactions, which use a snapshot.
    tx_reads: Object,
}

// SAFETY: RocksDB documents a database as thread-safe. The options are only read.
unsafe impl Send for RocksDb {}
// SAFETY: as above.
unsafe impl Sync for RocksDb {}

impl RocksDb {
    pub fn open(dir: &Path, concurrency: Concurrency) -> Outcome<Box<dyn Store>> {
        let path =
            CString::new(dir.join("rocksdb").into_os_string().into_encoded_bytes()).map_err(|e| e.to_string())?;
        // SAFETY: each object is created here, used as its own type, and destroyed once.
        unsafe {
            let options = database_options();
            let (db, [tx, tx_reads]) = match concurrency {
                Concurrency::Pessimistic => {
                    let all = rocksdb_transactiondb_options_create();
                    let db = checked(|error| rocksdb_transactiondb_open(options, all, path.as_ptr(), error));
                    rocksdb_transactiondb_options_destroy(all);
                    let tx = [rocksdb_transaction_options_create(), rocksdb_transaction_options_create()];
                    rocksdb_transaction_options_set_deadlock_detect(tx[0], 1);
                    rocksdb_transaction_options_set_set_snapshot(tx[1], 1);
                    (db, tx)
                }
                Concurrency::Optimistic => {
                    let db = checked(|error| rocksdb_optimistictransactiondb_open(options, path.as_ptr(), error));
                    let tx = [
                        rocksdb_optimistictransaction_options_create(),
                        rocksdb_optimistictransaction_options_create(),
                    ];
                    rocksdb_optimistictransaction_options_set_set_snapshot(tx[1], 1);
                    (db, tx)
                }
            };
            rocksdb_options_destroy(options);
            let write = rocksdb_writeoptions_create();
            rocksdb_writeoptions_set_sync(write, 1);
            Ok(Box::new(RocksDb { db: db?, concurrency, write, read: rocksdb_readoptions_create(), tx, tx_reads }))
        }
    }
}

impl Drop for RocksDb {
    fn drop(&mut self) {
        // SAFETY: the objects were created in `open` and are not used again.
        unsafe {
            match self.concurrency {
                Concurrency::Pessimistic => {
                    rocksdb_transaction_options_destroy(self.tx);
                    rocksdb_transaction_options_destroy(self.tx_reads);
                    rocksdb_transactiondb_close(self.db);
                }
                Concurrency::Optimistic => {
                    rocksdb_optimistictransaction_options_destroy(self.tx);
                    rocksdb_optimistictransaction_options_destroy(self.tx_reads);
                    rocksdb_optimistictransactiondb_close(self.db);
                }
            }
            rocksdb_writeoptions_destroy(self.write);
            rocksdb_readoptions_destroy(self.read);
        }
    }
}

impl Store for RocksDb {
    fn session(&self) -> Outcome<Box<dyn Session + '_>> {
        Ok(Box::new(RocksDbSession { store: self, old: ptr::null_mut() }))
    }

    fn settings(&self) -> String {
        let concurrency = match self.concurrency {
            Concurrency::Pessimistic => "TransactionDB, deadlock_detect",
            Concurrency::Optimistic => "OptimisticTransactionDB",
        };
        format!(
            "{concurrency}; sync=true; read-write transactions read with GetForUpdate, read-only ones at a snapshot; otherwise defaults"
        )
    }
}

struct RocksDbSession<'a> {
    store: &'a RocksDb,
    /// The previous transaction, whose memory the next one reuses.
    old: Object,
}

impl Drop for RocksDbSession<'_> {
    fn drop(&mut self) {
        if !self.old.is_null() {
            // SAFETY: the transaction was created in `attempt` and is not used again.
            unsafe { rocksdb_transaction_destroy(self.old) };
        }
    }
}

/// The C API reports errors only as text.
fn to_tx_error(why: String) -> TxError {
    let again = ["Resource busy", "Operation timed out", "Operation failed. Try again", "Deadlock", "TryAgain"];
    if again.iter().any(|words| why.contains(words)) { TxError::Conflict } else { TxError::Failed(why) }
}

impl Session for RocksDbSession<'_> {
    fn attempt(&mut self, access: Access, f: &mut dyn FnMut(&mut dyn Tx) -> TxResult<()>) -> TxResult<()> {
        let store = self.store;
        // SAFETY: the objects live as long as the store. Only this thread uses the transaction, and
        // ends it before reusing it.
        unsafe {
            let options = if access == Access::Reads { store.tx_reads } else { store.tx };
            let tx = match store.concurrency {
                Concurrency::Pessimistic => rocksdb_transaction_begin(store.db, store.write, options, self.old),
                Concurrency::Optimistic => {
                    rocksdb_optimistictransaction_begin(store.db, store.write, options, self.old)
                }
            };
            self.old = tx;
            let (mut read, mut snapshot) = (store.read, ptr::null_mut());
            if access == Access::Reads {
                snapshot = rocksdb_transaction_get_snapshot(tx);
                read = rocksdb_readoptions_create();
                rocksdb_readoptions_set_snapshot(read, snapshot);
            }
            let done = f(&mut ActiveTx { tx, read, access });
            if access == Access::Reads {
                rocksdb_readoptions_destroy(read);
                rocksdb_free(snapshot);
            }
            let done = done.and_then(|()| checked(|error| rocksdb_transaction_commit(tx, error)).map_err(to_tx_error));
            if done.is_err() {
                checked(|error| rocksdb_transaction_rollback(tx, error)).map_err(TxError::Failed)?;
            }
            done
        }
    }
}

struct ActiveTx {
    tx: Object,
    read: Object,
    access: Access,
}

impl Tx for ActiveTx {
    fn get(&mut self, key: &[u8]) -> TxResult<Option<Vec<u8>>> {
        if self.access == Access::Writes {
            return self.locked(key, 0);
        }
        let mut len = 0;
        // SAFETY: the key outlives the call.
        let found = checked(|error| unsafe {
            rocksdb_transaction_get(self.tx, self.read, chars(key), key.len(), &raw mut len, error)
        });
        Ok(take_value(found.map_err(to_tx_error)?, len))
    }

    fn get_for_update(&mut self, key: &[u8]) -> TxResult<Option<Vec<u8>>> {
        self.locked(key, 1)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> TxResult<()> {
        // SAFETY: the bytes outlive the call.
        checked(|error| unsafe {
            rocksdb_transaction_put(self.tx, chars(key), key.len(), chars(value), value.len(), error);
        })
        .map_err(to_tx_error)
    }
}

impl ActiveTx {
    fn locked(&mut self, key: &[u8], exclusive: c_uchar) -> TxResult<Option<Vec<u8>>> {
        let mut len = 0;
        // SAFETY: the key outlives the call.
        let found = checked(|error| unsafe {
            rocksdb_transaction_get_for_update(
                self.tx,
                self.read,
                chars(key),
                key.len(),
                &raw mut len,
                exclusive,
                error,
            )
        });
        Ok(take_value(found.map_err(to_tx_error)?, len))
    }
}

/// Copies a value that the library allocated and frees the original.
fn take_value(bytes: *mut c_char, len: usize) -> Option<Vec<u8>> {
    if bytes.is_null() {
        return None;
    }
    // SAFETY: the library allocated `len` bytes for the caller. They are not used again.
    unsafe {
        let value = std::slice::from_raw_parts(bytes.cast::<u8>(), len).to_vec();
        rocksdb_free(bytes.cast());
        Some(value)
    }
}
