//! `ACL LOG`: the most recent permission denials.
//!
//! Guards: the number of entries is bounded, whatever clients do. An identical denial within a
//! minute increments a count instead of adding an entry.

use std::collections::VecDeque;

/// Identical denials within this interval share one entry.
const SAME_WITHIN_MS: u64 = 60_000;
/// Number of recent entries searched for an identical denial.
const LOOKED_AT: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    Command,
    Key,
    Channel,
    Auth,
}

impl Reason {
    pub fn name(self) -> &'static str {
        match self {
            Reason::Command => "command",
            Reason::Key => "key",
            Reason::Channel => "channel",
            Reason::Auth => "auth",
        }
    }
}

/// The context in which the command was issued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Context {
    TopLevel,
    Multi,
    Lua,
}

impl Context {
    pub fn name(self) -> &'static str {
        match self {
            Context::TopLevel => "toplevel",
            Context::Multi => "multi",
            Context::Lua => "lua",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    pub reason: Reason,
    pub context: Context,
    /// The command, the key or the channel.
    pub object: Vec<u8>,
    pub user: Vec<u8>,
}

#[derive(Clone, Debug)]
pub struct Record {
    pub id: u64,
    pub refusal: Refusal,
    pub count: u64,
    pub first_ms: u64,
    pub last_ms: u64,
    /// The CLIENT LIST line of the most recently denied client.
    pub client: String,
}

#[derive(Debug, Default)]
pub struct Log {
    /// Newest first.
    records: VecDeque<Record>,
    made: u64,
    /// Denials since startup by reason, for INFO.
    counts: [u64; 4],
}

impl Log {
    /// Records a denial at the wall-clock time `now_ms`.
    pub fn note(&mut self, refusal: Refusal, client: String, now_ms: u64, len_max: usize) {
        if let Some(count) = self.counts.get_mut(refusal.reason as usize) {
            *count += 1;
        }
        let is_same = |record: &Record| record.refusal == refusal && now_ms.abs_diff(record.last_ms) <= SAME_WITHIN_MS;
        let same = self.records.iter().take(LOOKED_AT).position(is_same);
        let record = match same.and_then(|at| self.records.remove(at)) {
            Some(known) => Record { count: known.count + 1, last_ms: now_ms, client, ..known },
            None => {
                self.made += 1;
                Record { id: self.made - 1, refusal, count: 1, first_ms: now_ms, last_ms: now_ms, client }
            }
        };
        self.records.push_front(record);
        self.records.truncate(len_max);
    }

    /// The entries, newest first.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &Record> {
        self.records.iter()
    }

    pub fn clear(&mut self) {
        self.records.clear();
    }

    pub fn count(&self, reason: Reason) -> u64 {
        self.counts.get(reason as usize).copied().unwrap_or(0)
    }
}
