//! Idempotent producers: `XADD ... IDMP` adds a message only once, even if it is sent repeatedly.
//! `XCFGSET` sets the deduplication window.
//!
//! Guards: a message is remembered in the same commit as its entry, so the guarantee survives a
//! crash and a failover. A producer's latest `maxsize` messages are remembered for `duration`
//! seconds, counted from the time in the entry's ID. Expired records are ignored, and later
//! idempotent additions remove them.

use std::ops::RangeInclusive;

use corering_engine::{Edit, Error, Tree};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::STREAM;
use corering_exec::work::{Work, WorkResult};
use corering_resp::Request;
use xxhash_rust::xxh3::xxh3_128;

use super::id::StreamId;
use super::layout::{
    IDEMPOTENCY, MESSAGES, MESSAGES_BY_AGE, MESSAGES_BY_PRODUCER, decode_numbers, prefix_ranks, put_numbers,
    remove_prefix,
};
use super::streams::{METADATA, encode_fields};
use crate::args::integer;

const DURATIONS_S: RangeInclusive<u64> = 1..=86_400;
const SIZES: RangeInclusive<u64> = 1..=10_000;
/// Maximum number of expired records that one addition removes. It adds only one, so they cannot
/// accumulate.
const EXPIRED_PER_ADD_MAX: usize = 64;

/// A stream's settings and counters.
#[derive(Clone, Copy)]
struct IdempotencyConfig {
    duration_s: u64,
    max_size: u64,
    added: u64,
    duplicates: u64,
}

impl IdempotencyConfig {
    const DEFAULT: IdempotencyConfig = IdempotencyConfig { duration_s: 100, max_size: 100, added: 0, duplicates: 0 };

    /// `None` for a stream that has never used the feature.
    fn load(metadata: &Tree<'_>) -> Result<Option<IdempotencyConfig>, Error> {
        let stored = metadata.get(IDEMPOTENCY)?.map(decode_numbers);
        Ok(stored.map(|[duration_s, max_size, added, duplicates]| IdempotencyConfig {
            duration_s,
            max_size,
            added,
            duplicates,
        }))
    }

    fn save(self, stream: &mut Edit<'_>) -> Result<(), Error> {
        put_numbers(stream, IDEMPOTENCY, [self.duration_s, self.max_size, self.added, self.duplicates])
    }

    /// Records of entries before this ID have expired.
    fn oldest_valid(self, now_ms: u64) -> StreamId {
        StreamId { ms: now_ms.saturating_sub(self.duration_s.saturating_mul(1000)), seq: 0 }
    }
}

type Hash = [u8; 16];

fn hash(bytes: &[u8]) -> Hash {
    xxh3_128(bytes).to_be_bytes()
}

fn key(kind: u8, first: &[u8], second: &[u8]) -> Vec<u8> {
    [&[kind], first, second].concat()
}

/// A message, identified by the hashes of its producer ID and its idempotent ID.
#[derive(Clone, Copy, Debug)]
pub struct Message {
    producer: Hash,
    id: Hash,
}

impl Message {
    pub fn by_id(producer: &[u8], id: &[u8]) -> Message {
        Message { producer: hash(producer), id: hash(id) }
    }

    /// Identifies a message by its field-value pairs, regardless of their order.
    pub fn by_content(producer: &[u8], fields: Request<'_>) -> Message {
        let mut pairs: Vec<Hash> =
            fields.pairs().map(|(name, value)| hash(&encode_fields([name, value].into_iter()))).collect();
        pairs.sort_unstable();
        Message::by_id(producer, pairs.as_flattened())
    }

    /// Returns the entry that already holds this message, if one is remembered, and counts the
    /// duplicate.
    pub fn find_duplicate(self, stream: &mut Edit<'_>, now_ms: u64) -> Result<Option<StreamId>, Error> {
        let metadata = stream.tree(METADATA);
        let Some(config) = IdempotencyConfig::load(&metadata)? else { return Ok(None) };
        let Some(entry) = metadata.get(&key(MESSAGES, &self.producer, &self.id))?.map(StreamId::from_bytes) else {
            return Ok(None);
        };
        if entry < config.oldest_valid(now_ms) {
            return forget(stream, entry).map(|()| None);
        }
        IdempotencyConfig { duplicates: config.duplicates + 1, ..config }.save(stream)?;
        Ok(Some(entry))
    }

    /// Remembers the entry of a message that is not a duplicate.
    pub fn remember(self, stream: &mut Edit<'_>, entry: StreamId, now_ms: u64) -> Result<(), Error> {
        let config = IdempotencyConfig::load(&stream.tree(METADATA))?.unwrap_or(IdempotencyConfig::DEFAULT);
        IdempotencyConfig { added: config.added + 1, ..config }.save(stream)?;
        // XSETID may have caused an ID to be used again.
        forget(stream, entry)?;
        for _ in 0..EXPIRED_PER_ADD_MAX {
            match first_id(&stream.tree(METADATA), &[MESSAGES_BY_AGE])? {
                Some(oldest) if oldest < config.oldest_valid(now_ms) => forget(stream, oldest)?,
                _ => break,
            }
        }
        let producer_prefix = key(MESSAGES_BY_PRODUCER, &self.producer, &[]);
        let ranks = prefix_ranks(&stream.tree(METADATA), &producer_prefix)?;
        if ranks.end - ranks.start >= config.max_size
            && let Some(oldest) = first_id(&stream.tree(METADATA), &producer_prefix)?
        {
            forget(stream, oldest)?;
        }
        let entry = entry.to_bytes();
        stream.put(METADATA, &key(MESSAGES, &self.producer, &self.id), &entry)?;
        stream.put(METADATA, &key(MESSAGES_BY_AGE, &entry, &[]), [self.producer, self.id].as_flattened())?;
        stream.put(METADATA, &key(MESSAGES_BY_PRODUCER, &self.producer, &entry), &[]).map(drop)
    }
}

/// Returns the ID that follows `prefix` in the first key that starts with it.
fn first_id(metadata: &Tree<'_>, prefix: &[u8]) -> Result<Option<StreamId>, Error> {
    let first = metadata.at(metadata.rank(prefix)?.0)?;
    Ok(first.and_then(|(key, _)| key.strip_prefix(prefix)).map(StreamId::from_bytes))
}

/// Removes the record of the message in `entry`, if there is one.
fn forget(stream: &mut Edit<'_>, entry: StreamId) -> Result<(), Error> {
    let entry = entry.to_bytes();
    let Some(message) = stream.remove(METADATA, &key(MESSAGES_BY_AGE, &entry, &[]))? else { return Ok(()) };
    let (producer, id) = message.split_at(message.len() / 2);
    stream.remove(METADATA, &key(MESSAGES, producer, id))?;
    stream.remove(METADATA, &key(MESSAGES_BY_PRODUCER, producer, &entry)).map(drop)
}

/// Returns the idempotency fields of Redis 8.6's `XINFO STREAM`. Empty if the stream has never used
/// the feature.
pub fn info(metadata: &Tree<'_>, now_ms: u64) -> Result<Vec<(&'static str, u64)>, Error> {
    let Some(config) = IdempotencyConfig::load(metadata)? else { return Ok(Vec::new()) };
    let start = metadata.rank(&key(MESSAGES_BY_AGE, &config.oldest_valid(now_ms).to_bytes(), &[]))?.0;
    let (end, mut producers) = (prefix_ranks(metadata, &[MESSAGES_BY_AGE])?.end, hashbrown::HashSet::<Hash>::new());
    metadata.walk(start..end, corering_engine::Direction::Forward, |_, message| {
        producers.extend(message.first_chunk().copied());
        true
    })?;
    Ok(vec![
        ("idmp-duration", config.duration_s),
        ("idmp-maxsize", config.max_size),
        ("pids-tracked", producers.len() as u64),
        ("iids-tracked", end - start),
        ("iids-added", config.added),
        ("iids-duplicates", config.duplicates),
    ])
}

/// Parses the duration and size arguments of `XCFGSET`.
fn parse_settings(args: Request<'_>) -> Result<(Option<u64>, Option<u64>), CommandError> {
    let (mut duration_s, mut max_size, mut args) = (None, None, args.iter());
    while let Some(arg) = args.next() {
        let name = String::from_utf8_lossy(arg).to_ascii_uppercase();
        let (setting, range, unit) = match name.as_str() {
            "IDMP-DURATION" => (&mut duration_s, DURATIONS_S, "seconds"),
            "IDMP-MAXSIZE" => (&mut max_size, SIZES, "entries"),
            _ => return Err(CommandError::SYNTAX),
        };
        let text = args.next().ok_or(CommandError::SYNTAX)?;
        if setting.is_some() {
            return Err(CommandError::text(format!("ERR {name} specified multiple times")));
        }
        *setting = u64::try_from(integer(text)?).ok().filter(|value| range.contains(value));
        if setting.is_none() {
            let (min, max) = range.into_inner();
            return Err(CommandError::text(format!("ERR {name} must be between {min} and {max} {unit}")));
        }
    }
    if duration_s.or(max_size).is_none() {
        return Err(CommandError::fixed("ERR At least one parameter must be specified"));
    }
    Ok((duration_s, max_size))
}

pub fn xcfgset<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| {
        if cell.get()?.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        cell.edit_without_event(STREAM, |stream| {
            let (duration_s, max_size) = parse_settings(request.skip(2))?;
            let before = IdempotencyConfig::load(&stream.tree(METADATA))?.unwrap_or(IdempotencyConfig::DEFAULT);
            let (duration_s, max_size) = (duration_s.unwrap_or(before.duration_s), max_size.unwrap_or(before.max_size));
            if (duration_s, max_size) != (before.duration_s, before.max_size) {
                for kind in [MESSAGES, MESSAGES_BY_AGE, MESSAGES_BY_PRODUCER] {
                    remove_prefix(stream, &[kind])?;
                }
            }
            Ok(IdempotencyConfig { duration_s, max_size, ..before }.save(stream)?)
        })?;
        Ok(Response::Ok)
    })
}
