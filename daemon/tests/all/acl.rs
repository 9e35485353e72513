//! ACL users and permissions: enforcement on every path that runs a command, and the effect of
//! changes on open connections.

use corering_resp::Value;

use crate::common::cluster::{Cluster, NODES};
use crate::common::redis::Redis;
use crate::common::{Client, Server, until};

/// The path by which a command is attempted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CallMode {
    Direct,
    Exec,
    /// The permissions change between MULTI and EXEC.
    Late,
    Eval,
    Fcall,
    /// `redis.acl_check_cmd` in a script.
    Check,
    DryRun,
}

const CALL_MODES: [CallMode; 7] = [
    CallMode::Direct,
    CallMode::Exec,
    CallMode::Late,
    CallMode::Eval,
    CallMode::Fcall,
    CallMode::Check,
    CallMode::DryRun,
];

fn error(reply: &Value) -> Option<String> {
    match reply {
        Value::Error(text) => Some(String::from_utf8_lossy(text).into_owned()),
        Value::Array(items) => items.iter().find_map(error),
        _ => None,
    }
}

struct AclFixture {
    port: u16,
    admin: Client,
}

impl AclFixture {
    fn standalone() -> (Server, AclFixture) {
        let server = Server::start(&["--shards", "2", "--durability", "none"]);
        let fixture = AclFixture::connect(server.port);
        (server, fixture)
    }

    fn connect(port: u16) -> AclFixture {
        let mut admin = Client::connect(port);
        let library =
            "#!lua name=l\nredis.register_function('run', function(keys, args) return redis.call(unpack(args)) end)";
        assert_eq!(error(&admin.call(&["FUNCTION", "LOAD", library])), None);
        AclFixture { port, admin }
    }

    fn set_user(&mut self, name: &str, rules: &str) {
        let mut words = vec!["ACL", "SETUSER", name, "reset", "on", "nopass"];
        words.extend(rules.split(' '));
        assert_eq!(self.admin.call(&words), Value::Simple(b"OK".to_vec()), "{rules}");
    }

    fn client_as(&self, name: &str) -> Client {
        let mut client = Client::connect(self.port);
        client.ok(&format!("AUTH {name} x"));
        client
    }

    /// Runs a command as a user with these rules. Returns the error, or `None` if the command was
    /// allowed.
    fn refusal(&mut self, rules: &str, mode: CallMode, command: &str) -> Option<String> {
        let more = match mode {
            CallMode::Direct | CallMode::DryRun | CallMode::Late => "",
            CallMode::Exec => " +multi +exec",
            CallMode::Eval | CallMode::Check => " +eval",
            CallMode::Fcall => " +fcall",
        };
        self.set_user("u", &format!("{rules}{more}"));
        let mut client = self.client_as("u");
        let words: Vec<&str> = command.split(' ').collect();
        match mode {
            CallMode::Direct => error(&client.call(&words)),
            CallMode::Exec => {
                client.ok("MULTI");
                let queued = error(&client.call(&words));
                queued.or_else(|| error(&client.cmd("EXEC")))
            }
            CallMode::Late => {
                self.set_user("u", "+@all ~* &*");
                client.ok("MULTI");
                assert_eq!(error(&client.call(&words)), None);
                self.set_user("u", &format!("{rules} +exec"));
                error(&client.cmd("EXEC"))
            }
            CallMode::Eval => {
                let mut call = vec!["EVAL", "return redis.call(unpack(ARGV))", "0"];
                call.extend(&words);
                error(&client.call(&call))
            }
            CallMode::Fcall => {
                let mut call = vec!["FCALL", "run", "0"];
                call.extend(&words);
                error(&client.call(&call))
            }
            CallMode::Check => {
                let mut call = vec!["EVAL", "return redis.acl_check_cmd(unpack(ARGV)) and 1 or 0", "0"];
                call.extend(&words);
                (client.call(&call) != Value::Integer(1)).then(|| "refused".to_owned())
            }
            CallMode::DryRun => {
                let mut call = vec!["ACL", "DRYRUN", "u"];
                call.extend(&words);
                let reply = self.admin.call(&call);
                (reply != Value::Simple(b"OK".to_vec())).then(|| format!("{reply:?}"))
            }
        }
    }
}

/// Each case has ACL rules, a command, and whether the rules allow it.
const ATTEMPTS: &[(&str, &str, bool)] = &[
    ("+@all ~* &*", "SET k v", true),
    ("+@all", "PING", true),
    ("+@all", "SET k v", false),
    ("+set ~k", "SET k v", true),
    ("+set ~k", "SET other v", false),
    ("+set ~k", "GET k", false),
    ("~*", "SET k v", false),
    ("+@all -@write ~*", "SET k v", false),
    ("+@read ~*", "GET k", true),
    ("+set %W~k", "SET k v", true),
    ("+set %R~k", "SET k v", false),
    ("+set %W~k", "SET k v GET", false),
    ("+set %RW~k", "SET k v GET", true),
    ("+get %W~k", "GET k", false),
    ("+exists %W~k", "EXISTS k", true),
    ("+mset ~a*", "MSET a1 1 a2 2", true),
    ("+mset ~a*", "MSET a1 1 b2 2", false),
    ("+copy %R~from %W~to", "COPY from to", true),
    ("+copy %R~from %W~to", "COPY to from", false),
    ("+sunionstore %R~s* %W~d", "SUNIONSTORE d s1 s2", true),
    ("+sunionstore %R~s* %W~d", "SUNIONSTORE s1 d s2", false),
    ("+bitfield %R~b", "BITFIELD b GET u8 0", true),
    ("+bitfield %R~b", "BITFIELD b SET u8 0 1", false),
    // The last STORE names the destination.
    ("+sort %R~l %W~a", "SORT l STORE a", true),
    ("+sort %R~l %W~a", "SORT l STORE a STORE b", false),
    ("+sort %R~l %W~a", "SORT l STORE b STORE a", true),
    ("+sort %R~l %W~store", "SORT l BY store STORE b", false),
    // A pattern can name any key.
    ("+sort ~l ~w*", "SORT l BY w*", false),
    ("+sort ~l ~w*", "SORT l GET w*", false),
    ("+sort ~*", "SORT l BY w* GET w*", true),
    ("+georadius %R~g %W~a", "GEORADIUS g 1 1 1 km STORE a", true),
    ("+georadius %R~g %W~a", "GEORADIUS g 1 1 1 km STORE a STORE b", false),
    ("+georadius %R~g %W~a", "GEORADIUS g 1 1 1 km STOREDIST a STORE b", false),
    ("+georadiusbymember %R~g %W~a", "GEORADIUSBYMEMBER g m 1 km STORE a STOREDIST b", false),
    // A group or a consumer may have the same name as the option.
    ("+xreadgroup ~STREAMS", "XREADGROUP COUNT 1 GROUP g streams STREAMS s >", false),
    ("+sort ~l", "SORT l GET by BY nosort", true),
    ("+set %W~k", "SET k get", true),
    ("+set %W~k", "SET k v IFEQ old", false),
    ("+publish &news*", "PUBLISH news.1 x", true),
    ("+publish &news*", "PUBLISH other x", false),
    ("+select|0", "SELECT 0", true),
    ("+select|0", "SELECT 1", false),
    ("+get ~a (+set ~b)", "SET b 1", true),
    ("+get ~a (+set ~b)", "SET a 1", false),
    ("+get ~a (+set ~b)", "GET b", false),
    ("+@all -flushall ~*", "FLUSHALL", false),
    // GUARD needs permission for itself, for the guarded command, and for the lock's name.
    ("+guard +set ~k ~lock", "GUARD lock 1 SET k v", true),
    ("+guard ~k ~lock", "GUARD lock 1 SET k v", false),
    ("+guard +set ~lock", "GUARD lock 1 SET k v", false),
    ("+guard +set ~k", "GUARD lock 1 SET k v", false),
    ("+set ~k ~lock", "GUARD lock 1 SET k v", false),
    ("+guard +set ~k ~a", "GUARD a 1 GUARD b 1 SET k v", false),
];

/// Cases that are attempted only directly and by ACL DRYRUN, not in scripts or EXEC.
const DIRECT_ATTEMPTS: &[(&str, &str, bool)] = &[
    ("+subscribe &news", "SUBSCRIBE news", true),
    ("+subscribe &news", "SUBSCRIBE news other", false),
    ("+psubscribe &news*", "PSUBSCRIBE news*", true),
    ("+psubscribe &news*", "PSUBSCRIBE news.1", false),
    ("+config|get", "CONFIG GET port", true),
    ("+config|get", "ACL WHOAMI", false),
    ("+config|get", "CONFIG SET port 1", false),
    ("+config -config|set", "CONFIG SET port 1", false),
    ("+lock.info ~l", "LOCK.INFO l", true),
    ("+lock.info ~l", "LOCK.INFO other", false),
    ("+@lock ~l", "LOCK.ACQUIRE other", false),
    ("+@lock %R~l", "LOCK.ACQUIRE l", false),
    ("+key.watch ~a*", "KEY.WATCH a1", true),
    ("+key.watch ~a*", "KEY.WATCH a PREFIX", true),
    ("+key.watch ~ab*", "KEY.WATCH a PREFIX", false),
    ("+key.watch ~a", "KEY.WATCH a PREFIX", false),
    ("+key.watch %W~a", "KEY.WATCH a", false),
    ("+key.seq %W~q*", "KEY.SEQ q v", true),
    ("+key.seq %W~q", "KEY.SEQ q v", false),
    ("+@all -@read ~*", "KEY.WATCH a", false),
    ("+@all -@read ~*", "LOCK.LIST", false),
    ("+@all -@write ~*", "LOCK.ACQUIRE l", false),
    ("+@all -@write ~*", "LOCK.RELEASE l", false),
    ("+@all -@write ~*", "SESSION.KILL 0000000000000001", false),
    ("+@all -@write ~*", "LOCK.INFO l", true),
    ("+@read ~*", "KEY.WATCH a", true),
    ("+watch ~a", "WATCH a", true),
    ("+watch ~a", "WATCH b", false),
    ("+eval ~a", "EVAL return{} 1 b", false),
    ("-@all", "HELLO 2", true),
    ("-@all", "RESET", true),
];

#[test]
fn permissions_are_enforced_on_every_path() {
    let (_server, mut fixture) = AclFixture::standalone();
    check_every_path(&mut fixture);
    check_interactive_transaction(&mut fixture);
}

#[test]
fn permissions_are_enforced_on_every_path_through_a_relaying_node() {
    // A long timeout, so that no failover closes the connections on a busy machine.
    let cluster = Cluster::new(&["--failover", "5000"]);
    let mut fixture = AclFixture::connect(cluster.port((cluster.leader() + 1) % NODES));
    check_every_path(&mut fixture);
    check_interactive_transaction(&mut fixture);
}

fn check_every_path(fixture: &mut AclFixture) {
    let mut mismatches = Vec::new();
    for (rules, command, allowed) in ATTEMPTS {
        for mode in CALL_MODES {
            let refusal = fixture.refusal(rules, mode, command).filter(|message| {
                // These errors come after the ACL check has passed, as for a guard whose lock is
                // not held.
                !message.contains("FENCED") && !message.contains("NOTHELD") && !message.contains("no such key")
            });
            let is_right = match &refusal {
                None => *allowed,
                Some(message) => {
                    let expected = match mode {
                        CallMode::Direct | CallMode::Exec => {
                            ["NOPERM User u has no permissions to run the '", "NOPERM No permissions to access a "]
                                .iter()
                                .any(|start| message.starts_with(start))
                        }
                        CallMode::Late => message.starts_with("NOPERM ACLs rules changed between "),
                        CallMode::Eval | CallMode::Fcall => message.starts_with("ERR ACL failure in script: "),
                        CallMode::Check | CallMode::DryRun => true,
                    };
                    !*allowed && expected
                }
            };
            if !is_right {
                mismatches.push(format!("{rules:?} {mode:?} {command}: {refusal:?}"));
            }
        }
    }
    for (rules, command, allowed) in DIRECT_ATTEMPTS {
        for mode in [CallMode::Direct, CallMode::DryRun] {
            let refusal = fixture.refusal(rules, mode, command);
            if refusal.is_none() != *allowed {
                mismatches.push(format!("{rules:?} {mode:?} {command}: {refusal:?}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{} attempts had the wrong result:\n{}", mismatches.len(), mismatches.join("\n"));
}

fn check_interactive_transaction(fixture: &mut AclFixture) {
    fixture.set_user("u", "+@transaction +@read +@write %R~r* %W~w* %W~g");
    let mut client = fixture.client_as("u");
    let id = client.text("TX.BEGIN");
    for (step, allowed) in [
        ("TX.GET ID r1", true),
        ("TX.GET ID w1", false),
        ("TX.GETFORUPDATE ID r1", false),
        ("TX.SET ID w1 v", true),
        ("TX.SET ID w1 v GET", false),
        ("TX.SET ID r1 v", false),
        ("TX.DEL ID w1 w2", true),
        ("TX.DEL ID w1 r1", false),
        ("TX.SCAN ID PREFIX r", true),
        ("TX.SCAN ID PREFIX w", false),
        ("TX.SCAN ID", false),
        ("TX.SCAN ID FROM prefix REVERSE", false),
        ("TX.SCAN ID FROM prefix PREFIX r", true),
        ("TX.GUARD ID g 1", false),
    ] {
        let refusal = error(&client.cmd(&step.replace("ID", &id)));
        let is_refused = refusal.as_ref().is_some_and(|message| message.starts_with("NOPERM"));
        assert_eq!(is_refused, !allowed, "{step}: {refusal:?}");
    }
    fixture.set_user("u", "+@transaction +@read +@write %R~r*");
    let ended = error(&client.cmd(&format!("TX.COMMIT {id}"))).unwrap();
    assert!(ended.starts_with("NOTX"), "a transaction is rolled back when its write permission is revoked: {ended}");
}

#[test]
fn a_change_to_a_user_closes_only_the_affected_connections() {
    let (_server, mut fixture) = AclFixture::standalone();
    fixture.set_user("u", "+@all ~* &a &b");
    fixture.set_user("v", "+@all ~* &*");
    let [mut idle, mut listener, mut watcher] = [0; 3].map(|_| fixture.client_as("u"));
    let mut other = fixture.client_as("v");
    listener.cmd("SUBSCRIBE a");
    watcher.cmd("KEY.WATCH k");
    fixture.admin.ok("ACL SETUSER u resetchannels &a");
    fixture.admin.integer("PUBLISH a 1");
    let pushed = listener.raw_reply().unwrap();
    assert!(pushed.ends_with(b"a\r\n$1\r\n1\r\n"), "it may still listen to a: {}", pushed.escape_ascii());
    fixture.admin.ok("ACL SETUSER u resetchannels &b");
    assert_eq!(listener.read_to_end().unwrap(), b"", "the subscriber is disconnected");
    assert_eq!(idle.text("PING"), "PONG");
    fixture.admin.ok("ACL SETUSER u resetkeys ~other");
    fixture.admin.ok("SET k secret");
    assert_eq!(watcher.read_to_end().unwrap(), b"", "a watch ends when the permission to read its key is revoked");
    assert!(idle.text("GET k").starts_with("NOPERM"), "new permissions apply at once");
    assert_eq!(fixture.admin.integer("ACL DELUSER u nobody"), 1);
    assert_eq!(idle.read_to_end().unwrap(), b"");
    assert_eq!(other.text("ACL WHOAMI"), "v");
    until("it is listed no more", || !fixture.admin.text("CLIENT LIST").contains(" user=u "));
    assert!(fixture.admin.text("CLIENT LIST").contains(" user=v "));
    assert_eq!(fixture.admin.integer("CLIENT KILL USER v"), 1);
    assert!(fixture.admin.text("CLIENT KILL USER u").contains("No such user"));
    // A blocked client must not be served under a revoked permission.
    fixture.set_user("u", "+@all ~list");
    let mut waiting = fixture.client_as("u");
    waiting.send(&["BLPOP", "list", "0"]).unwrap();
    until("it waits", || fixture.admin.text("INFO clients").contains("blocked_clients:1"));
    fixture.admin.ok("ACL SETUSER u >another");
    fixture.admin.ok("ACL SETUSER u resetkeys");
    assert_eq!(waiting.raw_reply().unwrap(), b"-NOPERM No permissions to access a key\r\n");
    assert_eq!(fixture.admin.integer("RPUSH list 1"), 1);
    assert_eq!(fixture.admin.integer("LLEN list"), 1);
    // A user that deletes itself gets the reply, but its later requests do not run.
    fixture.set_user("u", "+@all ~*");
    let mut own = fixture.client_as("u");
    own.send_raw(b"ACL DELUSER u\r\nSET k changed\r\n").unwrap();
    assert_eq!(own.read_to_end().unwrap(), b":1\r\n");
    assert_eq!(fixture.admin.text("GET k"), "secret");
}

#[test]
fn a_save_is_not_overwritten_by_an_earlier_one() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let server = Server::standalone(&["--aclfile", file.path().to_str().unwrap()]);
    let mut clients = [(); 4].map(|()| server.client());
    for round in 1..=30 {
        std::thread::scope(|scope| {
            for (number, client) in clients.iter_mut().enumerate() {
                scope.spawn(move || {
                    client.ok(&format!("ACL SETUSER {round}-{number}"));
                    client.ok("ACL SAVE");
                });
            }
        });
        assert_eq!(std::fs::read_to_string(&file).unwrap().lines().count(), 1 + round * clients.len());
    }
}

#[test]
fn a_save_follows_a_symbolic_link() {
    let dir = tempfile::tempdir().unwrap();
    let (file, link) = (dir.path().join("users.acl"), dir.path().join("link"));
    std::fs::write(&file, "user alice on >secret\n").unwrap();
    std::os::unix::fs::symlink("users.acl", &link).unwrap();
    let server = Server::standalone(&["--aclfile", link.to_str().unwrap()]);
    let mut client = server.client();
    assert_eq!(client.integer("ACL DELUSER alice"), 1);
    client.ok("ACL SAVE");
    assert!(link.is_symlink() && !std::fs::read_to_string(&file).unwrap().contains("alice"));
    std::fs::remove_file(&file).unwrap();
    client.ok("ACL SAVE");
    assert!(link.is_symlink() && file.is_file());

    std::fs::remove_file(&file).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(&file).unwrap();
    client.ok("ACL SAVE");
    assert!(!link.is_symlink() && !file.is_file(), "only a regular file is replaced");
}

#[test]
fn an_acl_file_is_loaded_saved_and_rejected_as_a_whole() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.acl");
    std::fs::write(&file, "user alice on >secret ~a* +@read\n").unwrap();
    let flags = ["--aclfile", file.to_str().unwrap(), "--requirepass", "word"];
    let mut server = Server::start(&flags);
    let mut client = server.client();
    assert!(client.text("GET a").starts_with("NOAUTH"), "a file without a default user leaves `requirepass` in force");
    client.ok("AUTH alice secret");
    assert_eq!(client.cmd("GET a"), Value::Null);
    client.ok("AUTH word");
    client.ok("ACL SETUSER bob on >other +@all");
    client.ok("ACL SAVE");
    let saved = std::fs::read_to_string(&file).unwrap();
    assert!(!saved.contains("secret") && !saved.contains("word") && saved.lines().count() == 3, "{saved}");
    std::fs::write(&file, format!("{saved}user carl +nosuch\n")).unwrap();
    let message = client.text("ACL LOAD");
    assert!(
        message.contains(":4: Error in applying operation '+nosuch': Unknown command or category name in ACL. WARNING"),
        "{message}"
    );
    assert_eq!(client.cmd("ACL USERS").as_array().map(<[Value]>::len), Some(3));
    std::fs::write(&file, saved.replace("user bob", "user carl")).unwrap();
    let mut bob = server.client();
    bob.ok("AUTH bob other");
    client.ok("ACL LOAD");
    assert_eq!(bob.read_to_end().unwrap(), b"", "a user that is not in the file is disconnected");
    assert_eq!(client.text("ACL WHOAMI"), "default");
    server.stop();
    std::fs::write(&file, "user alice +nosuch\n").unwrap();
    let (_, message) =
        Server::try_start_in(dir.path(), &flags).err().expect("the server does not start with an invalid ACL file");
    assert!(message.contains("Unknown command or category"), "{message}");
}

#[test]
fn users_can_be_defined_in_settings_and_passwords_are_never_shown() {
    let rules = "alice on >sesame ~a* +@read +config|get +slowlog +acl";
    let mut server = Server::start(&["--user", rules, "--slowlog-log-slower-than", "0", "--requirepass", "word"]);
    let mut client = server.client();
    client.ok("AUTH alice sesame");
    client.ok("AUTH word");
    client.ok("CONFIG SET requirepass fourth");
    client.ok("ACL SETUSER bob on >third");
    let mut output = String::new();
    for request in ["CONFIG GET *", "SLOWLOG GET -1", "ACL LIST", "ACL LOG", "INFO everything", "CLIENT LIST"] {
        output.push_str(&String::from_utf8_lossy(&client.call_raw(&request.split(' ').collect::<Vec<_>>())));
    }
    for selector in ["(>third)", "(+get <third)", "(>third"] {
        output.push_str(&client.text(&format!("ACL SETUSER bob {selector}")));
    }
    output.push_str(&server.diagnostics());
    for password in ["sesame", "word\r\n", "fourth", "third"] {
        assert!(!output.contains(password), "{password} is exposed");
    }
    let [name, hash] = &client.cmd("CONFIG GET requirepass").as_array().unwrap().to_vec()[..] else { panic!("a pair") };
    assert_eq!(name.as_bytes(), Some(&b"requirepass"[..]));
    // CONFIG SET accepts the hash that CONFIG GET returns, and the password is unchanged.
    let set = [b"CONFIG", &b"SET"[..], b"requirepass", hash.as_bytes().unwrap()];
    assert_eq!(client.call(&set), Value::Simple(b"OK".to_vec()));
    server.client().ok("AUTH fourth");
}

#[test]
fn refusals_are_logged_and_counted() {
    let (_server, mut fixture) = AclFixture::standalone();
    fixture.set_user("u", "+get +multi +eval ~a");
    let mut client = fixture.client_as("u");
    client.cmd("GET b");
    client.cmd("GET b");
    client.cmd("PUBLISH c m");
    client.ok("MULTI");
    client.cmd("SET a 1");
    assert!(client.text("EXEC").starts_with("EXECABORT") || client.text("EXEC").starts_with("NOPERM"));
    client.cmd("AUTH u2 x");
    let log = String::from_utf8(fixture.admin.call_raw(&["ACL", "LOG"])).unwrap();
    for seen in ["toplevel", "multi", "auth", "publish"] {
        assert!(log.contains(seen), "{seen}: {log}");
    }
    let stats = fixture.admin.text("INFO stats");
    assert!(stats.contains("acl_access_denied_key:2\r\n") && stats.contains("acl_access_denied_auth:1\r\n"), "{stats}");
    fixture.admin.ok("ACL LOG RESET");
    assert_eq!(fixture.admin.cmd("ACL LOG"), Value::Array(Vec::new()));
}

/// Generates a random list of ACL rules, deterministic for a seed.
fn random_rules(random: &mut fastrand::Rng, commands: &[String], categories: &[String]) -> Vec<String> {
    let count = random.usize(1..12);
    let one = |random: &mut fastrand::Rng, inner: bool| {
        let sign = if random.bool() { '+' } else { '-' };
        match random.usize(0..if inner { 12 } else { 20 }) {
            0..5 => format!("{sign}{}", commands[random.usize(..commands.len())]),
            5..8 => format!("{sign}@{}", categories[random.usize(..categories.len())]),
            8 => format!(
                "{}{}",
                random.choice(["~", "%R~", "%W~", "%RW~"]).unwrap(),
                random.choice(["a*", "b", "?*"]).unwrap()
            ),
            9 => random.choice(["&a", "&b*", "&*", "allchannels", "resetchannels"]).unwrap().to_owned(),
            10 => random.choice(["+@all", "-@all", "allcommands", "nocommands"]).unwrap().to_owned(),
            11 => random.choice(["allkeys", "resetkeys", "~*", "+select|0", "+get|x"]).unwrap().to_owned(),
            12 => {
                random.choice(["on", "off", "ON", "nopass", "resetpass", "reset", "clearselectors"]).unwrap().to_owned()
            }
            13 => random.choice([">a", ">b", "<a", "!x", "#x", ">"]).unwrap().to_owned(),
            14 => random.choice(["sanitize-payload", "skip-sanitize-payload"]).unwrap().to_owned(),
            15 => random
                .choice(["foo", "+nosuch", "-@nosuch", "%X~a", "%~a", "+config|nosuch", "+get|", "-get|x"])
                .unwrap()
                .to_owned(),
            _ => format!("{sign}{}", commands[random.usize(..commands.len())].to_uppercase()),
        }
    };
    let mut rules: Vec<String> = (0..count).map(|_| one(random, false)).collect();
    if random.u8(..4) == 0 {
        let inner: Vec<String> = (0..random.usize(0..4)).map(|_| one(random, true)).collect();
        rules.push(format!("({})", inner.join(" ")));
    }
    rules
}

fn texts(reply: &Value) -> Vec<String> {
    let text = |item: &Value| String::from_utf8_lossy(item.as_bytes().unwrap()).into_owned();
    reply.as_array().unwrap().iter().map(text).collect()
}

/// Removes the command rules from an ACL LIST line. redis-server 7.0 recomputes them, in an order
/// that varies between runs.
fn without_commands(line: &str) -> String {
    let is_of_commands = |word: &&str| word.trim_start_matches('(').starts_with(['+', '-']);
    let kept = |word: &str| if word.ends_with(')') { ")".to_owned() } else { String::new() };
    line.split(' ')
        .map(|word| if is_of_commands(&word) { kept(word) } else { word.to_owned() })
        .collect::<Vec<_>>()
        .join(" ")
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

fn has_uncertain_keys(client: &mut Client, name: &str) -> bool {
    let info = String::from_utf8(client.call_raw(&["COMMAND", "INFO", name])).unwrap();
    // Redis finds no keys in a PFMERGE without a source, although it creates one.
    info.contains("movablekeys") || name == "pfmerge"
}

#[test]
fn generated_acl_rules_behave_as_in_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--shards", "1", "--durability", "none"]);
    let (mut theirs, mut ours) = (redis.client(), server.client());
    // Redis 7.2 changed the texts of refusals, and the default of `sanitize-payload`.
    let is_old = !redis.since("7.2", "the exact lines of ACL LIST");
    let categories: Vec<String> = texts(&theirs.cmd("ACL CAT"));
    // The commands that both servers have must be in the same categories.
    let members = |client: &mut Client| -> Vec<Vec<String>> {
        categories.iter().map(|category| texts(&client.cmd(&format!("ACL CAT {category}")))).collect()
    };
    let (their_members, our_members) = (members(&mut theirs), members(&mut ours));
    let all: Vec<String> = their_members.concat();
    let mut common: Vec<String> = our_members.concat().into_iter().filter(|name| all.contains(name)).collect();
    common.sort();
    common.dedup();
    if !redis.since("7.4", "the categories of WAIT") {
        common.retain(|name| !name.starts_with("wait"));
    }
    assert!(common.len() > 200, "{}", common.len());
    for name in &common {
        for ((category, theirs), ours) in categories.iter().zip(&their_members).zip(&our_members) {
            assert_eq!(theirs.contains(name), ours.contains(name), "{name} in @{category}");
        }
    }
    // Skip commands with a key count. If the count is invalid, Redis finds no keys, while we treat
    // the remaining arguments as keys.
    let plain: Vec<&String> = common.iter().filter(|name| !has_uncertain_keys(&mut ours, name)).collect();
    for seed in 0..300 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut words = vec!["ACL".to_owned(), "SETUSER".to_owned(), format!("u{}", seed % 3)];
        words.extend(random_rules(&mut random, &common, &categories));
        let shown = format!("seed {seed}: {}", words.join(" "));
        let replies = [theirs.call_raw(&words), ours.call_raw(&words)].map(|reply| String::from_utf8(reply).unwrap());
        assert_eq!(replies[0], replies[1], "{shown}");
        let [their_list, our_list] = [&mut theirs, &mut ours].map(|client| texts(&client.cmd("ACL LIST")));
        let comparable =
            |line: &String| if is_old { without_commands(line).replace(" sanitize-payload", "") } else { line.clone() };
        let [a, b] = [&their_list, &our_list].map(|list| list.iter().map(comparable).collect::<Vec<_>>());
        assert_eq!(a, b, "{shown}");
        let Some(line) = our_list.iter().find(|line| line.starts_with(&format!("user {} ", words[2]))) else {
            continue;
        };
        // Redis accepts our ACL LIST line and gives it the same meaning.
        let mut again = vec!["ACL", "SETUSER", "again"];
        again.extend(line.split(' ').skip(2));
        assert_eq!(theirs.call(&again), Value::Simple(b"OK".to_vec()), "{shown}: {line}");
        for _ in 0..20 {
            let command = plain[random.usize(..plain.len())];
            let mut arguments: Vec<String> = command.split('|').map(str::to_owned).collect();
            arguments.extend((0..random.usize(0..4)).map(|_| random.choice(["a1", "b", "1", "0"]).unwrap().to_owned()));
            let dry_run = |client: &mut Client, user: &str| {
                let words = ["ACL", "DRYRUN", user].map(str::to_owned);
                let reply = client.call(&[&words[..], &arguments].concat());
                let text = String::from_utf8_lossy(reply.as_bytes().unwrap());
                text.replace(&format!("User {user} "), "This user ")
            };
            let expected = dry_run(&mut theirs, &words[2]);
            if expected.starts_with("ERR wrong number of arguments") {
                // Later Redis versions accept more arguments.
                continue;
            }
            let request = arguments.join(" ");
            assert_eq!(dry_run(&mut ours, &words[2]), expected, "{shown}\nas {line}\nthen {request}");
            assert_eq!(dry_run(&mut theirs, "again"), expected, "{shown}\nas {line}\nthen {request}");
        }
        theirs.integer("ACL DELUSER again");
    }
}

#[test]
fn a_long_reply_ends_when_its_user_is_deleted() {
    use std::io::Read as _;
    const LEN: usize = 48 << 20;
    let cluster = Cluster::new(&[]);
    let mut admin = Client::connect(cluster.port(0));
    let element = crate::cluster_storage::value(0, 1 << 20);
    (0..LEN >> 20).for_each(|_| assert!(!admin.call(&[&b"RPUSH"[..], b"list", &element]).is_error()));
    for (node, command) in [(0, "SYNC"), (0, "LRANGE list 0 -1"), (1, "SYNC"), (1, "LRANGE list 0 -1")] {
        admin.ok("ACL SETUSER reader on >secret ~* +@all");
        let mut reader = Client::connect(cluster.port(node));
        until("the node knows the user", || !reader.cmd("AUTH reader secret").is_error());
        assert!(!reader.cmd("SESSION.OPEN TTL 600000 BIND 0").is_error());
        assert!(!reader.cmd("LOCK.ACQUIRE door").is_error());
        reader.ok("REPLCONF rdb-only 1");
        reader.ok("REPLCONF capa eof");
        reader.send_raw(format!("{command}\r\n").as_bytes()).unwrap();
        let mut stream = reader.stream().try_clone().unwrap();
        stream.read_exact(&mut [0; 1000]).unwrap();
        assert_eq!(admin.integer("ACL DELUSER reader"), 1);
        let mut observer = Client::connect(cluster.port(node));
        until("it is disconnected", || !observer.text("CLIENT LIST").contains("user=reader"));
        until("its lock is released", || admin.cmd("LOCK.LIST") == Value::Array(Vec::new()));
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
        assert!(rest.len() < LEN / 2, "{command} at node {node}: {} bytes", rest.len());
    }
}
