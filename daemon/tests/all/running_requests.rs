//! A change of permissions or a pause reaches the requests that are already running or waiting.
//! On a grown cluster, the keys `a` to `d` are in four groups.

use std::time::Duration;

use corering_connect::{ConnectOptions, Connection};

use crate::cluster_groups::{expect, grow, text};
use crate::common::cluster::Cluster;
use crate::common::{Client, Server, until};

/// Computes for half a second, then writes `b` and returns `a`.
const SLOW: &str = "local from = os.clock() while os.clock() - from < 0.5 do end \
    redis.call('set', 'b', 'user') return redis.call('get', 'a')";
const REVOCATIONS: [&str; 3] = ["ACL DELUSER u", "ACL SETUSER u resetkeys", "ACL SETUSER u -@all +multi +exec"];

pub fn grown() -> Cluster {
    let mut cluster = Cluster::unstarted(&["--groups-per-node", "4"]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    grow(&cluster);
    cluster
}

fn admin_of(port: u16) -> Client {
    let mut admin = Client::connect(port);
    let library = format!("#!lua name=l\nredis.register_function('slow', function() {SLOW} end)");
    assert!(!admin.call(&["FUNCTION", "LOAD", &library]).is_error());
    admin
}

/// Sends a request as a new user, and gives it time to start. If it is late, it only has to be refused sooner.
/// `|` separates the commands of a `MULTI`, and `SLOW` stands for that script.
fn begin(admin: &mut Client, port: u16, request: &str) -> Client {
    admin.ok("ACL SETUSER u reset on nopass ~* +@all");
    let mut user = Client::connect(port);
    user.ok("AUTH u x");
    let mut commands = Vec::from_iter(request.split('|').map(|it| it.replace("SLOW", &format!("\"{SLOW}\""))));
    let last = commands.pop().unwrap();
    for command in commands {
        user.send_raw(format!("{command}\r\n").as_bytes()).unwrap();
        assert!(!user.reply().unwrap().is_error(), "{command}");
    }
    user.send_raw(format!("{last}\r\n").as_bytes()).unwrap();
    std::thread::sleep(Duration::from_millis(100));
    user
}

/// The reply, or nothing if the connection is closed.
pub fn outcome(mut user: Client) -> String {
    user.reply().map(|reply| text(&reply)).unwrap_or_default()
}

fn on_both_topologies(check: impl Fn(&mut Client, u16, &str)) {
    let (server, cluster) = (Server::standalone(&[]), grown());
    for port in [server.port, cluster.port(0)] {
        let mut admin = admin_of(port);
        for request in ["EVAL SLOW 1 a", "FCALL slow 1 a", "MULTI|EVAL SLOW 1 a|EXEC"] {
            check(&mut admin, port, request);
        }
    }
}

#[test]
fn a_script_neither_reads_nor_writes_after_its_user_has_lost_the_right() {
    on_both_topologies(|admin, port, request| {
        for revocation in REVOCATIONS {
            admin.ok("SET a old");
            let user = begin(admin, port, request);
            assert!(!admin.cmd(revocation).is_error());
            admin.ok("MSET a secret b admin");
            let said = outcome(user);
            assert!(!said.contains("secret") && admin.text("GET b") == "admin", "{request}, {revocation}: {said}");
        }
    });
}

#[test]
fn a_script_does_not_commit_after_its_client_was_killed() {
    on_both_topologies(|admin, port, request| {
        let user = begin(admin, port, request);
        assert_eq!(admin.integer("CLIENT KILL USER u"), 1);
        admin.ok("SET b admin");
        outcome(user);
        std::thread::sleep(Duration::from_millis(600));
        assert_eq!(admin.text("GET b"), "admin", "{request}");
    });
}

#[test]
fn a_script_outlasts_a_change_that_leaves_it_its_rights() {
    on_both_topologies(|admin, port, request| {
        admin.ok("MSET a old b admin");
        let user = begin(admin, port, request);
        admin.ok("ACL SETUSER u -flushall");
        assert_eq!([outcome(user), admin.text("GET b")], ["old", "user"], "{request}");
    });
}

#[test]
fn a_script_does_not_commit_during_a_pause() {
    on_both_topologies(|admin, port, request| {
        admin.ok("MSET a old b admin");
        let user = begin(admin, port, request);
        admin.ok("CLIENT PAUSE 600000 WRITE");
        let at_first = admin.text("GET b");
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(admin.text("GET b"), at_first, "{request}");
        admin.ok("CLIENT UNPAUSE");
        assert_eq!([outcome(user), admin.text("GET b")], ["old", "user"], "{request}");
    });
}

#[test]
fn a_write_that_waits_for_a_held_key_does_not_commit_during_a_pause() {
    let server = Server::standalone(&[]);
    let mut admin = server.client();
    let db = Connection::connect(&format!("corering://127.0.0.1:{}", server.port), ConnectOptions::default()).unwrap();
    for request in ["SET a user", "DEL a", "FLUSHDB", "MULTI|APPEND a user|EXEC"] {
        admin.ok("SET a old");
        let id = admin.text("TX.BEGIN");
        expect(&mut admin, &format!("TX.SET {id} a held => OK\nTX.PREPARE {id} {id} => OK"));
        let user = begin(&mut admin, server.port, request);
        admin.ok("CLIENT PAUSE 600000 WRITE");
        // The library ignores pauses.
        assert!(db.rollback_prepared(&id).wait().unwrap());
        std::thread::sleep(Duration::from_millis(100));
        expect(&mut admin, "GET a => old\nCLIENT UNPAUSE => OK");
        outcome(user);
        assert_ne!(text(&admin.cmd("GET a")), "old", "{request}");
    }
}

/// With a history, a flush deletes key by key. It may have ended before the prepare.
#[test]
fn a_flush_that_meets_a_held_key_midway_does_not_claim_to_have_done_nothing() {
    let server = Server::standalone(&["--history-bytes", "64mb", "--enable-debug-command", "yes"]);
    let mut admin = server.client();
    admin.ok("DEBUG POPULATE 100000");
    admin.ok("MSET a 1 z 1");
    let id = admin.text("TX.BEGIN");
    admin.ok(&format!("TX.SET {id} z 2"));
    let mut flusher = server.client();
    flusher.send_raw(b"FLUSHDB\r\n").unwrap();
    until("the flush has begun", || admin.integer("EXISTS a") == 0);
    admin.cmd(&format!("TX.PREPARE {id} held"));
    let said = outcome(flusher);
    assert!(said == "OK" || said.starts_with("UNKNOWN the flush may have deleted some keys"), "{said}");
}

#[test]
fn a_request_that_waits_for_a_held_key_is_checked_again() {
    let (server, cluster) = (Server::standalone(&[]), grown());
    for port in [server.port, cluster.port(0)] {
        let mut admin = Client::connect(port);
        for request in [
            "MGET c a",
            "MSET b user a user",
            "DEL b a",
            "RENAME a b",
            "BITOP OR b c a",
            "MULTI|SET b user|GET a|EXEC",
            "EVAL \"redis.call('set', KEYS[1], 'user') return redis.call('get', KEYS[2])\" 2 b a",
        ] {
            for revocation in REVOCATIONS {
                admin.ok("MSET a old b admin");
                let id = admin.text("TX.BEGIN");
                expect(&mut admin, &format!("TX.SET {id} a secret => OK\nTX.PREPARE {id} {id} => OK"));
                let user = begin(&mut admin, port, request);
                assert!(!admin.cmd(revocation).is_error());
                admin.integer(&format!("TX.COMMITPREPARED {id}"));
                let (said, stored) = (outcome(user), text(&admin.cmd("MGET a b")));
                assert!(
                    !said.contains("secret") && stored == "secret admin",
                    "{request}, {revocation}: {said}, {stored}"
                );
            }
        }
    }
}
