//! Encodes replies in RESP2 or RESP3, whichever the client chose.
//!
//! Guards: every writer of an unbounded reply appends exactly one well-formed element; an error's
//! text cannot break out of its line.

/// The protocol version of one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Protocol {
    #[default]
    Resp2,
    Resp3,
}

impl Protocol {
    pub fn number(self) -> i64 {
        match self {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }
}

/// How a reply is encoded: as RESP for a client, or with the same elements for a reader in this
/// process (`direct.rs`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplyFormat {
    pub protocol: Protocol,
    pub is_direct: bool,
}

impl ReplyFormat {
    pub fn is_resp3(self) -> bool {
        self.protocol == Protocol::Resp3
    }
}

impl From<Protocol> for ReplyFormat {
    fn from(protocol: Protocol) -> ReplyFormat {
        ReplyFormat { protocol, is_direct: false }
    }
}

/// Integral values up to this are written with all their digits, because clients parse them as
/// integers.
const INTEGRAL_MAX: f64 = (1u64 << 62) as f64;

/// Formats the shortest decimal that round-trips. An integral value is written with all its digits.
pub fn double_text(value: f64) -> String {
    if value.fract() == 0.0 && value.abs() <= INTEGRAL_MAX {
        // Redis keeps the sign of -0 here.
        return if value == 0.0 && value.is_sign_negative() { "-0".to_owned() } else { (value as i64).to_string() };
    }
    if value.is_nan() {
        "nan".to_owned()
    } else if value.is_infinite() {
        if value > 0.0 { "inf" } else { "-inf" }.to_owned()
    } else {
        let scientific = format!("{value:e}");
        match uses_fixed_notation(&scientific) {
            true => format!("{value}"),
            false if scientific.contains("e-") => scientific,
            false => scientific.replace('e', "e+"),
        }
    }
}

/// Whether Redis writes this number without an exponent: it has at most seven trailing zeros or six
/// digits after the point, or its magnitude is near 1.
fn uses_fixed_notation(scientific: &str) -> bool {
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    let last_digit_exponent = exponent + 1 - digits;
    (-6..=7).contains(&last_digit_exponent) || (last_digit_exponent < 0 && exponent.abs() < 4)
}

/// Appends reply elements to a buffer.
pub struct Reply<'a> {
    out: &'a mut Vec<u8>,
    form: ReplyFormat,
    /// Strings are dropped once the buffer is longer than this.
    len_max: usize,
    /// The bytes of strings that were written beyond `len_max`, with their headers.
    trailing_bytes: u32,
    is_truncated: bool,
}

/// After a string that fills a bounded reply, this much may still follow: the rest of its entry, such as a score.
const TRAILING_BYTES_MAX: u32 = 64 << 10;

impl<'a> Reply<'a> {
    pub fn new(out: &'a mut Vec<u8>, form: impl Into<ReplyFormat>) -> Reply<'a> {
        Reply { out, form: form.into(), len_max: usize::MAX, trailing_bytes: 0, is_truncated: false }
    }

    /// A writer that drops further strings once it has written more than `bytes`. The caller must
    /// discard a reply that [`Reply::is_truncated`].
    #[inline]
    pub fn bounded(out: &'a mut Vec<u8>, form: ReplyFormat, bytes: u64) -> Reply<'a> {
        let len_max = out.len().saturating_add(usize::try_from(bytes).unwrap_or(usize::MAX));
        Reply { out, form, len_max, trailing_bytes: 0, is_truncated: false }
    }

    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    /// Whether it has written more than its bound.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.out.len() > self.len_max
    }

    #[cold]
    fn admits_trailing(&mut self, len: usize) -> bool {
        self.trailing_bytes = self.trailing_bytes.saturating_add(u32::try_from(len + 16).unwrap_or(u32::MAX));
        self.is_truncated = self.trailing_bytes > TRAILING_BYTES_MAX;
        !self.is_truncated
    }

    /// The bytes that it may write before it is full.
    pub fn room(&self) -> usize {
        self.len_max.saturating_sub(self.out.len())
    }

    pub fn protocol(&self) -> Protocol {
        self.form.protocol
    }

    pub fn form(&self) -> ReplyFormat {
        self.form
    }

    #[inline]
    pub fn ok(&mut self) {
        if self.form.is_direct {
            return self.simple("OK");
        }
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// Writes a simple string. `text` comes from the server and must not contain CR or LF.
    pub fn simple(&mut self, text: &str) {
        debug_assert!(!text.contains(['\r', '\n']));
        self.line(b'+', text.as_bytes());
    }

    /// Writes an error. `text` starts with its code (`ERR …`). Trailing CR and LF are trimmed, and
    /// others become spaces.
    pub fn error(&mut self, text: &[u8]) {
        let text = text.trim_ascii_end_of_lines();
        if memchr::memchr2(b'\r', b'\n', text).is_none() {
            return self.line(b'-', text);
        }
        let blank = |byte: &u8| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte };
        self.line(b'-', &text.iter().map(blank).collect::<Vec<u8>>());
    }

    #[inline]
    pub fn integer(&mut self, n: i64) {
        self.header(b':', n);
    }

    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        if self.is_full() && !self.admits_trailing(bytes.len()) {
            return;
        }
        self.out.reserve(bytes.len() + 24);
        self.header(b'$', bytes.len() as i64);
        self.out.extend_from_slice(bytes);
        self.terminate();
    }

    pub fn null(&mut self) {
        self.write_null(b"$-1\r\n");
    }

    pub fn null_array(&mut self) {
        self.write_null(b"*-1\r\n");
    }

    /// Starts an array of `len` elements.
    pub fn array(&mut self, len: usize) {
        self.header(b'*', len as i64);
    }

    /// Starts a map of `len` key-value pairs.
    pub fn map(&mut self, len: usize) {
        match self.form.protocol {
            Protocol::Resp2 => self.header(b'*', 2 * len as i64),
            Protocol::Resp3 => self.header(b'%', len as i64),
        }
    }

    /// Starts a set of `len` distinct elements.
    pub fn set(&mut self, len: usize) {
        match self.form.protocol {
            Protocol::Resp2 => self.header(b'*', len as i64),
            Protocol::Resp3 => self.header(b'~', len as i64),
        }
    }

    /// Starts an out-of-band push message of `len` elements.
    pub fn push(&mut self, len: usize) {
        match self.form.protocol {
            Protocol::Resp2 => self.header(b'*', len as i64),
            Protocol::Resp3 => self.header(b'>', len as i64),
        }
    }

    pub fn boolean(&mut self, value: bool) {
        match self.form.protocol {
            Protocol::Resp2 => self.integer(i64::from(value)),
            Protocol::Resp3 => self.line(b'#', if value { b"t" } else { b"f" }),
        }
    }

    pub fn double(&mut self, value: f64) {
        // Most scores are integers, which need no allocation.
        if (1.0..=INTEGRAL_MAX).contains(&value) && value as i64 as f64 == value {
            return self.number(itoa::Buffer::new().format(value as i64));
        }
        self.number(&double_text(value));
    }

    /// Writes a double that is already formatted.
    pub fn number(&mut self, text: &str) {
        match self.form.protocol {
            Protocol::Resp2 => self.bulk(text.as_bytes()),
            Protocol::Resp3 => self.line(b',', text.as_bytes()),
        }
    }

    /// Writes human-readable text. `format` is three letters, such as `txt`.
    pub fn verbatim(&mut self, format: &str, text: &[u8]) {
        debug_assert_eq!(format.len(), 3);
        match self.form.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                self.header(b'=', text.len() as i64 + 4);
                self.out.extend_from_slice(format.as_bytes());
                self.out.push(b':');
                self.out.extend_from_slice(text);
                self.terminate();
            }
        }
    }

    /// Makes room for this many more bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.out.reserve(bytes);
    }

    /// Appends a reply that is already encoded in this format.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    fn write_null(&mut self, resp2: &[u8]) {
        match self.form {
            ReplyFormat { is_direct: true, .. } => self.out.push(b'_'),
            ReplyFormat { protocol: Protocol::Resp2, .. } => self.out.extend_from_slice(resp2),
            ReplyFormat { protocol: Protocol::Resp3, .. } => self.out.extend_from_slice(b"_\r\n"),
        }
    }

    fn line(&mut self, type_byte: u8, text: &[u8]) {
        if self.form.is_direct {
            self.header(type_byte, text.len() as i64);
        } else {
            self.out.push(type_byte);
        }
        self.out.extend_from_slice(text);
        self.terminate();
    }

    #[inline(always)]
    fn header(&mut self, type_byte: u8, n: i64) {
        let digit = |n: i64| b'0' + (n % 10) as u8;
        match n {
            _ if self.form.is_direct => self.long_header(type_byte, n),
            0..10 => self.out.extend_from_slice(&[type_byte, digit(n), b'\r', b'\n']),
            10..100 => self.out.extend_from_slice(&[type_byte, digit(n / 10), digit(n), b'\r', b'\n']),
            100..1000 => {
                self.out.extend_from_slice(&[type_byte, digit(n / 100), digit(n / 10), digit(n), b'\r', b'\n'])
            }
            _ => self.long_header(type_byte, n),
        }
    }

    #[inline(never)]
    fn long_header(&mut self, type_byte: u8, n: i64) {
        self.out.push(type_byte);
        if self.form.is_direct {
            return self.out.extend_from_slice(&n.to_le_bytes());
        }
        self.out.extend_from_slice(itoa::Buffer::new().format(n).as_bytes());
        self.out.extend_from_slice(b"\r\n");
    }

    /// Terminates an element.
    #[inline]
    fn terminate(&mut self) {
        if !self.form.is_direct {
            self.out.extend_from_slice(b"\r\n");
        }
    }
}

trait TrimLines {
    fn trim_ascii_end_of_lines(&self) -> &[u8];
}

impl TrimLines for [u8] {
    fn trim_ascii_end_of_lines(&self) -> &[u8] {
        let end = self.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |last| last + 1);
        self.get(..end).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(protocol: Protocol, write: impl FnOnce(&mut Reply<'_>)) -> String {
        let mut out = Vec::new();
        write(&mut Reply::new(&mut out, protocol));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn each_element_in_both_protocols() {
        type Write = fn(&mut Reply<'_>);
        let cases: [(Write, &str, &str); 19] = [
            (|r| r.ok(), "+OK\r\n", "+OK\r\n"),
            (|r| r.simple("PONG"), "+PONG\r\n", "+PONG\r\n"),
            (|r| r.error(b"ERR no\r\n+OK\r\n"), "-ERR no  +OK\r\n", "-ERR no  +OK\r\n"),
            (|r| r.integer(-5), ":-5\r\n", ":-5\r\n"),
            (|r| r.bulk(b"a\r\n"), "$3\r\na\r\n\r\n", "$3\r\na\r\n\r\n"),
            (|r| r.null(), "$-1\r\n", "_\r\n"),
            (|r| r.null_array(), "*-1\r\n", "_\r\n"),
            (|r| r.array(2), "*2\r\n", "*2\r\n"),
            (|r| r.map(2), "*4\r\n", "%2\r\n"),
            (|r| r.set(2), "*2\r\n", "~2\r\n"),
            (|r| r.push(2), "*2\r\n", ">2\r\n"),
            (|r| r.boolean(true), ":1\r\n", "#t\r\n"),
            (|r| r.double(1.5), "$3\r\n1.5\r\n", ",1.5\r\n"),
            (|r| r.double(1e300), "$6\r\n1e+300\r\n", ",1e+300\r\n"),
            (|r| r.double(20190509102112650.0), "$17\r\n20190509102112648\r\n", ",20190509102112648\r\n"),
            (|r| r.double(0.0), "$1\r\n0\r\n", ",0\r\n"),
            (|r| r.double(f64::NEG_INFINITY), "$4\r\n-inf\r\n", ",-inf\r\n"),
            (|r| r.double(f64::NAN), "$3\r\nnan\r\n", ",nan\r\n"),
            (|r| r.verbatim("txt", b"hi"), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"),
        ];
        for (write, resp2, resp3) in cases {
            assert_eq!(written(Protocol::Resp2, write), resp2);
            assert_eq!(written(Protocol::Resp3, write), resp3);
        }
    }
}
