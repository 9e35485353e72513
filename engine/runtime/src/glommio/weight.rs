//! The scheduling weight of background tasks: their share of the core while the foreground also has
//! work.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use glommio::SharesManager;

use crate::BACKGROUND_WEIGHT;

/// How soon a weight change takes effect.
const PERIOD: Duration = Duration::from_millis(1);

/// The shares of the background task queue. glommio's default queue, which runs the foreground, has
/// 1000.
#[derive(Default)]
pub struct BackgroundWeight {
    /// One for each shard on the thread. The highest applies.
    sources: RefCell<Vec<Arc<AtomicU32>>>,
}

impl BackgroundWeight {
    pub fn add_source(&self, weight: Arc<AtomicU32>) {
        let mut sources = self.sources.borrow_mut();
        sources.retain(|source| Arc::strong_count(source) > 1);
        sources.push(weight);
    }

    pub fn get(&self) -> u64 {
        let sources = self.sources.borrow();
        let weight = sources.iter().map(|weight| weight.load(Ordering::Relaxed)).max().unwrap_or(BACKGROUND_WEIGHT);
        // A weight of zero would starve the background.
        u64::from(weight.max(1))
    }
}

impl SharesManager for BackgroundWeight {
    fn shares(&self) -> usize {
        self.get() as usize
    }

    fn adjustment_period(&self) -> Duration {
        PERIOD
    }
}
