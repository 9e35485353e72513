//! The argument tree of a command, parsed from its usage string. COMMAND DOCS returns it, and
//! `redis-cli` shows it as a hint.
//!
//! In a usage string, `<name>` and lower-case words are placeholders, and other words are literals.
//! `[ ]` encloses an optional part. `|` separates alternatives: single words, or the whole contents
//! of the enclosing brackets. `...` repeats what precedes it within its brackets.

use corering_resp::Reply;

use crate::command::spec::Command;

/// Usage strings of the commands whose table rows have none.
#[rustfmt::skip]
const USAGES: &[(&str, &str)] = &[
    ("append", "<key> <value>"), ("auth", "[<username>] <password>"), ("bgsave", "[SCHEDULE]"),
    ("blmove", "<source> <destination> LEFT | RIGHT LEFT | RIGHT <timeout>"), ("blpop", "<key> [<key> ...] <timeout>"),
    ("brpop", "<key> [<key> ...] <timeout>"), ("brpoplpush", "<source> <destination> <timeout>"),
    ("bzpopmax", "<key> [<key> ...] <timeout>"), ("bzpopmin", "<key> [<key> ...] <timeout>"),
    ("copy", "<source> <destination> [DB <destination-db>] [REPLACE]"), ("decr", "<key>"), ("decrby", "<key> <decrement>"),
    ("del", "<key> [<key> ...]"), ("echo", "<message>"), ("eval", "<script> <numkeys> [<key> ...] [<arg> ...]"),
    ("eval_ro", "<script> <numkeys> [<key> ...] [<arg> ...]"), ("evalsha", "<sha1> <numkeys> [<key> ...] [<arg> ...]"),
    ("evalsha_ro", "<sha1> <numkeys> [<key> ...] [<arg> ...]"), ("exists", "<key> [<key> ...]"),
    ("expire", "<key> <seconds> [NX | XX | GT | LT]"), ("expireat", "<key> <unix-time-seconds> [NX | XX | GT | LT]"),
    ("expiretime", "<key>"), ("flushall", "[ASYNC | SYNC]"), ("flushdb", "[ASYNC | SYNC]"), ("get", "<key>"), ("getbit", "<key> <offset>"),
    ("getdel", "<key>"), ("getex", "<key> [EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | PERSIST]"),
    ("getrange", "<key> <start> <end>"), ("getset", "<key> <value>"), ("hdel", "<key> <field> [<field> ...]"),
    ("hello", "[<protover> [AUTH <username> <password>] [SETNAME <clientname>]]"), ("hexists", "<key> <field>"), ("hget", "<key> <field>"),
    ("hgetall", "<key>"), ("hincrby", "<key> <field> <increment>"), ("hincrbyfloat", "<key> <field> <increment>"), ("hkeys", "<key>"),
    ("hlen", "<key>"), ("hmget", "<key> <field> [<field> ...]"), ("hmset", "<key> <field> <value> [<field> <value> ...]"),
    ("hscan", "<key> <cursor> [MATCH <pattern>] [COUNT <count>] [NOVALUES]"), ("hset", "<key> <field> <value> [<field> <value> ...]"),
    ("hsetnx", "<key> <field> <value>"), ("hstrlen", "<key> <field>"), ("hvals", "<key>"), ("incr", "<key>"), ("incrby", "<key> <increment>"),
    ("incrbyfloat", "<key> <increment>"), ("info", "[<section> ...]"), ("keys", "<pattern>"), ("lindex", "<key> <index>"),
    ("linsert", "<key> BEFORE | AFTER <pivot> <element>"), ("llen", "<key>"), ("lmove", "<source> <destination> LEFT | RIGHT LEFT | RIGHT"),
    ("lpop", "<key> [<count>]"), ("lpush", "<key> <element> [<element> ...]"), ("lpushx", "<key> <element> [<element> ...]"),
    ("lrange", "<key> <start> <stop>"), ("lrem", "<key> <count> <element>"), ("lset", "<key> <index> <element>"),
    ("ltrim", "<key> <start> <stop>"), ("mget", "<key> [<key> ...]"), ("mset", "<key> <value> [<key> <value> ...]"),
    ("msetnx", "<key> <value> [<key> <value> ...]"), ("persist", "<key>"), ("pexpire", "<key> <milliseconds> [NX | XX | GT | LT]"),
    ("pexpireat", "<key> <unix-time-milliseconds> [NX | XX | GT | LT]"), ("pexpiretime", "<key>"), ("pfcount", "<key> [<key> ...]"),
    ("ping", "[<message>]"), ("psetex", "<key> <milliseconds> <value>"), ("psubscribe", "<pattern> [<pattern> ...]"), ("pttl", "<key>"),
    ("publish", "<channel> <message>"), ("punsubscribe", "[<pattern> ...]"), ("rename", "<key> <newkey>"), ("renamenx", "<key> <newkey>"),
    ("rpop", "<key> [<count>]"), ("rpoplpush", "<source> <destination>"), ("rpush", "<key> <element> [<element> ...]"),
    ("rpushx", "<key> <element> [<element> ...]"), ("sadd", "<key> <member> [<member> ...]"),
    ("scan", "<cursor> [MATCH <pattern>] [COUNT <count>] [TYPE <type>]"), ("scard", "<key>"), ("sdiff", "<key> [<key> ...]"),
    ("sdiffstore", "<destination> <key> [<key> ...]"), ("select", "<index>"), ("setbit", "<key> <offset> <value>"),
    ("setex", "<key> <seconds> <value>"), ("setnx", "<key> <value>"), ("setrange", "<key> <offset> <value>"),
    ("shutdown", "[NOSAVE | SAVE] [NOW] [FORCE] [ABORT]"), ("sinter", "<key> [<key> ...]"), ("sinterstore", "<destination> <key> [<key> ...]"),
    ("sismember", "<key> <member>"), ("smembers", "<key>"), ("smismember", "<key> <member> [<member> ...]"),
    ("smove", "<source> <destination> <member>"), ("srem", "<key> <member> [<member> ...]"),
    ("sscan", "<key> <cursor> [MATCH <pattern>] [COUNT <count>]"), ("strlen", "<key>"), ("subscribe", "<channel> [<channel> ...]"),
    ("substr", "<key> <start> <end>"), ("sunion", "<key> [<key> ...]"), ("sunionstore", "<destination> <key> [<key> ...]"),
    ("touch", "<key> [<key> ...]"), ("ttl", "<key>"), ("type", "<key>"), ("unlink", "<key> [<key> ...]"), ("unsubscribe", "[<channel> ...]"),
    ("wait", "<numreplicas> <timeout>"), ("watch", "<key> [<key> ...]"), ("xack", "<key> <group> <id> [<id> ...]"),
    ("xdel", "<key> <id> [<id> ...]"), ("xlen", "<key>"), ("zcard", "<key>"), ("zcount", "<key> <min> <max>"),
    ("zincrby", "<key> <increment> <member>"), ("zlexcount", "<key> <min> <max>"), ("zmscore", "<key> <member> [<member> ...]"),
    ("zrank", "<key> <member> [WITHSCORE]"), ("zrem", "<key> <member> [<member> ...]"), ("zremrangebylex", "<key> <min> <max>"),
    ("zremrangebyrank", "<key> <start> <stop>"), ("zremrangebyscore", "<key> <min> <max>"), ("zrevrank", "<key> <member> [WITHSCORE]"),
    ("zscan", "<key> <cursor> [MATCH <pattern>] [COUNT <count>] [NOSCORES]"), ("zscore", "<key> <member>"),
];

/// Returns the syntax of the arguments that follow the command name.
pub fn usage(command: &Command, full_name: &str) -> &'static str {
    if !command.usage.is_empty() {
        return command.usage;
    }
    USAGES.iter().find(|(name, _)| *name == full_name).map_or("", |(_, usage)| usage)
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum ArgumentKind {
    /// A literal keyword.
    Token,
    /// A value, optionally preceded by a keyword.
    Value {
        token: Option<String>,
    },
    OneOf(Vec<Argument>),
    Block(Vec<Argument>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Argument {
    name: String,
    kind: ArgumentKind,
    optional: bool,
    multiple: bool,
}

impl Argument {
    fn new(name: &str, kind: ArgumentKind) -> Argument {
        Argument { name: name.to_ascii_lowercase(), kind, optional: false, multiple: false }
    }

    /// Combines a sequence of arguments into one.
    fn from_sequence(mut sequence: Vec<Argument>) -> Option<Argument> {
        match sequence.len() {
            0 | 1 => sequence.pop(),
            _ => Some(Argument::new(&sequence[0].name.clone(), ArgumentKind::Block(sequence))),
        }
    }
}

/// Splits a usage string into words and punctuation.
fn tokenize(usage: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = usage.trim_start();
    while let Some(first) = rest.chars().next() {
        let len = match first {
            '[' | ']' | '(' | ')' | '|' => 1,
            '<' => rest.find('>').map_or(rest.len(), |end| end + 1),
            _ => rest.find(|letter: char| letter.is_whitespace() || "[]()|<".contains(letter)).unwrap_or(rest.len()),
        };
        let (token, remainder) = rest.split_at(len);
        tokens.push(token);
        rest = remainder.trim_start();
    }
    tokens
}

struct UsageParser<'a> {
    tokens: std::iter::Peekable<std::vec::IntoIter<&'a str>>,
}

impl UsageParser<'_> {
    /// Parses up to a closing bracket or the end. The flag is `true` if the sequence repeats.
    fn parse_sequence(&mut self, in_brackets: bool) -> (Vec<Argument>, bool) {
        let (mut branches, mut repeats, mut after_bar) = (vec![Vec::new()], false, false);
        while let Some(token) = self.tokens.next() {
            let argument = match token {
                "]" | ")" => break,
                "..." => {
                    repeats = true;
                    continue;
                }
                "|" if in_brackets => {
                    branches.push(Vec::new());
                    continue;
                }
                "|" => {
                    after_bar = true;
                    continue;
                }
                "[" => {
                    let (inner, inner_repeats) = self.parse_sequence(true);
                    let sequence: &mut Vec<Argument> =
                        branches.last_mut().expect("there is always at least one branch");
                    // `<key> [<key> ...]` is a single argument that occurs one or more times.
                    if inner_repeats && !inner.is_empty() && sequence.ends_with(&inner) {
                        let before = sequence.split_off(sequence.len() - inner.len());
                        sequence.extend(
                            Argument::from_sequence(before).map(|argument| Argument { multiple: true, ..argument }),
                        );
                        continue;
                    }
                    let Some(inner) = Argument::from_sequence(inner) else { continue };
                    Argument { optional: true, multiple: inner_repeats || inner.multiple, ..inner }
                }
                "(" => match Argument::from_sequence(self.parse_sequence(true).0) {
                    Some(inner) => inner,
                    None => continue,
                },
                // In `LEFT | RIGHT <timeout>`, the value belongs to neither keyword.
                word if after_bar && placeholder_name(word).is_none() => Argument::new(word, ArgumentKind::Token),
                word => self.parse_word(word),
            };
            let sequence = branches.last_mut().expect("there is always at least one branch");
            match sequence.last_mut() {
                Some(last) if std::mem::take(&mut after_bar) => match &mut last.kind {
                    ArgumentKind::OneOf(alternatives) => alternatives.push(argument),
                    _ => *last = Argument::new(&last.name.clone(), ArgumentKind::OneOf(vec![last.clone(), argument])),
                },
                _ => sequence.push(argument),
            }
        }
        if branches.len() == 1 {
            return (branches.pop().unwrap_or_default(), repeats);
        }
        let alternatives: Vec<Argument> = branches.into_iter().filter_map(Argument::from_sequence).collect();
        let name = alternatives.first().map_or_else(String::new, |first| first.name.clone());
        (vec![Argument::new(&name, ArgumentKind::OneOf(alternatives))], repeats)
    }

    fn parse_word(&mut self, parse_word: &str) -> Argument {
        if let Some(name) = placeholder_name(parse_word) {
            return Argument::new(name, ArgumentKind::Value { token: None });
        }
        match self.tokens.peek().copied().and_then(placeholder_name) {
            Some(name) => {
                self.tokens.next();
                Argument::new(name, ArgumentKind::Value { token: Some(parse_word.to_owned()) })
            }
            None => Argument::new(parse_word, ArgumentKind::Token),
        }
    }
}

/// Returns the name of the placeholder, if `word` is one.
fn placeholder_name(word: &str) -> Option<&str> {
    if let Some(name) = word.strip_prefix('<') {
        return Some(name.trim_end_matches('>'));
    }
    word.starts_with(|letter: char| letter.is_ascii_lowercase()).then_some(word)
}

pub fn parse(usage: &str) -> Vec<Argument> {
    UsageParser { tokens: tokenize(usage).into_iter().peekable() }.parse_sequence(false).0
}

/// Returns the Redis argument type for a placeholder name.
fn type_of(name: &str) -> &'static str {
    match name {
        "key" | "source" | "destination" | "newkey" | "destkey" | "sourcekey" => "key",
        "pattern" => "pattern",
        "timeout" | "min" | "max" | "score" => "double",
        "count" | "offset" | "numkeys" | "numids" | "index" | "seconds" | "milliseconds" | "cursor" | "decrement" => {
            "integer"
        }
        name if name.starts_with("unix-time") => "unix-time",
        _ => "string",
    }
}

pub fn write_arguments(arguments: &[Argument], reply: &mut Reply<'_>) {
    reply.array(arguments.len());
    for argument in arguments {
        let (kind, token, inner): (&str, Option<&str>, &[Argument]) = match &argument.kind {
            ArgumentKind::Token => ("pure-token", Some(argument.name.as_str()), &[]),
            ArgumentKind::Value { token } => (type_of(&argument.name), token.as_deref(), &[]),
            ArgumentKind::OneOf(inner) => ("oneof", None, inner),
            ArgumentKind::Block(inner) => ("block", None, inner),
        };
        let flags: Vec<&str> = [(argument.optional, "optional"), (argument.multiple, "multiple")]
            .into_iter()
            .filter_map(|(is_set, name)| is_set.then_some(name))
            .collect();
        reply.map(2 + usize::from(token.is_some()) + usize::from(!flags.is_empty()) + usize::from(!inner.is_empty()));
        reply.bulk(b"name");
        reply.bulk(argument.name.as_bytes());
        reply.bulk(b"type");
        reply.bulk(kind.as_bytes());
        if let Some(token) = token {
            reply.bulk(b"token");
            reply.bulk(token.to_ascii_uppercase().as_bytes());
        }
        if !flags.is_empty() {
            reply.bulk(b"flags");
            reply.set(flags.len());
            flags.iter().for_each(|flag| reply.simple(flag));
        }
        if !inner.is_empty() {
            reply.bulk(b"arguments");
            write_arguments(inner, reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats arguments as `redis-cli` shows them.
    fn render(arguments: &[Argument], separator: &str) -> String {
        let render_one = |argument: &Argument| {
            let text = match &argument.kind {
                ArgumentKind::Token => argument.name.to_ascii_uppercase(),
                ArgumentKind::Value { token: None } => argument.name.clone(),
                ArgumentKind::Value { token: Some(token) } => format!("{token} {}", argument.name),
                ArgumentKind::OneOf(inner) => render(inner, "|"),
                ArgumentKind::Block(inner) => render(inner, " "),
            };
            let text = if argument.multiple { format!("{text} [{text} ...]") } else { text };
            if argument.optional { format!("[{text}]") } else { text }
        };
        arguments.iter().map(render_one).collect::<Vec<_>>().join(separator)
    }

    #[test]
    fn usage_strings_parse_into_trees() {
        for (usage, expected) in [
            ("<key>", "key"),
            (
                "<key> <value> [NX | XX | IFEQ <value>] [GET] [EX s | KEEPTTL]",
                "key value [NX|XX|IFEQ value] [GET] [EX s|KEEPTTL]",
            ),
            ("<key> <field> <value> [<field> <value> ...]", "key field value [field value ...]"),
            ("[<channel> ...]", "[channel [channel ...]]"),
            ("<source> LEFT | RIGHT LEFT | RIGHT <timeout>", "source LEFT|RIGHT LEFT|RIGHT timeout"),
            ("<key> <start> [LIMIT <offset> <count>]", "key start [LIMIT offset count]"),
            ("[FILTERBY (MODULE <name>|PATTERN <pattern>)]", "[FILTERBY MODULE name|PATTERN pattern]"),
            ("", ""),
        ] {
            assert_eq!(render(&parse(usage), " "), expected, "{usage}");
        }
    }

    #[test]
    fn a_value_after_a_choice_is_a_separate_argument() {
        let [key, position, pivot] = parse("<key> BEFORE | AFTER <pivot>").try_into().unwrap();
        assert_eq!((key.kind, pivot.kind), (ArgumentKind::Value { token: None }, ArgumentKind::Value { token: None }));
        assert!(
            matches!(position.kind, ArgumentKind::OneOf(words) if words.iter().all(|word| word.kind == ArgumentKind::Token))
        );
    }

    #[test]
    fn every_command_with_arguments_has_a_usage_string() {
        for command in crate::command::families::commands().filter(|command| command.subcommands.is_empty()) {
            let is_exempt = command.arity == 1 || matches!(command.name, "quit" | "replconf");
            assert!(is_exempt || !parse(usage(command, command.name)).is_empty(), "{}", command.name);
        }
        for (name, _) in USAGES {
            assert!(crate::command::table::find(name.as_bytes()).is_some(), "{name}");
        }
    }
}
