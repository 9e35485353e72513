//! Generates keys, values and key distributions, identical for every system.

use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rand_distr::{Distribution as _, Zipf};

pub const VALUE_LEN: usize = 100;
pub type Key = [u8; 16];
pub const ROW_LEN: usize = size_of::<Key>() + VALUE_LEN;

/// Odd, so that multiplying by it visits every number once (Knuth's multiplicative hashing, TAOCP
/// 3, 6.4).
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;

/// The `i`-th key. Consecutive indexes are far apart in key order.
pub fn key(i: u64) -> Key {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&i.wrapping_mul(SCATTER).to_be_bytes());
    key[8..].copy_from_slice(&i.to_be_bytes());
    key
}

/// The first `count` keys, in key order.
pub fn sorted_keys(count: u64) -> Vec<Key> {
    let mut keys: Vec<Key> = (0..count).map(key).collect();
    keys.sort_unstable_by_key(|key| u128::from_be_bytes(*key));
    keys
}

/// The kind of data in values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Content {
    /// Generated JSON records, which compress.
    Json,
    /// Random bytes, which do not.
    Random,
}

/// Values in a pool. Far more than a compression block holds, so no system gains from repeats.
pub const POOL_VALUES: usize = 1 << 16;

/// A cursor over a pool of distinct values of one length, generated before anything is timed.
pub struct Values {
    pool: Arc<[u8]>,
    len: usize,
    at: usize,
}

impl Values {
    pub fn new(content: Content, len: usize) -> Values {
        let mut rng = SmallRng::seed_from_u64(7);
        let mut pool = vec![0; POOL_VALUES * len];
        match content {
            Content::Json => pool.chunks_exact_mut(len).for_each(|value| fill_json(value, &mut rng)),
            Content::Random => rng.fill(&mut pool[..]),
        }
        Values { pool: pool.into(), len, at: 0 }
    }

    /// A cursor over the same pool that starts at another value for each thread.
    pub fn for_thread(&self, thread: u64) -> Values {
        let at = (thread.wrapping_mul(SCATTER) >> 32) as usize % POOL_VALUES;
        Values { pool: Arc::clone(&self.pool), len: self.len, at }
    }

    /// The next `count` values, concatenated. `count` is at most [`POOL_VALUES`].
    pub fn take(&mut self, count: usize) -> &[u8] {
        let first = if self.at + count > POOL_VALUES { 0 } else { self.at };
        self.at = first + count;
        &self.pool[first * self.len..self.at * self.len]
    }
}

/// An order record of exactly the length of `value`, which is at least [`VALUE_LEN`].
fn fill_json(value: &mut [u8], rng: &mut SmallRng) {
    const STATUSES: [&str; 4] = ["new", "paid", "shipped", "returned"];
    const WORDS: [&str; 16] = [
        "leave", "parcel", "at", "the", "door", "call", "before", "noon", "gift", "wrap", "fragile", "second", "floor",
        "ring", "twice", "invoice",
    ];
    let mut text = format!(
        r#"{{"id":{},"customer":"c{}","status":"{}","cents":{},"note":""#,
        rng.random::<u32>(),
        rng.random_range(0..1_000_000),
        STATUSES[rng.random_range(0..STATUSES.len())],
        rng.random_range(100..100_000),
    );
    while text.len() < value.len() {
        text.push_str(WORDS[rng.random_range(0..WORDS.len())]);
        text.push(' ');
    }
    text.truncate(value.len() - 2);
    text.push_str("\"}");
    value.copy_from_slice(text.as_bytes());
}

/// Random lower-case letters, new at each call.
pub fn letters(len: usize) -> Vec<u8> {
    let mut bytes = vec![0_u8; len];
    SmallRng::seed_from_u64(random()).fill(&mut bytes[..]);
    bytes.iter().map(|byte| b'a' + byte % 26).collect()
}

/// A new random number at each call, for unique names and backoff.
pub fn random() -> u64 {
    use std::hash::{BuildHasher as _, Hasher as _};
    std::hash::RandomState::new().build_hasher().finish()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyDistribution {
    Uniform,
    /// Uses YCSB's exponent of 0.99. Hot keys are scattered over the key space.
    Zipf,
}

/// Zipf sampling is slow, so this many samples are precomputed and cycled through.
const DRAWS: usize = 1 << 20;

/// Generates random indexes below a bound, for one thread.
pub struct IndexGenerator {
    state: u64,
    bound: u64,
    drawn: Option<Vec<u64>>,
    at: usize,
}

impl IndexGenerator {
    pub fn new(distribution: KeyDistribution, bound: u64, thread: u64) -> IndexGenerator {
        let drawn = match (distribution, Zipf::new(bound as f64, 0.99)) {
            (KeyDistribution::Zipf, Ok(zipf)) => {
                let mut rng = SmallRng::seed_from_u64(thread);
                Some((0..DRAWS).map(|_| (zipf.sample(&mut rng) as u64).wrapping_mul(SCATTER) % bound).collect())
            }
            _ => None,
        };
        IndexGenerator { state: thread.wrapping_mul(SCATTER) ^ 0x5555, bound, drawn, at: 0 }
    }

    pub fn draw(&mut self) -> u64 {
        match &self.drawn {
            Some(drawn) => {
                self.at = (self.at + 1) & (DRAWS - 1);
                drawn[self.at]
            }
            None => self.below(self.bound),
        }
    }

    /// A linear congruential generator with the constants of PCG.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.state >> 32) * bound) >> 32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_differ() {
        let keys: std::collections::HashSet<Key> = (0..10_000).map(key).collect();
        assert_eq!(keys.len(), 10_000);
    }

    #[test]
    fn values_differ_from_each_other_and_json_parses() {
        for (content, len) in [(Content::Json, VALUE_LEN), (Content::Json, 384), (Content::Random, VALUE_LEN)] {
            let mut values = Values::new(content, len);
            let distinct: std::collections::HashSet<_> = (0..POOL_VALUES).map(|_| values.take(1).to_vec()).collect();
            assert_eq!(distinct.len(), POOL_VALUES);
            assert!(distinct.iter().all(|value| value.len() == len));
            if content == Content::Json {
                assert!(distinct.iter().all(|value| serde_json::from_slice::<serde_json::Value>(value).is_ok()));
            }
            assert_eq!(values.take(1000).len(), 1000 * len, "the cursor wraps around");
            assert_ne!(values.for_thread(0).take(1), values.for_thread(1).take(1));
        }
    }

    #[test]
    fn zipf_prefers_some_keys_and_uniform_does_not() {
        let max_count = |distribution| {
            let mut numbers = IndexGenerator::new(distribution, 1000, 1);
            let mut counts = vec![0; 1000];
            (0..100_000).for_each(|_| counts[numbers.draw() as usize] += 1);
            counts.into_iter().max().unwrap_or(0)
        };
        assert!(max_count(KeyDistribution::Uniform) < 200, "{}", max_count(KeyDistribution::Uniform));
        assert!(max_count(KeyDistribution::Zipf) > 8_000, "{}", max_count(KeyDistribution::Zipf));
    }
}
