//! Cross-shard commits on a real disk that fills up or fails, including the failure of only one
//! shard's disk. Each commit is atomic, both during the fault and afterwards. Needs root and loop
//! devices; otherwise it reports a skip. `tests/sim/txn_history.rs` and `sim/` simulate the same
//! scenarios.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use corering_engine::{
    Client, CommitTs, Engine, Error, Isolation, Keyspace, Pending, TransactionOptions, WriteBatch, WriteOptions,
};
use corering_proof::disk::{DiskSpec, SmallDisk, report_skipped};

const KS: Keyspace = Keyspace::DEFAULT;
const PAIRS: usize = 64;
/// Number of concurrent commits.
const WAVE: usize = 8;

fn open(dir: &Path) -> Engine {
    super::disk::open(dir, 2).unwrap()
}

/// Keys on different shards that every commit writes together.
struct Pairs {
    keys: Vec<[Vec<u8>; 2]>,
    /// The acknowledged value of each pair; `None` if it was deleted.
    acknowledged: BTreeMap<usize, Option<u64>>,
    /// Values that it may have instead, from commits with an unknown outcome.
    in_doubt: BTreeMap<usize, BTreeSet<Option<u64>>>,
    number: u64,
}

impl Pairs {
    fn new(client: &Client) -> Pairs {
        let key_on = |shard: u16, pair: usize| {
            let mut names = (0..).map(|i: u32| format!("pair {pair}, {i}").into_bytes());
            names.find(|name| client.shard_of(name).0 == shard).unwrap()
        };
        let keys = (0..PAIRS).map(|pair| [key_on(0, pair), key_on(1, pair)]).collect();
        Pairs { keys, acknowledged: BTreeMap::new(), in_doubt: BTreeMap::new(), number: 0 }
    }

    /// Starts a transaction or a batch, with a small value or one of several blocks. `None`
    /// deletes.
    fn start(&self, client: &Client, pair: usize, number: Option<u64>) -> Pending<CommitTs> {
        let n = number.unwrap_or(pair as u64);
        let value = n.to_le_bytes().repeat(if n.is_multiple_of(2) { 2_500 } else { 4 });
        if n.is_multiple_of(3) {
            let mut batch = WriteBatch::new();
            for key in &self.keys[pair] {
                match number {
                    Some(_) => batch.put(KS, key, &value),
                    None => batch.delete(KS, key),
                };
            }
            return client.write_batch(batch, WriteOptions::default());
        }
        let mut tx = client.begin(TransactionOptions::default()).unwrap();
        for key in &self.keys[pair] {
            match number {
                Some(_) => tx.put(KS, key, &value).unwrap(),
                None => tx.delete(KS, key).unwrap(),
            }
        }
        tx.commit()
    }

    fn record(&mut self, pair: usize, number: Option<u64>, outcome: Result<CommitTs, Error>) -> Result<(), Error> {
        match outcome {
            Ok(_) => {
                self.acknowledged.insert(pair, number);
                self.in_doubt.remove(&pair);
                Ok(())
            }
            Err(error) => {
                if error.may_have_committed() {
                    self.in_doubt.entry(pair).or_default().insert(number);
                }
                Err(error)
            }
        }
    }

    /// Runs a wave of commits and returns their errors.
    fn put_wave(&mut self, client: &Client) -> Vec<Error> {
        let first = self.number as usize;
        self.number += WAVE as u64;
        let wave: Vec<_> = (first..first + WAVE)
            .map(|n| (n % PAIRS, Some(n as u64)))
            .map(|(pair, number)| (pair, number, self.start(client, pair, number)))
            .collect();
        wave.into_iter().filter_map(|(pair, number, pending)| self.record(pair, number, pending.wait()).err()).collect()
    }

    fn delete(&mut self, client: &Client, pair: usize) -> Result<(), Error> {
        let outcome = self.start(client, pair, None).wait();
        self.record(pair, None, outcome)
    }

    fn put_until_it_fails(&mut self, client: &Client) -> Error {
        let start = Instant::now();
        loop {
            if let Some(error) = self.put_wave(client).pop() {
                return error;
            }
            assert!(start.elapsed() < Duration::from_secs(60), "the disk never failed");
        }
    }

    fn put_until_it_works(&mut self, client: &Client) {
        let start = Instant::now();
        while let Some(error) = self.put_wave(client).pop() {
            assert!(
                start.elapsed() < Duration::from_secs(20),
                "commits still fail although there is free space: {error}"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Reads each pair at one snapshot. Both keys must have the same value, which is either
    /// acknowledged or in doubt.
    fn verify(&self, client: &Client, context: &str) {
        let options = TransactionOptions { isolation: Isolation::Snapshot, ..TransactionOptions::default() };
        for (pair, keys) in self.keys.iter().enumerate() {
            let mut tx = client.begin(options.clone()).unwrap();
            let [one, other] = keys.each_ref().map(|key| {
                let found = tx.get(KS, key).unwrap_or_else(|e| panic!("{context}: pair {pair}: {e}"));
                found.map(|value| (value.bytes.len(), u64::from_le_bytes(value.bytes[..8].try_into().unwrap())))
            });
            tx.rollback().unwrap();
            assert_eq!(one, other, "{context}: pair {pair} is torn");
            let found = one.map(|(_, number)| number);
            let expected = self.acknowledged.get(&pair).copied().flatten();
            let is_in_doubt = self.in_doubt.get(&pair).is_some_and(|values| values.contains(&found));
            assert!(
                found == expected || is_in_doubt,
                "{context}: pair {pair} has {found:?}, but {expected:?} was acknowledged"
            );
        }
    }
}

#[test]
fn cross_shard_commits_are_atomic_on_a_full_file_system() {
    let shape = DiskSpec { tmpfs_mib: 80, ext4_mib: 48, mkfs: &[] };
    let name = "cross_shard_commits_are_atomic_on_a_full_file_system";
    let Some(disk) = SmallDisk::create(name, &shape) else { return };
    let dir = disk.path().join("data");
    let engine = open(&dir);
    let mut client = engine.client();
    let mut pairs = Pairs::new(&client);
    (0..20).for_each(|_| assert!(pairs.put_wave(&client).is_empty()));
    disk.fill();
    let error = pairs.put_until_it_fails(&client);
    assert!(matches!(error, Error::NoSpace { .. }) && error.is_retryable(), "{error}");
    pairs.verify(&client, "full");
    (0..20)
        .for_each(|pair| pairs.delete(&client, pair).unwrap_or_else(|e| panic!("delete {pair} on a full disk: {e}")));
    pairs.verify(&client, "full, after deletes");
    disk.free_space();
    pairs.put_until_it_works(&client);
    pairs.verify(&client, "after freeing space");
    engine.close().unwrap();
    let engine = open(&dir);
    client = engine.client();
    pairs.verify(&client, "reopened");
    engine.close().unwrap();
}

/// Fails the log of one shard or of both. No commit that needs a failed log is acknowledged, and
/// after the repair every commit is atomic.
fn fail_disk_and_verify(name: &str, disk: &mut SmallDisk, dir: &Path) {
    let engine = open(dir);
    let client = engine.client();
    let mut pairs = Pairs::new(&client);
    (0..20).for_each(|_| assert!(pairs.put_wave(&client).is_empty()));
    if let Err(reason) = disk.trigger_fs_error() {
        return report_skipped(name, &reason);
    }
    let error = pairs.put_until_it_fails(&client);
    assert!(matches!(error, Error::Io { .. } | Error::Poisoned(_) | Error::NoSpace { .. }), "{error}");
    // No later acknowledgement may depend on the failed log.
    for _ in 0..20 {
        pairs.put_wave(&client);
    }
    assert!(engine.close().is_err(), "a poisoned log was closed without an error");
    // They hold files on the disk open.
    drop((client, engine));
    disk.repair();
    let engine = open(dir);
    let client = engine.client();
    pairs.verify(&client, "after the repair");
    assert!(pairs.put_wave(&client).is_empty());
    pairs.verify(&client, "after further commits");
    engine.close().unwrap();
}

const READ_ONLY_ON_ERROR: DiskSpec = DiskSpec { tmpfs_mib: 80, ext4_mib: 64, mkfs: &["-e", "remount-ro"] };

#[test]
fn cross_shard_commits_are_atomic_when_the_file_system_fails() {
    let name = "cross_shard_commits_are_atomic_when_the_file_system_fails";
    let Some(mut disk) = SmallDisk::create(name, &READ_ONLY_ON_ERROR) else { return };
    let dir = disk.path().join("data");
    fail_disk_and_verify(name, &mut disk, &dir);
}

/// The other shard's log keeps working and holds its parts of the cross-shard commits.
#[test]
fn cross_shard_commits_are_atomic_when_one_shard_loses_its_disk() {
    let name = "cross_shard_commits_are_atomic_when_one_shard_loses_its_disk";
    for shard in ["shard-0000", "shard-0001"] {
        let Some(mut disk) = SmallDisk::create(name, &READ_ONLY_ON_ERROR) else { return };
        let dir = disk.healthy_dir().join("data");
        open(&dir).close().unwrap();
        let copied = std::process::Command::new("mv").arg(dir.join(shard)).arg(disk.path()).status().unwrap();
        assert!(copied.success());
        std::os::unix::fs::symlink(disk.path().join(shard), dir.join(shard)).unwrap();
        fail_disk_and_verify(name, &mut disk, &dir);
    }
}
