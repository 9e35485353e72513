//! The isolation anomalies of the Hermitage test suite, under their usual names, with keys on
//! different shards. None of them can commit.

use corering_engine::{
    Client, CommitTs, Engine, Error, Isolation, Keyspace, Options, ScanRange, Transaction, TransactionOptions,
};

const KS: Keyspace = Keyspace::DEFAULT;

/// A database with the rows 1 = 10 and 2 = 20 on different shards.
struct Table {
    _dir: tempfile::TempDir,
    engine: Engine,
    rows: [Vec<u8>; 2],
}

impl Table {
    fn new() -> Table {
        let dir = tempfile::tempdir().unwrap();
        let options =
            Options { shards: Some(2), segment_bytes: 1 << 20, memtable_bytes: 1 << 20, ..Options::default() };
        let engine = Engine::open(dir.path(), options).unwrap();
        let client = engine.client();
        let key_on = |shard: u16| {
            (0..).map(|i: u32| format!("row{i}").into_bytes()).find(|key| client.shard_of(key).0 == shard).unwrap()
        };
        let table = Table { rows: [key_on(0), key_on(1)], _dir: dir, engine };
        for (row, value) in [(0, 10), (1, 20)] {
            let mut tx = table.begin();
            table.set(&mut tx, row, value);
            table.assert_commits(tx);
        }
        table
    }

    fn client(&self) -> Client {
        self.engine.client()
    }

    fn begin(&self) -> Transaction {
        self.client().begin(TransactionOptions::default()).unwrap()
    }

    fn get(&self, tx: &mut Transaction, row: usize) -> u64 {
        u64::from_le_bytes(tx.get(KS, &self.rows[row]).unwrap().unwrap().bytes.try_into().unwrap())
    }

    fn set(&self, tx: &mut Transaction, row: usize, value: u64) {
        tx.put(KS, &self.rows[row], &value.to_le_bytes()).unwrap();
    }

    /// All visible values, in key order.
    fn all(&self, tx: &mut Transaction) -> Vec<u64> {
        let rows = tx.scan(ScanRange::prefix(KS, b"row"), 100).unwrap();
        rows.iter().map(|row| u64::from_le_bytes(row.value.bytes[..].try_into().unwrap())).collect()
    }

    fn latest(&self, row: usize) -> u64 {
        self.get(&mut self.begin(), row)
    }

    #[track_caller]
    fn assert_commits(&self, mut tx: Transaction) -> CommitTs {
        tx.commit().wait().unwrap()
    }

    #[track_caller]
    fn assert_aborts(&self, mut tx: Transaction) {
        match tx.commit().wait() {
            Err(error @ Error::Tx(_)) => assert!(error.is_retryable(), "{error}"),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn g0_write_cycles() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    for (row, a, b) in [(0, 11, 12), (1, 21, 22)] {
        t.set(&mut one, row, a);
        t.set(&mut two, row, b);
    }
    t.assert_commits(one);
    assert_eq!((t.latest(0), t.latest(1)), (11, 21));
    t.assert_commits(two);
    assert_eq!((t.latest(0), t.latest(1)), (12, 22));
}

#[test]
fn g1a_aborted_reads() {
    let t = Table::new();
    let mut one = t.begin();
    t.set(&mut one, 0, 101);
    let mut two = t.begin();
    assert_eq!(t.get(&mut two, 0), 10);
    one.rollback().unwrap();
    assert_eq!(t.get(&mut two, 0), 10);
    t.assert_commits(two);
}

#[test]
fn g1b_intermediate_reads() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    t.set(&mut one, 0, 101);
    assert_eq!(t.get(&mut two, 0), 10);
    t.set(&mut one, 0, 11);
    t.assert_commits(one);
    assert_eq!(t.get(&mut two, 0), 10);
    t.assert_commits(two);
    assert_eq!(t.latest(0), 11);
}

#[test]
fn g1c_circular_information_flow() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    t.set(&mut one, 0, 11);
    t.set(&mut two, 1, 22);
    assert_eq!((t.get(&mut one, 1), t.get(&mut two, 0)), (20, 10));
    t.assert_commits(one);
    t.assert_aborts(two);
}

#[test]
fn otv_observed_transaction_vanishes() {
    let t = Table::new();
    let (mut one, mut two, mut three) = (t.begin(), t.begin(), t.begin());
    t.set(&mut one, 0, 11);
    t.set(&mut one, 1, 19);
    t.set(&mut two, 0, 12);
    t.assert_commits(one);
    assert_eq!(t.get(&mut three, 0), 11);
    t.set(&mut two, 1, 18);
    t.assert_commits(two);
    // It saw the first commit, so it must see all of that one and nothing of the second.
    assert_eq!((t.get(&mut three, 1), t.get(&mut three, 0)), (19, 11));
    t.assert_commits(three);
}

#[test]
fn pmp_predicate_many_preceders() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    assert!(!t.all(&mut one).contains(&30));
    two.put(KS, b"row-new", &30u64.to_le_bytes()).unwrap();
    t.assert_commits(two);
    assert!(!t.all(&mut one).contains(&30));
    one.put(KS, b"counted", b"0").unwrap();
    t.assert_aborts(one);
}

#[test]
fn pmp_for_writes() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    // The first adds ten to every row; the second deletes the rows whose value is twenty.
    for (row, value) in [(0, 20), (1, 30)] {
        t.get(&mut one, row);
        t.set(&mut one, row, value);
    }
    let doomed: Vec<usize> = (0..2).filter(|row| t.get(&mut two, *row) == 20).collect();
    assert_eq!(doomed, [1]);
    two.delete(KS, &t.rows[1]).unwrap();
    t.assert_commits(one);
    t.assert_aborts(two);
    assert_eq!((t.latest(0), t.latest(1)), (20, 30));
}

#[test]
fn p4_lost_update() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    let (a, b) = (t.get(&mut one, 0), t.get(&mut two, 0));
    t.set(&mut one, 0, a + 1);
    t.set(&mut two, 0, b + 1);
    t.assert_commits(one);
    t.assert_aborts(two);
    assert_eq!(t.latest(0), 11);
}

#[test]
fn g_single_read_skew() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    assert_eq!(t.get(&mut one, 0), 10);
    assert_eq!((t.get(&mut two, 0), t.get(&mut two, 1)), (10, 20));
    t.set(&mut two, 0, 12);
    t.set(&mut two, 1, 18);
    t.assert_commits(two);
    assert_eq!(t.get(&mut one, 1), 20);
    t.assert_commits(one);
}

#[test]
fn g_single_read_skew_with_a_write() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    assert_eq!(t.get(&mut one, 0), 10);
    t.set(&mut two, 0, 12);
    t.set(&mut two, 1, 18);
    t.assert_commits(two);
    one.delete(KS, &t.rows[1]).unwrap();
    t.assert_aborts(one);
    assert_eq!(t.latest(1), 18);
}

/// A predicate read does not see rows that match only after a concurrent commit. A transaction that
/// writes after such a read aborts.
#[test]
fn g_single_using_predicate_dependencies() {
    for writes in [false, true] {
        let t = Table::new();
        let (mut one, mut two) = (t.begin(), t.begin());
        assert_eq!(t.all(&mut one).iter().filter(|value| **value % 5 == 0).count(), 2);
        assert_eq!(t.get(&mut two, 0), 10);
        t.set(&mut two, 0, 12);
        t.assert_commits(two);
        assert!(t.all(&mut one).iter().all(|value| value % 3 != 0), "12 was written by the other transaction");
        if writes {
            one.put(KS, b"counted", b"0").unwrap();
            t.assert_aborts(one);
        } else {
            t.assert_commits(one);
        }
        assert_eq!((t.latest(0), t.latest(1)), (12, 20));
    }
}

#[test]
fn g2_item_write_skew() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    for tx in [&mut one, &mut two] {
        assert_eq!((t.get(tx, 0), t.get(tx, 1)), (10, 20));
    }
    t.set(&mut one, 0, 11);
    t.set(&mut two, 1, 21);
    t.assert_commits(one);
    t.assert_aborts(two);
}

#[test]
fn g2_anti_dependency_cycles() {
    let t = Table::new();
    let (mut one, mut two) = (t.begin(), t.begin());
    for tx in [&mut one, &mut two] {
        assert!(t.all(tx).iter().all(|value| value % 3 != 0));
    }
    one.put(KS, b"row-a", &30u64.to_le_bytes()).unwrap();
    two.put(KS, b"row-b", &42u64.to_le_bytes()).unwrap();
    t.assert_commits(one);
    t.assert_aborts(two);
}

/// The example of Fekete et al.: a read-only transaction creates a cycle between two that would
/// otherwise be serializable.
#[test]
fn g2_two_anti_dependencies_with_a_reader() {
    let t = Table::new();
    let mut one = t.begin();
    assert_eq!(t.all(&mut one).len(), 2);
    let mut two = t.begin();
    let value = t.get(&mut two, 1);
    t.set(&mut two, 1, value + 5);
    t.assert_commits(two);
    let mut three = t.begin();
    assert_eq!((t.get(&mut three, 0), t.get(&mut three, 1)), (10, 25));
    t.assert_commits(three);
    t.set(&mut one, 0, 0);
    t.assert_aborts(one);
}

/// Snapshot isolation allows write skew. This control shows that the other tests can detect an
/// anomaly.
#[test]
fn snapshot_isolation_allows_write_skew() {
    let t = Table::new();
    let options = TransactionOptions { isolation: Isolation::Snapshot, ..TransactionOptions::default() };
    let begin = || t.client().begin(options.clone()).unwrap();
    let (mut one, mut two) = (begin(), begin());
    for tx in [&mut one, &mut two] {
        assert_eq!((t.get(tx, 0), t.get(tx, 1)), (10, 20));
    }
    t.set(&mut one, 0, 11);
    t.set(&mut two, 1, 21);
    t.assert_commits(one);
    t.assert_commits(two);
}
