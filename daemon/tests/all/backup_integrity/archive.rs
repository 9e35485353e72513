//! The log archive of a running server: replaced directories, gaps, a hanging disk, and what is
//! reported to operators.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use corering_engine::{Engine, Keyspace, Options, WriteOptions};
use corering_proof::disk::{DiskSpec, SmallDisk};

use super::{TestDir, flip_bit, metric};
use crate::backup::{expect_failure, expect_success, text};
use crate::common::cluster::Cluster;
use crate::common::frozen::Frozen;
use crate::common::{Client, Server, corering, until};

fn serve_with_archive(home: &TestDir, name: &str) -> Server {
    home.serve(name, &["--keep-log", text(&home.path(&format!("{name}-kept"))), "--metrics", "127.0.0.1:0"])
}

/// Restores "image" with the whole archive "data-kept", and returns the value of `a`.
fn restored_value(home: &TestDir, name: &str) -> String {
    expect_success(&home.run("restore", &["image", name], &["--log", text(&home.path("data-kept"))]));
    home.serve(name, &[]).client().text("GET a")
}

#[test]
fn a_restore_refuses_a_wrong_short_or_damaged_archive() {
    let home = TestDir::new();
    let mut server = serve_with_archive(&home, "data");
    expect_success(&home.run("backup", &["data", "image"], &[]));
    server.client().ok("SET a the-last-value");
    assert!(server.stop().success() && serve_with_archive(&home, "other").stop().success());
    std::fs::create_dir(home.path("empty")).unwrap();
    let restore = |log: &str, more: &[&str]| {
        expect_failure(&home.run("restore", &["image", "new"], &[&["--log", text(&home.path(log))], more].concat()))
    };
    for wrong in ["empty", "data", "other-kept"] {
        let (status, stderr) = restore(wrong, &[]);
        assert!(status == 1 && stderr.contains("no archived log of database"), "{wrong}: {stderr}");
    }
    let later = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 5).to_string();
    let (status, stderr) = restore("data-kept", &["--until", &later]);
    assert!(status == 1 && stderr.contains("ends at"), "{stderr}");
    assert_eq!(restored_value(&home, "whole"), "the-last-value");

    let file = home.files("data-kept", "kept").pop().unwrap();
    let at = std::fs::read(&file).unwrap().windows(8).position(|bytes| bytes == b"the-last").unwrap();
    flip_bit(&file, at as u64);
    let (status, stderr) = restore("data-kept", &[]);
    assert!(status == 2 && stderr.contains(&format!("{} is damaged at byte", text(&file))), "{stderr}");
    // The next start archives those commits again.
    assert!(serve_with_archive(&home, "data").stop().success());
    assert_eq!(restored_value(&home, "repaired"), "the-last-value");
}

#[test]
fn a_second_restore_does_not_omit_the_commits_that_followed_the_first() {
    let home = TestDir::new();
    let archive = home.path("data-kept");
    let mut server = serve_with_archive(&home, "data");
    expect_success(&home.run("backup", &["data", "image"], &[]));
    server.client().ok("SET a before");
    assert!(server.stop().success());
    std::fs::remove_dir_all(home.path("data")).unwrap();
    expect_success(&home.run("restore", &["image", "data"], &["--log", text(&archive)]));
    assert!(serve_with_archive(&home, "data").stop().success());
    assert_eq!(restored_value(&home, "unwritten"), "before");

    let mut server = serve_with_archive(&home, "data");
    expect_success(&home.run("backup", &["data", "new-image"], &[]));
    server.client().ok("SET a after");
    let version = server.client().integer("READ.VERSION");
    assert!(server.stop().success());
    let later = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 5).to_string();
    let restore = |more: &[&str]| home.run("restore", &["image", "new"], &[&["--log", text(&archive)], more].concat());
    let [_, advice] = [&["--until", &later][..], &[]].map(|more| {
        let (status, stderr) = expect_failure(&restore(more));
        assert!(status == 1 && stderr.contains("has replaced the backup's database"), "{stderr}");
        stderr
    });
    expect_success(&restore(&["--until", advice.split_whitespace().last().unwrap()]));
    let again = home.serve("new", &[]);
    assert_eq!(again.client().text("GET a"), "before");
    // Not by the clock alone: the first restore may have crashed, which skips this many numbers.
    assert!(again.client().integer("READ.VERSION") > version + (1 << 32));
    expect_success(&home.run("restore", &["new-image", "newest"], &["--log", text(&archive)]));
    assert_eq!(home.serve("newest", &[]).client().text("GET a"), "after");

    let token = version + (1 << 42);
    expect_success(&home.run("restore", &["image", "above"], &["--tokens-above", &token.to_string()]));
    let above = home.serve("above", &[]);
    above.client().ok("SET a above");
    assert!(above.client().integer("READ.VERSION") > token);
    assert_eq!(
        expect_failure(&home.run("restore", &["image", "beyond"], &["--tokens-above", "9007199254740992"])).0,
        1
    );
}

#[test]
fn the_archive_follows_its_path_when_the_directory_or_the_file_is_replaced() {
    let home = TestDir::new();
    let mut server = serve_with_archive(&home, "data");
    let mut client = server.client();
    expect_success(&home.run("backup", &["data", "image"], &[]));
    home.copy("data-kept", "stale");
    client.ok("SET a 1");
    std::fs::rename(home.path("data-kept"), home.path("unmounted")).unwrap();
    until("the missing directory is noticed", || metric(&server, "corering_keep_log_failing") > 0.0);
    client.ok("SET a 2");
    std::fs::rename(home.path("stale"), home.path("data-kept")).unwrap();
    until("the archive works again", || metric(&server, "corering_keep_log_failing") < 1.0);
    assert_eq!(restored_value(&home, "first"), "2");

    let newest = home.files("data-kept", "kept").pop().unwrap();
    std::fs::copy(&newest, home.path("copy")).unwrap();
    std::fs::rename(home.path("copy"), &newest).unwrap();
    client.ok("SET a 3");
    assert!(server.stop().success());
    assert_eq!(restored_value(&home, "second"), "3");
}

#[test]
fn a_gap_is_in_the_report_and_the_stats_until_the_next_backup() {
    let home = TestDir::new();
    let open = |keep_log: Option<PathBuf>| {
        let small = Options { shards: Some(1), segment_bytes: 1 << 20, memtable_bytes: 1 << 20, ..Options::default() };
        Engine::open(home.path("data"), Options { keep_log, ..small }).unwrap()
    };
    let write = |engine: &Engine, count: u32| {
        for key in 0..count {
            engine
                .client()
                .put(Keyspace::DEFAULT, &key.to_be_bytes(), &[7; 10_000], WriteOptions::default())
                .wait()
                .unwrap();
        }
    };
    let gap = |engine: &Engine| engine.stats().backups.archive.unwrap().gap;
    let archive = home.path("data-kept");
    let engine = open(Some(archive.clone()));
    engine.backup(home.path("image")).unwrap();
    assert!(engine.report().archive_gap.is_none() && gap(&engine).is_none());
    engine.close().unwrap();
    let engine = open(None);
    write(&engine, 400);
    engine.close().unwrap();

    let engine = open(Some(archive.clone()));
    assert!(engine.report().to_string().contains("gap") && gap(&engine).is_some(), "{}", engine.report());
    let (status, stderr) = expect_failure(&home.run("restore", &["image", "new"], &["--log", text(&archive)]));
    assert!(status == 2 && stderr.contains("were not archived"), "{stderr}");
    let found = gap(&engine);
    engine.close().unwrap();
    let engine = open(Some(archive.clone()));
    assert_eq!((engine.report().archive_gap, gap(&engine)), (found, found));
    engine.backup(home.path("image")).unwrap();
    assert_eq!(gap(&engine), None);
    engine.close().unwrap();
    expect_success(&home.run("restore", &["image", "new"], &["--log", text(&archive)]));

    let engine = open(Some(home.path("unmounted")));
    assert!(gap(&engine).is_some());
    engine.close().unwrap();

    // A database that was rolled back to an earlier copy has a different history than its archive.
    home.copy("data", "earlier");
    let engine = open(Some(archive.clone()));
    assert_eq!(gap(&engine), None);
    write(&engine, 20);
    engine.close().unwrap();
    std::fs::remove_dir_all(home.path("data")).unwrap();
    std::fs::rename(home.path("earlier"), home.path("data")).unwrap();
    assert!(open(Some(archive)).report().archive_gap.is_some());
}

#[test]
fn unusable_directories_and_failed_backups_are_reported() {
    let home = TestDir::new();
    std::fs::write(home.path("file"), "").unwrap();
    let check =
        |flag, dir| corering(&["serve", "--check", "--dir", text(&home.path("data")), flag, text(&home.path(dir))]);
    for flag in ["--save-to", "--keep-log"] {
        let (status, stderr) = expect_failure(&check(flag, "file/below"));
        assert!(status == 1 && stderr.contains(&flag[2..]), "{stderr}");
        expect_success(&check(flag, "missing/below"));
    }
    assert!(expect_failure(&check("--save-to", "")).1.contains("holds file"));
    assert!(!home.path("missing").exists());

    let server = serve_with_archive(&home, "data");
    let state = || {
        [
            "corering_backup_failing",
            r#"corering_backups_total{outcome="failed"}"#,
            "corering_backup_last_success_timestamp_seconds",
        ]
        .map(|name| metric(&server, name) > 0.0)
    };
    assert_eq!(state(), [false, false, false]);
    expect_failure(&home.run("backup", &["data", "file/below"], &[]));
    assert_eq!(state(), [true, true, false]);
    expect_success(&home.run("backup", &["data", "image"], &[]));
    assert_eq!(state(), [false, true, true]);
}

#[test]
fn a_destination_that_hangs_delays_no_write() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
    let Some(disk) = SmallDisk::create("a_destination_that_hangs_delays_no_write", &shape) else { return };
    let home = TestDir::new();
    let [backup, archive] = ["image", "kept"].map(|name| disk.path().join(name));
    let small = ["--segment-bytes", "1mb", "--memtable-bytes", "1mb", "--metrics", "127.0.0.1:0"];
    let mut server =
        home.serve("data", &[&small[..], &["--save-to", text(&backup), "--keep-log", text(&archive)]].concat());
    let mut client = server.client();
    client.ok("SAVE");
    let frozen = Frozen::new(disk.path());
    assert!(!client.cmd("BGSAVE").is_error());
    until("the archive lags", || metric(&server, "corering_keep_log_lag_seconds") > 2.0);
    // Write enough for several segments and memtable flushes.
    (0..80).for_each(|key| client.ok(&format!("SET k{key} {}", "v".repeat(100_000))));
    assert!(client.text("INFO persistence").contains("rdb_bgsave_in_progress:1"));
    drop(frozen);
    until("the backup ends", || client.text("INFO persistence").contains("rdb_bgsave_in_progress:0"));
    assert!(server.stop().success());
    expect_success(&corering(&["restore", text(&backup), text(&home.path("new")), "--log", text(&archive)]));
    assert_eq!(home.serve("new", &[]).client().integer("DBSIZE"), 80);
}

#[test]
fn a_node_whose_backup_hangs_still_changes_its_role() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
    let Some(disk) = SmallDisk::create("a_node_whose_backup_hangs_still_changes_its_role", &shape) else { return };
    let backup: &str = text(&disk.path().join("image")).to_owned().leak();
    let cluster = Cluster::new(vec!["--save-to", backup, "--groups-per-node", "0", "--failover", "1500"].leak());
    let _frozen = Frozen::new(disk.path());
    let first = cluster.leader();
    let mut client = Client::connect(cluster.port(first));
    assert!(!client.cmd("BGSAVE").is_error());
    let await_writes = |client: &mut Client| until("writes work", || !client.cmd("SET key value").is_error());
    for node in [(first + 1) % 3, first, (first + 2) % 3] {
        cluster.move_leader_to(node);
        await_writes(&mut client);
    }
    assert!(!client.cmd("BGSAVE").is_error());
    cluster.run(&["cluster", "grow", "--shared-backups"]).unwrap();
    await_writes(&mut client);
}
