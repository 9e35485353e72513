//! Services that keep their state in the database: message [`queue`]s, [`saga`]s with their
//! [`barrier`], and [`refill`] leases for caches (docs/internals/services.md).
//!
//! Their methods build a [`Call`] or a [`Poll`]. A client runs it alone, and a transaction or batch
//! commits it together with other writes.
//!
//! ```
//! use std::time::Duration;
//!
//! use corering_engine::prelude::*;
//! use corering_engine::services::queue::{NewMessage, Queue};
//!
//! let dir = tempfile::tempdir()?;
//! let engine = Engine::open(dir.path(), Options::default())?;
//! let (db, payments) = (engine.client(), Queue::named("payments")?);
//! db.call(payments.send(NewMessage::new("order 7"))?).wait()?;
//!
//! for message in db.poll(payments.receive(10, None)?, Duration::from_secs(1)).wait()? {
//!     db.transact(TransactionOptions::default(), |tx| {
//!         tx.put(Keyspace::DEFAULT, &message.body, b"paid")?;
//!         tx.call(payments.ack(vec![message.receipt])?)
//!     })?;
//! }
//! assert_eq!(db.queue_stats(&payments)?.unwrap().acknowledged, 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod barrier;
#[doc(hidden)]
pub mod codec;
mod limits;
mod namespace;
pub mod queue;
pub(crate) mod rebuild;
pub mod refill;
pub mod saga;
mod store;

pub use corering_base::refusal::Refusal;
pub use limits::{COUNT_MAX, NAME_MAX, REASON_MAX};

pub use crate::client::calls::Waiting;
pub use crate::client::waiters::Cancel;
pub use crate::shard::call::{Call, Deferrable, Poll};
