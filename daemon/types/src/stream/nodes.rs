//! Approximate trimming (`MAXLEN ~`), which in Redis removes whole nodes of entries.
//!
//! Streams have no such nodes here, but clients rely on how many entries may remain. The node
//! boundaries that Redis would have are therefore computed from the sizes of the oldest entries.
//! After `XDEL` or an exact trim they are an estimate.

use corering_engine::{Direction, Edit, Error, Tree};
use corering_exec::config::Settings;

use super::id::StreamId;
use super::layout::{FIRST_NODE, decode_numbers, put_numbers};
use super::streams::{ENTRIES, METADATA, StreamState, decode_fields};
use crate::collection::{LISTPACK_EMPTY_BYTES, listpack_bytes, listpack_integer_bytes};

/// The settings `stream-node-max-entries` and `stream-node-max-bytes`.
#[derive(Clone, Copy, Debug)]
pub struct NodeLimits {
    entries: u64,
    bytes: u64,
}

impl NodeLimits {
    pub fn from_settings(settings: &Settings) -> NodeLimits {
        let setting = |name, default| match settings.redis.get(name).and_then(|text| text.parse().ok()) {
            None => default,
            Some(0) => u64::MAX,
            Some(limit) => limit,
        };
        NodeLimits { entries: setting("stream-node-max-entries", 100), bytes: setting("stream-node-max-bytes", 4096) }
    }

    /// Returns the maximum number of entries that a command without `LIMIT` removes.
    pub fn default_trim_limit(self) -> u64 {
        self.entries.checked_mul(100).map_or(10_000, |limit| limit.min(1_000_000))
    }
}

/// Tracks the size of a node as it fills. Its first entry provides the base ID and the field names
/// that later entries need not repeat.
struct Node {
    base: StreamId,
    names: Vec<Vec<u8>>,
    entries: u64,
    bytes: u64,
}

impl Node {
    fn new(base: StreamId, entry: &[u8]) -> Node {
        let names: Vec<Vec<u8>> = decode_fields(entry).step_by(2).map(<[u8]>::to_vec).collect();
        // Counts of live entries, deleted entries and names, the names, and a terminator.
        let header = 3 * listpack_integer_bytes(0) + listpack_integer_bytes(names.len() as i64);
        let bytes = LISTPACK_EMPTY_BYTES + header + names.iter().map(|name| listpack_bytes(name)).sum::<u64>();
        let mut node = Node { base, names, entries: 0, bytes };
        node.add(base, entry);
        node
    }

    fn has_space_for(&self, entry: &[u8], limits: NodeLimits) -> bool {
        let len: u64 = decode_fields(entry).map(|field| field.len() as u64).sum();
        self.entries < limits.entries && self.bytes + len < limits.bytes
    }

    fn entry_bytes(&self, id: StreamId, entry: &[u8]) -> u64 {
        let pairs = decode_fields(entry).count() as i64 / 2;
        let deltas = [id.ms.wrapping_sub(self.base.ms), id.seq.wrapping_sub(self.base.seq)];
        let head = listpack_integer_bytes(0) + deltas.map(|by| listpack_integer_bytes(by as i64)).iter().sum::<u64>();
        head + if decode_fields(entry).step_by(2).eq(self.names.iter().map(Vec::as_slice)) {
            decode_fields(entry).skip(1).step_by(2).map(listpack_bytes).sum::<u64>() + listpack_integer_bytes(pairs + 3)
        } else {
            let counts = listpack_integer_bytes(pairs) + listpack_integer_bytes(2 * pairs + 4);
            decode_fields(entry).map(listpack_bytes).sum::<u64>() + counts
        }
    }

    fn add(&mut self, id: StreamId, entry: &[u8]) {
        self.bytes += self.entry_bytes(id, entry);
        self.entries += 1;
    }

    /// Accounts for the `removed` entries since a known boundary, assuming that they were like the
    /// node's first one.
    fn add_removed(&mut self, removed: u64, first: &[u8], limits: NodeLimits) {
        let (entry_size, len) =
            (self.entry_bytes(self.base, first), decode_fields(first).map(<[u8]>::len).sum::<usize>() as u64);
        let capacity = 1 + limits.bytes.saturating_sub(self.bytes + len).div_ceil(entry_size);
        let removed = removed % capacity.min(limits.entries);
        self.entries += removed;
        self.bytes += removed * entry_size;
    }
}

/// Returns the number of entries in complete nodes among the first `max_count`, and the length of
/// the next node if it is full, else 0.
fn measure(entries: &Tree<'_>, max_count: u64, unaligned: u64, limits: NodeLimits) -> Result<(u64, u64), Error> {
    let (mut node, mut index, mut removable, mut next_len) = (None::<Node>, 0, 0, 0);
    entries.walk(0..entries.len(), Direction::Forward, |id, entry| {
        let id = StreamId::from_bytes(id);
        match &mut node {
            None => node.insert(Node::new(id, entry)).add_removed(unaligned, entry, limits),
            Some(node) if node.has_space_for(entry, limits) => node.add(id, entry),
            Some(_) if index > max_count => next_len = index - removable,
            Some(node) => (*node, removable) = (Node::new(id, entry), index),
        }
        index += 1;
        next_len == 0
    })?;
    Ok(if max_count >= entries.len() { (entries.len(), 0) } else { (removable, next_len) })
}

/// Removes the complete nodes among the first `max_count` entries. Returns the number of entries
/// removed.
pub fn trim(stream: &mut Edit<'_>, max_count: u64, limits: NodeLimits) -> Result<u64, Error> {
    let (entries, metadata) = (stream.tree(ENTRIES), stream.tree(METADATA));
    let removed = StreamState::load(&metadata)?.entries_added.saturating_sub(entries.len());
    // The last boundary and the length of the node after it are cached, so most calls read no
    // entries.
    let [boundary, first_len] = decode_numbers(metadata.get(FIRST_NODE)?.unwrap_or_default());
    let unaligned = removed.saturating_sub(boundary);
    if max_count < first_len.saturating_sub(unaligned).min(entries.len()) {
        return Ok(0);
    }
    let (removable, next_len) = measure(&entries, max_count, unaligned, limits)?;
    if removable > 0 {
        stream.remove_range(ENTRIES, 0..removable)?;
        put_numbers(stream, FIRST_NODE, [removed + removable, next_len])?;
    } else if next_len > 0 {
        put_numbers(stream, FIRST_NODE, [boundary, unaligned + next_len])?;
    }
    Ok(removable)
}
