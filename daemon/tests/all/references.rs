//! docs/commands.md and docs/settings.md are what the daemon's tables say: made again and compared.
//!
//! `make references` writes them anew. Their texts stand beside the code: `summary`, `differs` and `details` of a command's row, `help` of a setting's.

use std::fmt::Write;
use std::path::Path;

use corering_daemon::command::admin::docs::syntax;
use corering_daemon::command::spec::{Command, Group, Handler};
use corering_daemon::command::{families, table};
use corering_engine::lock::{LOCK_NAME_MAX, WAITERS_MAX};
use corering_engine::options::{BATCH_BYTES_MAX, KEY_LEN_MAX, SHARDS_MAX, VALUE_LEN_MAX};
use corering_engine::watch::WATCH_LIMIT_BYTES;
use corering_exec::config::{Change, DATABASES, Known, SETTINGS, Setting, known, known_names};

/// A part of the reference: its heading, what stands below it, and which commands it has.
struct Part {
    heading: &'static str,
    intro: &'static str,
    has: fn(&Command) -> bool,
}

const fn of_redis(heading: &'static str, has: fn(&Command) -> bool) -> Part {
    Part { heading, intro: "", has }
}

const PARTS: &[Part] = &[
    of_redis("Strings", |command| matches!(command.group, Group::String | Group::Bitmap | Group::HyperLogLog)),
    of_redis("Hashes", |command| command.group == Group::Hash),
    of_redis("Lists", |command| command.group == Group::List),
    of_redis("Sets", |command| command.group == Group::Set),
    of_redis("Sorted sets and places", |command| matches!(command.group, Group::SortedSet | Group::Geo)),
    of_redis("Streams", |command| command.group == Group::Stream),
    of_redis("Keys of any type", |command| command.group == Group::Generic && !is_ours(command)),
    of_redis("Scripts and functions", |command| command.group == Group::Scripting),
    of_redis("Channels", |command| command.group == Group::Pubsub),
    of_redis("Transactions", |command| command.group == Group::Transactions && !is_ours(command)),
    of_redis("Connections", |command| command.group == Group::Connection),
    of_redis("The server", |command| command.group == Group::Server),
    Part {
        heading: "Sessions and locks",
        intro: "Only this server has them. What they promise: [locks](locks.md).",
        has: |command| command.group == Group::Lock,
    },
    Part {
        heading: "Transactions, step by step",
        intro: "Only this server has them. What they promise: [transactions](transactions.md).",
        has: |command| command.name.starts_with("tx."),
    },
    Part {
        heading: "Keys of sessions, numbered keys, watches",
        intro: "Only this server has them. What they promise: [watch](watch.md).",
        has: |command| command.name.starts_with("key."),
    },
];

/// Redis began with 1.0.
fn is_ours(command: &Command) -> bool {
    command.since.starts_with("0.")
}

/// Lines of at most 140 letters. What is marked as code stays in one piece.
fn wrap(text: &mut String, indent: &str, paragraph: &str) {
    const WIDTH: usize = 140;
    let (mut width, mut word, mut is_code) = (indent.len(), String::new(), false);
    for letter in paragraph.chars().chain([' ']) {
        is_code ^= letter == '`';
        if letter != ' ' || is_code {
            word.push(letter);
            continue;
        }
        let len = word.chars().count();
        match text.ends_with(['\n', ' ']) || text.is_empty() {
            true => {}
            false if width + 1 + len > WIDTH => {
                _ = write!(text, "\n{indent}");
                width = indent.len();
            }
            false => {
                text.push(' ');
                width += 1;
            }
        }
        text.push_str(&word);
        width += len;
        word.clear();
    }
    text.push('\n');
}

fn write_command(text: &mut String, command: &Command, full_name: &str) {
    let name = full_name.replace('|', " ").to_ascii_uppercase();
    let indent = if full_name.contains('|') { "  " } else { "" };
    let written = syntax(command, full_name).unwrap_or(name);
    let mut said = format!("`{written}`: {}", command.summary);
    if !command.details.is_empty() {
        _ = write!(said, " {}", command.details);
    }
    if !command.differs.is_empty() {
        _ = write!(said, " **Here:** {}", command.differs);
    }
    _ = write!(text, "{indent}- ");
    wrap(text, &format!("{indent}  "), &said);
    // Each container has a HELP.
    for sub in command.subcommands.iter().filter(|sub| sub.name != "help" || !sub.differs.is_empty()) {
        write_command(text, sub, &format!("{}|{}", command.name, sub.name));
    }
}

fn commands() -> String {
    let mut text = "<!-- Made by `make references` from the tables in daemon/src/command/. -->\n\n\
        # Commands\n\n\
        How each command is written, and what it does. **Here** says where that differs from Redis 7.2. What differs for all commands is in\n\
        [redis-differences](redis-differences.md).\n\n\
        `<name>` and words in small letters stand for values, capitals for themselves. What is in `[ ]` may be left out, `|` means *or*, and\n\
        `...` *as often as you like*. `COMMAND DOCS` tells programs the same.\n"
        .to_owned();
    for Part { heading, intro, has } in PARTS {
        _ = write!(text, "\n## {heading}\n\n");
        if !intro.is_empty() {
            _ = write!(text, "{intro}\n\n");
        }
        let mut found: Vec<&Command> = families::commands().filter(|command| has(command)).collect();
        found.sort_by_key(|command| command.name);
        found.iter().for_each(|command| write_command(&mut text, command, command.name));
    }
    text
}

/// The help without its default, and the default.
fn split_help(setting: &Setting) -> (&'static str, &'static str) {
    match setting.help.split_once(" [default: ") {
        Some((help, default)) => (help, default.trim_end_matches(']')),
        None => (setting.help, "none"),
    }
}

fn settings() -> String {
    let mut text = "<!-- Made by `make references` from the tables in daemon/src/config/. -->\n\n\
        # Settings\n\n\
        Each setting is a flag (`--tcp-keepalive 60`), an environment variable (`CORERING_TCP_KEEPALIVE=60`) and a line of the file that\n\
        `--config` names (`tcp-keepalive = 60`, in TOML). A flag wins over the environment, and that over the file. `corering serve --check`\n\
        tells whether the settings are right, and starts nothing.\n\n\
        BYTES may have a unit: `64kb`, `64mb`, `1gb`. So may SECONDS: `30s`, `5m`, `2h`, `1d`. MS are milliseconds.\n\n\
        *Live* settings can be changed while the server runs, by `CONFIG SET`. The next start reads the file again, so change it, too.\n\n\
        | name | value | default | live | what it does |\n|---|---|---|---|---|\n"
        .to_owned();
    let cell = |text: &str| text.replace('|', "\\|");
    for setting in SETTINGS.iter().filter(|setting| matches!(setting.change, Change::AtStart | Change::AtRuntime)) {
        let (help, default) = split_help(setting);
        let runtime = if setting.change == Change::AtRuntime { "yes" } else { "" };
        let (value, help, default) = (cell(setting.value_name), cell(help), cell(default));
        _ = writeln!(text, "| `{}` | {value} | {default} | {runtime} | {help} |", setting.name);
    }
    text.push_str(
        "\n## Other names, which Redis's clients know\n\n`CONFIG` takes and tells them; the file, flags and the environment have the names above.\n\n\
        | name | means |\n|---|---|\n\
        | `appendfsync` | `durability`: `always` is `sync`, `everysec` is `interval:1000`, `no` is `none` |\n\
        | `loglevel` | `log-level` |\n\
        | `appendonly` | always `yes`: every write is in the log |\n\
        | `maxmemory` | always 0: there is no eviction |\n\
        | `min-replicas-to-write` | always 0: a cluster waits for a quorum instead |\n\
        | `databases` | always 16 |\n",
    );
    for setting in SETTINGS {
        assert!(text.contains(&format!("| `{}` |", setting.name)), "{} is in no table", setting.name);
    }
    let (mut idle, mut others) = (Vec::new(), Vec::new());
    for name in known_names() {
        match known(name) {
            Some(Known::Redis(setting)) if setting.name == name => idle.push(format!("`{name}`")),
            Some(other) if other.name() != name => others.push(format!("`{name}` ({})", other.name())),
            _ => {}
        }
    }
    text.push_str("\n## Settings of Redis that do nothing here\n\n");
    let taken = "`CONFIG SET` takes what Redis would take, and `CONFIG GET` gives it back:";
    wrap(&mut text, "", &format!("{taken} {}.", idle.join(", ")));
    text.push('\n');
    wrap(&mut text, "", &format!("Older names are known, too: {}.", others.join(", ")));
    text
}

#[track_caller]
fn compare(name: &str, new: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("docs").join(name);
    if std::env::var_os("CORERING_BLESS").is_some() {
        std::fs::write(&path, new).unwrap();
    }
    let old = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(old == new, "docs/{name} is not what the daemon's tables say; bring it up to date with `make references`");
}

#[test]
fn the_committed_references_are_the_daemons() {
    compare("commands.md", &commands());
    compare("settings.md", &settings());
}

/// Bytes as docs/limits.md has them.
fn bytes(n: usize) -> String {
    if n >= 1 << 20 { format!("{} MiB", n >> 20) } else { format!("{} KiB", n >> 10) }
}

/// A number with commas.
fn count(n: usize) -> String {
    let digits = n.to_string();
    let groups: Vec<&str> =
        digits.as_bytes().rchunks(3).rev().map(|group| std::str::from_utf8(group).unwrap()).collect();
    groups.join(",")
}

#[test]
fn the_limits_that_are_marked_are_the_codes() {
    let page = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/limits.md")).unwrap();
    let rows = [
        ("a key", bytes(KEY_LEN_MAX)),
        ("a value", bytes(VALUE_LEN_MAX)),
        (
            "what one command, `EXEC`, script, transaction or batch writes, if it is more than one value",
            bytes(BATCH_BYTES_MAX),
        ),
        ("databases for Redis clients", DATABASES.to_string()),
        ("shards", count(usize::from(SHARDS_MAX))),
        ("the name of a lock", format!("{} bytes", count(LOCK_NAME_MAX))),
        ("who waits for locks of one shard", count(WAITERS_MAX)),
        ("changes that wait for a watch", format!("{}, or its `LIMIT`", bytes(WATCH_LIMIT_BYTES as usize))),
    ];
    for (what, limit) in &rows {
        let row = format!("| {what} * | {limit} |");
        assert!(page.contains(&row), "docs/limits.md should have the row {row}");
    }
    assert_eq!(page.matches(" * |").count(), rows.len(), "a row is marked that nothing compares");
}

/// The comparison with redis-server knows of these differences. Users have to find them, too: beside the command, or on the page for all.
#[test]
fn what_differs_from_redis_is_in_the_reference() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/all");
    let scripts = std::fs::read_dir(tests.join("compat_scripts")).unwrap().map(|entry| entry.unwrap().path());
    let page = std::fs::read_to_string(tests.join("../../../docs/redis-differences.md")).unwrap();
    let mut untold = Vec::new();
    for path in scripts.chain([tests.join("compat.rs")]) {
        let text = std::fs::read_to_string(&path).unwrap();
        let marked = text.lines().filter_map(|line| line.trim().strip_prefix("~differs ")?.split_once(" | "));
        // Redis itself differs from version to version.
        for (reason, line) in
            marked.filter(|(reason, _)| !reason.starts_with("Redis 7.0") && !reason.starts_with("Redis 8"))
        {
            let words: Vec<&str> = line.split_whitespace().collect();
            let sub = words.get(1).and_then(|sub| table::find_full(format!("{}|{sub}", words[0]).as_bytes()));
            let found = sub.or_else(|| table::find(words[0].as_bytes()).filter(|entry| entry.subcommands.is_empty()));
            let is_untold = |entry: &table::Entry| {
                let name = entry.full_name.replace('|', " ").to_ascii_uppercase();
                entry.command.differs.is_empty() && !page.contains(&format!("`{name}`"))
            };
            if found.is_some_and(is_untold) {
                untold.push(format!("{line}: {reason}"));
            }
        }
    }
    assert!(untold.is_empty(), "say by `differs` in the command's row what differs:\n{}", untold.join("\n"));
}

#[test]
fn every_command_is_in_one_part_and_explained() {
    for command in families::commands() {
        let name = command.name;
        assert_eq!(PARTS.iter().filter(|part| (part.has)(command)).count(), 1, "{name}");
        assert!(!command.summary.is_empty(), "{name} has no summary");
        assert!(
            !is_ours(command) || command.differs.is_empty(),
            "{name} is no command of Redis: say more by `details`"
        );
        let is_plain = matches!(command.handler, Handler::Container) || command.arity.abs() == 1;
        assert!(
            is_plain || syntax(command, name).is_some(),
            "{name}: the reference cannot say how it is written (`usage`)"
        );
    }
}
