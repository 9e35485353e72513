//! Argument parsing for the hash field expiration commands.
//!
//! Options may precede `FIELDS` or follow the fields, as in Redis 8.8. Errors match Redis 7.4 for
//! the commands that it has.

use std::ops::Range;

use corering_exec::errors::CommandError;
use corering_resp::Request;

use crate::args::integer;
use crate::key::expiry::Unit;

/// The latest allowed expiry. Redis stores 46 bits and also rejects later times.
const TIME_MAX_MS: i64 = (1 << 46) - 1;
const COUNT_MISMATCH: CommandError =
    CommandError::fixed("ERR The `numfields` parameter must match the number of arguments");

/// Parses a time relative to `base_ms` into a Unix time in milliseconds.
pub fn parse_expiry_ms(text: &[u8], unit: Unit, base_ms: u64, command: &str) -> Result<u64, CommandError> {
    let number = integer(text)?;
    if number < 0 {
        return Err(CommandError::fixed("ERR invalid expire time, must be >= 0"));
    }
    let ms = if unit == Unit::Seconds { number.checked_mul(1000) } else { Some(number) };
    let at_ms = ms.and_then(|ms| ms.checked_add_unsigned(base_ms)).filter(|at_ms| *at_ms <= TIME_MAX_MS);
    at_ms.map(|at_ms| at_ms as u64).ok_or_else(|| CommandError::invalid_expire(command))
}

fn parse_positive(text: &[u8]) -> Option<usize> {
    integer(text).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0)
}

/// Splits `FIELDS <numfields> <field>... <rest>...` into the fields and the rest.
fn split_fields<'a>(args: Request<'a>, bad_count: &'static str) -> Result<(Request<'a>, Request<'a>), CommandError> {
    if !args.arg(0).eq_ignore_ascii_case(b"fields") {
        return Err(CommandError::fixed("ERR Mandatory argument FIELDS is missing or not at the right position"));
    }
    let (count, args) = (parse_positive(args.arg(1)).ok_or(CommandError::fixed(bad_count))?, args.skip(2));
    if args.len() < count { Err(COUNT_MISMATCH) } else { Ok((args.take(count), args.skip(count))) }
}

/// Parses the fields of a command that has no options.
pub fn parse_fields(request: Request<'_>) -> Result<Request<'_>, CommandError> {
    let (fields, rest) = split_fields(request.skip(2), "ERR Number of fields must be a positive integer")?;
    if rest.is_empty() { Ok(fields) } else { Err(COUNT_MISMATCH) }
}

/// The condition on the current expiry under which a new one is set.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Nx,
    Xx,
    Gt,
    Lt,
}

impl Condition {
    fn parse(arg: &[u8]) -> Option<Condition> {
        let all = [(b"nx", Condition::Nx), (b"xx", Condition::Xx), (b"gt", Condition::Gt), (b"lt", Condition::Lt)];
        all.into_iter().find_map(|(name, condition)| arg.eq_ignore_ascii_case(name).then_some(condition))
    }

    /// A field without a TTL counts as expiring last.
    pub fn allows(self, current: Option<u64>, requested: u64) -> bool {
        match self {
            Condition::Nx => current.is_none(),
            Condition::Xx => current.is_some(),
            Condition::Gt => current.is_some_and(|current| requested > current),
            Condition::Lt => current.is_none_or(|current| requested < current),
        }
    }
}

/// Parses the arguments after the time in HEXPIRE, HPEXPIRE, HEXPIREAT and HPEXPIREAT.
pub fn condition_and_fields(request: Request<'_>) -> Result<(Option<Condition>, Request<'_>), CommandError> {
    let mut condition = Condition::parse(request.arg(3));
    let args = request.skip(3 + usize::from(condition.is_some()));
    let (fields, rest) = split_fields(args, "ERR Parameter `numFields` should be greater than 0")?;
    for arg in rest.iter() {
        let given = Condition::parse(arg).ok_or(COUNT_MISMATCH)?;
        if *condition.get_or_insert(given) != given {
            return Err(CommandError::fixed("ERR Multiple condition flags specified"));
        }
    }
    Ok((condition, fields))
}

/// HGETEX or HSETEX.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ExCommand {
    Get,
    Set,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NewExpiry {
    At(u64),
    Persist,
    Keep,
}

/// The arguments of HGETEX and HSETEX.
pub struct ExOptions {
    pub expiry: Option<NewExpiry>,
    /// FXX is true, FNX is false.
    pub must_exist: Option<bool>,
    fields: Range<usize>,
}

impl ExOptions {
    pub fn parse(request: Request<'_>, command: ExCommand, now_ms: u64) -> Result<ExOptions, CommandError> {
        let (name, args_per_field, keyword, keyword_expiry) = match command {
            ExCommand::Get => ("hgetex", 1, "PERSIST", NewExpiry::Persist),
            ExCommand::Set => ("hsetex", 2, "KEEPTTL", NewExpiry::Keep),
        };
        let (mut expiry, mut must_exist, mut fields, mut at) = (None, None, None, 2);
        while let Some(arg) = request.get(at) {
            at += 1;
            let new_expiry = match arg.to_ascii_uppercase().as_slice() {
                b"FIELDS" if fields.is_some() => {
                    return Err(CommandError::fixed("ERR FIELDS keyword specified multiple times"));
                }
                b"FIELDS" => {
                    let count = parse_positive(request.get(at).ok_or_else(|| CommandError::arity(name))?);
                    let count = count.ok_or(CommandError::fixed("ERR invalid number of fields"))?;
                    let end = count.saturating_mul(args_per_field).saturating_add(at + 1);
                    if end > request.len() {
                        return Err(CommandError::fixed("ERR wrong number of arguments"));
                    }
                    (fields, at) = (Some(at + 1..end), end);
                    continue;
                }
                arg @ (b"FNX" | b"FXX") if command == ExCommand::Set => {
                    if must_exist.replace(arg == b"FXX").is_some() {
                        return Err(CommandError::fixed("ERR Only one of FXX or FNX arguments can be specified"));
                    }
                    continue;
                }
                b"EX" => Some((Unit::Seconds, now_ms)),
                b"PX" => Some((Unit::Milliseconds, now_ms)),
                b"EXAT" => Some((Unit::Seconds, 0)),
                b"PXAT" => Some((Unit::Milliseconds, 0)),
                arg if arg == keyword.as_bytes() => None,
                _ => return Err(CommandError::bytes([b"ERR unknown argument: ", arg].concat())),
            };
            if expiry.is_some() {
                let text = format!("ERR Only one of EX, PX, EXAT, PXAT or {keyword} arguments can be specified");
                return Err(CommandError::text(text));
            }
            expiry = Some(keyword_expiry);
            if let Some((unit, base_ms)) = new_expiry {
                let text = request.get(at).ok_or(CommandError::fixed("ERR missing expire time"))?;
                (expiry, at) = (Some(NewExpiry::At(parse_expiry_ms(text, unit, base_ms, name)?)), at + 1);
            }
        }
        Ok(ExOptions { expiry, must_exist, fields: fields.ok_or_else(|| CommandError::arity(name))? })
    }

    /// Returns the fields of the parsed request. For HSETEX, each is followed by its value.
    pub fn fields<'a>(&self, request: Request<'a>) -> Request<'a> {
        request.take(self.fields.end).skip(self.fields.start)
    }
}
