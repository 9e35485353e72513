//! Parses and prints timestamps: RFC 3339, or Unix time in seconds.

use jiff::SignedDuration;
use jiff::civil::{Date, date};

const DAY_MS: i64 = 86_400_000;
const EPOCH: Date = date(1970, 1, 1);

/// Days from 1970 to a date; `None` if the calendar has no such date.
fn days_since_epoch(year: i64, month: i64, day: i64) -> Option<i64> {
    // jiff supports years up to 9999. The calendar repeats every 400 years, or 146,097 days.
    let date = Date::new((year % 400) as i16, month.try_into().ok()?, day.try_into().ok()?).ok()?;
    (year / 400).checked_mul(146_097)?.checked_add(date.duration_since(EPOCH).as_hours() / 24)
}

/// Parses a timestamp into milliseconds since 1970.
pub fn parse_timestamp(text: &str) -> Result<u64, String> {
    let invalid = || format!("{text}: expected a time such as 2026-01-31T14:05:09Z, or Unix time in seconds");
    if let Ok(seconds) = text.parse::<f64>() {
        return if (0.0..1e12).contains(&seconds) { Ok((seconds * 1000.0).round() as u64) } else { Err(invalid()) };
    }
    parse(text).and_then(|ms| u64::try_from(ms).ok()).ok_or_else(invalid)
}

/// More lenient than jiff's parser: fields need no padding, a fraction has any length, and second
/// 60 is the start of the next minute.
fn parse(text: &str) -> Option<i64> {
    let (date, time) = text.split_once(['T', 't', ' '])?;
    let zone_at = time.find(['Z', 'z', '+', '-'])?;
    let (time, zone) = time.split_at_checked(zone_at)?;
    let [year, month, day] = numbers(date, '-')?;
    let (clock, fraction) = time.split_once('.').unwrap_or((time, ""));
    let [hour, minute, second] = numbers(clock, ':')?;
    let days = days_since_epoch(year, month, day)?;
    if hour > 23 || minute > 59 || second > 60 || !fraction.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let ms: i64 = format!("{fraction:0<3}").get(..3)?.parse().ok()?;
    let offset = match zone.get(..1)? {
        "Z" | "z" if zone.len() == 1 => 0,
        "Z" | "z" => return None,
        sign => {
            let [hours, minutes] = numbers(zone.get(1..)?, ':')?;
            let minutes = hours * 60 + minutes;
            if sign == "-" { -minutes } else { minutes }
        }
    };
    days.checked_mul(DAY_MS)?.checked_add(((hour * 60 + minute - offset) * 60 + second) * 1000 + ms)
}

/// Parses exactly `N` numbers between separators.
fn numbers<const N: usize>(text: &str, separator: char) -> Option<[i64; N]> {
    let digits = |part: &str| part.bytes().all(|digit| digit.is_ascii_digit()).then(|| part.parse().ok())?;
    let parts: Option<Vec<i64>> = text.split(separator).map(digits).collect();
    parts?.try_into().ok()
}

/// Formats a timestamp so that [`parse_timestamp`] accepts it: as RFC 3339, or as seconds after the
/// year 9999, where that format ends.
pub fn format_timestamp(ms: u64) -> String {
    let since_epoch = SignedDuration::from_millis(i64::try_from(ms).unwrap_or(i64::MAX));
    match EPOCH.at(0, 0, 0, 0).checked_add(since_epoch) {
        Ok(time) => format!("{time:.3}Z"),
        Err(_) => format!("{}.{:03}", ms / 1000, ms % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_timestamp_formats_are_parsed() {
        for (text, ms) in [
            ("1970-01-01T00:00:00Z", 0),
            ("2000-02-29T12:00:00Z", 951_825_600_000),
            ("2026-12-23 01:08:37.25Z", 1_797_988_117_250),
            ("2026-12-23T03:08:37+02:00", 1_797_988_117_000),
            ("2026-12-23t1:8:37.z", 1_797_988_117_000),
            ("2026-12-22T23:38:37.2509999999999-1:30", 1_797_988_117_250),
            ("2016-12-31T23:59:60Z", 1_483_228_800_000),
            ("10000-01-01T00:00:00Z", 253_402_300_800_000),
            ("1797988117", 1_797_988_117_000),
            ("1797988117.5", 1_797_988_117_500),
        ] {
            assert_eq!(parse_timestamp(text), Ok(ms), "{text}");
        }
        for text in
            ["", "now", "2026-02-29T00:00:00Z", "2026-13-01T00:00:00Z", "2026-01-01", "2026-01-01T00:00:00", "-5"]
        {
            assert!(parse_timestamp(text).is_err(), "{text}");
        }
    }

    #[test]
    fn printed_times_have_milliseconds() {
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_timestamp(1_797_988_117_250), "2026-12-23T01:08:37.250Z");
        assert_eq!(format_timestamp(253_402_300_799_999), "9999-12-31T23:59:59.999Z");
        assert_eq!(format_timestamp(253_402_300_800_001), "253402300800.001");
    }

    #[test]
    fn timestamps_round_trip() {
        for ms in (0..200).map(|n| n * 86_400_000 * 97 + n * 12_345_678) {
            assert_eq!(parse_timestamp(&format_timestamp(ms)), Ok(ms));
        }
    }
}
