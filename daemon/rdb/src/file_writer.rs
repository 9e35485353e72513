//! Encodes an RDB file piece by piece. `file_reader.rs` has the layout.
//!
//! Guards: the file has the oldest version that can hold its data, down to that of Redis 7.0.

use super::bytes::{put_len, put_string};
use super::listpack::{self, BackLength};
use super::{
    Entry, FUNCTION, Id, Stream, VALKEY_NO_EXPIRY, VERSION, VERSION_FIELD_EXPIRY, VERSION_MINIMAL_BACK_LENGTH,
    VERSION_VALKEY, ValueType, crc64, kinds, opcodes, stream,
};

/// What decides the version of a file, which is written before its data.
#[derive(Clone, Copy, Default, Debug)]
pub struct Format {
    pub is_for_valkey: bool,
    pub has_field_expiry: bool,
    /// A stream has a string that older servers encode differently.
    pub has_ambiguous_string: bool,
}

impl Format {
    pub fn note_stream_string(&mut self, text: &[u8]) {
        self.has_ambiguous_string |= listpack::depends_on_form(text);
    }

    fn version(self) -> u16 {
        match (self.has_field_expiry, self.has_ambiguous_string) {
            (false, false) => VERSION,
            _ if self.is_for_valkey => VERSION_VALKEY,
            (true, false) => VERSION_FIELD_EXPIRY,
            (_, true) => VERSION_MINIMAL_BACK_LENGTH,
        }
    }

    /// The oldest servers that load the file.
    pub fn servers(self) -> &'static str {
        match self.version() {
            VERSION => "Redis 7.0 or later, and Valkey",
            VERSION_FIELD_EXPIRY => "Redis 7.4 or later",
            VERSION_MINIMAL_BACK_LENGTH => "Redis 8.8 or later",
            _ => "Valkey 9.1 or later",
        }
    }
}

pub struct FileWriter {
    out: Vec<u8>,
    checksum: crc64::Digest,
    is_valkey: bool,
    database: Option<u64>,
    first_field_expiry_ms: u64,
}

impl FileWriter {
    pub fn new(format: Format, created_s: u64) -> FileWriter {
        let (version, is_valkey) = (format.version(), format.version() == VERSION_VALKEY);
        let mut out = if is_valkey { format!("VALKEY{version:03}") } else { format!("REDIS{version:04}") }.into_bytes();
        out.push(opcodes::AUX);
        put_string(&mut out, b"ctime");
        put_string(&mut out, created_s.to_string().as_bytes());
        FileWriter { out, checksum: crc64::digest(), is_valkey, database: None, first_field_expiry_ms: 0 }
    }

    pub fn library(&mut self, source: &[u8]) {
        self.out.push(FUNCTION);
        self.string(source);
    }

    /// Starts a key. Its string follows, or a count and that many elements or stream nodes.
    pub fn key(&mut self, database: u64, key: &[u8], value_type: ValueType, expires_at_ms: Option<u64>) {
        if self.database.replace(database) != Some(database) {
            self.out.push(opcodes::SELECT);
            self.count(database);
        }
        if let Some(at_ms) = expires_at_ms {
            self.out.push(opcodes::EXPIRY_MS);
            self.out.extend_from_slice(&at_ms.min(i64::MAX as u64).to_le_bytes());
        }
        self.out.push(match value_type {
            ValueType::String => kinds::STRING,
            ValueType::List => kinds::LIST,
            ValueType::Set => kinds::SET,
            ValueType::SortedSet => kinds::ZSET_2,
            ValueType::Hash => kinds::HASH,
            ValueType::HashWithExpiry if self.is_valkey => kinds::VALKEY_HASH_2,
            ValueType::HashWithExpiry => kinds::HASH_METADATA,
            ValueType::Stream => kinds::STREAM_LISTPACKS_2,
        });
        self.string(key);
    }

    /// Precedes the count of a hash with expiring fields.
    pub fn first_field_expiry(&mut self, at_ms: u64) {
        self.first_field_expiry_ms = at_ms;
        if !self.is_valkey {
            self.out.extend_from_slice(&at_ms.to_le_bytes());
        }
    }

    pub fn count(&mut self, count: u64) {
        put_len(&mut self.out, count);
    }

    pub fn string(&mut self, text: &[u8]) {
        put_string(&mut self.out, text);
    }

    pub fn scored_member(&mut self, member: &[u8], score: f64) {
        self.string(member);
        self.out.extend_from_slice(&score.to_le_bytes());
    }

    pub fn field_with_expiry(&mut self, field: &[u8], value: &[u8], at_ms: Option<u64>) {
        if !self.is_valkey {
            self.count(at_ms.map_or(0, |at_ms| at_ms - self.first_field_expiry_ms + 1));
        }
        self.string(field);
        self.string(value);
        if self.is_valkey {
            self.out.extend_from_slice(&at_ms.map_or(VALKEY_NO_EXPIRY, |at_ms| at_ms as i64).to_le_bytes());
        }
    }

    /// `entries` must not be empty.
    pub fn stream_node(&mut self, entries: &[Entry]) {
        self.string(&entries[0].id.bytes());
        self.string(&stream::encode_node(entries, BackLength::Minimal));
    }

    /// Ends a stream of `len` entries.
    pub fn stream_metadata(&mut self, metadata: &Stream, len: u64, first: Id) {
        metadata.put_metadata(&mut self.out, len, first);
    }

    pub fn buffered(&self) -> usize {
        self.out.len()
    }

    /// Returns the next bytes of the file.
    pub fn take(&mut self) -> Vec<u8> {
        self.checksum.update(&self.out);
        std::mem::take(&mut self.out)
    }

    /// Returns the last bytes of the file.
    pub fn finish(mut self) -> Vec<u8> {
        self.out.push(opcodes::END);
        let mut out = self.take();
        out.extend_from_slice(&self.checksum.finalize().to_le_bytes());
        out
    }
}
