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

use super::all_keys::look_at_all;
use super::deadlines::Deadlines;
use super::hub::{Audience, Hub};

/// Maximum number of keys whose expiry is tracked. The earliest to expire are kept.
const WATCHED_MAX: usize = 1 << 20;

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
            Event::New => 'n',
            Event::Missed => 'm',
            Event::Collection { class, .. } => class,
        }
    }
}

/// The events of one operation on one key.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct KeyEvents {
    pub events: Vec<Event>,
    /// The key's expiry afterwards. Never, if the key was deleted.
    pub expiry: Expiry,
}

struct Watched {
    deadlines: Deadlines,
    /// The scan of the stored keys has finished or is running.
    is_surveyed: bool,
}

impl Watched {
    fn set(&mut self, keyspace: Keyspace, key: &[u8], due_ms: Option<u64>) {
        match due_ms {
            Some(due_ms) => self.deadlines.set((keyspace, key.into()), due_ms),
            None => self.deadlines.remove(&(keyspace, key.into())),
        }
    }
}

/// Tracks the keys for which an `expired` event will be published.
pub struct Expiries(Mutex<Watched>);

impl Default for Expiries {
    /// Bounded only by the number of keys.
    fn default() -> Expiries {
        Expiries::new(usize::MAX)
    }
}

impl Expiries {
    pub fn new(bytes_max: usize) -> Expiries {
        Expiries(Mutex::new(Watched { deadlines: Deadlines::new(WATCHED_MAX, bytes_max), is_surveyed: false }))
    }

    pub fn set(&self, keyspace: Keyspace, key: &[u8], expiry: Expiry) {
        self.0.lock().set(keyspace, key, expiry.unix_ms());
    }

    /// Removes and returns a key that is due at `now_ms`.
    pub fn take_due(&self, now_ms: u64) -> Option<(Keyspace, Vec<u8>)> {
        self.0.lock().deadlines.take_due(now_ms).map(|(keyspace, key)| (keyspace, key.to_vec()))
    }

    /// Stops tracking the keys of one database, or of all.
    pub fn clear(&self, keyspace: Option<Keyspace>) {
        let mut watched = self.0.lock();
        watched.deadlines.clear(keyspace);
        watched.is_surveyed &= keyspace.is_some();
    }

    /// Whether the stored keys must be scanned now. If so, marks them as scanned.
    pub fn begin_survey(&self) -> bool {
        let mut watched = self.0.lock();
        let is_short = watched.deadlines.dropped_from_ms.is_some() && !watched.deadlines.is_half_full();
        if watched.is_surveyed && !is_short {
            return false;
        }
        (watched.is_surveyed, watched.deadlines.dropped_from_ms) = (true, None);
        true
    }

    /// Tracks a key that the scan found. Reads its current expiry, because the events of later
    /// changes are applied after this.
    fn learn(&self, client: &Client, keyspace: Keyspace, key: &[u8]) -> corering_engine::Result<()> {
        let mut watched = self.0.lock();
        let due_ms = client.expiry_of(keyspace, key)?.and_then(Expiry::unix_ms);
        if due_ms.is_some() {
            watched.set(keyspace, key, due_ms);
        }
        Ok(())
    }
}

/// Scans all keys for those that have an expiry.
pub async fn survey(client: Client, executor: Rc<dyn Executor>, hub: Arc<Hub>, expiries: Arc<Expiries>) {
    let look = look_at_all(&hub, &client, &executor, |keyspace, key, value| {
        if !value.expiry.is_never() {
            expiries.learn(&client, keyspace, key)?;
        }
        Ok(())
    });
    if let Err(error) = look.await {
        tracing::warn!(error.message = %error, "expiry scan failed; some expired events will not be published");
    }
}

impl Hub {
    /// Whether keyspace notifications are enabled.
    pub fn tells(&self) -> bool {
        self.settings().notify_keyspace_events.tells()
    }

    /// Publishes a key's events. The write must be durable.
    pub fn tell_events(&self, keyspace: Keyspace, key: &[u8], what: &KeyEvents) {
        if what.events.is_empty() {
            return;
        }
        if self.settings().notify_keyspace_events.tells_expired() {
            self.expiries.set(keyspace, key, what.expiry);
        }
        what.events.iter().for_each(|event| self.tell_event(keyspace, key, *event));
    }

    /// Publishes `expired` for the tracked keys that have expired. Called periodically by one
    /// thread.
    pub fn tell_expired(self: &Arc<Self>, client: &Client, executor: &Rc<dyn Executor>) {
        if !self.settings().notify_keyspace_events.tells_expired() {
            return;
        }
        if !self.is_silent() && self.expiries.begin_survey() {
            let survey = survey(client.clone(), Rc::clone(executor), Arc::clone(self), Arc::clone(&self.expiries));
            executor.spawn(TaskClass::Background, Box::pin(survey));
        }
        while let Some((keyspace, key)) = self.expiries.take_due(client.clock().wall_ms()) {
            match client.expiry_of(keyspace, &key) {
                Ok(None) => self.tell_event(keyspace, &key, Event::Expired),
                // The expiry was changed without a notification.
                Ok(Some(expiry)) => self.expiries.set(keyspace, &key, expiry),
                Err(error) => self.note(&error),
            }
        }
    }

    pub fn tell_renamed(&self, keyspace: Keyspace, from: &[u8], to: &[u8], expiry: Expiry) {
        if self.settings().notify_keyspace_events.tells_expired() {
            self.expiries.set(keyspace, from, Expiry::NEVER);
            self.expiries.set(keyspace, to, expiry);
        }
        self.tell_event(keyspace, to, Event::New);
        self.tell_event(keyspace, from, Event::RenameFrom);
        self.tell_event(keyspace, to, Event::RenameTo);
    }

    pub fn tell_event(&self, keyspace: Keyspace, key: &[u8], event: Event) {
        let classes = self.settings().notify_keyspace_events;
        if !classes.has(event.class()) || self.is_silent() {
            return;
        }
        let (database, name) = (keyspace.0, event.name());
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
    fn a_watched_key_is_due_once_and_at_its_last_time() {
        let expiries = Expiries::default();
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
        expiries.clear(Some(zero));
        assert_eq!(expiries.take_due(u64::MAX), None);
    }

    #[test]
    fn those_that_end_first_are_kept_and_the_others_looked_for_later() {
        let expiries = Expiries::default();
        assert!(expiries.begin_survey() && !expiries.begin_survey());
        for due_ms in (1..=WATCHED_MAX as u64 + 1).rev() {
            expiries.set(Keyspace(0), &due_ms.to_be_bytes(), Expiry::at_ms(due_ms));
        }
        assert!(!expiries.begin_survey(), "the table is still full");
        for due_ms in 1..=WATCHED_MAX as u64 {
            assert_eq!(expiries.take_due(u64::MAX), Some((Keyspace(0), due_ms.to_be_bytes().to_vec())));
        }
        assert_eq!(expiries.take_due(u64::MAX), None);
        assert!(expiries.begin_survey() && !expiries.begin_survey());
    }
}
