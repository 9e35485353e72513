//! Converts RESP replies to Lua values and back, by Redis's rules.

use corering_resp::{Protocol, Reply, Value};

use super::numbers;
use super::owned_value::OwnedValue;

/// Converts the arguments of `redis.acl_check_cmd` to a command's arguments.
pub fn command_args(items: Vec<OwnedValue>) -> Result<Vec<Vec<u8>>, &'static str> {
    if items.is_empty() {
        return Err(NO_ARGUMENT);
    }
    let to_arg = |item| match item {
        OwnedValue::Text(text) => Ok(text),
        OwnedValue::Number(number) => Ok(numbers::format_argument(number).into_bytes()),
        _ => Err(BAD_ARGUMENT),
    };
    items.into_iter().map(to_arg).collect()
}

pub const NO_ARGUMENT: &str = "ERR Please specify at least one argument for this redis lib call";
pub const BAD_ARGUMENT: &str = "ERR Lua redis lib command arguments must be strings or integers";

fn single_field_table(name: &str, value: OwnedValue) -> OwnedValue {
    OwnedValue::Table(vec![(OwnedValue::text(name.as_bytes()), value)])
}

pub fn error_table(text: Vec<u8>) -> OwnedValue {
    single_field_table("err", OwnedValue::Text(text))
}

/// Converts a command's reply, which was encoded for `protocol`, to a Lua value.
pub fn from_reply(value: Value, protocol: Protocol) -> OwnedValue {
    let resp3 = protocol == Protocol::Resp3;
    let convert = |value| from_reply(value, protocol);
    match value {
        Value::Integer(number) => OwnedValue::Number(number as f64),
        Value::Bulk(text) => OwnedValue::Text(text),
        Value::Null if resp3 => OwnedValue::Nil,
        Value::Null => OwnedValue::Boolean(false),
        Value::Boolean(flag) => OwnedValue::Boolean(flag),
        Value::Simple(text) => single_field_table("ok", OwnedValue::Text(text)),
        Value::Error(text) => error_table(text),
        Value::Double(text) => {
            let number = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok());
            single_field_table("double", OwnedValue::Number(number.unwrap_or(f64::NAN)))
        }
        Value::Verbatim(text) => {
            let parts = [("format", OwnedValue::text(b"txt")), ("string", OwnedValue::Text(text))];
            let parts = parts.map(|(name, value)| (OwnedValue::text(name.as_bytes()), value));
            single_field_table("verbatim_string", OwnedValue::Table(parts.into()))
        }
        Value::Array(items) | Value::Push(items) => OwnedValue::List(items.into_iter().map(convert).collect()),
        Value::Set(items) => single_field_table(
            "set",
            OwnedValue::Table(items.into_iter().map(|item| (convert(item), OwnedValue::Boolean(true))).collect()),
        ),
        Value::Map(pairs) => single_field_table(
            "map",
            OwnedValue::Table(pairs.into_iter().map(|(key, value)| (convert(key), convert(value))).collect()),
        ),
    }
}

/// Encodes a script's return value as the reply to its client.
pub struct ReturnWriter<'a> {
    pub reply: Reply<'a>,
    /// The script selected RESP3, so booleans are not converted to integers.
    pub resp3: bool,
}

impl ReturnWriter<'_> {
    pub fn write(&mut self, value: &OwnedValue) {
        match value {
            OwnedValue::Text(text) => self.reply.bulk(text),
            OwnedValue::Number(number) => self.reply.integer(numbers::to_i64(*number)),
            OwnedValue::Boolean(flag) if self.resp3 => self.reply.boolean(*flag),
            OwnedValue::Boolean(true) => self.reply.integer(1),
            OwnedValue::Table(pairs) => self.table(pairs),
            _ => self.reply.null(),
        }
    }

    fn line(&mut self, type_byte: u8, text: &[u8]) {
        self.reply.raw(&[&[type_byte], &one_line(text)[..], b"\r\n"].concat());
    }

    fn table(&mut self, pairs: &[(OwnedValue, OwnedValue)]) {
        if let Some(text) = error_message(pairs) {
            return self.reply.error(text);
        }
        if let Some(OwnedValue::Text(text)) = field(pairs, "ok") {
            return self.line(b'+', text);
        }
        let is_resp2 = self.reply.protocol() == Protocol::Resp2;
        if let Some(OwnedValue::Number(number)) = field(pairs, "double") {
            return self.reply.double(*number);
        }
        if let Some(OwnedValue::Table(map)) = field(pairs, "map") {
            self.reply.map(map.len());
            for (key, value) in map {
                self.write(key);
                self.write(value);
            }
            return;
        }
        if let Some(OwnedValue::Table(set)) = field(pairs, "set") {
            self.reply.set(set.len());
            return set.iter().for_each(|(key, _)| self.write(key));
        }
        if let Some(OwnedValue::Text(digits)) = field(pairs, "big_number") {
            return if is_resp2 { self.reply.bulk(&one_line(digits)) } else { self.line(b'(', digits) };
        }
        if let Some(OwnedValue::Table(parts)) = field(pairs, "verbatim_string")
            && let (Some(OwnedValue::Text(format)), Some(OwnedValue::Text(text))) =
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

pub fn field<'a>(pairs: &'a [(OwnedValue, OwnedValue)], name: &str) -> Option<&'a OwnedValue> {
    pairs
        .iter()
        .find_map(|(key, value)| matches!(key, OwnedValue::Text(key) if key == name.as_bytes()).then_some(value))
}

/// Returns the message of an error table.
pub fn error_message(pairs: &[(OwnedValue, OwnedValue)]) -> Option<&[u8]> {
    match field(pairs, "err")? {
        OwnedValue::Text(text) => Some(text),
        _ => None,
    }
}

/// Returns the values at indexes 1, 2, 3 …, up to the first gap.
fn sequence(pairs: &[(OwnedValue, OwnedValue)]) -> Vec<&OwnedValue> {
    let mut items = vec![None; pairs.len()];
    for (key, value) in pairs {
        if let OwnedValue::Number(index) = key
            && index.fract() == 0.0
            && *index >= 1.0
            && let Some(slot) = items.get_mut(*index as usize - 1)
        {
            *slot = Some(value);
        }
    }
    items.into_iter().map_while(|item| item).collect()
}

/// Replaces CR and LF with spaces, because a RESP line cannot contain them.
pub fn one_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect()
}
