//! Parses the options of SET, MSETEX and GETEX, and checks which of them may be combined.

use corering_engine::Expiry;
use corering_exec::errors::CommandError;
use corering_resp::Request;

use crate::key::expiry;
use crate::key::expiry::Unit;

/// The condition under which a write is applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SetCondition {
    Always,
    Absent,
    Present,
    /// The key exists and has this value.
    Equal(Vec<u8>),
    /// The key has a different value or does not exist.
    Different(Vec<u8>),
    /// Like `Equal` and `Different`, but compares the string's [`digest`].
    DigestEqual(Vec<u8>),
    DigestDifferent(Vec<u8>),
}

/// The 64-bit XXH3 hash of a string, in hexadecimal.
pub fn digest(bytes: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(bytes))
}

fn has_digest(found: Option<&[u8]>, expected: &[u8]) -> Result<bool, CommandError> {
    let Some(digest) = found.map(digest) else { return Ok(false) };
    if expected.len() != digest.len() {
        return Err(CommandError::fixed("ERR must be exactly 16 hexadecimal characters"));
    }
    Ok(expected.eq_ignore_ascii_case(digest.as_bytes()))
}

impl SetCondition {
    /// Builds the condition for `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE` and its argument.
    pub fn comparison(option: &[u8], value: &[u8]) -> Option<SetCondition> {
        Some(match option.to_ascii_lowercase().as_slice() {
            b"ifeq" => SetCondition::Equal(value.to_vec()),
            b"ifne" => SetCondition::Different(value.to_vec()),
            b"ifdeq" => SetCondition::DigestEqual(value.to_vec()),
            b"ifdne" => SetCondition::DigestDifferent(value.to_vec()),
            _ => return None,
        })
    }

    /// Returns whether the condition holds for the current value. `None` means that the key does
    /// not exist.
    pub fn allows(&self, found: Option<&[u8]>) -> Result<bool, CommandError> {
        Ok(match self {
            SetCondition::Always => true,
            SetCondition::Absent => found.is_none(),
            SetCondition::Present => found.is_some(),
            SetCondition::Equal(bytes) => found == Some(bytes),
            SetCondition::Different(bytes) => found != Some(bytes),
            SetCondition::DigestEqual(digest) => has_digest(found, digest)?,
            SetCondition::DigestDifferent(digest) => !has_digest(found, digest)?,
        })
    }

    /// Returns whether the condition reads the value, which must then be a string.
    pub fn compares(&self) -> bool {
        !matches!(self, SetCondition::Always | SetCondition::Absent | SetCondition::Present)
    }
}

/// The form of an expiry option: `EX`, `PX`, `EXAT` or `PXAT`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExpiryOption {
    unit: Unit,
    absolute: bool,
}

impl ExpiryOption {
    /// Converts the option's argument to an expiry time.
    pub fn expiry(self, text: &[u8], now_ms: u64, command: &str) -> Result<Expiry, CommandError> {
        if self.absolute {
            expiry::parse_absolute(text, self.unit, command)
        } else {
            expiry::parse_relative(text, self.unit, now_ms, command)
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StringOptions<'a> {
    pub condition: SetCondition,
    pub get: bool,
    pub keep_ttl: bool,
    pub persist: bool,
    time: Option<(ExpiryOption, &'a [u8])>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StringCommand {
    Set,
    Msetex,
    Getex,
}

impl<'a> StringOptions<'a> {
    pub fn parse_set(request: Request<'a>) -> Result<StringOptions<'a>, CommandError> {
        StringOptions::parse(request, 3, StringCommand::Set)
    }

    pub fn parse_getex(request: Request<'a>) -> Result<StringOptions<'a>, CommandError> {
        StringOptions::parse(request, 2, StringCommand::Getex)
    }

    /// `args` are the arguments after the last value.
    pub fn parse_msetex(args: Request<'a>) -> Result<StringOptions<'a>, CommandError> {
        StringOptions::parse(args, 0, StringCommand::Msetex)
    }

    /// A condition may be repeated, and the last one wins. Different conditions conflict.
    fn set_condition(&mut self, condition: SetCondition) -> Result<(), CommandError> {
        if self.condition != SetCondition::Always
            && std::mem::discriminant(&self.condition) != std::mem::discriminant(&condition)
        {
            return Err(CommandError::SYNTAX);
        }
        self.condition = condition;
        Ok(())
    }

    fn parse(request: Request<'a>, from: usize, command: StringCommand) -> Result<StringOptions<'a>, CommandError> {
        let mut options =
            StringOptions { condition: SetCondition::Always, get: false, keep_ttl: false, persist: false, time: None };
        let mut args = request.skip(from).iter();
        while let Some(arg) = args.next() {
            let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
            match command {
                StringCommand::Set | StringCommand::Msetex if is("nx") => {
                    options.set_condition(SetCondition::Absent)?
                }
                StringCommand::Set | StringCommand::Msetex if is("xx") => {
                    options.set_condition(SetCondition::Present)?
                }
                StringCommand::Set if arg.get(..2).is_some_and(|start| start.eq_ignore_ascii_case(b"if")) => {
                    let condition = args.next().and_then(|value| SetCondition::comparison(arg, value));
                    options.set_condition(condition.ok_or(CommandError::SYNTAX)?)?;
                }
                StringCommand::Set if is("get") => options.get = true,
                StringCommand::Set | StringCommand::Msetex if is("keepttl") && options.time.is_none() => {
                    options.keep_ttl = true
                }
                StringCommand::Getex if is("persist") && options.time.is_none() => options.persist = true,
                _ => {
                    let time = parse_expiry_option(arg).ok_or(CommandError::SYNTAX)?;
                    // An expiry option may be repeated, and the last one wins. Different ones
                    // conflict.
                    let conflicts = options.time.is_some_and(|(before, _)| before != time);
                    let text = args.next().ok_or(CommandError::SYNTAX)?;
                    if conflicts || options.keep_ttl || options.persist {
                        return Err(CommandError::SYNTAX);
                    }
                    options.time = Some((time, text));
                }
            }
        }
        Ok(options)
    }

    /// Returns the expiry time, if one was given.
    pub fn expiry(&self, now_ms: u64, command: &str) -> Result<Option<Expiry>, CommandError> {
        self.time.map(|(time, text)| time.expiry(text, now_ms, command)).transpose()
    }

    /// Returns whether the write is independent of the key's current state.
    pub fn is_plain(&self) -> bool {
        self.condition == SetCondition::Always && !self.get && !self.keep_ttl
    }

    /// Returns a copy without the parts that borrow the request, for an operation on another
    /// thread.
    pub fn detached(&self) -> StringOptions<'static> {
        StringOptions {
            condition: self.condition.clone(),
            get: self.get,
            keep_ttl: self.keep_ttl,
            persist: self.persist,
            time: None,
        }
    }
}

pub fn parse_expiry_option(arg: &[u8]) -> Option<ExpiryOption> {
    let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
    let (unit, absolute) = match () {
        () if is("ex") => (Unit::Seconds, false),
        () if is("px") => (Unit::Milliseconds, false),
        () if is("exat") => (Unit::Seconds, true),
        () if is("pxat") => (Unit::Milliseconds, true),
        () => return None,
    };
    Some(ExpiryOption { unit, absolute })
}
