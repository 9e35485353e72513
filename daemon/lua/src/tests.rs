//! Tests of the sandbox alone, with a stub of a few commands in place of a database. The socket
//! tests check that replies match Redis's.

use corering_resp::{ReplyReader, Value};

use super::*;

const CONFIG: VmConfig<'_> = VmConfig { memory_max: 64 << 20, redis_version: "7.2.4" };

fn script(source: &str) -> Script {
    let input = ScriptInput {
        kind: SourceKind::Script,
        sha: Sha::of(source.as_bytes()),
        source: source.as_bytes().into(),
        keys: vec![b"k1".to_vec(), b"k2".to_vec()],
        args: vec![b"a1".to_vec(), vec![0xff, 0]],
        protocol: Protocol::Resp2,
    };
    Script::new(input, &CONFIG).unwrap()
}

fn stub_command(args: &[Vec<u8>]) -> Value {
    match args[0].as_slice() {
        b"one" => Value::Integer(1),
        b"ok" => Value::Simple(b"OK".to_vec()),
        b"nothing" => Value::Null,
        b"echo" => Value::Bulk(args[1].clone()),
        b"count" => Value::Integer(args.len() as i64),
        b"many" => Value::Array(vec![Value::Integer(1), Value::Null, Value::Bulk(b"x".to_vec())]),
        b"long" => Value::Array(vec![Value::Integer(7); 100_000]),
        _ => Value::Error(b"WRONGTYPE it is".to_vec()),
    }
}

/// Runs a script to completion, or aborts it after `yields_max` yields.
fn run(source: &str, yields_max: u32) -> Result<Value, ScriptError> {
    let mut script = script(source);
    let (mut response, mut yields) = (HostResponse::Continue, 0);
    loop {
        response = match script.resume(response) {
            ScriptStatus::Finished(result) => {
                let mut reader = ReplyReader::new();
                reader.feed(&result?);
                return Ok(reader.next_value().unwrap().unwrap());
            }
            ScriptStatus::Yielded(HostRequest::Call { args, .. }) => {
                HostResponse::Reply(stub_command(&Vec::from_iter(args.request().iter().map(<[u8]>::to_vec))))
            }
            ScriptStatus::Yielded(HostRequest::AclCheck { .. }) => HostResponse::Reply(Value::Integer(1)),
            ScriptStatus::Yielded(HostRequest::Yield) if yields == yields_max => HostResponse::Abort,
            ScriptStatus::Yielded(HostRequest::Yield) => {
                yields += 1;
                HostResponse::Continue
            }
        }
    }
}

fn eval(source: &str) -> Result<Value, String> {
    run(source, u32::MAX).map_err(|error| match error {
        ScriptError::Error(text) => String::from_utf8_lossy(&text).into_owned(),
        other => format!("{other:?}"),
    })
}

fn bulk(text: &str) -> Value {
    Value::Bulk(text.as_bytes().to_vec())
}

#[test]
fn values_are_converted_by_redis_rules() {
    assert_eq!(eval("return -3.99"), Ok(Value::Integer(-3)));
    assert_eq!(eval("return true"), Ok(Value::Integer(1)));
    assert_eq!(eval("return false"), Ok(Value::Null));
    assert_eq!(eval("return {1, 'a', {2}, nil, 3}"), {
        Ok(Value::Array(vec![Value::Integer(1), bulk("a"), Value::Array(vec![Value::Integer(2)])]))
    });
    assert_eq!(eval("return {KEYS[1], KEYS[2], ARGV[2], #KEYS, #ARGV}"), {
        let raw = Value::Bulk(vec![0xff, 0]);
        Ok(Value::Array(vec![bulk("k1"), bulk("k2"), raw, Value::Integer(2), Value::Integer(2)]))
    });
    assert_eq!(eval("return redis.call('one') + 1"), Ok(Value::Integer(2)));
    assert_eq!(eval("return redis.call('ok').ok"), Ok(bulk("OK")));
    assert_eq!(eval("return redis.call('nothing') == false"), Ok(Value::Integer(1)));
    assert_eq!(eval("return redis.call('echo', 0.1)"), Ok(bulk("0.1")));
    assert_eq!(eval("return redis.REDIS_VERSION_NUM"), Ok(Value::Integer(0x0007_0204)));
}

#[test]
fn replies_and_arguments_have_any_length() {
    assert_eq!(eval("return #redis.call('long')"), Ok(Value::Integer(100_000)));
    assert_eq!(eval("local t = {} for i = 1, 7997 do t[i] = i end return redis.call('count', unpack(t))"), {
        Ok(Value::Integer(7998))
    });
    assert_eq!(
        eval("local t = {} for i = 1, 50000 do t[i] = i end return t").unwrap().as_array().unwrap().len(),
        50_000
    );
}

#[test]
fn errors_include_their_location() {
    assert!(eval("\nreturn redis.call('bad')").unwrap_err().ends_with(", on @user_script:2."));
    assert_eq!(eval("return redis.pcall('bad').err"), Ok(bulk("WRONGTYPE it is")));
    assert_eq!(eval("local ok, e = pcall(redis.call, 'bad') return {ok == false, e}"), {
        Ok(Value::Array(vec![Value::Integer(1), bulk("WRONGTYPE it is")]))
    });
    assert!(eval("error('boom')").unwrap_err().starts_with("ERR user_script:1: boom script: "));
    assert!(eval("return ('x'):rep({})").unwrap_err().starts_with("ERR user_script:1: bad argument #2 to 'rep'"));
    assert!(
        eval("('a'):gsub('a', function() error({err = 'MY boom'}) end)").unwrap_err().starts_with("MY boom script")
    );
    assert!(matches!(
        check_syntax(&Sha::of(b"return 1 +"), b"return 1 +", &CONFIG),
        Err(ScriptError::Error(text)) if text.starts_with(b"ERR Error compiling script (new function): user_script:1:")
    ));
}

#[test]
fn a_script_cannot_escape_the_sandbox_or_leave_state_behind() {
    for name in "io debug package require loadfile dofile print getfenv setfenv newproxy module rust".split_whitespace()
    {
        assert!(eval(&format!("return {name}")).unwrap_err().contains("nonexistent global variable"), "{name}");
    }
    assert_eq!(
        eval("local names = '' for name in pairs(os) do names = names .. name end return names"),
        Ok(bulk("clock"))
    );
    for source in [
        "x = 1",
        "redis = 1",
        "KEYS = {}",
        "string.upper = nil",
        "redis.call = nil",
        "getmetatable('').x = 1",
        "getmetatable('').__index.upper = nil",
        "getmetatable(_G).__index = nil",
        "rawset(_G, 'x', 1)",
        "rawset(string, 'upper', 1)",
        "setmetatable(_G, {})",
        "table.insert(string, 1)",
        "table.insert(redis, 1, 1)",
        "loadstring('x = 1')()",
    ] {
        assert!(eval(source).unwrap_err().contains("Attempt to modify a readonly table"), "{source}");
    }
    assert_eq!(eval("cjson.encode_number_precision(3) KEYS.x = 1 return cjson.encode(0.12345)"), Ok(bulk("0.123")));
    assert_eq!(eval("return cjson.encode({0.12345, KEYS.x})"), Ok(bulk("[0.12345]")));
    // Bytecode is rejected.
    assert!(check_syntax(&Sha::of(b"\x1bLua"), b"\x1bLuaQ\0", &CONFIG).is_err());
    assert_eq!(eval("return loadstring('\\27LuaQ')"), Ok(Value::Null));
}

/// Scripts that crashed Redis servers according to CVE entries, and scripts that never finish.
#[test]
fn no_script_crashes_or_hangs_its_thread() {
    for (source, expected) in [
        // CVE-2025-46817
        ("return unpack({1, 2, 3}, -2, 2147483647)", "too many results to unpack"),
        ("return unpack({}, 0, 2147483647)", "too many results to unpack"),
        ("return unpack({}, -1e300, 1e300)", "too many results to unpack"),
        // The C stack
        ("return string.find(('a'):rep(300000), ('a?'):rep(300000))", "pattern too complex"),
        ("local function f() return f() + 1 end return f()", "stack overflow"),
        ("local function f() return (('a'):gsub('a', f)) end return f()", "stack overflow"),
        ("local function f(a, b) table.sort({3, 2, 1}, f) return a < b end f(1, 2)", "stack overflow"),
        ("local function f() return coroutine.wrap(f)() end return f()", "stack overflow"),
        ("local s = ('{'):rep(100000) return loadstring('return ' .. s)() ", "attempt to call"),
        ("local t = {} for i = 1, 2000 do t = {t} end return t", "stack limit"),
        ("local t = {} t[1] = t return cjson.encode(t)", "excessive nesting"),
        ("return cjson.decode(('['):rep(1e6))", "too many nested"),
        // CVE-2018-11218, CVE-2022-24834, CVE-2024-31449
        ("return cmsgpack.unpack(('\\145'):rep(1e6))", "Bad data format"),
        ("return cmsgpack.unpack('\\221\\255\\255\\255\\255')", "Missing bytes"),
        ("return struct.pack('i2147483648', 1)", "integral size overflow"),
        ("return ('x'):rep(1e18)", "too large"),
    ] {
        let message = eval(source).unwrap_err();
        assert!(message.contains(expected), "{source}: {message}");
    }
    assert_eq!(eval("return bit.tohex(65535, -2147483648)"), Ok(bulk("0000FFFF")));
    assert_eq!(eval("local f = function(a, b, c, d, e, f, g, h, ...) return select('#', ...) end return f()"), {
        Ok(Value::Integer(0))
    });
    let no_memory = "local t = {} while true do t[#t + 1] = #t .. ('x'):rep(1e6) end";
    assert_eq!(run(no_memory, u32::MAX), Err(ScriptError::OutOfMemory));
    for source in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do pcall(redis.call, 'one') end",
        "return coroutine.wrap(function() while true do end end)()",
        "return string.find(('a'):rep(500), ('.-'):rep(12) .. 'b')",
        "return pcall(string.gsub, ('a'):rep(500), ('.-'):rep(12) .. 'b', '')",
        "for _ in ('a'):rep(500):gmatch(('.-'):rep(12) .. 'b') do end",
        "table.insert({}, -2147483648, 1)",
        "load(function() return ' ' end)",
    ] {
        assert_eq!(run(source, 20), Err(ScriptError::Aborted), "{source}");
        // Dropping an unfinished script aborts it, too.
        let mut dropped = script(source);
        assert!(matches!(dropped.resume(HostResponse::Continue), ScriptStatus::Yielded(_)), "{source}");
    }
    assert_eq!(eval("return 1"), Ok(Value::Integer(1)));
}

#[test]
fn other_scripts_run_while_one_is_suspended() {
    let mut first = script("local a = redis.call('x') return a .. KEYS[1]");
    assert!(matches!(first.resume(HostResponse::Continue), ScriptStatus::Yielded(HostRequest::Call { .. })));
    assert_eq!(eval("return redis.call('echo', 'second')"), Ok(bulk("second")));
    let ScriptStatus::Finished(result) = first.resume(HostResponse::Reply(bulk("first "))) else {
        panic!("the script did not finish")
    };
    assert_eq!(result, Ok(b"$8\r\nfirst k1\r\n".to_vec()));
}

/// Calls a library function on this thread's VM. Also returns the number of yields, which grows
/// with the instructions executed.
fn fcall(library: &str, name: &str) -> (Result<String, ScriptError>, u32) {
    let input = ScriptInput {
        kind: SourceKind::Function(name.into()),
        sha: Sha::of(library.as_bytes()),
        source: library.as_bytes().into(),
        keys: Vec::new(),
        args: Vec::new(),
        protocol: Protocol::Resp2,
    };
    let mut script = Script::new(input, &CONFIG).unwrap();
    let mut yields = 0;
    loop {
        match script.resume(HostResponse::Continue) {
            ScriptStatus::Finished(result) => return (result.map(|reply| String::from_utf8(reply).unwrap()), yields),
            ScriptStatus::Yielded(_) => yields += 1,
        }
    }
}

#[test]
fn a_call_does_not_load_its_library_again() {
    let library = "for n = 1, 20000 do redis.register_function('f' .. n, function() return n end) end";
    let (first, loading) = fcall(library, "f1");
    assert_eq!(first.unwrap(), ":1\r\n");
    assert!(loading > 10, "{loading}");
    let (second, calling) = fcall(library, "f777");
    assert_eq!(second.unwrap(), ":777\r\n");
    assert!(calling <= 1, "{calling} yields; loading took {loading}");
}

#[test]
fn each_call_finds_the_variables_of_its_library_as_they_were_loaded() {
    let library = "
        local count, unset, nested, words = 0, nil, { list = { 1, 2 }, gone = 3 }, ('a b c'):gmatch('%a')
        nested.own = nested
        local function bump() count = count + 1 return count end
        local function change()
            local was = { bump(), unset or 0, #nested.list, nested.gone or 0, nested.new or 0 }
            table.insert(nested.list, 9)
            unset, nested.gone, nested.new = 5, nil, 7
            return table.concat(was, ',')
        end
        redis.register_function('change', change)
        redis.register_function('bump', bump)
        redis.register_function('fail', function() change() error('x') end)
        redis.register_function('replace', function() bump, nested = nil, nil return 1 end)
        redis.register_function('protect', function() setmetatable(nested, { __index = { new = 4 }, __metatable = 1 }) return 1 end)
        redis.register_function('word', function() return words() end)";
    let cases = [
        ("change", Some("$9\r\n1,0,2,3,0\r\n")),
        ("bump", Some(":1\r\n")),
        ("fail", None),
        ("replace", Some(":1\r\n")),
        ("protect", Some(":1\r\n")),
        ("word", Some("$1\r\na\r\n")),
    ];
    for first in cases {
        for second in cases {
            for (name, expected) in [first, second] {
                assert_eq!(fcall(library, name).0.ok().as_deref(), expected, "{name} in {} then {}", first.0, second.0);
            }
        }
    }
}

#[test]
fn exponentially_shared_tables_are_rejected() {
    let message = eval("local t = {} for n = 1, 60 do t = { t, t } end return t").unwrap_err();
    assert!(message.contains("too many values"), "{message}");
}
