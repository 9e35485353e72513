//! Replacements for `string.find`, `match`, `gmatch`, `gsub` and `rep`. Lua's own are unbounded and
//! cannot be aborted.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Function, Lua, LuaString, MultiValue, Table, Value as LuaValue};

use super::arguments::{bad_argument, number_of};
use super::pattern::{Capture, Found, Matcher, Problem, is_plain};
use super::talk::Talk;
use super::{TEXT_LEN_MAX, native, numbers};

/// Why a string function failed.
enum Failure {
    Told(String),
    Lua(mlua::Error),
}

impl From<mlua::Error> for Failure {
    fn from(error: mlua::Error) -> Failure {
        Failure::Lua(error)
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Failure {
        Failure::Told(match problem {
            Problem::Bad(why) => why.to_owned(),
            Problem::Stopped => "the script was aborted".to_owned(),
        })
    }
}

fn told<T>(text: impl Into<String>) -> Result<T, Failure> {
    Err(Failure::Told(text.into()))
}

struct Given<'a> {
    lua: &'a Lua,
    name: &'static str,
    items: Vec<LuaValue>,
    talk: &'a Talk,
}

type Results = Result<Vec<LuaValue>, Failure>;

/// Installs the functions in the `string` library.
pub fn install(lua: &Lua, library: &Table, talk: &Rc<Talk>) -> mlua::Result<()> {
    type Function = fn(&Given<'_>) -> Results;
    let functions: [(&'static str, Function); 4] = [
        ("find", |given| given.find(true)),
        ("match", |given| given.find(false)),
        ("gsub", |given| given.replace()),
        ("rep", |given| given.repeat()),
    ];
    for (name, run) in functions {
        let talk = Rc::clone(talk);
        library.raw_set(name, function(lua, name, talk, run)?)?;
    }
    let own = Rc::clone(talk);
    let all = function(lua, "gmatch", Rc::clone(talk), move |given| {
        let (text, pattern) = (given.text(0)?, given.text(1)?);
        let next = walk(given.lua, Rc::clone(&own), text, pattern)?;
        Ok(vec![LuaValue::Function(next)])
    })?;
    library.raw_set("gmatch", &all)?;
    library.raw_set("gfind", all)
}

/// Creates the helper for the prelude's `gsub`.
pub fn matches(lua: &Lua, talk: &Rc<Talk>) -> mlua::Result<Function> {
    function(lua, "gsub", Rc::clone(talk), |given| given.matches())
}

fn function(
    lua: &Lua,
    name: &'static str,
    talk: Rc<Talk>,
    run: impl Fn(&Given<'_>) -> Results + 'static,
) -> mlua::Result<Function> {
    let run = lua.create_function(move |lua, args: MultiValue| {
        let given = Given { lua, name, items: args.into_iter().collect(), talk: &talk };
        answer(lua, run(&given))
    })?;
    native::failing(lua, run)
}

fn answer(lua: &Lua, results: Results) -> mlua::Result<MultiValue> {
    match results {
        Ok(results) => Ok(std::iter::once(LuaValue::Nil).chain(results).collect()),
        Err(Failure::Told(problem)) => Ok(MultiValue::from_iter([LuaValue::String(lua.create_string(problem)?)])),
        Err(Failure::Lua(error)) => Err(error),
    }
}

/// Creates the iterator that `gmatch` returns.
fn walk(lua: &Lua, talk: Rc<Talk>, text: LuaString, pattern: LuaString) -> mlua::Result<Function> {
    let from = Cell::new(0);
    let next = lua.create_function(move |lua, ()| {
        let bytes = text.as_bytes();
        if from.get() > bytes.len() {
            return answer(lua, Ok(vec![LuaValue::Nil]));
        }
        let goes_on = || talk.goes_on();
        let found = Matcher::new(&bytes, &pattern.as_bytes(), &goes_on).find(from.get(), false);
        let results = found.map_err(Failure::from).and_then(|found| {
            let Some(found) = found else {
                from.set(usize::MAX);
                return Ok(vec![LuaValue::Nil]);
            };
            from.set(found.to + usize::from(found.to == found.from));
            captures(lua, &bytes, &found, true)
        });
        answer(lua, results)
    })?;
    native::failing(lua, next)
}

/// Returns the captures. If there are none and `or_whole_match` is set, returns the whole match.
fn captures(lua: &Lua, text: &[u8], found: &Found, whole: bool) -> Results {
    if found.captures.is_empty() && whole {
        return Ok(vec![LuaValue::String(lua.create_string(&text[found.from..found.to])?)]);
    }
    found.captures.iter().map(|capture| value(lua, text, *capture)).collect()
}

fn value(lua: &Lua, text: &[u8], capture: Capture) -> Result<LuaValue, Failure> {
    Ok(match capture {
        Capture::Text { from, to } => LuaValue::String(lua.create_string(&text[from..to])?),
        Capture::Place(at) => LuaValue::Integer(at as i64 + 1),
        Capture::Open { .. } => return told("unfinished capture"),
    })
}

impl Given<'_> {
    fn bad<T>(&self, at: usize, why: &str) -> Result<T, Failure> {
        told(bad_argument(self.name, at + 1, why))
    }

    fn not_a<T>(&self, at: usize, wanted: &str) -> Result<T, Failure> {
        let got = self.items.get(at).map_or("no value", LuaValue::type_name);
        let got = if got == "integer" { "number" } else { got };
        self.bad(at, &format!("{wanted} expected, got {got}"))
    }

    fn text(&self, at: usize) -> Result<LuaString, Failure> {
        match self.items.get(at) {
            Some(LuaValue::String(text)) => Ok(text.clone()),
            Some(LuaValue::Integer(number)) => Ok(self.lua.create_string(numbers::lua_text(*number as f64))?),
            Some(LuaValue::Number(number)) => Ok(self.lua.create_string(numbers::lua_text(*number))?),
            _ => self.not_a(at, "string"),
        }
    }

    fn integer(&self, at: usize) -> Result<i64, Failure> {
        match self.items.get(at) {
            Some(LuaValue::Integer(number)) => Ok(*number),
            Some(LuaValue::Number(number)) => Ok(numbers::to_i64(*number)),
            Some(LuaValue::String(text)) => match number_of(&text.as_bytes()) {
                Some(number) => Ok(numbers::to_i64(number)),
                None => self.not_a(at, "number"),
            },
            _ => self.not_a(at, "number"),
        }
    }

    fn integer_or(&self, at: usize, default: i64) -> Result<i64, Failure> {
        if matches!(self.items.get(at), None | Some(LuaValue::Nil)) { Ok(default) } else { self.integer(at) }
    }

    fn find(&self, places: bool) -> Results {
        let (text, pattern) = (self.text(0)?, self.text(1)?);
        let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
        let len = text.len() as i64;
        let from = self.integer_or(2, 1)?;
        let from = if from < 0 { from.saturating_add(len + 1) } else { from };
        let from = (from - 1).clamp(0, len) as usize;
        let plain = !matches!(self.items.get(3), None | Some(LuaValue::Nil | LuaValue::Boolean(false)));
        if places && (plain || is_plain(&pattern)) {
            let at = memchr::memmem::find(&text[from..], &pattern).map(|at| from + at);
            return Ok(at.map_or_else(
                || vec![LuaValue::Nil],
                |at| vec![LuaValue::Integer(at as i64 + 1), LuaValue::Integer((at + pattern.len()) as i64)],
            ));
        }
        let (pattern, anchored) = unanchored(&pattern);
        let goes_on = || self.talk.goes_on();
        let Some(found) = Matcher::new(&text, pattern, &goes_on).find(from, anchored)? else {
            return Ok(vec![LuaValue::Nil]);
        };
        let mut results = Vec::new();
        if places {
            results = vec![LuaValue::Integer(found.from as i64 + 1), LuaValue::Integer(found.to as i64)];
        }
        results.extend(captures(self.lua, &text, &found, !places)?);
        Ok(results)
    }

    /// Calls `f` for each match in `gsub`'s order, and with `None` for the text between matches.
    fn each(&self, mut f: impl FnMut(&[u8], Option<&Found>) -> Result<(), Failure>) -> Result<i64, Failure> {
        let (text, pattern) = (self.text(0)?, self.text(1)?);
        let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
        let max = self.integer_or(3, text.len() as i64 + 1)?;
        let (pattern, anchored) = unanchored(&pattern);
        let goes_on = || self.talk.goes_on();
        let mut matcher = Matcher::new(&text, pattern, &goes_on);
        let (mut passed, mut at, mut count) = (0, 0, 0);
        while count < max {
            let found = matcher.find(at, true)?;
            if let Some(found) = &found {
                count += 1;
                f(&text[passed..at], None)?;
                f(&text, Some(found))?;
                passed = found.to;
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
        f(&text[passed..], None)?;
        Ok(count)
    }

    fn replace(&self) -> Results {
        let new = match self.items.get(2) {
            Some(LuaValue::Integer(_) | LuaValue::Number(_) | LuaValue::String(_)) => self.text(2)?,
            _ => return self.bad(2, "string/function/table expected"),
        };
        let new = new.as_bytes();
        let mut out = Vec::new();
        let count = self.each(|text, found| {
            match found {
                None => out.extend_from_slice(text),
                Some(found) => add_text(&mut out, text, found, &new)?,
            }
            if out.len() > TEXT_LEN_MAX { told("resulting string too large") } else { Ok(()) }
        })?;
        Ok(vec![LuaValue::String(self.lua.create_string(out)?), LuaValue::Integer(count)])
    }

    /// Lists the matches for the prelude, which calls the replacement function: text, captures,
    /// match, text and so on.
    fn matches(&self) -> Results {
        let pieces = self.lua.create_table()?;
        let mut len = 0;
        let mut put = |value: LuaValue| {
            len += 1;
            pieces.raw_set(len, value)
        };
        let count = self.each(|text, found| {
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
            return told("resulting string too large");
        }
        let repeated = if text.is_empty() { Vec::new() } else { text.repeat(count) };
        Ok(vec![LuaValue::String(self.lua.create_string(repeated)?)])
    }
}

fn unanchored(pattern: &[u8]) -> (&[u8], bool) {
    pattern.strip_prefix(b"^").map_or((pattern, false), |pattern| (pattern, true))
}

/// Appends a replacement string, in which `%1` stands for the first capture.
fn add_text(out: &mut Vec<u8>, text: &[u8], found: &Found, new: &[u8]) -> Result<(), Failure> {
    let mut rest = new;
    while let Some(at) = memchr::memchr(b'%', rest) {
        out.extend_from_slice(&rest[..at]);
        let letter = rest.get(at + 1).copied();
        rest = rest.get(at + 2..).unwrap_or_default();
        match letter {
            Some(b'0') => out.extend_from_slice(&text[found.from..found.to]),
            Some(digit @ b'1'..=b'9') => match found.captures.get(usize::from(digit - b'1')) {
                None if digit == b'1' => out.extend_from_slice(&text[found.from..found.to]),
                None => return told("invalid capture index"),
                Some(Capture::Place(at)) => out.extend_from_slice(itoa::Buffer::new().format(at + 1).as_bytes()),
                Some(Capture::Text { from, to }) => out.extend_from_slice(&text[*from..*to]),
                Some(Capture::Open { .. }) => return told("unfinished capture"),
            },
            Some(other) => out.push(other),
            // A trailing `%` reads the terminator of a C string.
            None => out.push(0),
        }
    }
    out.extend_from_slice(rest);
    Ok(())
}
