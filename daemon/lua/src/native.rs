//! The few functions that have to speak to Lua in its own way.
//!
//! Guards: a function of ours fails as Lua's do, with a text that says where the script called it, or with a table; `mlua` can only raise
//! values of its own. All unsafe code of scripts is here, in `plain.rs` and in `talk.rs`.
//!
//! Nothing in these frames needs to be dropped, so that Lua may jump over them when it raises an error.

use std::ffi::{CStr, c_int};
use std::{mem, ptr};

use mlua::{Function, Lua, Table, ffi, lua_State};

/// How the prelude's functions are called in Lua's errors.
pub const PRELUDE: &CStr = c"=prelude";
/// Functions between one of ours and the script.
const LEVELS_MAX: c_int = 4;

/// `f`, which answers first what went wrong: nil, a text (where it was called is put before it), or any other value, which is raised as it is.
/// Its other results are those of the function.
pub fn failing(lua: &Lua, f: Function) -> mlua::Result<Function> {
    // SAFETY: the one argument on the stack becomes the closure's only upvalue.
    unsafe { lua.exec_raw(f, |state| ffi::lua_pushcclosure(state, call_failing, 1)) }
}

/// As [`failing`]; `f` gets a table of the arguments, and how many they are. So there may be as many as Lua allows.
pub fn failing_with_list(lua: &Lua, f: Function) -> mlua::Result<Function> {
    // SAFETY: as above.
    unsafe { lua.exec_raw(f, |state| ffi::lua_pushcclosure(state, call_with_list, 1)) }
}

/// Lua's `pairs`, which gives what stands behind the tables that are `sealed`.
pub fn pairs(lua: &Lua, next: Function, sealed: Table) -> mlua::Result<Function> {
    // SAFETY: the two arguments on the stack become the closure's two upvalues.
    unsafe { lua.exec_raw((next, sealed), |state| ffi::lua_pushcclosure(state, call_pairs, 2)) }
}

/// Lua's `pcall` and `xpcall`, with room for what they put before many results.
pub fn protected(lua: &Lua) -> mlua::Result<(Function, Function)> {
    // SAFETY: neither has upvalues.
    unsafe { Ok((lua.create_c_function(call_protected)?, lua.create_c_function(call_handled)?)) }
}

/// `get(f, n)`: whether the function has an nth upvalue, and its value. `set(f, n, value)` changes it. Scripts must never reach these.
pub fn upvalues(lua: &Lua) -> mlua::Result<(Function, Function)> {
    // SAFETY: neither has upvalues of its own.
    unsafe { Ok((lua.create_c_function(get_upvalue)?, lua.create_c_function(set_upvalue)?)) }
}

unsafe extern "C-unwind" fn get_upvalue(state: *mut lua_State) -> c_int {
    // SAFETY: the function is checked; Lua pushes the value only if there is such an upvalue.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TFUNCTION);
        let index = ffi::luaL_checkinteger(state, 2) as c_int;
        ffi::lua_pushboolean(state, 1);
        if ffi::lua_getupvalue(state, 1, index).is_null() { 0 } else { 2 }
    }
}

unsafe extern "C-unwind" fn set_upvalue(state: *mut lua_State) -> c_int {
    // SAFETY: the function is checked, and the value is on top of the stack.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TFUNCTION);
        let index = ffi::luaL_checkinteger(state, 2) as c_int;
        ffi::lua_settop(state, 3);
        ffi::lua_setupvalue(state, 1, index);
        0
    }
}

unsafe extern "C-unwind" fn call_protected(state: *mut lua_State) -> c_int {
    // SAFETY: the function is there once it was checked; a call takes it and its arguments, and leaves its results.
    unsafe {
        ffi::luaL_checkany(state, 1);
        let status = ffi::lua_pcall(state, ffi::lua_gettop(state) - 1, ffi::LUA_MULTRET, 0);
        ffi::luaL_checkstack(state, 1, ptr::null());
        ffi::lua_pushboolean(state, (status == ffi::LUA_OK).into());
        ffi::lua_insert(state, 1);
        ffi::lua_gettop(state)
    }
}

unsafe extern "C-unwind" fn call_handled(state: *mut lua_State) -> c_int {
    // SAFETY: as above; the handler stays below the results, and its place is the status's.
    unsafe {
        ffi::luaL_checkany(state, 2);
        ffi::lua_settop(state, 2);
        ffi::lua_insert(state, 1);
        let status = ffi::lua_pcall(state, 0, ffi::LUA_MULTRET, 1);
        ffi::luaL_checkstack(state, 1, ptr::null());
        ffi::lua_pushboolean(state, (status == ffi::LUA_OK).into());
        ffi::lua_replace(state, 1);
        ffi::lua_gettop(state)
    }
}

unsafe extern "C-unwind" fn call_failing(state: *mut lua_State) -> c_int {
    // SAFETY: a C function may use twenty slots beside its arguments; this one needs three.
    unsafe {
        let given = ffi::lua_gettop(state);
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        ffi::lua_call(state, given, ffi::LUA_MULTRET);
        finish(state)
    }
}

unsafe extern "C-unwind" fn call_with_list(state: *mut lua_State) -> c_int {
    // SAFETY: as above; each argument is taken from the top of the stack, where the one after it stood.
    unsafe {
        let given = ffi::lua_gettop(state);
        ffi::lua_createtable(state, given, 0);
        ffi::lua_insert(state, 1);
        for at in (1..=given).rev() {
            ffi::lua_rawseti(state, 1, at.into());
        }
        ffi::lua_pushinteger(state, given.into());
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        ffi::lua_call(state, 2, ffi::LUA_MULTRET);
        finish(state)
    }
}

/// The results of a function on an otherwise empty stack become those of its caller, or an error.
unsafe fn finish(state: *mut lua_State) -> c_int {
    // SAFETY: a call leaves room for what it may return and twenty slots more.
    unsafe {
        match ffi::lua_type(state, 1) {
            ffi::LUA_TNONE => 0,
            ffi::LUA_TNIL => ffi::lua_gettop(state) - 1,
            ffi::LUA_TSTRING => {
                ffi::lua_settop(state, 1);
                ffi::luaL_checkstack(state, 4, ptr::null());
                push_place(state);
                ffi::lua_insert(state, 1);
                ffi::lua_concat(state, 2);
                ffi::lua_error(state)
            }
            _ => {
                ffi::lua_settop(state, 1);
                ffi::lua_error(state)
            }
        }
    }
}

/// Where the script called the function, as errors begin with; the prelude's functions are none of the script's. Nothing, if a function
/// of C called it.
unsafe fn push_place(state: *mut lua_State) {
    // SAFETY: `lua_getinfo` fills what is read here, for a level that exists.
    unsafe {
        let mut frame = mem::zeroed::<ffi::lua_Debug>();
        for level in 1..=LEVELS_MAX {
            if ffi::lua_getstack(state, level, &mut frame) == 0 {
                break;
            }
            ffi::lua_getinfo(state, c"Sl".as_ptr(), &mut frame);
            if frame.currentline <= 0 {
                break;
            }
            if CStr::from_ptr(frame.source) != PRELUDE {
                ffi::lua_pushfstring(state, c"%s:%d: ".as_ptr(), frame.short_src.as_ptr(), frame.currentline);
                return;
            }
        }
        ffi::lua_pushlstring(state, c"".as_ptr(), 0);
    }
}

unsafe extern "C-unwind" fn call_pairs(state: *mut lua_State) -> c_int {
    // SAFETY: the first argument is a table once it was checked; four slots are used beside the arguments.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        ffi::lua_settop(state, 1);
        ffi::lua_pushvalue(state, 1);
        ffi::lua_rawget(state, ffi::lua_upvalueindex(2));
        if ffi::lua_type(state, 2) == ffi::LUA_TTABLE {
            ffi::lua_replace(state, 1);
        }
        ffi::lua_settop(state, 1);
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        ffi::lua_pushnil(state);
        3
    }
}
