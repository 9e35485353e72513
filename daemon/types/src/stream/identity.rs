//! Tells a change of a stream's entries from a change of its groups. As in Redis, `WATCH` ignores the latter.
//!
//! Guards: two states of a key with the same summary have the same entries. Entries are only appended and removed, which shows in the
//! stream's counters. A random number tells the stream from another one that has taken its place, and a copy does not inherit it.
//! A stream without that number has no summary, so that each write to it counts as a change.

use corering_engine::{Edit, Error, Keyspace, Tx};
use corering_exec::found::{Found, STREAM};

use super::layout::{IDENTITY, STATE, put_numbers};
use super::streams::{ENTRIES, FACTS};

/// Gives the stream its random number, unless it has one.
pub fn ensure(stream: &mut Edit<'_>) -> Result<(), Error> {
    if stream.tree(FACTS).get(IDENTITY)?.is_some() {
        return Ok(());
    }
    put_numbers(stream, IDENTITY, [fastrand::u64(..)])
}

/// To be called for a key of any type that was written as a copy of another.
pub fn detach_copy(tx: &mut Tx<'_>, keyspace: Keyspace, key: &[u8]) -> Result<(), Error> {
    if tx.kind(keyspace, key)? == Some(STREAM.kind) {
        tx.edit(keyspace, key, STREAM.kind, STREAM.trees, |stream| stream.remove(FACTS, IDENTITY))?;
    }
    Ok(())
}

/// Bytes that stay the same while only the groups of a stream change. `None` for other types, and for what cannot be read.
pub fn summary(found: &Found<'_>) -> Option<Vec<u8>> {
    let expiry = found.value.filter(|value| value.kind == STREAM.kind)?.expiry;
    let summary = found.with(STREAM, |stream| {
        let (len, facts) = (stream.tree(ENTRIES)?.len(), stream.tree(FACTS)?);
        let parts = facts.get(IDENTITY)?.zip(facts.get(STATE)?);
        Ok(parts.map(|(identity, state)| [identity, state, &len.to_le_bytes(), &expiry.0.to_le_bytes()].concat()))
    });
    summary.ok().flatten()
}
