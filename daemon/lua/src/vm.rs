//! A sandboxed Lua VM with the environment that scripts see.
//!
//! Guards: a script can reach only its keys, its arguments, pure functions and the commands that it
//! may call. It leaves no state behind for the next run. It can be aborted at any point. Its memory
//! and recursion depth are bounded.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Instant;

use corering_resp::{Reply, Value};
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value as LuaValue, VmState};

use super::cache::Sha;
use super::host::{HostChannel, HostYielder};
use super::json::Options;
use super::library::{FLAT, Rand48};
use super::owned_value::{DepthLimit, OwnedValue, ReadError};
use super::{
    DEPTH_MAX, ScriptError, ScriptInput, SourceKind, TEXT_LEN_MAX, VmConfig, call, convert, library, native,
    owned_value, strings,
};

/// VM instructions between two abort checks. One instruction can be slow, because Lua interns
/// strings by a hash that skips most of a long string.
const HOOK_INTERVAL: u32 = 1_000;
/// The first byte of Lua bytecode, which is rejected because it can escape the sandbox.
const BYTECODE_SIGNATURE: u8 = 0x1b;
/// Maximum number of cached compiled scripts.
const COMPILED_MAX: usize = 512;
/// A VM is reused only if its memory use is below this and below a quarter of the memory limit,
/// because Lua 5.1 does not collect garbage when an allocation fails. Dropping the VM frees all
/// that a large script allocated.
const REUSE_BYTES_MAX: usize = 32 << 20;
/// Chunk names of scripts and function libraries in error messages.
const SCRIPT_NAME: &str = "@user_script";
const LIBRARY_NAME: &str = "@user_function";
/// Stack frames searched for the location of an error.
const LEVELS_MAX: usize = 8;
/// Lua's own message.
const NO_MEMORY: &[u8] = b"not enough memory";

/// The message and location of an uncaught error.
type UncaughtError = Rc<RefCell<Option<(Vec<u8>, String)>>>;

pub struct Vm {
    lua: Lua,
    host: Rc<HostChannel>,
    /// The real table behind the read-only globals.
    env: Table,
    globals: Table,
    /// As `globals`, for libraries.
    library_globals: Table,
    /// Creates the closure that calls a library's function.
    make_library_call: Function,
    xpcall: Function,
    handler: Function,
    uncaught: UncaughtError,
    compiled: RefCell<HashMap<Sha, Function>>,
    rng: Rc<Rand48>,
    json: Rc<RefCell<Options>>,
    resp3: Rc<Cell<bool>>,
    memory_max: usize,
    /// Keeps the chunk names alive, because Lua's parser does not protect them from garbage
    /// collection.
    _names: [LuaString; 2],
}

impl Vm {
    pub fn new(config: &VmConfig) -> mlua::Result<Vm> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::default())?;
        let (host, uncaught, resp3) =
            (Rc::new(HostChannel::new()), UncaughtError::default(), Rc::new(Cell::new(false)));
        let (rng, json) = (Rc::new(Rand48::new()), Rc::new(RefCell::new(Options::default())));
        let string: Table = lua.globals().get("string")?;
        strings::install(&lua, &string, &host)?;
        let (pcall, xpcall) = native::protected_calls(&lua)?;
        let native = lua.create_table()?;
        native.raw_set("protected", pcall)?;
        native.raw_set("handled", &xpcall)?;
        let sealed = lua.create_table()?;
        native.raw_set("pairs", native::pairs(&lua, lua.globals().get("next")?, sealed.clone())?)?;
        native.raw_set("sealed", sealed)?;
        native.raw_set("failing", lua.create_function(native::fallible)?)?;
        native.raw_set("matches", strings::make_gsub_helper(&lua, &host)?)?;
        let (raising, returning) = call::functions(&lua, &host, &resp3)?;
        native.raw_set("call", raising)?;
        native.raw_set("pcall", returning)?;
        native.raw_set("check", make_acl_check(&lua, &host)?)?;
        native.raw_set("version", config.redis_version)?;
        native.raw_set("version_number", version_number(config.redis_version))?;
        native.raw_set("bit", library::bit_library(&lua)?)?;
        native.raw_set("struct", library::struct_library(&lua)?)?;
        native.raw_set("cmsgpack", library::cmsgpack_library(&lua)?)?;
        native.raw_set("cjson", library::cjson_library(&lua, Rc::clone(&json))?)?;
        let shared_state = Rc::clone(&rng);
        native.raw_set(
            "random",
            library::wrap_function(&lua, "random", || FLAT, move |args| shared_state.random(args))?,
        )?;
        let shared_state = Rc::clone(&rng);
        let seed = library::wrap_function(
            &lua,
            "randomseed",
            || FLAT,
            move |args| {
                shared_state.seed(args.integer(0)? as i32);
                Ok(Vec::new())
            },
        )?;
        native.raw_set("randomseed", seed)?;
        native.raw_set("sha1hex", lua.create_function(|_, text: LuaString| Ok(Sha::of(&text.as_bytes()).hex()))?)?;
        let created = Instant::now();
        native.raw_set("clock", lua.create_function(move |_, ()| Ok(created.elapsed().as_secs_f64()))?)?;
        let (get_upvalue, set_upvalue) = native::upvalues(&lua)?;
        native.raw_set("get_upvalue", get_upvalue)?;
        native.raw_set("set_upvalue", set_upvalue)?;
        native.raw_set("log", lua.create_function(log)?)?;
        let shared_state = Rc::clone(&resp3);
        native.raw_set(
            "setresp",
            lua.create_function(move |_, flag: bool| {
                shared_state.set(flag);
                Ok(())
            })?,
        )?;
        let globals_slot = Rc::new(RefCell::new(None::<Table>));
        native.raw_set("loadstring", make_loadstring(&lua, Rc::clone(&globals_slot))?)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (env, shared): (Table, Table) = prelude.into_function()?.call(&native)?;
        let libraries = lua.load(include_str!("libraries.lua")).set_name("=prelude");
        let (library_globals, make_library_call): (Table, Function) =
            libraries.into_function()?.call((native, &env, shared))?;
        let globals: Table = env.raw_get("_G")?;
        globals_slot.replace(Some(globals.clone()));
        let handler = make_error_handler(&lua, Rc::clone(&uncaught))?;
        let names = [lua.create_string(SCRIPT_NAME)?, lua.create_string(LIBRARY_NAME)?];
        let shared_state = Rc::clone(&host);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(HOOK_INTERVAL), move |lua, _| {
            if shared_state.should_continue() {
                return Ok(VmState::Continue);
            }
            // From now on every instruction fails, so the script cannot keep catching the error.
            lua.set_global_hook(HookTriggers::new().every_nth_instruction(1), |_, _| Err(abort_error()))?;
            Err(abort_error())
        })?;
        lua.set_memory_limit(config.memory_max)?;
        let compiled = RefCell::default();
        let memory_max = config.memory_max;
        Ok(Vm {
            lua,
            host,
            env,
            globals,
            library_globals,
            make_library_call,
            xpcall,
            handler,
            uncaught,
            compiled,
            rng,
            json,
            resp3,
            memory_max,
            _names: names,
        })
    }

    pub fn compile(&self, sha: &Sha, source: &[u8], kind: &SourceKind) -> Result<Function, ScriptError> {
        if let Some(compiled) = self.compiled.borrow().get(sha) {
            return Ok(compiled.clone());
        }
        let (name, globals, description) = match kind {
            SourceKind::Script => (SCRIPT_NAME, &self.globals, "script (new function)"),
            SourceKind::Library | SourceKind::Function(_) => (LIBRARY_NAME, &self.library_globals, "function"),
        };
        let compiled = load(&self.lua, source, name, globals).map_err(|message| {
            let reason = [b"ERR Error compiling ", description.as_bytes(), b": ", &convert::one_line(&message)[..]];
            ScriptError::Error(reason.concat())
        })?;
        let mut cache = self.compiled.borrow_mut();
        if cache.len() >= COMPILED_MAX {
            cache.clear();
        }
        cache.insert(sha.clone(), compiled.clone());
        Ok(compiled)
    }

    /// Whether the VM is in a clean state and has enough free memory for another script.
    pub fn is_reusable(&self, memory_max: usize) -> bool {
        !self.host.is_aborted()
            && self.memory_max == memory_max
            && self.lua.used_memory() < REUSE_BYTES_MAX.min(memory_max / 4)
    }

    /// Runs a script to completion and returns its reply, encoded for `input.protocol`.
    pub fn run(&self, input: ScriptInput, yielder: &HostYielder) -> Result<Vec<u8>, ScriptError> {
        let compiled = self.compile(&input.sha, &input.source, &input.kind)?;
        self.rng.seed(fastrand::i32(..));
        self.resp3.set(false);
        self.json.replace(Options::default());
        self.uncaught.replace(None);
        let protocol = input.protocol;
        let name = match &input.kind {
            SourceKind::Script => Some(input.sha.hex().into_bytes()),
            SourceKind::Library => None,
            SourceKind::Function(name) => Some(name.clone()),
        };
        let result = self.host.with_yielder(yielder, || self.call(compiled, input));
        let value = match result {
            _ if self.host.is_aborted() => return Err(ScriptError::Aborted),
            Ok(value) => value,
            Err(mlua::Error::MemoryError(_)) => return Err(ScriptError::OutOfMemory),
            Err(error) => return Err(ScriptError::Error(error_reply(&error))),
        };
        if let Some((text, location)) = self.uncaught.take() {
            let message = name.map(|name| [&text[..], b" script: ", &name[..], location.as_bytes()].concat());
            return Err(ScriptError::Error(convert::one_line(&message.unwrap_or(text))));
        }
        if let OwnedValue::Table(pairs) = &value
            && let Some(text) = convert::error_message(pairs)
        {
            return Err(ScriptError::Error(convert::one_line(text)));
        }
        let mut bytes = Vec::new();
        convert::ReturnWriter { reply: Reply::new(&mut bytes, protocol), resp3: self.resp3.get() }.write(&value);
        Ok(bytes)
    }

    fn call(&self, compiled: Function, input: ScriptInput) -> mlua::Result<OwnedValue> {
        let list = |items: Vec<Vec<u8>>| {
            owned_value::write(&self.lua, &OwnedValue::List(items.into_iter().map(OwnedValue::Text).collect()))
        };
        let (keys, args) = (list(input.keys)?, list(input.args)?);
        let run = match input.kind {
            SourceKind::Script => {
                self.env.raw_set("KEYS", keys)?;
                self.env.raw_set("ARGV", args)?;
                compiled
            }
            SourceKind::Library => self.make_library_call.call((compiled, LuaValue::Nil))?,
            SourceKind::Function(name) => {
                self.make_library_call.call((compiled, self.lua.create_string(name)?, keys, args))?
            }
        };
        let (succeeded, value): (bool, LuaValue) = self.xpcall.call((run, &self.handler))?;
        if !succeeded {
            // Lua does not call the error handler for an allocation failure.
            let no_memory = || mlua::Error::MemoryError(String::from_utf8_lossy(NO_MEMORY).into_owned());
            return if self.uncaught.borrow().is_some() { Ok(OwnedValue::Nil) } else { Err(no_memory()) };
        }
        match owned_value::read(&self.lua, value, DepthLimit::Reject(DEPTH_MAX)) {
            Ok(value) => Ok(value),
            Err(ReadError::TooDeep) => Err(mlua::Error::RuntimeError("reached lua stack limit".to_owned())),
            Err(ReadError::Lua(error)) => Err(error),
        }
    }
}

fn abort_error() -> mlua::Error {
    mlua::Error::RuntimeError("the script was aborted".to_owned())
}

fn error_reply(error: &mlua::Error) -> Vec<u8> {
    let text = error.to_string();
    // The remaining lines are a traceback through functions outside the script.
    let first = text.lines().next().unwrap_or_default();
    [b"ERR ", first.strip_prefix("runtime error: ").unwrap_or(first).as_bytes()].concat()
}

/// Creates `redis.acl_check_cmd`.
fn make_acl_check(lua: &Lua, host: &Rc<HostChannel>) -> mlua::Result<Function> {
    let host = Rc::clone(host);
    let check = lua.create_function(move |lua, (list, count): (LuaValue, usize)| {
        let error_value = |text: &str| owned_value::write(lua, &convert::error_table(text.as_bytes().to_vec()));
        let args =
            library::read_arguments(lua, list, count, FLAT).ok().and_then(|items| convert::command_args(items).ok());
        let Some(args) = args else {
            return Ok((
                error_value("ERR Please specify at least one argument for this redis.acl_check_cmd() call")?,
                false,
            ));
        };
        Ok(match host.acl_check(args).ok_or_else(abort_error)? {
            Value::Integer(flag) => (LuaValue::Nil, flag != 0),
            _ => (error_value("ERR Invalid command passed to redis.acl_check_cmd()")?, false),
        })
    })?;
    native::fallible_variadic(lua, check)
}

/// Implements `redis.log`, with Redis's log levels.
fn log(_: &Lua, (level, text): (f64, LuaString)) -> mlua::Result<()> {
    let text = text.as_bytes();
    let text = String::from_utf8_lossy(&text);
    match level as i64 {
        0 => tracing::trace!("{text}"),
        1 => tracing::debug!("{text}"),
        2 => tracing::info!("{text}"),
        _ => tracing::warn!("{text}"),
    }
    Ok(())
}

/// Packs a version into one number, as Redis does.
fn version_number(version: &str) -> u32 {
    let parts = version.split('.').map(|part| part.parse::<u32>().unwrap_or(0) & 0xff);
    parts.chain([0, 0, 0]).take(3).fold(0, |number, part| (number << 8) | part)
}

/// Compiles Lua source. Syntax errors have Lua's own message.
fn load(lua: &Lua, source: &[u8], name: &str, globals: &Table) -> Result<Function, Vec<u8>> {
    if source.first() == Some(&BYTECODE_SIGNATURE) {
        return Err(b"binary chunks are not allowed".to_vec());
    }
    if source.len() > TEXT_LEN_MAX {
        return Err(b"the source is too long".to_vec());
    }
    let chunk = lua.load(source).set_name(name).set_mode(ChunkMode::Text).set_environment(globals.clone());
    chunk.into_function().map_err(|error| match error {
        mlua::Error::SyntaxError { message, .. } => message.into_bytes(),
        other => other.to_string().into_bytes(),
    })
}

/// Creates `loadstring`.
fn make_loadstring(lua: &Lua, globals: Rc<RefCell<Option<Table>>>) -> mlua::Result<Function> {
    let load = lua.create_function(move |lua, (source, name): (LuaString, Option<LuaString>)| {
        let name = name.unwrap_or_else(|| source.clone());
        let name = String::from_utf8_lossy(&name.as_bytes()).split('\0').next().unwrap_or_default().to_owned();
        // Like a script's chunk name, this one must stay alive until parsing has finished.
        let pinned_name = lua.create_string(&name)?;
        let globals = globals.borrow().clone().unwrap_or_else(|| lua.globals());
        let loaded = load(lua, &source.as_bytes(), &name, &globals);
        drop(pinned_name);
        Ok(match loaded {
            Ok(function) => MultiValue::from_iter([LuaValue::Nil, LuaValue::Function(function)]),
            Err(message) => {
                MultiValue::from_iter([LuaValue::Nil, LuaValue::Nil, LuaValue::String(lua.create_string(message)?)])
            }
        })
    })?;
    native::fallible(lua, load)
}

/// Creates the `xpcall` handler, which records an error's reply text and its location in the
/// script.
fn make_error_handler(lua: &Lua, uncaught: UncaughtError) -> mlua::Result<Function> {
    lua.create_function(move |lua, value: LuaValue| {
        let text = match &value {
            LuaValue::Error(error) => error_reply(error),
            value => match owned_value::read(lua, value.clone(), DepthLimit::Reject(2)) {
                Ok(OwnedValue::Table(pairs)) => match convert::field(&pairs, "err") {
                    Some(OwnedValue::Text(text)) => text.clone(),
                    Some(OwnedValue::Number(number)) => super::numbers::format_lua(*number).into_bytes(),
                    _ => b"ERR unknown error".to_vec(),
                },
                Ok(OwnedValue::Text(text)) => [b"ERR ", &text[..]].concat(),
                Ok(OwnedValue::Number(number)) => format!("ERR {}", super::numbers::format_lua(number)).into_bytes(),
                Ok(OwnedValue::Boolean(flag)) => format!("ERR {flag}").into_bytes(),
                Ok(other) => format!("ERR {}", other.type_name()).into_bytes(),
                Err(_) => b"ERR unknown error".to_vec(),
            },
        };
        let location = (1..LEVELS_MAX).find_map(|level| {
            lua.inspect_stack(level, |frame| {
                let source = frame.source().source?.into_owned();
                let line = frame.current_line().filter(|_| source.as_bytes() != native::PRELUDE.to_bytes())?;
                Some(format!(", on {source}:{line}."))
            })?
        });
        uncaught.replace(Some((text, location.unwrap_or_default())));
        Ok(())
    })
}
