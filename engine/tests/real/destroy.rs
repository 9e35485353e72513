//! Destroying a database on real files.

use std::fs;
use std::path::Path;

use corering_engine::check::check;
use corering_engine::destroy::destroy;
use corering_engine::{Engine, Error, Keyspace, Options, WriteOptions};

fn create(dir: &Path) -> Engine {
    let engine = Engine::open(dir, Options { shards: Some(2), ..Options::default() }).unwrap();
    engine.client().put(Keyspace::DEFAULT, b"key", b"value", WriteOptions::default()).wait().unwrap();
    engine.checkpoint().unwrap();
    engine
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn a_database_is_destroyed_only_while_it_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = create(dir.path());
    assert!(matches!(destroy(dir.path()), Err(Error::Locked { .. })));
    engine.close().unwrap();
    let reader = Engine::open(dir.path(), Options { read_only: true, ..Options::default() }).unwrap();
    assert!(matches!(destroy(dir.path()), Err(Error::Locked { .. })));
    drop(reader);
    let report = destroy(dir.path()).unwrap();
    assert!(report.existed && report.files > 5 && report.kept.is_empty(), "{report:?}");
    assert!(names(dir.path()).is_empty());
    assert!(!destroy(dir.path()).unwrap().existed && !destroy(&dir.path().join("none")).unwrap().existed);
    assert!(names(dir.path()).is_empty());
}

#[test]
fn other_files_are_kept_even_in_a_damaged_database() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path()).close().unwrap();
    fs::remove_file(dir.path().join("superblock")).unwrap();
    let foreign = ["notes.txt", "shard-0001/tables/mine.table"].map(|name| dir.path().join(name));
    foreign.iter().for_each(|path| fs::write(path, "mine").unwrap());
    assert_eq!(destroy(dir.path()).unwrap().kept, foreign);
    assert_eq!(names(dir.path()), ["notes.txt", "shard-0001"]);
    assert_eq!(names(&dir.path().join("shard-0001/tables")), ["mine.table"]);
}

#[test]
fn a_backup_or_a_directory_with_familiar_names_is_refused_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (backup, other) = (dir.path().join("backup"), dir.path().join("other"));
    create(&dir.path().join("db")).backup(&backup).unwrap();
    fs::create_dir_all(other.join("shard-0000")).unwrap();
    ["journal", "superblock", "node", "creating"].iter().for_each(|name| fs::write(other.join(name), "mine").unwrap());
    for (path, cause) in [(&*backup, "a backup"), (&other, "no database"), (dir.path(), "no database")] {
        let before = names(path);
        assert!(matches!(destroy(path), Err(Error::InvalidArgument { what }) if what.contains(cause)));
        assert_eq!(names(path), before);
    }
}

#[test]
fn a_partly_destroyed_database_neither_opens_nor_passes_a_check() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path()).close().unwrap();
    fs::rename(dir.path().join("superblock"), dir.path().join("corering-destroying")).unwrap();
    let open = |read_only| Engine::open(dir.path(), Options { read_only, ..Options::default() }).map(drop);
    for result in [open(false), open(true), check(dir.path(), &mut |_| ()).map(drop)] {
        assert!(result.unwrap_err().to_string().contains("partly destroyed"));
    }
    assert!(destroy(dir.path()).unwrap().existed && names(dir.path()).is_empty());
}
