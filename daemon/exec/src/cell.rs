//! Access to one key inside an atomic operation on its shard, and the response of such an
//! operation.

use corering_engine::{After, Edit, Expiry, Keyspace, Kind, SessionId, Tx, ValueRef};
use corering_resp::{Form, Reply};

use super::errors::CommandError;
use super::events::{Event as KeyEvent, KeyEvents};
use super::fields::{self, Budget};
use super::found::{Found, HASH, Type};
use super::steps::Told;

/// The response of an operation. It is encoded in the client's protocol once the operation is
/// durable.
#[derive(Debug)]
pub enum Answer {
    Ok,
    Null,
    Integer(i64),
    Bulk(Vec<u8>),
    /// Already encoded in the client's protocol.
    Raw(Vec<u8>),
    /// The command failed and changed nothing.
    Failed(CommandError),
}

impl Answer {
    /// Wraps an encoded reply. Gives an error response if it is longer than `max` bytes.
    pub fn reply(bytes: Vec<u8>, max: u64) -> Answer {
        if bytes.len() as u64 <= max {
            return Answer::Raw(bytes);
        }
        Answer::Failed(CommandError::text(format!(
            "ERR the reply would be longer than {max} bytes (client-output-buffer-limit); ask for less at a time"
        )))
    }

    /// Encodes the response in `form`.
    pub fn to_raw(self, form: Form) -> Vec<u8> {
        let mut bytes = Vec::new();
        let _ = self.write(&mut Reply::new(&mut bytes, form));
        bytes
    }

    /// Writes the response. An error response is both written and returned.
    pub fn write(self, reply: &mut Reply<'_>) -> Result<(), CommandError> {
        match self {
            Answer::Ok => reply.ok(),
            Answer::Null => reply.null(),
            Answer::Integer(n) => reply.integer(n),
            Answer::Bulk(bytes) => reply.bulk(&bytes),
            Answer::Raw(bytes) => reply.raw(&bytes),
            Answer::Failed(error) => {
                reply.error(error.as_bytes());
                return Err(error);
            }
        }
        Ok(())
    }
}

/// Reads and modifies the latest state of one key.
pub struct Cell<'t, 'a> {
    tx: &'t mut Tx<'a>,
    keyspace: Keyspace,
    key: &'t [u8],
    /// The key's events so far. `None` if keyspace notifications are off.
    told: Option<KeyEvents>,
    /// The key's collection was modified.
    is_changed: bool,
}

impl<'t, 'a> Cell<'t, 'a> {
    pub fn new(tx: &'t mut Tx<'a>, keyspace: Keyspace, key: &'t [u8], tells: bool) -> Cell<'t, 'a> {
        Cell { tx, keyspace, key, told: tells.then(KeyEvents::default), is_changed: false }
    }

    /// The key's notification, if keyspace notifications are on.
    pub fn into_told(self) -> Option<Told> {
        self.told.map(|events| Told::Changed(self.keyspace, self.key.into(), events))
    }

    pub fn place(&self) -> (Keyspace, &[u8]) {
        (self.keyspace, self.key)
    }

    /// Whether the key's collection was modified.
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    fn tell(&mut self, event: KeyEvent, expiry: Expiry) {
        if let Some(told) = &mut self.told {
            told.events.push(event);
            told.expiry = expiry;
        }
    }

    /// Records a collection event, whether or not anything changed.
    pub fn tell_of(&mut self, of: Type, event: &'static str) {
        self.tell_change(KeyEvent::Collection { name: event, class: of.class });
    }

    /// Records an event that leaves the key's expiry unchanged.
    fn tell_change(&mut self, event: KeyEvent) {
        if self.told.is_some() {
            let expiry = self.get().ok().flatten().map_or(Expiry::NEVER, |value| value.expiry);
            self.tell(event, expiry);
        }
    }

    /// Records the `new` event if the key does not exist. Call it before writing the key.
    fn tell_if_new(&mut self) -> Result<(), CommandError> {
        if self.told.is_some() && self.get()?.is_none() {
            self.tell(KeyEvent::New, Expiry::NEVER);
        }
        Ok(())
    }

    /// The value in its stored form. Use it for the kind and the expiry.
    pub fn get(&self) -> Result<Option<ValueRef<'_>>, CommandError> {
        Ok(self.tx.stored(self.keyspace, self.key)?)
    }

    /// The value, with the complete bytes of a string.
    pub fn whole(&self) -> Result<Option<ValueRef<'_>>, CommandError> {
        Ok(self.tx.get(self.keyspace, self.key)?)
    }

    /// Sets a string. If `expiry` has already passed, the key does not exist afterwards.
    pub fn put(&mut self, value: &[u8], expiry: Expiry) -> Result<(), CommandError> {
        self.put_as(KeyEvent::Set, value, expiry)
    }

    /// Sets a string and records `event`.
    pub fn put_as(&mut self, event: KeyEvent, value: &[u8], expiry: Expiry) -> Result<(), CommandError> {
        self.tell_if_new()?;
        match event {
            KeyEvent::Set => self.tx.put(self.keyspace, self.key, value, Kind::BYTES, expiry)?,
            // A command that only modifies the value keeps the session that owns the key.
            _ => self.tx.update(self.keyspace, self.key, value, Kind::BYTES, expiry)?,
        }
        self.tell(event, expiry);
        Ok(())
    }

    /// Overwrites parts of the string, like [`Tx::patch`], and records `event`.
    pub fn patch(&mut self, event: KeyEvent, parts: &[(usize, &[u8])]) -> Result<usize, CommandError> {
        self.tell_if_new()?;
        let len = self.tx.patch(self.keyspace, self.key, parts)?;
        self.tell_change(event);
        Ok(len)
    }

    /// Sets a string that is deleted when `session` ends.
    pub fn put_for(&mut self, value: &[u8], expiry: Expiry, session: SessionId) -> Result<(), CommandError> {
        self.tell_if_new()?;
        self.tx.put_as(self.keyspace, self.key, value, Kind::BYTES, expiry, Some(session))?;
        self.tell(KeyEvent::Set, expiry);
        Ok(())
    }

    /// Records the `expire` event if the last put had an expiry.
    pub fn tell_expire(&mut self, expiry: Expiry) {
        if !expiry.is_never() {
            self.tell(KeyEvent::Expire, expiry);
        }
    }

    /// Changes the expiry and keeps the value, of any type.
    pub fn set_expiry(&mut self, expiry: Expiry) -> Result<(), CommandError> {
        let Some(value) = self.get()?.map(ValueRef::to_value) else { return Ok(()) };
        self.tx.update(self.keyspace, self.key, &value.bytes, value.kind, expiry)?;
        self.tell(if expiry.is_never() { KeyEvent::Persist } else { KeyEvent::Expire }, expiry);
        Ok(())
    }

    /// Modifies or creates the collection. Records `event` if anything changed.
    pub fn edit<T>(
        &mut self,
        of: Type,
        event: &'static str,
        f: impl FnOnce(&mut Edit<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let (done, after) = self.edit_quietly(of, f)?;
        self.tell_edit(of, event, after);
        Ok(done)
    }

    /// Like [`KeyCell::edit`] for a hash, where `f` uses only the named fields. First removes those
    /// that have expired, and a few other expired fields.
    pub fn edit_fields<'f, T>(
        &mut self,
        event: &'static str,
        names: impl IntoIterator<Item = &'f [u8]>,
        f: impl FnOnce(&mut Edit<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let (now_ms, mut expired) = (self.tx.now_ms(), 0);
        let (done, after) = self.edit_quietly(HASH, |hash| {
            expired = fields::remove_expired(hash, now_ms, Budget::COMMAND)?;
            if expired > 0 {
                fields::remove_if_expired(hash, names, now_ms)?;
            }
            f(hash)
        })?;
        if expired > 0 {
            self.tell_of(HASH, "hexpired");
        }
        self.tell_edit(HASH, event, after);
        Ok(done)
    }

    fn tell_edit(&mut self, of: Type, event: &'static str, after: After) {
        if after == After::Changed {
            self.tell_of(of, event);
        }
        if after == After::Gone {
            self.tell(KeyEvent::Collection { name: event, class: of.class }, Expiry::NEVER);
            self.tell(KeyEvent::Del, Expiry::NEVER);
        }
    }

    /// Like [`KeyCell::edit`], but records only the `new` event.
    pub fn edit_quietly<T>(
        &mut self,
        of: Type,
        f: impl FnOnce(&mut Edit<'_>) -> Result<T, CommandError>,
    ) -> Result<(T, After), CommandError> {
        let kind = self.tx.kind(self.keyspace, self.key)?;
        if kind.is_some_and(|kind| kind != of.kind) {
            return Err(CommandError::WRONG_TYPE);
        }
        let (done, after) = self.tx.edit(self.keyspace, self.key, of.kind, of.trees, f)?;
        self.is_changed |= after != After::Same;
        if kind.is_none() && after == After::Changed {
            self.tell(KeyEvent::New, Expiry::NEVER);
        }
        Ok((done, after))
    }

    /// Removes a bounded number of a hash's expired fields, or the key if it has no others.
    pub fn remove_expired_fields(&mut self) -> Result<(), CommandError> {
        if self.found()?.field_count()? == 0 {
            self.tell_of(HASH, "hexpired");
            return self.delete();
        }
        let now_ms = self.tx.now_ms();
        self.edit(HASH, "hexpired", |hash| Ok(fields::remove_expired(hash, now_ms, Budget::BACKGROUND).map(drop)?))
    }

    /// Replaces any existing value with the collection that `f` builds. Deletes the key if the
    /// collection is empty.
    pub fn replace(
        &mut self,
        of: Type,
        event: &'static str,
        f: impl FnOnce(&mut Edit<'_>) -> corering_engine::Result<()>,
    ) -> Result<(), CommandError> {
        let was_there = self.get()?.is_some();
        if was_there {
            self.tx.delete(self.keyspace, self.key)?;
        }
        let ((), after) = self.tx.edit(self.keyspace, self.key, of.kind, of.trees, f)?;
        self.is_changed = true;
        if after == After::Changed {
            if !was_there {
                self.tell(KeyEvent::New, Expiry::NEVER);
            }
            self.tell(KeyEvent::Collection { name: event, class: of.class }, Expiry::NEVER);
        } else if was_there {
            self.tell(KeyEvent::Del, Expiry::NEVER);
        }
        Ok(())
    }

    /// See [`Tx::has`].
    pub fn exists(&self) -> Result<bool, CommandError> {
        Ok(self.tx.has(self.keyspace, self.key)?)
    }

    pub fn delete(&mut self) -> Result<(), CommandError> {
        self.tx.delete(self.keyspace, self.key)?;
        self.tell(KeyEvent::Del, Expiry::NEVER);
        Ok(())
    }

    /// A read-only view of the key and its collection.
    pub fn found(&self) -> Result<Found<'_>, CommandError> {
        Ok(Found::of(self.tx, self.keyspace, self.key)?)
    }

    pub fn now_ms(&self) -> u64 {
        self.tx.now_ms()
    }
}
