//! Writes outside transactions, and the calls of queues, sagas and caches.

use std::time::Duration;

use super::channel::Channel;
use super::{Call, Connection};
use crate::engine::wire::Wire;
use crate::engine::{
    CommitTs, Committed, Condition, Durability, Guard, Keyspace, Made, PutIf, ScanRange, WriteOptions,
};
use crate::op::{Action, Applied, Op};
use crate::protocol::{Request, Write};
use crate::service::{Reply, ServiceOp};

/// Writes that are applied atomically.
#[derive(Clone, Default)]
pub struct Batch(pub(super) Vec<u8>);

impl Batch {
    pub fn push(&mut self, write: &Write<'_>) -> &mut Batch {
        write.encode(&mut self.0);
        self
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Decodes an [`Applied`] that must match one of the patterns.
macro_rules! expecting {
    ($($pattern:pat => $result:expr),*) => {
        |bytes| match Applied::from_wire(bytes)? {
            $($pattern => Some($result),)*
            _ => None,
        }
    };
}

impl Connection {
    /// Runs any operation on one key, under the guards.
    pub fn apply(&self, op: Op, guards: Vec<Guard>, options: WriteOptions) -> Call<Applied> {
        self.channel.call(&Request::Op { op, guards, options })
    }

    /// Like [`Connection::apply`], for many operations in flight. They are sent together, by
    /// [`Connection::kick`] or the next wait. The writes of one key take effect in order.
    pub fn pipeline(&self, op: Op, guards: Vec<Guard>, options: WriteOptions) -> Call<Applied> {
        let request = Request::Op { op, guards, options };
        self.channel.track(&request, self.channel.start(&request, Duration::ZERO, true))
    }

    /// Sends the pipelined operations.
    pub fn kick(&self) {
        self.channel.each(&mut Channel::flush);
    }

    fn on_key(&self, keyspace: Keyspace, key: &[u8], action: Action, options: WriteOptions) -> Call<Applied> {
        self.apply(Op { keyspace, key: key.to_vec(), action }, Vec::new(), options)
    }

    pub fn put(&self, keyspace: Keyspace, key: &[u8], value: &[u8], options: WriteOptions) -> Call<CommitTs> {
        self.on_key(keyspace, key, Action::Put { value: value.to_vec(), expiry: options.expiry }, options)
            .decoded_by(expecting!(Applied::Written { version } => CommitTs(version)))
    }

    pub fn put_if(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        condition: Condition,
        options: WriteOptions,
    ) -> Call<PutIf> {
        let action = Action::PutIf { value: value.to_vec(), expiry: options.expiry, condition };
        self.on_key(keyspace, key, action, options).decoded_by(expecting!(
            Applied::Written { version } => PutIf::Done(CommitTs(version)),
            Applied::Refused { version } => PutIf::Refused { current: (version != 0).then_some(CommitTs(version)) }
        ))
    }

    pub fn put_sequential(&self, keyspace: Keyspace, prefix: &[u8], value: &[u8], options: WriteOptions) -> Call<Made> {
        self.on_key(keyspace, prefix, Action::PutSequential { value: value.to_vec(), expiry: options.expiry }, options)
            .decoded_by(expecting!(Applied::Created { key, version } => Made { key, version: CommitTs(version) }))
    }

    pub fn delete(&self, keyspace: Keyspace, key: &[u8], options: WriteOptions) -> Call<bool> {
        self.on_key(keyspace, key, Action::Delete, options).decoded_by(expecting!(Applied::Existed(it) => it))
    }

    pub fn incr(&self, keyspace: Keyspace, key: &[u8], by: i64, options: WriteOptions) -> Call<i64> {
        self.on_key(keyspace, key, Action::Incr { by, expiry: options.expiry }, options)
            .decoded_by(expecting!(Applied::Number(number) => number))
    }

    pub fn write_batch(&self, batch: &Batch, guards: Vec<Guard>, options: WriteOptions) -> Call<Committed> {
        self.channel.call(&Request::Batch { writes: &batch.0, guards, options })
    }

    pub fn delete_range_guarded(&self, range: ScanRange, guards: Vec<Guard>, options: WriteOptions) -> Call<CommitTs> {
        self.write_batch(Batch::default().push(&Write::DeleteRange { range }), guards, options)
            .decoded_by(|bytes| Some(Committed::from_wire(bytes)?.version))
    }

    pub fn sync(&self) -> Call<()> {
        // The root group syncs all groups, but must not overtake the writes that are on their way to them.
        let reported = self.channel.dialer.losses.reported();
        let started = self.sync_groups_with_writes();
        self.channel
            .track(&Request::Sync, started.and_then(|()| self.channel.start(&Request::Sync, Duration::ZERO, false)))
            .checking_losses(reported)
    }

    /// Repeats until it finds no new group, because a split may move writes to one meanwhile.
    fn sync_groups_with_writes(&self) -> crate::Result<()> {
        let mut seen = std::collections::HashSet::new();
        loop {
            let mut calls = Vec::new();
            for child in self.channel.children() {
                child.each(&mut |channel| {
                    if seen.insert(std::sync::Arc::as_ptr(channel)) && channel.has_writes() {
                        calls.push(channel.call(&Request::Sync));
                    }
                });
            }
            if calls.is_empty() {
                return Ok(());
            }
            calls.into_iter().try_for_each(Call::<()>::wait)?;
        }
    }

    /// Call this when the program receives a sync's error through [`Call::on_ready`]. Until then, later syncs report
    /// the same loss.
    pub fn note_sync_error(&self, status: crate::status::corering_status) {
        self.channel.dialer.losses.note_delivery(status);
    }

    /// Runs an operation of a queue, saga or cache. One that finds nothing waits up to `wait`.
    pub fn service(&self, op: ServiceOp<'_>, wait: Duration, level: Option<Durability>) -> Call<Reply> {
        self.channel.call_waiting(&Request::Service { op, level }, wait)
    }
}
