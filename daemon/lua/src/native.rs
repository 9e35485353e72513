//! Functions that must use Lua's C API directly.
//!
//! Guards: our functions raise errors as Lua's own do, either as a string prefixed with the call's
//! location or as a table. `mlua` can only raise its own error values. All of the crate's unsafe
//! code is here, in `call.rs`, in `owned_value.rs` and in `host.rs`.
//!
//! These frames own nothing that needs dropping, so Lua may `longjmp` over them when it raises an
//! error.

use std::ffi::{CStr, c_int};
use std::{mem, ptr};

use mlua::{Function, Lua, Table, ffi, lua_State};

/// The prelude's chunk name in Lua's errors.
pub const PRELUDE: &CStr = c"=prelude";
/// Maximum number of stack frames between one of our functions and the script.
const LEVELS_MAX: c_int = 4;

/// Wraps `f`, whose first result is its error: nil for none, a string, which is prefixed with the
/// call's location, or any other value, which is raised unchanged. The remaining results are
/// returned to the caller.
pub fn fallible(lua: &Lua, f: Function) -> mlua::Result<Function> {
    // SAFETY: the one argument on the stack becomes the closure's only upvalue.
    unsafe { lua.exec_raw(f, |state| ffi::lua_pushcclosure(state, call_fallible, 1)) }
}

/// Like [`fallible`], but `f` receives a table of the arguments and their count, so it accepts as
/// many as Lua allows.
pub fn fallible_variadic(lua: &Lua, f: Function) -> mlua::Result<Function> {
    // SAFETY: as above.
    unsafe { lua.exec_raw(f, |state| ffi::lua_pushcclosure(state, call_variadic, 1)) }
}

/// Creates a `pairs` that iterates over the real table behind a read-only proxy in `sealed`.
pub fn pairs(lua: &Lua, next: Function, sealed: Table) -> mlua::Result<Function> {
    // SAFETY: the two arguments on the stack become the closure's two upvalues.
    unsafe { lua.exec_raw((next, sealed), |state| ffi::lua_pushcclosure(state, call_pairs, 2)) }
}

/// Creates `pcall` and `xpcall` that reserve a stack slot for the status, however many results
/// follow.
pub fn protected_calls(lua: &Lua) -> mlua::Result<(Function, Function)> {
    // SAFETY: neither has upvalues.
    unsafe { Ok((lua.create_c_function(call_pcall)?, lua.create_c_function(call_xpcall)?)) }
}

/// Creates `get(f, n)`, which returns whether `f` has an nth upvalue and its value, and
/// `set(f, n, value)`. Scripts must never reach these.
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

unsafe extern "C-unwind" fn call_pcall(state: *mut lua_State) -> c_int {
    // SAFETY: the first argument is checked to exist. The call pops it and its arguments, and
    // pushes its results.
    unsafe {
        ffi::luaL_checkany(state, 1);
        let status = ffi::lua_pcall(state, ffi::lua_gettop(state) - 1, ffi::LUA_MULTRET, 0);
        ffi::luaL_checkstack(state, 1, ptr::null());
        ffi::lua_pushboolean(state, (status == ffi::LUA_OK).into());
        ffi::lua_insert(state, 1);
        ffi::lua_gettop(state)
    }
}

unsafe extern "C-unwind" fn call_xpcall(state: *mut lua_State) -> c_int {
    // SAFETY: as above. The handler stays below the results, and the status replaces it.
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

unsafe extern "C-unwind" fn call_fallible(state: *mut lua_State) -> c_int {
    // SAFETY: a C function may use twenty slots besides its arguments. This one needs three.
    unsafe {
        let arg_count = ffi::lua_gettop(state);
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        ffi::lua_call(state, arg_count, ffi::LUA_MULTRET);
        return_or_raise(state)
    }
}

unsafe extern "C-unwind" fn call_variadic(state: *mut lua_State) -> c_int {
    // SAFETY: as above. The arguments are popped from the top of the stack, last first.
    unsafe {
        let arg_count = ffi::lua_gettop(state);
        ffi::lua_createtable(state, arg_count, 0);
        ffi::lua_insert(state, 1);
        for index in (1..=arg_count).rev() {
            ffi::lua_rawseti(state, 1, index.into());
        }
        ffi::lua_pushinteger(state, arg_count.into());
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        ffi::lua_call(state, 2, ffi::LUA_MULTRET);
        return_or_raise(state)
    }
}

/// Returns or raises the wrapped function's results, which are the only values on the stack.
unsafe fn return_or_raise(state: *mut lua_State) -> c_int {
    // SAFETY: a call leaves stack space for its results and twenty more slots.
    unsafe {
        match ffi::lua_type(state, 1) {
            ffi::LUA_TNONE => 0,
            ffi::LUA_TNIL => ffi::lua_gettop(state) - 1,
            ffi::LUA_TSTRING => {
                ffi::lua_settop(state, 1);
                ffi::luaL_checkstack(state, 4, ptr::null());
                push_location(state);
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

/// Pushes the call's location in the script, as the prefix of an error message. Skips the prelude's
/// frames. Pushes an empty string if the caller is a C function.
unsafe fn push_location(state: *mut lua_State) {
    // SAFETY: the level exists, and `lua_getinfo` fills the fields that are read here.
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
    // SAFETY: the first argument is checked to be a table. Four slots are used besides the
    // arguments.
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
