//! Redis compatibility: sends the same commands to redis-server and to this server, and compares
//! the replies byte by byte in RESP2 and RESP3.
//!
//! The scripts in `compat_scripts/` have one command per line, quoted like an inline command. A
//! blank line flushes both servers. A line may start with a marker that selects the comparison:
//! - `~sorted`: arrays may be in any order (our key order differs);
//! - `~near N`: integers may differ by N (time passes between the two calls);
//! - `~payload`: DUMP payloads are compared without format version and checksum (we write the
//!   format of 7.0, which all later servers read);
//! - `~differs REASON |`: the replies differ for this reason. If they become equal, the test fails
//!   until the marker is removed.
//!
//! The daemon behaves as Redis 7.4. `~since 7.2` (or 7.4), before any other marker, names the first
//! Redis version that agrees. An older Redis still receives the line, but the replies are not
//! compared and the line is reported as left out. On a line of its own, the marker skips everything
//! up to the next blank line.

use std::fmt::Write as _;

use corering_resp::{Decoded, Decoder, Limits, ReplyReader, Value};

use crate::common::redis::Redis;
use crate::common::{Client, Server};

const SCRIPTS: &[(&str, &str)] = &[
    ("strings", include_str!("compat_scripts/strings.txt")),
    ("numbers", include_str!("compat_scripts/numbers.txt")),
    ("keys", include_str!("compat_scripts/keys.txt")),
    ("expiry", include_str!("compat_scripts/expiry.txt")),
    ("scan", include_str!("compat_scripts/scan.txt")),
    ("connection", include_str!("compat_scripts/connection.txt")),
    ("server", include_str!("compat_scripts/server.txt")),
    ("pubsub", include_str!("compat_scripts/pubsub.txt")),
    ("transactions", include_str!("compat_scripts/transactions.txt")),
    ("scripts", include_str!("compat_scripts/scripts.txt")),
    ("bits", include_str!("compat_scripts/bits.txt")),
    ("sketches", include_str!("compat_scripts/sketches.txt")),
    ("hashes", include_str!("compat_scripts/hashes.txt")),
    ("lists", include_str!("compat_scripts/lists.txt")),
    ("sets", include_str!("compat_scripts/sets.txt")),
    ("sorted sets", include_str!("compat_scripts/sorted_sets.txt")),
    ("streams", include_str!("compat_scripts/streams.txt")),
    ("geo", include_str!("compat_scripts/geo.txt")),
    ("sorting", include_str!("compat_scripts/sorting.txt")),
    ("lcs", include_str!("compat_scripts/lcs.txt")),
    ("databases", include_str!("compat_scripts/databases.txt")),
    ("dumps", include_str!("compat_scripts/dumps.txt")),
    ("functions", include_str!("compat_scripts/functions.txt")),
];

#[derive(Clone, PartialEq, Debug)]
pub enum Compare {
    Bytes,
    Sorted,
    Near(i64),
    Payload,
    Differs(String),
}

struct Line {
    compare: Compare,
    args: Vec<Vec<u8>>,
}

/// Splits a line like an inline command. Uses our own parser, which has its own tests.
pub fn split(text: &str) -> Vec<Vec<u8>> {
    let limits =
        Limits { authenticated: true, bulk_len: 1 << 20, stored_bulk_len: 1 << 20, stored_request_len: 1 << 20 };
    let mut decoder = Decoder::new();
    decoder.feed(text.as_bytes());
    decoder.feed(b"\n");
    match decoder.next(&limits) {
        Ok(Decoded::Request(request)) => request.iter().map(<[u8]>::to_vec).collect(),
        other => panic!("{text:?} is no command: {other:?}"),
    }
}

fn parse(number: usize, text: &str) -> Line {
    let (compare, command) = match text.strip_prefix('~') {
        None => (Compare::Bytes, text),
        Some(rest) => {
            let (mark, rest) = rest.split_once(' ').expect("a mark and a command");
            match mark {
                "sorted" => (Compare::Sorted, rest),
                "payload" => (Compare::Payload, rest),
                "near" => {
                    let (n, rest) = rest.split_once(' ').expect("a number and a command");
                    (Compare::Near(n.parse().expect("a number")), rest)
                }
                "differs" => {
                    let (reason, rest) = rest.split_once('|').expect("a reason and a command");
                    (Compare::Differs(reason.trim().to_owned()), rest.trim())
                }
                _ => panic!("line {number}: no such mark: {mark}"),
            }
        }
    };
    Line { compare, args: split(command) }
}

pub struct ClientPair {
    redis: Client,
    ours: Client,
}

fn value(raw: &[u8]) -> Value {
    let mut reader = ReplyReader::new();
    reader.feed(raw);
    reader.next_value().unwrap().unwrap()
}

fn sorted(value: Value) -> Value {
    let key = |item: &Value| item.as_bytes().map_or_else(|| format!("{item:?}").into_bytes(), <[u8]>::to_vec);
    let sort = |items: Vec<Value>| {
        let mut items: Vec<Value> = items.into_iter().map(sorted).collect();
        items.sort_by_cached_key(key);
        items
    };
    match value {
        Value::Array(items) => Value::Array(sort(items)),
        Value::Set(items) => Value::Set(sort(items)),
        Value::Map(pairs) => {
            let mut pairs = pairs;
            pairs.sort_by_cached_key(|(name, _)| key(name));
            Value::Map(pairs)
        }
        other => other,
    }
}

fn replies_match(compare: &Compare, redis: &[u8], ours: &[u8]) -> bool {
    match compare {
        Compare::Bytes => redis == ours,
        Compare::Sorted if redis == ours => true,
        Compare::Sorted => redis.first() == ours.first() && sorted(value(redis)) == sorted(value(ours)),
        Compare::Near(by) => near(&value(redis), &value(ours), *by),
        Compare::Payload => redis.len() == ours.len() && redis.starts_with(&ours[..ours.len() - 12]),
        Compare::Differs(_) => redis != ours,
    }
}

/// Whether two replies are equal, except that integers at any depth may differ by up to
/// `tolerance`.
fn near(a: &Value, b: &Value, tolerance: i64) -> bool {
    match (a, b) {
        (Value::Integer(a), Value::Integer(b)) => a.abs_diff(*b) <= tolerance.unsigned_abs(),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| near(a, b, tolerance)),
        (Value::Map(a), Value::Map(b)) => {
            a.len() == b.len()
                && a.iter().zip(b).all(|(a, b)| near(&a.0, &b.0, tolerance) && near(&a.1, &b.1, tolerance))
        }
        (a, b) => a == b,
    }
}

impl ClientPair {
    pub fn new(redis: &Redis, server: &Server, protocol: u8) -> ClientPair {
        let mut pair = ClientPair { redis: redis.client(), ours: server.client() };
        if protocol == 3 {
            pair.redis.cmd("HELLO 3");
            pair.ours.cmd("HELLO 3");
        }
        pair
    }

    fn both<A: AsRef<[u8]>>(&mut self, args: &[A]) -> (Vec<u8>, Vec<u8>) {
        (self.redis.call_raw(args), self.ours.call_raw(args))
    }

    pub fn flush(&mut self) {
        self.redis.ok("FLUSHALL");
        self.ours.ok("FLUSHALL");
    }

    /// Pipelines the commands to both servers and returns the pairs of replies in order.
    fn pipeline(&mut self, commands: &[Vec<Vec<u8>>]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut replies = Vec::new();
        for chunk in commands.chunks(200) {
            let bytes: Vec<u8> = chunk.iter().flat_map(|args| crate::common::client::encode(args)).collect();
            self.redis.send_raw(&bytes).unwrap();
            self.ours.send_raw(&bytes).unwrap();
            for _ in chunk {
                replies.push((self.redis.raw_reply().unwrap(), self.ours.raw_reply().unwrap()));
            }
        }
        replies
    }
}

fn format_command(args: &[Vec<u8>]) -> String {
    args.iter().map(|arg| arg.escape_ascii().to_string()).collect::<Vec<_>>().join(" ")
}

/// Collects mismatches and reports them together at the end of a test.
#[derive(Default)]
pub struct Mismatches {
    compared: usize,
    allowed: usize,
    text: String,
}

impl Mismatches {
    fn check(&mut self, location: &str, compare: &Compare, args: &[Vec<u8>], replies: &(Vec<u8>, Vec<u8>)) {
        self.compared += 1;
        let (redis, ours) = replies;
        if matches!(compare, Compare::Differs(_)) {
            self.allowed += 1;
        }
        if !replies_match(compare, redis, ours) {
            let _ = writeln!(
                self.text,
                "{location}: {}  [{compare:?}]\n    redis: {}\n    ours:  {}",
                format_command(args),
                redis.escape_ascii(),
                ours.escape_ascii()
            );
        }
    }

    pub fn assert_none(self, what: &str) {
        println!("{what}: {} replies compared, {} of them known to differ", self.compared, self.allowed);
        let lines = self.text.lines().count() / 3;
        assert!(self.text.is_empty(), "{lines} replies differ:\n{}", self.text);
    }
}

#[test]
fn command_scripts_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--durability", "none"]);
    let mut mismatches = Mismatches::default();
    for protocol in [2, 3] {
        for (name, script) in SCRIPTS {
            let mut pair = ClientPair::new(&redis, &server, protocol);
            pair.flush();
            let mut is_block_left_out = false;
            for (i, text) in script.lines().enumerate() {
                let text = text.trim();
                if text.is_empty() {
                    pair.flush();
                    is_block_left_out = false;
                }
                if text.is_empty() || text.starts_with('#') || is_block_left_out {
                    continue;
                }
                let location = format!("RESP{protocol} {name}:{}", i + 1);
                let (text, is_compared) = redis.strip_since(text, &location);
                if text.is_empty() {
                    is_block_left_out = !is_compared;
                    continue;
                }
                let line = parse(i + 1, text);
                let replies = pair.both(&line.args);
                // The reference server has no replica.
                let shows_replicas = match &line.args[0][..] {
                    b"WAIT" | b"ROLE" | b"REPLICAOF" | b"SLAVEOF" => !replies.0.starts_with(b"-"),
                    name => name == b"FAILOVER",
                };
                if is_compared && !(shows_replicas && server.is_follower()) {
                    mismatches.check(&location, &line.compare, &line.args, &replies);
                }
            }
        }
    }
    mismatches.assert_none("scripts");
}

fn words(line: &str) -> Vec<Vec<u8>> {
    line.split_ascii_whitespace().map(|word| word.as_bytes().to_vec()).collect()
}

/// Returns all sequences of up to `len` words from `vocabulary`.
fn sequences(vocabulary: &[&str], len: usize) -> Vec<String> {
    let mut all = vec![String::new()];
    let mut last = all.clone();
    for _ in 0..len {
        last = last.iter().flat_map(|head| vocabulary.iter().map(move |word| format!("{head} {word}"))).collect();
        all.extend(last.clone());
    }
    all
}

/// Builds requests that run each command on a key that is absent, present, or present with an
/// expiry, and then inspect the key.
fn on_each_state(commands: impl Iterator<Item = String>) -> Vec<(Vec<Vec<u8>>, Compare)> {
    let mut all = Vec::new();
    for command in commands {
        for state in ["DEL k", "SET k old", "SET k old PX 5000000", "SET k 12 EX 4000000000"] {
            all.push((words(state), Compare::Bytes));
            all.push((words(&command), Compare::Bytes));
            all.push((words("GET k"), Compare::Bytes));
            all.push((words("PTTL k"), Compare::Near(20_000)));
        }
    }
    all
}

pub fn compare_all(
    mismatches: &mut Mismatches,
    what: &str,
    pair: &mut ClientPair,
    commands: Vec<(Vec<Vec<u8>>, Compare)>,
) {
    let args: Vec<Vec<Vec<u8>>> = commands.iter().map(|(args, _)| args.clone()).collect();
    let replies = pair.pipeline(&args);
    for ((args, compare), replies) in commands.iter().zip(&replies) {
        mismatches.check(what, compare, args, replies);
    }
}

#[test]
fn all_combinations_of_options_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--durability", "none"]);
    let mut mismatches = Mismatches::default();
    for protocol in [2, 3] {
        let mut pair = ClientPair::new(&redis, &server, protocol);
        let set =
            ["NX", "xx", "GET", "keepttl", "EX 100", "px 100000", "EXAT 9999999999", "PXAT 1", "EX", "PERSIST", "EX 0"];
        let set = sequences(&set, 3).into_iter().map(|options| format!("SET k new{options}"));
        compare_all(&mut mismatches, "SET", &mut pair, on_each_state(set));
        let getex = ["PERSIST", "EX 100", "PX 100000", "EXAT 9999999999", "PXAT 1", "EX x", "PX -1", "NX", "EXAT"];
        let getex = sequences(&getex, 2).into_iter().map(|options| format!("GETEX k{options}"));
        compare_all(&mut mismatches, "GETEX", &mut pair, on_each_state(getex));
        for command in ["EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT"] {
            for time in [
                "1000000",
                "0",
                "-1",
                "9223372036854775807",
                "-9223372036854775808",
                "9223372036854775",
                "abc",
                "99999999999",
            ] {
                let options = sequences(&["NX", "xx", "GT", "lt", "odd"], 2);
                // The two servers' clocks differ slightly, and so may the expiry times. Replies
                // could differ if the new expiry were close to the current one, but none of the
                // numbers above is.
                let commands = options.into_iter().map(|options| format!("{command} k {time}{options}"));
                compare_all(&mut mismatches, command, &mut pair, on_each_state(commands));
            }
        }
    }
    mismatches.assert_none("options");
}

/// A small seeded generator, so that failures are reproducible.
pub struct Random(pub u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        self.0 >> 33
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    pub fn one_of<'a>(&mut self, words: &[&'a str]) -> &'a str {
        words[self.below(words.len() as u64) as usize]
    }

    /// Returns a number as text: usually plausible, sometimes huge, tiny or malformed.
    fn float(&mut self) -> String {
        let digits = |random: &mut Random, max: u64| {
            let len = random.below(max);
            (0..len).map(|_| char::from(b'0' + random.below(10) as u8)).collect::<String>()
        };
        match self.below(12) {
            0 => format!("{}e{}", digits(self, 20), self.below(10_000) as i64 - 5000),
            1 => format!("0x{:x}.{:x}p{}", self.next(), self.next(), self.below(200) as i64 - 100),
            2 => self
                .one_of(&[
                    "inf",
                    "-inf",
                    "nan",
                    "",
                    "1e4932",
                    "1e-4951",
                    "-0",
                    "+5",
                    " 1",
                    "1 ",
                    "1e",
                    "0x",
                    "infinity",
                    "1e4933",
                    "3.6e-4951",
                ])
                .to_owned(),
            3 => format!("{}.{}", digits(self, 200), digits(self, 40)),
            _ => format!("{}{}.{}", self.one_of(&["", "-"]), digits(self, 12), digits(self, 12)),
        }
    }
}

#[test]
fn random_numbers_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--durability", "none"]);
    let mut pair = ClientPair::new(&redis, &server, 2);
    let mut random = Random(20_251_121);
    let mut commands = Vec::new();
    for _ in 0..4000 {
        let (a, b) = (random.float().into_bytes(), random.float().into_bytes());
        commands.push((vec![b"SET".to_vec(), b"f".to_vec(), a], Compare::Bytes));
        for _ in 0..2 {
            commands.push((vec![b"INCRBYFLOAT".to_vec(), b"f".to_vec(), b.clone()], Compare::Bytes));
        }
    }
    let edges = [
        "9223372036854775807",
        "-9223372036854775808",
        "9223372036854775806",
        "0",
        "-1",
        "1",
        "-9223372036854775807",
        "x",
        "1.0",
        "01",
        "",
        "9223372036854775808",
    ];
    for value in edges {
        for by in edges {
            for command in ["INCRBY", "DECRBY"] {
                commands.push((vec![b"SET".to_vec(), b"n".to_vec(), value.into()], Compare::Bytes));
                commands.push((vec![command.into(), b"n".to_vec(), by.into()], Compare::Bytes));
                commands.push((words("GET n"), Compare::Bytes));
            }
        }
    }
    let mut mismatches = Mismatches::default();
    compare_all(&mut mismatches, "numbers", &mut pair, commands);
    mismatches.assert_none("numbers");
}

#[test]
fn random_ranges_and_patterns_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--durability", "none"]);
    let mut pair = ClientPair::new(&redis, &server, 2);
    let mut random = Random(7);
    let mut commands = Vec::new();
    let number = |random: &mut Random| match random.below(10) {
        0 => random.one_of(&["9223372036854775807", "-9223372036854775808", "4294967296", "x"]).to_owned(),
        _ => (random.below(60) as i64 - 30).to_string(),
    };
    for _ in 0..3000 {
        let length = random.below(25) as usize;
        commands.push((vec![b"SET".to_vec(), b"s".to_vec(), vec![b'a'; length]], Compare::Bytes));
        let (from, to) = (number(&mut random), number(&mut random));
        commands.push((words(&format!("GETRANGE s {from} {to}")), Compare::Bytes));
        let offset = random.below(40);
        let part = vec![b'z'; random.below(4) as usize];
        commands.push((vec![b"SETRANGE".to_vec(), b"s".to_vec(), offset.to_string().into(), part], Compare::Bytes));
        commands.push((words("GET s"), Compare::Bytes));
    }
    let mut mismatches = Mismatches::default();
    compare_all(&mut mismatches, "ranges", &mut pair, commands);

    pair.flush();
    let alphabet = [b"a".as_slice(), b"b", b"ab", b"*", b"?", b"[", b"]", b"-", b"^", b"\\", b"a-c", b"\xe9", b"A"];
    let text = |random: &mut Random, max: u64| -> Vec<u8> {
        let len = random.below(max);
        (0..len).flat_map(|_| alphabet[random.below(alphabet.len() as u64) as usize].to_vec()).collect()
    };
    let mut commands: Vec<(Vec<Vec<u8>>, Compare)> = Vec::new();
    for _ in 0..200 {
        // Avoid the empty key, which in Redis matches only the pattern `*`. That one difference is
        // not worth a special case.
        let key = [text(&mut random, 6), b"a".to_vec()].concat();
        commands.push((vec![b"SET".to_vec(), key, b"v".to_vec()], Compare::Bytes));
    }
    for _ in 0..4000 {
        commands.push((vec![b"KEYS".to_vec(), text(&mut random, 8)], Compare::Sorted));
    }
    compare_all(&mut mismatches, "patterns", &mut pair, commands);
    mismatches.assert_none("ranges and patterns");
}

/// Sends raw bytes on a new connection and returns everything that the server sends until it
/// closes.
fn exchange_raw(port: u16, bytes: &[u8]) -> Vec<u8> {
    let mut client = Client::connect(port);
    client.send_raw(bytes).unwrap();
    client.shutdown_write();
    client.read_to_end().unwrap()
}

#[test]
fn replies_to_malformed_requests_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--durability", "none"]);
    let long_name = b"x".repeat(300);
    let cases: Vec<(Vec<u8>, Option<&str>)> = vec![
        (b"PING\r\n".to_vec(), None),
        (b"\r\n\r\nPING\r\n".to_vec(), None),
        (b"PING\nECHO \"a b\"\n".to_vec(), None),
        (b"ECHO \"\\x41\\n\"\r\n".to_vec(), None),
        (b"ECHO 'it\\'s'\r\nPING\r\n".to_vec(), None),
        (b"ECHO \"a\r\n".to_vec(), None),
        (b"ECHO 'a'b\r\n".to_vec(), None),
        (b"*0\r\nPING\r\n".to_vec(), None),
        (b"*-1\r\nPING\r\n".to_vec(), None),
        (b"*-10\r\nPING\r\n".to_vec(), None),
        (b"*x\r\nPING\r\n".to_vec(), None),
        (b"*\r\n".to_vec(), None),
        (b"* 1\r\n".to_vec(), None),
        (b"*99999999999999999999\r\n".to_vec(), None),
        (b"*2147483648\r\n".to_vec(), None),
        (b"*1\r\n*1\r\n".to_vec(), None),
        (b"*1\r\n+PING\r\n".to_vec(), None),
        (b"*1\r\n\x00\r\n".to_vec(), Some("Redis looks for the line's end only up to a zero byte, and waits for ever")),
        (b"*1\r\n\r\n".to_vec(), None),
        (b"*1\r\n$-1\r\n".to_vec(), None),
        (b"*1\r\n$abc\r\n".to_vec(), None),
        (b"*1\r\n$536870913\r\n".to_vec(), None),
        (b"*1\r\n$4\r\nPING\r\n*1\r\n$x\r\n*1\r\n$4\r\nPING\r\n".to_vec(), None),
        (
            b"*1\r\n$4\r\nPINGxx*1\r\n$4\r\nPING\r\n".to_vec(),
            Some("Redis does not look at the two bytes behind a string"),
        ),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$3\r\nab".to_vec(), None),
        (b"*1\r\n$0\r\n\r\n".to_vec(), None),
        ([b"*1\r\n$300\r\n".as_slice(), &long_name, b"\r\n"].concat(), None),
        ([b"*2\r\n$300\r\n".as_slice(), &long_name, b"\r\n$300\r\n", &long_name, b"\r\n"].concat(), None),
        (b"*3\r\n$3\r\nfoo\r\n$4\r\na\r\nb\r\n$2\r\n\x00x\r\n".to_vec(), None),
        (b"*2\r\n$6\r\nCLIENT\r\n$5\r\na\r\nb\x00\r\n".to_vec(), None),
        (b"POST / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(), None),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(), None),
        ([b"x".repeat(70_000).as_slice()].concat(), None),
        ([b"*1".as_slice(), &b"1".repeat(70_000)].concat(), None),
        ([b"*1\r\n$1".as_slice(), &b"1".repeat(70_000)].concat(), None),
    ];
    let mut mismatches = Mismatches::default();
    for (bytes, differs) in cases {
        let replies = (exchange_raw(redis.port, &bytes), exchange_raw(server.port, &bytes));
        let compare = differs.map_or(Compare::Bytes, |reason| Compare::Differs(reason.to_owned()));
        mismatches.compared += 1;
        mismatches.allowed += usize::from(differs.is_some());
        let same = replies.0 == replies.1;
        if same == matches!(compare, Compare::Differs(_)) {
            let head = bytes.escape_ascii().to_string();
            let _ = writeln!(
                mismatches.text,
                "{}\n    redis: {}\n    ours:  {}",
                &head[..head.len().min(100)],
                replies.0.escape_ascii(),
                replies.1.escape_ascii()
            );
        }
    }
    mismatches.assert_none("malformed requests");
}

#[test]
fn authentication_matches_redis() {
    let Some(redis) = Redis::start(&["--requirepass", "secret"]) else { return };
    let server = Server::start(&["--durability", "none", "--requirepass", "secret"]);
    let mut mismatches = Mismatches::default();
    let script = "
        PING
        GET k
        NOSUCH
        GET
        QUITE
        AUTH wrong
        AUTH default wrong
        AUTH nobody secret
        AUTH a b c
        ~since 7.2 HELLO 3
        HELLO 3 AUTH default wrong
        HELLO 3 AUTH default
        HELLO 4
        PING
        RESET
        AUTH secret
        PING
        SET k v
        RESET
        GET k
        AUTH default secret
        GET k
        ~differs a password is kept as its hash | CONFIG GET requirepass
        CONFIG SET requirepass other
        GET k
        RESET
        AUTH secret
        AUTH other
        CONFIG SET requirepass secret
        CONFIG SET requirepass \"\"
        AUTH secret
        RESET
        PING
        AUTH default anything
        CONFIG SET requirepass secret
        GET k";
    let mut pair = ClientPair::new(&redis, &server, 2);
    for (i, text) in script.lines().enumerate().filter(|(_, text)| !text.trim().is_empty()) {
        let (text, is_compared) = redis.strip_since(text.trim(), text.trim());
        let line = parse(i, text);
        let replies = pair.both(&line.args);
        if is_compared {
            mismatches.check("password", &line.compare, &line.args, &replies);
        }
    }
    // Request size limits for unauthenticated clients.
    for bytes in [
        [b"*11\r\n".as_slice(), &b"$1\r\na\r\n".repeat(11)].concat(),
        b"*1\r\n$16385\r\n".to_vec(),
        [b"*2\r\n$4\r\nECHO\r\n$16384\r\n".as_slice(), &b"e".repeat(16384), b"\r\n"].concat(),
    ] {
        let replies = (exchange_raw(redis.port, &bytes), exchange_raw(server.port, &bytes));
        mismatches.check("stranger", &Compare::Bytes, &[bytes[..20.min(bytes.len())].to_vec()], &replies);
    }
    mismatches.assert_none("password");
}

/// Formats values for failure messages.
fn format_values(values: &[Value]) -> String {
    let one = |value: &Value| match value {
        Value::Integer(n) => n.to_string(),
        Value::Array(items) => format!("[{}]", format_values(items)),
        Value::Set(items) => format!("~[{}]", format_values(items)),
        Value::Map(pairs) => {
            let pairs = pairs.iter().map(|(key, value)| format_values(&[key.clone(), value.clone()]));
            format!("%[{}]", pairs.collect::<Vec<_>>().join("; "))
        }
        other => other.as_bytes().map_or_else(|| "nil".to_owned(), |bytes| String::from_utf8_lossy(bytes).into_owned()),
    };
    values.iter().map(one).collect::<Vec<_>>().join(" ")
}

#[test]
fn command_info_matches_redis() {
    let Some(redis) = Redis::start(&[]).filter(|redis| redis.since("7.4", "the tables of commands")) else { return };
    let server = Server::start(&["--durability", "none"]);
    let mut mismatches = Mismatches::default();
    // Our own commands, and those from Redis 8, Valkey 9 and Sentinel.
    let own = [
        "guard", "read", "delex", "delifeq", "digest", "increx", "msetex", "xackdel", "xcfgset", "xdelex", "xnack",
        "hgetdel", "hgetex", "hsetex", "sentinel", "calls",
    ];
    let newer = [
        "client|order",
        "client|reads",
        "script|show",
        "cluster|start",
        "cluster|invite",
        "cluster|status",
        "cluster|lead",
        "cluster|remove",
    ];
    for protocol in [2, 3] {
        let mut pair = ClientPair::new(&redis, &server, protocol);
        let names = pair.ours.cmd("COMMAND LIST");
        for name in names.as_array().unwrap() {
            let name = String::from_utf8(name.as_bytes().unwrap().to_vec()).unwrap();
            if name.contains('|') {
                // A subcommand is compared as part of its container.
                continue;
            }
            if own.contains(&name.as_str())
                || ["lock.", "session.", "key.", "tx.", "mq.", "saga.", "cache.", "read."]
                    .iter()
                    .any(|family| name.starts_with(family))
            {
                mismatches.allowed += 1;
                continue;
            }
            let (redis, ours) = pair.both(&["COMMAND", "INFO", &name]);
            let (redis, ours) = (value(&redis), value(&ours));
            let (redis, ours) = (redis.as_array().unwrap()[0].clone(), ours.as_array().unwrap()[0].clone());
            let (redis, ours) = (redis.as_array().unwrap(), ours.as_array().unwrap());
            mismatches.compared += 1;
            if sorted(Value::Array(redis[..9].to_vec())) != sorted(Value::Array(ours[..9].to_vec())) {
                let _ = writeln!(
                    mismatches.text,
                    "{name}\n  {}\n  {}",
                    format_values(&redis[..9]),
                    format_values(&ours[..9])
                );
            }
            // We implement only some of the subcommands.
            for sub in ours[9].as_array().unwrap() {
                let sub_name = String::from_utf8_lossy(sub.as_array().unwrap()[0].as_bytes().unwrap()).into_owned();
                let theirs = redis[9]
                    .as_array()
                    .unwrap()
                    .iter()
                    .find(|other| other.as_array().unwrap()[0] == sub.as_array().unwrap()[0]);
                mismatches.compared += 1;
                match theirs {
                    None if newer.contains(&sub_name.as_str()) => mismatches.allowed += 1,
                    Some(theirs) if sorted(theirs.clone()) == sorted(sub.clone()) => {}
                    theirs => {
                        let _ = writeln!(
                            mismatches.text,
                            "{sub_name}\n  {:?}\n  {}",
                            theirs.map(|v| format_values(v.as_array().unwrap())),
                            format_values(sub.as_array().unwrap())
                        );
                    }
                }
            }
        }
    }
    mismatches.assert_none("command tables");
}
