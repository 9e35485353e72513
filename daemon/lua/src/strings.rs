//! Replacements for `string.find`, `match`, `gmatch`, `gsub` and `rep`. Lua's own are unbounded and
//! cannot be aborted.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Function, Lua, LuaString, MultiValue, Table, Value as LuaValue};

use super::arguments::{bad_argument, parse_number};
use super::host::HostChannel;
use super::pattern::{Capture, MatchError, Matcher, PatternMatch, is_plain};
use super::{TEXT_LEN_MAX, native, numbers};

/// Why a string function failed.
enum StringError {
    Message(String),
    Lua(mlua::Error),
}

impl From<mlua::Error> for StringError {
    fn from(error: mlua::Error) -> StringError {
        StringError::Lua(error)
    }
}

impl From<MatchError> for StringError {
    fn from(error: MatchError) -> StringError {
        StringError::Message(match error {
            MatchError::Invalid(reason) => reason.to_owned(),
            MatchError::Aborted => "the script was aborted".to_owned(),
        })
    }
}

fn fail<T>(text: impl Into<String>) -> Result<T, StringError> {
    Err(StringError::Message(text.into()))
}

struct StringCall<'a> {
    lua: &'a Lua,
    name: &'static str,
    items: Vec<LuaValue>,
    host: &'a HostChannel,
}

type Results = Result<Vec<LuaValue>, StringError>;

/// Installs the functions in the `string` library.
pub fn install(lua: &Lua, library: &Table, host: &Rc<HostChannel>) -> mlua::Result<()> {
    type Function = fn(&StringCall<'_>) -> Results;
    let functions: [(&'static str, Function); 4] = [
        ("find", |call| call.find(true)),
        ("match", |call| call.find(false)),
        ("gsub", |call| call.replace()),
        ("rep", |call| call.repeat()),
    ];
    for (name, run) in functions {
        let host = Rc::clone(host);
        library.raw_set(name, wrap_function(lua, name, host, run)?)?;
    }
    let iterator_host = Rc::clone(host);
    let gmatch = wrap_function(lua, "gmatch", Rc::clone(host), move |call| {
        let (text, pattern) = (call.text(0)?, call.text(1)?);
        let next = make_gmatch_iterator(call.lua, Rc::clone(&iterator_host), text, pattern)?;
        Ok(vec![LuaValue::Function(next)])
    })?;
    library.raw_set("gmatch", &gmatch)?;
    library.raw_set("gfind", gmatch)
}

/// Creates the helper for the prelude's `gsub`.
pub fn make_gsub_helper(lua: &Lua, host: &Rc<HostChannel>) -> mlua::Result<Function> {
    wrap_function(lua, "gsub", Rc::clone(host), |call| call.list_matches())
}

fn wrap_function(
    lua: &Lua,
    name: &'static str,
    host: Rc<HostChannel>,
    run: impl Fn(&StringCall<'_>) -> Results + 'static,
) -> mlua::Result<Function> {
    let run = lua.create_function(move |lua, args: MultiValue| {
        let call = StringCall { lua, name, items: args.into_iter().collect(), host: &host };
        to_lua_results(lua, run(&call))
    })?;
    native::fallible(lua, run)
}

fn to_lua_results(lua: &Lua, results: Results) -> mlua::Result<MultiValue> {
    match results {
        Ok(results) => Ok(std::iter::once(LuaValue::Nil).chain(results).collect()),
        Err(StringError::Message(message)) => {
            Ok(MultiValue::from_iter([LuaValue::String(lua.create_string(message)?)]))
        }
        Err(StringError::Lua(error)) => Err(error),
    }
}

/// Creates the iterator that `gmatch` returns.
fn make_gmatch_iterator(
    lua: &Lua,
    host: Rc<HostChannel>,
    text: LuaString,
    pattern: LuaString,
) -> mlua::Result<Function> {
    let from = Cell::new(0);
    let next = lua.create_function(move |lua, ()| {
        let bytes = text.as_bytes();
        if from.get() > bytes.len() {
            return to_lua_results(lua, Ok(vec![LuaValue::Nil]));
        }
        let should_continue = || host.should_continue();
        let found = Matcher::new(&bytes, &pattern.as_bytes(), &should_continue).find(from.get(), false);
        let results = found.map_err(StringError::from).and_then(|found| {
            let Some(found) = found else {
                from.set(usize::MAX);
                return Ok(vec![LuaValue::Nil]);
            };
            from.set(found.to + usize::from(found.to == found.from));
            captures(lua, &bytes, &found, true)
        });
        to_lua_results(lua, results)
    })?;
    native::fallible(lua, next)
}

/// Returns the captures. If there are none and `or_whole_match` is set, returns the whole match.
fn captures(lua: &Lua, text: &[u8], found: &PatternMatch, or_whole_match: bool) -> Results {
    if found.captures.is_empty() && or_whole_match {
        return Ok(vec![LuaValue::String(lua.create_string(&text[found.from..found.to])?)]);
    }
    found.captures.iter().map(|capture| capture_value(lua, text, *capture)).collect()
}

fn capture_value(lua: &Lua, text: &[u8], capture: Capture) -> Result<LuaValue, StringError> {
    Ok(match capture {
        Capture::Text { from, to } => LuaValue::String(lua.create_string(&text[from..to])?),
        Capture::Position(at) => LuaValue::Integer(at as i64 + 1),
        Capture::Open { .. } => return fail("unfinished capture"),
    })
}

impl StringCall<'_> {
    fn arg_error<T>(&self, index: usize, reason: &str) -> Result<T, StringError> {
        fail(bad_argument(self.name, index + 1, reason))
    }

    fn type_error<T>(&self, index: usize, expected: &str) -> Result<T, StringError> {
        let got = self.items.get(index).map_or("no value", LuaValue::type_name);
        let got = if got == "integer" { "number" } else { got };
        self.arg_error(index, &format!("{expected} expected, got {got}"))
    }

    fn text(&self, index: usize) -> Result<LuaString, StringError> {
        match self.items.get(index) {
            Some(LuaValue::String(text)) => Ok(text.clone()),
            Some(LuaValue::Integer(number)) => Ok(self.lua.create_string(numbers::format_lua(*number as f64))?),
            Some(LuaValue::Number(number)) => Ok(self.lua.create_string(numbers::format_lua(*number))?),
            _ => self.type_error(index, "string"),
        }
    }

    fn integer(&self, index: usize) -> Result<i64, StringError> {
        match self.items.get(index) {
            Some(LuaValue::Integer(number)) => Ok(*number),
            Some(LuaValue::Number(number)) => Ok(numbers::to_i64(*number)),
            Some(LuaValue::String(text)) => match parse_number(&text.as_bytes()) {
                Some(number) => Ok(numbers::to_i64(number)),
                None => self.type_error(index, "number"),
            },
            _ => self.type_error(index, "number"),
        }
    }

    fn integer_or(&self, index: usize, default: i64) -> Result<i64, StringError> {
        if matches!(self.items.get(index), None | Some(LuaValue::Nil)) { Ok(default) } else { self.integer(index) }
    }

    fn find(&self, with_positions: bool) -> Results {
        let (text, pattern) = (self.text(0)?, self.text(1)?);
        let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
        let len = text.len() as i64;
        let from = self.integer_or(2, 1)?;
        let from = if from < 0 { from.saturating_add(len + 1) } else { from };
        let from = (from - 1).clamp(0, len) as usize;
        let plain = !matches!(self.items.get(3), None | Some(LuaValue::Nil | LuaValue::Boolean(false)));
        if with_positions && (plain || is_plain(&pattern)) {
            let at = memchr::memmem::find(&text[from..], &pattern).map(|at| from + at);
            return Ok(at.map_or_else(
                || vec![LuaValue::Nil],
                |at| vec![LuaValue::Integer(at as i64 + 1), LuaValue::Integer((at + pattern.len()) as i64)],
            ));
        }
        let (pattern, anchored) = strip_anchor(&pattern);
        let should_continue = || self.host.should_continue();
        let Some(found) = Matcher::new(&text, pattern, &should_continue).find(from, anchored)? else {
            return Ok(vec![LuaValue::Nil]);
        };
        let mut results = Vec::new();
        if with_positions {
            results = vec![LuaValue::Integer(found.from as i64 + 1), LuaValue::Integer(found.to as i64)];
        }
        results.extend(captures(self.lua, &text, &found, !with_positions)?);
        Ok(results)
    }

    /// Calls `f` for each match in `gsub`'s order, and with `None` for the text between matches.
    fn for_each_match(
        &self,
        mut f: impl FnMut(&[u8], Option<&PatternMatch>) -> Result<(), StringError>,
    ) -> Result<i64, StringError> {
        let (text, pattern) = (self.text(0)?, self.text(1)?);
        let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
        let max = self.integer_or(3, text.len() as i64 + 1)?;
        let (pattern, anchored) = strip_anchor(&pattern);
        let should_continue = || self.host.should_continue();
        let mut matcher = Matcher::new(&text, pattern, &should_continue);
        let (mut emitted, mut at, mut count) = (0, 0, 0);
        while count < max {
            let found = matcher.find(at, true)?;
            if let Some(found) = &found {
                count += 1;
                f(&text[emitted..at], None)?;
                f(&text, Some(found))?;
                emitted = found.to;
            }
            match found {
                Some(found) if found.to > at => at = found.to,
                _ if at < text.len() => at += 1,
                _ => break,
            }
            if anchored {
                break;
            }
        }
        f(&text[emitted..], None)?;
        Ok(count)
    }

    fn replace(&self) -> Results {
        let replacement = match self.items.get(2) {
            Some(LuaValue::Integer(_) | LuaValue::Number(_) | LuaValue::String(_)) => self.text(2)?,
            _ => return self.arg_error(2, "string/function/table expected"),
        };
        let replacement = replacement.as_bytes();
        let mut out = Vec::new();
        let count = self.for_each_match(|text, found| {
            match found {
                None => out.extend_from_slice(text),
                Some(found) => append_replacement(&mut out, text, found, &replacement)?,
            }
            if out.len() > TEXT_LEN_MAX { fail("resulting string too large") } else { Ok(()) }
        })?;
        Ok(vec![LuaValue::String(self.lua.create_string(out)?), LuaValue::Integer(count)])
    }

    /// Lists the matches for the prelude, which calls the replacement function: text, captures,
    /// match, text and so on.
    fn list_matches(&self) -> Results {
        let pieces = self.lua.create_table()?;
        let mut len = 0;
        let mut put = |value: LuaValue| {
            len += 1;
            pieces.raw_set(len, value)
        };
        let count = self.for_each_match(|text, found| {
            let Some(found) = found else { return Ok(put(LuaValue::String(self.lua.create_string(text)?))?) };
            let captured = captures(self.lua, text, found, true)?;
            let list = self.lua.create_table()?;
            list.raw_set("n", captured.len())?;
            for (at, value) in (1..).zip(captured) {
                list.raw_set(at, value)?;
            }
            put(LuaValue::Table(list))?;
            Ok(put(LuaValue::String(self.lua.create_string(&text[found.from..found.to])?))?)
        })?;
        Ok(vec![LuaValue::Table(pieces), LuaValue::Integer(count)])
    }

    fn repeat(&self) -> Results {
        let text = self.text(0)?;
        let count = usize::try_from(self.integer(1)?).unwrap_or(0);
        let text = text.as_bytes();
        if text.len().saturating_mul(count) > TEXT_LEN_MAX {
            return fail("resulting string too large");
        }
        let repeated = if text.is_empty() { Vec::new() } else { text.repeat(count) };
        Ok(vec![LuaValue::String(self.lua.create_string(repeated)?)])
    }
}

fn strip_anchor(pattern: &[u8]) -> (&[u8], bool) {
    pattern.strip_prefix(b"^").map_or((pattern, false), |pattern| (pattern, true))
}

/// Appends a replacement string, in which `%1` stands for the first capture.
fn append_replacement(
    out: &mut Vec<u8>,
    text: &[u8],
    found: &PatternMatch,
    replacement: &[u8],
) -> Result<(), StringError> {
    let mut rest = replacement;
    while let Some(at) = memchr::memchr(b'%', rest) {
        out.extend_from_slice(&rest[..at]);
        let escape = rest.get(at + 1).copied();
        rest = rest.get(at + 2..).unwrap_or_default();
        match escape {
            Some(b'0') => out.extend_from_slice(&text[found.from..found.to]),
            Some(digit @ b'1'..=b'9') => match found.captures.get(usize::from(digit - b'1')) {
                None if digit == b'1' => out.extend_from_slice(&text[found.from..found.to]),
                None => return fail("invalid capture index"),
                Some(Capture::Position(at)) => out.extend_from_slice(itoa::Buffer::new().format(at + 1).as_bytes()),
                Some(Capture::Text { from, to }) => out.extend_from_slice(&text[*from..*to]),
                Some(Capture::Open { .. }) => return fail("unfinished capture"),
            },
            Some(other) => out.push(other),
            // A trailing `%` reads the terminator of a C string.
            None => out.push(0),
        }
    }
    out.extend_from_slice(rest);
    Ok(())
}
