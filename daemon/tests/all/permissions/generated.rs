//! Every command on keys, with arguments generated from its own `COMMAND DOCS`, as a user who is denied some keys.
//!
//! Values are often the command's own option words or forbidden names, and options repeat and change places. That is where two
//! parsers disagree. No forbidden key may change, and no reply may show its content.

use corering_daemon::resp::Value;

use super::{log_in, start, text};
use crate::common::Client;

const REQUESTS_PER_COMMAND: usize = 120;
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
        assert!(!client.words(&line).is_error(), "{line}");
    }
}

fn forbidden_state(admin: &mut Client) -> Value {
    let script = "local state = {redis.call('exists', 'x:new')} \
        for _, type in ipairs(ARGV) do \
            table.insert(state, {redis.call('dump', 'x:' .. type), redis.call('pttl', 'x:' .. type)}) \
        end return state";
    admin.call(&["EVAL_RO", script, "0"].into_iter().chain(TYPES).collect::<Vec<_>>())
}

/// A field of a map in RESP2.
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

struct Generator {
    random: fastrand::Rng,
    tokens: Vec<String>,
    transaction: String,
}

impl Generator {
    fn key(&mut self) -> String {
        let kind = if self.random.u8(..8) == 0 { "new" } else { TYPES[self.random.usize(..TYPES.len())] };
        format!("{}:{kind}", if self.random.u8(..3) == 0 { "x" } else { "own" })
    }

    fn value(&mut self, name: &str, kind: &str) -> String {
        let plain = match name {
            "id" if !self.transaction.is_empty() => return self.transaction.clone(),
            "numkeys" => return self.random.u8(1..3).to_string(),
            "id" => self.random.choice(["0", ">"]).unwrap(),
            "group" => "g",
            "pattern" => self.random.choice(["x:*", "*", "nosort"]).unwrap(),
            _ => "1",
        };
        match self.random.u8(..8) {
            _ if matches!(kind, "integer" | "double") => plain.to_owned(),
            0..2 if !self.tokens.is_empty() => self.tokens[self.random.usize(..self.tokens.len())].clone(),
            2 => self.key(),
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
            let is_option = has_flag(argument, "optional") || field(argument, "token").is_some();
            let least = usize::from(!has_flag(argument, "optional"));
            let most = if has_flag(argument, "multiple") || is_option && self.random.u8(..4) == 0 { 2 } else { 1 };
            for _ in 0..self.random.usize(least..=most) {
                parts.push((is_option, self.once(argument)));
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
    // Every name but those that begin with `x`, in rules that also cover prefixes.
    let patterns: Vec<String> =
        ('0'..='9').chain('A'..='Z').chain('a'..='w').map(|first| format!("~{first}*")).collect();
    let mut user = log_in(&server, &format!("+@all {}", patterns.join(" ")));
    let mut names: Vec<String> = ["read", "write"]
        .iter()
        .flat_map(|category| admin.words(&format!("ACL CAT {category}")).as_array().unwrap().to_vec())
        .map(|name| text(&name))
        .collect();
    // MIGRATE would connect to whatever is generated, and has a test of its own. Locks and sessions have no keys.
    names.retain(|name| name != "migrate" && !WHOLE_DATABASE.contains(&name.as_str()));
    names.retain(|name| !["lock.", "session.", "key.watch", "function|"].iter().any(|family| name.starts_with(family)));
    let blocking = admin.words("ACL CAT blocking");
    let (mut refused, mut succeeded) = (0, 0);
    for (seed, name) in (0..).zip(&names) {
        let docs = admin.call(&["COMMAND", "DOCS", name]).as_array().unwrap()[1].clone();
        let mut generator =
            Generator { random: fastrand::Rng::with_seed(seed), tokens: tokens(&docs), transaction: String::new() };
        // Inside MULTI nothing blocks.
        let blocks = blocking.as_array().unwrap().iter().any(|other| text(other) == *name);
        fill(&mut admin, "own", "1");
        let mut sent = Vec::new();
        // Without options there is little to vary.
        for _ in 0..REQUESTS_PER_COMMAND.min(20 * (1 + generator.tokens.len())) {
            if name.starts_with("tx.") {
                generator.transaction = user.text("TX.BEGIN");
            }
            let words: Vec<String> =
                name.split('|').map(str::to_owned).chain(generator.sequence(children(&docs))).collect();
            if blocks {
                user.ok("MULTI");
            }
            let mut reply = user.call_raw(&words);
            if blocks {
                reply.extend(user.call_raw(&["EXEC"]));
            } else if name.starts_with("tx.") {
                user.words(&format!("TX.COMMIT {}", generator.transaction));
            }
            let reply = String::from_utf8_lossy(&reply);
            assert!(!reply.contains(SECRET) && !reply.contains("ERR internal"), "{words:?}: {reply}");
            refused += usize::from(reply.starts_with("-NOPERM"));
            succeeded += usize::from(!reply.starts_with('-'));
            sent.push(words.join(" "));
        }
        assert_eq!(forbidden_state(&mut admin), before, "one of {sent:#?}");
    }
    assert!(refused > 1000 && succeeded > 1000, "{refused} were refused and {succeeded} succeeded");
}
