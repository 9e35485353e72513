//! Hashes with fields that expire: each is looked at when the time of its next one has come.
//!
//! Guards: nobody reads a field that has expired, whether this has run or not (`step/fields.rs`); this gives back its room, and tells of it.
//! What is known here is lost with the process. A note in the database says that there are such hashes, and the next start looks for them.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{Client, Error, Keyspace, Tx, WriteOptions};
use parking_lot::Mutex;

use super::all_keys::look_at_all;
use super::cell::Cell;
use super::found::{Found, HASH};
use super::hub::Hub;
use super::steps::Told;

/// What the server notes for itself. No client reaches this keyspace.
const NOTES: Keyspace = Keyspace(0xfe00);
const ARE_THERE: &[u8] = b"fields expire";

#[derive(Default)]
pub struct FieldTimes {
    /// When to look at which hash; more than once, if it was given several times.
    next: Mutex<BTreeSet<(u64, Keyspace, Vec<u8>)>>,
    /// The database says that there are some.
    is_noted: AtomicBool,
    is_searched: AtomicBool,
}

impl FieldTimes {
    /// Some fields of this hash expire then.
    pub fn note(&self, (keyspace, key): (Keyspace, &[u8]), at_ms: u64) {
        self.next.lock().insert((at_ms, keyspace, key.to_vec()));
    }

    fn take_due(&self, now_ms: u64) -> Option<(Keyspace, Vec<u8>)> {
        let mut next = self.next.lock();
        if next.first()?.0 > now_ms {
            return None;
        }
        next.pop_first().map(|(_, keyspace, key)| (keyspace, key))
    }

    /// Look at all keys once more: they lie elsewhere.
    pub fn search_again(&self) {
        if self.is_noted.load(Ordering::Relaxed) {
            self.is_searched.store(false, Ordering::Relaxed);
        }
    }

    fn is_empty(&self) -> bool {
        self.next.lock().is_empty()
    }
}

impl Hub {
    /// A hash that was copied, moved or restored may have fields that expire.
    pub fn see_field_times(&self, tx: &Tx<'_>, told: &[Told]) {
        for (keyspace, key) in told.iter().filter_map(Told::as_grown) {
            if let Some(at_ms) = Found::of(tx, keyspace, key).and_then(|found| found.first_field_time()).ok().flatten()
            {
                self.field_times.note((keyspace, key), at_ms);
            }
        }
    }

    /// Remove fields whose time has come. Called now and then by one thread.
    pub fn remove_expired_fields(self: &Arc<Self>, client: &Client, executor: &Rc<dyn Executor>) {
        let times = &self.field_times;
        let spawn = |task| executor.spawn(TaskClass::Background, task);
        if !times.is_searched.swap(true, Ordering::Relaxed) {
            let (hub, client, executor) = (Arc::clone(self), client.clone(), Rc::clone(executor));
            spawn(Box::pin(async move {
                if let Err(error) = search(&hub, &client, &executor).await {
                    hub.note(&error);
                }
            }));
        }
        if !times.is_empty() && !times.is_noted.swap(true, Ordering::Relaxed) {
            let (hub, client) = (Arc::clone(self), client.clone());
            spawn(Box::pin(async move {
                if let Err(error) = client.put(NOTES, ARE_THERE, b"", WriteOptions::default()).await {
                    hub.field_times.is_noted.store(false, Ordering::Relaxed);
                    hub.note(&error);
                }
            }));
        }
        while let Some((keyspace, key)) = times.take_due(client.clock().wall_ms()) {
            let (hub, client) = (Arc::clone(self), client.clone());
            spawn(Box::pin(async move {
                if let Err(error) = hub.remove_expired_of(&client, keyspace, key).await {
                    hub.note(&error);
                }
            }));
        }
    }

    async fn remove_expired_of(
        self: &Arc<Self>,
        client: &Client,
        keyspace: Keyspace,
        key: Vec<u8>,
    ) -> Result<(), Error> {
        let (hub, tells, own) = (Arc::clone(self), self.settings().notify_keyspace_events.tells(), key.clone());
        let removed = client.run(&key, WriteOptions::default(), move |tx| {
            let found = Found::of(tx, keyspace, &own)?;
            if found.collection_type() != Some(HASH) {
                return Ok(None);
            }
            let mut cell = Cell::new(tx, keyspace, &own, tells);
            if let Err(error) = cell.remove_expired_fields()
                && let Some(cause) = error.cause()
            {
                return Err(cause.clone());
            }
            let told = cell.into_told().into_iter().collect();
            if let Some(next_ms) = Found::of(tx, keyspace, &own)?.first_field_time()? {
                hub.field_times.note((keyspace, &own), next_ms);
            }
            Ok(Some(hub.serve(tx, &mut Vec::new(), told, tells)))
        });
        removed.await?.into_iter().for_each(|news| news.tell());
        Ok(())
    }
}

/// Find the hashes of an earlier run.
async fn search(hub: &Hub, client: &Client, executor: &Rc<dyn Executor>) -> Result<(), Error> {
    if client.get_with(NOTES, ARE_THERE, |found| found.is_none())? {
        return Ok(());
    }
    hub.field_times.is_noted.store(true, Ordering::Relaxed);
    look_at_all(hub, client, executor, |keyspace, key, value| {
        if value.kind == HASH.kind
            && let Some(next_ms) = client.look(key, |look| Found::of(look, keyspace, key)?.first_field_time())??
        {
            hub.field_times.note((keyspace, key), next_ms);
        }
        Ok(())
    })
    .await
}
