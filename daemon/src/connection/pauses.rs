//! A pause that somebody ordered for all clients (CLIENT PAUSE).
//!
//! Guards: a command that is held back begins when the pause is over, in the order of its connection. Costs: one look at a flag for each
//! command.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_channel::oneshot;
use parking_lot::Mutex;

/// What is held back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Held {
    /// What may change keys, or is heard by others.
    #[default]
    Writes,
    All,
}

#[derive(Default)]
struct State {
    held: Held,
    /// None: there is no pause.
    until_ms: Option<u64>,
    waiting: Vec<oneshot::Sender<()>>,
}

#[derive(Default)]
pub struct Pauses {
    is_on: AtomicBool,
    state: Mutex<State>,
}

impl Pauses {
    /// Whether there may be one.
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Of two at once the longer and the stricter holds.
    pub fn begin(&self, held: Held, until_ms: u64) {
        let mut state = self.state.lock();
        let before = state.until_ms;
        state.held = if before.is_some() { state.held.max(held) } else { held };
        state.until_ms = Some(before.unwrap_or(0).max(until_ms));
        self.is_on.store(true, Ordering::Relaxed);
    }

    pub fn end(&self) {
        self.end_in(&mut self.state.lock());
    }

    fn end_in(&self, state: &mut State) {
        state.until_ms = None;
        self.is_on.store(false, Ordering::Relaxed);
        // Who waits hears that the senders are gone.
        state.waiting.clear();
    }

    /// What a command that writes, or one that does not, has to wait for: the end of the pause, and in how many milliseconds that comes by itself.
    pub fn wait(&self, writes: bool, now_ms: u64) -> Option<(oneshot::Receiver<()>, u64)> {
        let mut state = self.state.lock();
        let until_ms = state.until_ms?;
        if until_ms <= now_ms {
            self.end_in(&mut state);
            return None;
        }
        if state.held == Held::Writes && !writes {
            return None;
        }
        let (sender, ended) = oneshot::channel();
        state.waiting.push(sender);
        Some((ended, until_ms - now_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longer_and_the_stricter_of_two_pauses_holds() {
        let pauses = Pauses::default();
        pauses.begin(Held::All, 200);
        pauses.begin(Held::Writes, 10);
        assert_eq!(pauses.wait(false, 50).map(|(_, left_ms)| left_ms), Some(150));
        assert!(pauses.wait(true, 200).is_none() && !pauses.is_on());
        pauses.begin(Held::Writes, 300);
        assert!(pauses.wait(false, 250).is_none() && pauses.wait(true, 250).is_some());
        pauses.end();
        assert!(pauses.wait(true, 250).is_none());
    }
}
