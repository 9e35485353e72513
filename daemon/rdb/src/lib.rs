//! Encodes and decodes values in Redis's RDB format, for DUMP and RESTORE. [`file_reader`],
//! [`file_writer`] and [`aof`] handle whole files.
//!
//! Guards: every Redis since 7.0 and every Valkey either reads a payload correctly or rejects it.
//! All of them read it, with the exceptions in `target.rs`. Any input gives a valid value or an
//! error, and decodes to at most [`DECODED_MAX`] bytes.
//! Does not: know about the engine, commands or clients.
//!
//! ```text
//!  type: 1 | value | RDB version: 2 | CRC-64 of the preceding bytes: 8
//! ```

#![deny(unsafe_code)]

pub mod aof;
mod bytes;
mod crc64;
pub mod file_reader;
pub mod file_writer;
mod input;
mod listpack;
mod lzf;
mod stream;
mod target;
mod ziplist;

use std::borrow::Cow;
use std::collections::HashSet;

use self::bytes::{Decode, Reader, put_len, put_string};
pub use self::crc64::checksum;
pub use self::input::{Input, ReadError};
use self::listpack::BackLength;
pub use self::stream::{Consumer, Entry, Group, Id, PendingEntry, Stream};
pub use self::target::Target;

/// A field, its value, and its expiry time in Unix milliseconds (0: never).
pub type FieldWithExpiry = (Vec<u8>, Vec<u8>, u64);

/// A key's value, independent of how a server stores it.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    String(Vec<u8>),
    List(Vec<Vec<u8>>),
    Set(Vec<Vec<u8>>),
    /// Members and their scores.
    SortedSet(Vec<(Vec<u8>, f64)>),
    /// Fields and their values.
    Hash(Vec<(Vec<u8>, Vec<u8>)>),
    /// A hash in which some fields expire.
    HashWithExpiry(Vec<FieldWithExpiry>),
    Stream(Stream),
}

/// Why a payload cannot be restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreError {
    Checksum,
    /// An unsupported type, with its number and description.
    Unsupported(u8, &'static str),
    /// The payload decodes to more than [`DECODED_MAX`] bytes.
    TooLarge,
    Damaged,
}

/// Why a payload of function libraries cannot be restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreFunctionsError {
    /// The checksum is wrong.
    Checksum,
    /// The payload holds something other than function libraries.
    OtherType,
    Damaged,
}

/// The bytes are malformed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Damaged;

impl From<Damaged> for RestoreFunctionsError {
    fn from(_: Damaged) -> RestoreFunctionsError {
        RestoreFunctionsError::Damaged
    }
}

impl From<Damaged> for RestoreError {
    fn from(_: Damaged) -> RestoreError {
        RestoreError::Damaged
    }
}

type Result<T> = std::result::Result<T, Damaged>;

/// The RDB version of Redis 7.0.
const VERSION: u16 = 10;
/// The RDB version of Redis 7.4, the first with hash field expiry.
const VERSION_FIELD_EXPIRY: u16 = 12;
/// The RDB version of Redis 8.8, the first with [`BackLength::Minimal`].
const VERSION_MINIMAL_BACK_LENGTH: u16 = 14;
/// The RDB version of Valkey 9. From this version on, type numbers above 21 are Valkey's own.
const VERSION_VALKEY: u16 = 80;
/// Maximum total size of a payload's strings after decompression. No larger value can be stored.
pub const DECODED_MAX: usize = 512 << 20;
const FOOTER_LEN: usize = 10;
const VALKEY_NO_EXPIRY: i64 = -1;

/// RDB type numbers. The compact encodings are only read: the plain ones are simpler to write, and
/// Redis converts them to its preferred encoding.
mod kinds {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    pub const ZSET: u8 = 3;
    pub const HASH: u8 = 4;
    pub const ZSET_2: u8 = 5;
    pub const MODULE_PRE_GA: u8 = 6;
    pub const MODULE: u8 = 7;
    pub const HASH_ZIPMAP: u8 = 9;
    pub const LIST_ZIPLIST: u8 = 10;
    pub const SET_INTSET: u8 = 11;
    pub const ZSET_ZIPLIST: u8 = 12;
    pub const HASH_ZIPLIST: u8 = 13;
    pub const LIST_QUICKLIST: u8 = 14;
    pub const STREAM_LISTPACKS: u8 = 15;
    pub const HASH_LISTPACK: u8 = 16;
    pub const ZSET_LISTPACK: u8 = 17;
    pub const LIST_QUICKLIST_2: u8 = 18;
    pub const STREAM_LISTPACKS_2: u8 = 19;
    pub const SET_LISTPACK: u8 = 20;
    pub const STREAM_LISTPACKS_3: u8 = 21;
    pub const VALKEY_HASH_2: u8 = 22;
    /// These two were written by the release candidates of Redis 7.4.
    pub const HASH_METADATA_PRE_GA: u8 = 22;
    pub const HASH_LISTPACK_EX_PRE_GA: u8 = 23;
    pub const HASH_METADATA: u8 = 24;
    pub const HASH_LISTPACK_EX: u8 = 25;
    pub const STREAM_LISTPACKS_4: u8 = 26;
    pub const STREAM_LISTPACKS_5: u8 = 27;
    pub const ARRAY: u8 = 28;
}

/// The records of an RDB file other than keys and [`FUNCTION`].
mod opcodes {
    /// Redis: a module's metadata of a key. Valkey: a slot import in progress.
    pub const VENDOR: u8 = 243;
    pub const SLOT_INFO: u8 = 244;
    pub const FUNCTION_PRE_GA: u8 = 246;
    pub const MODULE_AUX: u8 = 247;
    pub const IDLE: u8 = 248;
    pub const FREQUENCY: u8 = 249;
    pub const AUX: u8 = 250;
    pub const RESIZE: u8 = 251;
    pub const EXPIRY_MS: u8 = 252;
    pub const EXPIRY_S: u8 = 253;
    pub const SELECT: u8 = 254;
    pub const END: u8 = 255;
}

/// The type of a key in an RDB file.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ValueType {
    #[default]
    String,
    List,
    Set,
    SortedSet,
    Hash,
    HashWithExpiry,
    Stream,
}

impl Value {
    /// Encodes a payload for an unknown target server.
    pub fn dump(&self) -> Vec<u8> {
        self.dump_for(Target::UNKNOWN)
    }

    fn dump_for(&self, target: Target) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Value::String(text) => {
                out.push(kinds::STRING);
                put_string(&mut out, text);
            }
            Value::List(elements) => put_strings(&mut out, kinds::LIST, elements),
            Value::Set(members) => put_strings(&mut out, kinds::SET, members),
            Value::SortedSet(members) => {
                out.push(kinds::ZSET_2);
                put_len(&mut out, members.len() as u64);
                // Highest score first, because Redis inserts each member at the head of its skip
                // list.
                for (member, score) in members.iter().rev() {
                    put_string(&mut out, member);
                    out.extend_from_slice(&score.to_le_bytes());
                }
            }
            Value::Hash(fields) => {
                out.push(kinds::HASH);
                put_len(&mut out, fields.len() as u64);
                for (field, value) in fields {
                    put_string(&mut out, field);
                    put_string(&mut out, value);
                }
            }
            Value::HashWithExpiry(fields) if target.is_valkey => {
                out.push(kinds::VALKEY_HASH_2);
                put_len(&mut out, fields.len() as u64);
                for (field, value, at_ms) in fields {
                    put_string(&mut out, field);
                    put_string(&mut out, value);
                    out.extend_from_slice(&if *at_ms == 0 { VALKEY_NO_EXPIRY } else { *at_ms as i64 }.to_le_bytes());
                }
                return append_footer(out, VERSION_VALKEY);
            }
            Value::HashWithExpiry(fields) => {
                out.push(kinds::HASH_METADATA);
                let first = fields.iter().map(|(_, _, at_ms)| *at_ms).filter(|at_ms| *at_ms > 0).min().unwrap_or(0);
                out.extend_from_slice(&first.to_le_bytes());
                put_len(&mut out, fields.len() as u64);
                for (field, value, at_ms) in fields {
                    put_len(&mut out, if *at_ms == 0 { 0 } else { at_ms - first + 1 });
                    put_string(&mut out, field);
                    put_string(&mut out, value);
                }
                return append_footer(out, VERSION_FIELD_EXPIRY);
            }
            Value::Stream(stream) => {
                out.push(kinds::STREAM_LISTPACKS_2);
                stream.put(&mut out, target.back_length);
                if target.back_length == BackLength::Minimal && stream.depends_on_form() {
                    return append_footer(
                        out,
                        if target.is_valkey { VERSION_VALKEY } else { VERSION_MINIMAL_BACK_LENGTH },
                    );
                }
            }
        }
        append_footer(out, VERSION)
    }

    /// Decodes a payload. `max` limits the length of each string, whatever length it declares.
    pub fn restore(dump: &[u8], max: usize) -> std::result::Result<Value, RestoreError> {
        let (value, version) = verify_footer(dump).ok_or(RestoreError::Checksum)?;
        let mut reader = Reader::new(value, max);
        // Like Redis, ignore any bytes after the value.
        Value::read(&mut reader, version)
            .map_err(|error| if reader.is_too_large() { RestoreError::TooLarge } else { error })
    }

    /// Accepts every version, because a new layout gets a new type number.
    fn read(reader: &mut Reader<'_>, version: u16) -> std::result::Result<Value, RestoreError> {
        let value = match reader.byte()? {
            kinds::STRING => return Ok(Value::String(reader.string()?)),
            kinds::LIST => Value::List(read_strings(reader)?),
            kinds::SET => Value::Set(read_strings(reader)?),
            kind @ (kinds::ZSET | kinds::ZSET_2) => {
                let score = if kind == kinds::ZSET { Reader::text_double } else { Reader::double };
                Value::SortedSet(reader.read_counted(|reader| Ok((reader.string()?, score(reader)?)))?)
            }
            kinds::HASH => Value::Hash(reader.read_counted(|reader| Ok((reader.string()?, reader.string()?)))?),
            kinds::LIST_ZIPLIST => Value::List(ziplist::read(&reader.string()?)?),
            kinds::LIST_QUICKLIST => {
                Value::List(flatten(reader.read_counted(|reader| ziplist::read(&reader.string()?))?))
            }
            kinds::LIST_QUICKLIST_2 => Value::List(flatten(reader.read_counted(quicklist_node)?)),
            kinds::SET_INTSET => Value::Set(ziplist::read_intset(&reader.string()?)?),
            kinds::SET_LISTPACK => Value::Set(listpack::read(&reader.string()?)?),
            kinds::HASH_ZIPMAP => Value::Hash(into_pairs(ziplist::read_zipmap(&reader.string()?)?)?),
            kinds::HASH_ZIPLIST => Value::Hash(into_pairs(ziplist::read(&reader.string()?)?)?),
            kinds::HASH_LISTPACK => Value::Hash(into_pairs(listpack::read(&reader.string()?)?)?),
            kinds::ZSET_ZIPLIST => Value::SortedSet(into_scored_members(ziplist::read(&reader.string()?)?)?),
            kinds::ZSET_LISTPACK => Value::SortedSet(into_scored_members(listpack::read(&reader.string()?)?)?),
            kinds::VALKEY_HASH_2 if version >= VERSION_VALKEY => {
                Value::HashWithExpiry(reader.read_counted(|reader| {
                    let (field, value) = (reader.string()?, reader.string()?);
                    let at_ms = match i64::from_le_bytes(reader.array()?) {
                        VALKEY_NO_EXPIRY => 0,
                        at_ms => u64::try_from(at_ms).map_err(|_| Damaged)?.max(1),
                    };
                    Ok((field, value, at_ms))
                })?)
            }
            kind @ kinds::HASH_LISTPACK_EX_PRE_GA.. if version >= VERSION_VALKEY => {
                return Err(RestoreError::Unsupported(kind, "an unknown Valkey type"));
            }
            kind @ (kinds::HASH_METADATA | kinds::HASH_METADATA_PRE_GA) => {
                let first = if kind == kinds::HASH_METADATA { u64::from_le_bytes(reader.array()?) } else { 1 };
                let expiry_ms =
                    |delta: u64| if delta == 0 { Ok(0) } else { first.checked_add(delta - 1).ok_or(Damaged) };
                Value::HashWithExpiry(reader.read_counted(|reader| {
                    let at_ms = expiry_ms(reader.len()?)?;
                    Ok((reader.string()?, reader.string()?, at_ms))
                })?)
            }
            kinds::HASH_LISTPACK_EX => {
                reader.array::<8>()?;
                Value::HashWithExpiry(into_fields_with_expiry(listpack::read(&reader.string()?)?)?)
            }
            kinds::HASH_LISTPACK_EX_PRE_GA => {
                Value::HashWithExpiry(into_fields_with_expiry(listpack::read(&reader.string()?)?)?)
            }
            kinds::STREAM_LISTPACKS => return Ok(Value::Stream(Stream::read(reader, 1)?)),
            kinds::STREAM_LISTPACKS_2 => return Ok(Value::Stream(Stream::read(reader, 2)?)),
            kinds::STREAM_LISTPACKS_3 => return Ok(Value::Stream(Stream::read(reader, 3)?)),
            kinds::STREAM_LISTPACKS_4 => return Ok(Value::Stream(Stream::read(reader, 4)?)),
            kinds::STREAM_LISTPACKS_5 => return Ok(Value::Stream(Stream::read(reader, 5)?)),
            kind @ (kinds::MODULE | kinds::MODULE_PRE_GA) => {
                return Err(RestoreError::Unsupported(kind, "a module value, such as JSON or a vector set"));
            }
            kind @ kinds::ARRAY => return Err(RestoreError::Unsupported(kind, "an array")),
            kind => return Err(RestoreError::Unsupported(kind, "an unknown type")),
        };
        if value.is_valid() { Ok(value) } else { Err(RestoreError::Damaged) }
    }

    /// Checks that a collection is not empty and has no duplicate member or field.
    fn is_valid(&self) -> bool {
        fn are_nonempty_and_unique<'a>(names: impl ExactSizeIterator<Item = &'a Vec<u8>>) -> bool {
            let len = names.len();
            len > 0 && names.collect::<HashSet<_>>().len() == len
        }
        match self {
            Value::String(_) | Value::Stream(_) => true,
            Value::List(elements) => !elements.is_empty(),
            Value::Set(members) => are_nonempty_and_unique(members.iter()),
            Value::SortedSet(members) => {
                members.iter().all(|(_, score)| !score.is_nan())
                    && are_nonempty_and_unique(members.iter().map(|(member, _)| member))
            }
            Value::Hash(fields) => are_nonempty_and_unique(fields.iter().map(|(field, _)| field)),
            Value::HashWithExpiry(fields) => are_nonempty_and_unique(fields.iter().map(|(field, _, _)| field)),
        }
    }
}

/// Appends the version and the checksum.
fn append_footer(mut out: Vec<u8>, version: u16) -> Vec<u8> {
    out.extend_from_slice(&version.to_le_bytes());
    let checksum = crc64::checksum(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    out
}

/// Verifies the checksum and returns the payload's body and version.
fn verify_footer(dump: &[u8]) -> Option<(&[u8], u16)> {
    let (covered, checksum) = dump.split_last_chunk()?;
    let (body, version) = covered.split_last_chunk()?;
    (crc64::checksum(covered) == u64::from_le_bytes(*checksum)).then_some((body, u16::from_le_bytes(*version)))
}

/// Whether a payload of [`Value::dump`] has to be converted by [`convert`] for some servers.
pub fn depends_on_target(dump: &[u8]) -> bool {
    dump.last_chunk::<FOOTER_LEN>().is_some_and(|footer| !footer.starts_with(&VERSION.to_le_bytes()))
}

/// Converts a payload of [`Value::dump`] to the form that `target` reads.
pub fn convert(dump: &[u8], target: Target) -> Cow<'_, [u8]> {
    let is_valkey_or_stream = target.is_valkey || dump.first() == Some(&kinds::STREAM_LISTPACKS_2);
    if depends_on_target(dump)
        && is_valkey_or_stream
        && let Ok(value) = Value::restore(dump, DECODED_MAX)
    {
        return Cow::Owned(value.dump_for(target));
    }
    Cow::Borrowed(dump)
}

/// The opcode before each function library.
const FUNCTION: u8 = 245;

/// Encodes library sources as FUNCTION DUMP does.
pub fn dump_functions<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for source in sources {
        out.push(FUNCTION);
        put_string(&mut out, source);
    }
    append_footer(out, VERSION)
}

/// Decodes the library sources in a payload of [`dump_functions`].
pub fn restore_functions(dump: &[u8], max: usize) -> std::result::Result<Vec<Vec<u8>>, RestoreFunctionsError> {
    let (libraries, _) = verify_footer(dump).ok_or(RestoreFunctionsError::Checksum)?;
    let mut reader = Reader::new(libraries, max);
    let mut sources = Vec::new();
    while !reader.is_at_end() {
        if reader.byte()? != FUNCTION {
            return Err(RestoreFunctionsError::OtherType);
        }
        sources.push(reader.string()?);
    }
    Ok(sources)
}

fn put_strings(out: &mut Vec<u8>, kind: u8, strings: &[Vec<u8>]) {
    out.push(kind);
    put_len(out, strings.len() as u64);
    strings.iter().for_each(|string| put_string(out, string));
}

fn flatten(nodes: Vec<Vec<Vec<u8>>>) -> Vec<Vec<u8>> {
    nodes.into_iter().flatten().collect()
}

fn read_strings(reader: &mut Reader<'_>) -> Result<Vec<Vec<u8>>> {
    reader.read_counted(Reader::string)
}

/// Reads a quicklist node: a listpack of elements, or one element that is too long for a listpack.
fn quicklist_node(reader: &mut Reader<'_>) -> Result<Vec<Vec<u8>>> {
    const PLAIN: u64 = 1;
    const PACKED: u64 = 2;
    match reader.len()? {
        PLAIN => Ok(vec![reader.string()?]),
        PACKED => listpack::read(&reader.string()?),
        _ => Err(Damaged),
    }
}

fn into_pairs(strings: Vec<Vec<u8>>) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    if strings.len() % 2 == 1 {
        return Err(Damaged);
    }
    let mut strings = strings.into_iter();
    Ok(std::iter::from_fn(|| strings.next().zip(strings.next())).collect())
}

/// Groups strings into triples of field, value and expiry time.
fn into_fields_with_expiry(strings: Vec<Vec<u8>>) -> Result<Vec<FieldWithExpiry>> {
    if !strings.len().is_multiple_of(3) {
        return Err(Damaged);
    }
    let expiry_ms = |text: &[u8]| corering_resp::parse_u64(text).ok_or(Damaged);
    strings.chunks(3).map(|field| Ok((field[0].clone(), field[1].clone(), expiry_ms(&field[2])?))).collect()
}

fn into_scored_members(strings: Vec<Vec<u8>>) -> Result<Vec<(Vec<u8>, f64)>> {
    let score = |text: Vec<u8>| std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok()).ok_or(Damaged);
    into_pairs(strings)?.into_iter().map(|(member, text)| Ok((member, score(text)?))).collect()
}

#[cfg(test)]
mod tests;
