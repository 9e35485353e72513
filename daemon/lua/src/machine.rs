//! A sandboxed Lua VM with the environment that scripts see.
//!
//! Guards: a script can reach only its keys, its arguments, pure functions and the commands that it
//! may call. It leaves no state behind for the next run. It can be aborted at any point. Its memory
//! and recursion depth are bounded.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Instant;

use corering_resp::{Protocol, Reply, Value};
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value as LuaValue, VmState};

use super::cache::Sha;
use super::json::Options;
use super::library::{Chance, FLAT};
use super::plain::{Depth, Plain, Unread};
use super::talk::{Side, Talk};
use super::{DEPTH_MAX, Failure, Given, Of, Setup, TEXT_LEN_MAX, convert, library, native, plain, strings};

/// VM instructions between two abort checks. One instruction can be slow, because Lua interns
/// strings by a hash that skips most of a long string.
const LOOK_EVERY: u32 = 1_000;
/// The first byte of Lua bytecode, which is rejected because it can escape the sandbox.
const COMPILED_MARK: u8 = 0x1b;
/// Maximum number of cached compiled scripts.
const COMPILED_MAX: usize = 512;
/// A VM is reused only if its memory use is below this and below a quarter of the memory limit,
/// because Lua 5.1 does not collect garbage when an allocation fails. Dropping the VM frees all
/// that a large script allocated.
const KEPT_BYTES_MAX: usize = 32 << 20;
/// Chunk names of scripts and function libraries in error messages.
const SCRIPT_NAME: &str = "@user_script";
const LIBRARY_NAME: &str = "@user_function";
/// Stack frames searched for the location of an error.
const LEVELS_MAX: usize = 8;
/// Lua's own message.
const NO_MEMORY: &[u8] = b"not enough memory";

/// The message and location of an uncaught error.
type Raised = Rc<RefCell<Option<(Vec<u8>, String)>>>;

pub struct Machine {
    lua: Lua,
    talk: Rc<Talk>,
    /// The real table behind the read-only globals.
    env: Table,
    globals: Table,
    /// As `globals`, for libraries.
    library_globals: Table,
    /// Creates the closure that calls a library's function.
    of_library: Function,
    xpcall: Function,
    handler: Function,
    raised: Raised,
    compiled: RefCell<HashMap<Sha, Function>>,
    chance: Rc<Chance>,
    json: Rc<RefCell<Options>>,
    resp3: Rc<Cell<bool>>,
    memory_max: usize,
    /// Keeps the chunk names alive, because Lua's parser does not protect them from garbage
    /// collection.
    _names: [LuaString; 2],
}

impl Machine {
    pub fn new(setup: &Setup) -> mlua::Result<Machine> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::default())?;
        let (talk, raised, resp3) = (Rc::new(Talk::new()), Raised::default(), Rc::new(Cell::new(false)));
        let (chance, json) = (Rc::new(Chance::new()), Rc::new(RefCell::new(Options::default())));
        let string: Table = lua.globals().get("string")?;
        strings::install(&lua, &string, &talk)?;
        let (pcall, xpcall) = native::protected(&lua)?;
        let native = lua.create_table()?;
        native.raw_set("protected", pcall)?;
        native.raw_set("handled", &xpcall)?;
        let sealed = lua.create_table()?;
        native.raw_set("pairs", native::pairs(&lua, lua.globals().get("next")?, sealed.clone())?)?;
        native.raw_set("sealed", sealed)?;
        native.raw_set("failing", lua.create_function(native::failing)?)?;
        native.raw_set("matches", strings::matches(&lua, &talk)?)?;
        native.raw_set("call", command(&lua, &talk, &resp3, true)?)?;
        native.raw_set("pcall", command(&lua, &talk, &resp3, false)?)?;
        native.raw_set("check", check_command(&lua, &talk)?)?;
        native.raw_set("version", setup.redis_version)?;
        native.raw_set("version_number", version_number(setup.redis_version))?;
        native.raw_set("bit", library::bit(&lua)?)?;
        native.raw_set("struct", library::structures(&lua)?)?;
        native.raw_set("cmsgpack", library::message_pack(&lua)?)?;
        native.raw_set("cjson", library::json(&lua, Rc::clone(&json))?)?;
        let own = Rc::clone(&chance);
        native.raw_set("random", library::function(&lua, "random", || FLAT, move |args| own.random(args))?)?;
        let own = Rc::clone(&chance);
        let seed = library::function(
            &lua,
            "randomseed",
            || FLAT,
            move |args| {
                own.begin(args.integer(0)? as i32);
                Ok(Vec::new())
            },
        )?;
        native.raw_set("randomseed", seed)?;
        native.raw_set("sha1hex", lua.create_function(|_, text: LuaString| Ok(Sha::of(&text.as_bytes()).hex()))?)?;
        let made = Instant::now();
        native.raw_set("clock", lua.create_function(move |_, ()| Ok(made.elapsed().as_secs_f64()))?)?;
        let (get_upvalue, set_upvalue) = native::upvalues(&lua)?;
        native.raw_set("get_upvalue", get_upvalue)?;
        native.raw_set("set_upvalue", set_upvalue)?;
        native.raw_set("log", lua.create_function(log)?)?;
        let own = Rc::clone(&resp3);
        native.raw_set(
            "setresp",
            lua.create_function(move |_, is: bool| {
                own.set(is);
                Ok(())
            })?,
        )?;
        let place = Rc::new(RefCell::new(None::<Table>));
        native.raw_set("loadstring", loader(&lua, Rc::clone(&place))?)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (env, shared): (Table, Table) = prelude.into_function()?.call(&native)?;
        let libraries = lua.load(include_str!("libraries.lua")).set_name("=prelude");
        let (library_globals, of_library): (Table, Function) =
            libraries.into_function()?.call((native, &env, shared))?;
        let globals: Table = env.raw_get("_G")?;
        place.replace(Some(globals.clone()));
        let handler = handler(&lua, Rc::clone(&raised))?;
        let names = [lua.create_string(SCRIPT_NAME)?, lua.create_string(LIBRARY_NAME)?];
        let own = Rc::clone(&talk);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(LOOK_EVERY), move |lua, _| {
            if own.goes_on() {
                return Ok(VmState::Continue);
            }
            // From now on every instruction fails, so the script cannot keep catching the error.
            lua.set_global_hook(HookTriggers::new().every_nth_instruction(1), |_, _| Err(has_to_end()))?;
            Err(has_to_end())
        })?;
        lua.set_memory_limit(setup.memory_max)?;
        let compiled = RefCell::default();
        let memory_max = setup.memory_max;
        Ok(Machine {
            lua,
            talk,
            env,
            globals,
            library_globals,
            of_library,
            xpcall,
            handler,
            raised,
            compiled,
            chance,
            json,
            resp3,
            memory_max,
            _names: names,
        })
    }

    pub fn compile(&self, sha: &Sha, source: &[u8], of: &Of) -> Result<Function, Failure> {
        if let Some(compiled) = self.compiled.borrow().get(sha) {
            return Ok(compiled.clone());
        }
        let (name, globals, what) = match of {
            Of::Script => (SCRIPT_NAME, &self.globals, "script (new function)"),
            Of::Library | Of::Function(_) => (LIBRARY_NAME, &self.library_globals, "function"),
        };
        let compiled = load(&self.lua, source, name, globals).map_err(|problem| {
            let why = [b"ERR Error compiling ", what.as_bytes(), b": ", &convert::one_line(&problem)[..]];
            Failure::Error(why.concat())
        })?;
        let mut all = self.compiled.borrow_mut();
        if all.len() >= COMPILED_MAX {
            all.clear();
        }
        all.insert(sha.clone(), compiled.clone());
        Ok(compiled)
    }

    /// Whether the VM is in a clean state and has enough free memory for another script.
    pub fn can_be_used_again(&self, memory_max: usize) -> bool {
        !self.talk.has_ended()
            && self.memory_max == memory_max
            && self.lua.used_memory() < KEPT_BYTES_MAX.min(memory_max / 4)
    }

    /// Runs a script to completion and returns its reply, encoded for `input.protocol`.
    pub fn run(&self, given: Given, side: &Side) -> Result<Vec<u8>, Failure> {
        let compiled = self.compile(&given.sha, &given.source, &given.of)?;
        self.chance.begin(fastrand::i32(..));
        self.resp3.set(false);
        self.json.replace(Options::default());
        self.raised.replace(None);
        let protocol = given.protocol;
        let name = match &given.of {
            Of::Script => Some(given.sha.hex().into_bytes()),
            Of::Library => None,
            Of::Function(name) => Some(name.clone()),
        };
        let ran = self.talk.with(side, || self.call(compiled, given));
        let value = match ran {
            _ if self.talk.has_ended() => return Err(Failure::Stopped),
            Ok(value) => value,
            Err(mlua::Error::MemoryError(_)) => return Err(Failure::NoMemory),
            Err(error) => return Err(Failure::Error(told(&error))),
        };
        if let Some((text, place)) = self.raised.take() {
            let whole = name.map(|name| [&text[..], b" script: ", &name[..], place.as_bytes()].concat());
            return Err(Failure::Error(convert::one_line(&whole.unwrap_or(text))));
        }
        if let Plain::Table(pairs) = &value
            && let Some(text) = convert::error_in(pairs)
        {
            return Err(Failure::Error(convert::one_line(text)));
        }
        let mut bytes = Vec::new();
        convert::Returned { reply: Reply::new(&mut bytes, protocol), resp3: self.resp3.get() }.write(&value);
        Ok(bytes)
    }

    fn call(&self, compiled: Function, given: Given) -> mlua::Result<Plain> {
        let list =
            |items: Vec<Vec<u8>>| plain::write(&self.lua, &Plain::List(items.into_iter().map(Plain::Text).collect()));
        let (keys, args) = (list(given.keys)?, list(given.args)?);
        let run = match given.of {
            Of::Script => {
                self.env.raw_set("KEYS", keys)?;
                self.env.raw_set("ARGV", args)?;
                compiled
            }
            Of::Library => self.of_library.call((compiled, LuaValue::Nil))?,
            Of::Function(name) => self.of_library.call((compiled, self.lua.create_string(name)?, keys, args))?,
        };
        let (done, value): (bool, LuaValue) = self.xpcall.call((run, &self.handler))?;
        if !done {
            // Lua does not call the error handler for an allocation failure.
            let no_memory = || mlua::Error::MemoryError(String::from_utf8_lossy(NO_MEMORY).into_owned());
            return if self.raised.borrow().is_some() { Ok(Plain::Nil) } else { Err(no_memory()) };
        }
        match plain::read(&self.lua, value, Depth::Refuse(DEPTH_MAX)) {
            Ok(value) => Ok(value),
            Err(Unread::TooDeep) => Err(mlua::Error::RuntimeError("reached lua stack limit".to_owned())),
            Err(Unread::Lua(error)) => Err(error),
        }
    }
}

fn has_to_end() -> mlua::Error {
    mlua::Error::RuntimeError("the script was aborted".to_owned())
}

fn told(error: &mlua::Error) -> Vec<u8> {
    let text = error.to_string();
    // The remaining lines are a traceback through functions outside the script.
    let first = text.lines().next().unwrap_or_default();
    [b"ERR ", first.strip_prefix("runtime error: ").unwrap_or(first).as_bytes()].concat()
}

/// Creates `redis.call`, which raises a command's error, or `redis.pcall`, which returns it.
fn command(lua: &Lua, talk: &Rc<Talk>, resp3: &Rc<Cell<bool>>, raises: bool) -> mlua::Result<Function> {
    let (talk, resp3) = (Rc::clone(talk), Rc::clone(resp3));
    let call = lua.create_function(move |lua, (list, count): (LuaValue, usize)| {
        let protocol = if resp3.get() { Protocol::Resp3 } else { Protocol::Resp2 };
        let words = match library::items(lua, list, count, FLAT) {
            Ok(items) => convert::words(items),
            Err(Unread::TooDeep) => Err(convert::BAD_WORD),
            Err(Unread::Lua(error)) => return Err(error),
        };
        let answer = match words {
            Ok(words) => talk.call(words, protocol).ok_or_else(has_to_end)?,
            Err(why) => Value::Error(why.as_bytes().to_vec()),
        };
        let failed = raises && answer.is_error();
        let value = plain::write(lua, &convert::from_reply(answer, protocol))?;
        Ok(if failed { (value, LuaValue::Nil) } else { (LuaValue::Nil, value) })
    })?;
    native::failing_with_list(lua, call)
}

/// Creates `redis.acl_check_cmd`.
fn check_command(lua: &Lua, talk: &Rc<Talk>) -> mlua::Result<Function> {
    let talk = Rc::clone(talk);
    let check = lua.create_function(move |lua, (list, count): (LuaValue, usize)| {
        let problem = |text: &str| plain::write(lua, &convert::problem(text.as_bytes().to_vec()));
        let words = library::items(lua, list, count, FLAT).ok().and_then(|items| convert::words(items).ok());
        let Some(words) = words else {
            return Ok((
                problem("ERR Please specify at least one argument for this redis.acl_check_cmd() call")?,
                false,
            ));
        };
        Ok(match talk.check(words).ok_or_else(has_to_end)? {
            Value::Integer(is) => (LuaValue::Nil, is != 0),
            _ => (problem("ERR Invalid command passed to redis.acl_check_cmd()")?, false),
        })
    })?;
    native::failing_with_list(lua, check)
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
    if source.first() == Some(&COMPILED_MARK) {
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
fn loader(lua: &Lua, globals: Rc<RefCell<Option<Table>>>) -> mlua::Result<Function> {
    let load = lua.create_function(move |lua, (source, name): (LuaString, Option<LuaString>)| {
        let name = name.unwrap_or_else(|| source.clone());
        let name = String::from_utf8_lossy(&name.as_bytes()).split('\0').next().unwrap_or_default().to_owned();
        // Like a script's chunk name, this one must stay alive until parsing has finished.
        let held = lua.create_string(&name)?;
        let globals = globals.borrow().clone().unwrap_or_else(|| lua.globals());
        let loaded = load(lua, &source.as_bytes(), &name, &globals);
        drop(held);
        Ok(match loaded {
            Ok(function) => MultiValue::from_iter([LuaValue::Nil, LuaValue::Function(function)]),
            Err(problem) => {
                MultiValue::from_iter([LuaValue::Nil, LuaValue::Nil, LuaValue::String(lua.create_string(problem)?)])
            }
        })
    })?;
    native::failing(lua, load)
}

/// Creates the `xpcall` handler, which records an error's reply text and its location in the
/// script.
fn handler(lua: &Lua, raised: Raised) -> mlua::Result<Function> {
    lua.create_function(move |lua, value: LuaValue| {
        let text = match &value {
            LuaValue::Error(error) => told(error),
            value => match plain::read(lua, value.clone(), Depth::Refuse(2)) {
                Ok(Plain::Table(pairs)) => match convert::field(&pairs, "err") {
                    Some(Plain::Text(text)) => text.clone(),
                    Some(Plain::Number(number)) => super::numbers::lua_text(*number).into_bytes(),
                    _ => b"ERR unknown error".to_vec(),
                },
                Ok(Plain::Text(text)) => [b"ERR ", &text[..]].concat(),
                Ok(Plain::Number(number)) => format!("ERR {}", super::numbers::lua_text(number)).into_bytes(),
                Ok(Plain::Boolean(is)) => format!("ERR {is}").into_bytes(),
                Ok(other) => format!("ERR {}", other.type_name()).into_bytes(),
                Err(_) => b"ERR unknown error".to_vec(),
            },
        };
        let place = (1..LEVELS_MAX).find_map(|level| {
            lua.inspect_stack(level, |frame| {
                let source = frame.source().source?.into_owned();
                let line = frame.current_line().filter(|_| source.as_bytes() != native::PRELUDE.to_bytes())?;
                Some(format!(", on {source}:{line}."))
            })?
        });
        raised.replace(Some((text, place.unwrap_or_default())));
        Ok(())
    })
}
