//! Parses decimal integers exactly as Redis does.

pub use corering_base::value::parse_integer as parse_i64;

/// Accepts only decimal digits.
pub fn parse_u64(text: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))?;
    digits.parse().ok()
}

/// Parses a header line that starts with `type_byte`, and returns its number and the rest. Returns
/// `None` if the line is incomplete or not in the usual form: at most nine digits, without a sign
/// or a leading zero.
#[inline(always)]
pub fn parse_header_fast(bytes: &[u8], type_byte: u8) -> Option<(usize, &[u8])> {
    // Nearly all headers have at most three digits, so load them as one 64-bit word.
    let Some(word) = bytes.first_chunk().map(|word| u64::from_le_bytes(*word)) else {
        return parse_header_bytewise(bytes, type_byte);
    };
    let digit = |index: usize| usize::from(((word >> (8 * index)) as u8).wrapping_sub(b'0'));
    let ends_at = |index: usize| (word >> (8 * index)) as u16 == u16::from_le_bytes(*b"\r\n");
    if word as u8 != type_byte || digit(1) > 9 {
        return None;
    }
    if ends_at(2) {
        return Some((digit(1), &bytes[4..]));
    }
    if digit(1) == 0 || digit(2) > 9 {
        return None;
    }
    let two = digit(1) * 10 + digit(2);
    if ends_at(3) {
        return Some((two, &bytes[5..]));
    }
    if ends_at(4) && digit(3) <= 9 {
        Some((two * 10 + digit(3), &bytes[6..]))
    } else {
        parse_header_bytewise(bytes, type_byte)
    }
}

#[cold]
#[inline(never)]
fn parse_header_bytewise(bytes: &[u8], type_byte: u8) -> Option<(usize, &[u8])> {
    const DIGITS_MAX: usize = 9;
    let digit =
        |index: usize| bytes.get(index).map(|byte| usize::from(byte.wrapping_sub(b'0'))).filter(|digit| *digit < 10);
    if *bytes.first()? != type_byte {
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

/// Parses a size with an optional unit, as in configuration files: `512mb`, `64k`, `1000`.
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
    fn wordwise_and_bytewise_header_parsing_agree() {
        let letters = *b"019/:\r\n$";
        for mut choice in 0..letters.len().pow(6) {
            let mut bytes = [b'x'; 9];
            for byte in &mut bytes[..6] {
                (*byte, choice) = (letters[choice % letters.len()], choice / letters.len());
            }
            assert_eq!(
                parse_header_fast(&bytes, b'$'),
                parse_header_bytewise(&bytes, b'$'),
                "{}",
                bytes.escape_ascii()
            );
        }
    }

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
