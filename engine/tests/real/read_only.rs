//! A database opened read-only: nothing in its directory changes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use corering_engine::{Engine, Error, Keyspace, NewSession, Options, ScanRange, WriteOptions};

const KS: Keyspace = Keyspace::DEFAULT;

fn read_only() -> Options {
    Options { read_only: true, ..Options::default() }
}

fn read_files(dir: &Path, found: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            read_files(&entry.path(), found);
        } else {
            found.insert(entry.path(), fs::read(entry.path()).unwrap());
        }
    }
}

fn is_refused<T>(result: Result<T, Error>) -> bool {
    matches!(result, Err(Error::InvalidArgument { what }) if what.contains("read only"))
}

/// Reads everything through two engines that are open at once, and tries to write.
fn verify_read_only(dir: &Path, keys: u32) {
    let mut before = BTreeMap::new();
    read_files(dir, &mut before);
    let engines = [(); 2].map(|()| Engine::open(dir, read_only()).unwrap());
    for engine in &engines {
        let client = engine.client();
        let view = client.view().unwrap();
        assert_eq!(client.scan(&view, ScanRange::all(KS)).unwrap().count(), keys as usize);
        assert_eq!(client.get(KS, &7_u32.to_be_bytes()).unwrap().unwrap().bytes, [7; 500]);
        assert!(is_refused(client.put(KS, b"key", b"value", WriteOptions::default()).wait()));
        assert!(is_refused(client.delete(KS, &7_u32.to_be_bytes(), WriteOptions::default()).wait()));
        assert!(is_refused(
            client.create_session(NewSession { ttl: Duration::from_secs(9), label: Vec::new() }).wait()
        ));
        assert!(is_refused(engine.compact()));
    }
    assert!(matches!(Engine::open(dir, Options::default()), Err(Error::Locked { .. })), "a writer must be locked out");
    for engine in engines {
        engine.close().unwrap();
    }
    let mut after = BTreeMap::new();
    read_files(dir, &mut after);
    assert!(before == after, "something in the directory changed");
}

#[test]
fn a_read_only_open_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (live, killed) = (dir.path().join("live"), dir.path().join("killed"));
    let engine = Engine::open(&live, Options { shards: Some(2), ..Options::default() }).unwrap();
    let put = |keys: std::ops::Range<u32>| {
        for key in keys {
            engine.client().put(KS, &key.to_be_bytes(), &[key as u8; 500], WriteOptions::default()).wait().unwrap();
        }
    };
    put(0..300);
    engine.checkpoint().unwrap();
    put(300..400);
    assert!(matches!(Engine::open(&live, read_only()), Err(Error::Locked { .. })), "a writer has the database open");
    // The state that a kill leaves when no write is in flight. Some keys are only in the log.
    corering_proof::files::copy_as_killed(&live, &killed);
    engine.close().unwrap();
    verify_read_only(&live, 400);
    verify_read_only(&killed, 400);
    Engine::open(&live, Options::default()).unwrap().close().unwrap();
}

#[test]
fn a_read_only_open_requires_an_existing_database() {
    let dir = tempfile::tempdir().unwrap();
    assert!(Engine::open(dir.path(), read_only()).is_err());
    assert!(Engine::open(dir.path().join("none"), read_only()).is_err());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
