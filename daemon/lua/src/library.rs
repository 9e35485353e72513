//! Lua bindings of the libraries `cjson`, `cmsgpack`, `struct` and `bit`, and of `math.random`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use mlua::{Function, Lua, MultiValue, Table, Value as LuaValue};

use super::arguments::{Arguments, bad_argument};
use super::json::{InvalidNumbers, Options};
use super::plain::{Depth, Plain, Unread};
use super::{DEPTH_MAX, bits, json, msgpack, native, plain, structs};

/// The depth limit for arguments that must not be tables.
pub const FLAT: Depth = Depth::Refuse(0);
const INT_MAX: i64 = i32::MAX as i64;
/// Exclusive upper bound of the integers that [`Rand48`] generates.
const DRAWN_BELOW: u64 = i32::MAX as u64;

/// Wraps a function over [`OwnedValue`]s as a Lua function. `depth` limits the nesting of tables in
/// its arguments.
pub fn function(
    lua: &Lua,
    name: &'static str,
    depth: impl Fn() -> Depth + 'static,
    f: impl Fn(&Arguments) -> Result<Vec<Plain>, String> + 'static,
) -> mlua::Result<Function> {
    let run = move |lua: &Lua, (list, count): (LuaValue, usize)| -> mlua::Result<MultiValue> {
        let answer = match items(lua, list, count, depth()) {
            Ok(items) => f(&Arguments { name, items }),
            Err(Unread::TooDeep) => Err(format!("Cannot serialise, excessive nesting ({})", depth().levels() + 1)),
            Err(Unread::Lua(error)) => return Err(error),
        };
        let mut results = match answer {
            Ok(results) => plain::write_all(lua, &results)?,
            Err(problem) => return Ok(MultiValue::from_iter([LuaValue::String(lua.create_string(problem)?)])),
        };
        results.push_front(LuaValue::Nil);
        Ok(results)
    };
    native::failing_with_list(lua, lua.create_function(run)?)
}

/// Reads `count` arguments from a table that may have gaps.
pub fn items(lua: &Lua, list: LuaValue, count: usize, depth: Depth) -> Result<Vec<Plain>, Unread> {
    let mut items = vec![Plain::Nil; count];
    if let Plain::Table(pairs) = plain::read(lua, list, depth.with_levels(depth.levels() + 1))? {
        for (key, value) in pairs {
            if let Plain::Number(at) = key
                && let Some(place) = items.get_mut(at as usize - 1)
            {
                *place = value;
            }
        }
    }
    Ok(items)
}

pub fn bit(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    for name in bits::NAMES {
        library.raw_set(*name, function(lua, name, || FLAT, bits::run)?)?;
    }
    Ok(library)
}

pub fn structures(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("pack", function(lua, "pack", || FLAT, structs::pack)?)?;
    library.raw_set("unpack", function(lua, "unpack", || FLAT, structs::unpack)?)?;
    library.raw_set("size", function(lua, "size", || FLAT, structs::size)?)?;
    Ok(library)
}

// -- cmsgpack

pub fn message_pack(lua: &Lua) -> mlua::Result<Table> {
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
        Ok(vec![Plain::Text(out)])
    };
    library.raw_set("pack", function(lua, "pack", || Depth::Cut(msgpack::NESTING_MAX), pack)?)?;
    library.raw_set("unpack", function(lua, "unpack", || FLAT, |args| unpack(args, 0, 0))?)?;
    library
        .raw_set("unpack_one", function(lua, "unpack_one", || FLAT, |args| unpack(args, 1, args.integer_or(1, 0)?))?)?;
    let limited = |args: &Arguments| unpack(args, args.integer(1)?, args.integer_or(2, 0)?);
    library.raw_set("unpack_limit", function(lua, "unpack_limit", || FLAT, limited)?)?;
    Ok(library)
}

/// Decodes at most `limit` values from `offset`, and returns them preceded by the next offset. If
/// both are zero, returns all values and no offset.
fn unpack(args: &Arguments, limit: i64, offset: i64) -> Result<Vec<Plain>, String> {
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
        values.insert(0, Plain::Number(next));
    }
    Ok(values)
}

// -- cjson

/// Creates a `cjson` instance with its own options.
pub fn json(lua: &Lua, options: Rc<RefCell<Options>>) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("_NAME", "cjson")?;
    library.raw_set("_VERSION", "2.1.0")?;
    library.raw_set("null", LuaValue::NULL)?;
    let own = Rc::clone(&options);
    let depth = move || Depth::Refuse((own.borrow().encode_depth as usize).min(DEPTH_MAX));
    let own = Rc::clone(&options);
    let encode = function(lua, "encode", depth, move |args| match &args.items[..] {
        [value] => Ok(vec![Plain::Text(json::encode(value, &own.borrow())?)]),
        _ => args.bad(0, "expected 1 argument"),
    })?;
    library.raw_set("encode", encode)?;
    let own = Rc::clone(&options);
    let decode = function(
        lua,
        "decode",
        || Depth::Refuse(1),
        move |args| match args.items.len() {
            1 => Ok(vec![json::decode(&args.text(0)?, &own.borrow())?]),
            _ => args.bad(0, "expected 1 argument"),
        },
    )?;
    library.raw_set("decode", decode)?;
    for (name, choose) in CHOICES {
        let own = Rc::clone(&options);
        let choose = function(lua, name, || Depth::Refuse(1), move |args| choose(args, &mut own.borrow_mut()))?;
        library.raw_set(*name, choose)?;
    }
    let new = lua.create_function(|lua, ()| json(lua, Rc::default()))?;
    library.raw_set("new", new)?;
    Ok(library)
}

type Choose = fn(&Arguments, &mut Options) -> Result<Vec<Plain>, String>;

/// Each function sets the options that are passed and returns their current values.
const CHOICES: &[(&str, Choose)] = &[
    ("encode_sparse_array", |args, options| {
        at_most(args, 3)?;
        options.sparse_convert = yes_no(args, options.sparse_convert)?;
        options.sparse_ratio = count(args, 1, 0, INT_MAX, options.sparse_ratio)?;
        options.sparse_safe = count(args, 2, 0, INT_MAX, options.sparse_safe)?;
        let counts = [options.sparse_ratio, options.sparse_safe].map(|count| Plain::Number(f64::from(count)));
        Ok([Plain::Boolean(options.sparse_convert)].into_iter().chain(counts).collect())
    }),
    ("encode_max_depth", |args, options| choose_count(args, 1, INT_MAX, &mut options.encode_depth)),
    ("decode_max_depth", |args, options| choose_count(args, 1, INT_MAX, &mut options.decode_depth)),
    ("encode_number_precision", |args, options| choose_count(args, 1, 14, &mut options.precision)),
    ("encode_keep_buffer", |args, options| choose_yes_no(args, &mut options.keep_buffer)),
    ("decode_invalid_numbers", |args, options| choose_yes_no(args, &mut options.decode_invalid)),
    ("encode_invalid_numbers", |args, options| {
        at_most(args, 1)?;
        if matches!(args.items.first(), Some(Plain::Text(text)) if text == b"null") {
            options.encode_invalid = InvalidNumbers::Null;
        } else if args.is_given(0) {
            let written = yes_no(args, false)?;
            options.encode_invalid = if written { InvalidNumbers::Written } else { InvalidNumbers::Refused };
        }
        Ok(vec![match options.encode_invalid {
            InvalidNumbers::Null => Plain::text(b"null"),
            other => Plain::Boolean(other == InvalidNumbers::Written),
        }])
    }),
];

fn at_most(args: &Arguments, count: usize) -> Result<(), String> {
    if args.items.len() > count { args.bad(count, "found too many arguments") } else { Ok(()) }
}

fn choose_count(args: &Arguments, min: i64, max: i64, value: &mut u32) -> Result<Vec<Plain>, String> {
    at_most(args, 1)?;
    *value = count(args, 0, min, max, *value)?;
    Ok(vec![Plain::Number(f64::from(*value))])
}

fn choose_yes_no(args: &Arguments, value: &mut bool) -> Result<Vec<Plain>, String> {
    at_most(args, 1)?;
    *value = yes_no(args, *value)?;
    Ok(vec![Plain::Boolean(*value)])
}

fn count(args: &Arguments, at: usize, min: i64, max: i64, before: u32) -> Result<u32, String> {
    let count = args.integer_or(at, i64::from(before))?;
    if (min..=max).contains(&count) {
        return Ok(count as u32);
    }
    args.bad(0, &format!("expected integer between {min} and {max}"))
}

fn yes_no(args: &Arguments, before: bool) -> Result<bool, String> {
    match args.items.first() {
        None | Some(Plain::Nil) => Ok(before),
        Some(Plain::Boolean(is)) => Ok(*is),
        Some(Plain::Text(text)) if text == b"on" => Ok(true),
        Some(Plain::Text(text)) if text == b"off" => Ok(false),
        Some(_) => args.bad(0, &format!("invalid option '{}'", String::from_utf8_lossy(&args.text(0)?))),
    }
}

// -- random numbers

/// C's `lrand48` generator. After `randomseed` it produces the same sequence as Redis.
pub struct Chance(Cell<u64>);

impl Chance {
    pub fn new() -> Chance {
        Chance(Cell::new(0))
    }

    pub fn begin(&self, seed: i32) {
        self.0.set((u64::from(seed as u32) << 16) | 0x330e);
    }

    /// Returns a number in `[0, 1)`.
    fn draw(&self) -> f64 {
        let next = self.0.get().wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & 0xffff_ffff_ffff;
        self.0.set(next);
        ((next >> 17) % DRAWN_BELOW) as f64 / DRAWN_BELOW as f64
    }

    pub fn random(&self, args: &Arguments) -> Result<Vec<Plain>, String> {
        let drawn = self.draw();
        let (low, high) = match args.items.len() {
            0 => return Ok(vec![Plain::Number(drawn)]),
            1 => (1, args.integer(0)?),
            2 => (args.integer(0)?, args.integer(1)?),
            _ => return Err("wrong number of arguments".to_owned()),
        };
        if low > high {
            return args.bad(args.items.len() - 1, "interval is empty");
        }
        let width = high.wrapping_sub(low) as f64 + 1.0;
        Ok(vec![Plain::Number((drawn * width).floor() + low as f64)])
    }
}
