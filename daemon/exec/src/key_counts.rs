//! How many keys there were a while ago, for when the engine does not know how many there are now.

use std::sync::Arc;
use std::time::{Duration, Instant};

pub use corering_engine::KeyCount;
use parking_lot::Mutex;

/// Counts of keys, for INFO: counting takes as long as there are keys, so that the counts are kept for a hundred times
/// as long as that took.
#[derive(Default)]
pub struct KeyCounts(Mutex<Option<(Arc<Vec<KeyCount>>, Instant)>>);

impl KeyCounts {
    pub fn recent(&self) -> Option<Arc<Vec<KeyCount>>> {
        let counts = self.0.lock();
        let (counts, until) = counts.as_ref()?;
        (Instant::now() < *until).then(|| Arc::clone(counts))
    }

    pub fn remember(&self, counts: Vec<KeyCount>, took: Duration) -> Arc<Vec<KeyCount>> {
        let counts = Arc::new(counts);
        *self.0.lock() = Some((Arc::clone(&counts), Instant::now() + took * 100));
        counts
    }
}
