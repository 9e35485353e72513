//! Configuration errors name their cause and never reveal secrets.

use crate::common::client::encode;
use crate::common::{Server, corering, until};

/// Runs `serve --check`; returns whether it succeeded, and its output.
fn check(flags: &[&str]) -> (bool, String) {
    let dir = tempfile::tempdir().unwrap();
    let output = corering(&[&["serve", "--check", "--dir", dir.path().to_str().unwrap()], flags].concat());
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn check_file(flag: &str, content: &[u8]) -> (bool, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), content).unwrap();
    check(&[flag, file.path().to_str().unwrap()])
}

#[test]
fn a_syntax_error_names_its_position_and_no_password() {
    for line in [
        "requirepass hunter2",
        "requirepass = hunter2",
        "requirepass = \"\\hunter2\"",
        "requirepass = 'a'\nrequirepass = 'hunter2'",
        "user app on >hunter2",
        "user = [\n'app on >hunter2' 'other'\n]",
        "masterauth hunter2",
        "join host:1/hunter2",
        "hunter2",
    ] {
        let (is_ok, message) = check_file("--config", format!("port = 1\n{line}\n").as_bytes());
        assert!(!is_ok && message.contains(", column ") && !message.contains("hunter2"), "{line}: {message}");
    }
    let (is_ok, message) = check(&["--tls-key-file-pass", "hunter2"]);
    assert!(!is_ok && message.contains("--tls-key-file-pass") && !message.contains("hunter2"), "{message}");
    for line in ["user a on hunter2", "user a >my hunter2", "user a (>hunter2)", "user a <hunter2", "user a #hunter2"] {
        let (is_ok, message) = check_file("--aclfile", line.as_bytes());
        assert!(!is_ok && message.contains("operation number") && !message.contains("hunter2"), "{line}: {message}");
    }
}

#[test]
fn a_redis_conf_is_recognised() {
    for (content, expected) in [
        (
            &b"# Redis\nbind 127.0.0.1 -::1\n"[..],
            "redis.conf, but the file must be TOML; write `bind = \"127.0.0.1 -::1\"`",
        ),
        (b"appendfsync everysec\n", "use `durability`"),
        (b"# caf\xe9\nport 6379\n", "line 2, column 6: this looks like a redis.conf"),
        (b"port = 1\n# caf\xe9\n", "line 2 is not UTF-8"),
    ] {
        let (is_ok, message) = check_file("--config", content);
        assert!(!is_ok && message.contains(expected), "{message}");
    }
}

#[test]
fn redis_flags_get_advice() {
    let (is_ok, message) = check(&["--maxmemory-policy", "allkeys-lru"]);
    assert!(is_ok && message.contains("warning: `maxmemory-policy` has no effect"), "{message}");
    for (flags, advice) in [
        (&["--save", "900", "1"][..], "leave it out"),
        (&["--daemonize"], "leave it out"),
        (&["--min-replicas-to-write", "1"], "quorum"),
    ] {
        let (is_ok, message) = check(flags);
        assert!(!is_ok && message.contains(advice), "{message}");
    }
}

#[test]
fn config_set_refuses_what_it_cannot_honour() {
    let server = Server::start(&["--shards", "1"]);
    let mut client = server.client();
    for name in ["min-replicas-to-write", "min-slaves-to-write"] {
        client.ok(&format!("CONFIG SET {name} 0"));
        assert!(client.text(&format!("CONFIG SET {name} 1")).contains("only 0 is accepted"));
    }
    assert!(client.text("CONFIG SET latency-tracking-info-percentiles 200").contains("between [0.0,100.0]"));
}

#[test]
fn acl_files_of_redis_and_valkey_are_read() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let content = "\u{feff}# our users\r\n\
        user default on nopass sanitize-payload ~* &* alldbs +@all -xdelex -@array -hotkeys|start -client|capa -VADD\r\n\
        \t# indented\n\
        user\ttabs\ton\t>secret\t+ping (alldbs +get ~a*)\n";
    std::fs::write(file.path(), content).unwrap();
    let server = Server::start(&["--shards", "1", "--aclfile", file.path().to_str().unwrap()]);
    let mut client = server.client();
    client.ok("ACL DRYRUN tabs GET a1");
    client.ok("AUTH tabs secret");
    assert_eq!(client.text("PING"), "PONG");
    for (line, expected) in
        [("user a +nosuch", "'+nosuch'"), ("user a db=0,1", "'db=0,1': Permissions for single databases")]
    {
        let (is_ok, message) = check_file("--aclfile", line.as_bytes());
        assert!(!is_ok && message.contains(expected), "{message}");
    }
}

#[test]
fn whatever_acl_save_writes_is_read_back() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let server = Server::start(&["--shards", "1", "--durability", "none", "--aclfile", file.path().to_str().unwrap()]);
    let mut client = server.client();
    let pieces = [
        "(", ")", "(", ")", " ", " ", "\n", "\t", "\r", "\x0b", "\0", "#", "a", "*", "~", "&", "%R~", "+get",
        "+select|",
    ];
    let mut rules = ["(+get ~a*(b))", "(&a) +get)", "(+select|a) +get)", "+select|0 1", "+select|0\nuser b"]
        .map(str::to_owned)
        .to_vec();
    let mut random = fastrand::Rng::with_seed(0);
    for _ in 0..3000 {
        let inner: String = (0..random.usize(1..6)).map(|_| random.choice(pieces).unwrap()).collect();
        rules.push(if random.bool() { format!("({inner})") } else { inner });
    }
    let mut accepted = 0;
    for (number, rule) in rules.iter().enumerate() {
        accepted += usize::from(!client.call(&["ACL", "SETUSER", &format!("u{}", number / 20), rule]).is_error());
    }
    assert!(accepted > 300, "{accepted}");
    let before = client.call_raw(&["ACL", "LIST"]).escape_ascii().to_string();
    assert!(before.contains("~a*(b) "));
    client.ok("ACL SAVE");
    client.ok("ACL LOAD");
    assert_eq!(client.call_raw(&["ACL", "LIST"]).escape_ascii().to_string(), before);
}

#[test]
fn requirepass_overrides_a_default_user_without_a_password() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    std::fs::write(path, "user default on nopass ~* &* +@all\n").unwrap();
    for users in [["--aclfile", path], ["--user", "default on nopass ~* +@all"]] {
        let server = Server::standalone(&[&["--shards", "1", "--requirepass", "secret"], &users[..]].concat());
        let mut client = server.client();
        assert!(client.text("GET a").starts_with("NOAUTH"));
        client.ok("AUTH secret");
        client.cmd("ACL LOAD");
        assert!(server.client().text("GET a").starts_with("NOAUTH"));
        assert!(!server.log_text().contains("is ignored"));
    }
    std::fs::write(path, "user default on >older ~* +@all\n").unwrap();
    let server = Server::standalone(&["--shards", "1", "--requirepass", "secret", "--aclfile", path]);
    server.client().ok("AUTH older");
    assert!(server.log_text().contains(&format!("`requirepass` is ignored: {path}")), "{}", server.log_text());
}

#[test]
fn one_event_is_one_line_of_the_text_log() {
    let server = Server::start(&["--shards", "1"]);
    server.client().call(&["EVAL", "redis.log(redis.LOG_WARNING, ARGV[1])", "0", "x\nERROR the disk\rfailed"]);
    let server = server.leader();
    until("it is logged", || server.log_text().contains("failed"));
    assert!(server.log_text().contains(r"x\nERROR the disk\rfailed"), "{}", server.log_text());
}

#[test]
fn a_number_that_changes_as_text_is_kept_with_a_warning() {
    for line in ["requirepass = 0x2A7F", "requirepass = 10_879", "server-name = 0b1", "user = ['a', 10_879.5]"] {
        let (is_ok, message) = check_file("--config", line.as_bytes());
        let (_, warning) = message.split_once('`').unwrap_or_else(|| panic!("{line}: {message}"));
        assert!(is_ok && warning.contains("put it in quotes"), "{line}: {message}");
        assert!(!warning.contains("2A7F") && !warning.contains("879"), "{message}");
    }
    for line in ["requirepass = 1234", "requirepass = 1.50", "requirepass = '0x1F'", "maxclients = 1_000"] {
        assert_eq!(check_file("--config", line.as_bytes()), (true, "the settings are valid\n".to_owned()), "{line}");
    }
    let (is_ok, message) = check_file("--config", b"requirepass = ['hunter2', 'b']");
    assert!(
        !is_ok && message.ends_with("`requirepass` takes one string, number or boolean, not a list\n"),
        "{message}"
    );

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "requirepass = 0x1F").unwrap();
    let server = Server::standalone(&["--config", file.path().to_str().unwrap()]);
    server.client().ok("AUTH 31");
    until("the warning is logged", || server.log_text().contains("put it in quotes"));
}

#[test]
fn rules_as_separate_entries_of_user_get_a_warning() {
    let hash = corering_acl::PasswordHash::of(b"hunter2").to_string();
    for (entries, is_valid) in
        [("'u', 'on', '>hunter2'", true), ("'u', '~*'", true), ("'u', '>hunter2', '>hunter2'", false)]
    {
        let (is_ok, message) = check_file("--config", format!("user = [{entries}]").as_bytes());
        assert!(is_ok == is_valid && message.contains("entry 2 of `user` starts with an ACL rule"), "{message}");
        assert!(!message.contains("hunter2") && !message.contains(&hash), "{message}");
    }
    assert_eq!(check_file("--config", b"user = ['u on >hunter2', 'v']").1, "the settings are valid\n");
}

#[test]
fn check_refuses_a_join_that_startup_would_refuse() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "s".repeat(32)).unwrap();
    let with_secret = ["--cluster-secret-file", secret.path().to_str().unwrap()];
    for (join, more) in [("127.0.0.1:1/hunter2", &[][..]), ("127.0.0.1:1", &[]), ("hunter2", &with_secret)] {
        let (is_ok, message) = check(&[&["--join", join], more].concat());
        assert!(!is_ok && message.contains("invalid invitation") && !message.contains("hunter2"), "{message}");
    }
    assert!(check(&["--join", &format!("127.0.0.1:1/{}", "a".repeat(80))]).0);
    assert!(check(&[&["--join", "127.0.0.1:1"][..], &with_secret].concat()).0);
}

#[test]
fn errors_of_acl_files_name_the_cause_and_no_secret() {
    for (lines, cause) in [
        ("user a +get>hunter2", "operation number 1"),
        ("user a (+get>hunter2)", "operation number 1"),
        ("user a\r>hunter2", "invalid characters"),
        ("user a>hunter2\nuser a>hunter2", "Duplicate user"),
        ("user a\rb", r"username 'a\rb'"),
        ("user a +get\ruser b", r"'+get\ruser'"),
        ("user a on # hunter2 (old", "A comment must be on a line of its own"),
        ("user a on #hunter2", "A comment must be on a line of its own"),
        ("user a on #abc123", "must be exactly 64 characters"),
    ] {
        let (is_ok, message) = check_file("--aclfile", lines.as_bytes());
        assert!(!is_ok && message.contains(cause), "{lines}: {message}");
        assert!(!message.contains("hunter2") && !message.contains('\r'), "{message}");
    }
}

#[test]
fn a_secret_in_place_of_a_path_is_not_shown() {
    let tls = ["--tls", "yes", "--tls-cert-file", "server.crt"];
    for (flag, more) in [("--cluster-secret-file", &[][..]), ("--aclfile", &[]), ("--tls-key-file", &tls)] {
        for secret in ["hunter2".repeat(9), "/hunter2/Zm9v+YmFy=".to_owned(), "hunter2\n".repeat(99)] {
            let (is_ok, message) = check(&[&[flag, &secret], more].concat());
            assert!(!is_ok && message.contains("instead of a path") && !message.contains("hunter2"), "{message}");
        }
        let home = tempfile::tempdir().unwrap();
        for path in ["missing.key", home.path().join("missing").to_str().unwrap()] {
            let (is_ok, message) = check(&[&[flag, path], more].concat());
            assert!(!is_ok && message.contains(path), "{message}");
        }
    }
}

#[test]
fn former_names_of_settings_and_values_still_work() {
    for flags in [["--replicas", "5", "--role", "learner"], ["--copies", "5", "--role", "reader"]] {
        let server = Server::standalone(&flags);
        for (name, value) in [("replicas", "5"), ("copies", "5"), ("role", "reader")] {
            assert_eq!(server.client().call_raw(&["CONFIG", "GET", name]), encode(&[name, value]), "{flags:?}");
        }
    }
}
