//! Lua bindings of the libraries `cjson`, `cmsgpack`, `struct` and `bit`, and of `math.random`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use mlua::{Function, Lua, MultiValue, Table, Value as LuaValue};

use super::arguments::{Arguments, bad_argument};
use super::json::{InvalidNumbers, Options};
use super::owned_value::{DepthLimit, OwnedValue, ReadError};
use super::{DEPTH_MAX, bits, json, msgpack, native, owned_value, structs};

/// The depth limit for arguments that must not be tables.
pub const FLAT: DepthLimit = DepthLimit::Reject(0);
const INT_MAX: i64 = i32::MAX as i64;
/// Exclusive upper bound of the integers that [`Rand48`] generates.
const RANDOM_LIMIT: u64 = i32::MAX as u64;

/// Wraps a function over [`OwnedValue`]s as a Lua function. `depth` limits the nesting of tables in
/// its arguments.
pub fn wrap_function(
    lua: &Lua,
    name: &'static str,
    depth: impl Fn() -> DepthLimit + 'static,
    f: impl Fn(&Arguments) -> Result<Vec<OwnedValue>, String> + 'static,
) -> mlua::Result<Function> {
    let run = move |lua: &Lua, (list, count): (LuaValue, usize)| -> mlua::Result<MultiValue> {
        let outcome = match read_arguments(lua, list, count, depth()) {
            Ok(items) => f(&Arguments { name, items }),
            Err(ReadError::TooDeep) => Err(format!("Cannot serialise, excessive nesting ({})", depth().levels() + 1)),
            Err(ReadError::Lua(error)) => return Err(error),
        };
        let mut results = match outcome {
            Ok(results) => owned_value::write_all(lua, &results)?,
            Err(message) => return Ok(MultiValue::from_iter([LuaValue::String(lua.create_string(message)?)])),
        };
        results.push_front(LuaValue::Nil);
        Ok(results)
    };
    native::fallible_variadic(lua, lua.create_function(run)?)
}

/// Reads `count` arguments from a table that may have gaps.
pub fn read_arguments(
    lua: &Lua,
    list: LuaValue,
    count: usize,
    depth: DepthLimit,
) -> Result<Vec<OwnedValue>, ReadError> {
    let mut items = vec![OwnedValue::Nil; count];
    if let OwnedValue::Table(pairs) = owned_value::read(lua, list, depth.with_levels(depth.levels() + 1))? {
        for (key, value) in pairs {
            if let OwnedValue::Number(index) = key
                && let Some(slot) = items.get_mut(index as usize - 1)
            {
                *slot = value;
            }
        }
    }
    Ok(items)
}

pub fn bit_library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    for name in bits::NAMES {
        library.raw_set(*name, wrap_function(lua, name, || FLAT, bits::run)?)?;
    }
    Ok(library)
}

pub fn struct_library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("pack", wrap_function(lua, "pack", || FLAT, structs::pack)?)?;
    library.raw_set("unpack", wrap_function(lua, "unpack", || FLAT, structs::unpack)?)?;
    library.raw_set("size", wrap_function(lua, "size", || FLAT, structs::size)?)?;
    Ok(library)
}

// -- cmsgpack

pub fn cmsgpack_library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("_NAME", "cmsgpack")?;
    library.raw_set("_VERSION", "lua-cmsgpack 0.4.0")?;
    library.raw_set("_COPYRIGHT", "")?;
    library.raw_set("_DESCRIPTION", "MessagePack for Lua")?;
    let pack = |args: &Arguments| {
        if args.items.is_empty() {
            return Err(bad_argument(args.name, 0, "MessagePack pack needs input."));
        }
        let mut out = Vec::new();
        args.items.iter().for_each(|item| msgpack::pack(&mut out, item));
        Ok(vec![OwnedValue::Text(out)])
    };
    library.raw_set("pack", wrap_function(lua, "pack", || DepthLimit::Truncate(msgpack::NESTING_MAX), pack)?)?;
    library.raw_set("unpack", wrap_function(lua, "unpack", || FLAT, |args| unpack(args, 0, 0))?)?;
    library.raw_set(
        "unpack_one",
        wrap_function(lua, "unpack_one", || FLAT, |args| unpack(args, 1, args.integer_or(1, 0)?))?,
    )?;
    let limited = |args: &Arguments| unpack(args, args.integer(1)?, args.integer_or(2, 0)?);
    library.raw_set("unpack_limit", wrap_function(lua, "unpack_limit", || FLAT, limited)?)?;
    Ok(library)
}

/// Decodes at most `limit` values from `offset`, and returns them preceded by the next offset. If
/// both are zero, returns all values and no offset.
fn unpack(args: &Arguments, limit: i64, offset: i64) -> Result<Vec<OwnedValue>, String> {
    let bytes = args.text(0)?;
    let len = bytes.len();
    let (Ok(max), Ok(from)) = (usize::try_from(limit), usize::try_from(offset)) else {
        return Err(format!("Invalid request to unpack with offset of {offset} and limit of {len}."));
    };
    let Some(mut rest) = bytes.get(from..) else {
        return Err(format!("Start offset {offset} greater than input length {len}."));
    };
    let all = limit == 0 && offset == 0;
    let mut values = Vec::new();
    while !rest.is_empty() && (all || values.len() < max) {
        let (value, after) = msgpack::unpack(rest)?;
        values.push(value);
        rest = after;
    }
    if !all {
        let next = if rest.is_empty() { -1.0 } else { (len - rest.len()) as f64 };
        values.insert(0, OwnedValue::Number(next));
    }
    Ok(values)
}

// -- cjson

/// Creates a `cjson` instance with its own options.
pub fn cjson_library(lua: &Lua, options: Rc<RefCell<Options>>) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("_NAME", "cjson")?;
    library.raw_set("_VERSION", "2.1.0")?;
    library.raw_set("null", LuaValue::NULL)?;
    let shared = Rc::clone(&options);
    let depth = move || DepthLimit::Reject((shared.borrow().encode_depth as usize).min(DEPTH_MAX));
    let shared = Rc::clone(&options);
    let encode = wrap_function(lua, "encode", depth, move |args| match &args.items[..] {
        [value] => Ok(vec![OwnedValue::Text(json::encode(value, &shared.borrow())?)]),
        _ => args.arg_error(0, "expected 1 argument"),
    })?;
    library.raw_set("encode", encode)?;
    let shared = Rc::clone(&options);
    let decode = wrap_function(
        lua,
        "decode",
        || DepthLimit::Reject(1),
        move |args| match args.items.len() {
            1 => Ok(vec![json::decode(&args.text(0)?, &shared.borrow())?]),
            _ => args.arg_error(0, "expected 1 argument"),
        },
    )?;
    library.raw_set("decode", decode)?;
    for (name, configure) in OPTION_SETTERS {
        let shared = Rc::clone(&options);
        let configure =
            wrap_function(lua, name, || DepthLimit::Reject(1), move |args| configure(args, &mut shared.borrow_mut()))?;
        library.raw_set(*name, configure)?;
    }
    let new = lua.create_function(|lua, ()| cjson_library(lua, Rc::default()))?;
    library.raw_set("new", new)?;
    Ok(library)
}

type OptionSetter = fn(&Arguments, &mut Options) -> Result<Vec<OwnedValue>, String>;

/// Each function sets the options that are passed and returns their current values.
const OPTION_SETTERS: &[(&str, OptionSetter)] = &[
    ("encode_sparse_array", |args, options| {
        check_max_args(args, 3)?;
        options.sparse_convert = boolean_option(args, options.sparse_convert)?;
        options.sparse_ratio = integer_option(args, 1, 0, INT_MAX, options.sparse_ratio)?;
        options.sparse_safe = integer_option(args, 2, 0, INT_MAX, options.sparse_safe)?;
        let counts = [options.sparse_ratio, options.sparse_safe].map(|count| OwnedValue::Number(f64::from(count)));
        Ok([OwnedValue::Boolean(options.sparse_convert)].into_iter().chain(counts).collect())
    }),
    ("encode_max_depth", |args, options| set_integer_option(args, 1, INT_MAX, &mut options.encode_depth)),
    ("decode_max_depth", |args, options| set_integer_option(args, 1, INT_MAX, &mut options.decode_depth)),
    ("encode_number_precision", |args, options| set_integer_option(args, 1, 14, &mut options.precision)),
    ("encode_keep_buffer", |args, options| set_boolean_option(args, &mut options.keep_buffer)),
    ("decode_invalid_numbers", |args, options| set_boolean_option(args, &mut options.decode_invalid)),
    ("encode_invalid_numbers", |args, options| {
        check_max_args(args, 1)?;
        if matches!(args.items.first(), Some(OwnedValue::Text(text)) if text == b"null") {
            options.encode_invalid = InvalidNumbers::Null;
        } else if args.is_present(0) {
            let allowed = boolean_option(args, false)?;
            options.encode_invalid = if allowed { InvalidNumbers::Allow } else { InvalidNumbers::Reject };
        }
        Ok(vec![match options.encode_invalid {
            InvalidNumbers::Null => OwnedValue::text(b"null"),
            other => OwnedValue::Boolean(other == InvalidNumbers::Allow),
        }])
    }),
];

fn check_max_args(args: &Arguments, count: usize) -> Result<(), String> {
    if args.items.len() > count { args.arg_error(count, "found too many arguments") } else { Ok(()) }
}

fn set_integer_option(args: &Arguments, min: i64, max: i64, value: &mut u32) -> Result<Vec<OwnedValue>, String> {
    check_max_args(args, 1)?;
    *value = integer_option(args, 0, min, max, *value)?;
    Ok(vec![OwnedValue::Number(f64::from(*value))])
}

fn set_boolean_option(args: &Arguments, value: &mut bool) -> Result<Vec<OwnedValue>, String> {
    check_max_args(args, 1)?;
    *value = boolean_option(args, *value)?;
    Ok(vec![OwnedValue::Boolean(*value)])
}

fn integer_option(args: &Arguments, index: usize, min: i64, max: i64, current: u32) -> Result<u32, String> {
    let count = args.integer_or(index, i64::from(current))?;
    if (min..=max).contains(&count) {
        return Ok(count as u32);
    }
    args.arg_error(0, &format!("expected integer between {min} and {max}"))
}

fn boolean_option(args: &Arguments, current: bool) -> Result<bool, String> {
    match args.items.first() {
        None | Some(OwnedValue::Nil) => Ok(current),
        Some(OwnedValue::Boolean(flag)) => Ok(*flag),
        Some(OwnedValue::Text(text)) if text == b"on" => Ok(true),
        Some(OwnedValue::Text(text)) if text == b"off" => Ok(false),
        Some(_) => args.arg_error(0, &format!("invalid option '{}'", String::from_utf8_lossy(&args.text(0)?))),
    }
}

// -- random numbers

/// C's `lrand48` generator. After `randomseed` it produces the same sequence as Redis.
pub struct Rand48(Cell<u64>);

impl Rand48 {
    pub fn new() -> Rand48 {
        Rand48(Cell::new(0))
    }

    pub fn seed(&self, seed: i32) {
        self.0.set((u64::from(seed as u32) << 16) | 0x330e);
    }

    /// Returns a number in `[0, 1)`.
    fn next_fraction(&self) -> f64 {
        let next = self.0.get().wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & 0xffff_ffff_ffff;
        self.0.set(next);
        ((next >> 17) % RANDOM_LIMIT) as f64 / RANDOM_LIMIT as f64
    }

    pub fn random(&self, args: &Arguments) -> Result<Vec<OwnedValue>, String> {
        let fraction = self.next_fraction();
        let (low, high) = match args.items.len() {
            0 => return Ok(vec![OwnedValue::Number(fraction)]),
            1 => (1, args.integer(0)?),
            2 => (args.integer(0)?, args.integer(1)?),
            _ => return Err("wrong number of arguments".to_owned()),
        };
        if low > high {
            return args.arg_error(args.items.len() - 1, "interval is empty");
        }
        let width = high.wrapping_sub(low) as f64 + 1.0;
        Ok(vec![OwnedValue::Number((fraction * width).floor() + low as f64)])
    }
}
