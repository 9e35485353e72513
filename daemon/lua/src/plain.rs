//! Copies Lua values to owned Rust values and back.
//!
//! Guards: tables of any size are copied in Lua's iteration order, and numbers are exact. Values
//! pass over Lua's stack one at a time. `mlua`'s conversion would hold them all at once, and it
//! rounds numbers near zero to zero.

use std::ffi::CStr;
use std::{ptr, slice};

use mlua::{Lua, Value as LuaValue, ffi, lua_State};

#[derive(Clone, PartialEq, Debug)]
pub enum Plain {
    Nil,
    /// JSON's null as scripts see it: a null light userdata.
    Null,
    Boolean(bool),
    Number(f64),
    Text(Vec<u8>),
    /// A sequence indexed from 1. Only written: reading always gives an [`OwnedValue::Table`].
    List(Vec<Plain>),
    Table(Vec<(Plain, Plain)>),
    /// A function or another unsupported value, with the name of its type.
    Other(&'static str),
}

impl Plain {
    pub fn text(text: &[u8]) -> Plain {
        Plain::Text(text.to_vec())
    }

    pub fn type_name(&self) -> &'static str {
        match self {
            Plain::Nil => "nil",
            Plain::Null => "userdata",
            Plain::Boolean(_) => "boolean",
            Plain::Number(_) => "number",
            Plain::Text(_) => "string",
            Plain::List(_) | Plain::Table(_) => "table",
            Plain::Other(name) => name,
        }
    }
}

#[derive(Debug)]
pub enum Unread {
    /// Tables are nested deeper than the limit.
    TooDeep,
    Lua(mlua::Error),
}

enum Token {
    Value(Plain),
    Open,
    Close,
}

/// The maximum nesting of tables, and what happens to deeper ones.
#[derive(Clone, Copy, Debug)]
pub enum Depth {
    Refuse(usize),
    /// Deeper tables are read as [`OwnedValue::Other`].
    Cut(usize),
}

impl Depth {
    pub fn levels(self) -> usize {
        let (Depth::Refuse(levels) | Depth::Cut(levels)) = self;
        levels
    }

    pub fn with_levels(self, levels: usize) -> Depth {
        match self {
            Depth::Refuse(_) => Depth::Refuse(levels),
            Depth::Cut(_) => Depth::Cut(levels),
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
pub fn read(lua: &Lua, value: LuaValue, depth: Depth) -> Result<Plain, Unread> {
    let tokens_max = REPEATED_VALUES_MAX + lua.used_memory() / VALUE_BYTES_MIN;
    let mut tokens = Vec::new();
    let mut fits = true;
    // SAFETY: a Lua error may jump out of the closure, which only borrows its state.
    let done: mlua::Result<()> = unsafe {
        lua.exec_raw(value, |state| {
            fits = read_top(state, depth, &mut tokens, tokens_max);
            ffi::lua_settop(state, 0);
        })
    };
    done.map_err(Unread::Lua)?;
    if tokens.len() > tokens_max {
        let why = "tables that are referred to many times expand to too many values";
        return Err(Unread::Lua(mlua::Error::RuntimeError(why.to_owned())));
    }
    if !fits {
        return Err(Unread::TooDeep);
    }
    let mut tokens = tokens.into_iter();
    Ok(tokens.next().map_or(Plain::Nil, |first| assemble(first, &mut tokens)))
}

/// Reads the value on top of the stack without popping it. Returns false if it is too deep or too
/// large.
unsafe fn read_top(state: *mut lua_State, depth: Depth, tokens: &mut Vec<Token>, tokens_max: usize) -> bool {
    // SAFETY: stack space is reserved for iterating over a table. A string does not change while it
    // is on the stack, and its bytes are copied before Lua is called again.
    unsafe {
        let value = match ffi::lua_type(state, -1) {
            ffi::LUA_TNIL | ffi::LUA_TNONE => Plain::Nil,
            ffi::LUA_TBOOLEAN => Plain::Boolean(ffi::lua_toboolean(state, -1) != 0),
            ffi::LUA_TNUMBER => Plain::Number(ffi::lua_tonumber(state, -1)),
            ffi::LUA_TSTRING => {
                let mut len = 0;
                let bytes = ffi::lua_tolstring(state, -1, &mut len);
                Plain::Text(slice::from_raw_parts(bytes.cast::<u8>(), len).to_vec())
            }
            ffi::LUA_TLIGHTUSERDATA if ffi::lua_touserdata(state, -1).is_null() => Plain::Null,
            ffi::LUA_TTABLE if !matches!(depth, Depth::Cut(0)) => {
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
            other => Plain::Other(CStr::from_ptr(ffi::lua_typename(state, other)).to_str().unwrap_or("userdata")),
        };
        tokens.push(Token::Value(value));
        true
    }
}

fn assemble(first: Token, rest: &mut impl Iterator<Item = Token>) -> Plain {
    let Token::Value(value) = first else {
        let mut pairs = Vec::new();
        while let Some(key) = rest.next().filter(|token| !matches!(token, Token::Close)) {
            let key = assemble(key, rest);
            let Some(value) = rest.next() else { break };
            pairs.push((key, assemble(value, rest)));
        }
        return Plain::Table(pairs);
    };
    value
}

/// Creates a Lua value.
pub fn write(lua: &Lua, value: &Plain) -> mlua::Result<LuaValue> {
    // SAFETY: the closure owns nothing that needs to be dropped; it leaves one value on the stack.
    unsafe { lua.exec_raw((), |state| push(state, value)) }
}

/// Creates the return values of a function.
pub fn write_all(lua: &Lua, values: &[Plain]) -> mlua::Result<mlua::MultiValue> {
    values.iter().map(|value| write(lua, value)).collect()
}

unsafe fn push(state: *mut lua_State, value: &Plain) {
    // SAFETY: stack space is reserved before each push. If there is none, the check raises an
    // error.
    unsafe {
        ffi::luaL_checkstack(state, 8, c"too many nested tables".as_ptr());
        match value {
            Plain::Nil | Plain::Other(_) => ffi::lua_pushnil(state),
            Plain::Null => ffi::lua_pushlightuserdata(state, ptr::null_mut()),
            Plain::Boolean(is) => ffi::lua_pushboolean(state, (*is).into()),
            Plain::Number(number) => ffi::lua_pushnumber(state, *number),
            Plain::Text(text) => {
                ffi::lua_pushlstring(state, text.as_ptr().cast(), text.len());
            }
            Plain::List(items) => {
                ffi::lua_createtable(state, i32::try_from(items.len()).unwrap_or(0), 0);
                for (at, item) in (1..).zip(items) {
                    push(state, item);
                    ffi::lua_rawseti(state, -2, at);
                }
            }
            Plain::Table(pairs) => {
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
