//! Data directories: foreign entries, file ownership, and the disk space of the log.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use corering_engine::{Durability, Engine, Keyspace, Options, WriteOptions};
use corering_proof::disk::say_skipped;

use super::{Home, fill};
use crate::backup::done;

/// Lists all paths below a directory, recursively.
fn entries(dir: &Path) -> Vec<PathBuf> {
    let own: Vec<PathBuf> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    own.iter().filter(|path| path.is_dir()).flat_map(|path| entries(path)).chain(own.iter().cloned()).collect()
}

#[test]
fn names_that_a_file_system_creates_are_ignored() {
    let home = Home::new();
    let server = home.serve("data", &[]);
    server.client().ok("SET a 1");
    let add_names = |dir: &str| {
        for name in [".snapshot", ".zfs", "@eaDir", "lost+found"] {
            std::fs::create_dir_all(home.at(dir).join(name)).unwrap();
        }
    };
    ["image", "restored", "salvaged"].into_iter().for_each(add_names);
    done(&home.run("backup", &["data", "image"], &[]));
    ["image/tables", "image/unfinished"].into_iter().for_each(add_names);
    done(&home.run("backup", &["data", "image"], &[]));
    for (tool, dir) in [("restore", "restored"), ("salvage", "salvaged")] {
        done(&home.run(tool, &["image", dir], &[]));
        assert_eq!(home.serve(dir, &[]).client().text("GET a"), "1");
    }
}

#[test]
fn the_directory_of_a_killed_server_opens_read_only() {
    let home = Home::new();
    let mut server = home.serve("data", &[]);
    server.client().ok("SET a 1");
    server.kill();
    assert!(home.at("data/control").exists());
    // An unreadable entry, as `lost+found` is for every user but root.
    std::os::unix::fs::symlink("nowhere", home.at("data/lost+found")).unwrap();
    let engine = Engine::open(home.at("data"), Options { read_only: true, ..Options::default() }).unwrap();
    assert_eq!(engine.client().get(Keyspace::DEFAULT, b"a").unwrap().unwrap().bytes, b"1");
}

#[test]
fn files_that_root_creates_belong_to_the_owner_of_the_directory() {
    const USER: u32 = 65534;
    let home = Home::new();
    for dir in ["data", "restored", "salvaged"] {
        std::fs::create_dir(home.at(dir)).unwrap();
        if let Err(error) = chown(home.at(dir), Some(USER), Some(USER)) {
            return say_skipped("files_that_root_creates_belong_to_the_owner_of_the_directory", &error.to_string());
        }
    }
    let mut server = home.serve("data", &[]);
    fill(&mut server.client());
    server.kill();
    std::fs::remove_file(home.at("data/control")).unwrap();
    // The backup recovers the log and writes tables.
    done(&home.run("backup", &["data", "linked"], &[]));
    home.copy("linked", "image");
    entries(&home.at("image")).iter().for_each(|path| chown(path, Some(0), Some(0)).unwrap());
    done(&home.run("restore", &["image", "restored"], &[]));
    done(&home.run("salvage", &["data", "salvaged"], &[]));
    for path in ["data", "restored", "salvaged"].iter().flat_map(|dir| entries(&home.at(dir))) {
        let found = path.metadata().unwrap();
        assert_eq!((found.uid(), found.gid()), (USER, USER), "{}", path.display());
    }
}

#[test]
fn compact_and_close_free_the_spare_files_of_the_log() {
    const SMALL_LOG: u64 = 20 << 20;
    let home = Home::new();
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
    let engine = Engine::open(home.at("data"), options.clone()).unwrap();
    grow_log(&engine);
    engine.compact().unwrap();
    assert!(log_bytes() < SMALL_LOG, "{}", log_bytes());
    grow_log(&engine);
    engine.client().put(Keyspace::DEFAULT, b"key", b"last", WriteOptions::default()).wait().unwrap();
    engine.close().unwrap();
    assert!(log_bytes() < SMALL_LOG, "{}", log_bytes());
    done(&home.run("check", &["data"], &[]));
    let engine = Engine::open(home.at("data"), options).unwrap();
    assert_eq!(engine.client().get(Keyspace::DEFAULT, b"key").unwrap().unwrap().bytes, b"last");
}
