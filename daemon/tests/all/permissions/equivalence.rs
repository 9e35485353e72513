//! A rule gives the same access to keys through Redis's commands, Corering's own commands and the
//! library, and no more than it gives in Redis.

use std::collections::BTreeSet;
use std::time::Duration;

use corering_connect::op::{Action, Op};
use corering_connect::status::corering_status::CORERING_ERROR_DENIED;
use corering_connect::{ConnectOptions, Connection, Result, Transaction};
use corering_engine::{Expiry, Keyspace, LoadOrder, ScanRange, WatchKeys, WriteOptions};

use super::{start, text};
use crate::common::redis::Redis;
use crate::common::{Client, Server};

const MAIN: Keyspace = Keyspace::DEFAULT;
const GET: &str = "GET k";
const SET: &str = "SET k v";
const DEL: &str = "DEL k";
const SCAN: &str = "SCAN 0";

/// Corering's commands on ordinary keys, and the Redis commands that give the same access.
const EXTENSIONS: [(&str, &[&str]); 15] = [
    ("tx.get id k", &[GET]),
    ("tx.getforupdate id k", &[GET, SET]),
    ("tx.scan id", &[GET, SCAN]),
    ("tx.set id k v", &[SET]),
    ("tx.del id k", &[DEL]),
    ("tx.prepare id name", &[SET]),
    ("tx.commitprepared name", &[SET]),
    ("tx.rollbackprepared name", &[SET]),
    ("key.put k v", &[SET]),
    ("key.seq k v", &[SET]),
    ("key.watch k", &[GET]),
    ("key.watch k PREFIX", &[GET, SCAN]),
    ("cache.get k", &[GET]),
    ("cache.fill k 1 v", &[SET]),
    ("cache.invalidate k", &[DEL]),
];
/// These have data of their own.
const OWN_FAMILIES: [&str; 5] = ["mq.", "saga.", "lock.", "session.", "read."];
/// These reach no value, or only through a command that is checked itself. `CACHE.LIMIT` has a test of its own.
const WITHOUT_VALUES: &str = "tx.begin tx.call tx.commit tx.fate tx.guard tx.info tx.prepared tx.release tx.rollback \
    tx.rollbackto tx.savepoint key.progress key.session key.unwatch cache.abandon cache.limit cache.stats";

fn names(client: &mut Client, line: &str) -> BTreeSet<String> {
    client.cmd(line).as_array().unwrap().iter().map(text).collect()
}

/// Rules that are built from each of a server's categories.
pub fn rules_of(server: &mut Client) -> Vec<String> {
    let categories = names(server, "ACL CAT");
    let by_category =
        categories.iter().flat_map(|it| [format!("+@{it}"), format!("+@read +@{it}"), format!("+@all -@{it}")]);
    let by_command = ["get", "set", "del", "scan"].map(|it| format!("+@all -{it}"));
    let by_key = ["%R~* +@all", "%W~* +@all", "~other +@all"].map(String::from);
    by_category.chain(by_command).map(|rules| format!("~* {rules}")).chain(by_key).collect()
}

pub fn allows(client: &mut Client, lines: &[&str]) -> bool {
    lines.iter().all(|line| {
        let reply = client.cmd(&format!("ACL DRYRUN u {line}"));
        assert!(!reply.is_error(), "{line}: {reply:?}");
        text(&reply) == "OK"
    })
}

fn connect(server: &Server) -> Connection {
    let mut options = ConnectOptions::default();
    options.timeout = Duration::from_secs(90);
    Connection::connect(&format!("corering://u:x@127.0.0.1:{}", server.port), options).unwrap()
}

fn is_allowed(result: Result<()>) -> bool {
    result.inspect_err(|error| assert_eq!(error.status, CORERING_ERROR_DENIED, "{error}")).is_ok()
}

fn in_transaction<T>(db: &Connection, call: impl FnOnce(&Transaction) -> Result<T>) -> Result<()> {
    let tx = db.begin(Default::default())?;
    let result = call(&tx).map(drop);
    tx.abandon();
    result
}

#[test]
fn own_commands_give_no_more_access_than_the_rule_gives_in_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let ((_server, mut ours), mut redis) = (start(), redis.client());
    let mut listed = BTreeSet::from_iter(WITHOUT_VALUES.split(' ').map(String::from));
    listed.extend(EXTENSIONS.iter().map(|(line, _)| line.split(' ').next().unwrap().to_owned()));
    let mut own = names(&mut ours, "COMMAND LIST");
    own.retain(|name| name.contains('.') && !OWN_FAMILIES.iter().any(|family| name.starts_with(family)));
    assert_eq!(own, listed);
    for rules in rules_of(&mut redis) {
        [&mut ours, &mut redis].into_iter().for_each(|it| it.ok(&format!("ACL SETUSER u reset {rules}")));
        for (line, equivalents) in EXTENSIONS {
            assert!(!allows(&mut ours, &[line]) || allows(&mut redis, equivalents), "{rules}: {line}");
        }
    }
    for (line, _) in EXTENSIONS {
        let name = line.split(' ').next().unwrap();
        let by_category = name.starts_with("cache.").then(|| "+@cache".to_owned());
        for rules in [format!("+{name}"), "+@read +@write".to_owned()].into_iter().chain(by_category) {
            ours.ok(&format!("ACL SETUSER u reset ~* {rules}"));
            assert!(allows(&mut ours, &[line]), "{rules}: {line}");
        }
    }
}

#[test]
fn own_admin_commands_reach_all_keys_only_if_the_rule_allows_that_in_redis() {
    // Whoever has an invitation can join, and gets all keys. A limit can evict them.
    let commands =
        [("CLUSTER INVITE", "SYNC"), ("CLUSTER START", "SYNC"), ("CACHE.LIMIT 0 NONE", "CONFIG SET maxmemory 1")];
    let Some(redis) = Redis::start(&[]) else { return };
    let ((_server, mut ours), mut redis) = (start(), redis.client());
    let own = &names(&mut ours, "COMMAND LIST") - &names(&mut redis, "COMMAND LIST");
    let mut admin = &own & &names(&mut ours, "ACL CAT admin");
    let without_keys = ["cluster|lead", "cluster|remove", "sentinel|failover", "session.kill"];
    admin.retain(|name| !without_keys.contains(&&**name));
    assert_eq!(Vec::from_iter(admin), ["cache.limit", "cluster|invite", "cluster|start"]);
    let by_command = ["+cluster", "+@all -@dangerous +cluster", "+@all -sync", "+@all -config"].map(String::from);
    for rules in rules_of(&mut redis).into_iter().chain(by_command) {
        [&mut ours, &mut redis].into_iter().for_each(|it| it.ok(&format!("ACL SETUSER u reset {rules}")));
        for (line, equivalent) in commands {
            assert!(!allows(&mut ours, &[line]) || allows(&mut redis, &[equivalent]), "{rules}: {line}");
        }
    }
    for rules in ["+@admin", "+cluster|invite +cluster +cluster|start +cache.limit"] {
        ours.ok(&format!("ACL SETUSER u reset {rules}"));
        assert!(allows(&mut ours, &commands.map(|(line, _)| line)), "{rules}");
    }
}

#[test]
fn library_calls_give_the_access_that_the_rule_gives_in_redis() {
    type Call = fn(&Connection) -> Result<()>;
    let calls: [(&[&str], Call); 14] = [
        (&[GET], |db| db.get(MAIN, b"k").map(drop)),
        (&[GET], |db| db.multi_get(None, MAIN, &[b"k"]).map(drop)),
        (&[GET], |db| db.get_at(Some(&db.snapshot()?), MAIN, b"k").map(drop)),
        (&[GET], |db| in_transaction(db, |tx| tx.get(MAIN, b"k"))),
        (&[GET], |db| db.watch_selection(MAIN, WatchKeys::One(b"k".to_vec()).into(), Default::default()).map(drop)),
        (&[GET, SCAN], |db| {
            db.watch_selection(MAIN, WatchKeys::Prefix(b"k".to_vec()).into(), Default::default()).map(drop)
        }),
        (&[GET, SET], |db| in_transaction(db, |tx| tx.get_for_update(MAIN, b"k").wait())),
        (&[GET, SCAN], |db| db.count(None, ScanRange::prefix(MAIN, b"k"), 1).map(drop)),
        (&[SET], |db| db.put(MAIN, b"k", b"1", WriteOptions::default()).wait().map(drop)),
        (&[SET], |db| db.rollback_prepared("name").wait().map(drop)),
        (&[SET], |db| {
            let mut load = db.load(LoadOrder::Unsorted)?;
            load.put(MAIN, b"k", b"1", Expiry::NEVER)?;
            load.commit().map(drop)
        }),
        (&["INCRBY k 1"], |db| db.incr(MAIN, b"k", 1, WriteOptions::default()).wait().map(drop)),
        (&[DEL], |db| db.delete(MAIN, b"k", WriteOptions::default()).wait().map(drop)),
        (&[DEL], |db| {
            db.delete_range_guarded(ScanRange::prefix(MAIN, b"k"), Vec::new(), WriteOptions::default()).wait().map(drop)
        }),
    ];
    let Some(redis) = Redis::start(&[]) else { return };
    let ((server, mut ours), mut redis) = (start(), redis.client());
    for rules in rules_of(&mut redis) {
        redis.ok(&format!("ACL SETUSER u reset {rules}"));
        ours.ok(&format!("ACL SETUSER u reset on nopass {rules} +calls +tx.begin"));
        let db = connect(&server);
        for (at, (equivalents, call)) in calls.iter().enumerate() {
            let (is_ours, is_theirs) = (is_allowed(call(&db)), allows(&mut redis, equivalents));
            // These four also need a command of their own, which the rule may lack.
            assert!(is_ours == is_theirs || is_theirs && [4, 5, 6, 9].contains(&at), "{rules}: call {at}: {is_ours}");
        }
    }
}

#[test]
fn the_library_shows_a_collection_only_to_a_user_who_may_dump_it() {
    let (server, mut admin) = start();
    for (rules, may_read) in [("-dump", false), ("", true)] {
        admin.ok(&format!("ACL SETUSER u reset on nopass ~* +@all {rules}"));
        let db = connect(&server);
        let watch = db.watch_selection(MAIN, WatchKeys::One(b"h".to_vec()).into(), Default::default()).unwrap();
        admin.integer(&format!("HSET h card 4111{rules}"));
        let get = Op { keyspace: MAIN, key: b"h".to_vec(), action: Action::Get };
        let gets = [
            db.get(MAIN, b"h").map(drop),
            db.multi_get(None, MAIN, &[b"a", b"b", b"h"]).map(drop),
            db.get_at(Some(&db.snapshot().unwrap()), MAIN, b"h").map(drop),
            db.apply(get, Vec::new(), WriteOptions::default()).wait().map(drop),
            in_transaction(&db, |tx| tx.get(MAIN, b"h")),
            in_transaction(&db, |tx| tx.get_for_update(MAIN, b"h").wait()),
        ];
        assert_eq!(gets.map(is_allowed), [may_read; 6]);
        let entry = db.cursor(None, ScanRange::all(MAIN)).unwrap().entries().next().unwrap().unwrap();
        assert_eq!((&entry.key[..], entry.value.bytes.is_empty()), (&b"h"[..], !may_read));
        let update = watch.wait_update(None).unwrap().unwrap();
        assert_eq!(format!("{update:?}").contains("52, 49, 49, 49"), may_read, "{update:?}");
    }
}
