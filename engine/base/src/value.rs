//! Values, scan entries and write conditions, as readers and writers see them.

use crate::ids::{CommitTs, Expiry, Kind};

/// A stored value, borrowed from the engine's memory. Expired and deleted values are never
/// returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueRef<'a> {
    /// The value's contents.
    pub bytes: &'a [u8],
    /// The value's type tag.
    pub kind: Kind,
    /// When the value expires.
    pub expiry: Expiry,
    /// The commit that wrote the value.
    pub version: CommitTs,
}

impl ValueRef<'_> {
    /// Copies the value.
    pub fn to_value(self) -> Value {
        Value { bytes: self.bytes.to_vec(), kind: self.kind, expiry: self.expiry, version: self.version }
    }
}

/// An owned copy of a stored value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Value {
    /// The value's contents.
    pub bytes: Vec<u8>,
    /// The value's type tag.
    pub kind: Kind,
    /// When the value expires.
    pub expiry: Expiry,
    /// The commit that wrote the value.
    pub version: CommitTs,
}

impl Value {
    /// Borrows the value.
    pub fn lend(&self) -> ValueRef<'_> {
        ValueRef { bytes: &self.bytes, kind: self.kind, expiry: self.expiry, version: self.version }
    }
}

/// A key and its value, as returned by a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub key: Vec<u8>,
    pub value: Value,
}

/// The condition of a conditional write (compare-and-swap) on the key's current value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// No condition.
    Always,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The value has exactly these bytes.
    Equal(Vec<u8>),
    /// The value was written by exactly this commit.
    Version(CommitTs),
}

impl Condition {
    /// Returns whether the condition holds for the current value and version. `None` means that the
    /// key does not exist.
    pub fn holds(&self, current: Option<(&[u8], CommitTs)>) -> bool {
        match (self, current) {
            (Condition::Always, _) | (Condition::Absent, None) | (Condition::Present, Some(_)) => true,
            (Condition::Equal(bytes), Some((current, _))) => current == &bytes[..],
            (Condition::Version(version), Some((_, current))) => current == *version,
            (Condition::Absent, Some(_)) | (Condition::Present | Condition::Equal(_) | Condition::Version(_), None) => {
                false
            }
        }
    }
}

/// Parses a decimal integer in canonical form, as Redis does. Returns `None` for a `+` sign,
/// spaces, leading zeros, `-0`, or a number outside `i64`.
#[inline]
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let (is_negative, digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        _ => (false, text),
    };
    match digits {
        [b'0'] if !is_negative => return Some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }
    let mut magnitude: u64 = 0;
    for &digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        // 19 digits are less than 10^19, which fits.
        magnitude = magnitude * 10 + u64::from(digit - b'0');
    }
    if is_negative {
        (magnitude <= 1 << 63).then(|| (magnitude as i64).wrapping_neg())
    } else {
        i64::try_from(magnitude).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_canonical_spelling_is_an_integer() {
        for (text, value) in [
            ("0", Some(0)),
            ("-1", Some(-1)),
            ("9223372036854775807", Some(i64::MAX)),
            ("9223372036854775808", None),
            ("-9223372036854775808", Some(i64::MIN)),
            ("-9223372036854775809", None),
            ("99999999999999999999", None),
            ("18446744073709551616", None),
            ("", None),
            ("-", None),
            ("-0", None),
            ("00", None),
            ("01", None),
            ("+1", None),
            (" 1", None),
            ("1 ", None),
            ("1a", None),
            ("0x10", None),
            ("1.0", None),
        ] {
            assert_eq!(parse_integer(text.as_bytes()), value, "{text:?}");
        }
        assert_eq!(parse_integer(&[0xff]), None);
    }

    proptest! {
        #[test]
        fn printed_integers_parse_back(n: i64) {
            prop_assert_eq!(parse_integer(n.to_string().as_bytes()), Some(n));
        }

        #[test]
        fn parsed_integers_print_the_same(text in "-?[0-9]{1,21}") {
            if let Some(n) = parse_integer(text.as_bytes()) {
                prop_assert_eq!(n.to_string(), text);
            }
        }
    }
}
