//! The types that most programs need: `use corering_engine::prelude::*`.
//!
//! | type | what it is |
//! |---|---|
//! | [`Engine`], [`Options`] | an open database, and its settings |
//! | [`Client`] | reads and writes, from any thread |
//! | [`Keyspace`] | a separate set of keys, by number or by name ([`Client::keyspace`]) |
//! | [`WriteOptions`], [`Durability`], [`Expiry`] | when a write is acknowledged, and when its value expires |
//! | [`WriteBatch`], [`Transaction`] | atomic writes, without and with reads |
//! | [`Snapshot`], [`ScanRange`], [`Cursor`] | ordered reads of one moment |
//! | [`Value`], [`Error`] | results |
//!
//! ```
//! use corering_engine::prelude::*;
//!
//! let dir = tempfile::tempdir()?;
//! let engine = Engine::open(dir.path(), Options::default())?;
//! let db = engine.client();
//! let orders = db.keyspace("orders").wait()?;
//!
//! let mut batch = WriteBatch::new();
//! batch.put(orders, b"2025:7", b"pears").put(orders, b"2026:1", b"limes").incr(orders, b"total", 2);
//! db.write_batch(batch, WriteOptions::default()).wait()?;
//!
//! let snapshot = db.snapshot()?;
//! let mut cursor = db.cursor(&snapshot, ScanRange::all(orders))?;
//! assert_eq!(cursor.seek(b"2026")?.unwrap().1.bytes, b"limes");
//! assert_eq!(cursor.prev()?.unwrap().0, b"2025:7");
//!
//! db.delete_range(ScanRange::prefix(orders, b"2025:"), WriteOptions::default()).wait()?;
//! assert_eq!(db.count(ScanRange::all(orders))?, 2);
//! engine.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[doc(no_inline)]
pub use crate::{
    Client, Cursor, Durability, Engine, Error, Expiry, Keyspace, Options, ScanRange, Snapshot, Transaction,
    TransactionOptions, Value, WriteBatch, WriteOptions,
};
