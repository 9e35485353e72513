//! Backup and restore through the command line: under load, across crashes, and on a full disk.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use corering_proof::disk::{Shape, SmallDisk};

use crate::common::{Client, Guarded, Server, corering, until};

const KEYS: usize = 8;
const FILLED: u64 = 20_000;

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[track_caller]
pub fn done(output: &Output) -> String {
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{said}{}", String::from_utf8_lossy(&output.stderr));
    said
}

/// Asserts that the process failed. Returns its exit code and stderr.
#[track_caller]
pub fn refused(output: &Output) -> (i32, String) {
    assert!(!output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    (output.status.code().unwrap(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Writes `round` to all keys with one MSET. The keys span both shards.
fn write_round(server: &Server, round: u64) {
    let mut words = vec!["MSET".to_owned()];
    (0..KEYS).for_each(|key| words.extend([format!("key:{key}"), round.to_string()]));
    assert!(!server.client().call(&words).is_error());
}

/// Returns the round that all keys hold, and asserts that they agree.
#[track_caller]
fn round_of(server: &Server) -> u64 {
    let mut client = server.client();
    let rounds: Vec<u64> = (0..KEYS).map(|key| client.text(&format!("GET key:{key}")).parse().unwrap()).collect();
    assert!(rounds.iter().all(|round| *round == rounds[0]), "the keys are from different rounds: {rounds:?}");
    rounds[0]
}

fn restored(image: &Path, home: &Path, name: &str, more: &[&str]) -> Server {
    let dir = home.join(name);
    done(&corering(&[&["restore", text(image), text(&dir)], more].concat()));
    Server::start_in(&dir, &["--shards", "3"])
}

#[test]
fn an_image_has_one_moment_of_a_server_under_load() {
    let home = tempfile::tempdir().unwrap();
    let (dir, image) = (home.path().join("data"), home.path().join("image"));
    let mut server = Server::start_in(&dir, &["--shards", "2"]);
    let mut client = server.client();
    for n in 0..FILLED / 100 {
        let pairs: Vec<String> =
            (n * 100..(n + 1) * 100).flat_map(|key| [format!("filled:{key}"), "v".repeat(200)]).collect();
        assert!(!client.call(&[vec!["MSET".to_owned()], pairs].concat()).is_error());
    }
    write_round(&server, 0);
    let (stop, answered) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut last = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 1.. {
                write_round(&server, round);
                answered.store(round, Ordering::SeqCst);
                if stop.load(Ordering::SeqCst) {
                    break;
                }
            }
        });
        for name in ["first", "second"] {
            let before = answered.load(Ordering::SeqCst);
            done(&corering(&["backup", text(&dir), text(&image)]));
            let after = answered.load(Ordering::SeqCst);
            let copy = restored(&image, home.path(), name, &[]);
            let round = round_of(&copy);
            assert!((before..=after + 1).contains(&round), "{name}: {before} <= {round} <= {after}");
            assert_eq!(copy.client().integer("DBSIZE"), (FILLED as usize + KEYS) as i64);
            last = round;
        }
        stop.store(true, Ordering::SeqCst);
    });
    // A crash during a backup leaves the previous backup intact.
    let child = Command::new(env!("CARGO_BIN_EXE_corering"))
        .args(["backup", text(&dir), text(&image)])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let mut asking = Guarded(child.unwrap());
    std::thread::sleep(Duration::from_millis(3));
    server.kill();
    let _ = asking.0.wait();
    assert!(round_of(&restored(&image, home.path(), "after-a-kill", &[])) >= last);
    // No server is running now, so `corering backup` opens the database itself.
    let report = done(&corering(&["backup", text(&dir), text(&image), "--json"]));
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert!(report["tables"].as_u64() > Some(0) && report["bytes_there"].as_u64().is_some(), "{report}");
    let mut copy = restored(&image, home.path(), "closed", &[]);
    assert_eq!(round_of(&copy), answered.load(Ordering::SeqCst));
    // The restored database is an ordinary one, although the original wrote most of its tables.
    assert!(copy.stop().success());
    let closed = home.path().join("closed");
    done(&corering(&["check", text(&closed)]));
    std::fs::remove_file(closed.join("shard-0001/manifest")).unwrap();
    let salvaged = home.path().join("salvaged");
    assert_eq!(refused(&corering(&["salvage", text(&closed), text(&salvaged)])).0, 2);
    assert_eq!(Server::start_in(&salvaged, &[]).client().integer("DBSIZE"), (FILLED as usize + KEYS) as i64);
}

/// Acquires a lock and returns its fencing token.
#[track_caller]
fn acquire(client: &mut Client, name: &str) -> i64 {
    let reply = client.words(&format!("LOCK.ACQUIRE {name}"));
    reply.as_array().and_then(|grant| grant[0].as_integer()).unwrap_or_else(|| panic!("{name}: {reply:?}"))
}

#[test]
fn tokens_of_the_old_database_stay_fenced() {
    let home = tempfile::tempdir().unwrap();
    let (dir, image) = (home.path().join("data"), home.path().join("image"));
    let server = Server::start_in(&dir, &["--shards", "2"]);
    let mut old = server.client();
    assert!(!old.words("SESSION.OPEN TTL 600000").is_error());
    acquire(&mut old, "before");
    done(&corering(&["backup", text(&dir), text(&image)]));
    let token = acquire(&mut old, "after");
    let copy = restored(&image, home.path(), "copy", &[]);
    let mut new = copy.client();
    assert!(!new.words("SESSION.OPEN TTL 600000").is_error());
    assert!(acquire(&mut new, "after") > token);
    let held = format!("{:?}", new.words("LOCK.INFO before"));
    assert!(new.words("LOCK.ACQUIRE before").is_error(), "the backup contains the lock's holder: {held}");
}

#[test]
fn bgsave_makes_an_image_where_a_place_for_it_is_set() {
    let home = tempfile::tempdir().unwrap();
    let (dir, image) = (home.path().join("data"), home.path().join("image"));
    let server = Server::start_in(&dir, &["--shards", "2", "--save-to", text(&image)]);
    write_round(&server, 7);
    let mut client = server.client();
    assert!(!client.words("BGSAVE").is_error());
    until("the save ends", || client.text("INFO persistence").contains("rdb_bgsave_in_progress:0"));
    assert!(client.text("INFO persistence").contains("rdb_last_bgsave_status:ok"), "{}", server.log_text());
    write_round(&server, 8);
    assert_eq!(round_of(&restored(&image, home.path(), "copy", &[])), 7);
    client.ok("SAVE");
    assert_eq!(round_of(&restored(&image, home.path(), "another", &[])), 8);
}

#[test]
fn a_restore_goes_to_a_second_in_between() {
    let home = tempfile::tempdir().unwrap();
    let [dir, image, kept] = ["data", "image", "kept"].map(|name| home.path().join(name));
    let flags = ["--shards", "2", "--keep-log", text(&kept)];
    let mut server = Server::start_in(&dir, &flags);
    write_round(&server, 1);
    done(&corering(&["backup", text(&dir), text(&image)]));
    write_round(&server, 2);
    // Sleep past the next whole second, whatever the current time is.
    std::thread::sleep(Duration::from_millis(1100));
    let between = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    std::thread::sleep(Duration::from_millis(1100));
    write_round(&server, 3);
    server.kill();
    let mut server = Server::start_in(&dir, &flags);
    write_round(&server, 4);
    assert!(server.stop().success());
    let log = ["--log", text(&kept)];
    assert_eq!(round_of(&restored(&image, home.path(), "image-alone", &[])), 1);
    let until = between.to_string();
    let until = ["--until", until.as_str()];
    assert_eq!(round_of(&restored(&image, home.path(), "between", &[log, until].concat())), 2);
    assert_eq!(round_of(&restored(&image, home.path(), "all", &log)), 4);
    let nowhere = home.path().join("nowhere");
    let early = corering(&["restore", text(&image), text(&nowhere), "--log", text(&kept), "--until", "1000"]);
    assert_eq!(refused(&early).0, 1);
}

#[test]
fn what_is_wrong_is_said_with_what_to_do() {
    let home = tempfile::tempdir().unwrap();
    let [dir, image, full] = ["data", "image", "full"].map(|name| home.path().join(name));
    let server = Server::start_in(&dir, &["--shards", "1"]);
    write_round(&server, 1);
    std::fs::create_dir(&full).unwrap();
    std::fs::write(full.join("letter"), "dear").unwrap();
    let (status, said) = refused(&corering(&["backup", text(&dir), text(&full)]));
    assert!(status == 1 && said.contains("letter"), "{said}");
    done(&corering(&["backup", text(&dir), text(&image)]));
    let (status, said) = refused(&corering(&["restore", text(&image), text(&full)]));
    assert!(status == 1 && said.contains("not empty"), "{said}");
    let (status, said) = refused(&corering(&["restore", text(&dir), text(&home.path().join("new"))]));
    assert!(status == 1 && said.contains("holds no complete backup"), "{said}");
    let opened = Server::try_start_in(&image, &[]).err().unwrap();
    assert!(opened.0.code() == Some(1) && opened.1.contains("corering restore"), "{}", opened.1);
    // Corrupt a table after the backup has been written.
    let tables: Vec<PathBuf> =
        std::fs::read_dir(image.join("tables")).unwrap().map(|entry| entry.unwrap().path()).collect();
    let mut bytes = std::fs::read(&tables[0]).unwrap();
    bytes[100] ^= 1;
    std::fs::remove_file(&tables[0]).unwrap();
    std::fs::write(&tables[0], bytes).unwrap();
    let broken = home.path().join("broken");
    let (status, said) = refused(&corering(&["restore", text(&image), text(&broken)]));
    assert!(status == 2 && said.contains(text(&tables[0])), "{said}");
    let opened = Server::try_start_in(&broken, &[]).err().unwrap();
    assert!(opened.1.contains("run it again"), "{}", opened.1);
}

#[test]
fn a_full_destination_keeps_the_image_before() {
    let shape = Shape { tmpfs_mib: 48, ext4_mib: 32, mkfs: &[] };
    let Some(disk) = SmallDisk::make("a_full_destination_keeps_the_image_before", &shape) else { return };
    let home = tempfile::tempdir().unwrap();
    let (dir, image) = (home.path().join("data"), disk.path().join("image"));
    let server = Server::start_in(&dir, &["--shards", "2"]);
    write_round(&server, 1);
    done(&corering(&["backup", text(&dir), text(&image)]));
    let mut client = server.client();
    for n in 0..60 {
        let value: String = (0..1 << 20).map(|_| char::from(fastrand::u8(b'a'..=b'z'))).collect();
        assert!(!client.call(&["SET", &format!("large:{n}"), &value]).is_error());
    }
    let (status, said) = refused(&corering(&["backup", text(&dir), text(&image)]));
    assert!(status == 4, "{status}: {said}");
    assert_eq!(round_of(&restored(&image, home.path(), "before", &[])), 1);
    client.ok("SET goes on");
    client.ok("FLUSHALL");
    // Deleted data stays in the tables until compaction.
    assert!(!client.words("BGREWRITEAOF").is_error());
    until("the compaction ends", || client.text("INFO persistence").contains("aof_rewrite_in_progress:0"));
    write_round(&server, 2);
    done(&corering(&["backup", text(&dir), text(&image)]));
    assert_eq!(round_of(&restored(&image, home.path(), "after", &[])), 2);
}
