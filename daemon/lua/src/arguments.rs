//! Arguments of a library function called from Lua, with Lua's error messages for invalid ones.

use std::borrow::Cow;

use super::numbers;
use super::plain::Plain;

/// The arguments of one call.
pub struct Arguments {
    /// The function's name in Lua.
    pub name: &'static str,
    pub items: Vec<Plain>,
}

/// Formats Lua's error for an invalid argument. `index` starts at 1.
pub fn bad_argument(name: &str, at: usize, why: &str) -> String {
    format!("bad argument #{at} to '{name}' ({why})")
}

/// Parses a string as a number, like C's `strtod`.
pub fn number_of(text: &[u8]) -> Option<f64> {
    let text =
        std::str::from_utf8(text).ok()?.trim_matches(|letter: char| letter.is_ascii_whitespace() || letter == '\x0b');
    let unsigned = text.trim_start_matches(['-', '+']);
    if let Some(digits) = unsigned.strip_prefix("0x").or_else(|| unsigned.strip_prefix("0X")) {
        let value = u64::from_str_radix(digits, 16).ok()? as f64;
        return Some(if text.starts_with('-') { -value } else { value });
    }
    text.parse().ok()
}

impl Arguments {
    pub fn bad<T>(&self, at: usize, why: &str) -> Result<T, String> {
        Err(bad_argument(self.name, at + 1, why))
    }

    fn not_a<T>(&self, at: usize, wanted: &str) -> Result<T, String> {
        let got = self.items.get(at).map_or("no value", Plain::type_name);
        self.bad(at, &format!("{wanted} expected, got {got}"))
    }

    /// Treats nil as a missing argument.
    pub fn is_given(&self, at: usize) -> bool {
        !matches!(self.items.get(at), None | Some(Plain::Nil))
    }

    pub fn text(&self, at: usize) -> Result<Cow<'_, [u8]>, String> {
        match self.items.get(at) {
            Some(Plain::Text(text)) => Ok(Cow::Borrowed(text)),
            Some(Plain::Number(number)) => Ok(Cow::Owned(numbers::lua_text(*number).into_bytes())),
            _ => self.not_a(at, "string"),
        }
    }

    pub fn number(&self, at: usize) -> Result<f64, String> {
        let number = match self.items.get(at) {
            Some(Plain::Number(number)) => Some(*number),
            Some(Plain::Text(text)) => number_of(text),
            _ => None,
        };
        number.map_or_else(|| self.not_a(at, "number"), Ok)
    }

    pub fn integer(&self, at: usize) -> Result<i64, String> {
        self.number(at).map(numbers::to_i64)
    }

    pub fn integer_or(&self, at: usize, default: i64) -> Result<i64, String> {
        if self.is_given(at) { self.integer(at) } else { Ok(default) }
    }
}
