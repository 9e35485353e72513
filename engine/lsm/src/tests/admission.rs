//! Which blocks a get adds to the block cache.

use corering_runtime::OnMiss;

use super::*;

const KEYS: u32 = 600;
/// Each value has a block of its own.
const VALUE_LEN: usize = 3900;
const BUDGET: u64 = 1 << 20;

fn get(shard: &Shard, key: u32) {
    let (state, scratch) = (shard.state(), Scratch::default());
    let found = state.look_up(Keyspace(0), &key.to_be_bytes(), CommitTs::MAX, scratch.policy(OnMiss::Wait)).unwrap();
    assert!(matches!(found, Lookup::Found(value) if value.bytes == [key as u8; VALUE_LEN]), "{key}");
}

#[test]
fn a_full_cache_admits_a_block_at_its_second_miss() {
    let mut shard = Shard::new(KeyOrder::Deferred, 1 << 30);
    shard.bench.compression = Compression::Lz4;
    for key in 0..KEYS {
        shard.write(&(0, key.to_be_bytes().to_vec()), Some((vec![key as u8; VALUE_LEN], 0)));
    }
    shard.seal();
    shard.flush(1);
    let budget = shard.set_cache_budget(BUDGET);
    (1..KEYS).for_each(|key| get(&shard, key));
    let full = budget.used();
    assert!((BUDGET..BUDGET + BUDGET / 32).contains(&full), "{full}");

    get(&shard, 0);
    assert_eq!(budget.used(), full);
    get(&shard, 0);
    assert!(budget.used() > full);

    (0..2 * KEYS).for_each(|twice| get(&shard, twice / 2));
    assert!(budget.used() < BUDGET + BUDGET / 4 + BUDGET / 32, "an overfull cache admits nothing");
}
