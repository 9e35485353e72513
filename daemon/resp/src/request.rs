//! Parses RESP requests from a byte stream: arrays of bulk strings, or inline commands.
//!
//! Guards: each byte is examined a bounded number of times. Memory use follows the bytes received,
//! and a declared length reserves nothing. A value too large to store is discarded as it arrives.
//! A request's arguments are slices of the input buffer. Only inline arguments are copied.

use std::ops::Range;

use super::inline;
use super::lookahead::look_ahead;
use super::number::{parse_header_fast, parse_i64};

/// Maximum length of a line: an inline command, or the header of an array or a bulk string.
const LINE_LEN_MAX: usize = 64 << 10;
/// Maximum number of arguments, as in Redis. In practice the request's size limits them.
const ARGS_MAX: i64 = i32::MAX as i64;
/// Requests with more arguments are parsed incrementally.
const FAST_PATH_ARGS_MAX: usize = 256;
/// Redis's limits per request before authentication.
const UNAUTHENTICATED_ARGS_MAX: i64 = 10;
const UNAUTHENTICATED_BULK_LEN_MAX: i64 = 16 << 10;
/// The line limit before authentication. It fits any header and an inline AUTH.
const UNAUTHENTICATED_LINE_LEN_MAX: usize = 16 << 10;
/// Minimum and maximum free space offered to the next receive.
const RECEIVE_SPACE_MIN: usize = 1 << 10;
const RECEIVE_SPACE_MAX: usize = 64 << 10;
/// Maximum buffer capacity that an idle decoder retains.
const IDLE_CAPACITY_MAX: usize = 64 << 10;
/// A buffer of at least this size grows in few steps, and is freed as soon as its request has been
/// dispatched.
const LARGE_BUFFER_LEN: usize = 1 << 20;
/// A large buffer grows by at most this factor. Reserved memory costs only address space until it
/// is written.
const LARGE_GROWTH: usize = 8;
const IDLE_SPANS_MAX: usize = 1 << 10;

/// Limits on what a peer may send. A value over `stored_bulk_len` is skipped and rejected with an
/// error reply. One over `bulk_len` is a protocol error, which closes the connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub authenticated: bool,
    pub bulk_len: i64,
    pub stored_bulk_len: usize,
    /// Maximum total size of one request's arguments.
    pub stored_request_len: usize,
}

/// An error after which the stream cannot be parsed. The messages are Redis's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProtocolError {
    InlineTooBig,
    UnbalancedQuotes,
    CountLineTooBig,
    BulkLineTooBig,
    InvalidCount,
    UnauthenticatedCount,
    ExpectedBulk { got: u8 },
    InvalidBulkLen,
    UnauthenticatedBulkLen,
}

impl ProtocolError {
    /// Returns the error line without its CR LF.
    pub fn message(self) -> Vec<u8> {
        let text: &[u8] = match self {
            ProtocolError::InlineTooBig => b"too big inline request",
            ProtocolError::UnbalancedQuotes => b"unbalanced quotes in request",
            ProtocolError::CountLineTooBig => b"too big mbulk count string",
            ProtocolError::BulkLineTooBig => b"too big bulk count string",
            ProtocolError::InvalidCount => b"invalid multibulk length",
            ProtocolError::UnauthenticatedCount => b"unauthenticated multibulk length",
            ProtocolError::InvalidBulkLen => b"invalid bulk length",
            ProtocolError::UnauthenticatedBulkLen => b"unauthenticated bulk length",
            ProtocolError::ExpectedBulk { got } => {
                let mut message = b"ERR Protocol error: expected '$', got '".to_vec();
                match got {
                    // Redis builds this text as a C string.
                    0 => {}
                    b'\r' | b'\n' => message.extend_from_slice(b" '"),
                    _ => message.extend_from_slice(&[got, b'\'']),
                }
                return message;
            }
        };
        [b"ERR Protocol error: ", text].concat()
    }
}

/// A well-formed request that exceeded a size limit. All of its bytes have been skipped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Oversized {
    Bulk { len: u64, max: u64 },
    Request { max: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Span {
    start: u32,
    len: u32,
}

impl Span {
    #[inline(always)]
    fn slice(self, bytes: &[u8]) -> Option<&[u8]> {
        bytes.get(self.start as usize..self.start as usize + self.len as usize)
    }
}

/// One request; its arguments borrow the decoder's buffer until the next call.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Request<'a> {
    /// Returns the number of arguments, including the command name. It is at least one.
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the bytes from the start of the first argument to the end of the last, including the
    /// framing between them.
    pub fn extent(&self) -> usize {
        match self.spans {
            [first, .., last] => (last.start + last.len - first.start) as usize,
            [only] => only.len as usize,
            [] => 0,
        }
    }

    /// Returns argument `i`, or `None` past the end.
    #[inline]
    pub fn get(&self, i: usize) -> Option<&'a [u8]> {
        self.spans.get(i)?.slice(self.bytes)
    }

    /// Iterates over the arguments in pairs, ignoring an odd last one.
    #[inline]
    pub fn pairs(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone + use<'a> {
        let bytes = self.bytes;
        self.spans.as_chunks().0.iter().map(move |pair: &[Span; 2]| {
            (pair[0].slice(bytes).unwrap_or_default(), pair[1].slice(bytes).unwrap_or_default())
        })
    }

    /// Returns argument `i`, or an empty slice past the end. Handlers run after the arity check.
    #[inline]
    pub fn arg(&self, i: usize) -> &'a [u8] {
        self.get(i).unwrap_or_default()
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &'a [u8]> + use<'a> {
        let request = *self;
        (0..request.len()).map(move |i| request.arg(i))
    }

    /// Returns the request without its first `n` arguments.
    pub fn skip(&self, n: usize) -> Request<'a> {
        Request { bytes: self.bytes, spans: self.spans.get(n..).unwrap_or_default() }
    }

    /// Returns only the first `n` arguments.
    pub fn take(&self, n: usize) -> Request<'a> {
        Request { bytes: self.bytes, spans: self.spans.get(..n).unwrap_or(self.spans) }
    }
}

/// A request that owns its bytes, for later execution.
#[derive(Debug, Default)]
pub struct OwnedRequest {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl OwnedRequest {
    /// Creates a request without arguments, and with space for some.
    pub fn with_capacity(args: usize, bytes: usize) -> OwnedRequest {
        OwnedRequest { bytes: Vec::with_capacity(bytes), spans: Vec::with_capacity(args) }
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    pub fn push(&mut self, arg: &[u8]) {
        self.spans.push(Span { start: self.bytes.len() as u32, len: arg.len() as u32 });
        self.bytes.extend_from_slice(arg);
    }

    /// Appends the arguments of a request, so that many requests share one buffer. Returns their
    /// positions.
    #[inline]
    pub fn append(&mut self, request: Request<'_>) -> Range<usize> {
        let (from, to) = (request.spans.first().map_or(0, |first| first.start), self.bytes.len() as u32);
        self.bytes.extend_from_slice(&request.bytes[from as usize..][..request.extent()]);
        self.spans.extend(request.spans.iter().map(|span| Span { start: span.start - from + to, len: span.len }));
        self.spans.len() - request.len()..self.spans.len()
    }

    /// Returns the request that consists of the arguments at these positions.
    #[inline]
    pub fn slice(&self, args: Range<usize>) -> Request<'_> {
        Request { bytes: &self.bytes, spans: &self.spans[args] }
    }

    pub fn new(request: Request<'_>) -> OwnedRequest {
        // Copy one range, including the few framing bytes between the arguments.
        let start = request.spans.first().map_or(0, |first| first.start);
        let bytes = request.bytes.get(start as usize..start as usize + request.extent()).unwrap_or_default();
        OwnedRequest {
            bytes: bytes.to_vec(),
            spans: request.spans.iter().map(|span| Span { start: span.start - start, len: span.len }).collect(),
        }
    }

    /// Builds a request from arguments that did not come from a client.
    pub fn from_args(args: &[Vec<u8>]) -> OwnedRequest {
        let mut owned = OwnedRequest { bytes: args.concat(), spans: Vec::with_capacity(args.len()) };
        let mut start = 0;
        for arg in args {
            owned.spans.push(Span { start, len: arg.len() as u32 });
            start += arg.len() as u32;
        }
        owned
    }

    pub fn request(&self) -> Request<'_> {
        Request { bytes: &self.bytes, spans: &self.spans }
    }

    /// Returns the memory used, in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len() + self.spans.len() * size_of::<Span>() + size_of::<OwnedRequest>()
    }
}

impl std::fmt::Debug for Request<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter().map(|arg| arg.escape_ascii().to_string())).finish()
    }
}

/// The result of decoding the bytes received so far.
#[derive(Debug)]
pub enum Decoded<'a> {
    /// More bytes are needed.
    Incomplete,
    Request(Request<'a>),
    Rejected(Oversized),
}

#[derive(Clone, Copy, Debug)]
enum DecoderState {
    /// Between requests.
    Start,
    /// Before the next bulk header of an array with `left` elements remaining.
    BulkHeader {
        left: u32,
    },
    /// In the data of the first of `left` remaining elements.
    BulkData {
        left: u32,
        len: u32,
    },
    /// Skipping the first of `left` remaining elements, of which `bytes_left` bytes remain,
    /// including CR LF.
    SkipData {
        left: u32,
        bytes_left: u64,
    },
    SkipHeader {
        left: u32,
    },
    /// A protocol error ended the stream.
    Failed(ProtocolError),
}

/// Splits a connection's byte stream into requests.
#[derive(Debug)]
pub struct Decoder {
    buf: Vec<u8>,
    /// Offset of the current request in `buf`. Its spans are relative to this.
    start: usize,
    /// Everything before this offset has been parsed.
    cursor: usize,
    /// Everything before this offset has been searched for a line end.
    searched: usize,
    state: DecoderState,
    spans: Vec<Span>,
    /// Unquoted arguments of an inline command.
    inline: Vec<u8>,
    oversized: Option<Oversized>,
    /// Size of the last receive, which decides the space offered to the next.
    received: usize,
}

impl Default for Decoder {
    fn default() -> Decoder {
        Decoder::new()
    }
}

enum StepResult {
    Continue,
    Incomplete,
    Array,
    Inline,
    Rejected(Oversized),
}

impl Decoder {
    pub fn new() -> Decoder {
        Decoder {
            buf: Vec::new(),
            start: 0,
            cursor: 0,
            searched: 0,
            state: DecoderState::Start,
            spans: Vec::new(),
            inline: Vec::new(),
            oversized: None,
            received: 0,
        }
    }

    /// Copies `bytes` to the end of the buffer.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.compact();
        self.buf.extend_from_slice(bytes);
    }

    /// Takes the buffer, with free space for a receive after its contents. Return it with
    /// [`Decoder::return_buffer`].
    pub fn take_buffer(&mut self) -> Vec<u8> {
        self.compact();
        let space = self.received.next_power_of_two().saturating_mul(2).clamp(RECEIVE_SPACE_MIN, RECEIVE_SPACE_MAX);
        if self.buf.is_empty() && self.buf.capacity() > space.max(IDLE_CAPACITY_MAX) {
            self.buf = Vec::new();
        }
        if self.buf.is_empty() && self.buf.capacity() > space.saturating_mul(4) {
            self.buf = Vec::with_capacity(space);
        }
        if self.buf.capacity() - self.buf.len() < space {
            self.buf.reserve_exact(self.growth(space));
        }
        std::mem::take(&mut self.buf)
    }

    /// Takes the buffer back after `received` bytes were appended to it.
    #[inline]
    pub fn return_buffer(&mut self, buf: Vec<u8>, received: usize) {
        self.buf = buf;
        self.received = received;
    }

    /// Returns the number of buffered bytes that have not been parsed.
    pub fn buffered(&self) -> usize {
        self.buf.len() - self.cursor
    }

    /// Returns the allocated memory, in bytes.
    pub fn capacity(&self) -> usize {
        self.buf.capacity() + self.inline.capacity() + self.spans.capacity() * size_of::<Span>()
    }

    /// Collects the likely keys of buffered requests. See [`look_ahead`].
    pub fn peek_keys<'a>(&'a self, keys: &mut [&'a [u8]]) -> usize {
        match self.state {
            DecoderState::Start => look_ahead(self.buf.get(self.cursor..).unwrap_or_default(), keys),
            _ => 0,
        }
    }

    /// Whether part of a request has arrived.
    pub fn has_partial_request(&self) -> bool {
        !matches!(self.state, DecoderState::Start) || self.cursor < self.buf.len()
    }

    /// Returns how much to grow a full buffer, at least `space`. Growth follows the bytes received,
    /// so announcing a long value reserves no memory. Each step copies the buffer, so a large
    /// request grows in few steps, and the last copies only a small part of it.
    fn growth(&self, space: usize) -> usize {
        let filled = self.buf.len();
        let (missing, elements_left) = match self.state {
            DecoderState::BulkData { left, len } => {
                ((self.cursor + len as usize + 2).saturating_sub(filled), left as usize - 1)
            }
            DecoderState::BulkHeader { left } => (0, left as usize),
            _ => return space,
        };
        if filled < LARGE_BUFFER_LEN {
            return space.max(filled.min(missing));
        }
        // Expect the remaining elements to be as long as those so far, or slightly longer.
        let expected = (self.cursor / self.spans.len().max(1)).saturating_mul(elements_left);
        let margin = if elements_left > 0 { filled / 8 } else { 0 };
        let mut size =
            (filled + missing + margin + 2 * RECEIVE_SPACE_MAX).saturating_add(expected).saturating_add(expected / 8);
        while size > LARGE_GROWTH * filled {
            size /= LARGE_GROWTH / 2;
        }
        size - filled
    }

    /// Frees the buffer of a large request that has been handled, so that it is not held while the
    /// reply is awaited.
    pub fn free_large_request(&mut self) {
        if self.cursor - self.start >= LARGE_BUFFER_LEN && matches!(self.state, DecoderState::Start) {
            self.buf = self.buf.split_off(self.cursor);
            (self.start, self.cursor, self.searched) = (0, 0, 0);
            self.release();
        }
    }

    /// Drops the bytes of requests that were already returned.
    fn compact(&mut self) {
        self.release();
        if self.start == 0 {
            return;
        }
        self.buf.drain(..self.start);
        self.cursor -= self.start;
        self.searched = self.searched.saturating_sub(self.start);
        self.start = 0;
    }

    /// Releases the request that was returned last.
    fn release(&mut self) {
        if !matches!(self.state, DecoderState::Start) {
            return;
        }
        self.start = self.cursor;
        self.spans.clear();
        self.inline.clear();
        if self.spans.capacity() > IDLE_SPANS_MAX {
            self.spans = Vec::new();
        }
        if self.inline.capacity() > RECEIVE_SPACE_MIN {
            self.inline = Vec::new();
        }
    }

    /// Returns the next request, if it is complete. After an error, every call returns that error.
    #[inline(always)]
    pub fn next(&mut self, limits: &Limits) -> Result<Decoded<'_>, ProtocolError> {
        if let DecoderState::Start = self.state
            && self.spans.capacity() <= IDLE_SPANS_MAX
            && self.inline.is_empty()
        {
            self.start = self.cursor;
            self.spans.clear();
            if self.cursor == self.buf.len() {
                return Ok(Decoded::Incomplete);
            }
            if self.try_fast_path(limits) {
                return Ok(Decoded::Request(self.array()));
            }
        }
        self.next_incremental(limits)
    }

    #[inline(always)]
    fn array(&self) -> Request<'_> {
        Request { bytes: self.buf.get(self.start..self.cursor).unwrap_or_default(), spans: &self.spans }
    }

    #[inline(never)]
    fn next_incremental(&mut self, limits: &Limits) -> Result<Decoded<'_>, ProtocolError> {
        self.release();
        loop {
            let step = match self.state {
                DecoderState::Start => self.step_start(limits),
                DecoderState::BulkHeader { left } => self.step_bulk_header(left, limits),
                DecoderState::BulkData { left, len } => self.step_bulk_data(left, len),
                DecoderState::SkipHeader { left } => self.step_skip_header(left, limits),
                DecoderState::SkipData { left, bytes_left } => Ok(self.step_skip_data(left, bytes_left)),
                DecoderState::Failed(error) => return Err(error),
            };
            match step {
                Ok(StepResult::Continue) => {}
                Ok(StepResult::Incomplete) => return Ok(Decoded::Incomplete),
                Ok(StepResult::Rejected(oversized)) => return Ok(Decoded::Rejected(oversized)),
                Ok(StepResult::Array) => return Ok(Decoded::Request(self.array())),
                Ok(StepResult::Inline) => {
                    return Ok(Decoded::Request(Request { bytes: &self.inline, spans: &self.spans }));
                }
                Err(error) => {
                    self.state = DecoderState::Failed(error);
                    self.buf = Vec::new();
                    self.spans = Vec::new();
                    (self.start, self.cursor, self.searched) = (0, 0, 0);
                    return Err(error);
                }
            }
        }
    }

    fn step_start(&mut self, limits: &Limits) -> Result<StepResult, ProtocolError> {
        match self.buf.get(self.cursor).copied() {
            None => Ok(StepResult::Incomplete),
            Some(b'*') => self.step_count(limits),
            Some(_) => self.step_inline(limits),
        }
    }

    /// The fast path: parses a complete request in the usual form at once. Otherwise returns false
    /// and consumes nothing.
    #[inline(always)]
    fn try_fast_path(&mut self, limits: &Limits) -> bool {
        let unparsed = self.buf.get(self.cursor..).unwrap_or_default();
        let len_max = (limits.bulk_len as usize).min(limits.stored_bulk_len);
        let spans = &mut self.spans;
        let mut take = || {
            let (count, mut rest) =
                parse_header_fast(unparsed, b'*').filter(|(count, _)| (1..=FAST_PATH_ARGS_MAX).contains(count))?;
            for _ in 0..count {
                let (len, value) = parse_header_fast(rest, b'$').filter(|(len, _)| *len <= len_max)?;
                spans.push(Span { start: (unparsed.len() - value.len()) as u32, len: len as u32 });
                rest = value.get(len..)?.strip_prefix(b"\r\n")?;
            }
            Some(unparsed.len() - rest.len()).filter(|len| *len <= limits.stored_request_len)
        };
        let len = if limits.authenticated { take() } else { None };
        match len {
            Some(len) => self.advance(len),
            None => self.spans.clear(),
        }
        len.is_some()
    }

    fn step_count(&mut self, limits: &Limits) -> Result<StepResult, ProtocolError> {
        let Some(line) = self.header(limits, ProtocolError::CountLineTooBig, ProtocolError::InvalidCount)? else {
            return Ok(StepResult::Incomplete);
        };
        let count = parse_i64(line.get(1..).unwrap_or_default()).ok_or(ProtocolError::InvalidCount)?;
        let line_len = line.len();
        if count > ARGS_MAX {
            return Err(ProtocolError::InvalidCount);
        }
        if count > UNAUTHENTICATED_ARGS_MAX && !limits.authenticated {
            return Err(ProtocolError::UnauthenticatedCount);
        }
        self.advance(line_len + 2);
        if count <= 0 {
            // Redis ignores an empty or null array.
            self.start = self.cursor;
            return Ok(StepResult::Continue);
        }
        self.state = DecoderState::BulkHeader { left: count as u32 };
        Ok(StepResult::Continue)
    }

    fn step_bulk_header(&mut self, left: u32, limits: &Limits) -> Result<StepResult, ProtocolError> {
        let Some(len) = self.bulk_len(limits)? else { return Ok(StepResult::Incomplete) };
        let request_len = self.cursor - self.start;
        if len > limits.stored_bulk_len as u64 {
            self.reject(Oversized::Bulk { len, max: limits.stored_bulk_len as u64 });
        } else if request_len as u64 + len > limits.stored_request_len as u64 {
            self.reject(Oversized::Request { max: limits.stored_request_len as u64 });
        }
        self.state = match self.oversized {
            Some(_) => DecoderState::SkipData { left, bytes_left: len + 2 },
            None => DecoderState::BulkData { left, len: len as u32 },
        };
        Ok(StepResult::Continue)
    }

    /// Parses and consumes `$<len>\r\n`.
    fn bulk_len(&mut self, limits: &Limits) -> Result<Option<u64>, ProtocolError> {
        let Some(line) = self.header(limits, ProtocolError::BulkLineTooBig, ProtocolError::InvalidBulkLen)? else {
            return Ok(None);
        };
        match line {
            [b'$', digits @ ..] => {
                let len = parse_i64(digits).ok_or(ProtocolError::InvalidBulkLen)?;
                if len < 0 || len > limits.bulk_len {
                    return Err(ProtocolError::InvalidBulkLen);
                }
                if len > UNAUTHENTICATED_BULK_LEN_MAX && !limits.authenticated {
                    return Err(ProtocolError::UnauthenticatedBulkLen);
                }
                let line_len = line.len();
                self.advance(line_len + 2);
                Ok(Some(len as u64))
            }
            [got, ..] => Err(ProtocolError::ExpectedBulk { got: *got }),
            [] => Err(ProtocolError::ExpectedBulk { got: b'\r' }),
        }
    }

    fn step_bulk_data(&mut self, left: u32, len: u32) -> Result<StepResult, ProtocolError> {
        let end = self.cursor + len as usize;
        match self.buf.get(end..end + 2) {
            None => return Ok(StepResult::Incomplete),
            Some(b"\r\n") => {}
            // Redis skips these two bytes unchecked. The peer's length is wrong, so the rest would
            // be misparsed.
            Some(_) => return Err(ProtocolError::InvalidBulkLen),
        }
        let start = (self.cursor - self.start) as u32;
        self.spans.push(Span { start, len });
        self.advance(len as usize + 2);
        Ok(self.after_element(left))
    }

    fn step_skip_header(&mut self, left: u32, limits: &Limits) -> Result<StepResult, ProtocolError> {
        let Some(len) = self.bulk_len(limits)? else { return Ok(StepResult::Incomplete) };
        self.state = DecoderState::SkipData { left, bytes_left: len + 2 };
        Ok(StepResult::Continue)
    }

    fn step_skip_data(&mut self, left: u32, bytes_left: u64) -> StepResult {
        let available = (self.buf.len() - self.cursor) as u64;
        let skipped = available.min(bytes_left);
        self.advance(skipped as usize);
        self.start = self.cursor;
        if skipped < bytes_left {
            self.state = DecoderState::SkipData { left, bytes_left: bytes_left - skipped };
            self.buf.clear();
            (self.start, self.cursor, self.searched) = (0, 0, 0);
            return StepResult::Incomplete;
        }
        self.after_element(left)
    }

    fn after_element(&mut self, left: u32) -> StepResult {
        let left = left - 1;
        match (self.oversized, left) {
            (None, 0) => {
                self.state = DecoderState::Start;
                StepResult::Array
            }
            (Some(oversized), 0) => {
                self.state = DecoderState::Start;
                self.oversized = None;
                StepResult::Rejected(oversized)
            }
            (None, _) => {
                self.state = DecoderState::BulkHeader { left };
                StepResult::Continue
            }
            (Some(_), _) => {
                self.state = DecoderState::SkipHeader { left };
                StepResult::Continue
            }
        }
    }

    /// Discards the buffered part of this request. The rest is skipped as it arrives.
    fn reject(&mut self, oversized: Oversized) {
        self.oversized = Some(oversized);
        self.spans = Vec::new();
        self.buf = self.buf.split_off(self.cursor);
        (self.start, self.cursor, self.searched) = (0, 0, 0);
    }

    fn step_inline(&mut self, limits: &Limits) -> Result<StepResult, ProtocolError> {
        let max = if limits.authenticated { LINE_LEN_MAX } else { UNAUTHENTICATED_LINE_LEN_MAX };
        let Some(len) = self.find(b'\n', max).map_err(|TooLong| ProtocolError::InlineTooBig)? else {
            return Ok(StepResult::Incomplete);
        };
        let line = self.buf.get(self.cursor..self.cursor + len).unwrap_or_default();
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let spans = &mut self.spans;
        inline::split(line, &mut self.inline, |start, end| {
            spans.push(Span { start: start as u32, len: (end - start) as u32 });
        })
        .map_err(|inline::Unbalanced| ProtocolError::UnbalancedQuotes)?;
        self.advance(len + 1);
        if self.spans.is_empty() {
            self.start = self.cursor;
            return Ok(StepResult::Continue);
        }
        Ok(StepResult::Inline)
    }

    /// Returns the current header line without its CR LF, once it is complete.
    fn header(
        &mut self,
        limits: &Limits,
        too_long: ProtocolError,
        bad_end: ProtocolError,
    ) -> Result<Option<&[u8]>, ProtocolError> {
        let max = if limits.authenticated { LINE_LEN_MAX } else { UNAUTHENTICATED_LINE_LEN_MAX };
        let Some(len) = self.find(b'\r', max).map_err(|TooLong| too_long)? else { return Ok(None) };
        match self.buf.get(self.cursor + len + 1) {
            None => Ok(None),
            Some(b'\n') => Ok(self.buf.get(self.cursor..self.cursor + len)),
            // Redis skips this byte unchecked. Any other byte means that the peer's framing is
            // wrong.
            Some(_) => Err(bad_end),
        }
    }

    /// Returns the distance to the next `byte`, if it has arrived. Each byte is searched once.
    fn find(&mut self, byte: u8, max: usize) -> Result<Option<usize>, TooLong> {
        let from = self.searched.max(self.cursor);
        let until = self.buf.len().min(self.cursor + max + 1);
        let window = self.buf.get(from..until).unwrap_or_default();
        match memchr::memchr(byte, window) {
            Some(offset) => {
                // The same line is searched again if only its LF is missing.
                self.searched = from + offset;
                Ok(Some(from + offset - self.cursor))
            }
            None if self.buf.len() - self.cursor > max => Err(TooLong),
            None => {
                self.searched = until;
                Ok(None)
            }
        }
    }

    #[inline]
    fn advance(&mut self, bytes: usize) {
        self.cursor += bytes;
        self.searched = self.cursor;
    }
}

struct TooLong;

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;
