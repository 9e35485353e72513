//! A bitset of shards.

use corering_engine::ShardId;

/// A set of shards.
#[derive(Clone, Default)]
pub struct ShardSet(Vec<u64>);

impl ShardSet {
    pub fn with_capacity(shards: u16) -> ShardSet {
        ShardSet(vec![0; usize::from(shards).div_ceil(64)])
    }

    pub fn insert(&mut self, shard: ShardId) {
        let word = shard.index() / 64;
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (shard.index() % 64);
    }

    pub fn union_with(&mut self, others: &ShardSet) {
        if self.0.len() < others.0.len() {
            self.0.resize(others.0.len(), 0);
        }
        self.0.iter_mut().zip(&others.0).for_each(|(word, other)| *word |= other);
    }

    pub fn contains(&self, shard: ShardId) -> bool {
        self.0.get(shard.index() / 64).is_some_and(|word| word >> (shard.index() % 64) & 1 == 1)
    }

    /// Whether the set contains any shard other than `than`.
    pub fn has_others(&self, than: ShardId) -> bool {
        let (at, bit) = (than.index() / 64, 1 << (than.index() % 64));
        self.0.iter().enumerate().any(|(i, word)| if i == at { word & !bit != 0 } else { *word != 0 })
    }

    /// The shards in ascending order.
    pub fn to_vec(&self) -> Vec<ShardId> {
        let all = 0..u16::try_from(self.0.len() * 64).unwrap_or(u16::MAX);
        all.map(ShardId).filter(|shard| self.contains(*shard)).collect()
    }

    pub fn clear(&mut self) {
        self.0.fill(0);
    }
}
