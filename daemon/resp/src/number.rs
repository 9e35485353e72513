//! Decimal integers exactly as Redis reads them.

pub use corering_engine::parse_integer as parse_i64;

/// Decimal digits and nothing else.
pub fn parse_u64(text: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))?;
    digits.parse().ok()
}

/// The number in a header line behind `mark`, and what follows the line. `None` if it is not all there, or not written as clients usually do:
/// nine digits at most, without a sign or a leading zero.
#[inline(always)]
pub fn usual_header(bytes: &[u8], mark: u8) -> Option<(usize, &[u8])> {
    // Nearly all have one digit or two.
    match bytes {
        [first, ones @ b'0'..=b'9', b'\r', b'\n', rest @ ..] if *first == mark => {
            Some((usize::from(ones - b'0'), rest))
        }
        [first, tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', rest @ ..] if *first == mark => {
            Some((usize::from(tens - b'0') * 10 + usize::from(ones - b'0'), rest))
        }
        _ => long_header(bytes, mark),
    }
}

fn long_header(bytes: &[u8], mark: u8) -> Option<(usize, &[u8])> {
    const DIGITS_MAX: usize = 9;
    let digit = |at: usize| bytes.get(at).map(|byte| usize::from(byte.wrapping_sub(b'0'))).filter(|digit| *digit < 10);
    if *bytes.first()? != mark {
        return None;
    }
    let mut value = digit(1)?;
    let mut end = 2;
    while let Some(next) = digit(end) {
        if value == 0 || end > DIGITS_MAX {
            return None;
        }
        value = value * 10 + next;
        end += 1;
    }
    Some((value, bytes.get(end..)?.strip_prefix(b"\r\n")?))
}

/// A number of bytes with an optional unit, as configuration files write it: `512mb`, `64k`, `1000`.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let split = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(split);
    let factor: u64 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1000,
        "kb" | "kib" => 1 << 10,
        "m" => 1_000_000,
        "mb" | "mib" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" | "gib" => 1 << 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_with_units() {
        assert_eq!(parse_bytes("64mb"), Some(64 << 20));
        assert_eq!(parse_bytes("1K"), Some(1000));
        assert_eq!(parse_bytes("12"), Some(12));
        assert_eq!(parse_bytes("12 mb"), None);
        assert_eq!(parse_bytes("mb"), None);
        assert_eq!(parse_bytes("99999999999gb"), None);
    }
}
