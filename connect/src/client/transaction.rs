//! Transactions, which live at the server.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::call::Object;
use super::channel::Channel;
use super::groups::CLIENT_NUMBERS;
use super::{Call, Connection, Cursor, random};
use crate::Result;
use crate::engine::services::barrier::Verdict;
use crate::engine::services::saga::Phase;
use crate::engine::slots::slot_of;
use crate::engine::wire::Wire;
use crate::engine::{
    self, CommitTs, Committed, Condition, Expiry, Fate, Guard, Keyspace, Savepoint, ScanRange, SessionKey,
    TransactionId, TransactionOptions, TxError, TxNumber, Update, Usage, Value,
};
use crate::protocol::{CursorOptions, LateBegin, Request, Source, TxOp, Write};
use crate::routing::common_prefix;

/// An open transaction. If the connection's link breaks before the commit, it fails with `CONFLICT`.
pub struct Transaction {
    channel: Arc<Channel>,
    /// With several groups, it is created by the first call.
    object: OnceLock<Result<Object>>,
    options: TransactionOptions,
    begun: Instant,
    id: TransactionId,
    /// The program has the id, so it may have queried the outcome.
    is_id_known: AtomicBool,
    number: TxNumber,
    /// How it ended. A server that has lost a committed transaction would ask for a retry.
    ended: OnceLock<&'static str>,
}

impl Connection {
    pub fn begin(&self, options: TransactionOptions) -> Result<Transaction> {
        let channel = Arc::clone(&self.channel);
        let (object, (id, number)) = if channel.common.has_groups() && !options.timeout.is_zero() {
            let until_ms = self.wall_ms().saturating_add(options.remember.as_millis().try_into().unwrap_or(u64::MAX));
            let number = options.again.unwrap_or_else(|| TxNumber(CLIENT_NUMBERS + channel.new_id()));
            (OnceLock::new(), (TransactionId::new(until_ms, random), number))
        } else {
            let (object, identity) =
                Object::create(&channel, &Request::Begin { options: options.clone(), late: None })?;
            (OnceLock::from(Ok(object)), identity)
        };
        Ok(Transaction {
            channel,
            object,
            options,
            begun: Instant::now(),
            id,
            is_id_known: false.into(),
            number,
            ended: OnceLock::new(),
        })
    }

    /// Runs `f` in a transaction and commits it, again after each conflict.
    pub fn transact<T>(
        &self,
        mut options: TransactionOptions,
        mut f: impl FnMut(&Transaction) -> Result<T>,
    ) -> Result<(T, CommitTs)> {
        let mut attempt = 0_u32;
        loop {
            let tx = self.begin(options.clone())?;
            let turn = options.again.replace(tx.number).map_or(Ok(()), |_| tx.turn().wait());
            let value = turn.and_then(|()| f(&tx));
            let was_ended_by_f = tx.ended.get().is_some();
            match value.and_then(|value| Ok((value, tx.commit().wait()?.version))) {
                Err(error) if error.status.is_lost_race() && !was_ended_by_f => drop(tx),
                done => return done,
            }
            std::thread::sleep(self.pause(options.again, attempt)?);
            attempt = attempt.saturating_add(1);
        }
    }

    pub fn pause(&self, number: Option<TxNumber>, attempt: u32) -> Result<Duration> {
        let common = &self.channel.common;
        // With several groups, the one that coordinated the last attempt knows what it has lost to.
        let (slot, number) = match number.and_then(|number| common.earlier_attempt(number)) {
            Some((slot, in_group)) => (Some(slot), Some(in_group)),
            None if common.has_groups() => (Some(common.own_slot), None),
            None => (None, number),
        };
        let pause = self.channel.call(&Request::Pause { number, attempt, slot }).wait().map(Duration::from_nanos)?;
        Ok(pause.min(Duration::from_secs(1)))
    }

    pub fn fate(&self, id: TransactionId) -> Call<Fate> {
        self.channel.call(&Request::Fate { id })
    }
}

impl Transaction {
    pub fn id(&self) -> TransactionId {
        self.is_id_known.store(true, Relaxed);
        self.id
    }

    pub fn number(&self) -> TxNumber {
        self.number
    }

    /// Fails if the transaction was committed or rolled back. Does not ask the server.
    pub fn check_open(&self) -> Result<()> {
        self.ended.get().map_or(Ok(()), |how| Err(engine::Error::Tx(TxError::Ended { how }).into()))
    }

    /// The first call decides which group coordinates. A retry returns to the group that knows its age.
    fn object(&self, slot: impl FnOnce() -> Option<u16>) -> Result<&Object> {
        let begin = || {
            let (common, earlier) = (&self.channel.common, self.channel.common.earlier_attempt(self.number));
            let slot = earlier.map(|(slot, _)| slot).or_else(slot).unwrap_or(common.own_slot);
            let options = TransactionOptions { again: earlier.map(|(_, number)| number), ..self.options };
            if self.is_id_known.load(Relaxed) {
                // Waits for a leader, which tells from the age whether it may have missed that query.
                self.channel.call::<u64>(&Request::Pause { number: None, attempt: 0, slot: Some(slot) }).wait()?;
            }
            let late = Some(LateBegin { slot, id: self.id, age: self.begun.elapsed() });
            let (object, (_, number)) =
                Object::create::<(TransactionId, _)>(&self.channel, &Request::Begin { options, late })?;
            common.record_attempt(self.number, slot, number);
            Ok(object)
        };
        self.object.get_or_init(begin).as_ref().map_err(Clone::clone)
    }

    fn source(&self, key: &[u8]) -> Result<(&Arc<Channel>, Source)> {
        let object = self.check_open().and_then(|()| self.object(|| Some(slot_of(key))))?;
        Ok((&object.channel, Source::Transaction { object: object.id }))
    }

    fn call<T: for<'a> Wire<'a>>(&self, op: TxOp<'_>) -> Call<T> {
        let wait =
            if matches!(op, TxOp::GetForUpdate { .. } | TxOp::WaitTurn) { Duration::MAX } else { Duration::ZERO };
        let is_open = match op {
            TxOp::Commit => self.ended.set("its commit was already requested").or_else(|_| self.check_open()),
            TxOp::Rollback => self.ended.set("it was rolled back").or_else(|_| self.check_open()),
            TxOp::Prepare { .. } => self.ended.set("its prepare was already requested").or_else(|_| self.check_open()),
            TxOp::Usage => Ok(()),
            _ => self.check_open(),
        };
        let ends = matches!(op, TxOp::Commit | TxOp::Prepare { .. });
        let object = is_open.and_then(|()| self.object(|| op.slot()));
        let request = Request::Tx { object: object.as_ref().map_or(0, |object| object.id), op };
        let start = |object: &Object| {
            let started = object.channel.start(&request, wait, false);
            if started.is_err() && ends {
                // No rollback can follow, so its key locks would stay.
                object.free();
            }
            started
        };
        self.channel.track(&request, object.and_then(start))
    }

    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        let (channel, source) = self.source(key)?;
        channel.call(&Request::Get { source, keyspace, key }).wait()
    }

    pub fn get_for_update(&self, keyspace: Keyspace, key: &[u8]) -> Call<Option<Value>> {
        self.call(TxOp::GetForUpdate { keyspace, key })
    }

    pub fn cursor(&self, options: impl Into<CursorOptions>) -> Result<Cursor> {
        let options = options.into();
        let (channel, source) = self.source(common_prefix(&options.range))?;
        Cursor::open(channel, source, options)
    }

    pub fn count(&self, options: impl Into<CursorOptions>, limit: u64) -> Result<u64> {
        let options = options.into();
        let (channel, source) = self.source(common_prefix(&options.range))?;
        channel.call_waiting(&Request::Count { source, options, limit }, Duration::MAX).wait()
    }

    /// Adds any write. For an update or a service's operation, returns the index of its result.
    pub fn write(&self, write: Write<'_>) -> Result<usize> {
        self.call(TxOp::Write { write }).wait()
    }

    pub fn put(&self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        self.write(Write::Put { keyspace, key, value, expiry: Expiry::NEVER, session: None }).map(drop)
    }

    pub fn delete(&self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        self.write(Write::Delete { keyspace, key }).map(drop)
    }

    pub fn delete_range(&self, range: ScanRange) -> Result<()> {
        self.write(Write::DeleteRange { range }).map(drop)
    }

    pub fn update(&self, keyspace: Keyspace, key: &[u8], update: Update, session: Option<SessionKey>) -> Result<usize> {
        self.write(Write::Update { keyspace, key, update, session })
    }

    pub fn may_put(&self, keyspace: Keyspace, key: &[u8], condition: &Condition) -> Result<bool> {
        self.call(TxOp::MayPut { keyspace, key, condition: condition.clone() }).wait()
    }

    pub fn guard(&self, guard: Guard) -> Result<()> {
        self.call(TxOp::Guard { guard }).wait()
    }

    pub fn barrier(&self, id: &[u8], phase: Phase, retention: Option<Duration>) -> Result<Verdict> {
        self.call(TxOp::Barrier { id, phase, retention }).wait()
    }

    pub fn savepoint(&self) -> Result<Savepoint> {
        self.call(TxOp::Savepoint).wait()
    }

    pub fn rollback_to(&self, savepoint: Savepoint) -> Result<()> {
        self.call(TxOp::RollbackTo { savepoint }).wait()
    }

    pub fn release(&self, savepoint: Savepoint) -> Result<()> {
        self.call(TxOp::Release { savepoint }).wait()
    }

    pub fn usage(&self) -> Result<Usage> {
        self.call(TxOp::Usage).wait()
    }

    /// Locks the keys on which the earlier attempt had a conflict.
    pub fn turn(&self) -> Call<()> {
        if self.object.get().is_none() && self.options.again.is_none() {
            // There is nothing to wait for, and the first key must still choose the group.
            return self.channel.call(&Request::Ping);
        }
        self.call(TxOp::WaitTurn)
    }

    pub fn commit(&self) -> Call<Committed> {
        self.call(TxOp::Commit)
    }

    /// The first phase of a two-phase commit. The result has the version of the prepared record.
    pub fn prepare(&self, name: impl AsRef<[u8]>) -> Call<Committed> {
        self.call(TxOp::Prepare { name: name.as_ref() })
    }

    pub fn rollback(&self) -> Result<()> {
        self.call(TxOp::Rollback).wait()
    }

    /// Rolls back without waiting for the server, as dropping does.
    pub fn abandon(&self) {
        if self.ended.set("it was rolled back").is_ok()
            && let Some(Ok(object)) = self.object.get()
        {
            object.free();
        }
    }
}
