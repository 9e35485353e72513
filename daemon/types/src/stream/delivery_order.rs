//! An index of a group's pending entries by delivery time, for `XREADGROUP ... CLAIM`.
//!
//! Guards: the index is built on first use, so only groups that need it pay for it. It is rebuilt
//! if it disagrees with the pending entries list, which happens after a node of an older release
//! has changed that list.

use corering_engine::{Direction, Edit, Error, Tree};

use super::groups::{PendingEntry, all_pending, get_pending};
use super::id::StreamId;
use super::layout::{DELIVERY_ORDER, PENDING_ENTRIES, prefix, prefix_ranks, remove_prefix};
use super::streams::{ENTRIES, METADATA};

fn index_key(group: &[u8], since_ms: u64, id: StreamId) -> Vec<u8> {
    [&prefix(DELIVERY_ORDER, group)[..], &since_ms.to_be_bytes(), &id.to_bytes()].concat()
}

/// Returns the delivery time and the ID at the end of an index key.
fn split_index_key(key: &[u8]) -> (u64, StreamId) {
    let (head, id) = key.split_at(key.len().saturating_sub(StreamId::LEN));
    (head.last_chunk().map_or(0, |time| u64::from_be_bytes(*time)), StreamId::from_bytes(id))
}

/// Records that a pending entry's delivery time has changed. `None`: it was not, or is no longer,
/// pending.
pub fn update(
    stream: &mut Edit<'_>,
    group: &[u8],
    id: StreamId,
    before_ms: Option<u64>,
    after_ms: Option<u64>,
) -> Result<(), Error> {
    if before_ms == after_ms || stream.tree(METADATA).get(&prefix(DELIVERY_ORDER, group))?.is_none() {
        return Ok(());
    }
    if let Some(before_ms) = before_ms {
        stream.remove(METADATA, &index_key(group, before_ms, id))?;
    }
    if let Some(after_ms) = after_ms {
        stream.put(METADATA, &index_key(group, after_ms, id), &[])?;
    }
    Ok(())
}

fn build(stream: &mut Edit<'_>, group: &[u8]) -> Result<(), Error> {
    remove_prefix(stream, &prefix(DELIVERY_ORDER, group))?;
    stream.put(METADATA, &prefix(DELIVERY_ORDER, group), &[])?;
    for pending in all_pending(&stream.tree(METADATA), group)? {
        stream.put(METADATA, &index_key(group, pending.since_ms, pending.id), &[])?;
    }
    Ok(())
}

/// Builds the index, unless it has one key for each pending entry.
fn ensure_built(stream: &mut Edit<'_>, group: &[u8]) -> Result<(), Error> {
    let len = |kind| prefix_ranks(&stream.tree(METADATA), &prefix(kind, group)).map(|ranks| ranks.end - ranks.start);
    if len(DELIVERY_ORDER)? == 1 + len(PENDING_ENTRIES)? { Ok(()) } else { build(stream, group) }
}

/// Returns up to `count` index keys no later than `latest_ms`, skipping entries deleted from the
/// stream.
fn oldest_keys(
    entries: &Tree<'_>,
    metadata: &Tree<'_>,
    group: &[u8],
    latest_ms: u64,
    count: u64,
) -> Result<Vec<(u64, StreamId)>, Error> {
    let ranks = prefix_ranks(metadata, &prefix(DELIVERY_ORDER, group))?;
    let (mut found, mut result) = (Vec::new(), Ok(()));
    metadata.walk(ranks.start + 1..ranks.end, Direction::Forward, |key, _| {
        let (since_ms, id) = split_index_key(key);
        if since_ms > latest_ms {
            return false;
        }
        result = entries.get(&id.to_bytes()).map(|entry| found.extend(entry.map(|_| (since_ms, id))));
        result.is_ok() && (found.len() as u64) < count
    })?;
    result.map(|()| found)
}

/// Returns up to `count` pending entries delivered at or before `latest_ms`, oldest delivery first.
pub fn oldest(stream: &mut Edit<'_>, group: &[u8], latest_ms: u64, count: u64) -> Result<Vec<PendingEntry>, Error> {
    let read = |stream: &Edit<'_>| {
        let metadata = stream.tree(METADATA);
        let keys = oldest_keys(&stream.tree(ENTRIES), &metadata, group, latest_ms, count)?;
        let current =
            |(since_ms, id)| Ok(get_pending(&metadata, group, id)?.filter(|pending| pending.since_ms == since_ms));
        keys.into_iter().map(current).collect::<Result<Option<Vec<PendingEntry>>, Error>>()
    };
    ensure_built(stream, group)?;
    if let Some(found) = read(stream)? {
        return Ok(found);
    }
    build(stream, group)?;
    Ok(read(stream)?.unwrap_or_default())
}

/// Returns the time of the oldest delivery that [`oldest`] can return.
pub fn oldest_ms(entries: &Tree<'_>, metadata: &Tree<'_>, group: &[u8]) -> Result<Option<u64>, Error> {
    Ok(oldest_keys(entries, metadata, group, u64::MAX, 1)?.first().map(|(since_ms, _)| *since_ms))
}

/// Returns the `since_ms` that orders an entry after all released entries and before all entries
/// that have a consumer.
pub fn next_release_rank(stream: &mut Edit<'_>, group: &[u8]) -> Result<u64, Error> {
    ensure_built(stream, group)?;
    let metadata = stream.tree(METADATA);
    let end = metadata.rank(&index_key(group, PendingEntry::RELEASED_END, StreamId::MIN))?.0;
    let last = metadata.at(end.saturating_sub(1))?.filter(|(key, _)| *key != prefix(DELIVERY_ORDER, group));
    Ok(last.map_or(0, |(key, _)| (split_index_key(key).0 + 1).min(PendingEntry::RELEASED_END - 1)))
}
