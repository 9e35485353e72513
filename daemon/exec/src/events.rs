//! Keyspace notifications (`notify-keyspace-events`).
//!
//! Guards: an event is published once its write is durable, in the order of the key's writes.
//! `expired` is published within about 100 ms of the expiry. The engine drops expired values
//! silently, so expiry times are tracked here. Keys written before notifications were enabled, or
//! before the server started, are found by a scan once a client subscribes. Keys that did not fit
//! into the table are found by another scan as their expiry approaches. Only keys that expire while
//! the server is down get no event.

use std::rc::Rc;
use std::sync::Arc;

use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{Client, Expiry, Keyspace};
use parking_lot::Mutex;

use super::all_keys::scan_all_keys;
use super::deadlines::Deadlines;
use super::services::{Audience, KeyspaceServices};

/// Maximum number of keys whose expiry is tracked. The earliest to expire are kept.
const TRACKED_MAX: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    Set,
    SetRange,
    Append,
    IncrBy,
    IncrByFloat,
    Del,
    Expire,
    Persist,
    RenameFrom,
    RenameTo,
    CopyTo,
    Expired,
    Evicted,
    /// The key was created.
    New,
    /// A client read a key that does not exist.
    Missed,
    /// An event identified by its name. `class` is its letter in `notify-keyspace-events`.
    Collection {
        name: &'static str,
        class: char,
    },
}

impl Event {
    fn name(self) -> &'static str {
        match self {
            Event::Set => "set",
            Event::SetRange => "setrange",
            Event::Append => "append",
            Event::IncrBy => "incrby",
            Event::IncrByFloat => "incrbyfloat",
            Event::Del => "del",
            Event::Expire => "expire",
            Event::Persist => "persist",
            Event::RenameFrom => "rename_from",
            Event::RenameTo => "rename_to",
            Event::CopyTo => "copy_to",
            Event::Expired => "expired",
            Event::Evicted => "evicted",
            Event::New => "new",
            Event::Missed => "keymiss",
            Event::Collection { name, .. } => name,
        }
    }

    fn class(self) -> char {
        match self {
            Event::Set | Event::SetRange | Event::Append | Event::IncrBy | Event::IncrByFloat => '$',
            Event::Del | Event::Expire | Event::Persist | Event::RenameFrom | Event::RenameTo | Event::CopyTo => 'g',
            Event::Expired => 'x',
            Event::Evicted => 'e',
            Event::New => 'n',
            Event::Missed => 'm',
            Event::Collection { class, .. } => class,
        }
    }
}

/// An event of a command that another group's leader has run on a copy of the key.
#[derive(Clone, Debug)]
pub struct RelayedEvent {
    pub name: String,
    pub class: char,
}

impl From<Event> for RelayedEvent {
    fn from(event: Event) -> RelayedEvent {
        RelayedEvent { name: event.name().to_owned(), class: event.class() }
    }
}

/// The events of one operation on one key.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct KeyEvents {
    pub events: Vec<Event>,
    /// The key's expiry afterwards. Never, if the key was deleted.
    pub expiry: Expiry,
}

struct TrackedKeys {
    deadlines: Deadlines,
    /// The scan of the stored keys has finished or is running.
    is_scanned: bool,
}

impl TrackedKeys {
    fn set(&mut self, keyspace: Keyspace, key: &[u8], due_ms: Option<u64>) {
        match due_ms {
            Some(due_ms) => self.deadlines.set((keyspace, key.into()), due_ms),
            None => self.deadlines.remove(&(keyspace, key.into())),
        }
    }
}

/// Tracks the keys for which an `expired` event will be published.
pub struct ExpiryTracker(Mutex<TrackedKeys>);

impl Default for ExpiryTracker {
    /// Bounded only by the number of keys.
    fn default() -> ExpiryTracker {
        ExpiryTracker::new(usize::MAX)
    }
}

impl ExpiryTracker {
    pub fn new(bytes_max: usize) -> ExpiryTracker {
        ExpiryTracker(Mutex::new(TrackedKeys { deadlines: Deadlines::new(TRACKED_MAX, bytes_max), is_scanned: false }))
    }

    pub fn set(&self, keyspace: Keyspace, key: &[u8], expiry: Expiry) {
        self.0.lock().set(keyspace, key, expiry.unix_ms());
    }

    /// Removes and returns a key that is due at `now_ms`.
    pub fn take_due(&self, now_ms: u64) -> Option<(Keyspace, Vec<u8>)> {
        self.0.lock().deadlines.take_due(now_ms).map(|(keyspace, key)| (keyspace, key.to_vec()))
    }

    /// Whether a key is due for which there was no room. It then forgets that there are such keys.
    pub fn take_dropped(&self, now_ms: u64) -> bool {
        self.0.lock().deadlines.dropped_from_ms.take_if(|from_ms| *from_ms <= now_ms).is_some()
    }

    /// Stops tracking the keys of one database, or of all. The next scan finds those that were created meanwhile.
    pub fn clear(&self, keyspace: Option<Keyspace>) {
        let mut tracked = self.0.lock();
        tracked.deadlines.clear(keyspace);
        tracked.is_scanned = false;
    }

    /// Whether the stored keys must be scanned now. If so, marks them as scanned.
    pub fn begin_scan(&self) -> bool {
        let mut tracked = self.0.lock();
        let needs_refill = tracked.deadlines.dropped_from_ms.is_some() && !tracked.deadlines.is_half_full();
        if tracked.is_scanned && !needs_refill {
            return false;
        }
        (tracked.is_scanned, tracked.deadlines.dropped_from_ms) = (true, None);
        true
    }

    /// Tracks a key that the scan found. Reads its current expiry, because the events of later
    /// changes are applied after this.
    fn track_scanned_key(&self, client: &Client, keyspace: Keyspace, key: &[u8]) -> corering_engine::Result<()> {
        let mut tracked = self.0.lock();
        let due_ms = next_check_of(client, keyspace, key)?.and_then(Expiry::unix_ms);
        if due_ms.is_some() {
            tracked.set(keyspace, key, due_ms);
        }
        Ok(())
    }
}

/// A key's expiry, or a moment from now if a commit in flight or a prepared transaction may change
/// it. `None` if it does not exist.
pub fn next_check_of(client: &Client, keyspace: Keyspace, key: &[u8]) -> corering_engine::Result<Option<Expiry>> {
    let after = |ms: u64| Expiry::at_ms(client.clock().wall_ms() + ms);
    match client.expiry_of(keyspace, key) {
        Err(corering_engine::Error::Busy { .. }) => Ok(Some(after(100))),
        Ok(Some(expiry)) if !expiry.is_never() && expiry.is_past(client.clock().wall_ms()) => Ok(Some(after(10))),
        found => found,
    }
}

/// Whether a commit that readers do not see yet gives a value to a key that they find absent.
fn is_being_renewed(client: &Client, keyspace: Keyspace, key: &[u8]) -> bool {
    matches!(client.run_uncommitted(&[client.shard_of(key)], |tx| tx.version(keyspace, key)), Some(Ok(Some(_))))
}

/// Scans all keys for those that have an expiry.
pub async fn scan_expiring_keys(
    client: Client,
    executor: Rc<dyn Executor>,
    services: Arc<KeyspaceServices>,
    expiries: Arc<ExpiryTracker>,
) {
    let scan = scan_all_keys(&services, &client, &executor, |keyspace, key, value| {
        if !value.expiry.is_never() {
            expiries.track_scanned_key(&client, keyspace, key)?;
        }
        Ok(())
    });
    if let Err(error) = scan.await {
        tracing::warn!(error.message = %error, "expiry scan failed; some expired events will not be published");
    }
}

impl KeyspaceServices {
    /// Whether keyspace notifications are enabled.
    pub fn notifies(&self) -> bool {
        self.settings().notify_keyspace_events.notifies()
    }

    /// Publishes a key's events. The write must be durable.
    pub fn publish_events(&self, keyspace: Keyspace, key: &[u8], key_events: &KeyEvents) {
        if key_events.events.is_empty() {
            return;
        }
        if self.settings().notify_keyspace_events.notifies_expired() {
            self.expiries.set(keyspace, key, key_events.expiry);
        }
        key_events.events.iter().for_each(|event| self.publish_event(keyspace, key, *event));
    }

    /// Publishes `expired` for the tracked keys that have expired. Called periodically by one
    /// thread.
    pub fn publish_expired(self: &Arc<Self>, client: &Client, executor: &Rc<dyn Executor>) {
        if !self.settings().notify_keyspace_events.notifies_expired() {
            return;
        }
        if !self.has_no_subscribers() && self.expiries.begin_scan() {
            let scan =
                scan_expiring_keys(client.clone(), Rc::clone(executor), Arc::clone(self), Arc::clone(&self.expiries));
            executor.spawn(TaskClass::Background, Box::pin(scan));
        }
        while let Some((keyspace, key)) = self.expiries.take_due(client.clock().wall_ms()) {
            match next_check_of(client, keyspace, &key) {
                Ok(None) if is_being_renewed(client, keyspace, &key) => {
                    self.expiries.set(keyspace, &key, Expiry::at_ms(client.clock().wall_ms() + 100));
                }
                Ok(None) => self.publish_event(keyspace, &key, Event::Expired),
                // The expiry was changed without a notification.
                Ok(Some(expiry)) => self.expiries.set(keyspace, &key, expiry),
                Err(error) => self.report_error(&error),
            }
        }
    }

    pub fn publish_renamed(&self, keyspace: Keyspace, from: &[u8], to: &[u8], expiry: Expiry) {
        if self.settings().notify_keyspace_events.notifies_expired() {
            self.expiries.set(keyspace, from, Expiry::NEVER);
            self.expiries.set(keyspace, to, expiry);
        }
        self.publish_event(keyspace, to, Event::New);
        self.publish_event(keyspace, from, Event::RenameFrom);
        self.publish_event(keyspace, to, Event::RenameTo);
    }

    pub fn publish_relayed(&self, keyspace: Keyspace, key: &[u8], events: &[RelayedEvent], expiry: Expiry) {
        if self.settings().notify_keyspace_events.notifies_expired() {
            self.expiries.set(keyspace, key, expiry);
        }
        events.iter().for_each(|event| self.publish_named(keyspace, key, &event.name, event.class));
    }

    pub fn publish_event(&self, keyspace: Keyspace, key: &[u8], event: Event) {
        self.publish_named(keyspace, key, event.name(), event.class());
    }

    fn publish_named(&self, keyspace: Keyspace, key: &[u8], name: &str, class: char) {
        let classes = self.settings().notify_keyspace_events;
        if !classes.has(class) || self.has_no_subscribers() {
            return;
        }
        let database = keyspace.0;
        if classes.has('K') {
            let channel = [format!("__keyspace@{database}__:").as_bytes(), key].concat();
            self.publish(Audience::All, &channel, name.as_bytes());
        }
        if classes.has('E') {
            self.publish(Audience::All, format!("__keyevent@{database}__:{name}").as_bytes(), key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tracked_key_is_due_once_at_its_latest_expiry() {
        let expiries = ExpiryTracker::default();
        let (zero, one) = (Keyspace(0), Keyspace(1));
        expiries.set(zero, b"a", Expiry::at_ms(10));
        expiries.set(zero, b"a", Expiry::at_ms(20));
        expiries.set(zero, b"b", Expiry::at_ms(15));
        expiries.set(one, b"c", Expiry::at_ms(5));
        expiries.set(zero, b"b", Expiry::NEVER);
        assert_eq!(expiries.take_due(19), Some((one, b"c".to_vec())));
        assert_eq!(expiries.take_due(19), None);
        assert_eq!(expiries.take_due(20), Some((zero, b"a".to_vec())));
        expiries.set(zero, b"d", Expiry::at_ms(1));
        assert!(expiries.begin_scan());
        expiries.clear(Some(zero));
        assert_eq!(expiries.take_due(u64::MAX), None);
        assert!(expiries.begin_scan(), "keys may have been created during the flush");
    }

    #[test]
    fn earliest_expiries_are_kept_and_the_rest_are_scanned_for_later() {
        let expiries = ExpiryTracker::default();
        assert!(expiries.begin_scan() && !expiries.begin_scan());
        for due_ms in (1..=TRACKED_MAX as u64 + 1).rev() {
            expiries.set(Keyspace(0), &due_ms.to_be_bytes(), Expiry::at_ms(due_ms));
        }
        assert!(!expiries.begin_scan(), "the table is still full");
        for due_ms in 1..=TRACKED_MAX as u64 {
            assert_eq!(expiries.take_due(u64::MAX), Some((Keyspace(0), due_ms.to_be_bytes().to_vec())));
        }
        assert_eq!(expiries.take_due(u64::MAX), None);
        assert!(expiries.begin_scan() && !expiries.begin_scan());
    }
}
