//! Mistakes in settings are named, and secrets are not.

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
fn a_syntax_error_names_its_place_and_no_password() {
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
        let (is_right, message) = check_file("--config", format!("port = 1\n{line}\n").as_bytes());
        assert!(!is_right && message.contains(", column ") && !message.contains("hunter2"), "{line}: {message}");
    }
    let (is_right, message) = check(&["--masterauth", "hunter2"]);
    assert!(!is_right && message.contains("--masterauth") && !message.contains("hunter2"), "{message}");
    for line in ["user a on hunter2", "user a >my hunter2", "user a (>hunter2)", "user a <hunter2", "user a #hunter2"] {
        let (is_right, message) = check_file("--aclfile", line.as_bytes());
        assert!(!is_right && message.contains("operation number") && !message.contains("hunter2"), "{line}: {message}");
    }
}

#[test]
fn a_redis_conf_is_recognised() {
    for (content, expected) in [
        (
            &b"# Redis\nbind 127.0.0.1 -::1\n"[..],
            "redis.conf, but the file must be TOML; write `bind = \"127.0.0.1 -::1\"`",
        ),
        (b"appendfsync everysec\n", "that is `durability` here"),
        (b"# caf\xe9\nport 6379\n", "line 2, column 6: this looks like a redis.conf"),
        (b"port = 1\n# caf\xe9\n", "line 2 is not UTF-8"),
    ] {
        let (is_right, message) = check_file("--config", content);
        assert!(!is_right && message.contains(expected), "{message}");
    }
}

#[test]
fn flags_of_redis_get_advice() {
    let (is_right, message) = check(&["--maxmemory-policy", "allkeys-lru"]);
    assert!(is_right && message.contains("warning: `maxmemory-policy` has no effect"), "{message}");
    for (flags, advice) in [
        (&["--maxmemory", "100mb"][..], "no eviction"),
        (&["--save", "900", "1"], "leave it out"),
        (&["--daemonize"], "leave it out"),
        (&["--min-replicas-to-write", "1"], "quorum"),
    ] {
        let (is_right, message) = check(flags);
        assert!(!is_right && message.contains(advice), "{message}");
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
        let (is_right, message) = check_file("--aclfile", line.as_bytes());
        assert!(!is_right && message.contains(expected), "{message}");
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
fn requirepass_holds_against_a_default_user_without_a_password() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    std::fs::write(path, "user default on nopass ~* &* +@all\n").unwrap();
    for users in [["--aclfile", path], ["--user", "default on nopass ~* +@all"]] {
        let server = Server::start(&[&["--shards", "1", "--requirepass", "secret"], &users[..]].concat());
        let mut client = server.client();
        assert!(client.text("GET a").starts_with("NOAUTH"));
        client.ok("AUTH secret");
        client.words("ACL LOAD");
        assert!(server.client().text("GET a").starts_with("NOAUTH"));
        assert!(!server.log_text().contains("is ignored"));
    }
    std::fs::write(path, "user default on >older ~* +@all\n").unwrap();
    let server = Server::start(&["--shards", "1", "--requirepass", "secret", "--aclfile", path]);
    server.client().ok("AUTH older");
    assert!(server.log_text().contains(&format!("`requirepass` is ignored: {path}")), "{}", server.log_text());
}

#[test]
fn one_event_is_one_line_of_the_text_log() {
    let server = Server::start(&["--shards", "1"]);
    server.client().call(&["EVAL", "redis.log(redis.LOG_WARNING, ARGV[1])", "0", "x\nERROR the disk\rfailed"]);
    until("it is logged", || server.log_text().contains("failed"));
    assert!(server.log_text().contains(r"x\nERROR the disk\rfailed"), "{}", server.log_text());
}
