//! Bulk loads, whose entries are sent in pages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::call::Object;
use super::{Batch, Call, Connection};
use crate::engine::slots::{SLOTS, slot_of};
use crate::engine::wire::Wire;
use crate::engine::{CommitTs, Expiry, Keyspace, LoadOrder, LoadPhase, LoadProgress};
use crate::protocol::{PAGE_BYTES, Request, Write};
use crate::status::corering_status::CORERING_ERROR_PROTOCOL;
use crate::{Error, Result};

/// A bulk load. It fails as a whole if the server refuses an entry or the link breaks. With several
/// groups it is one load in each, and those commit separately once all are prepared.
pub struct Load {
    monitor: LoadMonitor,
    /// One for each group.
    pages: Result<Vec<Batch>>,
    /// For a sorted load, the last key of each keyspace.
    last_keys: Option<BTreeMap<Keyspace, Vec<u8>>>,
}

#[derive(Clone)]
pub struct LoadMonitor(Arc<Counted>);

/// The counts include the pages that were not sent yet.
struct Counted {
    /// Each group's load, and the end of its slots.
    parts: Vec<(Object, u16)>,
    entries: AtomicU64,
    bytes: AtomicU64,
    is_discarded: AtomicBool,
}

impl Counted {
    /// Frees the space of all parts after one has failed. A monitor may live much longer.
    fn discard(&self) {
        self.is_discarded.store(true, Relaxed);
        self.parts.iter().for_each(|(object, _)| object.free());
    }
}

impl Connection {
    pub fn load(&self, order: LoadOrder) -> Result<Load> {
        let (mut parts, mut slot) = (Vec::new(), 0);
        while slot < SLOTS {
            let (object, end) = Object::create(&self.channel, &Request::Load { slot, order })?;
            slot = Some(end).filter(|end| *end > slot).ok_or_else(Error::malformed)?;
            parts.push((object, end));
        }
        let pages = Ok(vec![Batch::default(); parts.len()]);
        let monitor =
            LoadMonitor(Arc::new(Counted { parts, entries: 0.into(), bytes: 0.into(), is_discarded: false.into() }));
        Ok(Load { monitor, pages, last_keys: (order == LoadOrder::Sorted).then(BTreeMap::new) })
    }
}

impl Load {
    pub fn put(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], expiry: Expiry) -> Result<()> {
        let Counted { parts, entries, bytes, .. } = &*self.monitor.0;
        let slot = if parts.len() > 1 { slot_of(key) } else { 0 };
        let at = parts.partition_point(|(_, end)| *end <= slot);
        let page = &mut self.pages.as_mut().map_err(|error| error.clone())?[at];
        page.push(&Write::Put { keyspace, key, value, expiry, session: None });
        entries.fetch_add(1, Relaxed);
        bytes.fetch_add((key.len() + value.len()) as u64, Relaxed);
        let last = self.last_keys.as_mut().and_then(|keys| keys.insert(keyspace, key.to_vec()));
        if last.is_some_and(|last| *last >= *key) {
            // It is sent at once, so that its own call fails. One of several groups cannot judge it.
            if parts.len() == 1 {
                return self.send(at);
            }
            let error = Error::invalid(format!(
                "the load was declared sorted, but the key of entry {} does not sort after the previous key of \
                 keyspace {}; nothing was loaded; sort the keys bytewise, or load them as unsorted",
                entries.load(Relaxed),
                keyspace.0
            ));
            self.pages = Err(error.clone());
            self.monitor.0.discard();
            return Err(error);
        }
        if page.0.len() >= PAGE_BYTES { self.send(at) } else { Ok(()) }
    }

    fn send(&mut self, at: usize) -> Result<()> {
        let page = std::mem::take(&mut self.pages.as_mut().map_err(|error| error.clone())?[at]);
        let (object, _) = &self.monitor.0.parts[at];
        let sent = object.channel.call_waiting(&Request::LoadPut { object: object.id, writes: &page.0 }, Duration::MAX);
        sent.wait().inspect_err(|error| {
            self.pages = Err(error.clone());
            if self.monitor.0.parts.len() > 1 {
                self.monitor.0.discard();
            }
        })
    }

    pub fn monitor(&self) -> LoadMonitor {
        self.monitor.clone()
    }

    fn call_all<T: for<'a> Wire<'a>>(&self, request: fn(u64) -> Request<'static>) -> Vec<Result<T>> {
        let call = |(object, _): &(Object, u16)| object.channel.call_waiting(&request(object.id), Duration::MAX);
        Vec::from_iter(self.monitor.0.parts.iter().map(call)).into_iter().map(Call::wait).collect()
    }

    fn prepare(&self) -> Result<()> {
        // A server of an earlier release does not know the call.
        let is_known =
            |result: &Result<()>| result.as_ref().err().is_none_or(|it| it.status != CORERING_ERROR_PROTOCOL);
        self.call_all(|object| Request::LoadPrepare { object }).into_iter().filter(is_known).collect()
    }

    pub fn commit(mut self) -> Result<CommitTs> {
        (0..self.monitor.0.parts.len()).try_for_each(|at| self.send(at))?;
        if self.monitor.0.parts.len() > 1 {
            self.prepare().inspect_err(|_| self.monitor.0.discard())?;
        }
        let results: Vec<Result<CommitTs>> = self.call_all(|object| Request::LoadCommit { object });
        let may_be_partial =
            results.len() > 1 && results.iter().any(|it| it.as_ref().err().is_none_or(Error::may_have_committed));
        results.into_iter().try_fold(CommitTs::ZERO, |newest, result| match result {
            Err(error) if may_be_partial => {
                Err(Error::unknown(format_args!("the load failed in some groups: {error}")))
            }
            result => Ok(newest.max(result?)),
        })
    }
}

impl LoadMonitor {
    pub fn progress(&self) -> Result<LoadProgress> {
        let Counted { parts, entries, bytes, is_discarded } = &*self.0;
        let ask = |(object, _): &(Object, u16)| {
            let progress = object.channel.call(&Request::LoadProgress { object: object.id }).wait();
            if is_discarded.load(Relaxed) { Ok(LoadProgress::default()) } else { progress }
        };
        let mut progress = ask(&parts[0])?;
        for part in &parts[1..] {
            let other = ask(part)?;
            if progress.phase == LoadPhase::Committed || other.phase == LoadPhase::Failed {
                progress.phase = other.phase;
            }
            progress.entries += other.entries;
            progress.bytes += other.bytes;
            progress.written_bytes += other.written_bytes;
            progress.merged_bytes += other.merged_bytes;
        }
        if progress.phase == LoadPhase::Receiving {
            (progress.entries, progress.bytes) = (entries.load(Relaxed), bytes.load(Relaxed));
        }
        if is_discarded.load(Relaxed) {
            progress.phase = LoadPhase::Failed;
        }
        Ok(progress)
    }
}
