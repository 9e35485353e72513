//! The log archive of a running server: replaced directories, gaps, a hanging disk, and what is
//! reported to operators.

use std::path::PathBuf;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use corering_engine::{Engine, Keyspace, Options, WriteOptions};
use corering_proof::disk::{Shape, SmallDisk};

use super::{Home, flip, metric};
use crate::backup::{done, refused, text};
use crate::common::{Server, corering, until};

fn serve_with_archive(home: &Home, name: &str) -> Server {
    home.serve(name, &["--keep-log", text(&home.at(&format!("{name}-kept"))), "--metrics", "127.0.0.1:0"])
}

/// Restores "image" with the whole archive "data-kept", and returns the value of `a`.
fn restored_value(home: &Home, name: &str) -> String {
    done(&home.run("restore", &["image", name], &["--log", text(&home.at("data-kept"))]));
    home.serve(name, &[]).client().text("GET a")
}

#[test]
fn a_restore_refuses_a_wrong_short_or_damaged_archive() {
    let home = Home::new();
    let mut server = serve_with_archive(&home, "data");
    done(&home.run("backup", &["data", "image"], &[]));
    server.client().ok("SET a the-last-value");
    assert!(server.stop().success() && serve_with_archive(&home, "other").stop().success());
    std::fs::create_dir(home.at("empty")).unwrap();
    let restore = |log: &str, more: &[&str]| {
        refused(&home.run("restore", &["image", "new"], &[&["--log", text(&home.at(log))], more].concat()))
    };
    for wrong in ["empty", "data", "other-kept"] {
        let (status, said) = restore(wrong, &[]);
        assert!(status == 1 && said.contains("no archived log of database"), "{wrong}: {said}");
    }
    let later = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 5).to_string();
    let (status, said) = restore("data-kept", &["--until", &later]);
    assert!(status == 1 && said.contains("ends at"), "{said}");
    assert_eq!(restored_value(&home, "whole"), "the-last-value");

    let file = home.files("data-kept", "kept").pop().unwrap();
    let at = std::fs::read(&file).unwrap().windows(8).position(|bytes| bytes == b"the-last").unwrap();
    flip(&file, at as u64);
    let (status, said) = restore("data-kept", &[]);
    assert!(status == 2 && said.contains(&format!("{} is damaged at byte", text(&file))), "{said}");
    // The next start archives those commits again.
    assert!(serve_with_archive(&home, "data").stop().success());
    assert_eq!(restored_value(&home, "repaired"), "the-last-value");
}

#[test]
fn the_archive_follows_its_path_when_the_directory_or_the_file_is_replaced() {
    let home = Home::new();
    let mut server = serve_with_archive(&home, "data");
    let mut client = server.client();
    done(&home.run("backup", &["data", "image"], &[]));
    home.copy("data-kept", "stale");
    client.ok("SET a 1");
    std::fs::rename(home.at("data-kept"), home.at("unmounted")).unwrap();
    until("the missing directory is noticed", || metric(&server, "corering_keep_log_failing") > 0.0);
    client.ok("SET a 2");
    std::fs::rename(home.at("stale"), home.at("data-kept")).unwrap();
    until("the archive works again", || metric(&server, "corering_keep_log_failing") < 1.0);
    assert_eq!(restored_value(&home, "first"), "2");

    let newest = home.files("data-kept", "kept").pop().unwrap();
    std::fs::copy(&newest, home.at("copy")).unwrap();
    std::fs::rename(home.at("copy"), &newest).unwrap();
    client.ok("SET a 3");
    assert!(server.stop().success());
    assert_eq!(restored_value(&home, "second"), "3");
}

#[test]
fn a_gap_is_in_the_report_and_the_stats_until_the_next_backup() {
    let home = Home::new();
    let open = |keep_log: Option<PathBuf>| {
        let small = Options { shards: Some(1), segment_bytes: 1 << 20, memtable_bytes: 1 << 20, ..Options::default() };
        Engine::open(home.at("data"), Options { keep_log, ..small }).unwrap()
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
    let kept = home.at("data-kept");
    let engine = open(Some(kept.clone()));
    engine.backup(home.at("image")).unwrap();
    assert!(engine.report().archive_gap.is_none() && gap(&engine).is_none());
    engine.close().unwrap();
    let engine = open(None);
    write(&engine, 400);
    engine.close().unwrap();

    let engine = open(Some(kept.clone()));
    assert!(engine.report().to_string().contains("gap") && gap(&engine).is_some(), "{}", engine.report());
    let (status, said) = refused(&home.run("restore", &["image", "new"], &["--log", text(&kept)]));
    assert!(status == 2 && said.contains("were not archived"), "{said}");
    engine.backup(home.at("image")).unwrap();
    assert_eq!(gap(&engine), None);
    engine.close().unwrap();
    done(&home.run("restore", &["image", "new"], &["--log", text(&kept)]));

    // A database that was rolled back to an earlier copy has a different history than its archive.
    home.copy("data", "earlier");
    let engine = open(Some(kept.clone()));
    assert_eq!(gap(&engine), None);
    write(&engine, 20);
    engine.close().unwrap();
    std::fs::remove_dir_all(home.at("data")).unwrap();
    std::fs::rename(home.at("earlier"), home.at("data")).unwrap();
    assert!(open(Some(kept)).report().archive_gap.is_some());
}

#[test]
fn unusable_directories_and_failed_backups_are_reported() {
    let home = Home::new();
    std::fs::write(home.at("file"), "").unwrap();
    let check = |flag, dir| corering(&["serve", "--check", "--dir", text(&home.at("data")), flag, text(&home.at(dir))]);
    for flag in ["--save-to", "--keep-log"] {
        let (status, said) = refused(&check(flag, "file/below"));
        assert!(status == 1 && said.contains(&flag[2..]), "{said}");
        done(&check(flag, "missing/below"));
    }
    assert!(refused(&check("--save-to", "")).1.contains("holds file"));
    assert!(!home.at("missing").exists());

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
    refused(&home.run("backup", &["data", "file/below"], &[]));
    assert_eq!(state(), [true, true, false]);
    done(&home.run("backup", &["data", "image"], &[]));
    assert_eq!(state(), [false, true, true]);
}

/// A frozen file system, on which every write blocks. Thawed on drop.
struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).status();
    }
}

#[test]
fn a_destination_that_hangs_delays_no_write() {
    let shape = Shape { tmpfs_mib: 80, ext4_mib: 64, mkfs: &[] };
    let Some(disk) = SmallDisk::make("a_destination_that_hangs_delays_no_write", &shape) else { return };
    let home = Home::new();
    let [image, kept] = ["image", "kept"].map(|name| disk.path().join(name));
    let small = ["--segment-bytes", "1mb", "--memtable-bytes", "1mb", "--metrics", "127.0.0.1:0"];
    let mut server =
        home.serve("data", &[&small[..], &["--save-to", text(&image), "--keep-log", text(&kept)]].concat());
    let mut client = server.client();
    client.ok("SAVE");
    let frozen = Frozen(disk.path());
    done(&Command::new("fsfreeze").arg("--freeze").arg(&frozen.0).output().unwrap());
    assert!(!client.words("BGSAVE").is_error());
    until("the archive lags", || metric(&server, "corering_keep_log_lag_seconds") > 2.0);
    // Write enough for several segments and memtable flushes.
    (0..80).for_each(|key| client.ok(&format!("SET k{key} {}", "v".repeat(100_000))));
    assert!(client.text("INFO persistence").contains("rdb_bgsave_in_progress:1"));
    drop(frozen);
    until("the backup ends", || client.text("INFO persistence").contains("rdb_bgsave_in_progress:0"));
    assert!(server.stop().success());
    done(&corering(&["restore", text(&image), text(&home.at("new")), "--log", text(&kept)]));
    assert_eq!(home.serve("new", &[]).client().integer("DBSIZE"), 80);
}
