//! Pausing of all clients (CLIENT PAUSE).
//!
//! Guards: a paused command starts when the pause ends, in its connection's order.
//! Costs: one atomic load per command.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_channel::oneshot;
use parking_lot::Mutex;

use super::session::Session;

/// The commands that a pause delays.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum PauseMode {
    /// Commands that may change keys or publish messages.
    #[default]
    Writes,
    All,
}

#[derive(Default)]
struct PauseState {
    mode: PauseMode,
    /// `None` if there is no pause.
    until_ms: Option<u64>,
    waiting: Vec<oneshot::Sender<()>>,
}

#[derive(Default)]
pub struct Pauses {
    is_active: AtomicBool,
    state: Mutex<PauseState>,
}

impl Pauses {
    /// Whether a pause may be in effect.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Starts a pause. If one is in effect, the later end and the stricter mode apply.
    pub fn start(&self, mode: PauseMode, until_ms: u64) {
        let mut state = self.state.lock();
        let before = state.until_ms;
        state.mode = if before.is_some() { state.mode.max(mode) } else { mode };
        state.until_ms = Some(before.unwrap_or(0).max(until_ms));
        self.is_active.store(true, Ordering::Relaxed);
    }

    pub fn end(&self) {
        self.end_locked(&mut self.state.lock());
    }

    fn end_locked(&self, state: &mut PauseState) {
        state.until_ms = None;
        self.is_active.store(false, Ordering::Relaxed);
        // Dropping the senders wakes the waiters.
        state.waiting.clear();
    }

    /// The milliseconds for which a command must wait, if it must.
    fn time_left(&self, state: &mut PauseState, writes: bool, now_ms: u64) -> Option<u64> {
        let until_ms = state.until_ms?;
        if until_ms <= now_ms {
            self.end_locked(state);
            return None;
        }
        (writes || state.mode == PauseMode::All).then_some(until_ms - now_ms)
    }

    pub fn applies(&self, writes: bool, now_ms: u64) -> bool {
        self.time_left(&mut self.state.lock(), writes, now_ms).is_some()
    }

    /// If the command must wait, returns a receiver that completes when the pause is ended, and the
    /// milliseconds until it expires.
    pub fn wait(&self, writes: bool, now_ms: u64) -> Option<(oneshot::Receiver<()>, u64)> {
        let mut state = self.state.lock();
        let left_ms = self.time_left(&mut state, writes, now_ms)?;
        let (sender, ended) = oneshot::channel();
        state.waiting.push(sender);
        Some((ended, left_ms))
    }
}

impl Session {
    /// Whether a pause delays this connection's writes now.
    #[inline]
    pub fn pauses_writes(&self) -> bool {
        let pauses = &self.shared().pauses;
        pauses.is_active() && self.replayed.is_none() && pauses.applies(true, self.monotonic_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_pauses_use_the_later_end_and_the_stricter_mode() {
        let pauses = Pauses::default();
        pauses.start(PauseMode::All, 200);
        pauses.start(PauseMode::Writes, 10);
        assert_eq!(pauses.wait(false, 50).map(|(_, left_ms)| left_ms), Some(150));
        assert!(pauses.wait(true, 200).is_none() && !pauses.is_active());
        pauses.start(PauseMode::Writes, 300);
        assert!(pauses.wait(false, 250).is_none() && pauses.wait(true, 250).is_some());
        pauses.end();
        assert!(pauses.wait(true, 250).is_none());
    }
}
