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
    let rows = rows.map(|(name, categories)| Row { name: name.to_owned(), categories, is_free: name == "auth" });
    let categories = vec![("string", STRING), ("fast", FAST), ("slow", SLOW), ("dangerous", DANGEROUS)];
    Arc::new(Catalog::new(rows.to_vec(), categories))
}

/// A test request such as `get r:a w:b rw:c p:d x`. Each prefix gives the argument's access; `c:`
/// is a channel and `cp:` a channel pattern.
struct Line<'a> {
    command: u32,
    words: Vec<&'a str>,
}

impl<'a> Line<'a> {
    fn new(catalog: &Catalog, line: &'a str) -> Line<'a> {
        let mut words = line.split(' ');
        let command = catalog.find(words.next().unwrap()).expect("a command of the catalog");
        Line { command, words: words.collect() }
    }
}

impl Attempt for Line<'_> {
    fn command(&self) -> u32 {
        self.command
    }

    fn first_word(&self) -> Option<&[u8]> {
        self.words.first().map(|word| word.as_bytes())
    }

    fn keys(&self) -> impl Iterator<Item = Wanted<'_>> {
        self.words.iter().enumerate().filter_map(|(at, word)| {
            let (kind, name) = word.split_once(':')?;
            let (need, name) = match kind {
                "r" => (Need::READ, Target::Key(name.as_bytes())),
                "w" => (Need::WRITE, Target::Key(name.as_bytes())),
                "rw" => (Need::BOTH, Target::Key(name.as_bytes())),
                "is" => (Need::default(), Target::Key(name.as_bytes())),
                "p" => (Need::READ, Target::Prefix(name.as_bytes())),
                _ => return None,
            };
            Some(Wanted { place: at + 1, target: name, need })
        })
    }

    fn channels(&self) -> impl Iterator<Item = Channel<'_>> {
        self.words.iter().enumerate().filter_map(|(at, word)| {
            let (kind, name) = word.split_once(':')?;
            let is_pattern = match kind {
                "c" => false,
                "cp" => true,
                _ => return None,
            };
            Some(Channel { place: at + 1, name: name.as_bytes(), is_pattern })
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

fn may(rules: &str, line: &str) -> Result<(), Refused> {
    let users = users_with(rules);
    users.get(b"u").unwrap().may(users.catalog(), &Line::new(users.catalog(), line))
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
fn wrong_rules_are_told_apart_and_change_nothing() {
    let mut users = users_with("on");
    for (rule, why) in [
        ("foo", RuleError::Syntax),
        ("+nosuch", RuleError::Unknown),
        ("-@nosuch", RuleError::Unknown),
        ("+client|nosuch", RuleError::Unknown),
        ("-select|0", RuleError::Unknown),
        ("+client|id|x", RuleError::FirstWordOfSubcommand),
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
        assert_eq!((bad.rule.as_slice(), bad.why), (rule.as_bytes(), why));
        assert_eq!(users.get(b"u").unwrap().describe(), b"user u on sanitize-payload resetchannels -@all");
    }
    let after_all = |users: &mut Users, rules: [&str; 2]| users.set(b"u", &rules).unwrap_err().why;
    assert_eq!(after_all(&mut users, ["~*", "~a"]), RuleError::KeysAfterAll);
    assert_eq!(after_all(&mut users, ["&*", "&a"]), RuleError::ChannelsAfterAll);
}

#[test]
fn rights_are_those_of_the_rules() {
    for (rules, line, expected) in [
        ("+@all ~* &*", "flushall", Ok(())),
        ("+get", "get r:a", Err(Refused::Key(1))),
        ("~a", "get r:a", Err(Refused::Command)),
        ("+get ~a", "get r:a", Ok(())),
        ("+get %W~a", "get r:a", Err(Refused::Key(1))),
        ("+get %W~a", "get is:a", Ok(())),
        ("+set %W~a", "set w:a x", Ok(())),
        ("+set %W~a", "set rw:a x", Err(Refused::Key(1))),
        // Patterns do not combine: neither allows both reading and writing.
        ("+set %W~a* %R~*b", "set rw:ab x", Err(Refused::Key(1))),
        ("+get ~a*", "get r:ab r:b", Err(Refused::Key(2))),
        ("+get ~a*", "get p:ab", Ok(())),
        ("+get ~ab*", "get p:a", Err(Refused::Key(1))),
        ("+get ~a?*", "get p:ab", Err(Refused::Key(1))),
        ("+get ~*", "get p:", Ok(())),
        ("+client", "client|id", Ok(())),
        ("+client", "clients", Err(Refused::Command)),
        ("+client -client|kill", "client|kill", Err(Refused::Command)),
        ("+client|id", "client|id", Ok(())),
        ("+client|id", "client|kill", Err(Refused::Command)),
        ("+@all -@dangerous", "client|kill", Err(Refused::Command)),
        ("+select|0", "select 0", Ok(())),
        ("+select|0", "select 1", Err(Refused::Command)),
        ("+select|0", "select", Err(Refused::Command)),
        ("+select|0 -select", "select 0", Err(Refused::Command)),
        ("off", "auth x", Ok(())),
        ("+publish", "publish c:x", Err(Refused::Channel(1))),
        ("+publish &x*", "publish c:xy", Ok(())),
        ("+publish &x*", "publish cp:xy*", Err(Refused::Channel(1))),
        ("+publish &x*", "publish cp:x*", Ok(())),
        ("~a +get (~b +set)", "get r:b", Err(Refused::Key(1))),
        ("~a +get (~b +set)", "set w:b x", Ok(())),
        ("~a +get (~b +set)", "set w:a x", Err(Refused::Key(1))),
        ("~a +get (~b +set)", "flushall", Err(Refused::Command)),
        ("+get (+@all ~* &*)", "flushall", Ok(())),
    ] {
        assert_eq!(may(rules, line), expected, "{rules}: {line}");
    }
}

#[test]
fn a_password_lets_in_only_who_is_on() {
    let admits = |rules: &str, password: &str| users_with(rules).get(b"u").unwrap().admits(password.as_bytes());
    assert!(admits("on >a >b", "b") && !admits("on >a >b", "c") && !admits("on >a <a", "a"));
    assert!(admits("on nopass", "whatever") && !admits("on", "") && !admits(">a", "a") && !admits("on nopass >a", "b"));
    assert!(admits("on #ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb", "a"));
    let shown = format!("{:?}", users_with("on >secret"));
    assert!(!shown.contains("secret") && !shown.contains("2bb80d53"), "{shown}");
}

#[test]
fn a_file_is_taken_whole_or_not_at_all() {
    let users = users_with("on >a ~x +get (~y +@all)");
    let text = users.to_text();
    let read = users.read(&text, "users.acl").unwrap();
    assert_eq!(read.to_text(), text);
    assert!(read.get(b"u").unwrap().is_same(users.get(b"u").unwrap()), "an existing user keeps its identity");
    let read = users.read(b"\r\n  user new on \n", "f").unwrap();
    assert!(read.get(b"u").is_none());
    assert_eq!(read.get(DEFAULT_USER).unwrap().describe(), b"user default on nopass sanitize-payload ~* &* +@all");
    let broken = b"user a on\nuser a off\nusr b\nuser\nuser c +nosuch ~x foo\nuser d (~x\n";
    let why = users.read(broken, "f").unwrap_err().to_string();
    assert_eq!(
        why,
        "WARNING: Duplicate user 'a' found on line 2. f:3 should start with user keyword followed by the username. \
         f:4 should start with user keyword followed by the username. \
         f:5: Error in applying operation '+nosuch': Unknown command or category name in ACL. \
         f:5: Error in applying operation number 3 (not shown: it may be a password): Syntax error. f:6: Unmatched parenthesis in selector definition.\
         WARNING: ACL errors detected, no change to the previously active ACL rules was performed"
    );
}

#[test]
fn one_who_was_deleted_is_not_the_next_of_that_name() {
    let mut users = users_with("on");
    let first = Arc::clone(users.get(b"u").unwrap());
    users.set(b"u", &["off"]).unwrap();
    assert!(first.is_same(users.get(b"u").unwrap()));
    assert!(users.delete(b"u") && !users.delete(b"u") && !users.delete(DEFAULT_USER));
    users.set(b"u", &["on"]).unwrap();
    assert!(!first.is_same(users.get(b"u").unwrap()));
}

#[test]
fn the_log_counts_what_comes_again_and_stays_short() {
    let refusal = |object: &str| Refusal {
        reason: Reason::Key,
        context: Context::TopLevel,
        object: object.into(),
        user: b"u".to_vec(),
    };
    let mut log = Log::default();
    log.note(refusal("a"), "first".to_owned(), 1000, 2);
    log.note(refusal("b"), "first".to_owned(), 2000, 2);
    log.note(refusal("a"), "second".to_owned(), 61_000, 2);
    let seen = |log: &Log| {
        log.records()
            .map(|r| (r.id, r.refusal.object.clone(), r.count, r.last_ms, r.client.clone()))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        seen(&log),
        [(0, b"a".to_vec(), 2, 61_000, "second".to_owned()), (1, b"b".to_vec(), 1, 2000, "first".to_owned())]
    );
    log.note(refusal("a"), "third".to_owned(), 121_001, 2);
    assert_eq!(log.records().map(|r| r.id).collect::<Vec<_>>(), [2, 0], "a repeat after more than a minute is a new entry");
    assert_eq!((log.count(Reason::Key), log.count(Reason::Auth)), (4, 0));
    log.clear();
    assert_eq!(log.records().len(), 0);
}

#[test]
fn passwords_have_the_bits_asked_for() {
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
    fn a_description_makes_the_same_user_again(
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
            let line = Line::new(users.catalog(), line);
            let [before, after] = [&users, &again].map(|users| users.get(b"u").unwrap().may(users.catalog(), &line));
            prop_assert_eq!(before, after);
        }
    }
}
