//! Parses the options of SET, MSETEX and GETEX, and checks which of them may be combined.

use corering_engine::Expiry;
use corering_exec::errors::CommandError;
use corering_resp::Request;

use crate::key::expiry;
use crate::key::expiry::Unit;

/// The condition under which a write is applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum When {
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

fn has_digest(found: Option<&[u8]>, wanted: &[u8]) -> Result<bool, CommandError> {
    let Some(digest) = found.map(digest) else { return Ok(false) };
    if wanted.len() != digest.len() {
        return Err(CommandError::fixed("ERR must be exactly 16 hexadecimal characters"));
    }
    Ok(wanted.eq_ignore_ascii_case(digest.as_bytes()))
}

impl When {
    /// Builds the condition for `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE` and its argument.
    pub fn comparison(option: &[u8], value: &[u8]) -> Option<When> {
        Some(match option.to_ascii_lowercase().as_slice() {
            b"ifeq" => When::Equal(value.to_vec()),
            b"ifne" => When::Different(value.to_vec()),
            b"ifdeq" => When::DigestEqual(value.to_vec()),
            b"ifdne" => When::DigestDifferent(value.to_vec()),
            _ => return None,
        })
    }

    /// Returns whether the condition holds for the current value. `None` means that the key does
    /// not exist.
    pub fn allows(&self, found: Option<&[u8]>) -> Result<bool, CommandError> {
        Ok(match self {
            When::Always => true,
            When::Absent => found.is_none(),
            When::Present => found.is_some(),
            When::Equal(bytes) => found == Some(bytes),
            When::Different(bytes) => found != Some(bytes),
            When::DigestEqual(digest) => has_digest(found, digest)?,
            When::DigestDifferent(digest) => !has_digest(found, digest)?,
        })
    }

    /// Returns whether the condition reads the value, which must then be a string.
    pub fn compares(&self) -> bool {
        !matches!(self, When::Always | When::Absent | When::Present)
    }
}

/// The form of an expiry option: `EX`, `PX`, `EXAT` or `PXAT`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Time {
    unit: Unit,
    absolute: bool,
}

impl Time {
    /// Converts the option's argument to an expiry time.
    pub fn expiry(self, text: &[u8], now_ms: u64, command: &str) -> Result<Expiry, CommandError> {
        if self.absolute {
            expiry::at(text, self.unit, command)
        } else {
            expiry::from_now(text, self.unit, now_ms, command)
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StringOptions<'a> {
    pub when: When,
    pub get: bool,
    pub keep_ttl: bool,
    pub persist: bool,
    time: Option<(Time, &'a [u8])>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Of {
    Set,
    Msetex,
    Getex,
}

impl<'a> StringOptions<'a> {
    pub fn parse_set(request: Request<'a>) -> Result<StringOptions<'a>, CommandError> {
        StringOptions::parse(request, 3, Of::Set)
    }

    pub fn parse_getex(request: Request<'a>) -> Result<StringOptions<'a>, CommandError> {
        StringOptions::parse(request, 2, Of::Getex)
    }

    /// `args` are the arguments after the last value.
    pub fn parse_msetex(words: Request<'a>) -> Result<StringOptions<'a>, CommandError> {
        StringOptions::parse(words, 0, Of::Msetex)
    }

    /// A condition may be repeated, and the last one wins. Different conditions conflict.
    fn set_condition(&mut self, when: When) -> Result<(), CommandError> {
        if self.when != When::Always && std::mem::discriminant(&self.when) != std::mem::discriminant(&when) {
            return Err(CommandError::SYNTAX);
        }
        self.when = when;
        Ok(())
    }

    fn parse(request: Request<'a>, from: usize, of: Of) -> Result<StringOptions<'a>, CommandError> {
        let mut options = StringOptions { when: When::Always, get: false, keep_ttl: false, persist: false, time: None };
        let mut words = request.skip(from).iter();
        while let Some(word) = words.next() {
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            match of {
                Of::Set | Of::Msetex if is("nx") => options.set_condition(When::Absent)?,
                Of::Set | Of::Msetex if is("xx") => options.set_condition(When::Present)?,
                Of::Set if word.get(..2).is_some_and(|start| start.eq_ignore_ascii_case(b"if")) => {
                    let when = words.next().and_then(|value| When::comparison(word, value));
                    options.set_condition(when.ok_or(CommandError::SYNTAX)?)?;
                }
                Of::Set if is("get") => options.get = true,
                Of::Set | Of::Msetex if is("keepttl") && options.time.is_none() => options.keep_ttl = true,
                Of::Getex if is("persist") && options.time.is_none() => options.persist = true,
                _ => {
                    let time = time(word).ok_or(CommandError::SYNTAX)?;
                    // An expiry option may be repeated, and the last one wins. Different ones
                    // conflict.
                    let other = options.time.is_some_and(|(before, _)| before != time);
                    let text = words.next().ok_or(CommandError::SYNTAX)?;
                    if other || options.keep_ttl || options.persist {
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
        self.when == When::Always && !self.get && !self.keep_ttl
    }

    /// Returns a copy without the parts that borrow the request, for an operation on another
    /// thread.
    pub fn detached(&self) -> StringOptions<'static> {
        StringOptions {
            when: self.when.clone(),
            get: self.get,
            keep_ttl: self.keep_ttl,
            persist: self.persist,
            time: None,
        }
    }
}

pub fn time(word: &[u8]) -> Option<Time> {
    let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let (unit, absolute) = match () {
        () if is("ex") => (Unit::Seconds, false),
        () if is("px") => (Unit::Milliseconds, false),
        () if is("exat") => (Unit::Seconds, true),
        () if is("pxat") => (Unit::Milliseconds, true),
        () => return None,
    };
    Some(Time { unit, absolute })
}
