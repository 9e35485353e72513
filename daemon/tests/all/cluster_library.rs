//! The library and `TX.*` on real nodes with several groups (docs/connect.md). The keys `a` to `d` are
//! in four groups.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use corering_connect::op::{Action, Applied, Op};
use corering_connect::status::corering_status::*;
use corering_connect::{Batch, ConnectOptions, Connection, Result, Transaction, Watch, Write};
use corering_engine::replication::ReadLevel;
use corering_engine::{
    CommitTs, Expiry, Fate, Keyspace, ScanRange, TransactionOptions, Update, UpdateResult, Value, WatchKeys,
    WatchOptions, What, parse_integer,
};

use crate::cluster_groups::{TAGS, admin, expect, grow, text, three_nodes};
use crate::common::cluster::Cluster;
use crate::common::{Client, Server, SetOnDrop, until};

const MAIN: Keyspace = Keyspace::DEFAULT;
const COUNTERS: Keyspace = Keyspace(1);
const PATIENCE: Duration = Duration::from_secs(90);

fn connect(cluster: &Cluster, login: &str, read_level: ReadLevel) -> Connection {
    let mut options = ConnectOptions::default();
    (options.timeout, options.read_level) = (PATIENCE, read_level);
    Connection::connect(&format!("corering://{login}127.0.0.1:{}", cluster.port(0)), options).unwrap()
}

fn one_grown_node() -> Cluster {
    let mut cluster = Cluster::unstarted(&["--groups-per-node", "4", "--segment-bytes", "1mb"]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    grow(&cluster);
    cluster
}

fn number(value: Option<Value>) -> i64 {
    value.map_or(0, |value| parse_integer(&value.bytes).unwrap())
}

pub fn incr(key: &str, by: i64, keyspace: Keyspace) -> Write<'_> {
    Write::Update { keyspace, key: key.as_bytes(), update: Update::Incr { by, expiry: Expiry::NEVER }, session: None }
}

fn watch_counters(db: &Connection, from: Option<CommitTs>) -> Result<Watch> {
    db.watch_selection(COUNTERS, WatchKeys::Prefix(Vec::new()).into(), WatchOptions { from, ..Default::default() })
}

/// Each round adds three to each counter: twice in a pipeline, and once in a batch over all groups.
fn count(db: &Connection, round: i64) {
    let queued = [1, 2].map(|step| {
        let op = |key: &str| Op {
            keyspace: COUNTERS,
            key: key.into(),
            action: Action::Incr { by: 1, expiry: Expiry::NEVER },
        };
        TAGS.map(|key| (step, db.pipeline(op(key), Vec::new(), Default::default())))
    });
    db.kick();
    for (step, call) in queued.into_iter().flatten() {
        assert_eq!(call.wait().unwrap(), Applied::Number(3 * round + step));
    }
    let mut batch = Batch::default();
    (0..4).for_each(|at| _ = batch.push(&incr(TAGS[(at + round as usize) % 4], 1, COUNTERS)));
    let committed = db.write_batch(&batch, Vec::new(), Default::default()).wait().unwrap();
    assert_eq!(committed.results, vec![UpdateResult::Number(3 * round + 3); 4]);
}

fn transfer(db: &Connection, round: i64, receipts: &str) {
    let run = |tx: &Transaction| {
        let keys = [0, 1, 2, 3].map(|at| TAGS[(at + round as usize) % 4].as_bytes());
        let balances = keys.iter().map(|key| tx.get(MAIN, key).map(number)).collect::<Result<Vec<_>>>()?;
        assert_eq!(balances.iter().sum::<i64>(), 0, "even an attempt that fails reads one state");
        tx.put(MAIN, keys[0], (balances[0] - round).to_string().as_bytes())?;
        tx.put(MAIN, keys[3], (balances[3] + round).to_string().as_bytes())?;
        tx.write(incr(receipts, 1, Keyspace(2)))
    };
    db.transact(Default::default(), run).unwrap();
    assert_eq!(number(db.get(Keyspace(2), receipts.as_bytes()).unwrap()), round + 1);
}

fn audit(db: &Connection, _round: i64) {
    assert_eq!(db.multi_get(None, MAIN, &TAGS.map(str::as_bytes)).unwrap().into_iter().map(number).sum::<i64>(), 0);
    loop {
        let cursor = db.cursor(None, ScanRange::all(MAIN));
        match cursor.and_then(|it| it.entries().map(|entry| Ok(number(Some(entry?.value)))).sum::<Result<i64>>()) {
            Ok(sum) => return assert_eq!(sum, 0),
            // An iterator ends with the leader of any group.
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    }
}

#[test]
fn a_connected_program_loses_and_repeats_nothing_while_the_cluster_grows_splits_and_fails_over() {
    let (mut cluster, is_over, rounds) = (three_nodes(), &AtomicBool::new(false), [0; 4].map(AtomicI64::new));
    let db = &connect(&cluster, "", ReadLevel::Strong);
    let (watch, seen) = (watch_counters(db, None).unwrap(), [0; 4].map(AtomicI64::new));
    let observe = |wait| {
        let Some(update) = watch.wait_update(Some(wait)).unwrap() else { return };
        for change in update.event.changes {
            let at = TAGS.iter().position(|key| key.as_bytes() == change.key).unwrap();
            let What::Put { value, .. } = &change.what else { panic!("{change:?}") };
            assert_eq!(parse_integer(value), Some(seen[at].fetch_add(1, SeqCst) + 1));
        }
    };
    let workloads: [fn(&Connection, i64); 4] =
        [count, audit, |db, round| transfer(db, round, "a"), |db, round| transfer(db, round, "b")];
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(is_over);
        for (workload, rounds) in workloads.iter().zip(&rounds) {
            scope.spawn(move || {
                while !is_over.load(SeqCst) {
                    workload(db, rounds.load(SeqCst));
                    rounds.fetch_add(1, SeqCst);
                    std::thread::sleep(Duration::from_millis(100));
                }
            });
        }
        scope.spawn(|| {
            while !is_over.load(SeqCst) {
                observe(Duration::from_millis(100))
            }
        });
        let await_progress = || {
            for (rounds, before) in rounds.each_ref().map(|rounds| (rounds, rounds.load(SeqCst))) {
                until("each workload goes on", || rounds.load(SeqCst) > before + 1);
            }
        };
        await_progress();
        grow(&cluster);
        await_progress();
        // The cluster is balanced, so this node leads a data group too.
        let leader = cluster.leader();
        cluster.nodes[leader].take().unwrap().kill();
        await_progress();
        cluster.start(leader, &[]);
    });
    let total = 3 * rounds[0].load(SeqCst);
    until("the watch has every change", || {
        observe(Duration::ZERO);
        seen.iter().all(|seen| seen.load(SeqCst) == total)
    });
    let follower = connect(&cluster, "", ReadLevel::Own);
    assert_eq!(TAGS.map(|key| number(follower.get(COUNTERS, key.as_bytes()).unwrap())), [total; 4]);
}

/// `@` is a transaction, and `#` a key.
const STEPS: &str = "GET @ #|GETFORUPDATE @ #|SET @ # x|SET @ # y NX GET|SET @ # z XX|DEL @ # #|SAVEPOINT @|SAVEPOINT @|\
    ROLLBACKTO @ 1|ROLLBACKTO @ 2|ROLLBACKTO @ 3|RELEASE @ 2|RELEASE @ 4|SCAN @|SCAN @ AFTER # LIMIT 2|SCAN @ TO # REVERSE|\
    CALL @ MQ.SEND # hello|CALL @ SAGA.BARRIER # ACTION";

#[test]
fn interactive_transactions_over_groups_reply_as_a_standalone_server_does() {
    let (cluster, standalone) = (one_grown_node(), Server::start(&[]));
    let (mut clients, mut rng) = ([Client::connect(cluster.port(0)), standalone.client()], fastrand::Rng::with_seed(0));
    let steps = Vec::from_iter(STEPS.split('|'));
    for options in ["", " ISOLATION SNAPSHOT", " READONLY", ""].repeat(3) {
        let ids = clients.each_mut().map(|client| client.text(&format!("TX.BEGIN{options}")));
        let mut history = Vec::new();
        for _ in 0..40 {
            let words = steps[rng.usize(..steps.len())].split(' ');
            let words = words.map(|word| word.replace('#', &rng.char('a'..='h').to_string()));
            let step = format!("TX.{}", Vec::from_iter(words).join(" "));
            let [grown, expected] = [0, 1].map(|at| text(&clients[at].cmd(&step.replace('@', &ids[at]))));
            history.push(step);
            assert_eq!(grown, expected, "{options}: {history:?}");
        }
        let [grown, expected] = [0, 1].map(|at| {
            clients[at].integer(&format!("TX.COMMIT {}", ids[at]));
            text(&clients[at].cmd("MGET a b c d e f g h"))
        });
        assert_eq!(grown, expected);
    }
    until("the same queues exist", || clients[0].cmd("MQ.LIST") == clients[1].cmd("MQ.LIST"));
    let [client, _] = &mut clients;
    let [joins, returns, scans, reads] = ["", "", "", " READONLY"].map(|it| client.text(&format!("TX.BEGIN{it}")));
    let lines = format!(
        "
        FLUSHDB => OK
        MSET a 1 b 1 => OK
        TX.GET {joins} a => 1
        TX.GET {returns} {{a}}other => Null
        TX.GET {reads} a => 1
        MSET a 2 b 2 => OK
        TX.GET {joins} b => CONFLICT…
        TX.GET {returns} b => 2
        TX.GET {returns} a => CONFLICT…
        TX.SCAN {reads} => a 1 b 1
        TX.SCAN {scans} => a 2 b 2
        TX.SET {scans} a 3 => OK
        SET c phantom => OK
        TX.COMMIT {scans} => CONFLICT…
        GET a => 2"
    );
    expect(client, &lines);
}

#[test]
fn a_reported_outcome_is_final_and_a_timeout_frees_the_keys_in_all_groups() {
    let cluster = one_grown_node();
    let db = connect(&cluster, "", ReadLevel::Strong);
    let increment = || {
        let tx = db.begin(Default::default()).unwrap();
        TAGS.iter().for_each(|key| _ = tx.write(incr(key, 1, MAIN)).unwrap());
        tx
    };
    let mut commits = 0;
    for _ in 0..10 {
        let tx = increment();
        let commit = tx.commit();
        let fate = db.fate(tx.id()).wait().unwrap();
        assert_eq!(fate, commit.wait().map_or(Fate::NotCommitted, |it| Fate::Committed(it.version)));
        commits += i64::from(fate != Fate::NotCommitted);
    }
    assert!(commits > 0);

    let mut timeout = Duration::from_millis(250);
    let idle = loop {
        timeout *= 2;
        let tx = db.begin(TransactionOptions { timeout, ..Default::default() }).unwrap();
        match [b"a", b"b"].iter().try_for_each(|key| tx.get_for_update(COUNTERS, *key).wait().map(drop)) {
            Ok(()) => break tx,
            Err(error) => assert!(timeout < PATIENCE, "{error}"),
        }
    };
    let unused = db.begin(Default::default()).unwrap();
    assert_eq!(db.fate(unused.id()).wait().unwrap(), Fate::NotCommitted);
    let committed = unused.put(MAIN, TAGS[0].as_bytes(), b"-1").and_then(|()| unused.commit().wait());
    assert_eq!(committed.unwrap_err().status, CORERING_ERROR_TRANSACTION_ENDED);
    let late = increment();
    assert_eq!(db.fate(late.id()).wait().unwrap(), Fate::NotCommitted);
    assert_eq!(late.commit().wait().unwrap_err().status, CORERING_ERROR_TRANSACTION_ENDED);
    assert_eq!(TAGS.map(|key| number(db.get(MAIN, key.as_bytes()).unwrap())), [commits; 4]);

    let mut batch = Batch::default();
    TAGS.iter().for_each(|key| _ = batch.push(&incr(key, 1, COUNTERS)));
    until("the key locks are free", || db.write_batch(&batch, Vec::new(), Default::default()).wait().is_ok());
    assert_eq!(idle.commit().wait().unwrap_err().status, CORERING_ERROR_TRANSACTION_TOO_OLD);
}

fn check_permissions(cluster: &Cluster) {
    Client::connect(cluster.port(0)).ok("ACL SETUSER app on >secret ~a +@all");
    let db = connect(cluster, "app:secret@", ReadLevel::Strong);
    let (mut batch, tx) = (Batch::default(), db.begin(Default::default()).unwrap());
    tx.get(MAIN, b"a").unwrap();
    batch.push(&incr("a", 1, MAIN)).push(&incr("b", 1, MAIN));
    let refused = [
        db.get(MAIN, b"b").err(),
        db.multi_get(None, MAIN, &[b"a", b"b"]).err(),
        db.write_batch(&batch, Vec::new(), Default::default()).wait().err(),
        db.cursor(None, ScanRange::all(MAIN)).err(),
        tx.put(MAIN, b"b", b"1").err(),
        db.commit_prepared("any").wait().err(),
    ];
    assert_eq!(refused.map(|error| error.map(|it| it.status)), [Some(CORERING_ERROR_DENIED); 6]);
    // A data group's connection, and its transaction, end with the permission.
    tx.put(MAIN, b"a", b"100").unwrap();
    Client::connect(cluster.port(0)).ok("ACL SETUSER app resetkeys");
    assert!(tx.commit().wait().is_err());
    assert_eq!(db.get(MAIN, b"a").unwrap_err().status, CORERING_ERROR_DENIED);
}

#[test]
fn a_restore_into_one_database_keeps_the_outcomes_of_all_groups() {
    let mut cluster = Cluster::unstarted(&["--groups-per-node", "4"]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    let commit = |key: &str| {
        let db = connect(&cluster, "", ReadLevel::Strong);
        let tx = db.begin(TransactionOptions::default()).unwrap();
        tx.put(MAIN, key.as_bytes(), b"1").unwrap();
        tx.commit().wait().unwrap();
        tx.id()
    };
    until("commands outlive its engine", || cluster.logs().contains("now apply to all nodes"));
    // The splits leave this outcome in every group.
    let mut ids = vec![commit("early")];
    grow(&cluster);
    ids.extend(TAGS.map(commit));
    let [backup, restored] = ["backup", "restored"].map(|name| cluster.dir(0).with_file_name(name));
    admin(&cluster, &["backup", backup.to_str().unwrap()]);
    crate::group_operations::tool(0, &["restore"], &[&backup, &restored]);
    crate::group_operations::tool(0, &["check"], &[&restored]);
    let server = Server::start_in(&restored, &[]);
    let db = Connection::connect(&format!("corering://127.0.0.1:{}", server.port), ConnectOptions::default()).unwrap();
    for id in ids {
        assert!(matches!(db.fate(id).wait(), Ok(Fate::Committed(_))), "{id:?}");
    }
}

#[test]
fn a_split_waits_for_a_prepared_transaction_and_says_so_while_others_commit() {
    let cluster = one_grown_node();
    let mut client = Client::connect(cluster.port(0));
    let id = client.text("TX.BEGIN");
    expect(&mut client, &format!("TX.SET {id} b 1 => OK\nTX.PREPARE {id} held => OK"));
    let port = cluster.port(0).to_string();
    let printed = cluster.dir(0).with_file_name("split.out");
    let mut split = std::process::Command::new(env!("CARGO_BIN_EXE_corering"));
    split.args(["cluster", "split", "0", "--port", &port]).stdout(std::fs::File::create(&printed).unwrap());
    let split = std::thread::spawn(move || split.output().unwrap());
    let mut count = 0;
    crate::common::until("the log and the tools name the cause", || {
        // Unlike EXEC, this is not repeated after a refused prepare.
        let id = client.text("TX.BEGIN");
        count += 1;
        client.ok(&format!("TX.SET {id} {{b}}{count} 1"));
        client.integer(&format!("TX.COMMIT {id}"));
        let has_cause = |text: String| text.contains("group 0 cannot split until its prepared transactions");
        has_cause(cluster.logs())
            && has_cause(std::fs::read_to_string(&printed).unwrap())
            && [&["cluster"][..], &["cluster", "balance", "--dry"]]
                .iter()
                .all(|it| cluster.run(it).is_ok_and(has_cause))
    });
    client.integer("TX.COMMITPREPARED held");
    assert!(split.join().unwrap().status.success());
    expect(&mut client, "GET b => 1");
}

#[test]
fn prepared_transactions_snapshots_and_permissions_span_groups() {
    let mut cluster = one_grown_node();
    let db = connect(&cluster, "", ReadLevel::Strong);
    check_permissions(&cluster);
    let prepare = |name: &str, keys: &[&str]| {
        let tx = db.begin(Default::default())?;
        keys.iter().try_for_each(|key| tx.write(incr(key, 1, MAIN)).map(drop))?;
        tx.prepare(name).wait()
    };
    prepare("library", &["a", "b"]).unwrap();
    assert_eq!(prepare("library", &["c"]).unwrap_err().status, CORERING_ERROR_WRONG_STATE);
    let mut client = Client::connect(cluster.port(0));
    let id = client.text("TX.BEGIN");
    expect(&mut client, &format!("TX.SET {id} c 1 => OK\nTX.SET {id} d 1 => OK\nTX.PREPARE {id} resp => OK"));
    cluster.nodes[0].take().unwrap().kill();
    cluster.start(0, &[]);

    let listed = Vec::from_iter(db.prepared().wait().unwrap().into_iter().map(|it| (it.name, it.writes)));
    assert_eq!(listed, [("library".into(), 2), ("resp".into(), 2)]);
    assert_eq!(db.get_at(Some(&db.snapshot().unwrap()), MAIN, b"b").unwrap_err().status, CORERING_ERROR_CONFLICT);
    // This also has the other transaction's groups ask for its outcome.
    assert!(db.rollback_prepared("resp").wait().unwrap());
    let version = db.commit_prepared("library").wait().unwrap().0;
    let lines = format!(
        "
        MGET a b c d => 1 1 Null Null
        TX.COMMITPREPARED library => {version}
        TX.ROLLBACKPREPARED library => WRONGSTATE…
        TX.COMMITPREPARED resp => WRONGSTATE…
        TX.COMMITPREPARED other => NOTFOUND…
        TX.ROLLBACKPREPARED other => 0"
    );
    expect(&mut Client::connect(cluster.port(0)), &lines);
    for name in ["library", "resp", "other"] {
        assert_eq!(prepare(name, &["d"]).unwrap_err().status, CORERING_ERROR_WRONG_STATE);
    }

    // A watch continues a snapshot exactly, also over a split.
    count(&db, 0);
    let listed = db.snapshot().unwrap().version();
    count(&db, 1);
    admin(&cluster, &["split", "12288"]);
    count(&db, 2);
    let watch = watch_counters(&db, Some(listed)).unwrap();
    let changes = (0..24).flat_map(|_| watch.wait_update(Some(PATIENCE)).unwrap().unwrap().event.changes);
    let values = changes.filter(|change| change.key == b"a").flat_map(|change| match &change.what {
        What::Put { value, .. } => value.clone(),
        What::Deleted => Vec::new(),
    });
    assert_eq!(Vec::from_iter(values), b"456789");
    assert_eq!(watch_counters(&db, Some(CommitTs(1))).err().unwrap().status, CORERING_ERROR_COMPACTED);
}

#[test]
fn values_of_several_frames_span_groups() {
    // A call between groups has three failover timeouts, and an unoptimised node needs seconds for these.
    let mut cluster = Cluster::unstarted(&["--groups-per-node", "0", "--failover", "4000"]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    for step in [&["grow"][..], &["split", "0"]] {
        admin(&cluster, step);
    }
    crate::cluster_group_clients::check_long_value(cluster.port(0));

    let db = connect(&cluster, "", ReadLevel::Strong);
    let (large, tx) = (b"0123456".repeat(2_500_000), db.begin(Default::default()).unwrap());
    tx.put(MAIN, b"b", b"").and_then(|()| tx.put(MAIN, b"a", &large)).unwrap();
    assert!(tx.get(MAIN, b"a").unwrap().unwrap().bytes == large);
}

#[test]
fn a_handle_names_another_cluster_at_its_addresses() {
    let mut cluster = Cluster::new(&["--groups-per-node", "0"]);
    // The first handle knows no groups, and the second asks for one that the other cluster lacks.
    let ungrown = connect(&cluster, "", ReadLevel::Strong);
    admin(&cluster, &["grow"]);
    let grown = connect(&cluster, "", ReadLevel::Strong);
    assert!(grown.get(MAIN, b"key").unwrap().is_none());
    for node in (0..3).rev() {
        cluster.nodes[node] = None;
        std::fs::remove_dir_all(cluster.dir(node)).unwrap();
    }
    cluster.start(0, &[]);
    let invitation = cluster.invitation("start");
    (1..3).for_each(|node| cluster.start(node, &["--join", &invitation]));
    cluster.await_voters(3);
    for db in [ungrown, grown] {
        assert_eq!(db.get(MAIN, b"key").unwrap_err().status, CORERING_ERROR_WRONG_STATE);
    }
}

#[test]
fn neither_a_sync_nor_a_watch_vouches_for_a_write_that_only_the_leader_had() {
    let mut cluster = Cluster::new(&["--durability", "none", "--failover", "3000"]);
    let db = connect(&cluster, "", ReadLevel::Strong);
    let put = || db.put(MAIN, b"a", b"1", Default::default()).wait().unwrap();
    put();
    cluster.move_leader_to((cluster.leader() + 1) % 3);
    db.sync().wait().unwrap();

    let leader = cluster.leader();
    let mut dying = cluster.nodes[leader].take().unwrap();
    let watch = db.watch_selection(MAIN, WatchKeys::Prefix(Vec::new()).into(), Default::default()).unwrap();
    assert_eq!(put(), watch.wait_update(Some(PATIENCE)).unwrap().unwrap().event.at);
    for follower in cluster.nodes.iter().flatten() {
        follower.signal("STOP");
        let state = || std::fs::read_to_string(format!("/proc/{}/stat", follower.pid())).unwrap();
        until("the follower has stopped", || state().contains(") T "));
    }
    put();
    assert!(watch.wait_update(Some(Duration::from_millis(100))).unwrap().is_none());
    dying.kill();
    cluster.nodes.iter().flatten().for_each(|follower| follower.signal("CONT"));
    assert_eq!(db.sync().wait().unwrap_err().status, CORERING_ERROR_OUTCOME_UNKNOWN);
    db.sync().wait().unwrap();
}

#[test]
fn the_errors_of_library_calls_are_counted_with_those_of_commands() {
    let server = Server::standalone(&[]);
    server.client().ok("ACL SETUSER app on >p ~a +@all");
    server.client().ok("CACHE.LIMIT 0 100000 noeviction");
    let db = Connection::connect(&format!("corering://app:p@127.0.0.1:{}", server.port), Default::default()).unwrap();
    assert!([b"a", b"b"].iter().all(|key| db.put(MAIN, *key, &vec![0; 200_000], Default::default()).wait().is_err()));
    let counts = server.client().text("INFO errorstats");
    assert!(counts.contains("OOM:count=1") && counts.contains("NOPERM:count=1"), "{counts}");
}
