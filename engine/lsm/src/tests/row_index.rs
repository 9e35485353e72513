//! When a table gets a row index, and what the index returns.

use super::*;
use crate::file::Table;

const KEYS: u32 = 2000;

/// One table in which each key has three versions, so that the versions of some keys span blocks.
fn versioned(compression: Compression) -> Shard {
    let mut shard = Shard::new(KeyOrder::Deferred, 1 << 30);
    shard.bench.compression = compression;
    for version in 0..3 {
        for key in 0..KEYS {
            shard.write(&(0, key.to_be_bytes().to_vec()), Some((vec![version; 50 + key as usize % 50], 0)));
        }
        shard.snapshots.push(CommitTs(shard.ts));
    }
    shard.seal();
    shard.flush(1);
    shard
}

fn indexed_keys(shard: &Shard) -> u32 {
    let table = shard.tables.tables().next().unwrap();
    let is_indexed =
        |key: &[u8; 4]| table.get_indexed(Keyspace(0), key, Table::hash(Keyspace(0), key), CommitTs::MAX).is_some();
    (0..KEYS).map(u32::to_be_bytes).filter(is_indexed).count() as u32
}

#[test]
fn concurrent_readers_index_the_newest_versions_of_a_hot_table() {
    for compression in COMPRESSIONS {
        let mut shard = versioned(compression);
        shard.set_cache_budget(1 << 30);
        let state = shard.state();
        // In descending order, a key's older versions are met before its newest.
        let read_all = || {
            for key in (0..KEYS).rev().cycle().take(2 * KEYS as usize) {
                let found = state.get(Keyspace(0), &key.to_be_bytes(), CommitTs::MAX).unwrap();
                assert_eq!(found.version(), Some(CommitTs(u64::from(2 * KEYS + key + 1))));
            }
        };
        std::thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(read_all))));
        assert!(indexed_keys(&shard) > KEYS * 95 / 100, "{} with {compression:?}", indexed_keys(&shard));
        shard.snapshots.iter().for_each(|at| shard.check_gets(*at));
    }
}

#[test]
fn a_row_index_needs_free_budget_and_eviction_frees_it() {
    let mut shard = versioned(Compression::None);
    let scarce = shard.set_cache_budget(u64::from(KEYS) * 30);
    shard.check_gets(CommitTs::MAX);
    assert_eq!((indexed_keys(&shard), scarce.used()), (0, 0));

    let ample = shard.set_cache_budget(u64::from(KEYS) * 40);
    shard.check_gets(CommitTs::MAX);
    assert!(indexed_keys(&shard) > 0 && ample.used() >= u64::from(KEYS) * 16);
    shard.tables = Arc::new(shard.tables.with_caches(|table| Some(table.cache().retain_referenced())));
    assert_eq!((indexed_keys(&shard), ample.used()), (0, 0));
}

#[test]
fn long_rows_are_indexed_unless_they_are_compressed() {
    for compression in COMPRESSIONS {
        let mut shard = Shard::new(KeyOrder::Deferred, 1 << 30);
        shard.bench.compression = compression;
        for key in 0..40u32 {
            shard.write(&(0, key.to_be_bytes().to_vec()), Some((vec![key as u8; 65_500 + key as usize], 0)));
        }
        shard.seal();
        shard.flush(1);
        shard.set_cache_budget(1 << 30);
        (0..4).for_each(|_| shard.check_gets(CommitTs::MAX));
        assert_eq!(indexed_keys(&shard) > 30, compression == Compression::None, "{}", indexed_keys(&shard));
    }
}
