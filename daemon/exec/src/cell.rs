//! One key inside an atomic step of its shard, and the answer such a step gives.

use corering_engine::{After, Edit, Expiry, Keyspace, Kind, SessionId, Tx, ValueRef};
use corering_resp::{Form, Reply};

use super::errors::CommandError;
use super::events::{Event as KeyEvent, KeyEvents};
use super::fields::{self, Budget};
use super::found::{Found, HASH, Type};
use super::steps::Told;

/// What a step on a shard answers; written for the client's protocol once the step is durable.
#[derive(Debug)]
pub enum Answer {
    Ok,
    Null,
    Integer(i64),
    Bulk(Vec<u8>),
    /// Written already, in the client's protocol.
    Raw(Vec<u8>),
    /// Nothing was changed.
    Failed(CommandError),
}

impl Answer {
    /// A reply that was written at once, if it is no longer than one may be.
    pub fn reply(bytes: Vec<u8>, max: u64) -> Answer {
        if bytes.len() as u64 <= max {
            return Answer::Raw(bytes);
        }
        Answer::Failed(CommandError::text(format!(
            "ERR the reply would be longer than {max} bytes (client-output-buffer-limit); ask for less at a time"
        )))
    }

    /// As it is written by a protocol.
    pub fn to_raw(self, form: Form) -> Vec<u8> {
        let mut bytes = Vec::new();
        let _ = self.write(&mut Reply::new(&mut bytes, form));
        bytes
    }

    /// Write it; the error, if it is one, has been written too.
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

/// The latest state of one key, to look at and to change.
pub struct Cell<'t, 'a> {
    tx: &'t mut Tx<'a>,
    keyspace: Keyspace,
    key: &'t [u8],
    /// What was done to it, if anybody wants to know.
    told: Option<KeyEvents>,
    /// Its collection was.
    is_changed: bool,
}

impl<'t, 'a> Cell<'t, 'a> {
    pub fn new(tx: &'t mut Tx<'a>, keyspace: Keyspace, key: &'t [u8], tells: bool) -> Cell<'t, 'a> {
        Cell { tx, keyspace, key, told: tells.then(KeyEvents::default), is_changed: false }
    }

    /// What those who listen are to be told, if anybody does.
    pub fn into_told(self) -> Option<Told> {
        self.told.map(|events| Told::Changed(self.keyspace, self.key.into(), events))
    }

    pub fn place(&self) -> (Keyspace, &[u8]) {
        (self.keyspace, self.key)
    }

    /// Whether its collection was changed.
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    fn tell(&mut self, event: KeyEvent, expiry: Expiry) {
        if let Some(told) = &mut self.told {
            told.events.push(event);
            told.expiry = expiry;
        }
    }

    /// Those who listen are told of this, whether it changed anything or not.
    pub fn tell_of(&mut self, of: Type, event: &'static str) {
        self.tell_change(KeyEvent::Collection { name: event, class: of.class });
    }

    /// The same of any event that leaves the key its expiry.
    fn tell_change(&mut self, event: KeyEvent) {
        if self.told.is_some() {
            let expiry = self.get().ok().flatten().map_or(Expiry::NEVER, |value| value.expiry);
            self.tell(event, expiry);
        }
    }

    /// Before the key is written.
    fn tell_if_new(&mut self) -> Result<(), CommandError> {
        if self.told.is_some() && self.get()?.is_none() {
            self.tell(KeyEvent::New, Expiry::NEVER);
        }
        Ok(())
    }

    /// The value as it is stored: for its kind and expiry.
    pub fn get(&self) -> Result<Option<ValueRef<'_>>, CommandError> {
        Ok(self.tx.stored(self.keyspace, self.key)?)
    }

    /// The value with all bytes of its string.
    pub fn whole(&self) -> Result<Option<ValueRef<'_>>, CommandError> {
        Ok(self.tx.get(self.keyspace, self.key)?)
    }

    /// Set a string. One that has expired already is not there at all.
    pub fn put(&mut self, value: &[u8], expiry: Expiry) -> Result<(), CommandError> {
        self.put_as(KeyEvent::Set, value, expiry)
    }

    /// Set a string; those who listen are told that it was this.
    pub fn put_as(&mut self, event: KeyEvent, value: &[u8], expiry: Expiry) -> Result<(), CommandError> {
        self.tell_if_new()?;
        match event {
            KeyEvent::Set => self.tx.put(self.keyspace, self.key, value, Kind::BYTES, expiry)?,
            // What only changes a value leaves it whose it is.
            _ => self.tx.update(self.keyspace, self.key, value, Kind::BYTES, expiry)?,
        }
        self.tell(event, expiry);
        Ok(())
    }

    /// Write over parts of the string, as [`Tx::patch`]; those who listen are told that it was this.
    pub fn patch(&mut self, event: KeyEvent, parts: &[(usize, &[u8])]) -> Result<usize, CommandError> {
        self.tell_if_new()?;
        let len = self.tx.patch(self.keyspace, self.key, parts)?;
        self.tell_change(event);
        Ok(len)
    }

    /// Set a string that goes with a session.
    pub fn put_for(&mut self, value: &[u8], expiry: Expiry, session: SessionId) -> Result<(), CommandError> {
        self.tell_if_new()?;
        self.tx.put_as(self.keyspace, self.key, value, Kind::BYTES, expiry, Some(session))?;
        self.tell(KeyEvent::Set, expiry);
        Ok(())
    }

    /// The last put was given an expiry.
    pub fn tell_expire(&mut self, expiry: Expiry) {
        if !expiry.is_never() {
            self.tell(KeyEvent::Expire, expiry);
        }
    }

    /// Keep the value, of whatever kind, and change its expiry.
    pub fn set_expiry(&mut self, expiry: Expiry) -> Result<(), CommandError> {
        let Some(value) = self.get()?.map(ValueRef::to_value) else { return Ok(()) };
        self.tx.update(self.keyspace, self.key, &value.bytes, value.kind, expiry)?;
        self.tell(if expiry.is_never() { KeyEvent::Persist } else { KeyEvent::Expire }, expiry);
        Ok(())
    }

    /// Change the collection, or make it. Those who listen are told of `event`, if anything changed.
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

    /// As [`Cell::edit`] for a hash, of which `f` uses only the named fields. Those that have expired are removed first, with a few others.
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

    /// As [`Cell::edit`]; nobody is told.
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

    /// Have the key hold this collection, whatever it held, or nothing if the collection is empty.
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

    /// As [`Tx::has`].
    pub fn exists(&self) -> Result<bool, CommandError> {
        Ok(self.tx.has(self.keyspace, self.key)?)
    }

    pub fn delete(&mut self) -> Result<(), CommandError> {
        self.tx.delete(self.keyspace, self.key)?;
        self.tell(KeyEvent::Del, Expiry::NEVER);
        Ok(())
    }

    /// The key and its collection, to read.
    pub fn found(&self) -> Result<Found<'_>, CommandError> {
        Ok(Found::of(self.tx, self.keyspace, self.key)?)
    }

    pub fn now_ms(&self) -> u64 {
        self.tx.now_ms()
    }
}
