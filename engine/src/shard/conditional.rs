//! Read-modify-write operations: conditional puts and increments.

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind, SessionId};
use corering_base::value::{Condition, parse_integer};

use super::tx::Tx;

/// The condition of a write did not hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refused {
    /// The commit that wrote the current value.
    pub current: Option<CommitTs>,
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
        let (before, expiry) = match self.get(keyspace, key)? {
            Some(value) => (parse_integer(value.bytes).ok_or(Error::NotAnInteger)?, value.expiry),
            None => (0, expiry),
        };
        let after = before.checked_add(by).ok_or(Error::Overflow)?;
        let value = after.to_string();
        match owner {
            None => self.update(keyspace, key, value.as_bytes(), Kind::BYTES, expiry)?,
            owner => self.put_as(keyspace, key, value.as_bytes(), Kind::BYTES, expiry, owner)?,
        }
        Ok(after)
    }
}
