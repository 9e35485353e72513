//! Cached key counts, for when the engine has no exact count.

use std::sync::Arc;
use std::time::{Duration, Instant};

pub use corering_engine::KeyCount;
use parking_lot::Mutex;

/// Key counts for INFO. Counting takes time proportional to the number of keys, so the result is
/// cached for 100 times that duration.
#[derive(Default)]
pub struct KeyCounts(Mutex<Option<(Arc<Vec<KeyCount>>, Instant)>>);

impl KeyCounts {
    pub fn recent(&self) -> Option<Arc<Vec<KeyCount>>> {
        let counts = self.0.lock();
        let (counts, until) = counts.as_ref()?;
        (Instant::now() < *until).then(|| Arc::clone(counts))
    }

    pub fn clear(&self) {
        *self.0.lock() = None;
    }

    pub fn store(&self, counts: Vec<KeyCount>, elapsed: Duration) -> Arc<Vec<KeyCount>> {
        let counts = Arc::new(counts);
        *self.0.lock() = Some((Arc::clone(&counts), Instant::now() + elapsed * 100));
        counts
    }
}
