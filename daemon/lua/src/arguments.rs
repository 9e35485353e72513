//! Arguments of a library function called from Lua, with Lua's error messages for invalid ones.

use std::borrow::Cow;

use super::numbers;
use super::owned_value::OwnedValue;

/// The arguments of one call.
pub struct Arguments {
    /// The function's name in Lua.
    pub name: &'static str,
    pub items: Vec<OwnedValue>,
}

/// Formats Lua's error for an invalid argument. `index` starts at 1.
pub fn bad_argument(name: &str, index: usize, reason: &str) -> String {
    format!("bad argument #{index} to '{name}' ({reason})")
}

/// Parses a string as a number, like C's `strtod`.
pub fn parse_number(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text)
        .ok()?
        .trim_matches(|character: char| character.is_ascii_whitespace() || character == '\x0b');
    let unsigned = text.trim_start_matches(['-', '+']);
    if let Some(digits) = unsigned.strip_prefix("0x").or_else(|| unsigned.strip_prefix("0X")) {
        let value = u64::from_str_radix(digits, 16).ok()? as f64;
        return Some(if text.starts_with('-') { -value } else { value });
    }
    text.parse().ok()
}

impl Arguments {
    pub fn arg_error<T>(&self, index: usize, reason: &str) -> Result<T, String> {
        Err(bad_argument(self.name, index + 1, reason))
    }

    fn type_error<T>(&self, index: usize, expected: &str) -> Result<T, String> {
        let got = self.items.get(index).map_or("no value", OwnedValue::type_name);
        self.arg_error(index, &format!("{expected} expected, got {got}"))
    }

    /// Treats nil as a missing argument.
    pub fn is_present(&self, index: usize) -> bool {
        !matches!(self.items.get(index), None | Some(OwnedValue::Nil))
    }

    pub fn text(&self, index: usize) -> Result<Cow<'_, [u8]>, String> {
        match self.items.get(index) {
            Some(OwnedValue::Text(text)) => Ok(Cow::Borrowed(text)),
            Some(OwnedValue::Number(number)) => Ok(Cow::Owned(numbers::format_lua(*number).into_bytes())),
            _ => self.type_error(index, "string"),
        }
    }

    pub fn number(&self, index: usize) -> Result<f64, String> {
        let number = match self.items.get(index) {
            Some(OwnedValue::Number(number)) => Some(*number),
            Some(OwnedValue::Text(text)) => parse_number(text),
            _ => None,
        };
        number.map_or_else(|| self.type_error(index, "number"), Ok)
    }

    pub fn integer(&self, index: usize) -> Result<i64, String> {
        self.number(index).map(numbers::to_i64)
    }

    pub fn integer_or(&self, index: usize, default: i64) -> Result<i64, String> {
        if self.is_present(index) { self.integer(index) } else { Ok(default) }
    }
}
