//! Full and failing disks, on real file systems. Acknowledged writes survive once space is freed
//! and the daemon restarts. Reads and deletes continue on a full disk. A failing disk makes the
//! daemon exit with a dedicated status.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use corering_proof::disk::{Shape, SmallDisk, say_skipped};
use corering_resp::Value;

use crate::common::{Client, Server};

/// The value of `corering_exec::exit::DISK`. It is pinned here because scripts depend on it.
const DISK: i32 = 4;

const FLAGS: [&str; 8] = ["--shards", "2", "--segment-bytes", "1mb", "--memtable-bytes", "1mb", "--durability", "sync"];

/// The client's model of the database: acknowledged values, and the alternative value of each key
/// whose last write has an unknown outcome.
#[derive(Default)]
struct Known {
    answered: BTreeMap<String, Option<String>>,
    open: BTreeMap<String, Option<String>>,
}

fn value(n: u64) -> String {
    format!("{n};").repeat(600)
}

/// The outcome of a write.
#[derive(PartialEq, Eq, Debug)]
enum Wrote {
    Done,
    Refused(String),
    /// The connection failed with this error.
    Gone(String),
}

impl Known {
    fn write(&mut self, client: &mut Client, key: String, value: Option<String>) -> Wrote {
        let reply = match &value {
            Some(value) => client.try_call(&["SET", &key, value]),
            None => client.try_call(&["DEL", &key]),
        };
        match reply {
            Ok(Value::Error(text)) => {
                let text = String::from_utf8_lossy(&text).into_owned();
                // A stopped shard does not know whether the write is durable.
                if text.contains("may or may not be durable") {
                    self.open.insert(key, value);
                }
                Wrote::Refused(text)
            }
            Ok(_) => {
                self.open.remove(&key);
                self.answered.insert(key, value);
                Wrote::Done
            }
            Err(error) => {
                self.open.insert(key, value);
                Wrote::Gone(error.to_string())
            }
        }
    }

    fn verify(&self, client: &mut Client, place: &str) {
        for (key, expected) in &self.answered {
            let found = match client.call(&["GET", key]) {
                Value::Bulk(bytes) => Some(String::from_utf8(bytes).unwrap()),
                Value::Null => None,
                other => panic!("{place}: {key} is {other:?}"),
            };
            let may_be = self.open.get(key).is_some_and(|open| *open == found);
            assert!(found == *expected || may_be, "{place}: {key} has {:?} bytes", found.map(|value| value.len()));
        }
    }
}

/// Writes until a write is not acknowledged, and returns that outcome.
fn put_until_it_fails(known: &mut Known, client: &mut Client, from: u64) -> Wrote {
    let began = Instant::now();
    for n in from.. {
        let wrote = known.write(client, format!("key:{}", n % 3_000), Some(value(n)));
        if wrote != Wrote::Done {
            return wrote;
        }
        assert!(began.elapsed() < Duration::from_secs(60), "the disk was never full");
    }
    unreachable!("the range is unbounded")
}

#[test]
fn a_full_disk_refuses_puts_and_loses_nothing() {
    let shape = Shape { tmpfs_mib: 80, ext4_mib: 48, mkfs: &[] };
    let Some(disk) = SmallDisk::make("a_full_disk_refuses_puts_and_loses_nothing", &shape) else { return };
    let dir = disk.path().join("data");
    let mut server = Server::start_logging(&dir, disk.beside(), &FLAGS).unwrap();
    let mut client = server.client();
    let mut known = Known::default();
    for n in 0..400 {
        let wrote = known.write(&mut client, format!("key:{n}"), Some(value(n)));
        assert_eq!(wrote, Wrote::Done, "write {n}; {}", server.story());
    }
    let session = client.words("SESSION.OPEN TTL 3600000");
    let part = |i: usize| String::from_utf8(session.as_array().unwrap()[i].as_bytes().unwrap().to_vec()).unwrap();
    let session = format!("{} {}", part(0), part(1));
    for n in 0..8 {
        let granted = client.words(&format!("LOCK.ACQUIRE lock:{n}"));
        assert!(!granted.is_error(), "{granted:?}");
    }
    disk.fill();
    let refused = put_until_it_fails(&mut known, &mut client, 400);
    assert!(
        matches!(&refused, Wrote::Refused(text) if text.starts_with("MISCONF no space left")),
        "{refused:?}; {}",
        server.story()
    );
    // Reads and deletes keep working.
    known.verify(&mut client, "full");
    for n in 0..60 {
        assert_eq!(
            known.write(&mut client, format!("key:{n}"), None),
            Wrote::Done,
            "delete {n} on a full disk; {}",
            server.story()
        );
    }
    known.verify(&mut client, "full, after deletes");
    // So does releasing locks.
    for n in 0..4 {
        assert_eq!(client.integer(&format!("LOCK.RELEASE lock:{n}")), 0, "lock {n} on a full disk");
    }
    let ended = client.words(&format!("SESSION.CLOSE {session}"));
    assert!(!ended.is_error(), "closing a session on a full disk: {ended:?}");
    // Crash and restart while the disk is still full.
    server.kill();
    let mut server = Server::start_logging(&dir, disk.beside(), &FLAGS)
        .unwrap_or_else(|(status, log)| panic!("no start on a full disk ({status}):\n{log}"));
    let mut client = server.client();
    known.verify(&mut client, "started while full");
    disk.empty();
    let began = Instant::now();
    while known.write(&mut client, "afterwards".into(), Some(value(1))) != Wrote::Done {
        assert!(began.elapsed() < Duration::from_secs(20), "writes still fail although space was freed");
        std::thread::sleep(Duration::from_millis(50));
    }
    for n in 0..500 {
        assert_eq!(
            known.write(&mut client, format!("new:{n}"), Some(value(n))),
            Wrote::Done,
            "after space was freed; {}",
            server.story()
        );
    }
    assert!(server.stop().success(), "{}", server.log_text());
    let server = Server::start_logging(&dir, disk.beside(), &FLAGS).unwrap();
    known.verify(&mut server.client(), "at the end");
}

#[test]
fn a_failing_disk_ends_the_daemon_with_its_own_status_and_loses_nothing() {
    let shape = Shape { tmpfs_mib: 80, ext4_mib: 64, mkfs: &["-e", "remount-ro"] };
    let name = "a_failing_disk_ends_the_daemon_with_its_own_status_and_loses_nothing";
    let Some(mut disk) = SmallDisk::make(name, &shape) else { return };
    let dir = disk.path().join("data");
    // Use one shard, so that its first failure is the first overall.
    let flags = [&["--shards", "1"], &FLAGS[2..]].concat();
    let mut server = Server::start_logging(&dir, disk.beside(), &flags).unwrap();
    let mut client = server.client();
    let mut known = Known::default();
    for n in 0..400 {
        let wrote = known.write(&mut client, format!("key:{n}"), Some(value(n)));
        assert_eq!(wrote, Wrote::Done, "write {n}; {}", server.story());
    }
    if let Err(why) = disk.end() {
        return say_skipped(name, &why);
    }
    let mut failed = None;
    for n in 0..1_000 {
        match known.write(&mut client, format!("key:{}", n * 3), Some(value(n))) {
            // An in-place write that needs no file system metadata may still be durable.
            Wrote::Done => assert!(failed.is_none(), "write {n} was acknowledged after {failed:?}"),
            Wrote::Refused(text) => {
                assert!(text.contains("stopped at") && text.contains("shard-0000/wal/"), "no clear error: {text}");
                failed = Some(text);
            }
            Wrote::Gone(_) => break,
        }
    }
    let status = server.wait();
    let log = server.log_text();
    assert_eq!(status.code(), Some(DISK), "{failed:?}\n{log}");
    assert!(log.contains("the shard stops"), "{log}");
    disk.repair();
    let server = Server::start_logging(&dir, disk.beside(), &flags)
        .unwrap_or_else(|(status, log)| panic!("no start after the repair ({status}):\n{log}"));
    known.verify(&mut server.client(), "after the repair");
}

/// Only the deletes themselves free space.
#[test]
fn a_full_disk_takes_writes_again_once_its_keys_are_deleted() {
    let shape = Shape { tmpfs_mib: 96, ext4_mib: 64, mkfs: &[] };
    let Some(disk) = SmallDisk::make("a_full_disk_takes_writes_again_once_its_keys_are_deleted", &shape) else {
        return;
    };
    let mut server = Server::start_logging(&disk.path().join("data"), disk.beside(), &FLAGS).unwrap();
    let mut client = server.client();
    // Tables compress this value to about half.
    let noise = (1..=1_600u64).map(|n| format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    let value = noise.collect::<String>().repeat(2);
    let mut fitted = Vec::new();
    for round in 0..2 {
        let (mut count, mut took) = (0, Instant::now());
        // Compaction may still be freeing space.
        let refused = loop {
            match client.call(&["SET", &format!("{round}:{count}"), &value]) {
                Value::Error(text) if took.elapsed() > Duration::from_secs(4) => {
                    break String::from_utf8_lossy(&text).into_owned();
                }
                Value::Error(_) => std::thread::sleep(Duration::from_millis(100)),
                _ => (count, took) = (count + 1, Instant::now()),
            }
        };
        assert!(refused.starts_with("MISCONF no space left"), "{refused}; {}", server.story());
        for n in 0..count {
            assert_eq!(client.integer(&format!("DEL {round}:{n}")), 1, "delete {n} of {count}; {}", server.story());
        }
        fitted.push(count);
        let began = Instant::now();
        while client.call(&["SET", "again", &value]).is_error() {
            assert!(began.elapsed() < Duration::from_secs(60), "{fitted:?} fitted, and now none; {}", server.story());
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    assert!(fitted[0] > 200 && fitted[1] > fitted[0] / 3, "{fitted:?} fitted");
}
