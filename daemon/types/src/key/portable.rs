//! Converts between stored values and the values of Redis's RDB format.

use corering_engine::{After, Direction, Edit, Error, Expiry, Keyspace, Kind, Tree, Tx};
use corering_exec::errors::CommandError;
use corering_exec::fields;
use corering_exec::found::{Found, HASH, LIST, SET, SORTED_SET, STREAM};
use corering_rdb::{Consumer, Entry, Group, Id, Stream, Value};

use crate::stream::counts::{Counts, Progress};
use crate::stream::groups::{Open, all_open, consumers, groups, saw, set_progress};
use crate::stream::id::StreamId;
use crate::stream::streams;
use crate::stream::streams::{ENTRIES, FACTS, State, encode};
use crate::zset::sorted_sets;
use crate::zset::sorted_sets::{IN_ORDER, in_order};

/// Reads a key's value. Returns `None` if the key does not exist.
pub fn read(found: &Found<'_>) -> Result<Option<Value>, CommandError> {
    if found.value.is_none() {
        return Ok(None);
    }
    let Some(of) = found.collection_type() else { return Ok(Some(Value::String(found.string()?.to_vec()?))) };
    found
        .with(of, |collection| {
            let entries = collection.tree(if of == SORTED_SET { IN_ORDER } else { 0 })?;
            Ok(match of {
                LIST => Value::List(all(&entries, |_, element| element.to_vec())?),
                SET => Value::Set(all(&entries, |member, _| member.to_vec())?),
                HASH if fields::first_time(collection)?.is_some() => {
                    let date = |field: &[u8]| fields::time_of(collection, field).map(Option::unwrap_or_default);
                    let all =
                        all(&entries, |field, value| Ok::<_, Error>((field.to_vec(), value.to_vec(), date(field)?)))?;
                    Value::HashWithTimes(all.into_iter().collect::<Result<_, Error>>()?)
                }
                HASH => Value::Hash(all(&entries, |field, value| (field.to_vec(), value.to_vec()))?),
                SORTED_SET => Value::SortedSet(all(&entries, |key, _| {
                    let (score, member) = in_order(key);
                    (member.to_vec(), score)
                })?),
                _ => Value::Stream(read_stream(&entries, &collection.tree(FACTS)?)?),
            })
        })
        // All fields have expired, and the key has not been removed yet.
        .map(|value| Some(value).filter(|value| !matches!(value, Value::Hash(fields) if fields.is_empty())))
}

fn all<T>(tree: &Tree<'_>, mut f: impl FnMut(&[u8], &[u8]) -> T) -> Result<Vec<T>, CommandError> {
    let mut all = Vec::with_capacity(tree.len() as usize);
    tree.walk(0..tree.len(), Direction::Forward, |key, value| {
        all.push(f(key, value));
        true
    })?;
    Ok(all)
}

fn id_of(StreamId { ms, number }: StreamId) -> Id {
    Id { ms, number }
}

fn name_of(Id { ms, number }: Id) -> StreamId {
    StreamId { ms, number }
}

fn read_stream(entries: &Tree<'_>, facts: &Tree<'_>) -> Result<Stream, CommandError> {
    let (state, counts) = (State::of(facts)?, Counts::of(entries, facts)?);
    let mut all_groups = Vec::new();
    for (name, progress) in groups(facts)? {
        let (mut consumers, open) = (consumers(facts, &name)?, all_open(facts, &name)?);
        // In this payload every pending entry needs a consumer. Entries released by XNACK get one
        // with an empty name.
        for entry in &open {
            if !consumers.iter().any(|(name, _)| name[..] == entry.consumer[..]) {
                consumers.push((entry.consumer.to_vec(), 0));
            }
        }
        let place = |name: &[u8]| consumers.iter().position(|(other, _)| other == name).unwrap_or(0);
        let open = open.into_iter().map(|open| corering_rdb::Open {
            id: id_of(open.id),
            since_ms: open.since_ms,
            count: open.count,
            consumer: place(&open.consumer),
        });
        let open = open.collect();
        let progress = counts.settle(entries, progress)?;
        let consumers = consumers.into_iter().map(|(name, seen_ms)| Consumer { name, seen_ms }).collect();
        all_groups.push(Group { name, last: id_of(progress.last), read: progress.read, open, consumers });
    }
    Ok(Stream {
        entries: all(entries, |id, value| Entry {
            id: id_of(StreamId::from_bytes(id)),
            fields: streams::fields(value).map(<[u8]>::to_vec).collect(),
        })?,
        last: id_of(state.last),
        deleted: id_of(state.deleted),
        added: state.added,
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
    let of = match value {
        Value::String(text) => return Ok(tx.put(keyspace, key, text, Kind::BYTES, expiry)?),
        Value::List(_) => LIST,
        Value::Set(_) => SET,
        Value::SortedSet(_) => SORTED_SET,
        Value::Hash(_) | Value::HashWithTimes(_) => HASH,
        Value::Stream(_) => STREAM,
    };
    if tx.has(keyspace, key)? {
        tx.delete(keyspace, key)?;
    }
    let ((), after) = tx.edit(keyspace, key, of.kind, of.trees, |edit| fill(edit, value))?;
    if after == After::Changed && !expiry.is_never() {
        let made = tx.get(keyspace, key)?.map(|value| value.to_value());
        made.map_or(Ok(()), |made| tx.update(keyspace, key, &made.bytes, made.kind, expiry))?;
    }
    Ok(())
}

fn fill(edit: &mut Edit<'_>, value: &Value) -> corering_engine::Result<()> {
    match value {
        Value::String(_) => Ok(()),
        Value::List(elements) => {
            elements.iter().enumerate().try_for_each(|(place, element)| edit.insert_at(0, place as u64, element))
        }
        Value::Set(members) => members.iter().try_for_each(|member| edit.put(0, member, &[]).map(drop)),
        Value::HashWithTimes(all) => all.iter().try_for_each(|(field, value, at_ms)| {
            edit.put(0, field, value)?;
            fields::set_time(edit, field, Some(*at_ms).filter(|at_ms| *at_ms > 0))
        }),
        Value::Hash(fields) => fields.iter().try_for_each(|(field, value)| edit.put(0, field, value).map(drop)),
        Value::SortedSet(members) => sorted_sets::fill(edit, members),
        Value::Stream(stream) => fill_stream(edit, stream),
    }
}

fn fill_stream(edit: &mut Edit<'_>, stream: &Stream) -> corering_engine::Result<()> {
    for Entry { id, fields } in &stream.entries {
        edit.put(ENTRIES, &name_of(*id).to_bytes(), &encode(fields.iter().map(Vec::as_slice)))?;
    }
    State { last: name_of(stream.last), deleted: name_of(stream.deleted), added: stream.added }.save(edit)?;
    for group in &stream.groups {
        let progress = Progress { last: name_of(group.last), read: group.read, is_uncounted: false };
        set_progress(edit, &group.name, progress)?;
        for consumer in &group.consumers {
            saw(edit, &group.name, &consumer.name, consumer.seen_ms)?;
        }
        for open in &group.open {
            let consumer = group.consumers.get(open.consumer).map_or(Vec::new(), |consumer| consumer.name.clone());
            let open = Open { id: name_of(open.id), since_ms: open.since_ms, count: open.count, consumer };
            open.save(edit, &group.name)?;
        }
    }
    Ok(())
}
