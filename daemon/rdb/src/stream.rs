//! The RDB encoding of streams: listpacks of up to 100 entries, whose IDs are deltas from the first
//! entry's.
//!
//! ```text
//!  listpack: live count | deleted count | field count of the first entry | its field names | 0 | entry | …
//!  entry: flags (1: deleted, 2: same fields as the first) | ms delta | sequence delta | fields and values, or only values | count of the preceding items
//! ```

use super::bytes::{Decode, put_len, put_string};
use super::listpack::{self, BackLength};
use super::{Damaged, Result};

/// A stream entry ID: a time in milliseconds and a sequence number within it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Id {
    pub ms: u64,
    pub sequence: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub id: Id,
    /// Alternating field names and values.
    pub fields: Vec<Vec<u8>>,
}

/// An entry of the pending entries list (PEL): delivered but not acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingEntry {
    pub id: Id,
    pub delivered_ms: u64,
    /// Number of times the entry was delivered.
    pub delivery_count: u64,
    /// Index of the owner in the group's consumers.
    pub consumer: usize,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Consumer {
    pub name: Vec<u8>,
    pub seen_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Group {
    pub name: Vec<u8>,
    pub last_delivered: Id,
    /// Number of entries up to the last delivered one, if known.
    pub entries_read: Option<u64>,
    /// Sorted by ID.
    pub pending: Vec<PendingEntry>,
    pub consumers: Vec<Consumer>,
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Stream {
    /// Sorted by ID.
    pub entries: Vec<Entry>,
    pub last_id: Id,
    /// The highest deleted ID.
    pub max_deleted_id: Id,
    /// Number of entries ever added.
    pub entries_added: u64,
    pub groups: Vec<Group>,
}

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;
/// Redis's default limits.
const NODE_ENTRIES_MAX: usize = 100;
const NODE_BYTES_MAX: usize = 4096;
/// Encodes an unknown `entries_read` counter.
const ENTRIES_READ_UNKNOWN: u64 = u64::MAX;

impl Id {
    fn put(self, out: &mut Vec<u8>) {
        put_len(out, self.ms);
        put_len(out, self.sequence);
    }

    fn read(reader: &mut impl Decode) -> Result<Id> {
        Ok(Id { ms: reader.len()?, sequence: reader.len()? })
    }

    pub(super) fn bytes(self) -> [u8; 16] {
        (u128::from(self.ms) << 64 | u128::from(self.sequence)).to_be_bytes()
    }

    fn from_bytes(bytes: [u8; 16]) -> Id {
        let both = u128::from_be_bytes(bytes);
        Id { ms: (both >> 64) as u64, sequence: both as u64 }
    }
}

impl Stream {
    /// Whether its payload differs between the forms of [`BackLength`].
    pub(super) fn depends_on_form(&self) -> bool {
        self.entries.iter().flat_map(|entry| &entry.fields).any(|text| listpack::depends_on_form(text))
    }

    pub(super) fn put(&self, out: &mut Vec<u8>, form: BackLength) {
        let nodes = encode_nodes(&self.entries, form);
        put_len(out, nodes.len() as u64);
        for (first, node) in nodes {
            put_string(out, &first.bytes());
            put_string(out, &node);
        }
        self.put_metadata(out, self.entries.len() as u64, self.entries.first().map_or(Id::default(), |first| first.id));
    }

    /// Encodes what follows the nodes.
    pub(super) fn put_metadata(&self, out: &mut Vec<u8>, len: u64, first: Id) {
        put_len(out, len);
        self.last_id.put(out);
        first.put(out);
        self.max_deleted_id.put(out);
        put_len(out, self.entries_added);
        put_len(out, self.groups.len() as u64);
        self.groups.iter().for_each(|group| group.put(out));
    }

    /// `version`: 2 adds the entry counters, 3 the consumers' active time, 4 idempotent producers,
    /// 5 entries released by XNACK.
    pub(super) fn read(reader: &mut impl Decode, version: u8) -> Result<Stream> {
        let mut seen = SeenEntries::default();
        let entries = reader.read_counted(|reader| seen.read_node(reader))?.into_iter().flatten().collect();
        let (metadata, len) = Stream::read_metadata(reader, version, seen)?;
        if len == seen.count { Ok(Stream { entries, ..metadata }) } else { Err(Damaged) }
    }

    /// Decodes what follows the nodes. Returns a stream without entries, and its declared length.
    pub(super) fn read_metadata(reader: &mut impl Decode, version: u8, seen: SeenEntries) -> Result<(Stream, u64)> {
        let (len, last) = (reader.len()?, Id::read(reader)?);
        let (deleted, added) = if version >= 2 {
            Id::read(reader)?;
            (Id::read(reader)?, reader.len()?)
        } else {
            (Id::default(), len)
        };
        let mut groups = reader.read_counted(|reader| Group::read(reader, version))?;
        if version == 1 {
            groups.iter_mut().for_each(|group| group.entries_read = entries_read(seen, last, group.last_delivered));
        }
        if version >= 4 {
            skip_idempotent_producers(reader)?;
        }
        if seen.last > Some(last) {
            return Err(Damaged);
        }
        Ok((Stream { entries: Vec::new(), last_id: last, max_deleted_id: deleted, entries_added: added, groups }, len))
    }
}

/// A summary of the entries of a stream that were read so far.
#[derive(Clone, Copy, Default)]
pub(super) struct SeenEntries {
    count: u64,
    first: Option<Id>,
    last: Option<Id>,
}

impl SeenEntries {
    /// Reads the next node, whose entries must follow the earlier ones.
    pub fn read_node(&mut self, reader: &mut impl Decode) -> Result<Vec<Entry>> {
        let first = reader.string()?.try_into().map_err(|_| Damaged)?;
        let entries = read_node(Id::from_bytes(first), &reader.string()?, reader)?;
        for entry in &entries {
            if self.last.replace(entry.id) >= Some(entry.id) {
                return Err(Damaged);
            }
            (self.count, self.first) = (self.count + 1, self.first.or(self.last));
        }
        Ok(entries)
    }
}

/// Derives `entries_read` for a payload without that counter. As in Redis, it is known only at the
/// stream's ends.
fn entries_read(entries: SeenEntries, last: Id, delivered: Id) -> Option<u64> {
    match entries.first {
        None => Some(0),
        Some(_) if delivered == last => Some(entries.count),
        Some(first) => (delivered <= first).then_some(u64::from(delivered == first)),
    }
}

/// Skips the state that `XADD … IDMP` uses to recognise a retry.
fn skip_idempotent_producers(reader: &mut impl Decode) -> Result<()> {
    let (_duration_s, _size_max) = (reader.len()?, reader.len()?);
    reader.read_counted(|reader| {
        reader.string()?;
        reader.read_counted(|reader| reader.string().and_then(|_| Id::read(reader))).map(drop)
    })?;
    let (_added, _duplicates) = (reader.len()?, reader.len()?);
    Ok(())
}

impl Group {
    fn put(&self, out: &mut Vec<u8>) {
        put_string(out, &self.name);
        self.last_delivered.put(out);
        put_len(out, self.entries_read.unwrap_or(ENTRIES_READ_UNKNOWN));
        put_len(out, self.pending.len() as u64);
        for entry in &self.pending {
            out.extend_from_slice(&entry.id.bytes());
            out.extend_from_slice(&entry.delivered_ms.to_le_bytes());
            put_len(out, entry.delivery_count);
        }
        put_len(out, self.consumers.len() as u64);
        let mut ids_by_consumer = vec![Vec::new(); self.consumers.len()];
        for entry in &self.pending {
            ids_by_consumer.get_mut(entry.consumer).into_iter().for_each(|ids| ids.push(entry.id));
        }
        for (consumer, ids) in self.consumers.iter().zip(ids_by_consumer) {
            put_string(out, &consumer.name);
            out.extend_from_slice(&consumer.seen_ms.to_le_bytes());
            put_len(out, ids.len() as u64);
            ids.iter().for_each(|id| out.extend_from_slice(&id.bytes()));
        }
    }

    fn read<D: Decode>(reader: &mut D, version: u8) -> Result<Group> {
        let (name, last) = (reader.string()?, Id::read(reader)?);
        let read = if version >= 2 { reader.len()? } else { ENTRIES_READ_UNKNOWN };
        // The owners of pending entries are stored later, with the consumers.
        const NO_OWNER: usize = usize::MAX;
        let mut pending = reader.read_counted(|reader| {
            let id = Id::from_bytes(reader.array()?);
            Ok(PendingEntry {
                id,
                delivered_ms: u64::from_le_bytes(reader.array()?),
                delivery_count: reader.len()?,
                consumer: NO_OWNER,
            })
        })?;
        pending.sort_by_key(|entry| entry.id);
        let mut read_pending_of = |consumer: usize, reader: &mut D| {
            reader.read_counted(|reader| {
                let id = Id::from_bytes(reader.array()?);
                let index = pending.binary_search_by_key(&id, |entry| entry.id).map_err(|_| Damaged)?;
                pending[index].consumer = consumer;
                Ok(id)
            })
        };
        let mut consumers: Vec<Consumer> = Vec::new();
        reader.read_counted(|reader| {
            let (name, seen_ms) = (reader.string()?, u64::from_le_bytes(reader.array()?));
            if version >= 3 {
                reader.array::<8>()?;
            }
            read_pending_of(consumers.len(), reader)?;
            consumers.push(Consumer { name, seen_ms });
            Ok(())
        })?;
        if version >= 5 {
            // Released entries have no consumer, which Redis shows as an empty name. Here a
            // consumer of that name holds them.
            let unnamed = consumers.iter().position(|consumer| consumer.name.is_empty());
            let released = read_pending_of(unnamed.unwrap_or(consumers.len()), reader)?;
            if unnamed.is_none() && !released.is_empty() {
                consumers.push(Consumer { name: Vec::new(), seen_ms: 0 });
            }
        }
        if pending.iter().any(|entry| entry.consumer == NO_OWNER)
            || pending.windows(2).any(|pair| pair[0].id == pair[1].id)
        {
            return Err(Damaged);
        }
        Ok(Group {
            name,
            last_delivered: last,
            entries_read: (read != ENTRIES_READ_UNKNOWN).then_some(read),
            pending,
            consumers,
        })
    }
}

/// Splits entries into listpack nodes, each with the ID of its first entry.
fn encode_nodes(mut entries: &[Entry], form: BackLength) -> Vec<(Id, Vec<u8>)> {
    let mut nodes = Vec::new();
    while let Some(first) = entries.first() {
        let (mut bytes, mut len) = (0, 0);
        while len < entries.len().min(NODE_ENTRIES_MAX) && (len == 0 || bytes < NODE_BYTES_MAX) {
            bytes += entries[len].fields.iter().map(|field| field.len() + 2).sum::<usize>();
            len += 1;
        }
        let (chunk, rest) = entries.split_at(len);
        nodes.push((first.id, encode_node(chunk, form)));
        entries = rest;
    }
    nodes
}

pub(super) fn encode_node(entries: &[Entry], form: BackLength) -> Vec<u8> {
    let first = &entries[0];
    let names = |entry: &Entry| entry.fields.iter().step_by(2).cloned().collect::<Vec<_>>();
    let common = names(first);
    let mut out = listpack::Writer::new(form);
    out.integer(entries.len() as i64);
    out.integer(0);
    out.integer(common.len() as i64);
    common.iter().for_each(|name| out.string(name));
    out.integer(0);
    for entry in entries {
        let is_same = names(entry) == common;
        out.integer(if is_same { SAME_FIELDS } else { 0 });
        out.integer(entry.id.ms.wrapping_sub(first.id.ms) as i64);
        out.integer(entry.id.sequence.wrapping_sub(first.id.sequence) as i64);
        if is_same {
            entry.fields.iter().skip(1).step_by(2).for_each(|value| out.string(value));
            out.integer(common.len() as i64 + 3);
        } else {
            out.integer(entry.fields.len() as i64 / 2);
            entry.fields.iter().for_each(|field| out.string(field));
            out.integer(entry.fields.len() as i64 + 4);
        }
    }
    out.finish()
}

fn read_node(first: Id, bytes: &[u8], reader: &mut impl Decode) -> Result<Vec<Entry>> {
    let mut items = corering_resp::OwnedRequest::with_capacity(bytes.len().min(NODE_BYTES_MAX) / 2, bytes.len());
    listpack::for_each(bytes, |item| items.push(item))?;
    let mut items = items.request().iter();
    let mut next = || items.next().ok_or(Damaged);
    let number = |text: &[u8]| corering_resp::parse_i64(text).ok_or(Damaged);
    let count = |text: &[u8]| number(text).and_then(|count| usize::try_from(count).map_err(|_| Damaged));
    let (live, deleted, names) = (count(next()?)?, count(next()?)?, count(next()?)?);
    let names = (0..names).map(|_| next()).collect::<Result<Vec<_>>>()?;
    next()?;
    let mut entries = Vec::new();
    for _ in 0..live.checked_add(deleted).ok_or(Damaged)? {
        let flags = number(next()?)?;
        let id = Id {
            ms: first.ms.wrapping_add(number(next()?)? as u64),
            sequence: first.sequence.wrapping_add(number(next()?)? as u64),
        };
        let mut fields = Vec::new();
        if flags & SAME_FIELDS != 0 {
            for name in &names {
                reader.charge(name.len())?;
                fields.extend([name.to_vec(), next()?.to_vec()]);
            }
        } else {
            for _ in 0..count(next()?)? {
                fields.extend([next()?.to_vec(), next()?.to_vec()]);
            }
        }
        next()?;
        if flags & DELETED == 0 {
            entries.push(Entry { id, fields });
        }
    }
    if entries.len() == live && items.next().is_none() { Ok(entries) } else { Err(Damaged) }
}
