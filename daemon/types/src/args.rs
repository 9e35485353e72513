//! Argument parsing shared by several commands: integers, database indexes and common options.

use corering_acl::glob;
use corering_engine::{Keyspace, Kind, ValueRef};
use corering_exec::config::DATABASES;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::{CollectionType, HASH, SORTED_SET, type_name};
use corering_resp::{Request, parse_i64};

pub fn integer(text: &[u8]) -> Result<i64, CommandError> {
    parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER)
}

/// Returns the value if it is a string, and `WRONGTYPE` otherwise.
pub fn require_string(value: ValueRef<'_>) -> Result<ValueRef<'_>, CommandError> {
    if value.kind == Kind::BYTES { Ok(value) } else { Err(CommandError::WRONG_TYPE) }
}

/// Parses a database index and returns its keyspace.
pub fn parse_database(text: &[u8]) -> Result<Keyspace, CommandError> {
    let number = integer(text)?;
    if i32::try_from(number).is_err() {
        return Err(CommandError::fixed("ERR value is out of range, value must between -2147483648 and 2147483647"));
    }
    match u16::try_from(number) {
        Ok(database) if database < DATABASES => Ok(Keyspace(database)),
        _ => Err(CommandError::fixed("ERR DB index is out of range")),
    }
}

/// Rejects a name that would break the line format of CLIENT LIST.
pub fn validate_name(subject: &str, name: &[u8]) -> CommandResult {
    if name.iter().all(u8::is_ascii_graphic) {
        return Ok(());
    }
    Err(CommandError::text(format!("ERR {subject} cannot contain spaces, newlines or special characters.")))
}

/// Parses `LIMIT n`, where 0 means no limit. If the option is repeated, the last one wins.
pub fn parse_limit(rest: Request<'_>) -> Result<u64, CommandError> {
    let (mut limit, mut args) = (0, rest.iter());
    while let Some(arg) = args.next() {
        let text = args.next().filter(|_| arg.eq_ignore_ascii_case(b"limit")).ok_or(CommandError::SYNTAX)?;
        let given = integer(text).ok().and_then(|limit| u64::try_from(limit).ok());
        limit = given.ok_or(CommandError::fixed("ERR LIMIT can't be negative"))?;
    }
    Ok(if limit == 0 { u64::MAX } else { limit })
}

/// Parses `numkeys key...`. Returns the keys and the remaining arguments.
pub fn parse_counted_keys(request: Request<'_>) -> Result<(Vec<&[u8]>, Request<'_>), CommandError> {
    let count = integer(request.arg(0)).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    let count = count.ok_or(CommandError::fixed("ERR numkeys should be greater than 0"))?;
    if count >= request.len() {
        return Err(CommandError::SYNTAX);
    }
    Ok((request.iter().skip(1).take(count).collect(), request.skip(1 + count)))
}

/// Maximum number of keys that one SCAN call examines, regardless of COUNT.
const COUNT_MAX: i64 = 1 << 20;

pub struct ScanOptions {
    pub pattern: Option<Vec<u8>>,
    pub count: usize,
    type_name: Option<Vec<u8>>,
    /// NOVALUES or NOSCORES.
    pub names_only: bool,
}

impl ScanOptions {
    pub fn matches(&self, key: &[u8], value: ValueRef<'_>) -> bool {
        let matched = self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, key));
        let name = type_name(value.kind).as_bytes();
        matched && self.type_name.as_ref().is_none_or(|wanted| wanted.eq_ignore_ascii_case(name))
    }

    /// Parses the options for a scan of a collection of the given type, or of the keyspace if
    /// `None`.
    pub fn parse(args: Request<'_>, value_type: Option<CollectionType>) -> Result<ScanOptions, CommandError> {
        let mut options = ScanOptions { pattern: None, count: 10, type_name: None, names_only: false };
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or(CommandError::SYNTAX);
            match (arg.to_ascii_lowercase().as_slice(), value_type) {
                (b"count", _) => match integer(value()?)? {
                    count @ 1.. => options.count = count.min(COUNT_MAX) as usize,
                    _ => return Err(CommandError::SYNTAX),
                },
                (b"match", _) => options.pattern = Some(value()?.to_vec()),
                (b"type", None) => options.type_name = Some(value()?.to_vec()),
                (b"novalues", Some(HASH)) | (b"noscores", Some(SORTED_SET)) => options.names_only = true,
                (b"novalues", _) => return Err(CommandError::fixed("ERR NOVALUES option can only be used in HSCAN")),
                (b"noscores", _) => return Err(CommandError::fixed("ERR NOSCORES option can only be used in ZSCAN")),
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(options)
    }
}

/// Parses a cursor like C's `strtoul`, as Redis does.
pub fn parse_cursor(text: &[u8]) -> Option<u64> {
    let (negative, digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        [] => return Some(0),
        _ => (false, text),
    };
    let number: u64 =
        std::str::from_utf8(digits).ok().filter(|d| d.bytes().all(|b| b.is_ascii_digit()))?.parse().ok()?;
    Some(if negative { number.wrapping_neg() } else { number })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_are_parsed_like_strtoul() {
        for (text, expected) in [
            ("0", Some(0)),
            ("", Some(0)),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            ("-1", Some(u64::MAX)),
            ("+7", Some(7)),
            ("abc", None),
            ("1x", None),
            (" 1", None),
            ("-", None),
        ] {
            assert_eq!(parse_cursor(text.as_bytes()), expected, "{text:?}");
        }
    }
}
