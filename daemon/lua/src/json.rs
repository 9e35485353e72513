//! JSON encoding and decoding for Redis's Lua library `cjson` 2.1, with the same options, output
//! and errors.
//!
//! Guards: decoding is bounded in depth, and encoding in length.

use super::numbers;
use super::owned_value::OwnedValue;

/// Maximum length in bytes of an encoded value.
const LEN_MAX: usize = 512 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InvalidNumbers {
    Reject,
    Allow,
    Null,
}

/// Options that scripts can set.
#[derive(Clone, PartialEq, Debug)]
pub struct Options {
    pub sparse_convert: bool,
    pub sparse_ratio: u32,
    pub sparse_safe: u32,
    pub encode_depth: u32,
    pub decode_depth: u32,
    pub encode_invalid: InvalidNumbers,
    pub decode_invalid: bool,
    pub precision: u32,
    pub keep_buffer: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            sparse_convert: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth: 1000,
            decode_depth: 1000,
            encode_invalid: InvalidNumbers::Reject,
            decode_invalid: true,
            precision: 14,
            keep_buffer: true,
        }
    }
}

// -- encoding

pub fn encode(value: &OwnedValue, options: &Options) -> Result<Vec<u8>, String> {
    let mut out = Vec::new();
    write(&mut out, value, options)?;
    Ok(out)
}

fn encode_error<T>(value: &OwnedValue, reason: &str) -> Result<T, String> {
    Err(format!("Cannot serialise {}: {reason}", value.type_name()))
}

fn write(out: &mut Vec<u8>, value: &OwnedValue, options: &Options) -> Result<(), String> {
    if out.len() > LEN_MAX {
        return encode_error(value, "the result is too long");
    }
    match value {
        OwnedValue::Nil | OwnedValue::Null => out.extend_from_slice(b"null"),
        OwnedValue::Boolean(flag) => out.extend_from_slice(if *flag { b"true" } else { b"false" }),
        OwnedValue::Number(number) => write_number(out, *number, options)?,
        OwnedValue::Text(text) => write_text(out, text),
        OwnedValue::List(items) => write_items(out, items.iter().map(Some), options)?,
        OwnedValue::Table(pairs) => match array_len(value, pairs, options)? {
            Some(len) => {
                let mut items = vec![None; len];
                for (key, item) in pairs {
                    if let OwnedValue::Number(index) = key
                        && let Some(slot) = items.get_mut(*index as usize - 1)
                    {
                        *slot = Some(item);
                    }
                }
                write_items(out, items.into_iter(), options)?;
            }
            None => write_object(out, pairs, options)?,
        },
        OwnedValue::Other(_) => return encode_error(value, "type not supported"),
    }
    Ok(())
}

/// Returns the table's length as a JSON array, or `None` if it is encoded as an object.
fn array_len(
    table: &OwnedValue,
    pairs: &[(OwnedValue, OwnedValue)],
    options: &Options,
) -> Result<Option<usize>, String> {
    let mut max = 0.0_f64;
    for (key, _) in pairs {
        match key {
            OwnedValue::Number(index) if index.fract() == 0.0 && *index >= 1.0 => max = max.max(*index),
            _ => return Ok(None),
        }
    }
    let ratio = f64::from(options.sparse_ratio);
    let is_sparse = ratio > 0.0 && max > pairs.len() as f64 * ratio && max > f64::from(options.sparse_safe);
    if is_sparse && options.sparse_convert {
        return Ok(None);
    }
    if is_sparse || max > LEN_MAX as f64 / 8.0 {
        return encode_error(table, "excessively sparse array");
    }
    Ok((max > 0.0).then_some(max as usize))
}

fn write_items<'a>(
    out: &mut Vec<u8>,
    items: impl Iterator<Item = Option<&'a OwnedValue>>,
    options: &Options,
) -> Result<(), String> {
    out.push(b'[');
    for (index, item) in items.enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write(out, item.unwrap_or(&OwnedValue::Nil), options)?;
    }
    out.push(b']');
    Ok(())
}

fn write_object(out: &mut Vec<u8>, pairs: &[(OwnedValue, OwnedValue)], options: &Options) -> Result<(), String> {
    out.push(b'{');
    for (index, (key, value)) in pairs.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        match key {
            OwnedValue::Text(text) => write_text(out, text),
            OwnedValue::Number(number) => {
                out.push(b'"');
                write_number(out, *number, options)?;
                out.push(b'"');
            }
            other => return encode_error(other, "table key must be a number or string"),
        }
        out.push(b':');
        write(out, value, options)?;
    }
    out.push(b'}');
    Ok(())
}

fn write_number(out: &mut Vec<u8>, number: f64, options: &Options) -> Result<(), String> {
    if !number.is_finite() {
        match options.encode_invalid {
            InvalidNumbers::Reject => return encode_error(&OwnedValue::Number(number), "must not be NaN or Inf"),
            InvalidNumbers::Null => {
                out.extend_from_slice(b"null");
                return Ok(());
            }
            InvalidNumbers::Allow if number.is_nan() => {
                out.extend_from_slice(b"nan");
                return Ok(());
            }
            InvalidNumbers::Allow => {}
        }
    }
    out.extend_from_slice(numbers::format_general(number, options.precision as usize).as_bytes());
    Ok(())
}

fn write_text(out: &mut Vec<u8>, text: &[u8]) {
    out.reserve(text.len() + 2);
    out.push(b'"');
    for byte in text {
        let escaped = match byte {
            b'"' => b'"',
            b'\\' => b'\\',
            b'/' => b'/',
            0x08 => b'b',
            0x0c => b'f',
            b'\n' => b'n',
            b'\r' => b'r',
            b'\t' => b't',
            0..0x20 | 0x7f => {
                out.extend_from_slice(format!("\\u{byte:04x}").as_bytes());
                continue;
            }
            unescaped => {
                out.push(*unescaped);
                continue;
            }
        };
        out.extend_from_slice(&[b'\\', escaped]);
    }
    out.push(b'"');
}

// -- decoding

#[derive(Clone, PartialEq, Debug)]
enum Token {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    Text(Vec<u8>),
    Number(f64),
    Boolean(bool),
    Null,
    Colon,
    Comma,
    End,
    Invalid(&'static str),
}

impl Token {
    fn name(&self) -> &'static str {
        match self {
            Token::ObjectBegin => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayBegin => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::Text(_) => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::End => "T_END",
            Token::Invalid(reason) => reason,
        }
    }
}

struct Parser<'a> {
    text: &'a [u8],
    offset: usize,
    /// Offset of the start of the last token, or of its error.
    token_offset: usize,
    depth: u32,
    options: &'a Options,
}

pub fn decode(text: &[u8], options: &Options) -> Result<OwnedValue, String> {
    if text.len() >= 2 && (text[0] == 0 || text[1] == 0) {
        return Err("JSON parser does not support UTF-16 or UTF-32".to_owned());
    }
    let mut parser = Parser { text, offset: 0, token_offset: 0, depth: 0, options };
    let first = parser.next();
    let value = parser.value(first)?;
    match parser.next() {
        Token::End => Ok(value),
        other => Err(parser.unexpected("the end", &other)),
    }
}

impl Parser<'_> {
    fn unexpected(&self, expected: &str, found: &Token) -> String {
        format!("Expected {expected} but found {} at character {}", found.name(), self.token_offset + 1)
    }

    fn descend(&mut self) -> Result<(), String> {
        self.depth += 1;
        if self.depth <= self.options.decode_depth.min(super::DEPTH_MAX as u32) {
            return Ok(());
        }
        Err(format!("Found too many nested data structures ({}) at character {}", self.depth, self.offset))
    }

    fn value(&mut self, token: Token) -> Result<OwnedValue, String> {
        Ok(match token {
            Token::Text(text) => OwnedValue::Text(text),
            Token::Number(number) => OwnedValue::Number(number),
            Token::Boolean(flag) => OwnedValue::Boolean(flag),
            Token::Null => OwnedValue::Null,
            Token::ObjectBegin => self.object()?,
            Token::ArrayBegin => self.array()?,
            other => return Err(self.unexpected("value", &other)),
        })
    }

    fn object(&mut self) -> Result<OwnedValue, String> {
        self.descend()?;
        let mut pairs = Vec::new();
        let mut token = self.next();
        while token != Token::ObjectEnd {
            let Token::Text(key) = token else { return Err(self.unexpected("object key string", &token)) };
            let colon = self.next();
            if colon != Token::Colon {
                return Err(self.unexpected("colon", &colon));
            }
            let first = self.next();
            pairs.push((OwnedValue::Text(key), self.value(first)?));
            token = match self.next() {
                Token::ObjectEnd => break,
                Token::Comma => self.next(),
                other => return Err(self.unexpected("comma or object end", &other)),
            };
            if token == Token::ObjectEnd {
                return Err(self.unexpected("object key string", &token));
            }
        }
        self.depth -= 1;
        Ok(OwnedValue::Table(pairs))
    }

    fn array(&mut self) -> Result<OwnedValue, String> {
        self.descend()?;
        let mut items = Vec::new();
        let mut token = self.next();
        while token != Token::ArrayEnd {
            items.push((OwnedValue::Number((items.len() + 1) as f64), self.value(token)?));
            token = match self.next() {
                Token::ArrayEnd => break,
                Token::Comma => self.next(),
                other => return Err(self.unexpected("comma or array end", &other)),
            };
            if token == Token::ArrayEnd {
                return Err(self.unexpected("value", &token));
            }
        }
        self.depth -= 1;
        Ok(OwnedValue::Table(items))
    }

    fn next(&mut self) -> Token {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.text.get(self.offset) {
            self.offset += 1;
        }
        self.token_offset = self.offset;
        let rest = &self.text[self.offset..];
        let (token, len) = match rest.first() {
            None | Some(0) => return Token::End,
            Some(b'{') => (Token::ObjectBegin, 1),
            Some(b'}') => (Token::ObjectEnd, 1),
            Some(b'[') => (Token::ArrayBegin, 1),
            Some(b']') => (Token::ArrayEnd, 1),
            Some(b':') => (Token::Colon, 1),
            Some(b',') => (Token::Comma, 1),
            Some(b'"') => return self.string(),
            Some(b'-' | b'0'..=b'9') if !self.options.decode_invalid && is_invalid_number(rest) => {
                (Token::Invalid("invalid number"), 0)
            }
            Some(b'-' | b'0'..=b'9') => parse_number(rest),
            Some(b't') if rest.starts_with(b"true") => (Token::Boolean(true), 4),
            Some(b'f') if rest.starts_with(b"false") => (Token::Boolean(false), 5),
            Some(b'n') if rest.starts_with(b"null") => (Token::Null, 4),
            Some(b'+' | b'i' | b'I' | b'n' | b'N') if self.options.decode_invalid && is_invalid_number(rest) => {
                parse_number(rest)
            }
            Some(_) => (Token::Invalid("invalid token"), 0),
        };
        self.offset += len;
        token
    }

    fn string(&mut self) -> Token {
        let mut text = Vec::new();
        let start = self.offset;
        self.offset += 1;
        loop {
            let rest = &self.text[self.offset..];
            let literal_len = memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len());
            text.extend_from_slice(&rest[..literal_len]);
            self.offset += literal_len;
            self.token_offset = self.offset;
            match rest.get(literal_len) {
                Some(b'"') => break,
                Some(b'\\') => {}
                _ => return Token::Invalid("unexpected end of string"),
            }
            let escape = rest.get(literal_len + 1).copied().unwrap_or(0);
            let byte = match escape {
                b'"' | b'\\' | b'/' => escape,
                b'b' => 0x08,
                b'f' => 0x0c,
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'u' => {
                    let Some((character, len)) = decode_unicode_escape(&rest[literal_len..]) else {
                        return Token::Invalid("invalid unicode escape code");
                    };
                    text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                    self.offset += len;
                    continue;
                }
                _ => return Token::Invalid("invalid escape code"),
            };
            text.push(byte);
            self.offset += 2;
        }
        self.offset += 1;
        self.token_offset = start;
        Token::Text(text)
    }
}

/// Decodes `\uXXXX` or a surrogate pair. Returns the character and the bytes consumed.
fn decode_unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let unit = |text: &[u8]| {
        let digits = text.strip_prefix(b"\\u")?.get(..4).filter(|digits| digits.iter().all(u8::is_ascii_hexdigit))?;
        u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    };
    let first = unit(text)?;
    if let Some(character) = char::from_u32(first) {
        return Some((character, 6));
    }
    let second = unit(text.get(6..)?).filter(|second| (0xdc00..0xe000).contains(second))?;
    let high = first.checked_sub(0xd800).filter(|high| *high < 0x400)?;
    Some((char::from_u32(0x10000 + (high << 10) + (second - 0xdc00))?, 12))
}

/// Whether C accepts the number but JSON does not: hexadecimal, a plus sign, a leading zero,
/// infinity or NaN.
fn is_invalid_number(text: &[u8]) -> bool {
    let is_positive = text.starts_with(b"+");
    let text = text.strip_prefix(b"+").or_else(|| text.strip_prefix(b"-")).unwrap_or(text);
    match text {
        [b'0'..=b'9', ..] if is_positive => true,
        [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
        [b'0'..=b'9', ..] => false,
        _ => text.get(..3).is_some_and(|word| word.eq_ignore_ascii_case(b"inf") || word.eq_ignore_ascii_case(b"nan")),
    }
}

/// Parses the number at the start of `text`, like C's `strtod`.
fn parse_number(text: &[u8]) -> (Token, usize) {
    let digits = |from: usize| text[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let sign = usize::from(matches!(text.first(), Some(b'-' | b'+')));
    let negative = text.first() == Some(&b'-');
    let signed = |number: f64| Token::Number(if negative { -number } else { number });
    let body = &text[sign..];
    let word = |word: &str| body.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()));
    for (name, value) in [("infinity", f64::INFINITY), ("inf", f64::INFINITY), ("nan", f64::NAN)] {
        if word(name) {
            return (signed(value), sign + name.len());
        }
    }
    if word("0x") && body.get(2).is_some_and(u8::is_ascii_hexdigit) {
        let hex = body[2..].iter().take_while(|byte| byte.is_ascii_hexdigit());
        let (value, len) = hex.fold((0.0, 0), |(value, len), digit| {
            (value * 16.0 + f64::from(char::from(*digit).to_digit(16).unwrap_or(0)), len + 1)
        });
        return (signed(value), sign + 2 + len);
    }
    let mut end = sign + digits(sign);
    let mut count = end - sign;
    if text.get(end) == Some(&b'.') {
        let after = digits(end + 1);
        count += after;
        end += 1 + after;
    }
    if count == 0 {
        return (Token::Invalid("invalid number"), 0);
    }
    if let Some(b'e' | b'E') = text.get(end) {
        let from = end + 1 + usize::from(matches!(text.get(end + 1), Some(b'-' | b'+')));
        if from <= text.len() && digits(from) > 0 {
            end = from + digits(from);
        }
    }
    let parsed = std::str::from_utf8(&text[..end]).ok().and_then(|text| text.parse().ok());
    (parsed.map_or(Token::Invalid("invalid number"), Token::Number), end)
}
