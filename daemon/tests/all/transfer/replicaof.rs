//! `REPLICAOF`, with real servers and with a scripted source that breaks its link at chosen bytes.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};

use corering_rdb::Input;
use corering_rdb::aof::Commands;
use corering_resp::Value;

use super::{SERVERS, assert_contents, contents, fill, info, start_redis};
use crate::common::client::{REPLY_TIMEOUT, encode};
use crate::common::{Client, Server, corering, until};
use crate::operations::{metrics_port, scrape};

fn catch_up(replica: &mut Client, source: &mut Client) {
    until("the replica has caught up", || {
        assert_eq!(info(replica, "master_link_stopped"), "0", "{}", info(replica, "master_link_error"));
        info(replica, "master_link_status") == "up"
            && info(replica, "slave_repl_offset") == info(source, "master_repl_offset")
    });
}

#[test]
fn a_replica_follows_resumes_and_takes_over() {
    for (variable, diskless) in SERVERS.into_iter().zip(["no", "yes", "yes"]) {
        let Some(redis) = start_redis(variable, &["--repl-diskless-sync", diskless]) else { continue };
        let server = Server::standalone(&[]);
        let (mut source, mut replica) = (redis.client(), server.client());
        replica.ok("SET replaced v");
        fill(&mut source, 1, 200);
        replica.ok(&format!("REPLICAOF 127.0.0.1 {}", redis.port));
        catch_up(&mut replica, &mut source);
        assert!(replica.text("SET k v").starts_with("READONLY"));
        assert!(replica.text("EVAL redis.call('DEL','k') 0").contains("READONLY"));
        assert_eq!(source.integer("CLIENT KILL TYPE replica"), 1);
        fill(&mut source, 2, 200);
        catch_up(&mut replica, &mut source);
        assert_eq!([info(&mut source, "sync_full"), info(&mut source, "sync_partial_ok")], ["1", "1"]);
        assert_contents(server.client(), &contents(redis.client()));
        source.ok("DEBUG CHANGE-REPL-ID");
        assert_eq!(source.integer("CLIENT KILL TYPE replica"), 1);
        source.integer("DEL list5");
        catch_up(&mut replica, &mut source);
        assert_eq!(info(&mut source, "sync_full"), "2");
        source.ok("SET last v EX 9000");
        assert_eq!(source.integer("WAIT 1 60000"), 1);
        if variable == SERVERS[1] {
            until("the held clock advances", || replica.integer("PTTL last") < 9_000_000);
        }
        replica.ok("REPLICAOF NO ONE");
        assert_contents(server.client(), &contents(source));
        replica.ok("SET k v PX 1");
        until("keys expire again", || replica.cmd("GET k") == Value::Null);
    }
}

#[test]
fn maxmemory_applies_only_once_the_move_is_complete() {
    let Some(redis) = start_redis(SERVERS[0], &[]) else { return };
    let dir = tempfile::tempdir().unwrap();
    let start =
        || Server::start_in(&dir.path().join("data"), &["--maxmemory", "100kb", "--maxmemory-policy", "allkeys-lru"]);
    let mut server = start();
    let (mut source, mut replica) = (redis.client(), server.client());
    replica.ok(&format!("REPLICAOF 127.0.0.1 {}", redis.port));
    for round in 0..2 {
        (0..100).for_each(|number| source.ok(&format!("SET {round}:{number} {}", "x".repeat(5000))));
        catch_up(&mut replica, &mut source);
    }
    drop(redis);
    for _ in 0..8 {
        assert!(server.stop().success());
        server = start();
    }
    let mut replica = server.client();
    assert_eq!(replica.integer("DBSIZE"), 200);
    assert_eq!(replica.cmd("CACHE.STATS"), Value::Array(Vec::new()), "no limit is in force");
    replica.ok("REPLICAOF NO ONE");
    until("keys are evicted", || replica.integer("DBSIZE") <= 20);
}

#[test]
fn a_replica_signs_in_over_tls_and_says_why_it_cannot() {
    let home = tempfile::tempdir().unwrap();
    let [cert, key] = ["crt", "key"].map(|name| home.path().join(name).display().to_string());
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(&cert, issued.cert.pem()).unwrap();
    std::fs::write(&key, issued.signing_key.serialize_pem()).unwrap();
    let flags = ["--tls-cert-file", &cert, "--tls-key-file", &key, "--tls-ca-cert-file", &cert];
    let Some(redis) = start_redis(SERVERS[2], &flags) else { return };
    let (mut source, mut port) = (redis.client(), 0);
    until("the source has a TLS port", || {
        port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        !source.cmd(&format!("CONFIG SET tls-port {port}")).is_error()
    });
    source.ok("ACL SETUSER mover on >hunter2 +psync +replconf");
    let server = Server::standalone(&["--tls-replication", "yes", "--masteruser", "mover", "--masterauth", "hunter1"]);
    let mut replica = server.client();
    // The replayed commands must not depend on this server's users.
    ["ACL SETUSER a on nopass ~* +@all", "AUTH a x", "ACL SETUSER default off -@all"]
        .iter()
        .for_each(|it| replica.ok(it));
    replica.ok(&format!("REPLICAOF 127.0.0.1 {port}"));
    until("the certificate is rejected", || !info(&mut replica, "master_link_error").is_empty());
    replica.ok(&format!(
        "CONFIG SET tls-replication-ca-file {cert} tls-client-cert-file {cert} tls-client-key-file {key}"
    ));
    until("the password is rejected", || info(&mut replica, "master_link_error").contains("WRONGPASS"));
    replica.ok("CONFIG SET masterauth hunter2");
    catch_up(&mut replica, &mut source);
    fill(&mut source, 1, 2);
    catch_up(&mut replica, &mut source);
    assert_contents(replica, &contents(source));
    assert!(!server.log_text().contains("hunter"));
}

/// Its key `k` expired at 5,000 ms, after the snapshot's time.
const SNAPSHOT: &[u8] = b"+FULLRESYNC id 100\r\n\n$24\r\nREDIS0004\xfc\x88\x13\0\0\0\0\0\0\0\x01k\x011\xff";

struct ScriptedSource(TcpListener);

impl ScriptedSource {
    fn followed_by(replica: &mut Client) -> ScriptedSource {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        socket2::SockRef::from(&listener).set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
        replica.ok(&format!("REPLICAOF 127.0.0.1 {}", listener.local_addr().unwrap().port()));
        ScriptedSource(listener)
    }

    /// Answers the next PSYNC, which must ask for `offset`.
    fn answer(&self, offset: &str, reply: &[u8]) -> TcpStream {
        let mut input = Input::new(self.0.accept().unwrap().0);
        loop {
            let mut commands = Commands::default();
            commands.read(&mut input).unwrap();
            let (_, request) = commands.iter().next().unwrap();
            if request.arg(0) == b"PSYNC" {
                assert_eq!(request.arg(2), offset.as_bytes());
                input.source.write_all(reply).unwrap();
                return input.source;
            }
            input.source.write_all(b"+OK\r\n").unwrap();
        }
    }

    /// Also closes the connection on which the replica asks for the time.
    fn synchronize(&self, offset: &str, reply: &[u8]) -> TcpStream {
        let link = self.answer(offset, reply);
        self.0.accept().unwrap();
        link
    }
}

#[test]
fn an_interrupted_transaction_runs_once_on_a_key_that_only_the_source_may_expire() {
    let server = Server::standalone(&["--metrics", "127.0.0.1:0"]);
    let mut replica = server.client();
    let source = ScriptedSource::followed_by(&mut replica);
    let open = [encode(&["MULTI"]), encode(&["INCR", "k"]), encode(&["PERSIST", "k"])].concat();
    source.synchronize("-1", SNAPSHOT).write_all(&open).unwrap();
    let mut link = source.synchronize("101", b"+CONTINUE\r\n");
    assert_eq!(replica.text("GET k"), "1");
    link.write_all(&[open, encode(&["EXEC"])].concat()).unwrap();
    until("the transaction has run", || replica.text("GET k") == "2");
    link.write_all(&encode(&["JSON.SET", "j", "$", "1"])).unwrap();
    until("replication stops", || info(&mut replica, "master_link_error").contains("command JSON.SET"));
    let page = scrape(metrics_port(&server));
    assert!(page.contains("\ncorering_refuses_writes 1") && page.contains("\ncorering_source_link_down 1"), "{page}");
    let offset = info(&mut replica, "slave_repl_offset");
    assert!(offset != "0" && page.contains(&format!("\ncorering_source_offset_bytes {offset}\n")), "{page}");
    assert!(replica.text("REPLICAOF NO ONE").contains("later writes are missing"));
    let _silent = ScriptedSource::followed_by(&mut replica);
    assert!(replica.text("REPLICAOF NO ONE").contains("later writes are missing"), "until a new snapshot is loaded");
    assert!(replica.text("INCR k").starts_with("READONLY"));
    replica.ok("CONFIG SET replica-allow-incomplete yes");
    replica.ok("REPLICAOF NO ONE");
    assert_eq!(replica.integer("INCR k"), 3);
}

#[test]
fn a_crash_in_any_state_never_serves_a_part_of_a_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let start = || Server::start_logging(&home.path().join("data"), home.path(), &[]).unwrap();
    let restart = |mut server: Server| {
        server.kill();
        start()
    };
    let server = start();
    server.client().ok("SET old v");
    let source = ScriptedSource::followed_by(&mut server.client());
    let _connecting = source.answer("-1", b"");
    let server = restart(server);
    assert_eq!(server.client().text("GET old"), "v");
    let _loading = source.answer("-1", &SNAPSHOT[..SNAPSHOT.len() - 1]);
    until("the load begins", || info(&mut server.client(), "loading") == "1");
    let server = restart(server);
    assert!(server.client().text("GET old").starts_with("LOADING"));
    assert!(server.client().text("REPLICAOF NO ONE").contains("now empty"));
    assert_eq!(server.client().integer("DBSIZE"), 0);
    let source = ScriptedSource::followed_by(&mut server.client());
    let _connected = source.synchronize("-1", &[SNAPSHOT, &encode(&["PERSIST", "k"])].concat());
    until("the command has run", || info(&mut server.client(), "slave_repl_offset") == "124");
    let server = restart(server);
    assert!(server.client().text("INCR k").starts_with("READONLY"));
    server.client().ok("REPLICAOF NO ONE");
    until("the warning", || server.log_text().contains("replication ends without a link to the source"));
    assert_eq!(restart(server).client().integer("INCR k"), 2);
}

#[test]
fn a_backup_has_no_partial_snapshot_and_its_restore_does_not_follow() {
    let (home, server) = (tempfile::tempdir().unwrap(), Server::standalone(&[]));
    let [backup, restored] = ["backup", "restored"].map(|name| home.path().join(name).display().to_string());
    let back_up = || corering(&["backup", server.dir().to_str().unwrap(), &backup]);
    server.client().ok("SET old 1");
    let source = ScriptedSource::followed_by(&mut server.client());
    assert!(back_up().status.success());
    let _loading = source.answer("-1", &SNAPSHOT[..SNAPSHOT.len() - 1]);
    until("the load begins", || server.client().text("GET old").starts_with("LOADING"));
    assert!(String::from_utf8_lossy(&back_up().stderr).contains("only a part"));
    for command in ["SAVE", "BGSAVE"] {
        assert!(server.client().text(command).starts_with("LOADING"));
    }
    assert!(corering(&["restore", &backup, &restored]).status.success());
    assert_eq!(Server::start_in(restored.as_ref(), &[]).client().integer("INCR old"), 2);
}

#[test]
fn a_prepared_transaction_prevents_following_and_delays_an_export() {
    let (server, source) = (Server::standalone(&[]), TcpListener::bind("127.0.0.1:0").unwrap());
    let (mut client, mut exporter) = (server.client(), server.client());
    let id = client.text("TX.BEGIN");
    client.ok(&format!("TX.SET {id} k v"));
    client.ok(&format!("TX.PREPARE {id} first"));
    let follow = format!("REPLICAOF 127.0.0.1 {}", source.local_addr().unwrap().port());
    assert!(client.text(&follow).contains("first"));
    exporter.ok("REPLCONF rdb-only 1");
    assert!(exporter.text("SYNC").starts_with("TRYAGAIN"));
    assert_eq!(client.integer("TX.ROLLBACKPREPARED first"), 1);
    client.ok(&follow);
}

#[test]
fn a_transaction_that_was_queued_before_replicaof_has_no_effect() {
    let (server, source) = (Server::standalone(&[]), TcpListener::bind("127.0.0.1:0").unwrap());
    let (mut client, mut admin) = (server.client(), server.client());
    admin.ok("ACL SETUSER worker on >word");
    client.ok("MULTI");
    ["SET key value", "ACL DELUSER worker"].iter().for_each(|line| assert_eq!(client.text(line), "QUEUED"));
    admin.ok(&format!("REPLICAOF 127.0.0.1 {}", source.local_addr().unwrap().port()));
    assert!(client.text("EXEC").starts_with("EXECABORT Transaction discarded because of: READONLY"));
    assert!(client.text("EXEC").contains("without MULTI"));
    server.client().ok("AUTH worker word");
}

#[test]
fn a_sentinel_finds_no_address_and_no_priority() {
    let Some(redis) = start_redis(SERVERS[0], &[]) else { return };
    let server = Server::standalone(&[]);
    let (mut source, mut replica) = (redis.client(), server.client());
    replica.ok(&format!("REPLICAOF 127.0.0.1 {}", redis.port));
    catch_up(&mut replica, &mut source);
    assert!(info(&mut source, "slave0").contains(",port=0,"), "{}", info(&mut source, "slave0"));
    assert_eq!([info(&mut replica, "slave_priority"), info(&mut replica, "replica_announced")], ["0", "0"]);
}

#[test]
fn the_rules_for_clients_do_not_apply_to_the_source() {
    for variable in SERVERS {
        let Some(redis) = start_redis(variable, &["--stream-node-max-entries", "2"]) else { continue };
        let server = Server::standalone(&["--client-query-buffer-limit", "1mb", "--proto-max-bulk-len", "1mb"]);
        let (mut source, mut replica) = (redis.client(), server.client());
        replica.ok(&format!("REPLICAOF 127.0.0.1 {}", redis.port));
        catch_up(&mut replica, &mut source);
        (0..20).for_each(|_| _ = source.text("XADD s MAXLEN ~ 12 LIMIT 100 * limit 1"));
        assert_eq!(source.integer("XTRIM s MAXLEN ~ 1 LIMIT 4"), 4);
        source.integer("XTRIM s LIMIT 2 MINID ~ 99999999999999");
        source.ok("MULTI");
        (0..3).for_each(|_| _ = source.call(&["APPEND", "large", &"x".repeat(600_000)]));
        source.cmd("EXEC");
        catch_up(&mut replica, &mut source);
        assert_contents(replica, &contents(source));
    }
}

#[test]
fn the_clock_of_the_source_is_read_again_after_a_failure() {
    let Some(redis) = start_redis(SERVERS[1], &[]) else { return };
    let server = Server::standalone(&[]);
    let (mut source, mut replica) = (redis.client(), server.client());
    replica.ok(&format!("REPLICAOF 127.0.0.1 {}", redis.port));
    catch_up(&mut replica, &mut source);
    until("the clock is read", || source.text("CLIENT LIST").contains("cmd=info"));
    assert_eq!(source.integer("CLIENT KILL TYPE normal"), 1);
    source.ok("SET k v EX 9000");
    catch_up(&mut replica, &mut source);
    until("the held clock advances", || replica.integer("PTTL k") < 9_000_000);
}

#[test]
fn a_restore_until_a_time_before_replicaof_has_the_old_keys() {
    let home = tempfile::tempdir().unwrap();
    let [archive, backup, restored] =
        ["archive", "backup", "restored"].map(|it| home.path().join(it).display().to_string());
    let mut server = Server::standalone(&["--keep-log", &archive]);
    let now_s = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    server.client().ok("SET mine 1");
    assert!(corering(&["backup", server.dir().to_str().unwrap(), &backup]).status.success());
    let moment = now_s() + 2;
    until("the moment has passed", || now_s() > moment);
    let source = ScriptedSource::followed_by(&mut server.client());
    let _link = source.synchronize("-1", SNAPSHOT);
    until("the snapshot is loaded", || info(&mut server.client(), "master_link_status") == "up");
    assert!(server.stop().success());
    let output = corering(&["restore", &backup, &restored, "--log", &archive, "--until", &moment.to_string()]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(Server::start_in(restored.as_ref(), &[]).client().text("GET mine"), "1");
}

#[test]
fn a_search_in_a_polygon_stores_what_it_stores_in_valkey() {
    let Some(valkey) = start_redis(SERVERS[2], &[]) else { return };
    let server = Server::standalone(&[]);
    let (mut source, mut replica, mut random) = (valkey.client(), server.client(), fastrand::Rng::with_seed(1));
    replica.ok(&format!("REPLICAOF 127.0.0.1 {}", valkey.port));
    catch_up(&mut replica, &mut source);
    let mut stored = 0;
    for (round, (east, north, size)) in
        [(13.0, 38.0, 0.01), (-70.0, -40.0, 5.0), (-60.0, -30.0, 100.0)].into_iter().enumerate()
    {
        let mut point = || format!("{} {}", east + size * random.f64(), north + size * random.f64());
        source.integer(&format!(
            "GEOADD points{round}{}",
            String::from_iter((0..100).map(|at| format!(" {} m{at}", point())))
        ));
        for (at, options) in ["", "STOREDIST", "COUNT 3 DESC", "COUNT 3 ANY"].iter().cycle().take(12).enumerate() {
            let polygon = Vec::from_iter((0..3 + at).map(|_| point())).join(" ");
            let search =
                format!("GEOSEARCHSTORE found{round}.{at} points{round} BYPOLYGON {} {polygon} {options}", 3 + at);
            stored += source.integer(search.trim_end());
        }
    }
    assert!(stored > 100, "{stored}");
    catch_up(&mut replica, &mut source);
    for options in ["2 1 1 2 2", "3 1 1 2 2 3", "x 1 1 2 2", "3 1 1 2 2 3 99", "3 1 1 2 2 3 1 FROMLONLAT 1 1"] {
        let line = format!("GEOSEARCH points0 BYPOLYGON {options}");
        assert_eq!(replica.cmd(&line), source.cmd(&line), "{line}");
    }
    assert_contents(replica, &contents(source));
}
