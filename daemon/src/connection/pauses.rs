//! Pausing of all clients (CLIENT PAUSE).
//!
//! Guards: a paused command starts when the pause ends, in its connection's order.
//! Costs: one atomic load per command.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_channel::oneshot;
use parking_lot::Mutex;

/// The commands that a pause delays.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Held {
    /// Commands that may change keys or publish messages.
    #[default]
    Writes,
    All,
}

#[derive(Default)]
struct State {
    held: Held,
    /// `None` if there is no pause.
    until_ms: Option<u64>,
    waiting: Vec<oneshot::Sender<()>>,
}

#[derive(Default)]
pub struct Pauses {
    is_on: AtomicBool,
    state: Mutex<State>,
}

impl Pauses {
    /// Whether a pause may be in effect.
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Starts a pause. If one is in effect, the later end and the stricter mode apply.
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
        // Dropping the senders wakes the waiters.
        state.waiting.clear();
    }

    /// If the command must wait, returns a receiver that completes when the pause is ended, and the
    /// milliseconds until it expires.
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
