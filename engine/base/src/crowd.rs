//! What answers wake, all at once after the last of them: woken one by one, threads would take the processor from whoever wakes them, and the last
//! would wait until it has it again; and a queue of answers would be looked at for each by itself.
//!
//! Guards: who is about to sleep when its crowd is woken does not.

use std::sync::Arc;

use super::sync::Futex;

/// Whoever waits for several answers, or for any of them.
pub trait Awaited: Send + Sync {
    fn wake(&self);
}

/// What threads that wait for the same write sleep on.
pub type Crowd = Futex;

impl Awaited for Crowd {
    fn wake(&self) {
        self.wake_all();
    }
}

/// Those that have what they wait for. They are woken when this is dropped.
#[derive(Default)]
pub struct Wakes(Vec<Arc<dyn Awaited>>);

impl Wakes {
    pub fn add<T: Awaited + 'static>(&mut self, awaited: &Arc<T>) {
        if !self.0.iter().any(|known| std::ptr::addr_eq(Arc::as_ptr(known), Arc::as_ptr(awaited))) {
            self.0.push(Arc::clone(awaited) as Arc<dyn Awaited>);
        }
    }
}

impl Drop for Wakes {
    fn drop(&mut self) {
        self.0.iter().for_each(|awaited| awaited.wake());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[derive(Default)]
    struct Bell(AtomicU32);

    impl Awaited for Bell {
        fn wake(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn each_is_woken_once_and_not_before_the_last_answer() {
        let bells = [Arc::new(Bell::default()), Arc::new(Bell::default())];
        let rung = || bells.each_ref().map(|bell| bell.0.load(Ordering::Relaxed));
        let mut wakes = Wakes::default();
        for at in [0, 1, 0, 0] {
            wakes.add(&bells[at]);
        }
        assert_eq!(rung(), [0, 0]);
        drop(wakes);
        assert_eq!(rung(), [1, 1]);
    }
}
