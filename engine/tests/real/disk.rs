//! The embedded engine on a real disk that fills up or fails. Errors state the cause, no
//! acknowledged write is lost, and reads and deletes continue as far as possible. Needs root and
//! loop devices; otherwise it reports a skip. `tests/sim/faults/` simulates the same scenarios.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use corering_engine::{Durability, Engine, Error, Keyspace, Options, WriteOptions};
use corering_proof::disk::{DiskSpec, SmallDisk};

const KS: Keyspace = Keyspace::DEFAULT;

/// Opens with segments and memtables that fit on a small disk.
pub(super) fn open(dir: &Path, shards: u16) -> Result<Engine, Error> {
    let options =
        Options { shards: Some(shards), segment_bytes: 1 << 20, memtable_bytes: 1 << 20, ..Options::default() };
    Engine::open(dir, options)
}

/// The acknowledged value of each key, and the alternative where a write's outcome is unknown.
#[derive(Default)]
struct Model {
    acknowledged: BTreeMap<u64, Option<u64>>,
    in_doubt: BTreeMap<u64, Option<u64>>,
}

impl Model {
    fn write(&mut self, engine: &Engine, key: u64, number: Option<u64>) -> Result<(), Error> {
        let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        let outcome = match number {
            Some(number) => {
                let value = number.to_le_bytes().repeat(400);
                engine.client().put(KS, &key.to_be_bytes(), &value, options).wait().map(drop)
            }
            None => engine.client().delete(KS, &key.to_be_bytes(), options).wait().map(drop),
        };
        match &outcome {
            Ok(()) => {
                self.in_doubt.remove(&key);
                self.acknowledged.insert(key, number);
            }
            Err(error) if error.may_have_committed() => drop(self.in_doubt.insert(key, number)),
            Err(_) => {}
        }
        outcome
    }

    fn verify(&self, engine: &Engine, context: &str) {
        for (key, expected) in &self.acknowledged {
            let found = engine.client().get(KS, &key.to_be_bytes()).unwrap();
            let found = found.map(|value| u64::from_le_bytes(value.bytes[..8].try_into().unwrap()));
            let is_in_doubt = self.in_doubt.get(key) == Some(&found);
            assert!(
                found == *expected || is_in_doubt,
                "{context}: key {key} has {found:?}, but {expected:?} was acknowledged"
            );
        }
    }

    /// Returns the first error.
    fn put_until_it_fails(&mut self, engine: &Engine) -> Error {
        let start = Instant::now();
        for n in 1_000.. {
            if let Err(error) = self.write(engine, n % 2_000, Some(n)) {
                return error;
            }
            assert!(start.elapsed() < Duration::from_secs(60), "the disk was never full");
        }
        unreachable!("the range is unbounded")
    }

    fn put_until_it_works(&mut self, engine: &Engine) {
        let start = Instant::now();
        while let Err(error) = self.write(engine, 5_000, Some(1)) {
            assert!(start.elapsed() < Duration::from_secs(20), "puts still fail although there is free space: {error}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

#[test]
fn a_full_file_system_rejects_puts_and_recovers_when_space_is_freed() {
    let shape = DiskSpec { tmpfs_mib: 60, ext4_mib: 32, mkfs: &[] };
    let name = "a_full_file_system_rejects_puts_and_recovers_when_space_is_freed";
    let Some(disk) = SmallDisk::create(name, &shape) else { return };
    let mut model = Model::default();
    let engine = open(&disk.path().join("data"), 1).unwrap();
    (0..300).for_each(|n| model.write(&engine, n, Some(n)).unwrap());
    disk.fill();
    let error = model.put_until_it_fails(&engine);
    assert!(matches!(error, Error::NoSpace { .. }) && error.is_retryable(), "{error}");
    model.verify(&engine, "full");
    (0..50).for_each(|n| model.write(&engine, n, None).unwrap_or_else(|e| panic!("delete {n} on a full disk: {e}")));
    disk.free_space();
    model.put_until_it_works(&engine);
    engine.close().unwrap();
    let engine = open(&disk.path().join("data"), 1).unwrap();
    model.verify(&engine, "reopened");
    engine.close().unwrap();
}

/// Allocated blocks can be overwritten, but writes to new blocks fail. The log continues in its
/// existing segments, and no segment or table can be created.
#[test]
fn a_disk_that_fails_on_new_blocks_rejects_puts_naming_the_file_and_loses_nothing() {
    let shape = DiskSpec { tmpfs_mib: 40, ext4_mib: 120, mkfs: &["-E", "lazy_journal_init=0,lazy_itable_init=0"] };
    let name = "a_disk_that_fails_on_new_blocks_rejects_puts_naming_the_file_and_loses_nothing";
    let Some(mut disk) = SmallDisk::create(name, &shape) else { return };
    let mut model = Model::default();
    let engine = open(&disk.path().join("data"), 1).unwrap();
    (0..300).for_each(|n| model.write(&engine, n, Some(n)).unwrap());
    disk.fill_backing_store();
    let error = model.put_until_it_fails(&engine);
    assert!(matches!(error, Error::NoSpace { .. } | Error::Io { .. } | Error::Poisoned(_)), "{error}");
    assert!(error.to_string().contains(&disk.path().display().to_string()), "the error names no file: {error}");
    model.verify(&engine, "failing");
    // The file system itself may fail at any time. The log is then poisoned permanently.
    let mut poisoned = error.may_have_committed();
    for n in 0..200 {
        match model.write(&engine, n, if n < 20 { None } else { Some(n) }) {
            Ok(()) => assert!(!poisoned, "write {n} was acknowledged after the log had stopped"),
            Err(error) if error.may_have_committed() => poisoned = true,
            Err(error) => assert!(!poisoned && n >= 20, "write {n}: {error}"),
        }
    }
    model.verify(&engine, "failing, after deletes");
    // Acknowledged writes are in the log, whatever `close` returns.
    let closed = engine.close();
    assert!(!poisoned || closed.is_err(), "a poisoned log was closed without an error");
    drop(engine);
    disk.repair();
    let engine = open(&disk.path().join("data"), 1).unwrap();
    model.verify(&engine, "after the repair");
    engine.close().unwrap();
}
