//! Invariants that are cheap enough to check after every step of a run.
//!
//! Guards: the watermarks of each log are ordered and only advance, and the visible commit never
//! goes back.

use corering_engine::{Engine, ShardStats, Stats};

/// Keeps the statistics of the previous step for comparison.
#[derive(Default)]
pub struct InvariantChecker {
    before: Option<Stats>,
}

impl InvariantChecker {
    pub fn check(&mut self, engine: &Engine) -> Result<(), String> {
        let now = engine.stats();
        for (at, shard) in now.shards.iter().enumerate() {
            let before = self.before.as_ref().and_then(|stats| stats.shards.get(at));
            if let Err(what) =
                check_order(shard).and_then(|()| before.map_or(Ok(()), |before| check_monotonic(before, shard)))
            {
                return Err(format!("{what}: {shard:?}, before: {before:?}"));
            }
        }
        self.before = Some(now);
        Ok(())
    }
}

fn check_order(shard: &ShardStats) -> Result<(), &'static str> {
    let marks = [shard.appended_lsn, shard.written_lsn, shard.durable_lsn, shard.applied_lsn, shard.trimmed_lsn];
    if marks.is_sorted_by(|a, b| a >= b) { Ok(()) } else { Err("the log's watermarks are out of order") }
}

fn check_monotonic(before: &ShardStats, now: &ShardStats) -> Result<(), &'static str> {
    let marks =
        |s: &ShardStats| [s.appended_lsn, s.written_lsn, s.durable_lsn, s.applied_lsn, s.trimmed_lsn, s.visible.0];
    if marks(before).iter().zip(marks(now)).any(|(before, now)| now < *before) {
        return Err("a watermark went back");
    }
    Ok(())
}
