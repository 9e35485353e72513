//! Invariants that are cheap enough to check after every step of a run.
//!
//! Guards: the watermarks of each log are ordered and only advance, and the visible commit never
//! goes back.

use corering_engine::Engine;

#[derive(Default)]
pub struct InvariantChecker {
    /// [`Engine::watermarks`] at the previous step.
    before: Vec<[u64; 6]>,
}

impl InvariantChecker {
    pub fn check(&mut self, engine: &Engine) -> Result<(), String> {
        let shards = engine.watermarks();
        self.before.resize(shards.len(), [0; 6]);
        for (shard, now) in shards.into_iter().enumerate() {
            let before = std::mem::replace(&mut self.before[shard], now);
            if !now[1..].is_sorted_by(|a, b| a >= b) {
                return Err(format!("the log's watermarks are out of order in shard {shard}: {now:?}"));
            }
            if before.iter().zip(now).any(|(before, now)| now < *before) {
                return Err(format!("a watermark went back in shard {shard}: from {before:?} to {now:?}"));
            }
        }
        Ok(())
    }
}
