//! Helpers shared by the commands on hashes, lists, sets and sorted sets. The engine stores each of
//! these as a collection.

use std::ops::Range;

use corering_acl::glob;
use corering_engine::{Collection, Direction, Scratch, Tree};
use corering_exec::context::CommandContext;
use corering_exec::cursors::{Cursors, ScanPosition};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::{CollectionType, HASH, LIST, SET, SORTED_SET, STREAM};
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, Request, parse_i64};

use super::args::{ScanOptions, integer, parse_cursor};

/// HSCAN, SSCAN and ZSCAN: returns entries of the first tree, starting at a cursor. A collection
/// that Redis would store in a compact encoding is returned in one call.
pub fn scan<'a>(
    ctx: &CommandContext,
    request: Request<'a>,
    value_type: CollectionType,
    write_entry: fn(&mut Reply<'_>, &[u8], &[u8]) -> usize,
) -> WorkResult<'a> {
    let cursor = parse_cursor(request.arg(2)).ok_or(CommandError::INVALID_CURSOR)?;
    // Redis reports invalid options only if the key exists.
    let options = ScanOptions::parse(request.skip(3), Some(value_type));
    let position = ctx.cursors().position(cursor);
    let (services, random) = (std::sync::Arc::clone(ctx.services()), ctx.random());
    Work::inspect(request.arg(1), move |found, reply| {
        let (next, elements, bytes) = found.with_collection(value_type, |collection| match &options {
            _ if found.value.is_none() => Ok((0, 0, Vec::new())),
            Err(error) => Err(error.clone()),
            Ok(options) => {
                let write_entry = if options.names_only { reply_name_only } else { write_entry };
                scan_from((value_type, collection), &position, options, &services.cursors, random, reply, write_entry)
            }
        })?;
        reply.array(2);
        reply.bulk(itoa::Buffer::new().format(next).as_bytes());
        reply.array(elements);
        reply.raw(&bytes);
        Ok(())
    })
}

/// Writes a scanned entry without its value.
pub fn reply_name_only(reply: &mut Reply<'_>, name: &[u8], _: &[u8]) -> usize {
    reply.bulk(name);
    1
}

fn scan_from(
    (value_type, collection): (CollectionType, &Collection<'_>),
    position: &ScanPosition,
    options: &ScanOptions,
    cursors: &Cursors,
    random: u64,
    reply: &Reply<'_>,
    write_entry: fn(&mut Reply<'_>, &[u8], &[u8]) -> usize,
) -> Result<(u64, usize, Vec<u8>), CommandError> {
    let tree = collection.tree(0)?;
    let from = match position {
        ScanPosition::Start => 0,
        ScanPosition::After(key) => {
            let (before, exists) = tree.rank(key)?;
            before + u64::from(exists)
        }
        ScanPosition::From(key) => tree.rank(key)?.0,
    };
    let returns_all = tree.is_small()
        || matches!(position, ScanPosition::Start) && compact_encoding(value_type, collection)?.is_some();
    let count = if returns_all { u64::MAX } else { options.count as u64 };
    let end = tree.len().min(from.saturating_add(count));
    let (mut bytes, mut elements, mut last, mut reached) = (Vec::new(), 0, Vec::new(), from);
    tree.walk(from..end, Direction::Forward, |key, value| {
        if options.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, key)) {
            elements += write_entry(&mut Reply::new(&mut bytes, reply.form()), key, value);
        }
        key.clone_into(&mut last);
        reached += 1;
        // COUNT is a hint, so a page that would be too long ends early. It is copied once.
        bytes.len() <= reply.room() / 2
    })?;
    let next = if reached < tree.len() { cursors.after(&last, seeded_random(random)) } else { 0 };
    Ok((next, elements, bytes))
}

/// Returns a generator of random numbers derived from `seed`.
fn seeded_random(seed: u64) -> impl Fn() -> u64 {
    let random = std::cell::RefCell::new(fastrand::Rng::with_seed(seed));
    move || random.borrow_mut().u64(..)
}

/// Maximum number of entries in a reply that allows repeats. With their indexes, they take a few
/// hundred megabytes of memory.
const REPEATED_MAX: i64 = 1 << 23;

/// Picks random indexes below `len` for HRANDFIELD, SRANDMEMBER and ZRANDMEMBER. A negative `count`
/// allows repeats; otherwise the indexes are distinct.
pub fn random_indexes(len: u64, count: i64) -> Vec<u64> {
    if len == 0 {
        return Vec::new();
    }
    if count < 0 {
        return (0..count.unsigned_abs()).map(|_| fastrand::u64(..len)).collect();
    }
    let count = count as u64;
    if count >= len {
        return (0..len).collect();
    }
    // Floyd's sampling algorithm: all subsets of size `count` are equally likely.
    let mut chosen = hashbrown::HashSet::with_capacity(count as usize);
    let mut order = Vec::with_capacity(count as usize);
    for last in len - count..len {
        let index = fastrand::u64(..=last);
        let index = if chosen.insert(index) { index } else { last };
        chosen.insert(index);
        order.push(index);
    }
    fastrand::shuffle(&mut order);
    order
}

/// Redis's default limits for its compact encodings.
const INTSET_ENTRIES_MAX: u64 = 512;
const HASH_LISTPACK_ENTRIES_MAX: u64 = 512;
const LISTPACK_ENTRIES_MAX: u64 = 128;
const LISTPACK_VALUE_MAX: usize = 64;
const LIST_LISTPACK_BYTES_MAX: u64 = 8192;

/// The header and the end mark of a listpack.
pub const LISTPACK_EMPTY_BYTES: u64 = 7;

/// Returns the size of an integer in a listpack, in bytes.
pub fn listpack_integer_bytes(number: i64) -> u64 {
    match number {
        0..0x80 => 2,
        -0x1000..0x1000 => 3,
        -0x8000..0x8000 => 4,
        -0x80_0000..0x80_0000 => 5,
        -0x8000_0000..0x8000_0000 => 6,
        _ => 10,
    }
}

/// Returns the size of a string in a listpack: a header, the string, and the length of both at
/// seven bits per byte.
pub fn listpack_bytes(text: &[u8]) -> u64 {
    if let Some(number) = parse_i64(text) {
        return listpack_integer_bytes(number);
    }
    let header = match text.len() {
        0..0x40 => 1,
        0x40..0x1000 => 2,
        _ => 5,
    };
    let len = header + text.len() as u64;
    len + u64::from(len.ilog2() / 7 + 1)
}

/// Returns the compact encoding that Redis would use for the collection with default settings, if
/// any.
fn compact_encoding(
    value_type: CollectionType,
    collection: &Collection<'_>,
) -> Result<Option<&'static str>, CommandError> {
    let tree = collection.tree(0)?;
    let all_entries_match = |max: u64, predicate: &mut dyn FnMut(&[u8], &[u8]) -> bool| {
        let mut all_match = tree.len() <= max;
        if all_match {
            tree.walk(0..tree.len(), Direction::Forward, |key, value| {
                all_match = predicate(key, value);
                all_match
            })?;
        }
        Ok::<_, CommandError>(all_match)
    };
    let mut is_short = |key: &[u8], value: &[u8]| key.len() <= LISTPACK_VALUE_MAX && value.len() <= LISTPACK_VALUE_MAX;
    let mut bytes = LISTPACK_EMPTY_BYTES;
    let mut fits = |_: &[u8], element: &[u8]| {
        bytes += listpack_bytes(element);
        bytes <= LIST_LISTPACK_BYTES_MAX
    };
    Ok(Some(match value_type {
        LIST if all_entries_match(LIST_LISTPACK_BYTES_MAX, &mut fits)? => "listpack",
        SET if all_entries_match(INTSET_ENTRIES_MAX, &mut |member, _| parse_i64(member).is_some())? => "intset",
        SET | SORTED_SET if all_entries_match(LISTPACK_ENTRIES_MAX, &mut is_short)? => "listpack",
        // A hash has a second tree once any of its fields has had a TTL.
        HASH if all_entries_match(HASH_LISTPACK_ENTRIES_MAX, &mut is_short)? => {
            if collection.trees() > HASH.trees {
                "listpackex"
            } else {
                "listpack"
            }
        }
        _ => return Ok(None),
    }))
}

/// Returns the name of the encoding that Redis would use for the collection with default settings.
pub fn encoding(value_type: CollectionType, collection: &Collection<'_>) -> Result<&'static str, CommandError> {
    Ok(compact_encoding(value_type, collection)?.unwrap_or(match value_type {
        LIST => "quicklist",
        STREAM => "stream",
        SORTED_SET => "skiplist",
        _ => "hashtable",
    }))
}

/// Estimates the total size of the entries from the first `samples` of them. 0 means all entries.
pub fn estimate_size(
    value_type: CollectionType,
    collection: &Collection<'_>,
    samples: u64,
) -> Result<u64, CommandError> {
    let mut total = 0;
    for tree in 0..value_type.trees {
        let tree = collection.tree(tree)?;
        let (mut seen, mut bytes) = (0, 0);
        let samples = if samples == 0 { tree.len() } else { samples };
        tree.walk(0..samples, Direction::Forward, |key, value| {
            seen += 1;
            bytes += (key.len() + value.len()) as u64;
            true
        })?;
        total += bytes.saturating_mul(tree.len()) / seen.max(1);
    }
    Ok(total)
}

/// Parses a non-negative count of entries to pop.
pub fn parse_pop_count(text: &[u8]) -> Result<u64, CommandError> {
    let out_of_range = CommandError::fixed("ERR value is out of range, must be positive");
    integer(text).ok().and_then(|count| u64::try_from(count).ok()).ok_or(out_of_range)
}

/// Parses the count of HRANDFIELD, SRANDMEMBER or ZRANDMEMBER.
pub fn parse_random_count(text: &[u8]) -> Result<i64, CommandError> {
    let count = integer(text)?;
    if count < -REPEATED_MAX {
        return Err(CommandError::text(format!(
            "ERR value is out of range: the count must be {} or more",
            -REPEATED_MAX
        )));
    }
    Ok(count)
}

/// Writes the reply of HRANDFIELD, SRANDMEMBER or ZRANDMEMBER.
pub fn reply_random(
    tree: &Tree<'_>,
    count: Option<i64>,
    with_values: bool,
    reply: &mut Reply<'_>,
    value: fn(&mut Reply<'_>, &[u8]),
) -> CommandResult {
    let Some(count) = count else {
        match random_indexes(tree.len(), 1).first() {
            Some(index) => tree.at(*index)?.iter().for_each(|(key, _)| reply.bulk(key)),
            None => reply.null(),
        }
        return Ok(());
    };
    let chosen = random_indexes(tree.len(), count);
    let in_pairs = with_values && reply.form().is_resp3();
    reply.array(if with_values && !in_pairs { 2 * chosen.len() } else { chosen.len() });
    for index in chosen {
        let scratch = Scratch::default();
        let Some((key, found)) = tree.at_in(index, &scratch)? else { continue };
        if in_pairs {
            reply.array(2);
        }
        reply.bulk(key);
        if with_values {
            value(reply, found);
        }
    }
    Ok(())
}

/// Converts inclusive `start` and `end` indexes into a range. Negative indexes count from the end.
pub fn index_range(start: i64, end: i64, len: u64) -> Range<u64> {
    let len = i64::try_from(len).unwrap_or(i64::MAX);
    let from_start = |at: i64| if at < 0 { at.saturating_add(len).max(0) } else { at };
    let end = if end < 0 { end.saturating_add(len) } else { end.min(len - 1) };
    let start = from_start(start);
    if end < start { 0..0 } else { start as u64..end as u64 + 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negative_indexes_count_from_the_end() {
        for (start, end, range) in [
            (0, -1, 0..5),
            (1, 2, 1..3),
            (-2, -1, 3..5),
            (-100, 1, 0..2),
            (3, 1, 0..0),
            (5, 9, 0..0),
            (0, i64::MAX, 0..5),
            (i64::MIN, i64::MIN, 0..0),
        ] {
            assert_eq!(index_range(start, end, 5), range, "{start} {end}");
        }
        assert_eq!(index_range(0, -1, 0), 0..0);
    }

    #[test]
    fn random_indexes_are_distinct_and_capped_at_len() {
        for count in 0..12 {
            let chosen = random_indexes(9, count);
            let distinct: std::collections::BTreeSet<_> = chosen.iter().collect();
            assert_eq!((chosen.len(), distinct.len()), (count.min(9) as usize, count.min(9) as usize));
            assert!(chosen.iter().all(|index| *index < 9));
        }
        assert_eq!((random_indexes(3, -50).len(), random_indexes(0, -50).len()), (50, 0));
    }
}
