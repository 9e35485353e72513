//! Converts RESP replies to Lua values and back, by Redis's rules.

use corering_resp::{Protocol, Reply, Value};

use super::numbers;
use super::plain::Plain;

/// Converts the arguments of `redis.call` to a command's arguments.
pub fn words(items: Vec<Plain>) -> Result<Vec<Vec<u8>>, &'static str> {
    if items.is_empty() {
        return Err("ERR Please specify at least one argument for this redis lib call");
    }
    let word = |item| match item {
        Plain::Text(text) => Ok(text),
        Plain::Number(number) => Ok(numbers::word(number).into_bytes()),
        _ => Err(BAD_WORD),
    };
    items.into_iter().map(word).collect()
}

pub const BAD_WORD: &str = "ERR Lua redis lib command arguments must be strings or integers";

fn named(name: &str, value: Plain) -> Plain {
    Plain::Table(vec![(Plain::text(name.as_bytes()), value)])
}

pub fn problem(text: Vec<u8>) -> Plain {
    named("err", Plain::Text(text))
}

/// Converts a command's reply, which was encoded for `protocol`, to a Lua value.
pub fn from_reply(value: Value, protocol: Protocol) -> Plain {
    let resp3 = protocol == Protocol::Resp3;
    let one = |value| from_reply(value, protocol);
    match value {
        Value::Integer(number) => Plain::Number(number as f64),
        Value::Bulk(text) => Plain::Text(text),
        Value::Null if resp3 => Plain::Nil,
        Value::Null => Plain::Boolean(false),
        Value::Boolean(is) => Plain::Boolean(is),
        Value::Simple(text) => named("ok", Plain::Text(text)),
        Value::Error(text) => problem(text),
        Value::Double(text) => {
            let number = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok());
            named("double", Plain::Number(number.unwrap_or(f64::NAN)))
        }
        Value::Verbatim(text) => {
            let parts = [("format", Plain::text(b"txt")), ("string", Plain::Text(text))];
            let parts = parts.map(|(name, value)| (Plain::text(name.as_bytes()), value));
            named("verbatim_string", Plain::Table(parts.into()))
        }
        Value::Array(items) | Value::Push(items) => Plain::List(items.into_iter().map(one).collect()),
        Value::Set(items) => {
            named("set", Plain::Table(items.into_iter().map(|item| (one(item), Plain::Boolean(true))).collect()))
        }
        Value::Map(pairs) => {
            named("map", Plain::Table(pairs.into_iter().map(|(key, value)| (one(key), one(value))).collect()))
        }
    }
}

/// Encodes a script's return value as the reply to its client.
pub struct Returned<'a> {
    pub reply: Reply<'a>,
    /// The script selected RESP3, so booleans are not converted to integers.
    pub resp3: bool,
}

impl Returned<'_> {
    pub fn write(&mut self, value: &Plain) {
        match value {
            Plain::Text(text) => self.reply.bulk(text),
            Plain::Number(number) => self.reply.integer(numbers::to_i64(*number)),
            Plain::Boolean(is) if self.resp3 => self.reply.boolean(*is),
            Plain::Boolean(true) => self.reply.integer(1),
            Plain::Table(pairs) => self.table(pairs),
            _ => self.reply.null(),
        }
    }

    fn line(&mut self, mark: u8, text: &[u8]) {
        self.reply.raw(&[&[mark], &one_line(text)[..], b"\r\n"].concat());
    }

    fn table(&mut self, pairs: &[(Plain, Plain)]) {
        if let Some(text) = error_in(pairs) {
            return self.reply.error(text);
        }
        if let Some(Plain::Text(text)) = field(pairs, "ok") {
            return self.line(b'+', text);
        }
        let plain = self.reply.protocol() == Protocol::Resp2;
        if let Some(Plain::Number(number)) = field(pairs, "double") {
            return self.reply.double(*number);
        }
        if let Some(Plain::Table(map)) = field(pairs, "map") {
            self.reply.map(map.len());
            for (key, value) in map {
                self.write(key);
                self.write(value);
            }
            return;
        }
        if let Some(Plain::Table(set)) = field(pairs, "set") {
            self.reply.set(set.len());
            return set.iter().for_each(|(key, _)| self.write(key));
        }
        if let Some(Plain::Text(digits)) = field(pairs, "big_number") {
            return if plain { self.reply.bulk(&one_line(digits)) } else { self.line(b'(', digits) };
        }
        if let Some(Plain::Table(parts)) = field(pairs, "verbatim_string")
            && let (Some(Plain::Text(format)), Some(Plain::Text(text))) =
                (field(parts, "format"), field(parts, "string"))
        {
            let format = String::from_utf8_lossy(format);
            return if format.len() == 3 { self.reply.verbatim(&format, text) } else { self.reply.bulk(text) };
        }
        let items = sequence(pairs);
        self.reply.array(items.len());
        items.into_iter().for_each(|item| self.write(item));
    }
}

pub fn field<'a>(pairs: &'a [(Plain, Plain)], name: &str) -> Option<&'a Plain> {
    pairs.iter().find_map(|(key, value)| matches!(key, Plain::Text(key) if key == name.as_bytes()).then_some(value))
}

/// Returns the message of an error table.
pub fn error_in(pairs: &[(Plain, Plain)]) -> Option<&[u8]> {
    match field(pairs, "err")? {
        Plain::Text(text) => Some(text),
        _ => None,
    }
}

/// Returns the values at indexes 1, 2, 3 …, up to the first gap.
fn sequence(pairs: &[(Plain, Plain)]) -> Vec<&Plain> {
    let mut items = vec![None; pairs.len()];
    for (key, value) in pairs {
        if let Plain::Number(at) = key
            && at.fract() == 0.0
            && *at >= 1.0
            && let Some(place) = items.get_mut(*at as usize - 1)
        {
            *place = Some(value);
        }
    }
    items.into_iter().map_while(|item| item).collect()
}

/// Replaces CR and LF with spaces, because a RESP line cannot contain them.
pub fn one_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect()
}
