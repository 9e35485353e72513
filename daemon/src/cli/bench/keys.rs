//! Generators of benchmark keys and values.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rand_distr::{Distribution as _, Zipf};

use super::plan::{Distribution, Plan};

/// Chooses keys for one thread.
pub struct KeyGenerator {
    rng: SmallRng,
    count: u64,
    zipf: Option<Zipf<f64>>,
    name: Vec<u8>,
}

impl KeyGenerator {
    pub fn new(plan: &Plan, thread: u32) -> KeyGenerator {
        let zipf = match plan.distribution {
            Distribution::Uniform => None,
            // The command line accepts only valid exponents.
            Distribution::Zipf { exponent } => Zipf::new(plan.keys as f64, exponent).ok(),
        };
        let rng = SmallRng::seed_from_u64(plan.seed.wrapping_mul(0x9e37_79b9).wrapping_add(u64::from(thread)));
        KeyGenerator { rng, count: plan.keys, zipf, name: Vec::new() }
    }

    pub fn next(&mut self) -> &[u8] {
        let number = match &self.zipf {
            None => self.rng.random_range(0..self.count),
            // Scatter the hot keys over the key range, and so over the shards.
            Some(zipf) => (zipf.sample(&mut self.rng) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) % self.count,
        };
        name(number, &mut self.name);
        &self.name
    }
}

/// Formats the key for `number`: 16 bytes that sort in numeric order.
pub fn name(number: u64, name: &mut Vec<u8>) {
    const ZEROS: &[u8] = &[b'0'; 12];
    // Avoids `format!`, which took a third of the time of an in-process batch.
    let mut digits = itoa::Buffer::new();
    let digits = digits.format(number).as_bytes();
    name.clear();
    name.extend_from_slice(b"key:");
    name.extend_from_slice(ZEROS.get(digits.len()..).unwrap_or_default());
    name.extend_from_slice(digits);
}

/// Generates incompressible values. The first bytes differ on each call.
pub struct ValueGenerator {
    bytes: Vec<u8>,
    counter: u64,
}

impl ValueGenerator {
    pub fn new(len: usize, seed: u64) -> ValueGenerator {
        let mut bytes = vec![0; len];
        SmallRng::seed_from_u64(seed).fill(&mut bytes[..]);
        ValueGenerator { bytes, counter: 0 }
    }

    pub fn next(&mut self) -> &[u8] {
        self.counter += 1;
        for (to, from) in self.bytes.iter_mut().zip(self.counter.to_be_bytes()) {
            *to = from;
        }
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::time::Duration;

    use super::*;
    use crate::cli::bench::plan::{Limit, Target};

    fn plan(distribution: Distribution) -> Plan {
        Plan {
            workloads: vec![],
            target: Target::Socket { address: String::new() },
            threads: 1,
            pipeline: 1,
            keys: 1000,
            value_len: 8,
            batch_len: 1,
            distribution,
            limit: Limit::Time(Duration::ZERO),
            rate: None,
            seed: 1,
            json: false,
        }
    }

    fn counts(distribution: Distribution) -> Vec<u32> {
        let mut keys = KeyGenerator::new(&plan(distribution), 0);
        let mut counts: HashMap<Vec<u8>, u32> = HashMap::new();
        for _ in 0..100_000 {
            let key = keys.next();
            assert_eq!(key.len(), 16);
            *counts.entry(key.to_vec()).or_default() += 1;
        }
        let mut counts: Vec<u32> = counts.into_values().collect();
        counts.sort_unstable_by(|a, b| b.cmp(a));
        counts
    }

    #[test]
    fn uniform_keys_are_about_equally_frequent() {
        let counts = counts(Distribution::Uniform);
        assert_eq!(counts.len(), 1000);
        assert!(counts[0] < 160 && counts[999] > 50, "{} {}", counts[0], counts[999]);
    }

    #[test]
    fn zipf_keys_follow_their_rank() {
        let counts = counts(Distribution::Zipf { exponent: 1.0 });
        // The most frequent of 1000 keys has a share of 1 in 7.49.
        assert!((11_000..16_000).contains(&counts[0]), "{}", counts[0]);
        assert!((5_000..8_500).contains(&counts[1]), "{}", counts[1]);
    }

    #[test]
    fn keys_sort_in_numeric_order() {
        let named = |number| {
            let mut key = b"what was there".to_vec();
            name(number, &mut key);
            String::from_utf8(key).unwrap()
        };
        assert_eq!([0, 42, 999_999_999_999].map(named), ["key:000000000000", "key:000000000042", "key:999999999999"]);
        assert_eq!(named(1_000_000_000_000), "key:1000000000000");
    }

    #[test]
    fn the_same_seed_gives_the_same_keys() {
        let draw = |thread| {
            let mut keys = KeyGenerator::new(&plan(Distribution::Uniform), thread);
            (0..20).map(|_| keys.next().to_vec()).collect::<Vec<_>>()
        };
        assert_eq!(draw(0), draw(0));
        assert_ne!(draw(0), draw(1));
    }
}
