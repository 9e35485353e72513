//! Interference with the data directory of a running server: renaming, removing files or all of it,
//! copying, and inspecting. No acknowledged write is lost silently, and two servers never write to
//! one database.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use corering_resp::Value;

use crate::common::{Client, Server, SetOnDrop, corering};

/// Small memtables and segments, so that new files are created early.
const SMALL: [&str; 6] = ["--shards", "2", "--memtable-bytes", "1mb", "--segment-bytes", "1mb"];

fn put(client: &mut Client, keys: std::ops::Range<u32>) {
    let value = "v".repeat(2_000);
    keys.for_each(|key| client.ok(&format!("SET key:{key} {value}")));
}

#[track_caller]
fn assert_has(client: &mut Client, keys: std::ops::Range<u32>) {
    let missing: Vec<u32> = keys.filter(|key| client.integer(&format!("EXISTS key:{key}")) == 0).collect();
    assert!(missing.is_empty(), "acknowledged keys are missing: {missing:?}");
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).output().unwrap();
    assert!(copied.status.code().is_some(), "cp was ended by a signal");
}

#[test]
fn a_directory_that_was_renamed_or_lost_its_lock_file_has_one_server() {
    let home = tempfile::tempdir().unwrap();
    let (dir, old) = (home.path().join("data"), home.path().join("old"));
    let mut first = Server::start_in(&dir, &SMALL);
    put(&mut first.client(), 0..100);
    std::fs::remove_file(dir.join("LOCK")).unwrap();
    let (status, log) = Server::try_start_in(&dir, &SMALL).err().expect("a second server on the same files");
    assert_eq!(status.code(), Some(5), "{log}");

    std::fs::rename(&dir, &old).unwrap();
    let mut second = Server::start_in(&dir, &SMALL);
    put(&mut first.client(), 100..2_500);
    put(&mut second.client(), 5_000..5_100);
    assert!(first.stop().success() && second.stop().success());
    assert_has(&mut Server::start_in(&old, &[]).client(), 0..2_500);
    assert_has(&mut Server::start_in(&dir, &[]).client(), 5_000..5_100);
}

#[test]
fn the_process_that_locks_the_directory_is_named() {
    let server = Server::standalone(&["--shards", "1"]);
    let dir = server.dir().to_string_lossy().into_owned();
    let (_, log) = Server::try_start_in(server.dir(), &[]).err().expect("a second server");
    assert!(log.contains(&format!("is open in process {}", server.pid())), "{log}");
    for command in ["check", "stat"] {
        let refused = corering(&[command, &dir]);
        let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert_eq!(refused.status.code(), Some(5), "{stderr}");
        assert!(stderr.contains(&format!("process {}", server.pid())) && stderr.contains("snapshot"), "{stderr}");
    }
}

#[test]
fn writes_to_a_removed_directory_are_not_acknowledged() {
    let server = Server::standalone(&["--shards", "1"]);
    let mut client = server.client();
    client.ok("SET before 1");
    std::fs::remove_dir_all(server.dir()).unwrap();
    // The server then exits, possibly before it replies.
    let reply = client.try_call(&["SET", "after", "1"]);
    assert!(matches!(reply, Err(_) | Ok(Value::Error(_))), "{reply:?}");
}

#[test]
fn a_copy_of_an_idle_database_opens_and_a_copy_made_during_writes_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let mut server = Server::start_in(&dir, &SMALL);
    let (written, stop) = (AtomicU32::new(0), AtomicBool::new(false));
    let mut refused = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = server.client();
            while !stop.load(Ordering::Relaxed) {
                let next = written.load(Ordering::Relaxed);
                put(&mut client, next..next + 1);
                written.store(next + 1, Ordering::Relaxed);
            }
        });
        let _stop_guard = SetOnDrop(&stop);
        for number in 0..60 {
            std::thread::sleep(std::time::Duration::from_millis(100));
            let (copied, before) = (home.path().join(format!("live-{number}")), written.load(Ordering::Relaxed));
            copy(&dir, &copied);
            match Server::try_start_in(&copied, &[]) {
                // The writer waited for the disk during the whole copy, so the copy is consistent:
                // it has exactly the keys up to some number.
                Ok(server) => {
                    let mut client = server.client();
                    let keys = u32::try_from(client.integer("DBSIZE")).unwrap();
                    assert_has(&mut client, 0..keys.max(before));
                }
                Err((status, log)) => {
                    assert_eq!(status.code(), Some(2), "{log}");
                    assert!(log.contains("copy that was made while the database was open"), "{log}");
                    refused += 1;
                }
            }
            if refused == 6 {
                break;
            }
        }
    });
    assert_eq!(refused, 6, "copies of an open database were accepted");
    let written = written.into_inner();

    server.kill();
    let killed = home.path().join("killed");
    copy(&dir, &killed);
    let mut server = Server::start_in(&killed, &[]);
    assert_has(&mut server.client(), 0..written);
    assert!(server.stop().success());
    let closed = home.path().join("closed");
    copy(&killed, &closed);
    assert_has(&mut Server::start_in(&closed, &[]).client(), 0..written);
}

#[test]
fn check_writes_nothing_and_a_new_database_is_private_to_its_owner() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    assert!(Server::start_in(&dir, &["--shards", "1"]).stop().success());
    let mode = |path: &str| std::fs::metadata(dir.join(path)).unwrap().permissions().mode() & 0o777;
    let modes = ["", "superblock", "LOCK", "shard-0000", "shard-0000/manifest", "shard-0000/wal"].map(mode);
    assert_eq!(modes, [0o700, 0o600, 0o600, 0o700, 0o600, 0o700]);

    std::fs::remove_file(dir.join("LOCK")).unwrap();
    let names = || std::fs::read_dir(&dir).unwrap().count();
    let before = names();
    for command in ["check", "stat"] {
        let output = corering(&[command, &dir.to_string_lossy()]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    assert_eq!(names(), before);
}

#[test]
fn no_tool_or_library_takes_an_interrupted_import_for_complete() {
    use corering_engine::{Engine, Keyspace, Options, check::IMPORT_MARKER, options::Unfinished};

    let dir = tempfile::tempdir().unwrap();
    for is_interrupted in [true, false] {
        let engine =
            Engine::open(dir.path(), Options { finishes: Some(Unfinished::Import), ..Options::default() }).unwrap();
        engine.client().put(Keyspace::OF_DAEMON[0], IMPORT_MARKER, b"", Default::default()).wait().unwrap();
        if !is_interrupted {
            engine.client().delete(Keyspace::OF_DAEMON[0], IMPORT_MARKER, Default::default()).wait().unwrap();
        }
        engine.close().unwrap();
        let output = crate::common::corering(&["check", dir.path().to_str().unwrap()]);
        assert_eq!(String::from_utf8_lossy(&output.stdout).contains("an import or"), is_interrupted, "{output:?}");
        for read_only in [false, true] {
            let refusal = Engine::open(dir.path(), Options { read_only, ..Options::default() }).err();
            assert_eq!(refusal.is_some_and(|error| error.to_string().contains("an import or")), is_interrupted);
        }
        let new = tempfile::tempdir().unwrap();
        let output = crate::common::corering(&["salvage", dir.path().to_str().unwrap(), new.path().to_str().unwrap()]);
        assert_eq!(output.status.code(), Some(if is_interrupted { 2 } else { 0 }), "{output:?}");
    }
}

#[test]
fn check_does_not_take_a_lack_of_open_files_for_damage() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let mut server = Server::start_in(&dir, &SMALL);
    put(&mut server.client(), 0..2_000);
    assert!(server.stop().success());
    let check = |limit| {
        let script = format!("ulimit -n {limit}; exec \"$0\" check \"$1\"");
        Command::new("sh").args(["-c", &script, env!("CARGO_BIN_EXE_corering")]).arg(&dir).output().unwrap()
    };
    let outputs = [4, 5, 6, 7, 8, 64].map(check);
    let statuses = outputs.each_ref().map(|output| output.status.code());
    assert!(statuses.contains(&Some(4)) && !statuses.contains(&Some(2)) && statuses[5] == Some(0), "{outputs:?}");
}
