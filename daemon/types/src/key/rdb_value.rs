//! Converts between stored values and the values of Redis's RDB format.

use corering_engine::{After, Direction, Edit, Error, Expiry, Keyspace, Kind, Tree, Tx};
use corering_exec::errors::CommandError;
use corering_exec::fields;
use corering_exec::key_view::{HASH, KeyView, LIST, SET, SORTED_SET, STREAM};
use corering_rdb::{Consumer, Entry, Group, Id, Stream, Value};

use crate::stream::counts::{EntryCounts, GroupProgress};
use crate::stream::groups::{PendingEntry, all_pending, consumers, groups, mark_seen, set_progress};
use crate::stream::id::StreamId;
use crate::stream::streams;
use crate::stream::streams::{ENTRIES, METADATA, StreamState, encode_fields};
use crate::zset::sorted_sets;
use crate::zset::sorted_sets::{BY_SCORE, decode_order_key};

/// Reads a key's value. Returns `None` if the key does not exist.
pub fn read(found: &KeyView<'_>) -> Result<Option<Value>, CommandError> {
    if found.value.is_none() {
        return Ok(None);
    }
    let Some(value_type) = found.collection_type() else { return Ok(Some(Value::String(found.string()?.to_vec()?))) };
    found
        .with_collection(value_type, |collection| {
            let entries = collection.tree(if value_type == SORTED_SET { BY_SCORE } else { 0 })?;
            Ok(match value_type {
                LIST => Value::List(map_entries(&entries, |_, element| element.to_vec())?),
                SET => Value::Set(map_entries(&entries, |member, _| member.to_vec())?),
                HASH if fields::first_expiry(collection)?.is_some() => {
                    let expiry_ms = |field: &[u8]| fields::expiry_of(collection, field).map(Option::unwrap_or_default);
                    let all = map_entries(&entries, |field, value| {
                        Ok::<_, Error>((field.to_vec(), value.to_vec(), expiry_ms(field)?))
                    })?;
                    Value::HashWithExpiry(all.into_iter().collect::<Result<_, Error>>()?)
                }
                HASH => Value::Hash(map_entries(&entries, |field, value| (field.to_vec(), value.to_vec()))?),
                SORTED_SET => Value::SortedSet(map_entries(&entries, |key, _| {
                    let (score, member) = decode_order_key(key);
                    (member.to_vec(), score)
                })?),
                _ => Value::Stream(read_stream(&entries, &collection.tree(METADATA)?)?),
            })
        })
        // All fields have expired, and the key has not been removed yet.
        .map(|value| Some(value).filter(|value| !matches!(value, Value::Hash(fields) if fields.is_empty())))
}

fn map_entries<T>(tree: &Tree<'_>, mut f: impl FnMut(&[u8], &[u8]) -> T) -> Result<Vec<T>, CommandError> {
    let mut mapped = Vec::with_capacity(tree.len() as usize);
    tree.walk(0..tree.len(), Direction::Forward, |key, value| {
        mapped.push(f(key, value));
        true
    })?;
    Ok(mapped)
}

fn to_rdb_id(StreamId { ms, seq: number }: StreamId) -> Id {
    Id { ms, sequence: number }
}

fn from_rdb_id(Id { ms, sequence: number }: Id) -> StreamId {
    StreamId { ms, seq: number }
}

pub(super) fn read_entry(id: &[u8], value: &[u8]) -> Entry {
    Entry {
        id: to_rdb_id(StreamId::from_bytes(id)),
        fields: streams::decode_fields(value).map(<[u8]>::to_vec).collect(),
    }
}

fn read_stream(entries: &Tree<'_>, metadata: &Tree<'_>) -> Result<Stream, CommandError> {
    Ok(Stream { entries: map_entries(entries, read_entry)?, ..read_stream_metadata(entries, metadata)? })
}

/// Returns the stream without its entries.
pub(super) fn read_stream_metadata(entries: &Tree<'_>, metadata: &Tree<'_>) -> Result<Stream, CommandError> {
    let (state, counts) = (StreamState::load(metadata)?, EntryCounts::load(entries, metadata)?);
    let mut all_groups = Vec::new();
    for (name, progress) in groups(metadata)? {
        let (mut consumers, pending) = (consumers(metadata, &name)?, all_pending(metadata, &name)?);
        // In this payload every pending entry needs a consumer. Entries released by XNACK get one
        // with an empty name.
        for entry in &pending {
            if !consumers.iter().any(|(name, _)| name[..] == entry.consumer[..]) {
                consumers.push((entry.consumer.to_vec(), 0));
            }
        }
        let consumer_index = |name: &[u8]| consumers.iter().position(|(other, _)| other == name).unwrap_or(0);
        let pending = pending.into_iter().map(|pending| corering_rdb::PendingEntry {
            id: to_rdb_id(pending.id),
            delivered_ms: pending.since_ms,
            delivery_count: pending.delivery_count,
            consumer: consumer_index(&pending.consumer),
        });
        let pending = pending.collect();
        let progress = counts.ensure_counted(entries, progress)?;
        let consumers = consumers.into_iter().map(|(name, seen_ms)| Consumer { name, seen_ms }).collect();
        all_groups.push(Group {
            name,
            last_delivered: to_rdb_id(progress.last_delivered),
            entries_read: progress.entries_read,
            pending,
            consumers,
        });
    }
    Ok(Stream {
        entries: Vec::new(),
        last_id: to_rdb_id(state.last_id),
        max_deleted_id: to_rdb_id(state.max_deleted_id),
        entries_added: state.entries_added,
        groups: all_groups,
    })
}

/// Stores a value under a key, replacing any existing value.
pub fn write(
    tx: &mut Tx<'_>,
    keyspace: Keyspace,
    key: &[u8],
    value: &Value,
    expiry: Expiry,
) -> Result<(), CommandError> {
    let value_type = match value {
        Value::String(text) => return Ok(tx.put(keyspace, key, text, Kind::BYTES, expiry)?),
        Value::List(_) => LIST,
        Value::Set(_) => SET,
        Value::SortedSet(_) => SORTED_SET,
        Value::Hash(_) | Value::HashWithExpiry(_) => HASH,
        Value::Stream(_) => STREAM,
    };
    if tx.has(keyspace, key)? {
        tx.delete(keyspace, key)?;
    }
    let ((), after) = tx.edit(keyspace, key, value_type.kind, value_type.trees, |edit| write_entries(edit, value))?;
    if after == After::Changed && !expiry.is_never() {
        let stored = tx.get(keyspace, key)?.map(|value| value.to_value());
        stored.map_or(Ok(()), |stored| tx.update(keyspace, key, &stored.bytes, stored.kind, expiry))?;
    }
    Ok(())
}

fn write_entries(edit: &mut Edit<'_>, value: &Value) -> corering_engine::Result<()> {
    match value {
        Value::String(_) => Ok(()),
        Value::List(elements) => {
            elements.iter().enumerate().try_for_each(|(index, element)| edit.insert_at(0, index as u64, element))
        }
        Value::Set(members) => members.iter().try_for_each(|member| edit.put(0, member, &[]).map(drop)),
        Value::HashWithExpiry(all) => all.iter().try_for_each(|(field, value, at_ms)| {
            edit.put(0, field, value)?;
            fields::set_expiry(edit, field, Some(*at_ms).filter(|at_ms| *at_ms > 0))
        }),
        Value::Hash(fields) => fields.iter().try_for_each(|(field, value)| edit.put(0, field, value).map(drop)),
        Value::SortedSet(members) => sorted_sets::fill(edit, members),
        Value::Stream(stream) => write_stream(edit, stream),
    }
}

pub(super) fn write_stream(edit: &mut Edit<'_>, stream: &Stream) -> corering_engine::Result<()> {
    for Entry { id, fields } in &stream.entries {
        edit.put(ENTRIES, &from_rdb_id(*id).to_bytes(), &encode_fields(fields.iter().map(Vec::as_slice)))?;
    }
    StreamState {
        last_id: from_rdb_id(stream.last_id),
        max_deleted_id: from_rdb_id(stream.max_deleted_id),
        entries_added: stream.entries_added,
    }
    .save(edit)?;
    for group in &stream.groups {
        let progress = GroupProgress {
            last_delivered: from_rdb_id(group.last_delivered),
            entries_read: group.entries_read,
            is_uncounted: false,
        };
        set_progress(edit, &group.name, progress)?;
        // The holder of the entries that XNACK has released is no consumer.
        for consumer in group.consumers.iter().filter(|it| !it.name.is_empty() || it.seen_ms != 0) {
            mark_seen(edit, &group.name, &consumer.name, consumer.seen_ms)?;
        }
        for pending in &group.pending {
            let consumer = group.consumers.get(pending.consumer).map_or(Vec::new(), |consumer| consumer.name.clone());
            let pending = PendingEntry {
                id: from_rdb_id(pending.id),
                since_ms: pending.delivered_ms,
                delivery_count: pending.delivery_count,
                consumer,
            };
            pending.save(edit, &group.name)?;
        }
    }
    Ok(())
}
