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
    source: RefCell<Option<Arc<AtomicU32>>>,
}

impl BackgroundWeight {
    pub fn set_source(&self, weight: Arc<AtomicU32>) {
        *self.source.borrow_mut() = Some(weight);
    }

    pub fn get(&self) -> u64 {
        let source = self.source.borrow();
        let weight = source.as_ref().map_or(BACKGROUND_WEIGHT, |weight| weight.load(Ordering::Relaxed));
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
