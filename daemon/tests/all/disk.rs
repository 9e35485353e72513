//! Full and failing disks, on real file systems. Acknowledged writes survive once space is freed
//! and the daemon restarts. Reads and deletes continue on a full disk. A failing disk makes the
//! daemon exit with a dedicated status.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use corering_proof::disk::{DiskSpec, SmallDisk, report_skipped};
use corering_resp::Value;

use crate::common::{Client, Server};

/// The value of `corering_exec::exit::EXIT_DISK`. It is pinned here because scripts depend on it.
const EXIT_DISK: i32 = 4;

const FLAGS: [&str; 8] = ["--shards", "2", "--segment-bytes", "1mb", "--memtable-bytes", "1mb", "--durability", "sync"];

/// The client's model of the database: acknowledged values, and the alternative value of each key
/// whose last write has an unknown outcome.
#[derive(Default)]
struct Model {
    acked: BTreeMap<String, Option<String>>,
    in_doubt: BTreeMap<String, Option<String>>,
}

fn value(n: u64) -> String {
    format!("{n};").repeat(600)
}

/// The outcome of a write.
#[derive(PartialEq, Eq, Debug)]
enum WriteOutcome {
    Acked,
    Refused(String),
    /// The connection failed with this error.
    NoReply(String),
}

impl Model {
    fn write(&mut self, client: &mut Client, key: String, value: Option<String>) -> WriteOutcome {
        let reply = match &value {
            Some(value) => client.try_call(&["SET", &key, value]),
            None => client.try_call(&["DEL", &key]),
        };
        match reply {
            Ok(Value::Error(text)) => {
                let text = String::from_utf8_lossy(&text).into_owned();
                // A stopped shard does not know whether the write is durable.
                if text.contains("may or may not be durable") {
                    self.in_doubt.insert(key, value);
                }
                WriteOutcome::Refused(text)
            }
            Ok(_) => {
                self.in_doubt.remove(&key);
                self.acked.insert(key, value);
                WriteOutcome::Acked
            }
            Err(error) => {
                self.in_doubt.insert(key, value);
                WriteOutcome::NoReply(error.to_string())
            }
        }
    }

    fn verify(&self, client: &mut Client, context: &str) {
        for (key, expected) in &self.acked {
            let found = match client.call(&["GET", key]) {
                Value::Bulk(bytes) => Some(String::from_utf8(bytes).unwrap()),
                Value::Null => None,
                other => panic!("{context}: {key} is {other:?}"),
            };
            let is_possible = self.in_doubt.get(key).is_some_and(|value| *value == found);
            assert!(
                found == *expected || is_possible,
                "{context}: {key} has {:?} bytes",
                found.map(|value| value.len())
            );
        }
    }
}

/// Writes until a write is not acknowledged, and returns that outcome.
fn put_until_it_fails(model: &mut Model, client: &mut Client, from: u64) -> WriteOutcome {
    let started = Instant::now();
    for n in from.. {
        let outcome = model.write(client, format!("key:{}", n % 3_000), Some(value(n)));
        if outcome != WriteOutcome::Acked {
            return outcome;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "the disk was never full");
    }
    unreachable!("the range is unbounded")
}

#[test]
fn a_full_disk_refuses_puts_and_loses_nothing() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 48, mkfs: &[] };
    let Some(disk) = SmallDisk::create("a_full_disk_refuses_puts_and_loses_nothing", &shape) else { return };
    let dir = disk.path().join("data");
    let mut server = Server::start_logging(&dir, disk.healthy_dir(), &FLAGS).unwrap();
    let mut client = server.client();
    let mut model = Model::default();
    for n in 0..400 {
        let outcome = model.write(&mut client, format!("key:{n}"), Some(value(n)));
        assert_eq!(outcome, WriteOutcome::Acked, "write {n}; {}", server.diagnostics());
    }
    let session = client.cmd("SESSION.OPEN TTL 3600000");
    let part = |i: usize| String::from_utf8(session.as_array().unwrap()[i].as_bytes().unwrap().to_vec()).unwrap();
    let session = format!("{} {}", part(0), part(1));
    for n in 0..8 {
        let granted = client.cmd(&format!("LOCK.ACQUIRE lock:{n}"));
        assert!(!granted.is_error(), "{granted:?}");
    }
    disk.fill();
    let refused = put_until_it_fails(&mut model, &mut client, 400);
    assert!(
        matches!(&refused, WriteOutcome::Refused(text) if text.starts_with("MISCONF no space left")),
        "{refused:?}; {}",
        server.diagnostics()
    );
    // Reads and deletes keep working.
    model.verify(&mut client, "full");
    for n in 0..60 {
        assert_eq!(
            model.write(&mut client, format!("key:{n}"), None),
            WriteOutcome::Acked,
            "delete {n} on a full disk; {}",
            server.diagnostics()
        );
    }
    model.verify(&mut client, "full, after deletes");
    // So does releasing locks.
    for n in 0..4 {
        assert_eq!(client.integer(&format!("LOCK.RELEASE lock:{n}")), 0, "lock {n} on a full disk");
    }
    let ended = client.cmd(&format!("SESSION.CLOSE {session}"));
    assert!(!ended.is_error(), "closing a session on a full disk: {ended:?}");
    // Crash and restart while the disk is still full.
    server.kill();
    let mut server = Server::start_logging(&dir, disk.healthy_dir(), &FLAGS)
        .unwrap_or_else(|(status, log)| panic!("no start on a full disk ({status}):\n{log}"));
    let mut client = server.client();
    model.verify(&mut client, "started while full");
    disk.free_space();
    let started = Instant::now();
    // Each shard notices the space at its own next attempt.
    while (0..16).any(|n| model.write(&mut client, format!("afterwards:{n}"), Some(value(n))) != WriteOutcome::Acked) {
        assert!(started.elapsed() < Duration::from_secs(20), "writes still fail although space was freed");
        std::thread::sleep(Duration::from_millis(50));
    }
    for n in 0..500 {
        assert_eq!(
            model.write(&mut client, format!("new:{n}"), Some(value(n))),
            WriteOutcome::Acked,
            "after space was freed; {}",
            server.diagnostics()
        );
    }
    assert!(server.stop().success(), "{}", server.log_text());
    let server = Server::start_logging(&dir, disk.healthy_dir(), &FLAGS).unwrap();
    model.verify(&mut server.client(), "at the end");
}

#[test]
fn a_failing_disk_ends_the_daemon_with_its_own_status_and_loses_nothing() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &["-e", "remount-ro"] };
    let name = "a_failing_disk_ends_the_daemon_with_its_own_status_and_loses_nothing";
    let Some(mut disk) = SmallDisk::create(name, &shape) else { return };
    let dir = disk.path().join("data");
    // Use one shard, so that its first failure is the first overall.
    let flags = [&["--shards", "1"], &FLAGS[2..]].concat();
    let mut server = Server::start_logging(&dir, disk.healthy_dir(), &flags).unwrap();
    let mut client = server.client();
    let mut model = Model::default();
    for n in 0..400 {
        let outcome = model.write(&mut client, format!("key:{n}"), Some(value(n)));
        assert_eq!(outcome, WriteOutcome::Acked, "write {n}; {}", server.diagnostics());
    }
    if let Err(why) = disk.trigger_fs_error() {
        return report_skipped(name, &why);
    }
    let mut failed = None;
    for n in 0..1_000 {
        match model.write(&mut client, format!("key:{}", n * 3), Some(value(n))) {
            // An in-place write that needs no file system metadata may still be durable.
            WriteOutcome::Acked => assert!(failed.is_none(), "write {n} was acknowledged after {failed:?}"),
            WriteOutcome::Refused(text) => {
                assert!(text.contains("stopped at") && text.contains("shard-0000/wal/"), "no clear error: {text}");
                failed = Some(text);
            }
            WriteOutcome::NoReply(_) => break,
        }
    }
    let status = server.wait();
    let log = server.log_text();
    assert_eq!(status.code(), Some(EXIT_DISK), "{failed:?}\n{log}");
    assert!(log.contains("the shard stops"), "{log}");
    disk.repair();
    let server = Server::start_logging(&dir, disk.healthy_dir(), &flags)
        .unwrap_or_else(|(status, log)| panic!("no start after the repair ({status}):\n{log}"));
    model.verify(&mut server.client(), "after the repair");
}

#[test]
fn a_sync_vouches_for_earlier_writes_after_a_kill_but_not_on_other_files() {
    let name = "a_sync_vouches_for_earlier_writes_after_a_kill_but_not_on_other_files";
    let Some(mut disk) = SmallDisk::create(name, &DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] }) else { return };
    let (dir, socket) = (disk.path().join("data"), disk.healthy_dir().join("socket").display().to_string());
    let flags = [&FLAGS[..6], &["--durability", "none", "--unixsocket", &socket]].concat();
    let mut server = Server::start_logging(&dir, disk.healthy_dir(), &flags).unwrap();
    let db = corering_connect::Connection::connect(&format!("unix://{socket}"), Default::default()).unwrap();
    let older = disk.healthy_dir().join("older");
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        assert!(std::process::Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
    };
    for event in ["kill", "remount", "copy", "overwrite", "kill"] {
        db.put(corering_engine::Keyspace::DEFAULT, b"key", b"value", Default::default()).wait().unwrap();
        server.kill();
        if event == "remount" {
            disk.repair();
        } else if event == "copy" {
            let original = dir.with_extension("old");
            std::fs::rename(&dir, &original).unwrap();
            copy(&original, &dir);
            copy(&original, &older);
            std::fs::remove_dir_all(original).unwrap();
        } else if event == "overwrite" {
            let (superblock, inode) = (dir.join(corering_engine::layout::SUPERBLOCK_FILE), dir.with_extension("kept"));
            std::fs::rename(&superblock, &inode).unwrap();
            std::fs::remove_dir_all(&dir).unwrap();
            std::fs::create_dir(&dir).unwrap();
            std::fs::rename(&inode, &superblock).unwrap();
            copy(&older, &dir);
        }
        server = Server::start_logging(&dir, disk.healthy_dir(), &flags).unwrap();
        // Nobody receives the result of this one.
        let (done, finished) = std::sync::mpsc::channel();
        db.sync().on_ready(move |_| done.send(()).unwrap());
        finished.recv().unwrap();
        let is_unknown = db.sync().wait().err().map(|error| error.may_have_committed());
        assert_eq!(is_unknown, (event != "kill").then_some(true), "{event}");
    }
}

/// Only the deletes themselves free space.
#[test]
fn a_full_disk_takes_writes_again_once_its_keys_are_deleted() {
    let shape = DiskSpec { tmpfs_mib: 96, ext4_mib: 64, mkfs: &[] };
    let Some(disk) = SmallDisk::create("a_full_disk_takes_writes_again_once_its_keys_are_deleted", &shape) else {
        return;
    };
    let mut server = Server::start_logging(&disk.path().join("data"), disk.healthy_dir(), &FLAGS).unwrap();
    let mut client = server.client();
    // Tables compress this value to about half.
    let noise = (1..=1_600u64).map(|n| format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    let value = noise.collect::<String>().repeat(2);
    let mut fitted = Vec::new();
    for round in 0..2 {
        // More than a FLUSHALL deletes in one batch.
        client.call(&Vec::from_iter(["MSET".to_owned()].into_iter().chain((0..4000).map(|n| n.to_string()))));
        let (mut count, mut last_success) = (0, Instant::now());
        // Compaction may still be freeing space.
        let refused = loop {
            match client.call(&["SET", &format!("{round}:{count}"), &value]) {
                Value::Error(text) if last_success.elapsed() > Duration::from_secs(4) => {
                    break String::from_utf8_lossy(&text).into_owned();
                }
                Value::Error(_) => std::thread::sleep(Duration::from_millis(100)),
                _ => (count, last_success) = (count + 1, Instant::now()),
            }
        };
        assert!(refused.starts_with("MISCONF no space left"), "{refused}; {}", server.diagnostics());
        if round == 1 {
            client.ok("FLUSHALL");
            assert_eq!(client.integer("DBSIZE"), 0);
        }
        for n in (0..count).filter(|_| round == 0) {
            assert_eq!(
                client.integer(&format!("DEL {round}:{n}")),
                1,
                "delete {n} of {count}; {}",
                server.diagnostics()
            );
        }
        fitted.push(count);
        let started = Instant::now();
        while client.call(&["SET", "again", &value]).is_error() {
            assert!(
                started.elapsed() < Duration::from_secs(60),
                "{fitted:?} fitted, and now none; {}",
                server.diagnostics()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    assert!(fitted[0] > 200 && fitted[1] > fitted[0] / 3, "{fitted:?} fitted");
}
