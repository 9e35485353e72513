//! Bulk loads, whose entries are sent in pages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::call::Object;
use super::{Batch, Connection};
use crate::Result;
use crate::engine::{CommitTs, Expiry, Keyspace, LoadOrder, LoadPhase, LoadProgress};
use crate::protocol::{PAGE_BYTES, Request, Write};

/// A bulk load. It fails as a whole if the server refuses an entry or the link breaks.
pub struct Load {
    monitor: LoadMonitor,
    page: Result<Batch>,
    /// For a sorted load, the last key of each keyspace.
    last_keys: Option<BTreeMap<Keyspace, Vec<u8>>>,
}

#[derive(Clone)]
pub struct LoadMonitor(Arc<Counted>);

/// The counts include the page that was not sent yet.
struct Counted {
    object: Object,
    entries: AtomicU64,
    bytes: AtomicU64,
}

impl Connection {
    pub fn load(&self, order: LoadOrder) -> Result<Load> {
        let (object, ()) = Object::create(&self.channel, &Request::Load { order })?;
        let monitor = LoadMonitor(Arc::new(Counted { object, entries: 0.into(), bytes: 0.into() }));
        Ok(Load { monitor, page: Ok(Batch::default()), last_keys: (order == LoadOrder::Sorted).then(BTreeMap::new) })
    }
}

impl Load {
    pub fn put(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], expiry: Expiry) -> Result<()> {
        let page = self.page.as_mut().map_err(|error| error.clone())?;
        page.push(&Write::Put { keyspace, key, value, expiry, session: None });
        self.monitor.0.entries.fetch_add(1, Relaxed);
        self.monitor.0.bytes.fetch_add((key.len() + value.len()) as u64, Relaxed);
        // A key out of order is sent at once, so that its own call fails.
        let last = self.last_keys.as_mut().and_then(|keys| keys.insert(keyspace, key.to_vec()));
        if page.0.len() >= PAGE_BYTES || last.is_some_and(|last| *last >= *key) { self.send() } else { Ok(()) }
    }

    fn send(&mut self) -> Result<()> {
        let (page, object) = (self.page.as_ref().map_err(Clone::clone)?, &self.monitor.0.object);
        let sent =
            object.channel.call_waiting(&Request::LoadPut { object: object.id, writes: &page.0 }, Duration::MAX).wait();
        self.page = sent.clone().map(|()| Batch::default());
        sent
    }

    pub fn monitor(&self) -> LoadMonitor {
        self.monitor.clone()
    }

    pub fn commit(mut self) -> Result<CommitTs> {
        self.send()?;
        let object = &self.monitor.0.object;
        object.channel.call_waiting(&Request::LoadCommit { object: object.id }, Duration::MAX).wait()
    }
}

impl LoadMonitor {
    pub fn progress(&self) -> Result<LoadProgress> {
        let Counted { object, entries, bytes } = &*self.0;
        let mut progress: LoadProgress = object.channel.call(&Request::LoadProgress { object: object.id }).wait()?;
        if progress.phase == LoadPhase::Receiving {
            (progress.entries, progress.bytes) = (entries.load(Relaxed), bytes.load(Relaxed));
        }
        Ok(progress)
    }
}
