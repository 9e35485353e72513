//! `corering import`, `corering export` and `redis-cli --rdb`.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use corering_engine::Keyspace;
use corering_rdb::file_reader::PART_LEN;
use corering_resp::Value;

use super::{SERVERS, assert_contents, contents, fill, info, start_redis};
use crate::common::client::encode;
use crate::common::cluster::Cluster;
use crate::common::{KillOnDrop, Server, until};

struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Home {
        Home(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_corering"));
        command.current_dir(&self.0).args(line.split(' ')).args(["--dir", "data"]).env("CORERING_SHARDS", "2");
        command
    }

    #[track_caller]
    fn expect(&self, line: &str, status: i32, texts: &[&str]) {
        let output = self.command(line).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(status) && texts.iter().all(|it| text.contains(it)), "{line}: {text}");
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.path(name), bytes).unwrap();
    }

    fn try_serve(&self) -> Result<Server, String> {
        Server::start_logging(Path::new(&self.path("data")), self.0.path(), &[]).map_err(|(_, log)| log)
    }

    fn serve(&self) -> Server {
        self.try_serve().unwrap()
    }
}

fn aof(lines: &[&str]) -> Vec<u8> {
    lines.iter().flat_map(|line| encode(&line.split(' ').collect::<Vec<_>>())).collect()
}

/// Runs the `--rdb` of the command line client that belongs to a server.
fn download(variable: &str, port: u16, file: &str) {
    let server = std::env::var(variable).unwrap_or("redis-server".into());
    let cli = format!("{}cli", server.trim_end_matches("server"));
    let output = Command::new(cli).args(["-p", &port.to_string(), "--rdb", file]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn an_rdb_file_is_imported_and_its_export_loads_in_the_same_server() {
    for (variable, len_max) in SERVERS.into_iter().zip([600, PART_LEN as u32 + 300, 600]) {
        let home = Home::new();
        let Some(redis) = start_redis(variable, &["--dir", &home.path("")]) else { continue };
        fill(&mut redis.client(), 1, len_max);
        if variable != SERVERS[0] {
            redis.client().call(&["XADD", "ambiguous", "1", "f", &"x".repeat(16_378)]);
        }
        redis.client().ok("SAVE");
        let expected = contents(redis.client());
        home.expect("import dump.rdb", 0, &["1 function libraries"]);
        home.expect("import dump.rdb", 1, &["already has keys"]);
        let target = if variable == SERVERS[2] { "valkey" } else { "redis" };
        home.expect(&format!("export out.rdb --export-for {target}"), 0, &[]);
        let server = home.serve();
        home.expect("export other.rdb", 5, &["redis-cli --rdb"]);
        assert_contents(server.client(), &expected);
        server.client().ok(&format!("CONFIG SET export-for {target}"));
        download(variable, server.port, &home.path("live.rdb"));
        for file in ["out.rdb", "live.rdb"] {
            let flags = ["--dir", &home.path(""), "--dbfilename", file, "--sanitize-dump-payload", "yes"];
            assert_contents(start_redis(variable, &flags).unwrap().client(), &expected);
        }
    }
}

#[test]
fn an_append_only_file_is_imported_by_its_manifest() {
    for (variable, preamble) in SERVERS.into_iter().flat_map(|variable| [(variable, "yes"), (variable, "no")]) {
        let home = Home::new();
        let Some(redis) = start_redis(variable, &["--dir", &home.path("")]) else { continue };
        let mut client = redis.client();
        fill(&mut client, 1, 70);
        client.ok(&format!("CONFIG SET aof-use-rdb-preamble {preamble} aof-timestamp-enabled yes appendfsync always"));
        client.ok("CONFIG SET appendonly yes");
        until("the base is written", || info(&mut client, "aof_rewrite_in_progress") == "0");
        fill(&mut client, 2, 70);
        home.expect("import appendonlydir", 0, &[]);
        assert_contents(home.serve().client(), &contents(client));
    }
}

#[test]
fn nothing_expires_during_a_replay() {
    let home = Home::new();
    let renewed = ["SET renewed 1 PXAT 5000", "INCR renewed", "PERSIST renewed"];
    let expired = ["SET expired 1 PXAT 5000", "INCR expired", "SETEX relative 9000 v"];
    let fields = ["HSET h a 1 b 2", "HPEXPIREAT h 5000 FIELDS 2 a b", "HPERSIST h FIELDS 1 a"];
    home.write("old.aof", &aof(&[renewed, expired, fields].concat()));
    home.expect("import old.aof", 0, &["9 commands"]);
    let server = home.serve();
    let mut client = server.client();
    assert_eq!((client.text("GET renewed"), client.cmd("GET expired")), ("2".into(), Value::Null));
    assert_eq!((client.text("HGET h a"), client.integer("HLEN h")), ("1".into(), 1));
    assert!((8000..=9001).contains(&client.integer("TTL relative")));
}

#[test]
fn the_export_of_a_killed_server_has_the_writes_in_its_log() {
    let (home, copy) = (Home::new(), Home::new());
    let mut server = home.serve();
    (1..=2).for_each(|round| fill(&mut server.client(), round, 100));
    server.client().integer("SETRANGE pieces 50000 a");
    server.client().integer("SETRANGE pieces 7 b");
    let expected = contents(server.client());
    server.kill();
    home.expect(&format!("export {}", copy.path("dump.rdb")), 0, &["Redis 7.4"]);
    copy.expect("import dump.rdb", 0, &[]);
    assert_contents(copy.serve().client(), &expected);
}

#[test]
fn a_bad_file_names_its_offset_and_imports_nothing() {
    let home = Home::new();
    let body = b"REDIS0010\0\x01k\x01v\xff";
    let good = [&body[..], &corering_rdb::checksum(body).to_le_bytes()].concat();
    let cases: [(&[u8], i32, &str); 10] = [
        (b"", 2, "truncated at byte 0"),
        (&good[..20], 2, "truncated at byte 20"),
        (&[&good[..13], b"w", &good[14..]].concat(), 2, "byte 23: wrong checksum"),
        (b"REDIS0015", 2, "REDIS0015"),
        (b"REDIS0003\x02\x01k\x02\x01a\x01a\xff", 2, "occurs twice"),
        (b"\x1f\x8b\x08", 2, "compressed"),
        (&aof(&["SET k v", "MULTI"]), 2, "truncated at byte 42"),
        (&aof(&["SET k v", "LPUSH k v"]), 1, "byte 27: LPUSH failed: WRONGTYPE"),
        (&aof(&["SET k v", "BLPOP l 0"]), 1, "BLPOP failed"),
        (&aof(&["SET k v", "CONFIG SET timeout 1"]), 1, "CONFIG failed"),
    ];
    for (bytes, status, text) in cases {
        home.write("bad", bytes);
        home.expect("import bad", status, &[text, "nothing was imported"]);
        assert!(!Path::new(&home.path("data")).exists(), "{text}");
    }
    home.serve().stop();
    home.expect("import bad", 1, &["nothing was imported"]);
    assert_eq!(home.serve().client().integer("DBSIZE"), 0);
    home.write("a", &good);
    home.write("b", b"REDIS0003\0\x01l\x01v\xff");
    home.expect("import a bad", 1, &["only input"]);
    home.expect("import a b", 0, &["imported 2 keys"]);
}

#[test]
fn a_killed_import_is_not_served_and_can_be_repeated() {
    let home = Home::new();
    let mut import = KillOnDrop(home.command("import -").stdin(Stdio::piped()).spawn().unwrap());
    let line = format!("SET partial {}", "x".repeat(1 << 20));
    import.0.stdin.as_mut().unwrap().write_all(&aof(&[line.as_str(); 3])).unwrap();
    drop(import);
    assert!(home.try_serve().err().unwrap().contains("run `corering import` again"));
    home.expect("export out.rdb", 1, &["part of an import"]);
    home.write("whole", &aof(&["SET k v"]));
    home.expect("import whole", 0, &[]);
    assert_eq!(home.serve().client().integer("DBSIZE"), 1);
}

#[test]
fn unsupported_data_is_named_and_can_be_skipped() {
    let home = Home::new();
    let Some(redis) = start_redis(SERVERS[1], &["--dir", &home.path(""), "--databases", "20"]) else { return };
    let mut client = redis.client();
    for line in ["ARSET a 5 x 7 1.5 a-longer-string", "ARINSERT b x", "VADD v VALUES 1 1 e", "SET k v", "SELECT 17"] {
        assert!(!client.cmd(line).is_error(), "{line}");
    }
    client.ok("SET far v");
    client.ok("SAVE");
    let names = ["type array (2", "module type vectorset (1, first at key \"v\")", "database 17"];
    home.expect("import dump.rdb", 1, &names);
    let commands = aof(&["ARSET a 1 x", "RENAME a c", "SELECT 17", "SET k other", "SELECT 0", "APPEND k w"]);
    home.write("all.aof", &[std::fs::read(home.path("dump.rdb")).unwrap(), commands].concat());
    home.expect("import all.aof --skip-unsupported", 0, &[&names[..], &["command ARSET"]].concat());
    let server = home.serve();
    assert_eq!((server.client().integer("DBSIZE"), server.client().text("GET k")), (1, "vw".into()));
}

#[test]
fn every_node_of_a_cluster_exports_but_only_to_a_user_of_all_keys() {
    let (home, cluster) = (Home::new(), Cluster::new(&[]));
    let connect = || crate::common::Client::connect(cluster.port(0));
    let (mut client, Some(_)) = (connect(), start_redis(SERVERS[0], &[])) else { return };
    let mut random = fastrand::Rng::with_seed(0);
    for key in 0..8 {
        let value: String = std::iter::repeat_with(|| random.alphanumeric()).take(200_000).collect();
        client.ok(&format!("SET {key} {value}"));
    }
    for node in 0..3 {
        download(SERVERS[0], cluster.port(node), &home.path("dump.rdb"));
        assert_contents(start_redis(SERVERS[0], &["--dir", &home.path("")]).unwrap().client(), &contents(connect()));
    }
    assert!(client.text(&format!("REPLICAOF 127.0.0.1 {}", cluster.port(1))).contains("standalone"));
    assert!(client.text("SYNC").contains("does not support"));
    ["ACL SETUSER app on nopass ~app:* +@all", "AUTH app x", "REPLCONF rdb-only 1"].iter().for_each(|it| client.ok(it));
    assert!(client.text("SYNC").starts_with("NOPERM"));
}

#[test]
fn skipping_leaves_no_supported_key_with_an_outdated_value() {
    let old = ["SET stays 1", "SET t old", "SELECT 3", "SET t old", "SELECT 0"];
    // The commands, and the keys named `t` that remain in the databases 0 and 3.
    let skipped: [(&[&str], [i64; 2]); 8] = [
        (&["MOVE t 20"], [0, 1]),
        (&["COPY t u DB 20"], [1, 1]),
        (&["SWAPDB 3 20"], [1, 0]),
        (&["MULTI", "SWAPDB 20 3", "DEL t", "EXEC"], [0, 0]),
        (&["ARSET a 0 v", "RENAME a t"], [0, 1]),
        (&["MULTI", "JSON.SET a $ 1", "RENAME a t", "EXEC"], [0, 1]),
        (&["ARSET a 0 v", "COPY a t DB 3 REPLACE"], [1, 0]),
        (&["CLUSTER SYNCSLOTS CONF ASM-TASK x", "RENAME t u", "RENAME u t", "RENAME t t"], [1, 1]),
    ];
    for (commands, remaining) in skipped {
        let home = Home::new();
        home.write("log", &aof(&[&old, commands].concat()));
        home.expect(
            "import log --skip-unsupported",
            0,
            &[&format!("imported {} keys", 1 + remaining[0] + remaining[1])],
        );
        let server = home.serve();
        let mut client = server.client();
        let first = client.integer("EXISTS t");
        client.ok("SELECT 3");
        assert_eq!([first, client.integer("EXISTS t")], remaining, "{commands:?}");
    }
    let stopping: [&[&str]; 5] = [
        &["RENAMED-FLUSHALL"],
        &["TRIMSLOTS RANGES 1 0 99"],
        &["SELECT 20", "SET k v", "MOVE k 0"],
        &["SELECT 20", "SET k v", "COPY k t DB 0 REPLACE"],
        &["SELECT 20", "SET k v", "SWAPDB 20 21", "SWAPDB 0 21"],
    ];
    for commands in stopping {
        let home = Home::new();
        home.write("log", &aof(&[&old, commands].concat()));
        home.expect("import log --skip-unsupported", 1, &["cannot be left out"]);
    }
}

#[test]
fn one_part_of_an_append_only_file_draws_a_warning() {
    let home = Home::new();
    home.write("a.manifest", b"file a.1.base.aof seq 1 type b\nfile a.1.incr.aof seq 1 type i\n");
    home.write("a.1.base.aof", &aof(&["SET k v", "SET k w", "SET expired v PXAT 5000"]));
    home.expect("import a.1.base.aof", 0, &["only one of the 2 parts", "imported 1 keys"]);
}

#[test]
fn an_export_has_no_ephemeral_key() {
    let home = Home::new();
    let mut server = home.serve();
    let mut client = server.client();
    client.cmd("SESSION.OPEN TTL 600000");
    ["KEY.PUT leader a", "KEY.PUT adopted a", "SET adopted b"]
        .iter()
        .for_each(|line| assert!(!client.cmd(line).is_error()));
    server.kill();
    home.expect("export out.rdb", 0, &["exported 1 keys", "no ephemeral keys, locks, queues"]);
}

#[test]
fn an_export_names_the_keyspaces_whose_keys_it_omits() {
    let home = Home::new();
    let engine = corering_engine::Engine::open(home.path("data"), Default::default()).unwrap();
    let client = engine.client();
    let [named, emptied] = ["orders", "emptied"].map(|name| client.keyspace(name).wait().unwrap());
    for keyspace in [Keyspace(15), Keyspace(16), named, emptied] {
        client.put(keyspace, b"key", b"value", Default::default()).wait().unwrap();
    }
    client.delete(emptied, b"key", Default::default()).wait().unwrap();
    engine.close().unwrap();
    home.expect("export out.rdb", 0, &["exported 1 keys", "lacks the keys of these keyspaces: 16, \"orders\"\n"]);
}

#[test]
fn an_import_warns_of_a_cache_limit() {
    let home = Home::new();
    let mut server = home.serve();
    server.client().ok("CACHE.LIMIT 3 1000000 allkeys-lru");
    assert!(server.stop().success());
    home.write("one.aof", &aof(&["SELECT 3", "SET a 1"]));
    home.expect("import one.aof", 0, &["database 3 has a CACHE.LIMIT of 1000000 bytes", "imported 1 keys"]);
}
