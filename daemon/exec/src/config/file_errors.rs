//! Explains why a configuration file is not TOML, and names files with secrets in messages.
//!
//! Guards: the message gives line and column. It repeats a value only if its setting is known and
//! not secret, so that no password reaches a log.

use super::secrets::is_secret;
use super::{Mutability, find, redis};

/// The message for a syntax error at byte `offset` of `text`.
pub(super) fn syntax_error(text: &str, offset: usize, message: &str) -> String {
    let before = text.get(..offset).unwrap_or(text);
    let start = before.rfind('\n').map_or(0, |end| end + 1);
    let position = format!("line {}, column {}", before.matches('\n').count() + 1, before[start..].chars().count() + 1);
    let line = text[start..].lines().next().unwrap_or_default().trim();
    let (name, rest) = line.split_at(line.find([' ', '\t', '=']).unwrap_or(line.len()));
    let value = rest.trim_start();
    let setting =
        find(name).filter(|setting| matches!(setting.mutability, Mutability::AtStart | Mutability::AtRuntime));
    let is_redis_syntax = !value.is_empty() && !value.starts_with('=');
    let advice = match (setting, redis::hint(name)) {
        (Some(setting), _) if !is_redis_syntax => return format!("{position}, in `{}`: {message}", setting.name),
        (Some(setting), _) if is_secret(setting.name) => format!("write `{} = \"...\"`", setting.name),
        (Some(setting), _) => format!("write `{} = {:?}`", setting.name, value.trim_matches('"')),
        (None, Some(hint)) if is_redis_syntax => format!("`{name}` is not a setting here: {hint}"),
        (None, _) => return format!("{position}: {message}"),
    };
    format!("{position}: this looks like a redis.conf, but the file must be TOML; {advice}")
}

/// The message for a file that is valid UTF-8 only up to the end of `valid`.
pub(super) fn encoding_error(valid: &[u8]) -> String {
    let line = valid.iter().filter(|byte| **byte == b'\n').count() + 1;
    format!("line {line} is not UTF-8; save the file as UTF-8")
}
