//! Moving data in from real Redis and Valkey servers, and out again.

mod files;
mod replicaof;

use std::collections::BTreeMap;

use corering_resp::Value;

use crate::common::Client;
use crate::common::redis::Redis;

const SERVERS: [&str; 3] = ["CORERING_TEST_REDIS", "CORERING_TEST_REDIS_8", "CORERING_TEST_VALKEY"];
const LIBRARY: &str = "#!lua name=lib\nredis.register_function('one', function() return 1 end)";

fn start_redis(variable: &str, flags: &[&str]) -> Option<Redis> {
    let flags = [&["--repl-diskless-sync-delay", "0", "--enable-debug-command", "yes"], flags].concat();
    if variable == SERVERS[0] { Redis::start(&flags) } else { Redis::named_by(variable, &flags) }
}

fn info(client: &mut Client, name: &str) -> String {
    let text = client.text("INFO replication stats persistence");
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().to_owned()
}

/// Adds each type in sizes up to `len_max`, and changes the keys of an earlier round.
fn fill(client: &mut Client, round: u32, len_max: u32) {
    const SCRIPT: &str = "
        local round, later = ARGV[1], '4000000000123'
        for _, len in ipairs({1, 5, 30, tonumber(ARGV[2])}) do
            for i = 1, len do
                local text = round .. '.' .. (i * 7919 % 10007)
                redis.call('RPUSH', 'list' .. len, i % 2 == 0 and -i or text)
                redis.call('SADD', 'set' .. len, text)
                redis.call('SADD', 'integers' .. len, i * round)
                redis.call('ZADD', 'zset' .. len, i % 7 / 3 - 1, text)
                redis.call('HSET', 'hash' .. len, text, i)
                redis.call('XADD', 'stream' .. len, round .. '-' .. i, 'f' .. i % 2, text)
            end
            redis.call('APPEND', 'string' .. len, string.rep('abcdefg\\0\\255', len))
            redis.call('XGROUP', 'CREATE', 'stream' .. len, 'g' .. round, round .. '-0')
            redis.call('XREADGROUP', 'GROUP', 'g' .. round, 'c', 'COUNT', len - 1, 'STREAMS', 'stream' .. len, '>')
            redis.pcall('HPEXPIREAT', 'hash' .. len, later, 'FIELDS', 1, round .. '.7919')
            redis.call('PEXPIREAT', 'zset' .. len, later)
        end
        for _ = 1, 2 do redis.pcall('XADD', 'idempotent', 'IDMP', 'p', round, 'MAXLEN', '~', 9, '*', 'f', 'v') end
        redis.call('SELECT', 15)
        redis.call('HSET', 'plain', 'f' .. round, '', '', 'v')
        redis.call('SET', '', round, 'PXAT', later)";
    assert_eq!(client.call(&["EVAL", SCRIPT, "0", &round.to_string(), &len_max.to_string()]), Value::Null);
    assert!(!client.call(&["FUNCTION", "LOAD", "REPLACE", LIBRARY]).is_error());
}

fn items(reply: &Value) -> Vec<Value> {
    reply.as_array().unwrap_or_else(|| panic!("{reply:?}")).to_vec()
}

fn bytes(reply: &Value) -> &[u8] {
    reply.as_bytes().unwrap()
}

/// The type, expiry time and value of a key, in a form that does not depend on the server.
fn describe(client: &mut Client, key: &[u8]) -> Vec<Value> {
    let mut call = |name: &str, rest: &[&[u8]]| {
        client.call(&name.split(' ').map(str::as_bytes).chain([key]).chain(rest.iter().copied()).collect::<Vec<_>>())
    };
    let sorted = |reply: Value| {
        let mut names = items(&reply);
        names.sort_by(|a, b| bytes(a).cmp(bytes(b)));
        names
    };
    let mut all = vec![call("TYPE", &[]), call("PEXPIRETIME", &[])];
    match bytes(&all[0].clone()) {
        b"string" => all.push(call("GET", &[])),
        b"list" => all.extend(items(&call("LRANGE", &[b"0", b"-1"]))),
        b"set" => all.extend(sorted(call("SMEMBERS", &[]))),
        b"zset" => {
            let members = items(&call("ZRANGE", &[b"0", b"-1"]));
            let scores = items(&call("ZMSCORE", &members.iter().map(bytes).collect::<Vec<_>>()));
            let bits = |score| str::from_utf8(bytes(score)).unwrap().parse::<f64>().unwrap().to_bits();
            all.extend(scores.iter().map(|score| Value::Integer(bits(score) as i64)).chain(members));
        }
        b"hash" => {
            let fields = sorted(call("HKEYS", &[]));
            let (names, count): (Vec<_>, _) = (fields.iter().map(bytes).collect(), fields.len().to_string());
            all.extend(items(&call("HMGET", &names)));
            let times = call("HPEXPIRETIME", &[&[&b"FIELDS"[..], count.as_bytes()][..], &names].concat());
            all.extend(if times.is_error() { vec![Value::Integer(-1); fields.len()] } else { items(&times) });
            all.extend(fields);
        }
        _ => {
            all.extend(items(&call("XRANGE", &[b"-", b"+"])));
            all.extend_from_slice(&items(&call("XINFO STREAM", &[]))[6..12]);
            for group in items(&call("XINFO GROUPS", &[])).iter().map(items) {
                all.extend_from_slice(&group[..8]);
                for pending in items(&call("XPENDING", &[bytes(&group[1]), b"-", b"+", b"100000"])).iter().map(items) {
                    all.extend([0, 1, 3].map(|at| pending[at].clone()));
                }
            }
        }
    }
    all
}

type Contents = BTreeMap<String, Vec<Value>>;

fn contents(mut client: Client) -> Contents {
    let mut all = Contents::from([("functions".into(), vec![client.cmd("FUNCTION LIST WITHCODE")])]);
    for database in 0..16 {
        client.ok(&format!("SELECT {database}"));
        all.insert(format!("size {database}"), vec![client.cmd("DBSIZE")]);
        for key in items(&client.cmd("KEYS *")).iter().map(bytes) {
            all.insert(format!("{database} {}", key.escape_ascii()), describe(&mut client, key));
        }
    }
    all
}

#[track_caller]
fn assert_contents(client: Client, expected: &Contents) {
    let found = contents(client);
    assert_eq!(found.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>());
    for ((key, found), expected) in found.iter().zip(expected.values()) {
        let difference = found.iter().zip(expected).enumerate().find(|(_, (a, b))| a != b);
        assert_eq!((found.len(), difference), (expected.len(), None), "{key}");
    }
}
