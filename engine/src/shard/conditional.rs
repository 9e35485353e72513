//! Read-modify-write operations: conditional puts and deletes, increments, appends and expiry
//! changes.

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind, SessionId};
use corering_base::value::{Condition, ValueRef, parse_integer};
use corering_lsm::collection::Bytes;

use super::tx::Tx;

/// The condition of a write did not hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refused {
    /// The commit that wrote the current value.
    pub current: Option<CommitTs>,
}

/// Returns the sum and the expiry that an increment of `current` stores.
#[inline]
pub(super) fn incremented(current: Option<ValueRef<'_>>, by: i64, expiry: Expiry) -> Result<(i64, Expiry)> {
    let (before, expiry) = match current {
        Some(value) => (parse_integer(value.bytes).ok_or(Error::NotAnInteger)?, value.expiry),
        None => (0, expiry),
    };
    Ok((before.checked_add(by).ok_or(Error::Overflow)?, expiry))
}

pub(super) fn not_appendable(key: &[u8]) -> Error {
    Error::invalid(format!("cannot append to the key \"{}\": its value is not a string", key.escape_ascii()))
}

impl Tx<'_> {
    /// Like [`Tx::put_as`], but only if the current value meets the condition.
    pub fn put_if(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        condition: &Condition,
        expiry: Expiry,
        owner: Option<SessionId>,
    ) -> Result<std::result::Result<(), Refused>> {
        let current = self.get(keyspace, key)?;
        if !condition.holds(current.map(|value| (value.bytes, value.version))) {
            return Ok(Err(Refused { current: current.map(|value| value.version) }));
        }
        self.put_as(keyspace, key, value, Kind::BYTES, expiry, owner)?;
        Ok(Ok(()))
    }

    /// Adds `by` to a decimal integer and returns the sum. A missing key counts as zero and gets
    /// `expiry`. An existing key keeps its expiry, and keeps its owner unless `owner` names a
    /// session.
    pub fn incr(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        by: i64,
        expiry: Expiry,
        owner: Option<SessionId>,
    ) -> Result<i64> {
        let (after, expiry) = incremented(self.get(keyspace, key)?, by, expiry)?;
        let value = after.to_string();
        match owner {
            None => self.update(keyspace, key, value.as_bytes(), Kind::BYTES, expiry)?,
            owner => self.put_as(keyspace, key, value.as_bytes(), Kind::BYTES, expiry, owner)?,
        }
        Ok(after)
    }

    /// Deletes a key if its current value meets the condition, and returns whether it existed.
    pub fn delete_if(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        condition: &Condition,
    ) -> Result<std::result::Result<bool, Refused>> {
        // Only a comparison needs a long value to be assembled.
        let current = match condition {
            Condition::Equal(_) => self.get(keyspace, key)?,
            _ => self.stored(keyspace, key)?,
        };
        if !condition.holds(current.map(|value| (value.bytes, value.version))) {
            return Ok(Err(Refused { current: current.map(|value| value.version) }));
        }
        let existed = current.is_some();
        if existed {
            self.delete(keyspace, key)?;
        } else {
            self.revoke_refill(keyspace, key);
        }
        Ok(Ok(existed))
    }

    /// Appends to a key's plain bytes and returns the new length. A missing key is created with
    /// `expiry` and `owner`. An existing key keeps both.
    pub fn append(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        bytes: &[u8],
        expiry: Expiry,
        owner: Option<SessionId>,
    ) -> Result<usize> {
        let len = match self.stored(keyspace, key)? {
            None => return self.put_as(keyspace, key, bytes, Kind::BYTES, expiry, owner).map(|()| bytes.len()),
            Some(stored @ ValueRef { kind: Kind::BYTES | Kind::PIECES, .. }) => {
                Bytes::of(self, keyspace, key, stored)?.len()
            }
            Some(_) => return Err(not_appendable(key)),
        };
        self.patch(keyspace, key, &[(len, bytes)])
    }

    /// Sets a key's expiry and returns whether the key exists. It keeps its value, of any type, and
    /// its owner. A time in the past deletes it.
    pub fn expire(&mut self, keyspace: Keyspace, key: &[u8], expiry: Expiry) -> Result<bool> {
        if expiry.is_past(self.issued_ms()) {
            return Ok(self.delete_if(keyspace, key, &Condition::Always)?.unwrap_or(false));
        }
        self.prepare_metadata_change(keyspace, key)?;
        let Some(stored) = self.stored(keyspace, key)?.map(ValueRef::to_value) else { return Ok(false) };
        self.update(keyspace, key, &stored.bytes, stored.kind, expiry)?;
        Ok(true)
    }
}
