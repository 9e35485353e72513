//! Copies Lua values to owned Rust values and back.
//!
//! Guards: tables of any size are copied in Lua's iteration order, and numbers are exact. Values
//! pass over Lua's stack one at a time. `mlua`'s conversion would hold them all at once, and it
//! rounds numbers near zero to zero.

use std::ffi::CStr;
use std::{ptr, slice};

use mlua::{Lua, Value as LuaValue, ffi, lua_State};

#[derive(Clone, PartialEq, Debug)]
pub enum OwnedValue {
    Nil,
    /// JSON's null as scripts see it: a null light userdata.
    Null,
    Boolean(bool),
    Number(f64),
    Text(Vec<u8>),
    /// A sequence indexed from 1. Only written: reading always gives an [`OwnedValue::Table`].
    List(Vec<OwnedValue>),
    Table(Vec<(OwnedValue, OwnedValue)>),
    /// A function or another unsupported value, with the name of its type.
    Other(&'static str),
}

impl OwnedValue {
    pub fn text(text: &[u8]) -> OwnedValue {
        OwnedValue::Text(text.to_vec())
    }

    pub fn type_name(&self) -> &'static str {
        match self {
            OwnedValue::Nil => "nil",
            OwnedValue::Null => "userdata",
            OwnedValue::Boolean(_) => "boolean",
            OwnedValue::Number(_) => "number",
            OwnedValue::Text(_) => "string",
            OwnedValue::List(_) | OwnedValue::Table(_) => "table",
            OwnedValue::Other(name) => name,
        }
    }
}

#[derive(Debug)]
pub enum ReadError {
    /// Tables are nested deeper than the limit.
    TooDeep,
    Lua(mlua::Error),
}

enum Token {
    Value(OwnedValue),
    Open,
    Close,
}

/// The maximum nesting of tables, and what happens to deeper ones.
#[derive(Clone, Copy, Debug)]
pub enum DepthLimit {
    Reject(usize),
    /// Deeper tables are read as [`OwnedValue::Other`].
    Truncate(usize),
}

impl DepthLimit {
    pub fn levels(self) -> usize {
        let (DepthLimit::Reject(levels) | DepthLimit::Truncate(levels)) = self;
        levels
    }

    pub fn with_levels(self, levels: usize) -> DepthLimit {
        match self {
            DepthLimit::Reject(_) => DepthLimit::Reject(levels),
            DepthLimit::Truncate(_) => DepthLimit::Truncate(levels),
        }
    }
}

/// A table is copied once per reference, so a few tables that refer to each other can expand to
/// more values than fit in memory. This many values are allowed beyond what the VM's memory could
/// hold without shared references.
const REPEATED_VALUES_MAX: usize = 1 << 23;
/// Minimum size in Lua of a table's key, and of its value.
const VALUE_BYTES_MIN: usize = 8;

/// Makes a deep copy of a Lua value.
pub fn read(lua: &Lua, value: LuaValue, depth: DepthLimit) -> Result<OwnedValue, ReadError> {
    let tokens_max = REPEATED_VALUES_MAX + lua.used_memory() / VALUE_BYTES_MIN;
    let mut tokens = Vec::new();
    let mut fits = true;
    // SAFETY: a Lua error may jump out of the closure, which only borrows its state.
    let result: mlua::Result<()> = unsafe {
        lua.exec_raw(value, |state| {
            fits = read_top(state, depth, &mut tokens, tokens_max);
            ffi::lua_settop(state, 0);
        })
    };
    result.map_err(ReadError::Lua)?;
    if tokens.len() > tokens_max {
        let message = "tables that are referred to many times expand to too many values";
        return Err(ReadError::Lua(mlua::Error::RuntimeError(message.to_owned())));
    }
    if !fits {
        return Err(ReadError::TooDeep);
    }
    let mut tokens = tokens.into_iter();
    Ok(tokens.next().map_or(OwnedValue::Nil, |first| assemble(first, &mut tokens)))
}

/// Reads the value on top of the stack without popping it. Returns false if it is too deep or too
/// large.
unsafe fn read_top(state: *mut lua_State, depth: DepthLimit, tokens: &mut Vec<Token>, tokens_max: usize) -> bool {
    // SAFETY: stack space is reserved for iterating over a table. A string does not change while it
    // is on the stack, and its bytes are copied before Lua is called again.
    unsafe {
        let value = match ffi::lua_type(state, -1) {
            ffi::LUA_TNIL | ffi::LUA_TNONE => OwnedValue::Nil,
            ffi::LUA_TBOOLEAN => OwnedValue::Boolean(ffi::lua_toboolean(state, -1) != 0),
            ffi::LUA_TNUMBER => OwnedValue::Number(ffi::lua_tonumber(state, -1)),
            ffi::LUA_TSTRING => {
                let mut len = 0;
                let bytes = ffi::lua_tolstring(state, -1, &mut len);
                OwnedValue::Text(slice::from_raw_parts(bytes.cast::<u8>(), len).to_vec())
            }
            ffi::LUA_TLIGHTUSERDATA if ffi::lua_touserdata(state, -1).is_null() => OwnedValue::Null,
            ffi::LUA_TTABLE if !matches!(depth, DepthLimit::Truncate(0)) => {
                if depth.levels() == 0 || tokens.len() > tokens_max || ffi::lua_checkstack(state, 8) == 0 {
                    return false;
                }
                let inner = depth.with_levels(depth.levels() - 1);
                tokens.push(Token::Open);
                ffi::lua_pushnil(state);
                while ffi::lua_next(state, -2) != 0 {
                    ffi::lua_pushvalue(state, -2);
                    let read = read_top(state, inner, tokens, tokens_max);
                    ffi::lua_settop(state, -2);
                    if !read || !read_top(state, inner, tokens, tokens_max) {
                        return false;
                    }
                    ffi::lua_settop(state, -2);
                }
                tokens.push(Token::Close);
                return true;
            }
            other => OwnedValue::Other(CStr::from_ptr(ffi::lua_typename(state, other)).to_str().unwrap_or("userdata")),
        };
        tokens.push(Token::Value(value));
        true
    }
}

fn assemble(first: Token, rest: &mut impl Iterator<Item = Token>) -> OwnedValue {
    let Token::Value(value) = first else {
        let mut pairs = Vec::new();
        while let Some(key) = rest.next().filter(|token| !matches!(token, Token::Close)) {
            let key = assemble(key, rest);
            let Some(value) = rest.next() else { break };
            pairs.push((key, assemble(value, rest)));
        }
        return OwnedValue::Table(pairs);
    };
    value
}

/// Creates a Lua value.
pub fn write(lua: &Lua, value: &OwnedValue) -> mlua::Result<LuaValue> {
    // SAFETY: the closure owns nothing that needs to be dropped; it leaves one value on the stack.
    unsafe { lua.exec_raw((), |state| push(state, value)) }
}

/// Creates the return values of a function.
pub fn write_all(lua: &Lua, values: &[OwnedValue]) -> mlua::Result<mlua::MultiValue> {
    values.iter().map(|value| write(lua, value)).collect()
}

/// Pushes a copy of the value. Lua may raise an error and jump over the caller.
pub unsafe fn push(state: *mut lua_State, value: &OwnedValue) {
    // SAFETY: stack space is reserved before each push. If there is none, the check raises an
    // error.
    unsafe {
        ffi::luaL_checkstack(state, 8, c"too many nested tables".as_ptr());
        match value {
            OwnedValue::Nil | OwnedValue::Other(_) => ffi::lua_pushnil(state),
            OwnedValue::Null => ffi::lua_pushlightuserdata(state, ptr::null_mut()),
            OwnedValue::Boolean(flag) => ffi::lua_pushboolean(state, (*flag).into()),
            OwnedValue::Number(number) => ffi::lua_pushnumber(state, *number),
            OwnedValue::Text(text) => {
                ffi::lua_pushlstring(state, text.as_ptr().cast(), text.len());
            }
            OwnedValue::List(items) => {
                ffi::lua_createtable(state, i32::try_from(items.len()).unwrap_or(0), 0);
                for (index, item) in (1..).zip(items) {
                    push(state, item);
                    ffi::lua_rawseti(state, -2, index);
                }
            }
            OwnedValue::Table(pairs) => {
                // Not preallocated, because a table's iteration order depends on how it grew.
                ffi::lua_createtable(state, 0, 0);
                for (key, value) in pairs {
                    push(state, key);
                    push(state, value);
                    ffi::lua_rawset(state, -3);
                }
            }
        }
    }
}
