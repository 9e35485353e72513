//! MIGRATE moves keys between this server and Redis, in any combination, without losing data.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;

use corering_resp::Value;

use crate::common::redis::Redis;
use crate::common::{Client, Server, until};

const FILL: &[&str] = &[
    "SET string 1",
    "SET expires 1 PX 1000000",
    "RPUSH list a b c",
    "HSET hash a 1 b 2",
    "SADD set a b 1",
    "ZADD zset 1.5 a 2 b",
    "XADD stream 1-1 a 1",
    "XGROUP CREATE stream g 0",
];
const READS: &[&str] = &[
    "GET string",
    "LRANGE list 0 -1",
    "HGET hash b",
    "SISMEMBER set 1",
    "ZRANGE zset 0 -1 WITHSCORES",
    "XRANGE stream - +",
    "XLEN stream",
    "EXISTS string expires list hash set zset stream",
];
const ALL_KEYS: &str = "KEYS string expires list hash set zset stream";

fn check_migration(from: &mut Client, to: &mut Client, port: u16) {
    FILL.iter().for_each(|line| drop(from.cmd(line)));
    let before: Vec<Value> = READS.iter().map(|line| from.cmd(line)).collect();
    let with = |more: &str| -> Vec<String> {
        let mut words: Vec<String> = vec!["MIGRATE".into(), "127.0.0.1".into(), port.to_string(), String::new()];
        words.extend(["0", "10000"].into_iter().chain(more.split(' ')).map(str::to_owned));
        words
    };
    assert_eq!(from.call(&with(&format!("COPY {ALL_KEYS}"))), Value::Simple(b"OK".to_vec()));
    assert_eq!(from.integer("DBSIZE"), 7);
    assert!(from.call(&with(ALL_KEYS)).is_error(), "the keys exist on the target");
    assert_eq!(from.integer("DBSIZE"), 7, "refused keys stay on the source");
    assert_eq!(from.call(&with(&format!("REPLACE {ALL_KEYS}"))), Value::Simple(b"OK".to_vec()));
    assert_eq!(from.integer("DBSIZE"), 0);
    assert_eq!(READS.iter().map(|line| to.cmd(line)).collect::<Vec<_>>(), before);
    assert!(to.integer("PTTL expires") > 900_000 && to.integer("PTTL string") == -1);
    assert_eq!(from.call(&with(ALL_KEYS)), Value::Simple(b"NOKEY".to_vec()));
}

#[test]
fn keys_move_between_servers() {
    let (one, other) = (Server::start(&["--shards", "2"]), Server::start(&["--shards", "1", "--requirepass", "pw"]));
    let mut to = other.client();
    to.ok("AUTH pw");
    let mut from = one.client();
    from.ok("SET k v");
    let (port, refused) = (other.port, "ERR Target instance replied with error: NOAUTH");
    assert!(from.text(&format!("MIGRATE 127.0.0.1 {port} k 0 5000")).starts_with(refused));
    from.ok(&format!("MIGRATE 127.0.0.1 {port} k 3 5000 AUTH2 default pw"));
    to.ok("SELECT 3");
    assert_eq!((to.text("GET k").as_str(), from.integer("EXISTS k")), ("v", 0));
    to.ok("SELECT 0");
    check_migration(&mut to, &mut from, one.port);
    let Some(redis) = Redis::start(&[]) else { return };
    let mut redis_client = redis.client();
    from.cmd("FLUSHALL");
    check_migration(&mut from, &mut redis_client, redis.port);
    redis_client.cmd("FLUSHALL");
    check_migration(&mut redis_client, &mut from, one.port);
}

/// Each key is incremented while it migrates. Every increment must end up on the source or the
/// target.
#[test]
fn no_write_is_lost_while_a_key_migrates() {
    const KEYS: usize = 40;
    const COUNTS: i64 = 30;
    let (one, other) = (Server::start(&["--shards", "2"]), Server::start(&["--shards", "2"]));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut writer = one.client();
            for key in 0..KEYS {
                for _ in 0..COUNTS {
                    writer.integer(&format!("INCR k{key}"));
                }
            }
        });
        let mut mover = one.client();
        for key in 0..KEYS {
            while mover.text(&format!("MIGRATE 127.0.0.1 {} k{key} 0 10000", other.port)) == "NOKEY" {}
        }
    });
    let (mut here, mut there) = (one.client(), other.client());
    let count = |client: &mut Client, key| match client.cmd(&format!("GET k{key}")) {
        Value::Null => 0,
        value => String::from_utf8(value.as_bytes().unwrap().to_vec()).unwrap().parse().unwrap(),
    };
    let mut split = 0;
    for key in 0..KEYS {
        let (left, moved): (i64, i64) = (count(&mut here, key), count(&mut there, key));
        assert_eq!(left + moved, COUNTS, "k{key}: {left} here, {moved} there");
        split += i64::from(left > 0 && moved > 0);
    }
    assert!(split > 0, "no key was written while it moved");
}

#[test]
fn a_key_stays_if_the_target_crashes() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    client.ok("SET k v");
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = target.local_addr().unwrap().port();
    // The target receives the key and disconnects before it acknowledges.
    let target_thread = std::thread::spawn(move || {
        let (mut stream, _) = target.accept().unwrap();
        let mut buffer = [0; 4096];
        let mut received = Vec::new();
        stream.write_all(b"+OK\r\n").unwrap();
        while !received.windows(7).any(|part| part == b"RESTORE") {
            let count = stream.read(&mut buffer).unwrap();
            received.extend_from_slice(&buffer[..count]);
        }
    });
    assert!(client.text(&format!("MIGRATE 127.0.0.1 {port} k 0 5000")).starts_with("IOERR"));
    target_thread.join().unwrap();
    assert!(client.text(&format!("MIGRATE 127.0.0.1 {port} k 0 200")).starts_with("IOERR"), "the target is down");
    assert_eq!(client.text("GET k"), "v");
}

/// Starts a proxy that forwards connections to `target`, one at a time. It delays the first until
/// the returned sender is dropped. The receiver signals that a connection has arrived.
fn slow_link(target: u16, connections: usize) -> (u16, mpsc::Receiver<()>, mpsc::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let ((arrive, arrived), (release, released)) = (mpsc::channel(), mpsc::channel());
    std::thread::spawn(move || {
        for near in listener.incoming().take(connections) {
            let _ = arrive.send(());
            let _ = released.recv();
            let (near, far) = (near.unwrap(), TcpStream::connect(("127.0.0.1", target)).unwrap());
            std::thread::scope(|scope| {
                scope.spawn(|| std::io::copy(&mut &far, &mut &near));
                let _ = std::io::copy(&mut &near, &mut &far);
                let _ = far.shutdown(Shutdown::Both);
            });
        }
    });
    (port, arrived, release)
}

#[test]
fn a_key_deleted_during_migration_is_not_resurrected() {
    let (one, other) = (Server::start(&["--shards", "1"]), Server::start(&["--shards", "1"]));
    let (port, arrived, release) = slow_link(other.port, 2);
    let (mut mover, mut worker) = (one.client(), one.client());
    worker.integer("RPUSH q job");
    mover.send(&["MIGRATE", "127.0.0.1", &port.to_string(), "q", "0", "60000"]).unwrap();
    arrived.recv().unwrap();
    assert_eq!(worker.text("LPOP q"), "job");
    drop(release);
    assert_eq!(mover.raw_reply().unwrap(), b"+NOKEY\r\n");
    assert_eq!(other.client().integer("EXISTS q"), 0);
}

#[test]
fn a_key_that_is_migrated_twice_at_once_arrives() {
    let (one, other) = (Server::start(&["--shards", "1"]), Server::start(&["--shards", "1"]));
    let (port, arrived, release) = slow_link(other.port, 1);
    let [mut first, mut second, mut admin] = [0; 3].map(|_| one.client());
    admin.ok("SET k v");
    first.send(&["MIGRATE", "127.0.0.1", &port.to_string(), "", "0", "60000", "REPLACE", "KEYS", "k", "k"]).unwrap();
    arrived.recv().unwrap();
    second.send(&["MIGRATE", "127.0.0.1", &other.port.to_string(), "k", "0", "60000", "REPLACE"]).unwrap();
    until("both wait", || admin.text("INFO clients").contains("blocked_clients:2"));
    drop(release);
    assert_eq!(first.raw_reply().unwrap(), b"+OK\r\n");
    assert_eq!(second.raw_reply().unwrap(), b"+NOKEY\r\n");
    assert_eq!(other.client().text("GET k"), "v");
}
