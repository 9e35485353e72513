//! Keyword options, which may come in any order.

use std::time::Duration;

use corering_exec::errors::CommandError;
use corering_resp::{Request, parse_i64};

use crate::command::lock::sessions::parse_millis;

/// An option, and its value if the request has it.
#[derive(Clone, Copy)]
pub struct Given<'a> {
    name: &'static str,
    pub value: Option<&'a [u8]>,
}

impl Given<'_> {
    pub fn time(self) -> Result<Option<Duration>, CommandError> {
        self.value.map(|text| parse_millis(self.name, text)).transpose()
    }

    pub fn number<N: TryFrom<i64>>(self) -> Result<Option<N>, CommandError> {
        self.value.map(|text| parse_number(self.name, text)).transpose()
    }

    /// The time to wait for `BLOCK`. As in Redis, 0 means no limit.
    pub fn timeout(self) -> Result<Duration, CommandError> {
        Ok(self.time()?.map_or(Duration::ZERO, |time| if time.is_zero() { Duration::MAX } else { time }))
    }
}

pub fn parse_number<N: TryFrom<i64>>(subject: &str, text: &[u8]) -> Result<N, CommandError> {
    let number = parse_i64(text).and_then(|number| N::try_from(number).ok());
    number.ok_or_else(|| CommandError::text(format!("ERR {subject} is not a non-negative integer or is out of range")))
}

type Parsed<'a, const N: usize, const M: usize> = ([Given<'a>; N], [bool; M]);

/// Parses all of `rest`. Each of `names` takes a value, and each of `flags` none.
pub fn parse<'a, const N: usize, const M: usize>(
    mut rest: Request<'a>,
    names: [&'static str; N],
    flags: [&'static str; M],
) -> Result<Parsed<'a, N, M>, CommandError> {
    let parsed = parse_front(&mut rest, names, flags)?;
    if rest.is_empty() {
        return Ok(parsed);
    }
    Err(CommandError::text(format!("ERR syntax error: the options are {}", [&names[..], &flags].concat().join(", "))))
}

/// Like [`parse`], but stops at the first other word.
pub fn parse_front<'a, const N: usize, const M: usize>(
    rest: &mut Request<'a>,
    names: [&'static str; N],
    flags: [&'static str; M],
) -> Result<Parsed<'a, N, M>, CommandError> {
    let (mut given, mut set) = (names.map(|name| Given { name, value: None }), [false; M]);
    let syntax_error = |name, what| CommandError::text(format!("ERR syntax error: {name} {what}"));
    while let Some(word) = rest.get(0) {
        let is_word = |name: &&str| word.eq_ignore_ascii_case(name.as_bytes());
        if let Some(at) = names.iter().position(is_word) {
            let value = rest.get(1).ok_or_else(|| syntax_error(names[at], "needs a value"))?;
            if given[at].value.replace(value).is_some() {
                return Err(syntax_error(names[at], "is given twice"));
            }
            *rest = rest.skip(2);
        } else if let Some(at) = flags.iter().position(is_word) {
            (set[at], *rest) = (true, rest.skip(1));
        } else {
            break;
        }
    }
    Ok((given, set))
}
