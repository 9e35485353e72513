//! The register workload. It uses few keys, so that calls contend, and unique values, so that a
//! read identifies the write it saw.

use crate::register::{Condition, Op};

/// The gap between one client's values, large enough that increments do not turn one into another.
const STEP: i64 = 1_000;

/// Generates the operations of one client.
pub struct OpGenerator {
    rng: fastrand::Rng,
    keys: u64,
    client: i64,
    written: i64,
    /// The last value that this client read, used for conditions that are likely to hold.
    seen: Option<i64>,
    /// Whether the system under test supports compare-and-set.
    compares: bool,
}

impl OpGenerator {
    pub fn new(seed: u64, client: u32, keys: u64) -> OpGenerator {
        let rng = fastrand::Rng::with_seed(seed.wrapping_mul(1_000_003).wrapping_add(u64::from(client)));
        OpGenerator { rng, keys, client: i64::from(client), written: 0, seen: None, compares: true }
    }

    /// For an interface that has no "put if equal".
    pub fn without_comparisons(self) -> OpGenerator {
        OpGenerator { compares: false, ..self }
    }

    /// Records a value that was read.
    pub fn record_read(&mut self, value: Option<i64>) {
        self.seen = value;
    }

    fn value(&mut self) -> i64 {
        self.written += STEP;
        self.client * 1_000_000_000_000 + self.written
    }

    /// Returns a random key and operation.
    pub fn next_op(&mut self) -> (u64, Op) {
        let key = self.rng.u64(..self.keys);
        let op = match self.rng.u32(..100) {
            0..40 => Op::Get,
            40..62 => Op::Put(self.value()),
            62..72 => Op::Delete,
            72..80 => Op::PutIf(Condition::Absent, self.value()),
            80..85 => Op::PutIf(Condition::Present, self.value()),
            85..90 => match self.seen {
                Some(seen) if self.compares => Op::PutIf(Condition::Equal(seen), self.value()),
                _ => Op::PutIf(Condition::Present, self.value()),
            },
            _ => Op::Incr(self.rng.i64(1..5)),
        };
        (key, op)
    }
}
