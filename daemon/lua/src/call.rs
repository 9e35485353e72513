//! `redis.call` and `redis.pcall`, directly on Lua's stack.
//!
//! Guards: a frame that Lua may `longjmp` over owns nothing that needs dropping.

use std::cell::Cell;
use std::ffi::c_int;
use std::rc::Rc;
use std::slice;

use corering_resp::{OwnedRequest, Protocol, Value};
use mlua::{Function, Lua, ffi, lua_State};

use super::host::HostChannel;
use super::owned_value::{self, OwnedValue};
use super::{convert, numbers};

/// Initial capacity for the bytes of each argument.
const ARG_BYTES: usize = 32;
/// Integers below this are written without an exponent.
const PLAIN_INTEGER_MAX: f64 = 1e15;

/// The state of both functions. The VM owns it.
struct Caller {
    host: Rc<HostChannel>,
    resp3: Rc<Cell<bool>>,
    /// Owns a reply while it is copied to Lua, which can raise an error.
    reply: Cell<OwnedValue>,
}

/// Creates `redis.call`, which raises a command's error, and `redis.pcall`, which returns it.
pub fn functions(lua: &Lua, host: &Rc<HostChannel>, resp3: &Rc<Cell<bool>>) -> mlua::Result<(Function, Function)> {
    let caller = Rc::new(Caller { host: Rc::clone(host), resp3: Rc::clone(resp3), reply: Cell::new(OwnedValue::Nil) });
    let address = Rc::as_ptr(&caller);
    assert!(lua.set_app_data(caller).is_none(), "a VM has one caller");
    // SAFETY: the address becomes the closure's only upvalue, and is valid as long as the VM.
    let create = |function: ffi::lua_CFunction| unsafe {
        lua.exec_raw((), |state| {
            ffi::lua_pushlightuserdata(state, address.cast_mut().cast());
            ffi::lua_pushcclosure(state, function, 1);
        })
    };
    Ok((create(call::<true>)?, create(call::<false>)?))
}

unsafe extern "C-unwind" fn call<const RAISES: bool>(state: *mut lua_State) -> c_int {
    // SAFETY: `functions` has set the upvalue. No script code runs while the reply is copied, so
    // nothing replaces it meanwhile.
    unsafe {
        let caller = &*ffi::lua_touserdata(state, ffi::lua_upvalueindex(1)).cast::<Caller>();
        let is_error = caller.run(read_request(state));
        ffi::lua_settop(state, 0);
        owned_value::push(state, &*caller.reply.as_ptr());
        caller.reply.set(OwnedValue::Nil);
        if is_error && (RAISES || caller.host.is_aborted()) { ffi::lua_error(state) } else { 1 }
    }
}

impl Caller {
    /// Runs a command and stores its reply. Returns whether that is an error.
    fn run(&self, request: Result<OwnedRequest, &'static str>) -> bool {
        let protocol = if self.resp3.get() { Protocol::Resp3 } else { Protocol::Resp2 };
        let reply = request.and_then(|request| self.host.call(request, protocol).ok_or("ERR the script was aborted"));
        let reply = reply.unwrap_or_else(|reason| Value::Error(reason.into()));
        let is_error = reply.is_error();
        self.reply.set(convert::from_reply(reply, protocol));
        is_error
    }
}

/// Copies the arguments of the running C function.
unsafe fn read_request(state: *mut lua_State) -> Result<OwnedRequest, &'static str> {
    // SAFETY: each value is read as its own type, so Lua neither allocates nor raises an error.
    unsafe {
        let count @ 1.. = ffi::lua_gettop(state) else { return Err(convert::NO_ARGUMENT) };
        let mut request = OwnedRequest::with_capacity(count as usize, count as usize * ARG_BYTES);
        for index in 1..=count {
            match ffi::lua_type(state, index) {
                ffi::LUA_TSTRING => {
                    let mut len = 0;
                    let bytes = ffi::lua_tolstring(state, index, &mut len);
                    // Positions in a request have 32 bits.
                    if request.size() + len > i32::MAX as usize {
                        return Err("ERR the arguments of the command are too long");
                    }
                    request.push(slice::from_raw_parts(bytes.cast(), len));
                }
                ffi::LUA_TNUMBER => match ffi::lua_tonumber(state, index) {
                    number if number.abs() < PLAIN_INTEGER_MAX && number as i64 as f64 == number => {
                        request.push(itoa::Buffer::new().format(number as i64).as_bytes());
                    }
                    number => request.push(numbers::format_argument(number).as_bytes()),
                },
                // The host must see that a guard has failed, because the script could catch this error.
                _ if request.request().arg(0).eq_ignore_ascii_case(b"guard") => {
                    return Ok(OwnedRequest::new(request.request().take(1)));
                }
                _ => return Err(convert::BAD_ARGUMENT),
            }
        }
        Ok(request)
    }
}
