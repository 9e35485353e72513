//! Gets, cursors and watches.

use std::cell::RefCell;
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;

use super::HostKind;
use super::session::{Encoded, Session, check_room, encoded};
use crate::engine::runtime::Executor;
use crate::engine::wire::Wire;
use crate::engine::{
    self, Client, Cursor, Entry, Keyspace, Kind, Look, ScanRange, Snapshot, Transaction, TransactionCursor, Value,
    Watch, WatchUpdate,
};
use crate::engine::{ColdRange, OnMiss};
use crate::groups::is_string;
use crate::protocol::{CursorOptions, Header, PAGE_BYTES, PageRequest, Position, Source, WatchPage};
use crate::{Error, Result};

/// Keys of a multi-get whose disk reads overlap.
const LOADS_AT_ONCE: usize = 64;
const ROWS_PER_YIELD: u64 = 1024;
const WATCH_WAIT_MS_MAX: u64 = 60_000;

/// A resolved [`Source`].
pub enum View<'a> {
    Latest(&'a Client),
    Replica(Client),
    Snapshot(&'a Client, Rc<Snapshot>),
    Transaction(Rc<RefCell<Transaction>>),
}

impl View<'_> {
    /// Suspends the calling task while the value is read from the disk, except in a transaction.
    pub async fn get(&self, session: &Session, keyspace: Keyspace, key: &[u8]) -> engine::Result<Option<Value>> {
        engine::read_without_blocking(&*session.executor, |on_miss| self.read(keyspace, key, on_miss)).await
    }

    fn read(&self, keyspace: Keyspace, key: &[u8], on_miss: OnMiss) -> engine::Result<Option<Value>> {
        match self {
            View::Latest(client) => client.reads(on_miss).get(keyspace, key),
            View::Replica(client) => client.reads(on_miss).get(keyspace, key),
            View::Snapshot(client, snapshot) => client.reads(on_miss).get_at(snapshot, keyspace, key),
            View::Transaction(tx) => tx.borrow_mut().get(keyspace, key),
        }
    }

    pub async fn multi_get(&self, session: &Session, keyspace: Keyspace, keys: &[&[u8]]) -> Encoded {
        let at_once;
        let view = match self {
            &View::Latest(client) | View::Replica(client) => {
                at_once = View::Snapshot(client, Rc::new(client.view()?));
                &at_once
            }
            View::Snapshot(..) | View::Transaction(_) => self,
        };
        let (mut out, max) = ((keys.len() as u32).to_wire(), session.host.reply_bytes_max());
        for (at, key) in keys.iter().enumerate() {
            let value = match (view.read(keyspace, key, OnMiss::Fail), view) {
                (Err(error), View::Snapshot(client, _)) if ColdRange::of(&error).is_some() => {
                    client
                        .load_keys(&*session.executor, keyspace, &keys[at..keys.len().min(at + LOADS_AT_ONCE)])
                        .await?;
                    view.get(session, keyspace, key).await
                }
                (value, _) => value,
            };
            let value = value.map_err(|error| match (error, self) {
                // The caller has no snapshot to give up.
                (engine::Error::Tx(engine::TxError::Kept { .. }), View::Latest(_) | View::Replica(_)) => {
                    engine::prepared::INTENT_CONFLICT
                }
                (error, _) => error,
            })?;
            check_room(out.len(), max)?;
            session.admit_value(key, value)?.encode(&mut out);
        }
        Ok(out)
    }

    pub fn kind_of(&self, keyspace: Keyspace, key: &[u8]) -> engine::Result<Option<Kind>> {
        let kind = |look: &Look<'_>| look.kind(keyspace, key);
        match self {
            View::Latest(client) => client.look(key, kind)?,
            View::Snapshot(client, snapshot) => client.look_at(snapshot, key, kind)?,
            View::Replica(_) | View::Transaction(_) => {
                Ok(self.read(keyspace, key, OnMiss::Wait)?.map(|value| value.kind))
            }
        }
    }
}

pub struct OpenCursor {
    rows: RefCell<Rows>,
    strings_only: bool,
}

enum Rows {
    Stored(Box<Cursor>),
    Transaction(Box<TransactionCursor>, Rc<RefCell<Transaction>>),
}

impl OpenCursor {
    /// Calls `f` unless the cursor belongs to a transaction.
    fn if_stored<T>(&self, f: impl FnOnce(&mut Cursor) -> T) -> Option<T> {
        if let Rows::Stored(cursor) = &mut *self.rows.borrow_mut() { Some(f(cursor)) } else { None }
    }

    /// Seeks without blocking. Returns false if that is left to [`OpenCursor::step`].
    async fn rewind(&self, executor: &dyn Executor, from: &Position, is_backward: bool) -> Result<bool> {
        let from = match from {
            Position::Edge => Bound::Unbounded,
            Position::At { key } => Bound::Included(&key[..]),
            Position::Current | Position::After { .. } => return Ok(false),
        };
        let missing = || self.if_stored(|cursor| cursor.cold_ranges_of_rewind(from, is_backward)).unwrap_or_default();
        ColdRange::load_missing(executor, missing).await?;
        Ok(self.if_stored(|cursor| cursor.rewind(from, is_backward)).transpose()?.is_some())
    }

    /// Loads what the next step needs from the disk.
    async fn load_next(&self, executor: &dyn Executor, is_backward: bool) -> Result<()> {
        let mut checked = Ok(());
        let missing = || {
            let ranges = self.if_stored(|cursor| cursor.cold_ranges_of_step(is_backward)).transpose();
            ranges.map_err(|error| checked = Err(error)).ok().flatten().unwrap_or_default()
        };
        ColdRange::load_missing(executor, missing).await?;
        Ok(checked?)
    }

    fn step(&self, from: &Position, is_backward: bool) -> Result<Option<Entry>> {
        macro_rules! step {
            ($cursor:ident $(, $tx:expr)?) => {
                match (from, is_backward) {
                    (Position::Current | Position::After { .. }, false) => $cursor.next($($tx)?),
                    (Position::Current | Position::After { .. }, true) => $cursor.prev($($tx)?),
                    (Position::Edge, false) => $cursor.first($($tx)?),
                    (Position::Edge, true) => $cursor.last($($tx)?),
                    (Position::At { key }, false) => $cursor.seek($($tx,)? key),
                    (Position::At { key }, true) => $cursor.seek_back($($tx,)? key),
                }
            };
        }
        let rows = &mut *self.rows.borrow_mut();
        match (from, &mut *rows) {
            (Position::After { key }, Rows::Stored(cursor)) => _ = cursor.seek(key)?,
            (Position::After { key }, Rows::Transaction(cursor, _)) => cursor.set_position(key),
            _ => {}
        }
        let row = match rows {
            Rows::Stored(cursor) => step!(cursor)?,
            Rows::Transaction(cursor, tx) => step!(cursor, &mut tx.borrow_mut())?,
        };
        Ok(row.map(|(key, value)| Entry { key: key.to_vec(), value: value.to_value() }))
    }
}

impl Session {
    pub async fn view(&self, source: Source, keyspace: Keyspace) -> Result<View<'_>> {
        Ok(match source {
            Source::Replica { level } if self.host.kind() == HostKind::Follower => {
                let replica = self.host.replica(level).await;
                let replica = replica.ok_or_else(|| Error::disconnected("the replica is not fresh enough"))?;
                if replica.slots() != self.slots.get() {
                    // The client learns of the split from its next connection.
                    return Err(Error::closed());
                }
                self.confirm_keyspace(&replica, keyspace)?;
                View::Replica(replica)
            }
            Source::Latest | Source::Replica { .. } => View::Latest(&self.client),
            Source::Snapshot { object } => View::Snapshot(&self.client, self.object(object)?),
            Source::Transaction { object } => View::Transaction(self.transaction(object)?),
        })
    }

    /// Sorts the memtables first, because a scan would block this thread until they are sorted.
    async fn snapshot_to_scan(&self, source: Source) -> Result<Rc<Snapshot>> {
        self.client.in_order().await?;
        match source {
            Source::Latest => Ok(Rc::new(self.client.view()?)),
            Source::Snapshot { object } => self.object(object),
            Source::Transaction { .. } | Source::Replica { .. } => Err(Error::malformed()),
        }
    }

    pub async fn cursor(&self, source: Source, options: CursorOptions) -> Result<OpenCursor> {
        let CursorOptions { range, keys_only, strings_only } = options;
        let rows = if let Source::Transaction { object } = source {
            self.client.in_order().await?;
            self.client.load_range_start(&*self.executor, &range).await?;
            let tx = self.transaction(object)?;
            let cursor = tx.borrow_mut().cursor(range)?;
            Rows::Transaction(Box::new(if keys_only { cursor.keys_only() } else { cursor }), tx)
        } else {
            let snapshot = self.snapshot_to_scan(source).await?;
            self.client.load_range_start(&*self.executor, &range).await?;
            let cursor = self.client.cursor(&snapshot, range)?;
            Rows::Stored(Box::new(if keys_only { cursor.keys_only() } else { cursor }))
        };
        Ok(OpenCursor { rows: RefCell::new(rows), strings_only })
    }

    /// Passes entries to `take` until it returns false. Returns true at the end of the range.
    async fn walk(
        &self,
        cursor: &OpenCursor,
        mut from: Position,
        is_backward: bool,
        mut take: impl FnMut(Entry) -> bool,
    ) -> Result<bool> {
        let (executor, mut rows) = (&*self.executor, 0);
        if cursor.rewind(executor, &from, is_backward).await? {
            from = Position::Current;
        }
        loop {
            if matches!(from, Position::Current) {
                cursor.load_next(executor, is_backward).await?;
            }
            let Some(entry) = cursor.step(&from, is_backward)? else { return Ok(true) };
            if (is_string(entry.value.kind) || !cursor.strings_only) && !take(entry) {
                return Ok(false);
            }
            (from, rows) = (Position::Current, rows + 1);
            if rows % ROWS_PER_YIELD == 0 {
                self.executor.yield_now().await;
            }
        }
    }

    pub async fn page(&self, object: u64, PageRequest { from, is_backward, len }: PageRequest) -> Encoded {
        let (cursor, mut entries, mut bytes) = (self.object(object)?, Vec::new(), 0);
        let take = |entry: Entry| {
            bytes += entry.key.len() + entry.value.bytes.len();
            entries.push(entry);
            entries.len() < len && bytes < PAGE_BYTES
        };
        let is_last = self.walk(&cursor, from, is_backward, take).await?;
        self.redact_entries(&mut entries);
        encoded((entries, is_last))
    }

    pub async fn count(&self, header: Header, source: Source, options: CursorOptions, limit: u64) -> Result<u64> {
        // Only here can the engine's counts be used: the daemon decides itself which keyspaces it counts.
        let is_plain = matches!(source, Source::Latest) && !options.strings_only && limit == u64::MAX;
        if is_plain && self.host.kind() == HostKind::SharedDirectory {
            let client = self.client.clone();
            return self.blocking(header, move || client.count(options.range)).await;
        }
        let (cursor, mut count) = (self.cursor(source, CursorOptions { keys_only: true, ..options }).await?, 0);
        let take = |_| {
            count += 1;
            count < limit
        };
        self.cancellable(header, self.walk(&cursor, Position::Current, false, take)).await??;
        Ok(count.min(limit))
    }

    pub async fn estimate(&self, source: Source, range: ScanRange) -> Encoded {
        encoded(self.client.estimate_at(&*self.snapshot_to_scan(source).await?, range)?)
    }

    pub async fn poll_watch(&self, header: Header, watch: &Watch) -> Encoded {
        let timeout = async {
            if header.wait_ms > 0 {
                self.executor.sleep(Duration::from_millis(header.wait_ms.min(WATCH_WAIT_MS_MAX))).await;
            }
            Ok(None)
        };
        let mut next = self.cancellable(header, or(async { watch.next_update().await.map(Some) }, timeout)).await?;
        let (mut updates, mut bytes) = (Vec::<WatchUpdate>::new(), 0);
        while let Ok(Some(mut update)) = next {
            self.redact_update(&mut update);
            bytes += update.to_wire().len();
            updates.push(update);
            next = if bytes < PAGE_BYTES { watch.try_next_update() } else { Ok(None) };
        }
        let progress = match &next {
            Err(error @ (engine::Error::Closed | engine::Error::Poisoned(_))) => return Err(error.clone().into()),
            Err(engine::Error::Compacted { oldest }) => *oldest,
            _ => watch.progress(),
        };
        let slots = self.slots.get();
        let is_past_splits = slots.is_some() && progress >= self.client.opened_at();
        encoded(WatchPage { updates, progress, end: next.err().map(Error::from), slots, is_past_splits })
    }
}
