//! The clock by which a follower's readers evaluate expiry.
//!
//! Guards: it shows the leader's time as of the state that readers see, so a key does not expire
//! here while the write that extends it is on its way. If that state is older than [`LAG_MAX_MS`],
//! the clock runs on, so keys also expire at a follower that is cut off.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use corering_base::now::Now;
use corering_runtime::Clock;

use crate::replication::format::read_index::ReadIndex;

const LAG_MAX_MS: u64 = 100;

pub struct ReadClock {
    /// Has the group time, which may be a second off the leader's.
    group: Arc<dyn Clock>,
    samples: ArcSwap<LeaderTimes>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct LeaderTimes {
    /// The time in the proposal at the watermark.
    pub at_watermark: Now,
    /// The last read index that the watermark has reached.
    pub reached: Option<ReadIndex>,
    /// The last read index, and when it arrived by the boot clock.
    pub received: Option<(ReadIndex, u64)>,
}

impl ReadClock {
    pub fn new(group: Arc<dyn Clock>) -> ReadClock {
        ReadClock { group, samples: ArcSwap::default() }
    }

    pub(super) fn set(&self, samples: LeaderTimes) {
        self.samples.store(Arc::new(samples));
    }
}

impl Clock for ReadClock {
    fn monotonic_ns(&self) -> u64 {
        self.group.monotonic_ns()
    }

    fn boot_ns(&self) -> u64 {
        self.group.boot_ns()
    }

    fn wall_ms(&self) -> u64 {
        self.now().unix_ms
    }

    fn now(&self) -> Now {
        let samples = self.samples.load();
        let LeaderTimes { at_watermark, reached, received } = &**samples;
        // A time from before the leader's clock was set back does not apply to later commits.
        let applies = |index: &ReadIndex| at_watermark.set_backs.iter().all(|back| back.up_to < index.commit);
        let running_ms = match received.filter(|(index, _)| applies(index)) {
            Some((index, at_ns)) => index.unix_ms.saturating_add(self.boot_ns().saturating_sub(at_ns) / 1_000_000),
            None => self.group.wall_ms(),
        };
        let reached_ms = reached.filter(applies).map_or(0, |index| index.unix_ms);
        let unix_ms = at_watermark.unix_ms.max(reached_ms).max(running_ms.saturating_sub(LAG_MAX_MS));
        Now { unix_ms, ..*at_watermark }
    }

    fn pause(&self, time: Duration) {
        self.group.pause(time);
    }
}
