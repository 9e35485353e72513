//! Validation of durations, which programs pass as unsigned milliseconds.
//!
//! Guards: a negative duration never becomes an unlimited one. `deadline - now` is negative after
//! the deadline, and wraps to a huge unsigned number.

use std::time::Duration;

use crate::failure::Failure;
use crate::lock::CORERING_WAIT_FOREVER;

/// A thousand years.
const SPAN_MS_MAX: u64 = 1000 * 366 * 86_400_000;

/// Validates a duration. The caller decides what zero means.
pub(crate) fn checked(what: &'static str, ms: u64) -> Result<u64, Failure> {
    if ms <= SPAN_MS_MAX {
        return Ok(ms);
    }
    Err(Failure::argument(if i64::try_from(ms).is_err() {
        format!("{what} is negative; it must be above zero milliseconds")
    } else {
        format!("{what} is {ms}, more than a thousand years in milliseconds")
    }))
}

/// Converts a timeout; `None` means no timeout. Huge positive values are accepted, since programs
/// may use, say, INT64_MAX for "forever".
pub(crate) fn timeout(wait_ms: u64) -> Result<Option<Duration>, Failure> {
    match wait_ms {
        CORERING_WAIT_FOREVER => Ok(None),
        ms if i64::try_from(ms).is_ok() => Ok(Some(Duration::from_millis(ms))),
        _ => Err(Failure::argument("wait_ms is negative; use 0 for no wait, or CORERING_WAIT_FOREVER for no timeout")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negative_and_excessive_durations_are_rejected() {
        assert_eq!(checked("ttl_ms", 1).ok(), Some(1));
        assert_eq!(checked("ttl_ms", SPAN_MS_MAX).ok(), Some(SPAN_MS_MAX));
        let over = checked("ttl_ms", 999_000u64.wrapping_sub(1_000_000)).expect_err("it is below zero").to_string();
        assert!(over.contains("ttl_ms is negative"), "{over}");
        let odd = checked("lease_ms", SPAN_MS_MAX + 1).expect_err("it is too long").to_string();
        assert!(odd.contains("thousand years"), "{odd}");
    }

    #[test]
    fn a_negative_timeout_does_not_mean_forever() {
        assert_eq!(timeout(0).ok(), Some(Some(Duration::ZERO)));
        assert_eq!(timeout(CORERING_WAIT_FOREVER).ok(), Some(None));
        assert!(matches!(timeout(i64::MAX as u64), Ok(Some(_))));
        assert!(timeout(u64::MAX - 1).is_err());
    }
}
