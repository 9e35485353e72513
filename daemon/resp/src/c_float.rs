//! Parses floats like C's `strtod`, which Redis uses for scores, range bounds and timeouts.
//!
//! Guards: decimal numbers are rounded by Rust's own parser, and hexadecimal ones to nearest.
//! Trailing bytes are never silently ignored.

/// The number that `strtod` parsed at the start of its input.
#[derive(Clone, Copy, PartialEq, Debug)]
struct ParsedFloat<'a> {
    value: f64,
    /// The number overflows, or underflows to zero.
    out_of_range: bool,
    rest: &'a [u8],
}

/// Parses a score or a timeout. The number must span the whole text, with no leading whitespace.
pub fn parse_float(text: &[u8]) -> Option<f64> {
    if text.first().is_none_or(u8::is_ascii_whitespace) {
        return None;
    }
    // Fast path: most values are integers, and ones this short are exact.
    if text.len() <= f64::DIGITS as usize && text.iter().all(u8::is_ascii_digit) {
        return Some(text.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0')) as f64);
    }
    strtod(text)
        .filter(|parsed| parsed.rest.is_empty() && !parsed.out_of_range && !parsed.value.is_nan())
        .map(|parsed| parsed.value)
}

/// Parses a bound of a score range. Like Redis, treats the text as a C string and an empty one as
/// 0.
pub fn parse_bound(text: &[u8]) -> Option<f64> {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let Some(parsed) = strtod(text) else { return text.is_empty().then_some(0.0) };
    (parsed.rest.is_empty() && !parsed.value.is_nan()).then_some(parsed.value)
}

/// Returns `None` if the text does not start with a number.
fn strtod(text: &[u8]) -> Option<ParsedFloat<'_>> {
    // Skip whitespace as C's `isspace` defines it. Rust's definition omits the vertical tab.
    let start = text.iter().position(|byte| !byte.is_ascii_whitespace() && *byte != 0x0b)?;
    let text = text.get(start..)?;
    let (negative, unsigned) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        rest => (false, rest),
    };
    let parsed =
        parse_inf_or_nan(unsigned).or_else(|| parse_hexadecimal(unsigned)).or_else(|| parse_decimal(unsigned))?;
    Some(if negative { ParsedFloat { value: -parsed.value, ..parsed } } else { parsed })
}

fn parse_inf_or_nan(text: &[u8]) -> Option<ParsedFloat<'_>> {
    let names = [("infinity", f64::INFINITY), ("inf", f64::INFINITY), ("nan", f64::NAN)];
    names.into_iter().find_map(|(name, value)| {
        let (word, rest) = text.split_at_checked(name.len())?;
        word.eq_ignore_ascii_case(name.as_bytes()).then_some(ParsedFloat { value, out_of_range: false, rest })
    })
}

/// Counts the leading digits.
fn count_digits(text: &[u8], is_digit: fn(&u8) -> bool) -> usize {
    text.iter().position(|byte| !is_digit(byte)).unwrap_or(text.len())
}

/// Returns the digits before and after the point, and the rest. Returns `None` if there is no
/// digit.
fn split_mantissa(text: &[u8], is_digit: fn(&u8) -> bool) -> Option<(&[u8], &[u8], &[u8])> {
    let (integer_part, rest) = text.split_at(count_digits(text, is_digit));
    let (fraction, rest) = match rest {
        [b'.', rest @ ..] => rest.split_at(count_digits(rest, is_digit)),
        rest => (&[][..], rest),
    };
    (!integer_part.is_empty() || !fraction.is_empty()).then_some((integer_part, fraction, rest))
}

/// Parses an exponent introduced by one of `letters`. Returns 0 and consumes nothing if there is
/// none.
fn parse_exponent(text: &[u8], letters: [u8; 2]) -> (i64, &[u8]) {
    let Some((_, signed)) = text.split_first().filter(|(letter, _)| letters.contains(letter)) else { return (0, text) };
    let (negative, unsigned) = match signed {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        rest => (false, rest),
    };
    let (number, rest) = unsigned.split_at(count_digits(unsigned, u8::is_ascii_digit));
    if number.is_empty() {
        return (0, text);
    }
    // Clamp far beyond the range of any float, but well below integer overflow.
    let value = number.iter().fold(0i64, |value, digit| (value * 10 + i64::from(digit - b'0')).min(1 << 40));
    (if negative { -value } else { value }, rest)
}

fn parse_decimal(text: &[u8]) -> Option<ParsedFloat<'_>> {
    let (integer_part, fraction, rest) = split_mantissa(text, u8::is_ascii_digit)?;
    let (_, rest) = parse_exponent(rest, *b"eE");
    let value: f64 = std::str::from_utf8(text.get(..text.len() - rest.len())?).ok()?.parse().ok()?;
    let is_zero = integer_part.iter().chain(fraction).all(|digit| *digit == b'0');
    Some(ParsedFloat { value, out_of_range: value.is_infinite() || value == 0.0 && !is_zero, rest })
}

fn parse_hexadecimal(text: &[u8]) -> Option<ParsedFloat<'_>> {
    let [b'0', b'x' | b'X', text @ ..] = text else { return None };
    let (integer_part, fraction, rest) = split_mantissa(text, u8::is_ascii_hexdigit)?;
    let (power, rest) = parse_exponent(rest, *b"pP");
    // Keep at least the first 60 bits. The lowest is a sticky bit for the dropped digits.
    let (mut bits, mut dropped) = (0u64, 0i64);
    for byte in integer_part.iter().chain(fraction) {
        let digit = char::from(*byte).to_digit(16).map_or(0, u64::from);
        if bits >> 60 == 0 {
            bits = bits << 4 | digit;
        } else {
            bits |= u64::from(digit != 0);
            dropped += 4;
        }
    }
    let power = power + dropped - 4 * fraction.len() as i64;
    let value = scale(bits as f64, power);
    Some(ParsedFloat { value, out_of_range: value.is_infinite() || value == 0.0 && bits != 0, rest })
}

/// Returns `value * 2^power`.
fn scale(mut value: f64, mut power: i64) -> f64 {
    const STEP: i64 = 1000;
    while power != 0 && value != 0.0 && value.is_finite() {
        let step = power.clamp(-STEP, STEP);
        value *= 2f64.powi(step as i32);
        power -= step;
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from C's `strtod` and redis-server 7.0.
    #[test]
    fn scores_are_parsed_like_strtod() {
        for (text, value) in [
            ("1.5", Some(1.5)),
            ("+1e3", Some(1000.0)),
            ("-.5", Some(-0.5)),
            ("5.", Some(5.0)),
            ("0x10", Some(16.0)),
            ("-0X1.8p1", Some(-3.0)),
            ("0xfffffffffffffffff", Some(2f64.powi(68))),
            ("0x1p-1074", Some(f64::from_bits(1))),
            ("inf", Some(f64::INFINITY)),
            ("-Infinity", Some(f64::NEG_INFINITY)),
            ("1e308", Some(1e308)),
            ("1e400", None),
            ("1e-400", None),
            ("0e-400", Some(0.0)),
            ("0x1p5000", None),
            ("nan", None),
            ("", None),
            (" 1", None),
            ("1 ", None),
            ("0x", None),
            ("1e", None),
            ("1e+", None),
            (".", None),
            ("infinit", None),
            ("1\0", None),
        ] {
            assert_eq!(parse_float(text.as_bytes()), value, "{text:?}");
        }
    }

    #[test]
    fn bounds_are_parsed_as_c_strings() {
        for (text, value) in [
            ("", Some(0.0)),
            (" 1", Some(1.0)),
            ("\x0b1", Some(1.0)),
            ("1 ", None),
            ("1\x002", Some(1.0)),
            ("1e400", Some(f64::INFINITY)),
            ("-1e400", Some(f64::NEG_INFINITY)),
            ("1e-400", Some(0.0)),
            (" ", None),
            ("x", None),
            ("nan", None),
        ] {
            assert_eq!(parse_bound(text.as_bytes()), value, "{text:?}");
        }
    }
}
