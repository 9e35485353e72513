//! The limits and argument checks that all services share.

use std::time::Duration;

use corering_base::error::{Error, Result};

/// The maximum length of a name, an id or an ordering key, in bytes.
pub const NAME_MAX: usize = 255;
/// The maximum number of messages, tasks or names in one call.
pub const COUNT_MAX: usize = 1000;
/// The reason for a failure is truncated to this many bytes.
pub const REASON_MAX: usize = 1024;
/// A call that returns several bodies stops once it has this many bytes.
pub(super) const REPLY_BYTES: usize = 4 << 20;

const TIME_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

pub(super) fn check_name(what: &str, name: &[u8]) -> Result<()> {
    match name.len() {
        1..=NAME_MAX => Ok(()),
        len => Err(Error::invalid(format!("{what} must have 1 to {NAME_MAX} bytes, not {len}"))),
    }
}

pub(super) fn check_count(what: &str, count: usize) -> Result<()> {
    match count {
        1..=COUNT_MAX => Ok(()),
        _ => Err(Error::invalid(format!("the number of {what} must be 1 to {COUNT_MAX}, not {count}"))),
    }
}

/// Converts a time to milliseconds, rounding up.
pub(super) fn millis(what: &str, time: Duration) -> Result<u64> {
    if time > TIME_MAX {
        return Err(Error::invalid(format!("{what} must be at most 100 years")));
    }
    Ok(time.as_secs() * 1000 + u64::from(time.subsec_nanos().div_ceil(1_000_000)))
}

pub(super) fn positive_millis(what: &str, time: Duration) -> Result<u64> {
    if time.is_zero() { Err(Error::invalid(format!("{what} must be at least 1 ms"))) } else { millis(what, time) }
}

pub(super) fn truncate_reason(reason: &[u8]) -> Vec<u8> {
    let is_utf8_continuation = |at: &usize| reason.get(*at).is_some_and(|byte| byte & 0xc0 == 0x80);
    let end = (REASON_MAX - 3..=REASON_MAX).rfind(|at| !is_utf8_continuation(at)).unwrap_or(REASON_MAX);
    reason[..reason.len().min(end)].to_vec()
}

/// Returns the pause after `failures` failed attempts. It doubles from `first_ms` up to `max_ms`.
pub(super) fn backoff_ms(first_ms: u64, max_ms: u64, failures: u32) -> u64 {
    first_ms.saturating_mul(2_u64.saturating_pow(failures.saturating_sub(1))).min(max_ms.max(first_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_maximum() {
        assert_eq!([1, 2, 3, 4, u32::MAX].map(|failures| backoff_ms(10, 50, failures)), [10, 20, 40, 50, 50]);
        assert_eq!(backoff_ms(90, 50, 2), 90);
    }

    #[test]
    fn a_truncated_reason_stays_valid_text() {
        assert_eq!(truncate_reason("€".repeat(400).as_bytes()), "€".repeat(341).as_bytes());
        assert_eq!(truncate_reason(b"short"), b"short");
    }
}
