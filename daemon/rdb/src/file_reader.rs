//! Reads an RDB file of Redis or Valkey as a sequence of records.
//!
//! Guards: a collection arrives in parts, so memory depends only on the largest string and on the
//! consumer groups of one stream. The file is known to be intact only at [`Record::End`].
//! Does not: detect duplicate keys or members.
//!
//! ```text
//!  "REDIS" version: 4 digits, or "VALKEY" version: 3 digits | record ... | 0xff | CRC-64: 8, from version 5
//!  record: opcode | its operands, or type | key | value
//! ```

use std::io::Read;

use corering_resp::{OwnedRequest, parse_u64};

use super::bytes::Decode;
use super::stream::SeenEntries;
use super::{
    Damaged, FUNCTION, Input, ReadError, Stream, VALKEY_NO_EXPIRY, VERSION_MINIMAL_BACK_LENGTH, VERSION_VALKEY,
    ValueType, kinds, listpack, opcodes, ziplist,
};

/// A part ends once it has this many bytes or elements.
const PART_BYTES: usize = 1 << 20;
pub const PART_LEN: usize = 8192;
const VERSION_CHECKSUM: u64 = 5;

#[derive(PartialEq, Debug)]
pub enum Record {
    /// [`FileReader::part`] holds a value, or the next part of one.
    Part,
    /// The source code of a function library.
    Library(Vec<u8>),
    /// The reader has skipped data of a type that it does not decode.
    Unsupported {
        what: String,
        key: Option<Vec<u8>>,
    },
    End,
}

/// A key with some elements of its value.
#[derive(Default, Debug)]
pub struct Part {
    pub database: u64,
    pub key: Vec<u8>,
    pub expires_at_ms: Option<u64>,
    pub value_type: ValueType,
    pub is_first: bool,
    pub is_last: bool,
    /// The string, the elements, the members, or alternating fields and values.
    pub strings: OwnedRequest,
    /// For each member, the bits of its score. Or for each field, its expiry time (0: never).
    pub numbers: Vec<u64>,
    /// A stream's entries. The last part also has its counters and groups.
    pub stream: Stream,
}

pub struct FileReader<'a, R> {
    pub input: &'a mut Input<R>,
    pub part: Part,
    /// When the file was written, in Unix seconds, if it has said so yet.
    pub created_s: Option<u64>,
    /// The database that is selected when the replication stream begins.
    pub stream_database: u64,
    version: u64,
    /// The current value's type number, and its unread elements or nodes.
    kind: u8,
    remaining: u64,
    first_field_expiry_ms: u64,
    seen: SeenEntries,
}

/// Whether an RDB file starts here.
pub fn is_rdb(input: &mut Input<impl Read>) -> Result<bool, ReadError> {
    Ok(matches!(input.peek(5)?, b"REDIS" | b"VALKE"))
}

impl<'a, R: Read> FileReader<'a, R> {
    pub fn open(input: &'a mut Input<R>) -> Result<FileReader<'a, R>, ReadError> {
        input.begin_checksum();
        let header = String::from_utf8_lossy(input.bytes(9)?).into_owned();
        let number = |name| header.strip_prefix(name)?.parse::<u16>().ok();
        let version = match (number("REDIS"), number("VALKEY")) {
            (Some(version @ 1..=VERSION_MINIMAL_BACK_LENGTH), _) | (_, Some(version @ VERSION_VALKEY)) => version,
            (None, None) => return Err(input.error("this is not an RDB file")),
            _ => return Err(input.error(format!("no Redis up to 8.8 or Valkey up to 9.1 writes the format {header}"))),
        };
        Ok(FileReader {
            input,
            part: Part { is_last: true, ..Part::default() },
            created_s: None,
            stream_database: 0,
            version: version.into(),
            kind: kinds::STRING,
            remaining: 0,
            first_field_expiry_ms: 0,
            seen: SeenEntries::default(),
        })
    }

    fn is_valkey(&self) -> bool {
        self.version >= VERSION_VALKEY.into()
    }

    pub fn next_record(&mut self) -> Result<Record, ReadError> {
        self.part.is_first = self.part.is_last;
        if self.part.is_first {
            self.part.expires_at_ms = None;
            match self.read_header() {
                Ok(Ok(Record::Part)) => {}
                Ok(Ok(record)) => return Ok(record),
                Ok(Err(refusal)) => return Err(self.input.error(refusal)),
                Err(Damaged) => return Err(self.input.error("the record is damaged")),
            }
        }
        self.read_part().map(|()| Record::Part).map_err(|Damaged| {
            let key = quoted(&self.part.key);
            self.input.error(format!("the value of the key {key} is damaged, or has a string above 512 MiB"))
        })
    }

    /// Reads up to the elements of the next key. The inner error says why the file is refused.
    fn read_header(&mut self) -> Result<Result<Record, String>, Damaged> {
        loop {
            let (is_valkey, input) = (self.is_valkey(), &mut *self.input);
            input.decoded = 0;
            match input.byte()? {
                opcodes::SELECT => self.part.database = input.len()?,
                opcodes::EXPIRY_MS => self.part.expires_at_ms = Some(i64::from_le_bytes(input.array()?).max(1) as u64),
                opcodes::EXPIRY_S => {
                    self.part.expires_at_ms = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1000);
                }
                opcodes::FREQUENCY => _ = input.byte()?,
                opcodes::IDLE => _ = input.len()?,
                opcodes::RESIZE => _ = (input.len()?, input.len()?),
                opcodes::SLOT_INFO => _ = (input.len()?, input.len()?, input.len()?),
                opcodes::AUX => match (input.string()?.as_slice(), parse_u64(&input.string()?)) {
                    (b"ctime", seconds) => self.created_s = seconds,
                    (b"repl-stream-db", Some(database)) => self.stream_database = database,
                    _ => {}
                },
                FUNCTION => return Ok(Ok(Record::Library(input.string()?))),
                opcodes::FUNCTION_PRE_GA => {
                    let (name, engine) = (input.string()?, input.string()?);
                    let _description = (input.len()? != 0).then(|| input.string()).transpose()?;
                    let source = [&b"#!"[..], &engine, b" name=", &name, b"\n", &input.string()?].concat();
                    return Ok(Ok(Record::Library(source)));
                }
                opcodes::MODULE_AUX => {
                    let what = format!("global data of the module type {}", skip_module(input)?);
                    return Ok(Ok(Record::Unsupported { what, key: None }));
                }
                kinds::MODULE => {
                    let key = Some(input.string()?);
                    return Ok(Ok(Record::Unsupported { what: format!("module type {}", skip_module(input)?), key }));
                }
                kinds::MODULE_PRE_GA => {
                    let (key, name) = (quoted(&input.string()?), module_name(input.len()?));
                    return Ok(Err(format!(
                        "the key {key} has the module type {name} in a pre-release format, which cannot be skipped"
                    )));
                }
                kinds::ARRAY if !is_valkey => {
                    let key = Some(input.string()?);
                    return skip_array(input).map(|()| Ok(Record::Unsupported { what: "type array".into(), key }));
                }
                opcodes::VENDOR if is_valkey => return Ok(Err("the file was saved during a slot migration".into())),
                opcodes::VENDOR => return Ok(Err("a key has metadata of a module, which cannot be skipped".into())),
                opcodes::END => {
                    let computed = input.end_checksum();
                    let stored = if self.version < VERSION_CHECKSUM { 0 } else { u64::from_le_bytes(input.array()?) };
                    // `rdbchecksum no` stores zero.
                    let is_intact = stored == 0 || stored == computed;
                    return Ok(is_intact
                        .then_some(Record::End)
                        .ok_or("wrong checksum: an earlier byte is damaged".into()));
                }
                kind => return self.begin_value(kind),
            }
        }
    }

    fn begin_value(&mut self, kind: u8) -> Result<Result<Record, String>, Damaged> {
        use kinds::*;
        let unknown =
            || Ok(Err(format!("unknown type or opcode {kind}: the file is damaged, or from another product")));
        let (value_type, is_counted) = match kind {
            HASH_LISTPACK_EX_PRE_GA.. if self.is_valkey() => return unknown(),
            STRING => (ValueType::String, false),
            LIST | LIST_QUICKLIST | LIST_QUICKLIST_2 => (ValueType::List, true),
            LIST_ZIPLIST => (ValueType::List, false),
            SET | SET_INTSET | SET_LISTPACK => (ValueType::Set, kind == SET),
            ZSET | ZSET_2 => (ValueType::SortedSet, true),
            ZSET_ZIPLIST | ZSET_LISTPACK => (ValueType::SortedSet, false),
            HASH | HASH_ZIPMAP | HASH_ZIPLIST | HASH_LISTPACK => (ValueType::Hash, kind == HASH),
            HASH_METADATA | HASH_METADATA_PRE_GA => (ValueType::HashWithExpiry, true),
            HASH_LISTPACK_EX | HASH_LISTPACK_EX_PRE_GA => (ValueType::HashWithExpiry, false),
            _ if stream_version(kind).is_some() => (ValueType::Stream, true),
            _ => return unknown(),
        };
        self.input.with_string(|key| key[..].clone_into(&mut self.part.key))?;
        let has_first_expiry = matches!(kind, HASH_METADATA | HASH_LISTPACK_EX);
        self.first_field_expiry_ms = if has_first_expiry { u64::from_le_bytes(self.input.array()?) } else { 1 };
        self.remaining = if is_counted { self.input.len()? } else { 1 };
        (self.kind, self.part.value_type, self.seen) = (kind, value_type, SeenEntries::default());
        Ok(Ok(Record::Part))
    }

    fn read_part(&mut self) -> Result<(), Damaged> {
        self.part.strings.clear();
        self.part.numbers.clear();
        (self.part.stream, self.input.decoded) = (Stream::default(), 0);
        // The pages of a stored collection repeat its key.
        let len_max = PART_LEN / (1 + self.part.key.len() / 1024);
        while self.remaining > 0 {
            let len = self.part.strings.request().len() + self.part.stream.entries.len();
            if len > 0 && (len >= len_max || self.input.decoded >= PART_BYTES) {
                break;
            }
            self.read_element()?;
            self.remaining -= 1;
        }
        self.part.is_last = self.remaining == 0;
        if self.part.is_last
            && let Some(version) = stream_version(self.kind)
        {
            // Early versions of Redis 5 miscounted the length, so it is not checked.
            let (metadata, _) = Stream::read_metadata(self.input, version, self.seen)?;
            self.part.stream = Stream { entries: std::mem::take(&mut self.part.stream.entries), ..metadata };
        }
        let is_nan = |bits: &u64| f64::from_bits(*bits).is_nan();
        if self.part.value_type == ValueType::SortedSet && self.part.numbers.iter().any(is_nan) {
            return Err(Damaged);
        }
        Ok(())
    }

    /// Reads one element, or one node of several.
    fn read_element(&mut self) -> Result<(), Damaged> {
        use kinds::*;
        let number = match self.kind {
            STRING | LIST | SET => return self.read_strings(1),
            HASH => return self.read_strings(2),
            ZSET => self.read_strings(1).and_then(|()| self.input.text_double())?.to_bits(),
            ZSET_2 => self.read_strings(1).and_then(|()| self.input.double())?.to_bits(),
            VALKEY_HASH_2 if self.is_valkey() => {
                self.read_strings(2)?;
                match i64::from_le_bytes(self.input.array()?) {
                    VALKEY_NO_EXPIRY => 0,
                    at_ms => at_ms.max(1) as u64,
                }
            }
            HASH_METADATA | HASH_METADATA_PRE_GA => {
                let delta = self.input.len()?;
                self.read_strings(2)?;
                if delta == 0 { 0 } else { self.first_field_expiry_ms.checked_add(delta - 1).ok_or(Damaged)? }
            }
            LIST_QUICKLIST_2 => {
                return match self.input.len()? {
                    1 => self.read_strings(1),
                    2 => self.read_packed(),
                    _ => Err(Damaged),
                };
            }
            _ if self.part.value_type == ValueType::Stream => {
                return self.seen.read_node(self.input).map(|entries| self.part.stream.entries.extend(entries));
            }
            _ => return self.read_packed(),
        };
        self.part.numbers.push(number);
        Ok(())
    }

    fn read_strings(&mut self, count: usize) -> Result<(), Damaged> {
        (0..count).try_for_each(|_| self.input.with_string(|text| self.part.strings.push(&text)))
    }

    /// Reads a string that holds elements in one of the compact encodings.
    fn read_packed(&mut self) -> Result<(), Damaged> {
        use kinds::*;
        let Part { strings, numbers, value_type, .. } = &mut self.part;
        let width = match value_type {
            ValueType::SortedSet | ValueType::Hash => 2,
            ValueType::HashWithExpiry => 3,
            _ => 1,
        };
        let (mut column, mut is_valid) = (0, true);
        let mut visit = |text: &[u8]| {
            column = if column + 1 == width { 0 } else { column + 1 };
            let number = match (*value_type, column) {
                (ValueType::SortedSet, 0) => str::from_utf8(text).ok().and_then(|it| it.parse().ok()).map(f64::to_bits),
                (ValueType::HashWithExpiry, 0) => parse_u64(text),
                _ => return strings.push(text),
            };
            is_valid &= number.is_some();
            numbers.extend(number);
        };
        self.input.with_string(|bytes| {
            let entries = match self.kind {
                SET_INTSET => ziplist::read_intset(&bytes),
                HASH_ZIPMAP => ziplist::read_zipmap(&bytes),
                LIST_ZIPLIST | LIST_QUICKLIST | ZSET_ZIPLIST | HASH_ZIPLIST => ziplist::read(&bytes),
                _ => return listpack::for_each(&bytes, visit),
            };
            entries.map(|entries| entries.iter().for_each(|entry| visit(entry)))
        })??;
        if is_valid && column == 0 { Ok(()) } else { Err(Damaged) }
    }
}

fn stream_version(kind: u8) -> Option<u8> {
    use kinds::*;
    let all = [STREAM_LISTPACKS, STREAM_LISTPACKS_2, STREAM_LISTPACKS_3, STREAM_LISTPACKS_4, STREAM_LISTPACKS_5];
    all.iter().position(|other| *other == kind).map(|index| index as u8 + 1)
}

/// Formats the start of a name for a message.
pub fn quoted(name: &[u8]) -> String {
    format!("\"{}\"", name[..name.len().min(100)].escape_ascii())
}

/// The ID of a module type holds nine characters of six bits each, and a version of ten bits.
fn module_name(id: u64) -> String {
    const CHARACTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).map(|nth| char::from(CHARACTERS[(id >> (58 - 6 * nth)) as usize & 63])).collect()
}

/// Skips tagged integers (1, 2), floats (3, 4) and strings (5). Returns the name of their type.
fn skip_module(input: &mut Input<impl Read>) -> Result<String, Damaged> {
    let name = module_name(input.len()?);
    loop {
        input.decoded = 0;
        match input.len()? {
            0 => return Ok(name),
            1 | 2 => _ = input.len()?,
            3 => _ = input.take(4)?,
            4 => _ = input.take(8)?,
            5 => input.with_string(|_| ())?,
            _ => return Err(Damaged),
        }
    }
}

/// Each element has an index, and is tagged as a string (0, 3) or a number (1, 2).
fn skip_array(input: &mut Input<impl Read>) -> Result<(), Damaged> {
    let count = input.len()?;
    let _insert_index = (input.len()? != 0).then(|| input.len()).transpose()?;
    (0..count).try_for_each(|_| {
        input.decoded = 0;
        match (input.len()?, input.len()?) {
            (_, 0 | 3) => input.with_string(|_| ()),
            (_, 1 | 2) => input.take(8).map(drop),
            _ => Err(Damaged),
        }
    })
}
