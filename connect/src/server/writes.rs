//! Writes outside transactions.
//!
//! Guards: a write and its receipt are one commit. No later call of its connection overtakes a write.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_lite::future::or;

use super::session::{Encoded, Session, encoded};
use crate::engine::receipts::{Receipt, StoredResult};
use crate::engine::wire::Wire;
use crate::engine::{
    self, Committed, Durability, Guard, Keys, Kind, Load, LoadMonitor, LoadOrder, Pending, Tx, WriteBatch, WriteOptions,
};
use crate::op::{Applied, Op};
use crate::protocol::{Header, LockOp, NO_REPLY, Request, Write, decode_writes};
use crate::service::{Prepared, Reply, ServiceOp};
use crate::{Error, Result};

/// Well within the silence after which a client gives a connection up.
const KEEP_ALIVE: Duration = Duration::from_millis(500);

/// Returns the encoded result of a request from its receipt.
pub fn replay(request: &[u8], stored: &StoredResult) -> Option<Vec<u8>> {
    let (bytes, version) = (&stored.bytes, stored.version);
    Some(match Request::from_wire(request)? {
        Request::Op { .. } => Applied::from_wire(bytes)?.committed(version).to_wire(),
        Request::Batch { .. } | Request::Tx { .. } => Committed { version, results: Wire::from_wire(bytes)? }.to_wire(),
        Request::Lock { op: LockOp::Release { .. }, .. } => stored.to_released()?.to_wire(),
        Request::Lock { .. } => stored.to_grant()?.to_wire(),
        _ => Reply::from_wire(bytes)?.to_wire(),
    })
}

struct OpenLoad {
    /// `None` during a call, and after one that failed or committed.
    load: RefCell<Option<Load>>,
    monitor: LoadMonitor,
}

impl OpenLoad {
    fn take(&self) -> Result<Load> {
        self.load.take().ok_or_else(|| Error::invalid("the load has ended; begin another"))
    }
}

impl Session {
    fn with_level(&self, options: WriteOptions) -> WriteOptions {
        WriteOptions { durability: self.level(options.durability), ..options }
    }

    /// Awaits a write. One that a stalled shard has refused is retried behind that shard's requests, so
    /// no further call starts until it has ended.
    pub async fn in_order<T>(&self, write: Pending<T>) -> engine::Result<T> {
        if write.has_place() {
            return write.await;
        }
        self.unplaced.update(|count| count + 1);
        let result = write.await;
        self.unplaced.update(|count| count - 1);
        self.placed.set();
        result
    }

    /// Pings wait too, so the client gets replies to no call instead, and is not thought silent.
    pub async fn await_unplaced(&self) {
        while self.unplaced.get() > 0 {
            let keep_alive = async {
                self.executor.sleep(KEEP_ALIVE).await;
                self.reply(NO_REPLY, encoded(()));
                self.silent_seconds.set(0);
            };
            or(self.placed.wait(), keep_alive).await;
        }
    }

    pub async fn apply_op(&self, header: Header, op: Op, guards: Vec<Guard>, options: WriteOptions) -> Encoded {
        let read = op.is_read().then(|| op.key.clone());
        encoded(self.admit_applied(read, self.in_order(self.run_op(header, op, guards, options)).await?)?)
    }

    fn run_op(&self, header: Header, op: Op, guards: Vec<Guard>, options: WriteOptions) -> Pending<Applied> {
        let (key, options) = (op.key.clone(), self.with_level(options));
        let run = move |tx: &mut Tx<'_>| {
            let applied = op.run(tx, options.owner())?;
            if !op.is_read() && (header.is_pipelined || tx.may_have_written()) {
                tx.put_receipt(&Receipt::of_call(header.receipt(), &applied));
            }
            Ok(applied)
        };
        if guards.is_empty() {
            return self.client.run_commit(&key, options, run, Applied::committed);
        }
        self.client.run_over_commit(Keys::Of(&[&key]), guards, options, run, Applied::committed)
    }

    pub fn write_batch(
        &self,
        header: Header,
        writes: &[u8],
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Result<Pending<Committed>> {
        let (mut batch, mut sessions) = (WriteBatch::new(), BTreeMap::new());
        for write in decode_writes(writes) {
            let write = write?;
            self.admit_write(&write)?;
            if let Write::Put { session: Some(session), .. } | Write::Update { session: Some(session), .. } = write {
                sessions.insert(batch.len(), session);
            }
            match write {
                Write::Put { keyspace, key, value, expiry, .. } => {
                    batch.put_full(keyspace, key, value, Kind::BYTES, expiry)
                }
                Write::Delete { keyspace, key } => batch.delete(keyspace, key),
                Write::Update { keyspace, key, update, .. } => batch.update(keyspace, key, update),
                Write::DeleteRange { range } => batch.delete_range(range),
                Write::Service { op } => batch.call(op.deferred()?),
            };
        }
        Ok(self.client.write_batch_for(Some(header.receipt()), batch, sessions, guards, self.with_level(options)))
    }

    pub async fn run_service(&self, header: Header, op: ServiceOp<'_>, level: Option<Durability>) -> Encoded {
        let store = move |tx: &mut Tx<'_>, reply: &Reply| tx.put_receipt(&Receipt::of_call(header.receipt(), reply));
        let durability = self.level(level);
        let prepared = match op.prepare()? {
            Prepared::Write(call) => {
                let (owned, options) = (call.clone(), WriteOptions { durability, ..WriteOptions::default() });
                let run = move |tx: &mut Tx<'_>| owned.run(tx).inspect(|reply| store(tx, reply));
                return encoded(self.client.run(call.key().1, options, run).await?);
            }
            read @ (Prepared::Direct(_) | Prepared::Scan(_)) => return encoded(read.run(&self.client).await?),
            Prepared::Poll(poll) => Prepared::Poll(poll.when_found(move |tx, reply| {
                if reply.has_claims() {
                    store(tx, reply);
                }
            })),
            lookup @ Prepared::Lookup(..) => lookup,
        };
        let (mut pending, cancel) = prepared.start(&self.client, Duration::from_millis(header.wait_ms), durability);
        if let Ok(reply) = self.cancellable(header, &mut pending).await {
            return encoded(reply?);
        }
        cancel.cancel();
        let reply = pending.await?;
        if self.is_closing.get() && !reply.has_claims() { Err(Error::closed()) } else { encoded(reply) }
    }

    pub fn begin_load(&self, header: Header, order: LoadOrder) -> Encoded {
        let load = self.client.load(order)?;
        self.insert(header.id, OpenLoad { monitor: load.monitor(), load: RefCell::new(Some(load)) })?;
        encoded(self.slots_end())
    }

    pub async fn add_to_load(&self, object: u64, writes: &[u8]) -> Encoded {
        let open = self.object::<OpenLoad>(object)?;
        let mut load = open.take()?;
        for write in decode_writes(writes) {
            let Write::Put { keyspace, key, value, expiry, session: None } = write? else {
                return Err(Error::malformed());
            };
            self.admit_loaded(keyspace, key)?;
            self.client.owns(key).then_some(()).ok_or_else(Error::malformed)?;
            load.put_async(keyspace, key, value, expiry).await?;
        }
        open.load.replace(Some(load));
        encoded(())
    }

    pub fn load_progress(&self, object: u64) -> Encoded {
        encoded(self.object::<OpenLoad>(object)?.monitor.progress())
    }

    pub async fn prepare_load(&self, object: u64) -> Encoded {
        let open = self.object::<OpenLoad>(object)?;
        open.load.replace(Some(open.take()?.prepare().await?));
        encoded(())
    }

    pub async fn commit_load(&self, object: u64) -> Encoded {
        encoded(self.object::<OpenLoad>(object)?.take()?.commit().await?)
    }
}
