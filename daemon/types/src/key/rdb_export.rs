//! Writes a snapshot of all databases, without their ephemeral keys, as an RDB file.
//!
//! Guards: a collection is read in slices, and the output is passed on between them, so memory
//! depends only on the largest string, the consumer groups of one stream and the ephemeral keys.

use std::collections::BTreeSet;

use corering_engine::format::ephemeral::{EPHEMERALS, entry_key};
use corering_engine::{Client, Collection, Direction, Keyspace, Kind, PagesOf, ScanRange, Snapshot, ValueRef};
use corering_exec::config::DATABASES;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::fields;
use corering_exec::key_view::{COLLECTION_TYPES, HASH, LIST, SET, SORTED_SET, STREAM};
use corering_rdb::ValueType;
use corering_rdb::file_writer::{FileWriter, Format};
use futures_lite::future::block_on;

use super::rdb_value::{read_entry, read_stream_metadata};
use crate::stream::streams::{ENTRIES, METADATA, decode_fields};
use crate::zset::sorted_sets::decode_score;

const CHUNK_BYTES: usize = 256 << 10;
/// Redis's default limits of a stream node. Other collections use the same slices.
const SLICE_LEN: u64 = 100;
const SLICE_BYTES: usize = 4096;

/// Passes the file to `sink` in chunks, and returns its number of keys and its format. Blocks.
pub fn export(
    client: &Client,
    libraries: &[Vec<u8>],
    is_for_valkey: bool,
    sink: &mut dyn FnMut(Vec<u8>) -> CommandResult,
) -> Result<(u64, Format), CommandError> {
    let (now_ms, snapshot) = (client.clock().wall_ms(), client.snapshot()?);
    let mut format = Format { is_for_valkey, ..Format::default() };
    for_each_key(client, &snapshot, |key| key.note_format(&mut format))?;
    let (mut file, mut keys) = (FileWriter::new(format, now_ms / 1000), 0);
    libraries.iter().for_each(|source| file.library(source));
    let mut flush = |file: &mut FileWriter| if file.buffered() < CHUNK_BYTES { Ok(()) } else { sink(file.take()) };
    for_each_key(client, &snapshot, |key| {
        keys += 1;
        key.write(&mut file, &mut flush)?;
        flush(&mut file)
    })?;
    sink(file.finish()).map(|()| (keys, format))
}

fn for_each_key(client: &Client, snapshot: &Snapshot, mut f: impl FnMut(Key<'_>) -> CommandResult) -> CommandResult {
    // Without its session, an ephemeral key would stay for ever.
    let (mut owners, mut ephemeral) =
        (block_on(client.scan_once(snapshot, ScanRange::all(EPHEMERALS)))?, BTreeSet::new());
    while let Some((entry, _)) = owners.next_ref()? {
        ephemeral.insert(entry.to_vec());
    }
    for keyspace in (0..DATABASES).map(Keyspace) {
        let mut scan = block_on(client.scan_once(snapshot, ScanRange::all(keyspace)))?;
        while let Some((name, value)) = scan.next_stored()? {
            if !ephemeral.is_empty() && ephemeral.contains(&entry_key(keyspace, name)) {
                continue;
            }
            let key = Key { client, snapshot, keyspace, name, value };
            if value.kind == Kind::PIECES {
                if let Some(whole) = client.unless_lost(client.get_at(snapshot, keyspace, name))?.flatten() {
                    f(Key { value: whole.lend(), ..key })?;
                }
            } else if !client.skips_damaged_blocks() || client.unless_lost(key.read_all_pages())?.is_some() {
                f(key)?;
            }
        }
    }
    Ok(())
}

struct Key<'a> {
    client: &'a Client,
    snapshot: &'a Snapshot,
    keyspace: Keyspace,
    name: &'a [u8],
    value: ValueRef<'a>,
}

impl Key<'_> {
    fn open<T>(&self, f: impl FnOnce(&Collection<'_>) -> Result<T, CommandError>) -> Result<T, CommandError> {
        self.client.look_at(self.snapshot, self.name, |view| {
            f(&Collection::open(self.value.bytes, &PagesOf::new(view, self.keyspace, self.name, self.value.bytes))?)
        })?
    }

    /// A part of a key cannot be left out once its start is written.
    fn read_all_pages(&self) -> corering_engine::Result<()> {
        if !COLLECTION_TYPES.iter().any(|value_type| value_type.kind == self.value.kind) {
            return Ok(());
        }
        self.client.look_at(self.snapshot, self.name, |view| {
            let pages = PagesOf::new(view, self.keyspace, self.name, self.value.bytes);
            let collection = Collection::open(self.value.bytes, &pages)?;
            (0..collection.trees())
                .try_for_each(|tree| collection.tree(tree)?.walk(0..u64::MAX, Direction::Forward, |_, _| true))
        })?
    }

    /// Visits one slice of the first tree, and advances `rank` past it. Returns false at the end.
    fn next_slice(
        &self,
        rank: &mut u64,
        mut f: impl FnMut(&Collection<'_>, &[u8], &[u8]) -> CommandResult,
    ) -> Result<bool, CommandError> {
        self.open(|collection| {
            let (first, mut bytes, mut outcome) = (*rank, 0, Ok(()));
            collection.tree(0)?.walk(first..first + SLICE_LEN, Direction::Forward, |key, value| {
                (*rank, bytes, outcome) = (*rank + 1, bytes + key.len() + value.len(), f(collection, key, value));
                outcome.is_ok() && bytes < SLICE_BYTES
            })?;
            outcome.map(|()| *rank > first)
        })
    }

    fn first_field_expiry(&self) -> Result<Option<u64>, CommandError> {
        if self.value.kind == HASH.kind { self.open(|hash| Ok(fields::first_expiry(hash)?)) } else { Ok(None) }
    }

    fn note_format(&self, format: &mut Format) -> CommandResult {
        format.has_field_expiry |= self.first_field_expiry()?.is_some();
        let mut note = |_: &Collection<'_>, _: &[u8], entry: &[u8]| {
            decode_fields(entry).for_each(|text| format.note_stream_string(text));
            Ok(())
        };
        let mut rank = 0;
        while self.value.kind == STREAM.kind && self.next_slice(&mut rank, &mut note)? {}
        Ok(())
    }

    fn write(&self, file: &mut FileWriter, flush: &mut dyn FnMut(&mut FileWriter) -> CommandResult) -> CommandResult {
        let first_expiry = self.first_field_expiry()?;
        let value_type = match COLLECTION_TYPES.into_iter().find(|stored| stored.kind == self.value.kind) {
            Some(HASH) if first_expiry.is_some() => ValueType::HashWithExpiry,
            Some(HASH) => ValueType::Hash,
            Some(LIST) => ValueType::List,
            Some(SET) => ValueType::Set,
            Some(SORTED_SET) => ValueType::SortedSet,
            Some(STREAM) => ValueType::Stream,
            _ if self.value.kind == Kind::BYTES => ValueType::String,
            _ => return Err(CommandError::text(format!("ERR the key {} has no Redis type", self.name.escape_ascii()))),
        };
        file.key(self.keyspace.0.into(), self.name, value_type, self.value.expiry.unix_ms());
        if value_type == ValueType::String {
            file.string(self.value.bytes);
            return Ok(());
        }
        first_expiry.into_iter().for_each(|at_ms| file.first_field_expiry(at_ms));
        let len = self.open(|collection| Ok(collection.tree(0)?.len()))?;
        let (mut rank, mut nodes) = (0, 0);
        while value_type == ValueType::Stream && self.next_slice(&mut rank, |_, _, _| Ok(()))? {
            nodes += 1;
        }
        file.count(if value_type == ValueType::Stream { nodes } else { len });
        let (mut rank, mut node, mut first_id) = (0, Vec::new(), None);
        while rank < len {
            let has_advanced = self.next_slice(&mut rank, |collection, key, value| {
                match value_type {
                    ValueType::String | ValueType::List => file.string(value),
                    ValueType::Set => file.string(key),
                    ValueType::SortedSet => file.scored_member(key, decode_score(value)),
                    ValueType::Hash => [key, value].into_iter().for_each(|text| file.string(text)),
                    ValueType::HashWithExpiry => {
                        file.field_with_expiry(key, value, fields::expiry_of(collection, key)?)
                    }
                    ValueType::Stream => node.push(read_entry(key, value)),
                }
                Ok(())
            })?;
            if !has_advanced {
                return Err(CommandError::text(format!("ERR the key {} is damaged", self.name.escape_ascii())));
            }
            if let Some(first) = node.first() {
                first_id.get_or_insert(first.id);
                file.stream_node(&std::mem::take(&mut node));
            }
            flush(file)?;
        }
        if value_type == ValueType::Stream {
            let metadata = self.open(|stream| read_stream_metadata(&stream.tree(ENTRIES)?, &stream.tree(METADATA)?))?;
            file.stream_metadata(&metadata, len, first_id.unwrap_or_default());
        }
        Ok(())
    }
}
