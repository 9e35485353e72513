//! The stored state of one queue or saga during a call: its header, its records and its index.
//!
//! Guards: a call that fails writes nothing. A call that changes anything also writes the header,
//! which wakes waiting polls and makes concurrent scripts conflict. The store's time never goes
//! back.

use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Keyspace, Kind};
use corering_base::options::BATCH_BYTES_MAX;
use corering_format::block::Op;
use corering_format::record::OpRef;
use corering_format::services::SERVICE_DATA;
use corering_lsm::collection::{Collection, Edit, PagesOf, View};

use super::codec::{Record, record};
use super::namespace::Namespace;
use crate::shard::Tx;
use crate::shard::call::{Call, Readiness};
use crate::shard::edits::plain_put;
use crate::shard::write_set::WriteSet;
use crate::write_batch::Destination;

/// The index tree that is keyed by id.
pub(super) const BY_ID: usize = 0;
/// The index tree that is keyed by `| class | time: 8, big-endian | id ...`.
const BY_TIME: usize = 1;
const TREES: usize = 2;

record! {
    /// Precedes each header. It derives a monotonic time from the wall clock, so that a clock that
    /// is set back does not postpone what is scheduled.
    #[derive(Default)]
    pub struct Timeline {
        pub latest_ms: u64,
        /// The sum of the wall clock's backward jumps.
        pub offset_ms: u64,
    }
}

pub(super) trait Header: Record + Default + Clone + PartialEq {}

impl<H: Record + Default + Clone + PartialEq> Header for H {}

pub(super) struct Store<'s, 'e, H> {
    pub namespace: &'s Namespace,
    pub header: H,
    pub index: &'s mut Edit<'e>,
    /// The time for schedules; see [`Timeline`].
    pub now_ms: u64,
    pub wall_ms: u64,
    /// The header as it is stored.
    stored: Option<(Timeline, H)>,
    view: &'s dyn View,
    writes: WriteSet,
    must_write_header: bool,
    /// A damaged record then fails the call, so that its loss is not replicated.
    has_intact_peer: bool,
}

/// An entry of the time index.
pub(super) struct Scheduled<'a> {
    pub at_ms: u64,
    pub id: &'a [u8],
    pub value: &'a [u8],
}

fn time_key(class: u8, at_ms: u64, id: &[u8]) -> Vec<u8> {
    [&[class][..], &at_ms.to_be_bytes(), id].concat()
}

type StoreEdit<'f, H> = dyn FnMut(&mut Store<'_, '_, H>, &Tx<'_>) -> Result<()> + 'f;

impl Namespace {
    /// Builds a call that changes the store, and creates it if necessary.
    pub fn call<H: Header, T: 'static>(
        &self,
        bytes: usize,
        f: impl Fn(&mut Store<'_, '_, H>, &Tx<'_>) -> Result<T> + Send + Sync + 'static,
    ) -> Call<T> {
        let namespace = self.clone();
        Call::new(self.header_key(), bytes, move |tx| namespace.update(tx, &f))
    }

    /// Builds a call that only reads.
    pub fn query<H: Header, T: 'static>(
        &self,
        f: impl Fn(&Store<'_, '_, H>) -> Result<T> + Send + Sync + 'static,
    ) -> Call<T> {
        let namespace = self.clone();
        Call::new(self.header_key(), 0, move |tx| namespace.read_as(tx, tx.has_intact_peer(), &f))
    }

    pub fn update<H: Header, T>(
        &self,
        tx: &mut Tx<'_>,
        f: impl FnOnce(&mut Store<'_, '_, H>, &Tx<'_>) -> Result<T>,
    ) -> Result<T> {
        let mut f = Some(f);
        let mut done = None;
        self.edit(tx, &mut |store, tx| {
            done = f.take().map(|f| f(store, tx)).transpose()?;
            Ok(())
        })?;
        Ok(done.expect("a successful edit has run its closure"))
    }

    /// Not generic in the closure, so that it is compiled once and not for each call of a service.
    fn edit<H: Header>(&self, tx: &mut Tx<'_>, f: &mut StoreEdit<'_, H>) -> Result<()> {
        tx.check_writable(Keyspace::DEFAULT)?;
        tx.raise_format_for(SERVICE_DATA)?;
        tx.edit_and_write(SERVICE_DATA, &self.index_key, TREES, |index, tx, writes| {
            let mut store = Store { has_intact_peer: tx.has_intact_peer(), ..Store::open(self, tx, index, writes)? };
            Ok((f(&mut store, tx)?, store.into_writes()))
        })
    }

    pub fn read<H: Header, T>(&self, view: &dyn View, f: impl FnOnce(&Store<'_, '_, H>) -> Result<T>) -> Result<T> {
        self.read_as(view, false, f)
    }

    fn read_as<H: Header, T>(
        &self,
        view: &dyn View,
        has_intact_peer: bool,
        f: impl FnOnce(&Store<'_, '_, H>) -> Result<T>,
    ) -> Result<T> {
        let value = view.value(SERVICE_DATA, &self.index_key)?.map(|value| value.bytes);
        let pages = PagesOf::new(view, SERVICE_DATA, &self.index_key, value.unwrap_or_default());
        let index = value.map_or_else(|| Ok(Collection::empty(&pages)), |value| Collection::open(value, &pages))?;
        f(&Store { has_intact_peer, ..Store::open(self, view, &mut Edit::of(&index), WriteSet::new(0))? })
    }

    /// Deletes the store, even if it is damaged. Returns whether it existed. Needs all shards.
    pub fn delete(&self, tx: &mut Tx<'_>) -> Result<bool> {
        tx.check_writable(Keyspace::DEFAULT)?;
        let exists = tx.has(self.headers, &self.name)? || tx.has(SERVICE_DATA, &self.index_key)?;
        if exists {
            tx.delete_range(self.data())?;
            tx.delete(self.headers, &self.name)?;
        }
        Ok(exists)
    }

    pub fn decode<R: Record>(&self, bytes: &[u8]) -> Result<R> {
        R::decode(bytes).ok_or_else(|| self.damaged("a record is invalid"))
    }
}

impl<'s, 'e, H: Header> Store<'s, 'e, H> {
    fn open(namespace: &'s Namespace, view: &'s dyn View, index: &'s mut Edit<'e>, writes: WriteSet) -> Result<Self> {
        let stored = view.value(namespace.headers, &namespace.name)?;
        let stored: Option<(Timeline, H)> = stored.map(|value| namespace.decode(value.bytes)).transpose()?;
        index.grow_to(TREES);
        if stored.is_none() && (0..TREES).any(|tree| !index.tree(tree).is_empty()) {
            return Err(namespace.damaged("its header is lost"));
        }
        let (timeline, header) = stored.clone().unwrap_or_default();
        let wall_ms = view.now_ms();
        let now_ms = timeline.latest_ms.max(wall_ms + timeline.offset_ms);
        let must_write_header = now_ms != wall_ms + timeline.offset_ms;
        Ok(Store {
            namespace,
            header,
            index,
            now_ms,
            wall_ms,
            stored,
            view,
            writes,
            must_write_header,
            has_intact_peer: false,
        })
    }

    fn into_writes(mut self) -> WriteSet {
        let is_changed = self.must_write_header || !self.writes.is_empty() || self.index.is_changed();
        if is_changed || self.stored.unwrap_or_default().1 != self.header {
            let timeline = Timeline { latest_ms: self.now_ms, offset_ms: self.now_ms - self.wall_ms };
            let value = (timeline, self.header).encode();
            let op = OpRef { keyspace: self.namespace.headers, key: &self.namespace.name, change: plain_put(&value) };
            self.writes.append(op, Destination::LogAndMemory);
        }
        self.writes
    }

    pub fn exists(&self) -> bool {
        self.stored.is_some()
    }

    /// Writes the header even if the call changes nothing else.
    pub fn create(&mut self) {
        self.must_write_header = true;
    }

    fn encoded(&self, table: u8, id: &[u8]) -> Result<Option<&[u8]>> {
        let key = self.namespace.key(table, id);
        Ok(match self.writes.get(SERVICE_DATA, &key) {
            Some(Op::Put { value, .. }) => Some(value),
            Some(Op::Delete) => None,
            None => self.view.value(SERVICE_DATA, &key)?.map(|value| value.bytes),
        })
    }

    pub fn get<R: Record>(&self, table: u8, id: &[u8]) -> Result<Option<R>> {
        self.encoded(table, id)?.map(|bytes| self.namespace.decode(bytes)).transpose()
    }

    /// Reads a record or its first fields. A corrupt record that no other voter has counts as
    /// missing, so that it does not block all that are scheduled after it.
    pub fn get_intact<R: Record>(&self, table: u8, id: &[u8]) -> Result<Option<R>> {
        Ok(self.intact_bytes(table, id)?.and_then(|mut bytes| R::read(&mut bytes)))
    }

    pub fn intact_bytes(&self, table: u8, id: &[u8]) -> Result<Option<&[u8]>> {
        match self.encoded(table, id) {
            Err(Error::Corrupt { .. }) if !self.has_intact_peer => Ok(None),
            found => found,
        }
    }

    /// Fails as soon as the call has written more than a commit can hold.
    pub fn check_size(&self) -> Result<()> {
        match self.writes.byte_len() {
            0..=BATCH_BYTES_MAX => Ok(()),
            bytes => Err(Error::BatchTooLarge { bytes: bytes as u64, max: BATCH_BYTES_MAX as u64 }),
        }
    }

    pub fn put(&mut self, table: u8, id: &[u8], record: &impl Record) {
        self.put_bytes(table, id, &record.encode());
    }

    pub fn put_bytes(&mut self, table: u8, id: &[u8], value: &[u8]) {
        self.put_encoded(table, id, value, Expiry::NEVER);
    }

    /// Stores a record that expires after `ttl_ms`.
    pub fn put_for(&mut self, ttl_ms: u64, table: u8, id: &[u8], record: &impl Record) {
        self.put_encoded(table, id, &record.encode(), Expiry::at_ms(self.wall_ms + ttl_ms));
    }

    fn put_encoded(&mut self, table: u8, id: &[u8], value: &[u8], expiry: Expiry) {
        self.write(table, id, Op::Put { value, kind: Kind::BYTES, expiry });
    }

    pub fn delete(&mut self, table: u8, id: &[u8]) {
        self.write(table, id, Op::Delete);
    }

    fn write(&mut self, table: u8, id: &[u8], change: Op<'_>) {
        self.writes.write(OpRef { keyspace: SERVICE_DATA, key: &self.namespace.key(table, id), change });
    }

    pub fn schedule(&mut self, class: u8, at_ms: u64, id: &[u8], value: &[u8]) -> Result<()> {
        self.index.put(BY_TIME, &time_key(class, at_ms, id), value).map(drop)
    }

    pub fn scheduled(&self, class: u8, at_ms: u64, id: &[u8]) -> Result<Option<&[u8]>> {
        self.index.tree(BY_TIME).get(&time_key(class, at_ms, id))
    }

    /// Removes an entry of the time index, and returns its value.
    pub fn unschedule(&mut self, class: u8, at_ms: u64, id: &[u8]) -> Result<Option<Vec<u8>>> {
        self.index.remove(BY_TIME, &time_key(class, at_ms, id))
    }

    /// Returns the rank of the first entry of a class that follows the given one.
    pub fn rank_after(&self, class: u8, at_ms: u64, id: &[u8]) -> Result<u64> {
        let (rank, exists) = self.index.tree(BY_TIME).rank(&time_key(class, at_ms, id))?;
        Ok(rank + u64::from(exists))
    }

    fn first_rank(&self, class: u8) -> Result<u64> {
        Ok(self.index.tree(BY_TIME).rank(&[class])?.0)
    }

    pub fn count(&self, class: u8) -> Result<u64> {
        Ok(self.first_rank(class + 1)? - self.first_rank(class)?)
    }

    /// Counts the entries of a class whose time has come.
    pub fn count_due(&self, class: u8) -> Result<u64> {
        Ok(self.rank_after(class, self.now_ms + 1, &[])? - self.first_rank(class)?)
    }

    /// Returns the entry with this rank, if it is of the class.
    pub fn entry_at(&self, class: u8, rank: u64) -> Result<Option<Scheduled<'_>>> {
        Ok(self.index.tree(BY_TIME).at(rank)?.and_then(|(key, value)| {
            let (at_ms, id) = key.strip_prefix(&[class])?.split_first_chunk()?;
            Some(Scheduled { at_ms: u64::from_be_bytes(*at_ms), id, value })
        }))
    }

    pub fn first(&self, class: u8) -> Result<Option<Scheduled<'_>>> {
        self.entry_at(class, self.first_rank(class)?)
    }

    pub fn first_due(&self, class: u8) -> Result<Option<Scheduled<'_>>> {
        Ok(self.first(class)?.filter(|first| first.at_ms <= self.now_ms))
    }

    /// Returns the longest time for which an entry of a class has been due.
    pub fn overdue_ms(&self, class: u8) -> Result<u64> {
        Ok(self.first_due(class)?.map_or(0, |first| self.now_ms - first.at_ms))
    }

    /// Builds the result of a poll. Without a find, it retries when an entry of `classes` is due.
    pub fn polled<T>(&self, found: Vec<T>, classes: &[u8]) -> Result<(Vec<T>, Readiness)> {
        if !found.is_empty() {
            return Ok((found, Readiness::Ready));
        }
        let mut retry_in_ms = None;
        for class in classes {
            let due_in_ms = self.first(*class)?.map(|first| first.at_ms.saturating_sub(self.now_ms));
            retry_in_ms = due_in_ms.into_iter().chain(retry_in_ms).min();
        }
        Ok((found, Readiness::NotYet { retry_in_ms }))
    }
}
