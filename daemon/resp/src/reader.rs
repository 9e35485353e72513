//! Parses RESP replies, for clients such as the benchmark's socket mode and the tests.
//!
//! Guards: a reply's depth and length are bounded, so a broken server cannot exhaust the client's
//! memory or stack.

use std::fmt;

const DEPTH_MAX: usize = 32;
const LINE_LEN_MAX: usize = 64 << 10;
const LEN_MAX: i64 = 1 << 30;

/// One element of a reply.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    Simple(Vec<u8>),
    Error(Vec<u8>),
    Integer(i64),
    Bulk(Vec<u8>),
    /// `$-1`, `*-1` or `_`.
    Null,
    Array(Vec<Value>),
    Map(Vec<(Value, Value)>),
    Set(Vec<Value>),
    Push(Vec<Value>),
    Boolean(bool),
    /// The digits as they were sent.
    Double(Vec<u8>),
    Verbatim(Vec<u8>),
}

impl Value {
    pub fn is_error(&self) -> bool {
        matches!(self, Value::Error(_))
    }

    /// Returns the bytes of any string type.
    pub fn as_bytes(&self) -> Option<&[u8]> {
        match self {
            Value::Simple(bytes) | Value::Error(bytes) | Value::Bulk(bytes) | Value::Verbatim(bytes) => Some(bytes),
            _ => None,
        }
    }

    pub fn as_integer(&self) -> Option<i64> {
        match self {
            Value::Integer(n) => Some(*n),
            _ => None,
        }
    }

    pub fn as_array(&self) -> Option<&[Value]> {
        match self {
            Value::Array(items) | Value::Set(items) | Value::Push(items) => Some(items),
            _ => None,
        }
    }
}

/// Why a reply could not be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadReply(pub &'static str);

impl fmt::Display for BadReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot parse the server's reply: {}", self.0)
    }
}

impl std::error::Error for BadReply {}

/// Splits a byte stream into replies.
#[derive(Default, Debug)]
pub struct ReplyReader {
    buf: Vec<u8>,
    start: usize,
    /// Bytes of the current reply that hold complete elements, so that a long reply is not
    /// rescanned from its start.
    scanned: usize,
    /// Number of elements remaining at each open nesting level.
    remaining: Vec<u64>,
}

impl ReplyReader {
    pub fn new() -> ReplyReader {
        ReplyReader::default()
    }

    pub fn feed(&mut self, bytes: &[u8]) {
        if self.start > 0 && self.start >= self.buf.len() / 2 {
            self.buf.drain(..self.start);
            self.start = 0;
        }
        self.buf.extend_from_slice(bytes);
    }

    /// Returns the next reply, if it is complete.
    pub fn next_value(&mut self) -> Result<Option<Value>, BadReply> {
        Ok(match self.next_raw()? {
            Some(bytes) => Some(parse_reply(&bytes)?),
            None => None,
        })
    }

    /// Returns the bytes of the next reply, if it is complete.
    pub fn next_raw(&mut self) -> Result<Option<Vec<u8>>, BadReply> {
        if !self.scan()? {
            return Ok(None);
        }
        let end = self.start + self.scanned;
        let bytes = self.buf.get(self.start..end).unwrap_or_default().to_vec();
        self.skip(end);
        Ok(Some(bytes))
    }

    /// Skips the next reply and returns whether it was an error, or `None` if it is incomplete.
    pub fn next_is_error(&mut self) -> Result<Option<bool>, BadReply> {
        if !self.scan()? {
            return Ok(None);
        }
        let is_error = self.buf.get(self.start) == Some(&b'-');
        self.skip(self.start + self.scanned);
        Ok(Some(is_error))
    }

    fn skip(&mut self, end: usize) {
        self.start = end;
        self.scanned = 0;
        if self.start == self.buf.len() {
            self.buf.clear();
            self.start = 0;
        }
    }

    /// Scans complete elements. Returns true at the end of the reply.
    fn scan(&mut self) -> Result<bool, BadReply> {
        loop {
            let rest = self.buf.get(self.start + self.scanned..).unwrap_or_default();
            let Some(element) = parse_element(rest)? else { return Ok(false) };
            self.scanned += element.len;
            if let Some(level) = self.remaining.last_mut() {
                *level -= 1;
            }
            if element.children > 0 {
                if self.remaining.len() == DEPTH_MAX {
                    return Err(BadReply("nesting is too deep"));
                }
                self.remaining.push(element.children);
            }
            while self.remaining.last() == Some(&0) {
                self.remaining.pop();
            }
            if self.remaining.is_empty() {
                return Ok(true);
            }
        }
    }
}

/// One element without its children, and the number of children that follow.
struct Element<'a> {
    type_byte: u8,
    line: &'a [u8],
    data: &'a [u8],
    null: bool,
    len: usize,
    children: u64,
}

fn parse_element(bytes: &[u8]) -> Result<Option<Element<'_>>, BadReply> {
    let Some(line_end) = memchr::memchr(b'\r', bytes.get(..bytes.len().min(LINE_LEN_MAX)).unwrap_or_default()) else {
        return if bytes.len() > LINE_LEN_MAX { Err(BadReply("a line is too long")) } else { Ok(None) };
    };
    match bytes.get(line_end + 1) {
        None => return Ok(None),
        Some(b'\n') => {}
        Some(_) => return Err(BadReply("a line does not end with CR LF")),
    }
    let header_len = line_end + 2;
    let [type_byte, line @ ..] = bytes.get(..line_end).unwrap_or_default() else {
        return Err(BadReply("empty line"));
    };
    let mut element = Element { type_byte: *type_byte, line, data: &[], null: false, len: header_len, children: 0 };
    match type_byte {
        b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => {}
        b'$' | b'=' => match parse_length(line)? {
            None => element.null = true,
            Some(len) => {
                let end = header_len + len as usize;
                if bytes.len() < end + 2 {
                    return Ok(None);
                }
                if bytes.get(end..end + 2) != Some(b"\r\n") {
                    return Err(BadReply("a string does not end with CR LF"));
                }
                element.data = bytes.get(header_len..end).unwrap_or_default();
                element.len = end + 2;
            }
        },
        b'*' | b'~' | b'>' => match parse_length(line)? {
            None => element.null = true,
            Some(len) => element.children = len,
        },
        b'%' => match parse_length(line)? {
            None => element.null = true,
            Some(len) => element.children = 2 * len,
        },
        _ => return Err(BadReply("unknown type byte")),
    }
    Ok(Some(element))
}

fn parse_length(line: &[u8]) -> Result<Option<u64>, BadReply> {
    match super::parse_i64(line) {
        Some(-1) => Ok(None),
        Some(len @ 0..=LEN_MAX) => Ok(Some(len as u64)),
        _ => Err(BadReply("invalid length")),
    }
}

/// Parses the complete reply in `bytes`. The scan has already bounded its depth.
fn parse_reply(bytes: &[u8]) -> Result<Value, BadReply> {
    let (value, rest) = parse(bytes, 0)?;
    if rest.is_empty() { Ok(value) } else { Err(BadReply("trailing bytes after the reply")) }
}

fn parse(bytes: &[u8], depth: usize) -> Result<(Value, &[u8]), BadReply> {
    if depth > DEPTH_MAX {
        return Err(BadReply("nesting is too deep"));
    }
    let element = parse_element(bytes)?.ok_or(BadReply("the reply is truncated"))?;
    let mut rest = bytes.get(element.len..).unwrap_or_default();
    if element.null {
        return Ok((Value::Null, rest));
    }
    let mut children = Vec::new();
    for _ in 0..element.children {
        let (child, after) = parse(rest, depth + 1)?;
        children.push(child);
        rest = after;
    }
    let value = match element.type_byte {
        b'+' => Value::Simple(element.line.to_vec()),
        b'-' => Value::Error(element.line.to_vec()),
        b':' => Value::Integer(super::parse_i64(element.line).ok_or(BadReply("invalid integer"))?),
        b'_' => Value::Null,
        b'#' => Value::Boolean(element.line == b"t"),
        b',' | b'(' => Value::Double(element.line.to_vec()),
        b'$' => Value::Bulk(element.data.to_vec()),
        b'=' => Value::Verbatim(element.data.get(4..).unwrap_or_default().to_vec()),
        b'~' => Value::Set(children),
        b'>' => Value::Push(children),
        b'%' => {
            let mut pairs = Vec::with_capacity(children.len() / 2);
            let mut children = children.into_iter();
            while let (Some(key), Some(value)) = (children.next(), children.next()) {
                pairs.push((key, value));
            }
            Value::Map(pairs)
        }
        _ => Value::Array(children),
    };
    Ok((value, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reply_type_is_parsed_in_any_chunking() {
        let bytes = b"+OK\r\n-ERR x\r\n:-3\r\n$2\r\nhi\r\n$-1\r\n*-1\r\n_\r\n*2\r\n*1\r\n:1\r\n$0\r\n\r\n%1\r\n+a\r\n#t\r\n~0\r\n,1.5\r\n=6\r\ntxt:hi\r\n>1\r\n+m\r\n";
        let expected = [
            Value::Simple(b"OK".to_vec()),
            Value::Error(b"ERR x".to_vec()),
            Value::Integer(-3),
            Value::Bulk(b"hi".to_vec()),
            Value::Null,
            Value::Null,
            Value::Null,
            Value::Array(vec![Value::Array(vec![Value::Integer(1)]), Value::Bulk(vec![])]),
            Value::Map(vec![(Value::Simple(b"a".to_vec()), Value::Boolean(true))]),
            Value::Set(vec![]),
            Value::Double(b"1.5".to_vec()),
            Value::Verbatim(b"hi".to_vec()),
            Value::Push(vec![Value::Simple(b"m".to_vec())]),
        ];
        for chunk_len in [1, 2, 3, 7, bytes.len()] {
            let mut reader = ReplyReader::new();
            let mut got = Vec::new();
            for chunk in bytes.chunks(chunk_len) {
                reader.feed(chunk);
                while let Some(value) = reader.next_value().unwrap() {
                    got.push(value);
                }
            }
            assert_eq!(got, expected, "in chunks of {chunk_len}");
        }
    }

    #[test]
    fn malformed_replies_are_errors() {
        for bytes in [&b"?\r\n"[..], b"$x\r\n", b"$1\r\nabc", b"*-2\r\n", b"+a\rb", b"\r\n"] {
            let mut reader = ReplyReader::new();
            reader.feed(bytes);
            assert!(reader.next_value().is_err(), "{}", bytes.escape_ascii());
        }
        let mut reader = ReplyReader::new();
        reader.feed(&b"*1\r\n".repeat(100));
        assert_eq!(reader.next_value(), Err(BadReply("nesting is too deep")));
    }
}
