//! Backup and restore through the command line: under load, across crashes, and on a full disk.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use corering_proof::disk::{DiskSpec, SmallDisk};

use crate::common::{Client, KillOnDrop, Server, corering, until};
use crate::operations::{metrics_port, scrape};

const KEYS: usize = 8;
const FILLED: u64 = 20_000;

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[track_caller]
pub fn expect_success(output: &Output) -> String {
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

/// Asserts that the process failed. Returns its exit code and stderr.
#[track_caller]
pub fn expect_failure(output: &Output) -> (i32, String) {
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
fn read_round(server: &Server) -> u64 {
    let mut client = server.client();
    let rounds: Vec<u64> = (0..KEYS).map(|key| client.text(&format!("GET key:{key}")).parse().unwrap()).collect();
    assert!(rounds.iter().all(|round| *round == rounds[0]), "the keys are from different rounds: {rounds:?}");
    rounds[0]
}

fn restore_and_start(backup: &Path, home: &Path, name: &str, flags: &[&str]) -> Server {
    let dir = home.join(name);
    expect_success(&corering(&[&["restore", text(backup), text(&dir)], flags].concat()));
    Server::start_in(&dir, &["--shards", "3"])
}

#[test]
fn a_backup_under_load_is_a_consistent_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let (dir, backup) = (home.path().join("data"), home.path().join("image"));
    let mut server = Server::start_in(&dir, &["--shards", "2"]);
    let mut client = server.client();
    for n in 0..FILLED / 100 {
        let pairs: Vec<String> =
            (n * 100..(n + 1) * 100).flat_map(|key| [format!("filled:{key}"), "v".repeat(200)]).collect();
        assert!(!client.call(&[vec!["MSET".to_owned()], pairs].concat()).is_error());
    }
    write_round(&server, 0);
    let (stop, acked) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut last = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 1.. {
                write_round(&server, round);
                acked.store(round, Ordering::SeqCst);
                if stop.load(Ordering::SeqCst) {
                    break;
                }
            }
        });
        for name in ["first", "second"] {
            let before = acked.load(Ordering::SeqCst);
            expect_success(&corering(&["backup", text(&dir), text(&backup)]));
            let after = acked.load(Ordering::SeqCst);
            let copy = restore_and_start(&backup, home.path(), name, &[]);
            let round = read_round(&copy);
            assert!((before..=after + 1).contains(&round), "{name}: {before} <= {round} <= {after}");
            assert_eq!(copy.client().integer("DBSIZE"), (FILLED as usize + KEYS) as i64);
            last = round;
        }
        stop.store(true, Ordering::SeqCst);
    });
    // A crash during a backup leaves the previous backup intact.
    let child = Command::new(env!("CARGO_BIN_EXE_corering"))
        .args(["backup", text(&dir), text(&backup)])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let mut backup_process = KillOnDrop(child.unwrap());
    std::thread::sleep(Duration::from_millis(3));
    server.kill();
    let _ = backup_process.0.wait();
    assert!(read_round(&restore_and_start(&backup, home.path(), "after-a-kill", &[])) >= last);
    // No server is running now, so `corering backup` opens the database itself.
    let report = expect_success(&corering(&["backup", text(&dir), text(&backup), "--json"]));
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert!(report["tables"].as_u64() > Some(0) && report["bytes_there"].as_u64().is_some(), "{report}");
    let mut copy = restore_and_start(&backup, home.path(), "closed", &[]);
    assert_eq!(read_round(&copy), acked.load(Ordering::SeqCst));
    // The restored database is an ordinary one, although the original wrote most of its tables.
    assert!(copy.stop().success());
    let closed = home.path().join("closed");
    expect_success(&corering(&["check", text(&closed)]));
    std::fs::remove_file(closed.join("shard-0001/manifest")).unwrap();
    let salvaged = home.path().join("salvaged");
    assert_eq!(expect_failure(&corering(&["salvage", text(&closed), text(&salvaged)])).0, 2);
    assert_eq!(Server::start_in(&salvaged, &[]).client().integer("DBSIZE"), (FILLED as usize + KEYS) as i64);
}

/// Acquires a lock and returns its fencing token.
#[track_caller]
fn acquire(client: &mut Client, name: &str) -> i64 {
    let reply = client.cmd(&format!("LOCK.ACQUIRE {name}"));
    reply.as_array().and_then(|grant| grant[0].as_integer()).unwrap_or_else(|| panic!("{name}: {reply:?}"))
}

#[test]
fn a_restore_keeps_locks_and_never_reuses_a_fencing_token() {
    let home = tempfile::tempdir().unwrap();
    let (dir, backup) = (home.path().join("data"), home.path().join("image"));
    let server = Server::start_in(&dir, &["--shards", "2"]);
    let mut old = server.client();
    assert!(!old.cmd("SESSION.OPEN TTL 600000").is_error());
    acquire(&mut old, "before");
    expect_success(&corering(&["backup", text(&dir), text(&backup)]));
    let token = acquire(&mut old, "after");
    let copy = restore_and_start(&backup, home.path(), "copy", &[]);
    let mut new = copy.client();
    assert!(!new.cmd("SESSION.OPEN TTL 600000").is_error());
    assert!(acquire(&mut new, "after") > token);
    let held = format!("{:?}", new.cmd("LOCK.INFO before"));
    assert!(new.cmd("LOCK.ACQUIRE before").is_error(), "the backup contains the lock's holder: {held}");
}

#[test]
fn save_and_bgsave_write_a_backup_to_save_to() {
    let home = tempfile::tempdir().unwrap();
    let (dir, backup) = (home.path().join("data"), home.path().join("image"));
    let server = Server::start_in(&dir, &["--shards", "2", "--save-to", text(&backup)]);
    write_round(&server, 7);
    let mut client = server.client();
    assert!(!client.cmd("BGSAVE").is_error());
    until("the save ends", || client.text("INFO persistence").contains("rdb_bgsave_in_progress:0"));
    assert!(client.text("INFO persistence").contains("rdb_last_bgsave_status:ok"), "{}", server.log_text());
    write_round(&server, 8);
    assert_eq!(read_round(&restore_and_start(&backup, home.path(), "copy", &[])), 7);
    client.ok("SAVE");
    assert_eq!(read_round(&restore_and_start(&backup, home.path(), "another", &[])), 8);
}

#[test]
fn the_check_of_the_settings_refuses_a_log_archive_for_a_cluster_node() {
    let mut cluster = crate::group_operations::first_node(&[], &[], |_| ());
    cluster.stop(0);
    let (dir, archive) = (cluster.dir(0), cluster.dir(0).with_extension("log"));
    let check = ["serve", "--check", "--dir", text(&dir), "--keep-log", text(&archive)];
    assert!(crate::group_operations::tool(1, &check, &[]).contains("remove the setting keep-log"));
}

#[test]
fn point_in_time_recovery_stops_at_the_given_second() {
    let home = tempfile::tempdir().unwrap();
    let [dir, backup, archive] = ["data", "image", "kept"].map(|name| home.path().join(name));
    let flags = ["--shards", "2", "--keep-log", text(&archive), "--metrics", "127.0.0.1:0"];
    let mut server = Server::start_in(&dir, &flags);
    write_round(&server, 1);
    expect_success(&corering(&["backup", text(&dir), text(&backup)]));
    write_round(&server, 2);
    let written = Instant::now();
    until("the archive has the second round", || {
        // The server counts whole milliseconds.
        let age = written.elapsed().as_secs_f64() - 0.002;
        let metrics = scrape(metrics_port(&server));
        let lag = metrics.lines().find_map(|line| line.strip_prefix("corering_keep_log_lag_seconds "));
        lag.unwrap().parse::<f64>().unwrap() < age
    });
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let between = now().as_secs() + 1;
    until("that second has passed", || now().as_millis() > u128::from(between) * 1000);
    write_round(&server, 3);
    server.kill();
    let mut server = Server::start_in(&dir, &flags);
    write_round(&server, 4);
    assert!(server.stop().success());
    let log = ["--log", text(&archive)];
    assert_eq!(read_round(&restore_and_start(&backup, home.path(), "image-alone", &[])), 1);
    let until = between.to_string();
    let until = ["--until", until.as_str()];
    assert_eq!(read_round(&restore_and_start(&backup, home.path(), "between", &[log, until].concat())), 2);
    assert_eq!(read_round(&restore_and_start(&backup, home.path(), "all", &log)), 4);
    let nowhere = home.path().join("nowhere");
    let early = corering(&["restore", text(&backup), text(&nowhere), "--log", text(&archive), "--until", "1000"]);
    assert_eq!(expect_failure(&early).0, 1);
}

#[test]
fn a_backup_fails_if_the_server_sees_another_directory_at_its_path() {
    let [ours, theirs] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let command_in = |home: &Path, args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_corering"));
        command.current_dir(home).args(args);
        command
    };
    let serve = ["serve", "--dir", "data", "--shards", "1", "--port", "0", "--port-file", "port"];
    let _server = KillOnDrop(command_in(theirs.path(), &serve).stderr(Stdio::null()).spawn().unwrap());
    until("the server starts", || theirs.path().join("port").exists());
    let dir = theirs.path().join("data");
    let back_up = |dest| command_in(ours.path(), &["backup", text(&dir), dest]).output().unwrap();
    for dest in ["earlier", "earlier"] {
        expect_success(&back_up(dest));
    }
    for dest in ["/proc/self/cwd/new", "/proc/self/cwd/earlier"] {
        let (status, message) = expect_failure(&back_up(dest));
        assert!(status == 1 && message.contains("another directory"), "{message}");
    }
    std::fs::create_dir(theirs.path().join("volume")).unwrap();
    let output = back_up("/proc/self/cwd/volume/new");
    assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("another directory"));
}

#[test]
fn backup_and_restore_errors_name_the_cause_and_the_remedy() {
    let home = tempfile::tempdir().unwrap();
    let [dir, backup, full] = ["data", "image", "full"].map(|name| home.path().join(name));
    let server = Server::start_in(&dir, &["--shards", "1"]);
    write_round(&server, 1);
    std::fs::create_dir(&full).unwrap();
    std::fs::write(full.join("letter"), "dear").unwrap();
    let (status, message) = expect_failure(&corering(&["backup", text(&dir), text(&full)]));
    assert!(status == 1 && message.contains("letter"), "{message}");
    expect_success(&corering(&["backup", text(&dir), text(&backup)]));
    let (status, message) = expect_failure(&corering(&["restore", text(&backup), text(&full)]));
    assert!(status == 1 && message.contains("not empty"), "{message}");
    let (status, message) = expect_failure(&corering(&["restore", text(&dir), text(&home.path().join("new"))]));
    assert!(status == 1 && message.contains("holds no complete backup"), "{message}");
    let opened = Server::try_start_in(&backup, &[]).err().unwrap();
    assert!(opened.0.code() == Some(1) && opened.1.contains("corering restore"), "{}", opened.1);
    // Corrupt a table after the backup has been written.
    let tables: Vec<PathBuf> =
        std::fs::read_dir(backup.join("tables")).unwrap().map(|entry| entry.unwrap().path()).collect();
    let mut bytes = std::fs::read(&tables[0]).unwrap();
    bytes[100] ^= 1;
    std::fs::remove_file(&tables[0]).unwrap();
    std::fs::write(&tables[0], bytes).unwrap();
    let broken = home.path().join("broken");
    let (status, message) = expect_failure(&corering(&["restore", text(&backup), text(&broken)]));
    assert!(status == 2 && message.contains(text(&tables[0])), "{message}");
    let opened = Server::try_start_in(&broken, &[]).err().unwrap();
    assert!(opened.1.contains("run it again"), "{}", opened.1);
}

#[test]
fn a_full_destination_keeps_the_image_before() {
    let shape = DiskSpec { tmpfs_mib: 48, ext4_mib: 32, mkfs: &[] };
    let Some(disk) = SmallDisk::create("a_full_destination_keeps_the_image_before", &shape) else { return };
    let home = tempfile::tempdir().unwrap();
    let (dir, backup) = (home.path().join("data"), disk.path().join("image"));
    let server = Server::start_in(&dir, &["--shards", "2"]);
    write_round(&server, 1);
    expect_success(&corering(&["backup", text(&dir), text(&backup)]));
    let mut client = server.client();
    let mut random = fastrand::Rng::with_seed(0);
    for n in 0..60 {
        let value: String = (0..1 << 20).map(|_| char::from(random.u8(b'a'..=b'z'))).collect();
        assert!(!client.call(&["SET", &format!("large:{n}"), &value]).is_error());
    }
    let (status, message) = expect_failure(&corering(&["backup", text(&dir), text(&backup)]));
    assert!(status == 4, "{status}: {message}");
    assert_eq!(read_round(&restore_and_start(&backup, home.path(), "before", &[])), 1);
    client.ok("SET goes on");
    client.ok("FLUSHALL");
    // Deleted data stays in the tables until compaction.
    assert!(!client.cmd("BGREWRITEAOF").is_error());
    until("the compaction ends", || client.text("INFO persistence").contains("aof_rewrite_in_progress:0"));
    write_round(&server, 2);
    expect_success(&corering(&["backup", text(&dir), text(&backup)]));
    assert_eq!(read_round(&restore_and_start(&backup, home.path(), "after", &[])), 2);
}
