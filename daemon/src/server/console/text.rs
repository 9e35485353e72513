//! Turns users' bytes into text for the page, and into patterns.

use corering_resp::Value;
use serde_json::Value as Json;

/// Longer strings are cut.
pub const SHOWN_BYTES_MAX: usize = 1024;

/// Writes `\xNN` for bytes that are invalid, invisible or change the direction of text, and doubles
/// backslashes. `toBytes` in `page/dom.js` is the inverse.
pub fn escape(bytes: &[u8]) -> String {
    let hex = |byte: u8| format!("\\x{byte:02x}");
    let mut text = String::new();
    for chunk in bytes[..bytes.len().min(SHOWN_BYTES_MAX)].utf8_chunks() {
        for letter in chunk.valid().chars() {
            let is_format = matches!(letter, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}');
            match letter {
                '\\' => text.push_str("\\\\"),
                _ if is_format || letter.is_control() => text.extend(letter.to_string().bytes().map(hex)),
                _ => text.push(letter),
            }
        }
        text.extend(chunk.invalid().iter().copied().map(hex));
    }
    text.extend((bytes.len() > SHOWN_BYTES_MAX).then_some('…'));
    text
}

pub fn to_json(value: &Value) -> Json {
    match value {
        // JavaScript would round larger numbers, such as fencing tokens.
        Value::Integer(number) if number.unsigned_abs() < 1 << 53 => (*number).into(),
        Value::Integer(number) => number.to_string().into(),
        Value::Map(pairs) => pairs.iter().map(|(name, value)| (escape(bytes(name)), to_json(value))).collect(),
        Value::Array(items) => items.iter().map(to_json).collect(),
        other => other.as_bytes().map(escape).into(),
    }
}

pub fn bytes(value: &Value) -> &[u8] {
    value.as_bytes().unwrap_or_default()
}

pub fn items(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_default()
}

/// The glob pattern of all names that start with `prefix`.
pub fn prefix_pattern(prefix: &[u8]) -> Vec<u8> {
    prefix.iter().flat_map(|byte| [b'\\', *byte]).chain(*b"*").collect()
}
