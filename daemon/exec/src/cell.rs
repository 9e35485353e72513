//! Access to one key inside an atomic operation on its shard, and the response of such an
//! operation.

use corering_engine::{After, Edit, Expiry, Keyspace, Kind, SessionId, Tx, ValueRef};
use corering_resp::{Reply, ReplyFormat};

use super::errors::CommandError;
use super::events::{Event as KeyEvent, KeyEvents};
use super::fields::{self, Budget};
use super::key_view::{CollectionType, HASH, KeyView};
use super::operation::Notification;

/// The response of an operation. It is encoded in the client's protocol once the operation is
/// durable.
#[derive(Debug)]
pub enum Response {
    Ok,
    Null,
    Integer(i64),
    Bulk(Vec<u8>),
    /// Already encoded in the client's protocol.
    Raw(Vec<u8>),
    /// The command failed and changed nothing.
    Failed(CommandError),
}

impl Response {
    /// Encodes the response in `form`.
    pub fn to_raw(self, form: ReplyFormat) -> Vec<u8> {
        let mut bytes = Vec::new();
        let _ = self.write(&mut Reply::new(&mut bytes, form));
        bytes
    }

    /// Writes the response. An error response is both written and returned.
    pub fn write(self, reply: &mut Reply<'_>) -> Result<(), CommandError> {
        match self {
            Response::Ok => reply.ok(),
            Response::Null => reply.null(),
            Response::Integer(n) => reply.integer(n),
            Response::Bulk(bytes) => reply.bulk(&bytes),
            Response::Raw(bytes) => reply.raw(&bytes),
            Response::Failed(error) => {
                reply.error(error.as_bytes());
                return Err(error);
            }
        }
        Ok(())
    }
}

/// Reads and modifies the latest state of one key.
pub struct KeyCell<'t, 'a> {
    tx: &'t mut Tx<'a>,
    keyspace: Keyspace,
    key: &'t [u8],
    /// The key's events so far. `None` if keyspace notifications are off.
    events: Option<KeyEvents>,
    /// The key's collection was modified.
    is_changed: bool,
}

impl<'t, 'a> KeyCell<'t, 'a> {
    pub fn new(tx: &'t mut Tx<'a>, keyspace: Keyspace, key: &'t [u8], notifies: bool) -> KeyCell<'t, 'a> {
        KeyCell { tx, keyspace, key, events: notifies.then(KeyEvents::default), is_changed: false }
    }

    /// The key's notification, if keyspace notifications are on.
    pub fn into_notification(self) -> Option<Notification> {
        self.events.map(|events| Notification::Changed(self.keyspace, self.key.into(), events))
    }

    pub fn keyspace_and_key(&self) -> (Keyspace, &[u8]) {
        (self.keyspace, self.key)
    }

    /// Whether the key's collection was modified.
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    fn record_event(&mut self, event: KeyEvent, expiry: Expiry) {
        if let Some(events) = &mut self.events {
            events.events.push(event);
            events.expiry = expiry;
        }
    }

    /// Records a collection event, whether or not anything changed.
    #[inline]
    pub fn notify_collection(&mut self, value_type: CollectionType, event: &'static str) {
        self.notify_change(KeyEvent::Collection { name: event, class: value_type.class });
    }

    /// Records an event that leaves the key's expiry unchanged.
    #[inline]
    fn notify_change(&mut self, event: KeyEvent) {
        if self.events.is_some() {
            let expiry = self.get().ok().flatten().map_or(Expiry::NEVER, |value| value.expiry);
            self.record_event(event, expiry);
        }
    }

    /// Records the `new` event if the key does not exist. Call it before writing the key.
    fn notify_if_new(&mut self) -> Result<(), CommandError> {
        if self.events.is_some() && self.get()?.is_none() {
            self.record_event(KeyEvent::New, Expiry::NEVER);
        }
        Ok(())
    }

    /// The value in its stored form. Use it for the kind and the expiry.
    pub fn get(&self) -> Result<Option<ValueRef<'_>>, CommandError> {
        Ok(self.tx.stored(self.keyspace, self.key)?)
    }

    /// The value, with the complete bytes of a string.
    pub fn get_full(&self) -> Result<Option<ValueRef<'_>>, CommandError> {
        Ok(self.tx.get(self.keyspace, self.key)?)
    }

    /// Sets a string. If `expiry` has already passed, the key does not exist afterwards.
    pub fn put(&mut self, value: &[u8], expiry: Expiry) -> Result<(), CommandError> {
        self.put_with_event(KeyEvent::Set, value, expiry)
    }

    /// Sets a string and records `event`.
    pub fn put_with_event(&mut self, event: KeyEvent, value: &[u8], expiry: Expiry) -> Result<(), CommandError> {
        self.notify_if_new()?;
        match event {
            KeyEvent::Set => self.tx.put(self.keyspace, self.key, value, Kind::BYTES, expiry)?,
            // A command that only modifies the value keeps the session that owns the key.
            _ => self.tx.update(self.keyspace, self.key, value, Kind::BYTES, expiry)?,
        }
        self.record_event(event, expiry);
        Ok(())
    }

    /// Overwrites parts of the string, like [`Tx::patch`], and records `event`.
    pub fn patch(&mut self, event: KeyEvent, parts: &[(usize, &[u8])]) -> Result<usize, CommandError> {
        self.notify_if_new()?;
        let len = self.tx.patch(self.keyspace, self.key, parts)?;
        self.notify_change(event);
        Ok(len)
    }

    /// Sets a string that is deleted when `session` ends.
    pub fn put_ephemeral(&mut self, value: &[u8], expiry: Expiry, session: SessionId) -> Result<(), CommandError> {
        self.notify_if_new()?;
        self.tx.put_as(self.keyspace, self.key, value, Kind::BYTES, expiry, Some(session))?;
        self.record_event(KeyEvent::Set, expiry);
        Ok(())
    }

    /// Records the `expire` event if the last put had an expiry.
    pub fn notify_expire(&mut self, expiry: Expiry) {
        if !expiry.is_never() {
            self.record_event(KeyEvent::Expire, expiry);
        }
    }

    /// Changes the expiry and keeps the value, of any type.
    pub fn set_expiry(&mut self, expiry: Expiry) -> Result<(), CommandError> {
        let Some(value) = self.get()?.map(ValueRef::to_value) else { return Ok(()) };
        self.tx.update(self.keyspace, self.key, &value.bytes, value.kind, expiry)?;
        self.record_event(if expiry.is_never() { KeyEvent::Persist } else { KeyEvent::Expire }, expiry);
        Ok(())
    }

    /// Modifies or creates the collection. Records `event` if anything changed.
    pub fn edit<T>(
        &mut self,
        value_type: CollectionType,
        event: &'static str,
        f: impl FnOnce(&mut Edit<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let (result, after) = self.edit_without_event(value_type, f)?;
        self.notify_edit(value_type, event, after);
        Ok(result)
    }

    /// Like [`KeyCell::edit`] for a hash, where `f` uses only the named fields. First removes those
    /// that have expired, and a few other expired fields.
    pub fn edit_fields<'f, T>(
        &mut self,
        event: &'static str,
        names: impl IntoIterator<Item = &'f [u8]>,
        f: impl FnOnce(&mut Edit<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let (now_ms, mut expired, mut first_ms) = (self.issued_ms(), 0, None);
        let (result, after) = self.edit_without_event(HASH, |hash| {
            expired = fields::remove_expired(hash, now_ms, Budget::COMMAND)?;
            if expired > 0 {
                fields::remove_if_expired(hash, names, now_ms)?;
            }
            if fields::may_expire(hash) {
                first_ms = hash.look(fields::first_expiry)?;
            }
            f(hash)
        })?;
        if let Some(first_ms) = first_ms {
            self.tx.depend_on_expiry(Some(self.key), Expiry::at_ms(first_ms));
        }
        if expired > 0 {
            self.notify_collection(HASH, "hexpired");
        }
        self.notify_edit(HASH, event, after);
        Ok(result)
    }

    #[inline(always)]
    fn notify_edit(&mut self, value_type: CollectionType, event: &'static str, after: After) {
        if after == After::Changed {
            self.notify_collection(value_type, event);
        }
        if after == After::Gone {
            self.record_event(KeyEvent::Collection { name: event, class: value_type.class }, Expiry::NEVER);
            self.record_event(KeyEvent::Del, Expiry::NEVER);
        }
    }

    /// Like [`KeyCell::edit`], but records only the `new` event.
    pub fn edit_without_event<T>(
        &mut self,
        value_type: CollectionType,
        f: impl FnOnce(&mut Edit<'_>) -> Result<T, CommandError>,
    ) -> Result<(T, After), CommandError> {
        let kind = self.tx.kind(self.keyspace, self.key)?;
        if kind.is_some_and(|kind| kind != value_type.kind) {
            return Err(CommandError::WRONG_TYPE);
        }
        let (result, after) = self.tx.edit(self.keyspace, self.key, value_type.kind, value_type.trees, f)?;
        self.is_changed |= after != After::Same;
        if kind.is_none() && after == After::Changed {
            self.record_event(KeyEvent::New, Expiry::NEVER);
        }
        Ok((result, after))
    }

    /// Removes a bounded number of a hash's expired fields, or the key if it has no others.
    pub fn remove_expired_fields(&mut self) -> Result<(), CommandError> {
        if self.found()?.field_count()? == 0 {
            self.notify_collection(HASH, "hexpired");
            return self.delete();
        }
        let now_ms = self.issued_ms();
        self.edit(HASH, "hexpired", |hash| Ok(fields::remove_expired(hash, now_ms, Budget::BACKGROUND).map(drop)?))
    }

    /// Replaces any existing value with the collection that `f` builds. Deletes the key if the
    /// collection is empty.
    pub fn replace(
        &mut self,
        value_type: CollectionType,
        event: &'static str,
        f: impl FnOnce(&mut Edit<'_>) -> corering_engine::Result<()>,
    ) -> Result<(), CommandError> {
        let existed = self.get()?.is_some();
        if existed {
            self.tx.delete(self.keyspace, self.key)?;
        } else {
            self.revoke_refill();
        }
        let ((), after) = self.tx.edit(self.keyspace, self.key, value_type.kind, value_type.trees, f)?;
        self.is_changed = true;
        if after == After::Changed {
            if !existed {
                self.record_event(KeyEvent::New, Expiry::NEVER);
            }
            self.record_event(KeyEvent::Collection { name: event, class: value_type.class }, Expiry::NEVER);
        } else if existed {
            self.record_event(KeyEvent::Del, Expiry::NEVER);
        }
        Ok(())
    }

    /// See [`Tx::has`].
    pub fn exists(&self) -> Result<bool, CommandError> {
        Ok(self.tx.has(self.keyspace, self.key)?)
    }

    pub fn delete(&mut self) -> Result<(), CommandError> {
        self.tx.delete(self.keyspace, self.key)?;
        self.record_event(KeyEvent::Del, Expiry::NEVER);
        Ok(())
    }

    /// Refuses the cache refills of the key that have begun. A delete does so even if the key is
    /// missing.
    pub fn revoke_refill(&self) {
        self.tx.revoke_refill(self.keyspace, self.key);
    }

    /// A read-only view of the key and its collection.
    pub fn found(&self) -> Result<KeyView<'_>, CommandError> {
        Ok(KeyView::new(self.tx, self.keyspace, self.key)?)
    }

    pub fn now_ms(&self) -> u64 {
        self.tx.now_ms()
    }

    /// The time by which fields and new TTLs expire. It stands still during an EXEC or a script.
    pub fn issued_ms(&self) -> u64 {
        self.tx.issued_ms()
    }
}
