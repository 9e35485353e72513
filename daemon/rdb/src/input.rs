//! Buffered input from a file or a socket, with byte offsets and a running checksum.
//!
//! Guards: it never waits for bytes that the decoder has not asked for. The buffer grows with the
//! bytes that arrive, whatever length the input declares.

use std::fmt;
use std::io::{self, ErrorKind, Read};

use super::bytes::Decode;
use super::{DECODED_MAX, Damaged, crc64};

const BUFFER_BYTES: usize = 256 << 10;
const LINE_BYTES_MAX: usize = 4096;

/// Why the input cannot be read further.
#[derive(Debug)]
pub enum ReadError {
    Io { offset: u64, error: io::Error },
    Truncated { offset: u64 },
    Invalid { offset: u64, what: String },
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::Io { offset, error } => write!(f, "cannot read at byte {offset}: {error}"),
            ReadError::Truncated { offset } => write!(f, "truncated at byte {offset}"),
            ReadError::Invalid { offset, what } => write!(f, "at byte {offset}: {what}"),
        }
    }
}

pub struct Input<R> {
    pub source: R,
    /// The bytes in `start..end` are unread.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    buffer_offset: u64,
    /// Covers the bytes before the buffer.
    checksum: Option<crc64::Digest>,
    /// The bytes that were decoded for the current record, or part of a value.
    pub(super) decoded: usize,
    /// Why the last [`Decode::take`] failed.
    failure: Option<ReadError>,
}

impl<R: Read> Input<R> {
    pub fn new(source: R) -> Input<R> {
        let buffer = vec![0; BUFFER_BYTES];
        Input { source, buffer, start: 0, end: 0, buffer_offset: 0, checksum: None, decoded: 0, failure: None }
    }

    /// The number of bytes consumed.
    pub fn offset(&self) -> u64 {
        self.buffer_offset + self.start as u64
    }

    pub fn has_buffered(&self) -> bool {
        self.start < self.end
    }

    /// Returns the next `len` bytes without consuming them, or fewer at the end of the input.
    #[inline]
    pub fn peek(&mut self, len: usize) -> Result<&[u8], ReadError> {
        if self.end - self.start < len {
            self.fill(len)?;
        }
        Ok(&self.buffer[self.start..self.end.min(self.start + len)])
    }

    pub fn bytes(&mut self, len: usize) -> Result<&[u8], ReadError> {
        self.require(len)?;
        Ok(self.consume(len))
    }

    /// Reads a line, including its line ending.
    pub fn line(&mut self) -> Result<&[u8], ReadError> {
        for len in 1..=LINE_BYTES_MAX {
            self.require(len)?;
            if self.buffer[self.start + len - 1] == b'\n' {
                return Ok(self.consume(len));
            }
        }
        Err(self.error("the line is too long"))
    }

    #[inline]
    fn require(&mut self, len: usize) -> Result<(), ReadError> {
        if self.peek(len)?.len() < len {
            return Err(ReadError::Truncated { offset: self.buffer_offset + self.end as u64 });
        }
        Ok(())
    }

    #[inline]
    fn consume(&mut self, len: usize) -> &[u8] {
        self.start += len;
        &self.buffer[self.start - len..self.start]
    }

    #[cold]
    fn fill(&mut self, len: usize) -> Result<(), ReadError> {
        self.discard_consumed();
        if len <= BUFFER_BYTES {
            self.buffer.truncate(BUFFER_BYTES);
            self.buffer.shrink_to_fit();
        }
        while self.end < len {
            if self.end == self.buffer.len() {
                self.buffer.resize(len.min(2 * self.end), 0);
            }
            match self.source.read(&mut self.buffer[self.end..]) {
                Ok(0) => break,
                Ok(count) => self.end += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(ReadError::Io { offset: self.buffer_offset + self.end as u64, error }),
            }
        }
        Ok(())
    }

    fn discard_consumed(&mut self) {
        if let Some(checksum) = &mut self.checksum {
            checksum.update(&self.buffer[..self.start]);
        }
        self.buffer.copy_within(self.start..self.end, 0);
        (self.buffer_offset, self.start, self.end) = (self.offset(), 0, self.end - self.start);
    }

    pub(super) fn begin_checksum(&mut self) {
        self.discard_consumed();
        self.checksum = Some(crc64::digest());
    }

    pub(super) fn end_checksum(&mut self) -> u64 {
        self.discard_consumed();
        self.checksum.take().map_or(0, crc64::Digest::finalize)
    }

    /// The error for a failed decoder: that of the source if there is one, or else `what`.
    pub fn error(&mut self, what: impl Into<String>) -> ReadError {
        self.failure.take().unwrap_or_else(|| ReadError::Invalid { offset: self.offset(), what: what.into() })
    }
}

impl<R: Read> Decode for Input<R> {
    #[inline]
    fn take(&mut self, len: usize) -> Result<&[u8], Damaged> {
        if self.end - self.start < len
            && let Err(error) = self.require(len)
        {
            self.failure = Some(error);
            return Err(Damaged);
        }
        Ok(self.consume(len))
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Damaged> {
        self.decoded = self.decoded.saturating_add(bytes);
        if self.decoded > 2 * DECODED_MAX { Err(Damaged) } else { Ok(()) }
    }

    fn string_len_max(&self) -> usize {
        DECODED_MAX
    }

    fn remaining_max(&self) -> usize {
        usize::MAX
    }
}
