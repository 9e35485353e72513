//! Generates docs/commands.md and docs/settings.md from the daemon's tables, and compares them with
//! the committed pages. `metrics_reference.rs` does the same for docs/metrics.md.
//!
//! `make references` rewrites the pages. Their text is in the code: a command's `summary`,
//! `differs` and `details`, and a setting's `help`.

use std::fmt::Write;
use std::path::Path;

use corering_daemon::command::admin::docs::syntax;
use corering_daemon::command::spec::{Command, CommandGroup, Handler};
use corering_daemon::command::{families, table};
use corering_engine::lock::{LOCK_NAME_MAX, WAITERS_MAX};
use corering_engine::options::{BATCH_BYTES_MAX, KEY_LEN_MAX, SHARDS_MAX, VALUE_LEN_MAX};
use corering_engine::watch::WATCH_LIMIT_BYTES;
use corering_exec::config::{
    ConfigParameter, DATABASES, Mutability, SETTINGS, Setting, find_parameter, parameter_names,
};

/// A section of the command reference: its heading, its introduction, and a predicate that selects
/// its commands.
struct Section {
    heading: &'static str,
    intro: &'static str,
    includes: fn(&Command) -> bool,
}

const fn redis_section(heading: &'static str, includes: fn(&Command) -> bool) -> Section {
    Section { heading, intro: "", includes }
}

const SECTIONS: &[Section] = &[
    redis_section("Strings", |command| {
        matches!(command.group, CommandGroup::String | CommandGroup::Bitmap | CommandGroup::HyperLogLog)
    }),
    redis_section("Hashes", |command| command.group == CommandGroup::Hash),
    redis_section("Lists", |command| command.group == CommandGroup::List),
    redis_section("Sets", |command| command.group == CommandGroup::Set),
    redis_section("Sorted sets and geospatial indexes", |command| {
        matches!(command.group, CommandGroup::SortedSet | CommandGroup::Geo)
    }),
    redis_section("Streams", |command| command.group == CommandGroup::Stream),
    redis_section("Generic key commands", |command| command.group == CommandGroup::Generic && !is_extension(command)),
    redis_section("Scripts and functions", |command| command.group == CommandGroup::Scripting),
    redis_section("Pub/Sub", |command| command.group == CommandGroup::Pubsub),
    redis_section("Transactions", |command| command.group == CommandGroup::Transactions && !is_extension(command)),
    redis_section("Connection management", |command| command.group == CommandGroup::Connection),
    redis_section("Server management", |command| {
        command.group == CommandGroup::Server && !command.name.starts_with("cache.")
    }),
    Section {
        heading: "Sessions and locks",
        intro: "These commands are Corering extensions. See [locks](locks.md) for leases, fencing tokens and their guarantees.",
        includes: |command| command.group == CommandGroup::Lock,
    },
    Section {
        heading: "Transactions, step by step",
        intro: "These commands are Corering extensions for interactive transactions. See [transactions](transactions.md) for their guarantees.",
        includes: |command| command.name.starts_with("tx."),
    },
    Section {
        heading: "Keys of sessions, numbered keys, watches",
        intro: "These commands are Corering extensions for ephemeral keys, sequential keys and watches. See [watch](watch.md) for their guarantees.",
        includes: |command| command.name.starts_with("key."),
    },
    Section {
        heading: "Message queues",
        intro: "These commands are Corering extensions. See [message queues](queues.md) for their guarantees and defaults.",
        includes: |command| command.group == CommandGroup::Queue,
    },
    Section {
        heading: "Sagas",
        intro: "These commands are Corering extensions. See [sagas and TCC](sagas.md) for their guarantees and defaults.",
        includes: |command| command.group == CommandGroup::Saga,
    },
    Section {
        heading: "Caches",
        intro: "These commands are Corering extensions. See [caches](cache.md).",
        includes: |command| command.name.starts_with("cache."),
    },
];

/// Whether a command is a Corering extension. Ours have a `since` of 0.x, while Redis's start at
/// 1.0.
fn is_extension(command: &Command) -> bool {
    command.since.starts_with("0.")
}

/// Appends a paragraph, wrapped at 140 characters. Code spans are never split.
fn wrap(text: &mut String, indent: &str, paragraph: &str) {
    const WIDTH: usize = 140;
    let (mut width, mut word, mut is_code) = (indent.len(), String::new(), false);
    for character in paragraph.chars().chain([' ']) {
        is_code ^= character == '`';
        if character != ' ' || is_code {
            word.push(character);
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
    let usage = syntax(command, full_name).unwrap_or(name);
    let mut description = format!("`{usage}`: {}", command.summary);
    if !command.details.is_empty() {
        _ = write!(description, " {}", command.details);
    }
    if !command.differs.is_empty() {
        _ = write!(description, " **Differs from Redis:** {}", command.differs);
    }
    _ = write!(text, "{indent}- ");
    wrap(text, &format!("{indent}  "), &description);
    // Every container has a HELP subcommand. List it only if it differs from Redis.
    for sub in command.subcommands.iter().filter(|sub| sub.name != "help" || !sub.differs.is_empty()) {
        write_command(text, sub, &format!("{}|{}", command.name, sub.name));
    }
}

fn render_commands() -> String {
    let mut text = "<!-- Generated by `make references` from the tables in daemon/src/command/. Do not edit. -->\n\n\
        # Commands\n\n\
        This page lists the syntax and effect of every command. The daemon behaves as Redis 7.4 and also has newer commands of Redis 8.8 and\n\
        Valkey 9.1. A note marked **Differs from Redis** describes how one command differs. [Coming from Redis](redis-differences.md) lists\n\
        the differences that apply to all commands.\n\n\
        | notation | meaning |\n|---|---|\n\
        | `WORD` | a literal keyword |\n\
        | `<name>`, `name` | a value that you supply |\n\
        | `[ ]` | optional |\n\
        | `a \\| b` | either `a` or `b` |\n\
        | `...` | may be repeated |\n\n\
        `COMMAND DOCS` returns the syntax and summary of each command at runtime.\n"
        .to_owned();
    for Section { heading, intro, includes } in SECTIONS {
        _ = write!(text, "\n## {heading}\n\n");
        if !intro.is_empty() {
            _ = write!(text, "{intro}\n\n");
        }
        let mut found: Vec<&Command> = families::commands().filter(|command| includes(command)).collect();
        found.sort_by_key(|command| command.name);
        found.iter().for_each(|command| write_command(&mut text, command, command.name));
    }
    text
}

/// Splits a setting's help text into its description and its default value.
fn split_help(setting: &Setting) -> (&'static str, &'static str) {
    match setting.help.split_once(" [default: ") {
        Some((help, default)) => (help, default.trim_end_matches(']')),
        None => (setting.help, "none"),
    }
}

fn render_settings() -> String {
    let mut text = "<!-- Generated by `make references` from the tables in daemon/exec/src/config/. Do not edit. -->\n\n\
        # Settings\n\n\
        Every setting can be given in three ways, listed here from highest to lowest precedence:\n\n\
        1. a command-line flag: `--tcp-keepalive 60`\n\
        2. an environment variable: `CORERING_TCP_KEEPALIVE=60`\n\
        3. a line in the TOML file named by `--config`: `tcp-keepalive = 60`\n\n\
        `corering serve --check` validates the settings without starting the server.\n\n\
        BYTES values accept a unit (`64kb`, `64mb`, `1gb`), and so do SECONDS values (`30s`, `5m`, `2h`, `1d`). MS values are milliseconds.\n\n\
        *Live* settings can be changed at runtime with `CONFIG SET`. Such a change is lost at the next restart, so update the file as well.\n\
        In a cluster it affects one node, except for those marked *cluster*, which are [stored and shared by all nodes](cluster-settings.md).\n\n\
        | name | value | default | live | description |\n|---|---|---|---|---|\n"
        .to_owned();
    let cell = |text: &str| text.replace('|', "\\|");
    for setting in
        SETTINGS.iter().filter(|setting| matches!(setting.mutability, Mutability::AtStart | Mutability::AtRuntime))
    {
        let (help, default) = split_help(setting);
        let runtime = match setting.mutability {
            Mutability::AtRuntime if ConfigParameter::Native(setting).is_cluster_wide() => "cluster",
            Mutability::AtRuntime => "yes",
            _ => "",
        };
        let (value, help, default) = (cell(setting.value_name), cell(help), cell(default));
        _ = writeln!(text, "| `{}` | {value} | {default} | {runtime} | {help} |", setting.name);
    }
    text.push_str(
        "\n## Redis-compatible names\n\n\
        `CONFIG GET` and `CONFIG SET` also accept these names, which Redis clients expect. Flags, environment variables and the file use the\n\
        names above.\n\n\
        | name | meaning |\n|---|---|\n\
        | `appendfsync` | alias of `durability`: `always` is `sync`, `everysec` is `interval:1000`, `no` is `none` |\n\
        | `loglevel` | alias of `log-level` |\n\
        | `appendonly` | always `yes`: every write goes to the write-ahead log |\n\
        | `min-replicas-to-write` | always 0: a cluster waits for a quorum instead |\n\
        | `databases` | always 16 |\n",
    );
    for setting in SETTINGS {
        assert!(text.contains(&format!("| `{}` |", setting.name)), "{} is in no table", setting.name);
    }
    let (mut ignored, mut aliases) = (Vec::new(), Vec::new());
    for name in parameter_names() {
        match find_parameter(name) {
            Some(ConfigParameter::Redis(setting)) if setting.name == name => ignored.push(format!("`{name}`")),
            Some(other) if other.name() != name => aliases.push(format!("`{name}` ({})", other.name())),
            _ => {}
        }
    }
    text.push_str("\n## Other Redis settings\n\n");
    let intro = "These settings have no effect, except that `stream-node-max-bytes` and `stream-node-max-entries` control approximate \
        stream trimming. `CONFIG SET` accepts the same values for them as Redis does, and `CONFIG GET` returns them:";
    wrap(&mut text, "", &format!("{intro} {}.", ignored.join(", ")));
    text.push('\n');
    wrap(&mut text, "", &format!("These older names are accepted as aliases: {}.", aliases.join(", ")));
    text
}

#[track_caller]
pub fn compare(name: &str, new: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("docs").join(name);
    if std::env::var_os("CORERING_BLESS").is_some() {
        std::fs::write(&path, new).unwrap();
    }
    let old = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(old == new, "docs/{name} does not match the daemon; regenerate it with `make references`");
}

#[test]
fn the_committed_references_are_the_daemons() {
    compare("commands.md", &render_commands());
    compare("settings.md", &render_settings());
}

/// Formats a size as docs/limits.md does.
fn format_bytes(n: usize) -> String {
    if n >= 1 << 20 { format!("{} MiB", n >> 20) } else { format!("{} KiB", n >> 10) }
}

/// Formats a number with thousands separators.
fn format_count(n: usize) -> String {
    let digits = n.to_string();
    let groups: Vec<&str> =
        digits.as_bytes().rchunks(3).rev().map(|group| std::str::from_utf8(group).unwrap()).collect();
    groups.join(",")
}

#[test]
fn the_marked_limits_in_the_manual_match_the_code() {
    let page = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/limits.md")).unwrap();
    let rows = [
        ("a key", format_bytes(KEY_LEN_MAX)),
        ("a value", format_bytes(VALUE_LEN_MAX)),
        ("a multi-value write: one command, `EXEC`, script, transaction or batch", format_bytes(BATCH_BYTES_MAX)),
        ("databases for Redis clients", DATABASES.to_string()),
        ("shards", format_count(usize::from(SHARDS_MAX))),
        ("the name of a lock", format!("{} bytes", format_count(LOCK_NAME_MAX))),
        ("lock waiters per shard", format_count(WAITERS_MAX)),
        ("buffered changes per watch", format!("{}, or its `LIMIT`", format_bytes(WATCH_LIMIT_BYTES as usize))),
    ];
    for (what, limit) in &rows {
        let row = format!("| {what} * | {limit} |");
        assert!(page.contains(&row), "docs/limits.md should have the row {row}");
    }
    assert_eq!(page.matches(" * |").count(), rows.len(), "docs/limits.md marks a row that this test does not check");
}

/// Every difference that the comparison with redis-server allows must be documented, in the
/// command's entry or in docs/redis-differences.md.
#[test]
fn every_known_difference_from_redis_is_documented() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/all");
    let scripts = std::fs::read_dir(tests.join("compat_scripts")).unwrap().map(|entry| entry.unwrap().path());
    let page = std::fs::read_to_string(tests.join("../../../docs/redis-differences.md")).unwrap();
    let mut undocumented = Vec::new();
    for path in scripts.chain([tests.join("compat.rs")]) {
        let text = std::fs::read_to_string(&path).unwrap();
        let marked = text.lines().filter_map(|line| line.trim().strip_prefix("~differs ")?.split_once(" | "));
        // Skip differences between Redis versions.
        for (reason, line) in
            marked.filter(|(reason, _)| !reason.starts_with("Redis 7.0") && !reason.starts_with("Redis 8"))
        {
            let words: Vec<&str> = line.split_whitespace().collect();
            let sub = words.get(1).and_then(|sub| table::find_by_full_name(format!("{}|{sub}", words[0]).as_bytes()));
            let found = sub.or_else(|| table::find(words[0].as_bytes()).filter(|entry| entry.subcommands.is_empty()));
            let is_undocumented = |entry: &table::CommandEntry| {
                let name = entry.full_name.replace('|', " ").to_ascii_uppercase();
                entry.command.differs.is_empty() && !page.contains(&format!("`{name}`"))
            };
            if found.is_some_and(is_undocumented) {
                undocumented.push(format!("{line}: {reason}"));
            }
        }
    }
    assert!(
        undocumented.is_empty(),
        "describe these differences in the command's `differs` field:\n{}",
        undocumented.join("\n")
    );
}

#[test]
fn every_command_is_in_one_section_and_documented() {
    for command in families::commands() {
        let name = command.name;
        assert_eq!(SECTIONS.iter().filter(|section| (section.includes)(command)).count(), 1, "{name}");
        assert!(!command.summary.is_empty(), "{name} has no summary");
        assert!(
            !is_extension(command) || command.differs.is_empty(),
            "{name} is not a Redis command: use `details` instead of `differs`"
        );
        let is_plain = matches!(command.handler, Handler::Container) || command.arity.abs() == 1;
        assert!(is_plain || syntax(command, name).is_some(), "{name} has no syntax for the reference: set its `usage`");
    }
}
