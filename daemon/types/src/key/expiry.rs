//! TTL parsing: converts a client's number to an expiry time, with the same overflow checks as
//! Redis.

use corering_engine::Expiry;
use corering_exec::errors::CommandError;

use crate::args::integer;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    Seconds,
    Milliseconds,
}

/// Parses a relative TTL, which must be positive (SET, SETEX, GETEX).
pub fn parse_relative(text: &[u8], unit: Unit, now_ms: u64, command: &str) -> Result<Expiry, CommandError> {
    parse_positive(text, unit, now_ms, command)
}

/// Parses an absolute Unix time, which may be in the past (SET EXAT).
pub fn parse_absolute(text: &[u8], unit: Unit, command: &str) -> Result<Expiry, CommandError> {
    parse_positive(text, unit, 0, command)
}

fn parse_positive(text: &[u8], unit: Unit, base_ms: u64, command: &str) -> Result<Expiry, CommandError> {
    let number = integer(text)?;
    let ms = match unit {
        Unit::Seconds => number.checked_mul(1000),
        Unit::Milliseconds => Some(number),
    };
    ms.filter(|ms| *ms > 0)
        .and_then(|ms| ms.checked_add_unsigned(base_ms))
        .map(|ms| Expiry::at_ms(ms as u64))
        .ok_or_else(|| CommandError::invalid_expire(command))
}

/// Parses the time of the EXPIRE family. Zero and negative numbers give a time in the past.
pub fn parse_signed(text: &[u8], unit: Unit, base_ms: u64, command: &str) -> Result<i64, CommandError> {
    let number = integer(text)?;
    let ms = match unit {
        Unit::Seconds => number.checked_mul(1000),
        Unit::Milliseconds => Some(number),
    };
    ms.and_then(|ms| ms.checked_add_unsigned(base_ms)).ok_or_else(|| CommandError::invalid_expire(command))
}

/// Converts a Unix time to the engine's representation.
pub fn from_unix_ms(unix_ms: i64) -> Expiry {
    Expiry::at_ms(u64::try_from(unix_ms).unwrap_or(0))
}

/// Converts milliseconds to the nearest second.
pub fn round_to_seconds(ms: u64) -> i64 {
    i64::try_from(ms.saturating_add(500) / 1000).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflows_and_nonpositive_times_are_errors() {
        let max = i64::MAX.to_string();
        let seconds_max = (i64::MAX / 1000).to_string();
        let over = (i64::MAX / 1000 + 1).to_string();
        for (text, unit, base, ok) in [
            ("1", Unit::Seconds, 0, true),
            ("0", Unit::Seconds, 0, false),
            ("-1", Unit::Milliseconds, 5, false),
            (&*max, Unit::Milliseconds, 0, true),
            (&*max, Unit::Milliseconds, 1, false),
            (&*seconds_max, Unit::Seconds, 0, true),
            (&*over, Unit::Seconds, 0, false),
            ("1.5", Unit::Seconds, 0, false),
        ] {
            assert_eq!(parse_positive(text.as_bytes(), unit, base, "set").is_ok(), ok, "{text} {unit:?} {base}");
        }
        assert_eq!(parse_signed(b"-5", Unit::Seconds, 1000, "expire"), Ok(-4000));
        assert!(parse_signed(i64::MIN.to_string().as_bytes(), Unit::Seconds, 0, "expire").is_err());
        assert_eq!(from_unix_ms(-4000), Expiry(1));
        assert_eq!(
            (round_to_seconds(1499), round_to_seconds(1500), round_to_seconds(u64::MAX)),
            (1, 2, (u64::MAX / 1000) as i64)
        );
    }
}
