//! An index of a group's pending entries by delivery time, for `XREADGROUP ... CLAIM`.
//!
//! Guards: the index is built on first use, so only groups that need it pay for it. It is rebuilt
//! if it disagrees with the pending entries list, which happens after a node of an older release
//! has changed that list.

use corering_engine::{Direction, Edit, Error, Tree};

use super::groups::{Open, all_open, open};
use super::id::StreamId;
use super::layout::{DELIVERY_ORDER, OPEN, beginning_with, prefix, remove_all};
use super::streams::{ENTRIES, FACTS};

fn key(group: &[u8], since_ms: u64, id: StreamId) -> Vec<u8> {
    [&prefix(DELIVERY_ORDER, group)[..], &since_ms.to_be_bytes(), &id.to_bytes()].concat()
}

/// Returns the delivery time and the ID at the end of an index key.
fn split(key: &[u8]) -> (u64, StreamId) {
    let (head, id) = key.split_at(key.len().saturating_sub(StreamId::LEN));
    (head.last_chunk().map_or(0, |time| u64::from_be_bytes(*time)), StreamId::from_bytes(id))
}

/// Records that a pending entry's delivery time has changed. `None`: it was not, or is no longer, pending.
pub fn update(
    stream: &mut Edit<'_>,
    group: &[u8],
    id: StreamId,
    before_ms: Option<u64>,
    after_ms: Option<u64>,
) -> Result<(), Error> {
    if before_ms == after_ms || stream.tree(FACTS).get(&prefix(DELIVERY_ORDER, group))?.is_none() {
        return Ok(());
    }
    if let Some(before_ms) = before_ms {
        stream.remove(FACTS, &key(group, before_ms, id))?;
    }
    if let Some(after_ms) = after_ms {
        stream.put(FACTS, &key(group, after_ms, id), &[])?;
    }
    Ok(())
}

fn build(stream: &mut Edit<'_>, group: &[u8]) -> Result<(), Error> {
    remove_all(stream, &prefix(DELIVERY_ORDER, group))?;
    stream.put(FACTS, &prefix(DELIVERY_ORDER, group), &[])?;
    for open in all_open(&stream.tree(FACTS), group)? {
        stream.put(FACTS, &key(group, open.since_ms, open.id), &[])?;
    }
    Ok(())
}

/// Builds the index, unless it has one key for each pending entry.
fn ensure(stream: &mut Edit<'_>, group: &[u8]) -> Result<(), Error> {
    let len = |what| beginning_with(&stream.tree(FACTS), &prefix(what, group)).map(|places| places.end - places.start);
    if len(DELIVERY_ORDER)? == 1 + len(OPEN)? { Ok(()) } else { build(stream, group) }
}

/// Returns up to `count` index keys no later than `latest_ms`, skipping entries deleted from the
/// stream.
fn oldest_keys(
    entries: &Tree<'_>,
    facts: &Tree<'_>,
    group: &[u8],
    latest_ms: u64,
    count: u64,
) -> Result<Vec<(u64, StreamId)>, Error> {
    let places = beginning_with(facts, &prefix(DELIVERY_ORDER, group))?;
    let (mut found, mut outcome) = (Vec::new(), Ok(()));
    facts.walk(places.start + 1..places.end, Direction::Forward, |key, _| {
        let (since_ms, id) = split(key);
        if since_ms > latest_ms {
            return false;
        }
        outcome = entries.get(&id.to_bytes()).map(|entry| found.extend(entry.map(|_| (since_ms, id))));
        outcome.is_ok() && (found.len() as u64) < count
    })?;
    outcome.map(|()| found)
}

/// Returns up to `count` pending entries delivered at or before `latest_ms`, oldest delivery first.
pub fn oldest(stream: &mut Edit<'_>, group: &[u8], latest_ms: u64, count: u64) -> Result<Vec<Open>, Error> {
    let read = |stream: &Edit<'_>| {
        let facts = stream.tree(FACTS);
        let keys = oldest_keys(&stream.tree(ENTRIES), &facts, group, latest_ms, count)?;
        let current = |(since_ms, id)| Ok(open(&facts, group, id)?.filter(|open| open.since_ms == since_ms));
        keys.into_iter().map(current).collect::<Result<Option<Vec<Open>>, Error>>()
    };
    ensure(stream, group)?;
    if let Some(found) = read(stream)? {
        return Ok(found);
    }
    build(stream, group)?;
    Ok(read(stream)?.unwrap_or_default())
}

/// Returns the time of the oldest delivery that [`oldest`] can return.
pub fn oldest_ms(entries: &Tree<'_>, facts: &Tree<'_>, group: &[u8]) -> Result<Option<u64>, Error> {
    Ok(oldest_keys(entries, facts, group, u64::MAX, 1)?.first().map(|(since_ms, _)| *since_ms))
}

/// Returns the `since_ms` that orders an entry after all released entries and before all entries
/// that have a consumer.
pub fn next_release(stream: &mut Edit<'_>, group: &[u8]) -> Result<u64, Error> {
    ensure(stream, group)?;
    let facts = stream.tree(FACTS);
    let end = facts.rank(&key(group, Open::RELEASED_END, StreamId::MIN))?.0;
    let last = facts.at(end.saturating_sub(1))?.filter(|(key, _)| *key != prefix(DELIVERY_ORDER, group));
    Ok(last.map_or(0, |(key, _)| (split(key).0 + 1).min(Open::RELEASED_END - 1)))
}
