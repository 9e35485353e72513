use std::sync::Arc;

use proptest::prelude::*;

use super::*;

const STRING: u32 = 1;
const FAST: u32 = 2;
const SLOW: u32 = 4;
const DANGEROUS: u32 = 8;

/// A small catalog modelled on the real command table.
fn catalog() -> Arc<Catalog> {
    let rows = [
        ("get", STRING | FAST),
        ("set", STRING | SLOW),
        ("select", FAST),
        ("flushall", SLOW | DANGEROUS),
        ("client", SLOW),
        ("client|id", SLOW),
        ("client|kill", SLOW | DANGEROUS),
        ("clients", FAST),
        ("auth", FAST),
        ("publish", FAST),
    ];
    let rows = rows.map(|(name, categories)| CatalogEntry {
        name: name.to_owned(),
        categories,
        is_always_allowed: name == "auth",
    });
    let categories = vec![("string", STRING), ("fast", FAST), ("slow", SLOW), ("dangerous", DANGEROUS)];
    Arc::new(Catalog::new(rows.to_vec(), categories))
}

/// A test request such as `get r:a w:b rw:c p:d x`. Each prefix gives the argument's access; `c:`
/// is a channel and `cp:` a channel pattern.
struct TestRequest<'a> {
    command: u32,
    words: Vec<&'a str>,
}

impl<'a> TestRequest<'a> {
    fn new(catalog: &Catalog, line: &'a str) -> TestRequest<'a> {
        let mut words = line.split(' ');
        let command = catalog.find(words.next().unwrap()).expect("a command of the catalog");
        TestRequest { command, words: words.collect() }
    }
}

impl AclRequest for TestRequest<'_> {
    fn command(&self) -> u32 {
        self.command
    }

    fn first_arg(&self) -> Option<&[u8]> {
        self.words.first().map(|word| word.as_bytes())
    }

    fn keys(&self) -> impl Iterator<Item = KeyRequirement<'_>> {
        self.words.iter().enumerate().filter_map(|(index, word)| {
            let (kind, name) = word.split_once(':')?;
            let (permission, name) = match kind {
                "r" => (KeyPermission::READ, KeyTarget::Key(name.as_bytes())),
                "w" => (KeyPermission::WRITE, KeyTarget::Key(name.as_bytes())),
                "rw" => (KeyPermission::BOTH, KeyTarget::Key(name.as_bytes())),
                "is" => (KeyPermission::default(), KeyTarget::Key(name.as_bytes())),
                "p" => (KeyPermission::READ, KeyTarget::Prefix(name.as_bytes())),
                _ => return None,
            };
            Some(KeyRequirement { position: index + 1, target: name, permission })
        })
    }

    fn channels(&self) -> impl Iterator<Item = Channel<'_>> {
        self.words.iter().enumerate().filter_map(|(index, word)| {
            let (kind, name) = word.split_once(':')?;
            let is_pattern = match kind {
                "c" => false,
                "cp" => true,
                _ => return None,
            };
            Some(Channel { position: index + 1, name: name.as_bytes(), is_pattern })
        })
    }
}

fn users_with(rules: &str) -> Users {
    let mut users = Users::new(catalog());
    let rules = merge_selectors(rules.split(' ').map(str::as_bytes)).unwrap();
    users.set(b"u", &rules).unwrap_or_else(|bad| panic!("{bad:?}"));
    users
}

fn describe(rules: &str) -> String {
    let line = users_with(rules).get(b"u").unwrap().describe();
    String::from_utf8(line).unwrap().strip_prefix("user u ").unwrap().replace(" sanitize-payload", "")
}

fn check_permission(rules: &str, line: &str) -> Result<(), PermissionError> {
    let users = users_with(rules);
    users.get(b"u").unwrap().check_permission(users.catalog(), &TestRequest::new(users.catalog(), line))
}

#[test]
fn rules_are_described_as_redis_does() {
    for (rules, expected) in [
        ("off", "off resetchannels -@all"),
        ("on nopass ~* &* +@all", "on nopass ~* &* +@all"),
        (">a", "off #ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb resetchannels -@all"),
        ("~a %R~b %W~b %W~c &x &y &x", "off ~a ~b %W~c resetchannels &x &y -@all"),
        ("~a %R~* %W~*", "off ~* resetchannels -@all"),
        ("~a %RW~*", "off ~* resetchannels -@all"),
        ("skip-sanitize-payload reset", "off resetchannels -@all"),
        ("+@string -get +GET -client|id", "off resetchannels -@all +@string +get -client|id"),
        ("+client|id +client -client", "off resetchannels -@all -client"),
        ("+select|0 +select|1 +select|0", "off resetchannels -@all +select|1 +select|0"),
        ("+@all -@dangerous -flushall +@all", "off resetchannels +@all"),
        ("(~x +get) (~y", "off resetchannels -@all"),
    ] {
        if let Some(unclosed) = rules.strip_suffix(" (~y") {
            let merged = merge_selectors(rules.split(' ').map(str::as_bytes));
            assert_eq!(merged, Err(&b"(~y"[..]), "{unclosed}");
            continue;
        }
        assert_eq!(describe(rules), expected, "{rules}");
    }
    assert_eq!(
        describe("( ~x +get ) ()"),
        "off resetchannels -@all (~x resetchannels -@all +get) (resetchannels -@all)"
    );
    assert_eq!(describe("(~x) clearselectors"), "off resetchannels -@all");
}

#[test]
fn invalid_rules_have_distinct_errors_and_change_nothing() {
    let mut users = users_with("on");
    for (rule, error) in [
        ("foo", RuleError::Syntax),
        ("+nosuch", RuleError::Unknown),
        ("-@nosuch", RuleError::Unknown),
        ("+client|nosuch", RuleError::Unknown),
        ("-select|0", RuleError::Unknown),
        ("+client|id|x", RuleError::FirstArgOfSubcommand),
        ("+get|", RuleError::Syntax),
        ("%~a", RuleError::Syntax),
        ("%RR~a", RuleError::Syntax),
        ("%R", RuleError::Syntax),
        ("~a\tb", RuleError::Syntax),
        ("<x", RuleError::NoSuchPassword),
        ("#CA978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb", RuleError::NotAHash),
        ("(on)", RuleError::Syntax),
    ] {
        let bad = users.set(b"u", &["+get", rule]).unwrap_err();
        assert_eq!((bad.rule.as_slice(), bad.error), (rule.as_bytes(), error));
        assert_eq!(users.get(b"u").unwrap().describe(), b"user u on sanitize-payload resetchannels -@all");
    }
    let after_all = |users: &mut Users, rules: [&str; 2]| users.set(b"u", &rules).unwrap_err().error;
    assert_eq!(after_all(&mut users, ["~*", "~a"]), RuleError::KeysAfterAll);
    assert_eq!(after_all(&mut users, ["&*", "&a"]), RuleError::ChannelsAfterAll);
}

#[test]
fn permissions_follow_the_rules() {
    for (rules, line, expected) in [
        ("+@all ~* &*", "flushall", Ok(())),
        ("+get", "get r:a", Err(PermissionError::Key(1))),
        ("~a", "get r:a", Err(PermissionError::Command)),
        ("+get ~a", "get r:a", Ok(())),
        ("+get %W~a", "get r:a", Err(PermissionError::Key(1))),
        ("+get %W~a", "get is:a", Ok(())),
        ("+set %W~a", "set w:a x", Ok(())),
        ("+set %W~a", "set rw:a x", Err(PermissionError::Key(1))),
        // Patterns do not combine: neither allows both reading and writing.
        ("+set %W~a* %R~*b", "set rw:ab x", Err(PermissionError::Key(1))),
        ("+get ~a*", "get r:ab r:b", Err(PermissionError::Key(2))),
        ("+get ~a*", "get p:ab", Ok(())),
        ("+get ~ab*", "get p:a", Err(PermissionError::Key(1))),
        ("+get ~a?*", "get p:ab", Err(PermissionError::Key(1))),
        ("+get ~*", "get p:", Ok(())),
        ("+client", "client|id", Ok(())),
        ("+client", "clients", Err(PermissionError::Command)),
        ("+client -client|kill", "client|kill", Err(PermissionError::Command)),
        ("+client|id", "client|id", Ok(())),
        ("+client|id", "client|kill", Err(PermissionError::Command)),
        ("+@all -@dangerous", "client|kill", Err(PermissionError::Command)),
        ("+select|0", "select 0", Ok(())),
        ("+select|0", "select 1", Err(PermissionError::Command)),
        ("+select|0", "select", Err(PermissionError::Command)),
        ("+select|0 -select", "select 0", Err(PermissionError::Command)),
        ("off", "auth x", Ok(())),
        ("+publish", "publish c:x", Err(PermissionError::Channel(1))),
        ("+publish &x*", "publish c:xy", Ok(())),
        ("+publish &x*", "publish cp:xy*", Err(PermissionError::Channel(1))),
        ("+publish &x*", "publish cp:x*", Ok(())),
        ("~a +get (~b +set)", "get r:b", Err(PermissionError::Key(1))),
        ("~a +get (~b +set)", "set w:b x", Ok(())),
        ("~a +get (~b +set)", "set w:a x", Err(PermissionError::Key(1))),
        ("~a +get (~b +set)", "flushall", Err(PermissionError::Command)),
        ("+get (+@all ~* &*)", "flushall", Ok(())),
    ] {
        assert_eq!(check_permission(rules, line), expected, "{rules}: {line}");
    }
}

#[test]
fn only_enabled_users_authenticate() {
    let authenticates =
        |rules: &str, password: &str| users_with(rules).get(b"u").unwrap().accepts_password(password.as_bytes());
    assert!(authenticates("on >a >b", "b") && !authenticates("on >a >b", "c") && !authenticates("on >a <a", "a"));
    assert!(
        authenticates("on nopass", "whatever")
            && !authenticates("on", "")
            && !authenticates(">a", "a")
            && !authenticates("on nopass >a", "b")
    );
    assert!(authenticates("on #ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb", "a"));
    let shown = format!("{:?}", users_with("on >secret"));
    assert!(!shown.contains("secret") && !shown.contains("2bb80d53"), "{shown}");
}

#[test]
fn a_file_loads_atomically() {
    let users = users_with("on >a ~x +get (~y +@all)");
    let text = users.to_text();
    let read = users.read(&text, "users.acl").unwrap();
    assert_eq!(read.to_text(), text);
    assert!(read.get(b"u").unwrap().is_same(users.get(b"u").unwrap()), "an existing user keeps its identity");
    let read = users.read(b"\r\n  user new on \n", "f").unwrap();
    assert!(read.get(b"u").is_none());
    assert_eq!(read.get(DEFAULT_USER).unwrap().describe(), b"user default on nopass sanitize-payload ~* &* +@all");
    let broken = b"user a on\nuser a off\nusr b\nuser\nuser c +nosuch ~x foo\nuser d (~x\n";
    let error = users.read(broken, "f").unwrap_err().to_string();
    assert_eq!(
        error,
        "WARNING: Duplicate user 'a' found on line 2. f:3 should start with user keyword followed by the username. \
         f:4 should start with user keyword followed by the username. \
         f:5: Error in applying operation '+nosuch': Unknown command or category name in ACL. \
         f:5: Error in applying operation number 3 (not shown: it may be a password): Syntax error. f:6: Unmatched parenthesis in selector definition.\
         WARNING: ACL errors detected, no change to the previously active ACL rules was performed"
    );
}

#[test]
fn a_recreated_user_has_a_new_identity() {
    let mut users = users_with("on");
    let first = Arc::clone(users.get(b"u").unwrap());
    users.set(b"u", &["off"]).unwrap();
    assert!(first.is_same(users.get(b"u").unwrap()));
    assert!(users.delete(b"u") && !users.delete(b"u") && !users.delete(DEFAULT_USER));
    users.set(b"u", &["on"]).unwrap();
    assert!(!first.is_same(users.get(b"u").unwrap()));
}

#[test]
fn the_log_groups_repeats_and_is_bounded() {
    let denial = |object: &str| AclDenial {
        reason: DenialReason::Key,
        context: DenialContext::TopLevel,
        object: object.into(),
        user: b"u".to_vec(),
    };
    let mut log = AclLog::default();
    log.record(denial("a"), "first".to_owned(), 1000, 2);
    log.record(denial("b"), "first".to_owned(), 2000, 2);
    log.record(denial("a"), "second".to_owned(), 61_000, 2);
    let seen = |log: &AclLog| {
        log.records().map(|r| (r.id, r.denial.object.clone(), r.count, r.last_ms, r.client.clone())).collect::<Vec<_>>()
    };
    assert_eq!(
        seen(&log),
        [(0, b"a".to_vec(), 2, 61_000, "second".to_owned()), (1, b"b".to_vec(), 1, 2000, "first".to_owned())]
    );
    log.record(denial("a"), "third".to_owned(), 121_001, 2);
    assert_eq!(
        log.records().map(|r| r.id).collect::<Vec<_>>(),
        [2, 0],
        "a repeat after more than a minute is a new entry"
    );
    assert_eq!((log.count(DenialReason::Key), log.count(DenialReason::Auth)), (4, 0));
    log.clear();
    assert_eq!(log.records().len(), 0);
}

#[test]
fn generated_passwords_have_the_requested_bits() {
    for (bits, digits) in [(1, 1), (4, 1), (5, 2), (9, 3), (256, 64), (4096, 1024)] {
        assert_eq!(generate(bits).unwrap().len(), digits);
    }
    assert_ne!(generate(256), generate(256));
}

fn rule() -> impl Strategy<Value = String> {
    let command = || {
        prop_oneof![
            Just("get"),
            Just("SET"),
            Just("client"),
            Just("client|id"),
            Just("client|kill"),
            Just("flushall"),
            Just("@all"),
            Just("@string"),
            Just("@Fast"),
            Just("@slow"),
            Just("@dangerous"),
        ]
    };
    prop_oneof![
        4 => (prop_oneof![Just('+'), Just('-')], command()).prop_map(|(sign, name)| format!("{sign}{name}")),
        1 => "\\+select\\|[01]",
        1 => "[~&][ab]\\*?",
        1 => "%(R|W|RW)~[ab]",
        1 => "(on|off|nopass|reset|resetkeys|resetchannels|resetpass|>[ab])",
    ]
}

proptest! {
    #[test]
    fn a_description_recreates_the_same_user(
        root in prop::collection::vec(rule(), 0..12),
        inner in prop::collection::vec("[+-](get|client|client\\|id|@fast|@slow)|[~&]\\(?a", 0..5),
    ) {
        let mut rules = root;
        rules.push(format!("({})", inner.join(" ")));
        let users = users_with(&rules.join(" "));
        let text = users.to_text();
        let again = Users::new(catalog()).read(&text, "f").unwrap();
        let [before, after] = [text, again.to_text()].map(|text| String::from_utf8(text).unwrap());
        prop_assert_eq!(after, before);
        for line in ["get r:a", "set w:a 1", "client|id", "client|kill", "select 0", "select 1", "flushall", "publish c:a"] {
            let line = TestRequest::new(users.catalog(), line);
            let [before, after] = [&users, &again].map(|users| users.get(b"u").unwrap().check_permission(users.catalog(), &line));
            prop_assert_eq!(before, after);
        }
    }
}
