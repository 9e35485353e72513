//! Stores the keys of an RDB file. Strings and small collections are encoded here and written in
//! batches. A larger collection takes one operation for each of its parts.
//!
//! Does not: wait for the disk, or undo anything. No other client may use the keys meanwhile, and
//! the clock must be held, so that no key expires between its parts.

use corering_engine::collection::edit::PAGE_BYTES;
use corering_engine::collection::{Pages, WorkingCopy};
use corering_engine::format::page::{Generation, Page, encode_root};
use corering_engine::{
    After, Client, Durability, Edit, Error, Expiry, Keyspace, Kind, Result, WriteBatch, WriteOptions,
};
use corering_exec::key_view::{CollectionType, HASH, LIST, SET, SORTED_SET, STREAM};
use corering_exec::{field_expiry, fields};
use corering_rdb::file_reader::{PART_LEN, Part};
use corering_rdb::{Group, Stream, ValueType};

use super::rdb_value::write_stream;
use crate::zset::sorted_sets::{BY_SCORE, SCORES, score_to_sort_key};

const BATCH_BYTES: usize = 64 << 10;
const UNSYNCED: WriteOptions =
    WriteOptions { durability: Some(Durability::None), expiry: Expiry::NEVER, session: None };

pub struct KeyImporter {
    client: Client,
    /// One for each shard.
    batches: Vec<WriteBatch>,
    roots: [Page; 2],
    sorter: Sorter,
    has_field_expiry: bool,
}

impl KeyImporter {
    pub fn new(client: Client) -> KeyImporter {
        let batches = (0..client.shard_count()).map(|_| WriteBatch::new()).collect();
        let roots = [Page::new(0), Page::new(0)];
        KeyImporter { client, batches, roots, sorter: Sorter::default(), has_field_expiry: false }
    }

    /// Stores a part, and may take its elements. A first part replaces the key. A duplicate member
    /// or field is an [`Error::InvalidArgument`].
    pub fn add(&mut self, keyspace: Keyspace, part: &mut Part) -> Result<()> {
        let expiry = part.expires_at_ms.map_or(Expiry::NEVER, Expiry::at_ms);
        self.has_field_expiry |= part.value_type == ValueType::HashWithExpiry;
        let stored_type = match part.value_type {
            ValueType::String => {
                return self.put(keyspace, &part.key, part.strings.request().arg(0), Kind::BYTES, expiry);
            }
            ValueType::Stream => STREAM,
            // Old servers could save an empty collection.
            _ if part.strings.request().is_empty() => return Ok(()),
            ValueType::List => LIST,
            ValueType::Set => SET,
            ValueType::SortedSet => SORTED_SET,
            ValueType::Hash | ValueType::HashWithExpiry => HASH,
        };
        if let Some(value) = self.encode_small(part, stored_type)? {
            return self.put(keyspace, &part.key, &value, stored_type.kind, expiry);
        }
        let (strings, numbers) = (std::mem::take(&mut part.strings), std::mem::take(&mut part.numbers));
        let groups = std::mem::take(&mut part.stream.groups);
        let stream = Stream { entries: std::mem::take(&mut part.stream.entries), ..part.stream.clone() };
        self.append(keyspace, stored_type, Part { key: part.key.clone(), strings, numbers, stream, ..*part })?;
        for mut group in groups {
            let pending = std::mem::take(&mut group.pending);
            for pending in pending.chunks(PART_LEN).chain(pending.is_empty().then_some(&[][..])) {
                let groups = vec![Group { pending: pending.to_vec(), ..group.clone() }];
                let (key, stream) = (part.key.clone(), Stream { groups, ..part.stream.clone() });
                self.append(keyspace, STREAM, Part { key, stream, value_type: ValueType::Stream, ..Part::default() })?;
            }
        }
        Ok(())
    }

    pub fn finish(self) -> Result<()> {
        for batch in self.batches.into_iter().filter(|batch| !batch.is_empty()) {
            self.client.write_batch(batch, UNSYNCED).wait()?;
        }
        if self.has_field_expiry { field_expiry::mark_in_use(&self.client) } else { Ok(()) }
    }

    fn put(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], kind: Kind, expiry: Expiry) -> Result<()> {
        if value.len() > BATCH_BYTES && kind == Kind::BYTES {
            return self.client.put(keyspace, key, value, WriteOptions { expiry, ..UNSYNCED }).wait().map(drop);
        }
        let batch = &mut self.batches[self.client.shard_of(key).index()];
        if batch.put_full(keyspace, key, value, kind, expiry).bytes() >= BATCH_BYTES {
            let next = WriteBatch::with_capacity(batch.len() * 5 / 4, BATCH_BYTES * 5 / 4);
            self.client.write_batch(std::mem::replace(batch, next), UNSYNCED).wait()?;
        }
        Ok(())
    }

    /// Returns the stored value of a collection that fits into its root pages.
    fn encode_small(&mut self, part: &Part, stored_type: CollectionType) -> Result<Option<Vec<u8>>> {
        let (strings, Stream { entries, groups, .. }) = (part.strings.request(), &part.stream);
        let stream_bytes: usize = entries.iter().flat_map(|entry| &entry.fields).map(|text| text.len() + 8).sum();
        let bytes = strings.extent() + strings.len() + stream_bytes;
        if !part.is_first || !part.is_last || bytes > PAGE_BYTES || groups.iter().any(|it| it.pending.len() > 8) {
            return Ok(None);
        }
        if matches!(part.value_type, ValueType::Stream | ValueType::HashWithExpiry) {
            let mut edit = Edit::new(WorkingCopy::new(stored_type.trees), &NoPages);
            insert(&mut edit, part, &mut self.sorter)?;
            return Ok(Some(edit.finish()).filter(|copy| !copy.has_pages()).and_then(|copy| copy.value()));
        }
        let roots = &mut self.roots[..stored_type.trees];
        for root in &mut *roots {
            root.remove(root.view().start_of(0)..root.view().byte_len(), root.view().count());
        }
        self.sorter.visit(part, |tree, key, value| {
            roots[tree].push(key, value);
            Ok(())
        })?;
        let fits = roots.iter().all(|root| root.view().byte_len() <= PAGE_BYTES);
        Ok(fits.then(|| encode_root(Generation::default(), 0, roots.iter().map(|root| root.view().bytes()))))
    }

    fn append(&self, keyspace: Keyspace, stored_type: CollectionType, part: Part) -> Result<()> {
        let CollectionType { kind, trees, .. } = stored_type;
        let appended = self.client.run(&part.key.clone(), UNSYNCED, move |tx| {
            let key = &part.key[..];
            if part.is_first && tx.has(keyspace, key)? {
                tx.delete(keyspace, key)?;
            }
            let ((), after) =
                tx.edit(keyspace, key, kind, trees, |edit| insert(edit, &part, &mut Sorter::default()))?;
            if let Some(at_ms) = part.expires_at_ms.filter(|_| part.is_first && after == After::Changed)
                && let Some(stored) = tx.get(keyspace, key)?.map(|value| value.to_value())
            {
                tx.update(keyspace, key, &stored.bytes, kind, Expiry::at_ms(at_ms))?;
            }
            Ok(())
        });
        appended.wait()
    }
}

fn duplicate() -> Error {
    Error::invalid("a member or field occurs twice")
}

fn insert(edit: &mut Edit<'_>, part: &Part, sorter: &mut Sorter) -> Result<()> {
    let strings = part.strings.request();
    match part.value_type {
        ValueType::Stream => write_stream(edit, &part.stream)?,
        ValueType::List => {
            (edit.tree(0).len()..).zip(strings.iter()).try_for_each(|(rank, text)| edit.insert_at(0, rank, text))?;
        }
        _ => sorter.visit(part, |tree, key, value| edit.put(tree, key, value)?.map_or(Ok(()), |_| Err(duplicate())))?,
    }
    if part.value_type == ValueType::HashWithExpiry {
        for ((field, _), at_ms) in strings.pairs().zip(&part.numbers).filter(|(_, at_ms)| **at_ms > 0) {
            fields::set_expiry(edit, field, Some(*at_ms))?;
        }
    }
    Ok(())
}

/// Reusable buffers for putting elements in the order of their trees.
#[derive(Default)]
struct Sorter {
    order: Vec<usize>,
    key: Vec<u8>,
}

impl Sorter {
    /// Calls `put` with the tree, key and value of each stored entry.
    fn visit(&mut self, part: &Part, mut put: impl FnMut(usize, &[u8], &[u8]) -> Result<()>) -> Result<()> {
        let (Sorter { order, key }, strings) = (self, part.strings.request());
        if part.value_type == ValueType::List {
            return strings.iter().try_for_each(|element| put(0, &[], element));
        }
        let is_hash = matches!(part.value_type, ValueType::Hash | ValueType::HashWithExpiry);
        order.clear();
        order.extend((0..strings.len()).step_by(if is_hash { 2 } else { 1 }));
        order.sort_unstable_by_key(|at| strings.arg(*at));
        if order.windows(2).any(|pair| strings.arg(pair[0]) == strings.arg(pair[1])) {
            return Err(duplicate());
        }
        if part.value_type != ValueType::SortedSet {
            return order
                .iter()
                .try_for_each(|at| put(0, strings.arg(*at), if is_hash { strings.arg(at + 1) } else { &[] }));
        }
        // Adding zero turns -0 into +0.
        let score = |at: &usize| f64::from_bits(part.numbers[*at]) + 0.0;
        order.iter().try_for_each(|at| put(SCORES, strings.arg(*at), &score(at).to_le_bytes()))?;
        order.sort_by_key(|at| score_to_sort_key(score(at)));
        order.iter().try_for_each(|at| {
            key.clear();
            key.extend_from_slice(&score_to_sort_key(score(at)).to_be_bytes());
            key.extend_from_slice(strings.arg(*at));
            put(BY_SCORE, key, &[])
        })
    }
}

/// The stored pages of a new collection.
struct NoPages;

impl Pages for NoPages {
    fn page(&self, _: u64) -> Result<Option<&[u8]>> {
        Ok(None)
    }

    fn damaged(&self, what: String) -> Error {
        Error::invalid(what)
    }
}
