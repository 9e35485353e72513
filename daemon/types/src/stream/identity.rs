//! Distinguishes changes to a stream's entries from changes to its consumer groups. As in Redis,
//! `WATCH` ignores the latter.
//!
//! Guards: two states of a key with the same fingerprint have the same entries. Entries are only
//! appended and removed, and both show in the stream's counters. A random number distinguishes the
//! stream from one that has replaced it; a copy does not inherit the number. A stream without that
//! number has no fingerprint, so every write to it counts as a change.

use corering_engine::{Edit, Error, Keyspace, Tx};
use corering_exec::key_view::{KeyView, STREAM};

use super::layout::{IDENTITY, STATE, put_numbers};
use super::streams::{ENTRIES, METADATA};

/// Assigns the stream its random number, unless it has one.
pub fn ensure(stream: &mut Edit<'_>) -> Result<(), Error> {
    if stream.tree(METADATA).get(IDENTITY)?.is_some() {
        return Ok(());
    }
    put_numbers(stream, IDENTITY, [fastrand::u64(..)])
}

/// Must be called for every key, of any type, that was written as a copy of another.
pub fn detach_copy(tx: &mut Tx<'_>, keyspace: Keyspace, key: &[u8]) -> Result<(), Error> {
    if tx.kind(keyspace, key)? == Some(STREAM.kind) {
        tx.edit(keyspace, key, STREAM.kind, STREAM.trees, |stream| stream.remove(METADATA, IDENTITY))?;
    }
    Ok(())
}

/// Returns bytes that stay the same while only the groups of a stream change. `None` for other
/// types and for unreadable values.
pub fn fingerprint(found: &KeyView<'_>) -> Option<Vec<u8>> {
    let expiry = found.value.filter(|value| value.kind == STREAM.kind)?.expiry;
    let fingerprint = found.with_collection(STREAM, |stream| {
        let (len, metadata) = (stream.tree(ENTRIES)?.len(), stream.tree(METADATA)?);
        let parts = metadata.get(IDENTITY)?.zip(metadata.get(STATE)?);
        Ok(parts.map(|(identity, state)| [identity, state, &len.to_le_bytes(), &expiry.0.to_le_bytes()].concat()))
    });
    fingerprint.ok().flatten()
}
