//! Queues of the pops that are blocked on the same keys of several groups. Only the first of a queue
//! looks at the keys, so they are served in order and one element causes one attempt.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use corering_engine::Keyspace;
use corering_engine::event::Event;
use parking_lot::Mutex;

/// A database, the name of a type, and sorted keys.
type LineId = (Keyspace, &'static str, Vec<Vec<u8>>);

#[derive(Default)]
pub struct WaitLines(Mutex<HashMap<LineId, VecDeque<Arc<Event>>>>);

/// Leaves its queue when it is dropped.
pub struct Position<'a> {
    lines: &'a WaitLines,
    id: LineId,
    is_first: Arc<Event>,
}

impl WaitLines {
    /// Returns when the caller is the first.
    pub async fn join(&self, id: LineId) -> Position<'_> {
        let position = Position { lines: self, id, is_first: Arc::default() };
        {
            let mut lines = self.0.lock();
            let line = lines.entry(position.id.clone()).or_default();
            line.push_back(Arc::clone(&position.is_first));
            line[0].set();
        }
        position.is_first.wait().await;
        position
    }
}

impl Drop for Position<'_> {
    fn drop(&mut self) {
        let mut lines = self.lines.0.lock();
        let Some(line) = lines.get_mut(&self.id) else { return };
        line.retain(|other| !Arc::ptr_eq(other, &self.is_first));
        match line.front() {
            Some(first) => first.set(),
            None => drop(lines.remove(&self.id)),
        }
    }
}
