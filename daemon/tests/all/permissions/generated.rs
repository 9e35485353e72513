//! Fuzzes ACL key checks: runs every command on keys, with arguments generated from its
//! `COMMAND DOCS`, as a user who is denied some keys.
//!
//! Values are often the command's own option words or forbidden key names, and options are repeated
//! and reordered. These are the inputs on which two parsers disagree. No forbidden key may change,
//! and no reply may reveal its content.

use corering_resp::Value;

use super::{log_in, start, text};
use crate::common::Client;
use crate::common::client::encode;

/// Requests in one pipeline.
const BATCH: usize = 50;
/// Number of batches for a command whose key positions depend on options or counts.
const BATCHES_FOR_MOVABLE_KEYS: usize = 40;
const SECRET: &str = "classified";
/// Commands on whole databases, which need no permission for keys.
const WHOLE_DATABASE: [&str; 3] = ["flushall", "flushdb", "swapdb"];
const TYPES: [&str; 6] = ["string", "list", "hash", "set", "zset", "stream"];

/// Creates the keys `PREFIX:TYPE`.
fn fill(client: &mut Client, prefix: &str, content: &str) {
    for line in [
        "DEL P:string P:list P:hash P:set P:zset P:stream",
        "SET P:string $",
        "RPUSH P:list $ 1",
        "HSET P:hash 1 $",
        "SADD P:set $",
        "GEOADD P:zset 1 1 $",
        "XADD P:stream 1 1 $",
        "XGROUP CREATE P:stream g 0",
    ] {
        let line = line.replace("P:", &format!("{prefix}:")).replace('$', content);
        assert!(!client.cmd(&line).is_error(), "{line}");
    }
}

fn forbidden_state(admin: &mut Client) -> Value {
    let script = "local state = {redis.call('exists', 'x:new')} \
        for _, type in ipairs(ARGV) do \
            table.insert(state, {redis.call('dump', 'x:' .. type), redis.call('pttl', 'x:' .. type)}) \
        end return state";
    admin.call(&["EVAL_RO", script, "0"].into_iter().chain(TYPES).collect::<Vec<_>>())
}

/// Returns a field of a RESP2 map.
fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    map.as_array()?.chunks(2).find(|pair| pair[0].as_bytes() == Some(name.as_bytes())).map(|pair| &pair[1])
}

fn children(argument: &Value) -> &[Value] {
    field(argument, "arguments").and_then(Value::as_array).unwrap_or_default()
}

fn has_flag(argument: &Value, flag: &str) -> bool {
    field(argument, "flags").and_then(Value::as_array).is_some_and(|flags| flags.iter().any(|one| text(one) == flag))
}

fn tokens(argument: &Value) -> Vec<String> {
    field(argument, "token").map(text).into_iter().chain(children(argument).iter().flat_map(tokens)).collect()
}

/// Generates one request.
struct Generator<'a> {
    random: &'a mut fastrand::Rng,
    /// The option word that is sometimes used as a value.
    decoy: Option<&'a String>,
    /// How often a repeatable argument occurs. All use the same count, because keys and their IDs
    /// must pair up.
    repeats: usize,
    /// The type of the keys that the command works on, if it has one.
    key_type: Option<&'static str>,
    transaction: Option<&'a str>,
}

impl Generator<'_> {
    fn key(&mut self) -> String {
        let kind = self.key_type.unwrap_or_else(|| self.random.choice(TYPES).unwrap());
        let kind = if self.random.u8(..6) == 0 { "new" } else { kind };
        format!("{}:{kind}", if self.random.bool() { "x" } else { "own" })
    }

    fn value(&mut self, name: &str, kind: &str) -> String {
        let plain = match (name, self.transaction) {
            ("id", Some(transaction)) => return transaction.to_owned(),
            ("numkeys", _) => return self.repeats.to_string(),
            ("id", None) => ">",
            ("group", _) => "g",
            ("pattern", _) => self.random.choice(["x:*", "*", "nosort"]).unwrap(),
            _ => "1",
        };
        match (self.random.u8(..8), self.decoy) {
            _ if matches!(kind, "integer" | "double") => plain.to_owned(),
            (0..3, Some(decoy)) => decoy.clone(),
            (3, _) => self.key(),
            _ if kind == "key" => self.key(),
            _ => plain.to_owned(),
        }
    }

    fn once(&mut self, argument: &Value) -> Vec<String> {
        let mut words: Vec<String> = field(argument, "token").map(text).into_iter().collect();
        let inner = children(argument);
        match text(field(argument, "type").unwrap()).as_str() {
            "pure-token" => {}
            "block" => words.extend(self.sequence(inner)),
            "oneof" => {
                let chosen = self.random.usize(..inner.len());
                words.extend(self.once(&inner[chosen]));
            }
            kind => words.push(self.value(&text(field(argument, "name").unwrap()), kind)),
        }
        words
    }

    fn sequence(&mut self, arguments: &[Value]) -> Vec<String> {
        let mut parts: Vec<(bool, Vec<String>)> = Vec::new();
        for argument in arguments {
            let (is_optional, has_token) = (has_flag(argument, "optional"), field(argument, "token").is_some());
            let is_option = is_optional || has_token;
            let times = match self.random.u8(..6) {
                0..3 if is_optional => 0,
                _ if has_flag(argument, "multiple") => self.repeats,
                3 if is_option => 2,
                _ => 1,
            };
            for _ in 0..times {
                let words = self.once(argument);
                match parts.last_mut() {
                    // An option's further values move with it.
                    Some((_, last)) if !is_option => last.extend(words),
                    _ => parts.push((is_option, words)),
                }
            }
        }
        for at in 1..parts.len() {
            if parts[at - 1].0 && parts[at].0 && self.random.u8(..3) == 0 {
                parts.swap(at - 1, at);
            }
        }
        parts.into_iter().flat_map(|(_, words)| words).collect()
    }
}

#[test]
fn no_command_reaches_a_forbidden_key() {
    let (server, mut admin) = start();
    fill(&mut admin, "x", SECRET);
    let before = forbidden_state(&mut admin);
    assert!(!before.is_error(), "{before:?}");
    // Allow every name that does not start with `x`, with patterns that also cover prefixes.
    let patterns: Vec<String> =
        ('0'..='9').chain('A'..='Z').chain('a'..='w').map(|first| format!("~{first}*")).collect();
    let mut user = log_in(&server, &format!("+@all {}", patterns.join(" ")));
    let mut names: Vec<String> = ["read", "write"]
        .iter()
        .flat_map(|category| admin.cmd(&format!("ACL CAT {category}")).as_array().unwrap().to_vec())
        .map(|name| text(&name))
        .collect();
    // MIGRATE would connect to whatever is generated, and has a test of its own. Locks and sessions
    // have no keys.
    names.retain(|name| name != "migrate" && !WHOLE_DATABASE.contains(&name.as_str()));
    names.retain(|name| !["lock.", "session.", "key.watch", "function|"].iter().any(|family| name.starts_with(family)));
    let (mut refused, mut succeeded) = (0, 0);
    for (seed, name) in (0..).zip(&names) {
        let docs = admin.call(&["COMMAND", "DOCS", name]).as_array().unwrap()[1].clone();
        let (mut random, tokens) = (fastrand::Rng::with_seed(seed), tokens(&docs));
        let key_type = match text(field(&docs, "group").unwrap()).as_str() {
            "sorted-set" | "geo" => Some("zset"),
            "bitmap" => Some("string"),
            group => TYPES.into_iter().find(|kind| *kind == group),
        };
        let info = String::from_utf8(admin.call_raw(&["COMMAND", "INFO", name])).unwrap();
        let has_movable_keys = info.contains("movablekeys") || name.contains('.') && !tokens.is_empty();
        for _ in 0..if has_movable_keys { BATCHES_FOR_MOVABLE_KEYS.min(8 * tokens.len() + 1) } else { 1 } {
            fill(&mut admin, "own", "1");
            let transaction = name.starts_with("tx.").then(|| user.text("TX.BEGIN"));
            let mut generate = || {
                let (decoy, repeats) = (random.choice(&tokens), random.usize(1..3));
                let mut generator =
                    Generator { random: &mut random, decoy, repeats, key_type, transaction: transaction.as_deref() };
                name.split('|').map(str::to_owned).chain(generator.sequence(children(&docs))).collect()
            };
            let requests: Vec<Vec<String>> = (0..BATCH).map(|_| generate()).collect();
            for (request, reply) in requests.iter().zip(run(&mut user, &requests, info.contains("+blocking"))) {
                assert!(!reply.contains(SECRET) && !reply.contains("ERR internal"), "{request:?}: {reply}");
                refused += usize::from(reply.starts_with("-NOPERM"));
                succeeded += usize::from(!reply.contains("-ERR") && !reply.starts_with('-'));
            }
            if let Some(transaction) = transaction {
                user.cmd(&format!("TX.COMMIT {transaction}"));
            }
            assert_eq!(forbidden_state(&mut admin), before, "one of {requests:?}");
        }
    }
    assert!(refused > 1000 && succeeded > 1000, "{refused} were refused and {succeeded} succeeded");
}

/// Pipelines the requests and returns the replies. A command that may block is wrapped in MULTI,
/// where it cannot.
fn run(client: &mut Client, requests: &[Vec<String>], may_block: bool) -> Vec<String> {
    let wrapped = |request: &Vec<String>| match may_block {
        true => [encode(&["MULTI"]), encode(request), encode(&["EXEC"])].concat(),
        false => encode(request),
    };
    client.send_raw(&requests.iter().flat_map(wrapped).collect::<Vec<u8>>()).unwrap();
    let mut next = || String::from_utf8_lossy(&client.raw_reply().unwrap()).into_owned();
    requests.iter().map(|_| if may_block { [next(), next(), next()][1..].concat() } else { next() }).collect()
}
