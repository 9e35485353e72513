//! Data directories: foreign entries, file ownership, and the disk space of the log.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use corering_engine::{Durability, Engine, Keyspace, Options, WriteOptions};
use corering_proof::disk::report_skipped;

use super::{TestDir, fill};
use crate::backup::expect_success;

/// Lists all paths below a directory, recursively.
fn entries(dir: &Path) -> Vec<PathBuf> {
    let own: Vec<PathBuf> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    own.iter().filter(|path| path.is_dir()).flat_map(|path| entries(path)).chain(own.iter().cloned()).collect()
}

#[test]
fn names_that_a_file_system_creates_are_ignored() {
    let home = TestDir::new();
    let server = home.serve("data", &[]);
    server.client().ok("SET a 1");
    let add_names = |dir: &str| {
        for name in [".snapshot", ".zfs", "@eaDir", "lost+found"] {
            std::fs::create_dir_all(home.path(dir).join(name)).unwrap();
        }
    };
    ["image", "restored", "salvaged"].into_iter().for_each(add_names);
    expect_success(&home.run("backup", &["data", "image"], &[]));
    ["image/tables", "image/unfinished"].into_iter().for_each(add_names);
    expect_success(&home.run("backup", &["data", "image"], &[]));
    for (tool, dir) in [("restore", "restored"), ("salvage", "salvaged")] {
        expect_success(&home.run(tool, &["image", dir], &[]));
        assert_eq!(home.serve(dir, &[]).client().text("GET a"), "1");
    }
}

#[test]
fn the_directory_of_a_killed_server_opens_read_only() {
    let home = TestDir::new();
    let mut server = home.serve("data", &[]);
    server.client().ok("SET a 1");
    server.kill();
    assert!(home.path("data/control").exists());
    // An unreadable entry, as `lost+found` is for every user but root.
    std::os::unix::fs::symlink("nowhere", home.path("data/lost+found")).unwrap();
    let engine = Engine::open(home.path("data"), Options { read_only: true, ..Options::default() }).unwrap();
    assert_eq!(engine.client().get(Keyspace::DEFAULT, b"a").unwrap().unwrap().bytes, b"1");
}

#[test]
fn files_that_root_creates_belong_to_the_owner_of_the_directory() {
    const USER: u32 = 65534;
    let home = TestDir::new();
    for dir in ["data", "restored", "salvaged"] {
        std::fs::create_dir(home.path(dir)).unwrap();
        if let Err(error) = chown(home.path(dir), Some(USER), Some(USER)) {
            return report_skipped("files_that_root_creates_belong_to_the_owner_of_the_directory", &error.to_string());
        }
    }
    let mut server = home.serve("data", &[]);
    fill(&mut server.client());
    server.kill();
    std::fs::remove_file(home.path("data/control")).unwrap();
    // The backup recovers the log and writes tables.
    expect_success(&home.run("backup", &["data", "linked"], &[]));
    home.copy("linked", "image");
    entries(&home.path("image")).iter().for_each(|path| chown(path, Some(0), Some(0)).unwrap());
    expect_success(&home.run("restore", &["image", "restored"], &[]));
    expect_success(&home.run("salvage", &["data", "salvaged"], &[]));
    for path in ["data", "restored", "salvaged"].iter().flat_map(|dir| entries(&home.path(dir))) {
        let found = path.metadata().unwrap();
        assert_eq!((found.uid(), found.gid()), (USER, USER), "{}", path.display());
    }
}

#[test]
fn compact_and_close_free_preallocated_log_segments() {
    const SMALL_LOG: u64 = 20 << 20;
    let home = TestDir::new();
    let options = Options { shards: Some(1), durability: Durability::None, ..Options::default() };
    let log_bytes =
        || home.files("data/shard-0000/wal", "seg").iter().map(|path| path.metadata().unwrap().len()).sum::<u64>();
    let grow_log = |engine: &Engine| {
        let value = vec![7; 1 << 20];
        for _ in 0..40 {
            engine.client().put(Keyspace::DEFAULT, b"key", &value, WriteOptions::default()).wait().unwrap();
        }
        assert!(log_bytes() > 2 * SMALL_LOG, "{}", log_bytes());
    };
    let engine = Engine::open(home.path("data"), options.clone()).unwrap();
    grow_log(&engine);
    engine.compact().unwrap();
    assert!(log_bytes() < SMALL_LOG, "{}", log_bytes());
    grow_log(&engine);
    engine.client().put(Keyspace::DEFAULT, b"key", b"last", WriteOptions::default()).wait().unwrap();
    engine.close().unwrap();
    assert!(log_bytes() < SMALL_LOG, "{}", log_bytes());
    expect_success(&home.run("check", &["data"], &[]));
    let engine = Engine::open(home.path("data"), options).unwrap();
    assert_eq!(engine.client().get(Keyspace::DEFAULT, b"key").unwrap().unwrap().bytes, b"last");
}
